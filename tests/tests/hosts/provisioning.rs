//! Host provisioning: a hook is called for more hosts when capacity runs out. The test acts as the cloud provider: it
//! starts provisioned hosts and powers off deprovisioned ones.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, require, secs, shoal::PORT, wait_for, wait_for_text, words};

const TIMEOUT: Duration = secs(90);
/// The hook. It writes a single-use join token for each new host name, and records the hosts to deprovision.
const HOOK: &str = r#"#!/bin/sh
set -e
cd "$(dirname "$0")"
for name in $HOSTS_DESIRED; do
    [ -e "ticket-$name" ] && continue
    SHOAL token --single-use >"new-$name"
    mv "new-$name" "ticket-$name"
done
echo "$HOSTS_GONE" >gone.new
mv gone.new gone
"#;

#[test]
fn hosts_are_provisioned_and_least_loaded_is_deprovisioned() -> Result<()> {
    let mut bed = Testbed::up(4)?;
    let cloud = bed.host(0).directory().join("cloud");
    let hook = write_hook(&bed, &cloud)?;
    let flags = [
        "--hosts=2..4".into(),
        format!("--hosts-hook={hook}"),
        "--hosts-scale-down-delay=1m".into(),
    ];
    let dry = [&flags[..], &["--hosts-dry-run".into()]].concat();
    bed.host_mut(0).shoal_settings().flags = dry;
    bed.shoal_up(2)?;
    let cpus = bed.host(0).docker(["info", "--format", "{{.NCPU}}"])?.trim().parse::<u32>()?;
    // Two replicas fit on each host, but not three.
    let reserve = format!("{:.2}", f64::from(cpus) * 0.45);
    let create = words(
        "service create --detach --name web --replicas 4 --reserve-cpu {} --stop-signal SIGKILL \
         {} sleep 1d",
        &[&reserve, BUSYBOX],
    );
    bed.host(1).docker_by_shoal_with(&create)?;
    bed.wait_running("web", 4, TIMEOUT)?;
    bed.host(1).scale("web", 8)?;

    let log = bed.host(0).log("shoal");
    wait_for_text("2 more hosts would be provisioned: 4 replicas wait", TIMEOUT, || {
        Ok(std::fs::read_to_string(&log)?)
    })?;
    let left = std::fs::read_dir(&cloud)?.count();
    ensure!(left == 1, "the hook was called: its directory holds {left} files");
    bed.host_mut(0).stop_shoal()?;
    bed.host_mut(0).shoal_settings().flags = flags.to_vec();
    bed.host_mut(0).start_shoal()?;
    let requested = wait_requested(&cloud, 2)?;
    let listed = wait_for("the other member to list the order", TIMEOUT, || {
        let listed = bed.host(1).shoal_json(["node", "ls", "--provisioned"])?;
        ensure!(listed["hosts"][0]["state"] == "ordered", "{listed}");
        Ok(listed)
    })?;
    ensure!(
        listed["hosts"][0]["reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("4 replicas wait")),
        "{listed}"
    );
    let first = format!("{}:{PORT}", bed.host(0).address());
    for (host, (name, ticket)) in [2, 3].into_iter().zip(&requested) {
        let settings = bed.host_mut(host).shoal_settings();
        (settings.name, settings.token, settings.joins) =
            (Some(name.clone()), Some(ticket.clone()), vec![first.clone()]);
        bed.host_mut(host).start_shoal()?;
    }
    bed.wait_running("web", 8, TIMEOUT)?;
    let full = bed.running("web");
    ensure!(full.on(2) == 2 && full.on(3) == 2, "{full}");

    // Keep one of the two new hosts busy after the scale-down.
    let elsewhere = [0, 1].map(|host| format!("node.hostname!={}", bed.host(host).name()));
    let constraints = elsewhere.iter().flat_map(|other| ["--constraint", other.as_str()]);
    let mut create = vec!["service", "create", "--detach", "--name", "rest"];
    create.extend(constraints);
    create.extend([BUSYBOX, "sleep", "1d"]);
    bed.host(1).docker_by_shoal_with(&create)?;
    bed.wait_running("rest", 1, TIMEOUT)?;
    let runs = |bed: &Testbed| -> Result<(usize, String)> {
        let running = bed.running("rest");
        let (host, container) = running.first()?;
        Ok((host, container.id.clone()))
    };
    let rest = runs(&bed)?;
    let busy = rest.0;
    let (idle, left) = if busy == 2 { (3, &requested[1].0) } else { (2, &requested[0].0) };
    bed.host(1).scale("web", 2)?;
    wait_for("the host to be deprovisioned", secs(400), || {
        let gone = std::fs::read_to_string(cloud.join("gone")).unwrap_or_default();
        require(!gone.trim().is_empty(), "none yet")
    })?;
    let gone = std::fs::read_to_string(cloud.join("gone"))?;
    ensure!(gone.trim() == *left, "{gone:?} was deprovisioned, but the idle host is {left}");
    ensure!(
        bed.running("web").on(idle) == 0,
        "the host still runs replicas: {}",
        bed.running("web")
    );
    ensure!(runs(&bed)? == rest, "the replica was moved: {}", bed.running("rest"));
    bed.crash(idle)?;
    wait_for("the member to be forgotten", TIMEOUT, || {
        let members = bed.host(1).docker_by_shoal(["node", "ls", "--format", "{{.Hostname}}"])?;
        let listed = bed.host(1).shoal_json(["node", "ls", "--provisioned"])?;
        let one_left = listed["hosts"].as_array().is_some_and(|hosts| hosts.len() == 1);
        require(one_left && !members.contains(left), format!("{members}{listed}"))
    })?;
    bed.wait_running("web", 2, TIMEOUT)?;
    bed.done()
}

fn write_hook(bed: &Testbed, dir: &Path) -> Result<String> {
    std::fs::create_dir_all(dir)?;
    let path = dir.join("order");
    let shoal = bed.host(0).shoal_up_argv()?.remove(0);
    std::fs::write(&path, HOOK.replace("SHOAL ", &format!("'{shoal}' ")))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
    path.to_str().map(str::to_owned).context("the path is not valid UTF-8")
}

/// Waits until `count` hosts have been requested, and returns each one's name and single-use token.
fn wait_requested(cloud: &Path, count: usize) -> Result<Vec<(String, String)>> {
    let found = || -> Vec<PathBuf> {
        let files = std::fs::read_dir(cloud).into_iter().flatten().flatten();
        let paths = files.map(|entry| entry.path());
        paths.filter(|path| path.to_string_lossy().contains("ticket-")).collect()
    };
    wait_for("hosts to be requested", TIMEOUT, || {
        let token_files = found();
        require(token_files.len() == count, format!("{token_files:?}"))
    })?;
    let of = |path: PathBuf| {
        let path_text = path.to_string_lossy().into_owned();
        let name = path_text.rsplit_once("ticket-").context("no name in the path")?.1.to_owned();
        Ok((name, std::fs::read_to_string(&path)?.trim().to_owned()))
    };
    found().into_iter().map(of).collect()
}
