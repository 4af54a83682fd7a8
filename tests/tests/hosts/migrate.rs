//! Migrates a real Swarm to shoal host by host, following docs/guides/swarm.md. No replica is down for longer than
//! Swarm takes to drain one host.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, require, secs, shoal, wait_for, wait_for_text};

use crate::heal::without_rebalancing;

/// Swarm drains slowly on two busy cores.
const STEP_TIMEOUT: Duration = secs(120);
const REPLICAS: usize = 6;
/// The properties of an imported network that are checked.
const NETWORK: &str = "{{.Driver}} {{.Scope}} {{(index .IPAM.Config 0).Subnet}} {{.Labels.tier}}";

#[test]
fn swarm_migrates_host_by_host() -> Result<()> {
    // Rebalancing would replace containers while the test runs commands in them.
    let mut bed = Testbed::with(without_rebalancing(3))?;
    start_swarm(&bed)?;
    let (watch, before) = (bed.watch(), bed.running("web").ids());

    // The first host leaves the Swarm and starts a shoal cluster.
    leave_the_swarm(&mut bed, 2)?;
    bed.host_mut(2).start_shoal()?;
    import(&bed)?;
    bed.host(2).shoal(["service", "scale", "web=2"])?;
    bed.host(0).docker(["service", "scale", "--detach", "web=4"])?;
    wait_for("4 in the Swarm and 2 outside", STEP_TIMEOUT, || spread(&bed, &[4, 2]))?;

    let token = bed.host(2).shoal(["token"])?.trim().to_owned();
    let join = format!("{}:{}", bed.host(2).address(), shoal::PORT);
    for index in [1, 0] {
        bed.host_mut(index).shoal_settings().join(&join, &token);
    }
    leave_the_swarm(&mut bed, 1)?;
    bed.host_mut(1).start_shoal()?;
    bed.wait_members(&[1, 2], STEP_TIMEOUT)?;
    bed.wait_synced()?;
    bed.host(1).shoal(["service", "scale", &format!("web={REPLICAS}")])?;
    // Once the new replicas run, the Swarm's last host is no longer needed.
    wait_for("all of them outside", STEP_TIMEOUT, || spread(&bed, &[4, REPLICAS]))?;
    bed.host(0).docker(["service", "rm", "web"])?;
    wait_for("none in the Swarm", STEP_TIMEOUT, || spread(&bed, &[0, REPLICAS]))?;
    bed.host(0).docker(["swarm", "leave", "--force"])?;
    release_port(&mut bed, 0)?;
    bed.host_mut(0).start_shoal()?;
    bed.wait_members(&[0, 1, 2], STEP_TIMEOUT)?;

    // The Swarm's global service runs on every host of the new cluster.
    wait_for("one agent on each host", STEP_TIMEOUT, || match bed.running("agent").per_host() {
        each if each.values().copied().eq([1, 1, 1]) => Ok(()),
        each => bail!("{each:?}"),
    })?;
    // Swarm stops a drained host's tasks before it starts them elsewhere, here two at a time.
    let (min, _) = watch.min_max_running("web", &before);
    ensure!(min >= REPLICAS - 2, "at some moment only {min} of {REPLICAS} ran");
    secrets_and_configs_are_migrated(&bed)?;
    network_is_migrated(&bed)?;
    bed.done()
}

/// Sets up a manager and two workers, a service with a secret, a config, a label and a network, and a global service.
fn start_swarm(bed: &Testbed) -> Result<()> {
    let first = bed.host(0);
    bed.swarm_up_all(1)?;
    let dir = bed.directory().join("secrets");
    fs::create_dir_all(&dir)?;
    let file = |name: &str, content: &str| -> Result<String> {
        let path = dir.join(name);
        fs::write(&path, content)?;
        Ok(path.to_string_lossy().into_owned())
    };
    first.docker(["secret", "create", "key", &file("key", "sesame")?])?;
    first.docker(["config", "create", "site", &file("site", "edition one")?])?;
    docker(bed, "network create --driver overlay --subnet 10.7.0.0/16 --label tier=back back")?;
    let web = format!(
        "service create --detach --no-resolve-image --name web --replicas {REPLICAS} --stop-signal SIGKILL \
         --secret key --config source=site,target=/etc/site --network name=back,alias=www --env A=1 --label tier=front {BUSYBOX} sleep 1d"
    );
    docker(bed, &web)?;
    docker(
        bed,
        &format!(
            "service create --detach --no-resolve-image --name agent --mode global --stop-signal SIGKILL {BUSYBOX} sleep 1d"
        ),
    )?;
    bed.wait_running("web", REPLICAS, STEP_TIMEOUT)?;
    bed.wait_running("agent", 3, STEP_TIMEOUT)
}

fn docker(bed: &Testbed, line: &str) -> Result<String> {
    let url = bed.host(0).engine().url();
    let args: Vec<&str> =
        ["docker", "-H", &url].into_iter().chain(line.split_whitespace()).collect();
    bed.host(0).tool(&args)
}

