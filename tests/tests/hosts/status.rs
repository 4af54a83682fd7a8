//! `shoal status` on any host and notifications report the problems of all hosts, and the log of a healthy cluster stays quiet.

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::receiver::Receiver;
use tests::{Options, Testbed, secs, wait_for, wait_for_text};

fn wait_status(bed: &Testbed, host: usize, text: &str) -> Result<String> {
    bed.wait_output(host, &["status"], text, secs(90))
}

fn create(bed: &Testbed, name: &str, flags: &[&str], command: &[&str]) -> Result<()> {
    let create = ["service", "create", "--detach", "--stop-signal", "SIGKILL", "--name", name];
    bed.host(0).shoal_with(&[&create, flags, &[BUSYBOX], command].concat()).map(drop)
}

/// Adds a notification target with a receiver on h1, and waits for a message with this text.
fn wait_notification(bed: &Testbed, text: &str) -> Result<String> {
    let receiver = Receiver::start(bed.host(1), bed.host(1))?;
    wait_for_text(text, secs(150), || receiver.messages())
}

#[test]
fn status_reports_the_problems_of_all_hosts() -> Result<()> {
    let mut bed =
        Testbed::cluster_with(Options { hosts: 3, disk_mib: Some(64), ..Options::default() })?;
    let on_h1 = "--constraint=node.hostname==h1";
    create(&bed, "web", &[on_h1, "--publish=8080:80"], &["httpd", "-f", "-h", "/bin"])?;
    let healthy = wait_status(&bed, 0, "Replicas  1 of 1 running")?;
    ensure!(!healthy.contains("Outages") && !healthy.contains("WireGuard"), "{healthy}");
    ensure!(healthy.lines().take(8).all(|line| line.len() <= 80), "{healthy}");
    let mount = "--mount=type=volume,source=rows,target=/d,volume-label=shoal.copies=1";
    create(&bed, "db", &[on_h1, mount], &["sleep", "1d"])?;
    wait_status(&bed, 0, "Replicas  2 of 2 running")?;
    wait_status(
        &bed,
        0,
        "volume rows: no standby copy could take over: no other host is eligible",
    )?;
    let url = format!("http://{}:8080/sh", bed.host(0).address());
    wait_for("the published port", secs(60), || {
        let get = ["timeout", "3", "busybox", "wget", "-q", "-O", "/dev/null", &url];
        bed.host(2).tool(&get)
    })?;

    // Unlike shoal's own command, Docker's leaves a volume unreplicated.
    bed.host(0).docker_by_shoal([
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name=broken",
        "--label=shoal.something=1",
        "--mount=type=volume,source=cache,target=/c",
        BUSYBOX,
        "false",
    ])?;
    let status = wait_status(&bed, 2, "crash loop")?;
    for text in ["service broken: ", "shoal.something has no effect", "broken (cache)"] {
        ensure!(status.contains(text), "{text}: {status}");
    }
    bed.host(0).shoal([
        "service",
        "update",
        "--detach",
        "--label-add=shoal.copies.cache=0",
        "broken",
    ])?;
    let status = bed.host(0).shoal(["status"])?;
    ensure!(!status.contains("broken (cache)"), "{status}");
    bed.host(0).shoal(["service", "rm", "broken"])?;

    let web = bed.running("web").ids().pop_first().context("web is not running")?;
    bed.host(1).docker(["pause", &web])?;
    wait_status(&bed, 0, "task web.1: frozen on h1")?;
    wait_status(&bed, 0, "Replicas  1 of 2 running, 1 frozen")?;
    bed.host(1).docker(["unpause", &web])?;
    bed.host(2).fill_disk()?;
    wait_status(&bed, 0, "host h2: the disk of")?;
    wait_notification(&bed, "[firing] host h2: the disk of")?;
    bed.wait_output(0, &["events", "--node", "h2"], "host h2: the disk of", secs(90))?;
    bed.host(2).free_disk()?;
    bed.host(0).shoal(["service", "update", "--detach", "--args", "false", "web"])?;
    wait_status(&bed, 2, "shoal service rollback web")?;
    for host in bed.hosts() {
        let log = std::fs::read_to_string(host.log("shoal"))?;
        for text in ["packet rules repaired", "cannot update the packet rules in place"] {
            ensure!(!log.contains(text), "{}: {log}", host.name());
        }
    }

    bed.crash_together(&[0, 2])?;
    wait_status(&bed, 1, "task db.1: frozen on h1: no majority")?;
    wait_status(&bed, 1, "host h2: down for")?;
    bed.done()
}
