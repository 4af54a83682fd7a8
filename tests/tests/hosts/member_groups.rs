//! A group of three members on four hosts: a deploy, an update, drains, a crash, a replacement, and the return of the old host.
#![expect(clippy::print_stdout, reason = "a failed test shows how far it came")]

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::{Testbed, require, secs, wait_for};

use crate::tutorial::shell_setup;

const SERVICE: &str = "ha_db";
const TIMEOUT: Duration = secs(180);

/// Each start logs its version. A new member becomes ready only when it has reached all three by name.
const COMPOSE: &str = r#"
name: ha
services:
  db:
    image: shoal/busybox:1
    init: true
    command:
      - sh
      - -c
      - |
        echo VERSION >>/data/log; httpd -h /data
        reach() { timeout 1 wget -q -O /dev/null http://$$1.db/log; }
        until [ -e /data/formed ] || { reach 1 && reach 2 && reach 3; }; do sleep 0.5; done
        touch /data/formed; exec sleep 1d
    healthcheck: { test: "test -e /data/formed", interval: 1s, start_period: 3m }
    volumes: ["data:/data"]
    deploy: { replicas: 3 }
    x-shoal: { group: true }
volumes:
  data:
"#;

/// Runs the CLI to its successful end, and returns all its output.
fn run(bed: &Testbed, host: usize, arguments: &str) -> Result<String> {
    println!("h{host}: shoal {arguments}");
    let host = bed.host(host);
    let (binary, node) = (&host.shoal_up_argv()?[0], host.shoal_api().url());
    let line = format!("{}; '{binary}' -H {node} {arguments} 2>&1", shell_setup(bed, host)?);
    let output = host.run(&["sh", "-c", &line], TIMEOUT)?;
    ensure!(output.status.success(), "shoal {arguments} has failed:\n{}", output.stdout);
    Ok(output.stdout)
}

fn deploy(bed: &Testbed, version: &str) -> Result<String> {
    let directory = bed.directory().join("ha");
    fs::create_dir_all(&directory)?;
    let file = directory.join("compose.yaml");
    fs::write(&file, COMPOSE.replace("VERSION", version))?;
    run(bed, 0, &format!("deploy -y -f '{}'", file.display()))
}

/// The host and the container of a member.
fn find(bed: &Testbed, member: u64) -> Result<(usize, String)> {
    let running = bed.running(SERVICE);
    let found = running.containers().find(|(_, container)| container.slot == Some(member));
    found.map(|(host, container)| (host, container.id.clone())).with_context(|| running.to_string())
}

/// Waits until the member runs with this log, and returns its host.
fn wait_for_log(bed: &Testbed, member: u64, expected: &str) -> Result<usize> {
    wait_for(&format!("member {member} to have the log {expected:?}"), TIMEOUT, || {
        let (host, container) = find(bed, member)?;
        let log = bed.host(host).exec(&container, "cat /data/formed /data/log")?;
        require(log.split_whitespace().eq(expected.split(' ')), format!("h{host} has {log:?}"))?;
        Ok(host)
    })
}

/// Runs `work`, and fails if fewer than two members run at any moment of it.
fn with_majority(bed: &Testbed, work: impl FnOnce() -> Result<String> + Send) -> Result<String> {
    std::thread::scope(|scope| {
        let worker = scope.spawn(work);
        let mut lapse = None;
        wait_for("the command to end", TIMEOUT * 2, || {
            let running = bed.running(SERVICE);
            if running.total() < 2 {
                lapse.get_or_insert_with(|| running.to_string());
            }
            require(worker.is_finished(), "it is running")
        })?;
        let output = worker.join().ok().context("the command's thread has panicked")??;
        ensure!(lapse.is_none(), "a second member was down: {lapse:?}\n{output}");
        Ok(output)
    })
}

#[test]
fn members_keep_their_data_and_their_majority_until_one_is_replaced() -> Result<()> {
    let mut bed = Testbed::cluster(4)?;
    let plan = deploy(&bed, "v1")?;
    ensure!(plan.contains("is a group"), "{plan}");
    with_majority(&bed, || deploy(&bed, "v2"))?;
    let first = wait_for_log(&bed, 1, "v1 v2")?;
    let (second, container) = find(&bed, 2)?;

    println!("a drain with a spare host");
    with_majority(&bed, || run(&bed, second, &format!("node drain --wait h{first}")))?;
    let moved = wait_for_log(&bed, 1, "v1 v2 v2")?;
    ensure!(moved != first, "member 1 is still on h{first}");

    println!("a drain without one");
    let drained = run(&bed, moved, &format!("node drain --wait h{second}"))?;
    ensure!(drained.contains("ha_db.2 keeps running on the drained host"), "{drained}");
    ensure!(find(&bed, 2)? == (second, container), "member 2 was restarted");
    for host in [second, first] {
        run(&bed, moved, &format!("node update --availability active h{host}"))?;
    }

    println!("a crash and a replacement");
    let refusal = bed.host(moved).shoal_refuses(["service", "replace", "-y", "ha_db.2"])?;
    ensure!(refusal.contains("is not down"), "{refusal}");
    bed.crash(second)?;
    bed.wait_state(moved, second, "down", TIMEOUT)?;
    let shown = |host: usize| Ok(bed.host(host).shoal_try(&["status"], TIMEOUT)?.stdout);
    tests::wait_for_text("tolerates no further failure", TIMEOUT, || shown(moved))?;
    ensure!(find(&bed, 2).is_err(), "member 2 has started without its data");
    run(&bed, moved, "service replace -y ha_db.2")?;
    let replaced = wait_for_log(&bed, 2, "v2")?;

    println!("the old host returns");
    bed.restart(second)?;
    bed.wait_output(moved, &["volume", "ls", "--conflicts"], "ha_data-2", TIMEOUT)?;
    bed.wait_running(SERVICE, 3, TIMEOUT)?;
    ensure!(wait_for_log(&bed, 2, "v2")? == replaced, "member 2 has left h{replaced}");
    bed.done()
}