/// Drains a host and removes it from the Swarm.
fn leave_the_swarm(bed: &mut Testbed, index: usize) -> Result<()> {
    let (manager, name) = (bed.host(0), bed.host(index).name());
    manager.docker(["node", "update", "--availability", "drain", &name])?;
    let elsewhere = |service: &str| bed.running(service).on(index);
    wait_for("a drained host to be empty", STEP_TIMEOUT, || {
        match elsewhere("web") + elsewhere("agent") {
            0 => Ok(()),
            left => bail!("{left} containers are left"),
        }
    })?;
    bed.host(index).docker(["swarm", "leave"])?;
    release_port(bed, index)
}

/// Frees the port that Swarm and shoal both use. An engine that took more than a second to announce its departure keeps
/// the port until it is restarted.
fn release_port(bed: &mut Testbed, index: usize) -> Result<()> {
    if wait_port_free(bed, index, secs(10)).is_err() {
        bed.host_mut(index).stop_engine()?;
        bed.host_mut(index).start_engine()?;
    }
    wait_port_free(bed, index, STEP_TIMEOUT)
}

fn wait_port_free(bed: &Testbed, index: usize, timeout: Duration) -> Result<()> {
    let local = format!(":{:04X} ", shoal::PORT);
    wait_for("the Swarm to release its port", timeout, || {
        let sockets = ["cat", "/proc/net/udp", "/proc/net/udp6", "/proc/net/tcp", "/proc/net/tcp6"];
        let open = bed.host(index).tool(&sockets)?;
        // Sockets in TIME_WAIT (06) do not block a listener.
        let held = |line: &&str| {
            let mut args = line.split_whitespace().skip(1);
            let here = args.next().is_some_and(|address| format!("{address} ").ends_with(&local));
            here && args.nth(1).is_some_and(|state| state != "06")
        };
        match open.lines().find(held) {
            None => Ok(()),
            Some(line) => bail!(line.to_owned()),
        }
    })
}

/// Imports three times: without the secret's value, which Swarm does not expose; with it; and again as a no-op.
fn import(bed: &Testbed) -> Result<()> {
    let from = bed.host(0).engine().url();
    let output =
        bed.host(2).shoal_refuses(["import", "swarm", "--from", &from, "--stopped", "web"])?;
    ensure!(
        output.contains("secret key is left out") && output.contains("web is left out"),
        "{output}"
    );
    // The network and the config were imported by the first attempt.
    let dir = bed.directory().join("secrets").to_string_lossy().into_owned();
    let args = ["import", "swarm", "--from", &from, "--stopped", "--secrets", &dir];
    let output = bed.host(2).shoal(args)?;
    ensure!(output.matches("created").count() == 3, "{output}");
    let back = bed.host(2).docker_by_shoal(["network", "inspect", "--format", NETWORK, "back"])?;
    ensure!(back.trim() == "overlay swarm 10.7.0.0/16 back", "{back}");
    let again = bed.host(2).shoal(args)?;
    ensure!(!again.contains("created"), "{again}");
    Ok(())
}

/// Checks the replica counts on Swarm hosts (those without shoal) and on shoal hosts.
fn spread(bed: &Testbed, expected: &[usize; 2]) -> Result<()> {
    let running = bed.running("web");
    let mut found = [0, 0];
    for host in bed.hosts() {
        let outside = usize::from(host.shoal_process().is_some());
        found[outside] += running.on(host.index());
    }
    require(found == *expected, format!("{found:?} in the Swarm and outside"))
}

fn secrets_and_configs_are_migrated(bed: &Testbed) -> Result<()> {
    bed.wait_running("web", REPLICAS, STEP_TIMEOUT)?;
    for (host, container) in bed.running("web").containers() {
        let line = "cat /run/secrets/key /etc/site; echo $A";
        let output = bed.host(host).exec(&container.id, line)?;
        ensure!(output == "sesameedition one1\n", "{output}");
    }
    let web = bed.host(0).shoal_json(["service", "inspect", "web"])?;
    let label = web[0]["Spec"]["Labels"]["tier"].as_str().context("no label")?;
    ensure!(label == "front", "{label}");
    Ok(())
}

/// Checks that the replicas are on a network with the same name and subnet, and resolve each other by name and alias.
fn network_is_migrated(bed: &Testbed) -> Result<()> {
    let back =
        bed.host(0).docker_by_shoal(["network", "inspect", "--format", "{{.Id}}", "back"])?;
    let web = bed.host(0).shoal_json(["service", "inspect", "web"])?;
    let networks = &web[0]["Spec"]["TaskTemplate"]["Networks"];
    let expected = serde_json::json!([{ "Target": back.trim(), "Aliases": ["www"] }]);
    ensure!(*networks == expected, "{networks}, not {expected}");
    for (host, container) in bed.running("web").containers() {
        let exec = |line: &str| bed.host(host).exec(&container.id, line);
        let addresses = exec("hostname -i")?;
        ensure!(addresses.contains("10.7."), "{addresses}");
        for name in ["web", "www", "tasks.web"] {
            wait_for_text("Address: 10.7.", STEP_TIMEOUT, || exec(&format!("nslookup {name}")))?;
        }
    }
    Ok(())
}
