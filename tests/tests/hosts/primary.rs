//! A client on another host follows the name of a service's primary through a switchover, an update and a crash.

#![expect(clippy::print_stdout, reason = "shows how far a failed run has come")]

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, holds_for, require, secs, wait_for, wait_for_text, words};

use crate::heal::without_rebalancing;

const TIMEOUT: Duration = secs(90);
/// The service has no virtual IP of its own.
const DATABASE: &str = "--name db --replicas 2 --replicas-max-per-node 1 --network back --endpoint-mode dnsrr \
    --hostname db{{.Task.Slot}} --stop-signal SIGKILL --container-label shoal.probe.primary=http://:80/primary";
/// The first replica starts as the primary. Port 81 echoes, and never closes a connection.
const SERVER: &str = "hostname >/www/index.html; [ $(hostname) != db1 ] || touch /www/primary
    nc -ll -p 81 -e cat & exec httpd -f -p 80 -h /www";
const REFUSED: &str = "Connection refused";

#[test]
fn a_client_follows_the_primary_and_its_idle_connections_are_reset() -> Result<()> {
    let mut bed = Testbed::cluster_with(without_rebalancing(3))?;
    let [here, elsewhere] =
        ["==", "!="].map(|test| format!("node.hostname{test}{}", bed.host(0).name()));
    bed.host(0).docker_by_shoal(["network", "create", "-d", "overlay", "back"])?;
    let create = format!(
        "service create --detach --no-resolve-image {DATABASE} --constraint {elsewhere} {BUSYBOX} sh -c {{}}"
    );
    bed.host(0).docker_by_shoal_with(&words(&create, &[SERVER]))?;
    bed.create(0, "client", 1, &["--network", "back", "--constraint", &here])?;
    bed.wait_running("db", 2, TIMEOUT)?;
    bed.wait_running("client", 1, TIMEOUT)?;
    let client = Client(bed.running("client").first()?.1.id.clone());
    client.wait_answer(&bed, "db1")?;
    client.connect(&bed, "primary.db")?;
    client.connect(&bed, "1.db")?;

    println!("restarting shoal on the hosts of the primary and the client");
    for host in [replica(&bed, 1)?.0, 0] {
        bed.host_mut(host).kill_shoal()?;
        bed.host_mut(host).start_shoal()?;
        bed.wait_members(&[0, 1, 2], TIMEOUT)?;
        bed.wait_initial_sync()?;
    }
    holds_for("the open connection", secs(3), || client.require(&bed, "primary.db", "open"))?;

    println!("moving the role");
    run_in(&bed, 1, "rm /www/primary")?;
    wait_for("the reset", TIMEOUT, || client.require(&bed, "primary.db", "closed"))?;
    client.wait_answer(&bed, REFUSED)?;
    run_in(&bed, 2, "touch /www/primary")?;
    client.wait_answer(&bed, "db2")?;
    client.require(&bed, "1.db", "open")?;
    let tasks = bed.wait_output(0, &["service", "ps", "db"], "(primary)", TIMEOUT)?;
    let marked = Vec::from_iter(tasks.lines().filter(|line| line.contains("(primary)")));
    ensure!(matches!(marked[..], [line] if line.contains("db.2")), "{tasks}");

    println!("updating both replicas");
    let old = bed.running("db").ids();
    bed.host(0).docker_by_shoal(["service", "update", "--detach", "--force", "db"])?;
    wait_for_text("completed", TIMEOUT, || {
        bed.host(0).docker_by_shoal([
            "service",
            "inspect",
            "--format",
            "{{json .UpdateStatus}}",
            "db",
        ])
    })?;
    bed.wait_running("db", 2, TIMEOUT)?;
    ensure!(bed.running("db").ids().is_disjoint(&old), "a replica was not updated");
    client.wait_answer(&bed, "db1")?;

    println!("crashing the host of the primary");
    client.connect(&bed, "primary.db")?;
    let (host, _) = replica(&bed, 1)?;
    bed.crash(host)?;
    wait_for("the reset", TIMEOUT, || client.require(&bed, "primary.db", "closed"))?;
    client.wait_answer(&bed, REFUSED)?;
    run_in(&bed, 2, "touch /www/primary")?;
    client.wait_answer(&bed, "db2")?;
    bed.done()
}

/// The host and the container of a slot.
fn replica(bed: &Testbed, slot: u64) -> Result<(usize, String)> {
    let running = bed.running("db");
    let found = running.containers().find(|(_, container)| container.slot == Some(slot));
    let (host, container) = found.with_context(|| format!("no slot {slot} in {running}"))?;
    Ok((host, container.id.clone()))
}

fn run_in(bed: &Testbed, slot: u64, script: &str) -> Result<String> {
    let (host, container) = replica(bed, slot)?;
    bed.host(host).exec(&container, script)
}

/// A container on the first host.
struct Client(String);

impl Client {
    /// Waits until four requests in a row get this answer, so that a second target would show.
    fn wait_answer(&self, bed: &Testbed, expected: &str) -> Result<()> {
        let script =
            "for turn in 1 2 3 4; do timeout 3 wget -qO- http://primary.db/ 2>&1; done; true";
        wait_for(&format!("primary.db to answer '{expected}'"), TIMEOUT, || {
            let output = bed.host(0).exec(&self.0, script)?;
            require(output.matches(expected).count() == 4, &output)
        })
    }

    /// Opens a connection, and blocks in a read. A file with the same name has its state.
    fn connect(&self, bed: &Testbed, name: &str) -> Result<()> {
        let script = format!(
            "echo open; read line; echo $line >/tmp/{name}; read line; echo closed >/tmp/{name}"
        );
        let command = words("exec --detach {} nc {} 81 -e sh -c {}", &[&self.0, name, &script]);
        bed.host(0).docker_with(&command)?;
        wait_for(&format!("a connection to {name}"), TIMEOUT, || self.require(bed, name, "open"))
    }

    fn require(&self, bed: &Testbed, name: &str, expected: &str) -> Result<()> {
        let state = bed.host(0).exec(&self.0, &format!("cat /tmp/{name}"))?;
        require(state.trim() == expected, format!("the connection to {name} is {state}"))
    }
}
