//! The connections of a task are reset when it is lost with its host, and kept if they can survive.

use std::time::Duration;

use anyhow::Result;
use tests::image::BUSYBOX;
use tests::{Options, Testbed, holds_for, require, secs, wait_for, words};

const TIMEOUT: Duration = secs(90);
/// Less than the minute after which a silent host loses all its connections.
const RESET_TIMEOUT: Duration = secs(40);
/// Port 81 reads the name of a connection, and then echoes. Port 82 does that after an HTTP upgrade. Each end of a connection
/// keeps its state in a file with that name.
const SERVER: &str = r#"cat >/serve <<'END'
read name; echo open >/tmp/$name; echo open; cat; echo closed >/tmp/$name
END
cat >/upgrade <<'END'
while read line && [ ${#line} -gt 1 ]; do :; done
printf 'HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n'; exec sh /serve
END
nc -ll -p 82 -e sh /upgrade & exec nc -ll -p 81 -e sh /serve"#;
const WAIT: &str = "echo $0; read line; echo $line >/tmp/$0; read line; echo closed >/tmp/$0";
const SEND: &str =
    "trap '' PIPE; echo $0; while read line; do echo $line >/tmp/new-$0; mv /tmp/new-$0 /tmp/$0
    echo >>/tmp/replies; sleep 0.2; echo open; done; echo closed >/tmp/$0";
const UPGRADE: &str = r"printf 'GET / HTTP/1.1\r\nHost: roaming\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n'
    while read line && [ ${#line} -gt 1 ]; do :; done;";

/// A container at one end of some connections.
struct End {
    host: usize,
    container: String,
}

impl End {
    fn of_service(bed: &Testbed, name: &str, flags: &str) -> Result<Self> {
        let create = format!(
            "service create --detach --no-resolve-image --name {name} --network back --stop-signal SIGKILL {flags} {BUSYBOX} sh -c {{}}"
        );
        bed.host(0).docker_by_shoal_with(&words(&create, &[SERVER]))?;
        bed.wait_running(name, 1, TIMEOUT)?;
        let running = bed.running(name);
        let (host, container) = running.first()?;
        Ok(Self { host, container: container.id.clone() })
    }

    /// A client that reaches the cluster only through the addresses of other hosts.
    fn outside(bed: &Testbed, host: usize) -> Result<Self> {
        let run = ["run", "--detach", "--network", "host", BUSYBOX, "sleep", "1d"];
        Ok(Self { host, container: bed.host(host).docker(run)?.trim().to_owned() })
    }

    fn run(&self, bed: &Testbed, script: &str) -> Result<String> {
        Ok(bed.host(self.host).exec(&self.container, script)?.trim().to_owned())
    }

    /// `server` is an address and a port.
    fn connect(&self, bed: &Testbed, name: &str, server: &str, script: &str) -> Result<()> {
        // The first attempts may come before the server is reachable.
        let retry = format!(
            "until [ -e /tmp/$0-made ]; do nc {server} -e sh -c \"$1\" $0; sleep 0.5; done"
        );
        let command = ["exec", "--detach", &self.container, "sh", "-c", &retry, name, script];
        bed.host(self.host).docker(command)?;
        wait_for(&format!("connection {name}"), TIMEOUT, || self.require(bed, &[name], "open"))?;
        self.run(bed, &format!("touch /tmp/{name}-made")).map(drop)
    }

    fn require(&self, bed: &Testbed, names: &[&str], expected: &str) -> Result<()> {
        let states = self.run(bed, &format!("cd /tmp; grep -H '' {}", names.join(" ")))?;
        require(states.matches(expected).count() == names.len(), states)
    }
}

fn start_cluster(hosts: usize, network_flags: &str) -> Result<Testbed> {
    let flags = vec!["--rebalance=false".into(), "--http=0.0.0.0:8000".into()];
    let bed = Testbed::cluster_with(Options { flags, ..Options::hosts(hosts) })?;
    let create = format!("network create -d overlay {network_flags} back");
    bed.host(0).docker_by_shoal_with(&words(&create, &[]))?;
    Ok(bed)
}

fn lose_task(network_flags: &str) -> Result<()> {
    let mut bed = start_cluster(3, network_flags)?;
    let fixed = End::of_service(&bed, "fixed", "--constraint node.hostname==h0 --publish 8080:81")?;
    let flags = "--constraint node.hostname!=h0 --publish 8081:81 --label traefik.enable=true \
        --label traefik.http.routers.roaming.rule=Host(`roaming`) \
        --label traefik.http.services.roaming.loadbalancer.server.port=82";
    let roaming = End::of_service(&bed, "roaming", flags)?;
    let outside = End::outside(&bed, 3 - roaming.host)?;
    let port = |host: usize, port: u16| format!("{} {port}", bed.host(host).address());

    fixed.connect(&bed, "to-name", "roaming 81", WAIT)?;
    fixed.connect(&bed, "to-task", "tasks.roaming 81", WAIT)?;
    fixed.connect(&bed, "sending", "tasks.roaming 81", SEND)?;
    fixed.connect(&bed, "behind-nat", &port(outside.host, 8081), WAIT)?;
    roaming.connect(&bed, "from-name", "fixed 81", WAIT)?;
    roaming.connect(&bed, "from-task", "tasks.fixed 81", WAIT)?;
    roaming.connect(&bed, "receiving", "fixed 81", SEND)?;
    outside.connect(&bed, "published", &port(0, 8081), WAIT)?;
    outside.connect(&bed, "upgraded", &port(0, 8000), &format!("{UPGRADE} {WAIT}"))?;
    outside.connect(&bed, "through-lost", &port(roaming.host, 8080), WAIT)?;
    outside.connect(&bed, "unrelated", &port(outside.host, 8080), WAIT)?;

    bed.crash(roaming.host)?;
    let of_task =
        ["to-name", "to-task", "sending", "behind-nat", "from-name", "from-task", "receiving"];
    wait_for("the resets", RESET_TIMEOUT, || {
        fixed.require(&bed, &of_task, "closed")?;
        outside.require(&bed, &["published", "upgraded"], "closed")
    })?;
    fixed.connect(&bed, "again", "roaming 81", WAIT)?;
    wait_for("the end of the lost host's clients", TIMEOUT, || {
        fixed.require(&bed, &["through-lost"], "closed")
    })?;
    fixed.require(&bed, &["unrelated", "again"], "open")?;

    // The addresses of the lost host work again when it returns.
    bed.restart(roaming.host)?;
    let pin = format!("--constraint node.hostname==h{}", roaming.host);
    let returned = End::of_service(&bed, "returned", &pin)?;
    fixed.connect(&bed, "to-returned", "tasks.returned 81", WAIT)?;
    returned.connect(&bed, "from-returned", "fixed 81", WAIT)?;
    bed.done()
}

#[test]
fn both_ends_learn_that_a_task_is_lost() -> Result<()> {
    lose_task("")
}

#[test]
fn both_ends_learn_that_a_task_is_lost_on_an_encrypted_network() -> Result<()> {
    lose_task("--opt encrypted")
}

#[test]
fn connections_survive_restarts_of_shoal_and_a_pulled_cable_but_not_a_reboot() -> Result<()> {
    let mut bed = start_cluster(3, "")?;
    let client = End::of_service(&bed, "client", "--constraint node.hostname==h0")?;
    let server = End::of_service(&bed, "server", "--constraint node.hostname==h1")?;
    let names = ["waiting", "direct", "sending"];
    client.connect(&bed, names[0], "server 81", WAIT)?;
    client.connect(&bed, names[1], "tasks.server 81", WAIT)?;
    client.connect(&bed, names[2], "server 81", SEND)?;
    let are_open = |bed: &Testbed| {
        client.require(bed, &names, "open").and_then(|()| server.require(bed, &names, "open"))
    };
    let wait_for_reply = |bed: &Testbed| {
        bed.wait_members(&[0, 1, 2], TIMEOUT)?;
        bed.wait_initial_sync()?;
        client.run(bed, "rm /tmp/replies")?;
        wait_for("a reply", TIMEOUT, || client.run(bed, "cat /tmp/replies"))?;
        holds_for("the open connections", secs(3), || are_open(bed))
    };
    for host in [1, 0] {
        bed.host_mut(host).kill_shoal()?;
        holds_for("the open connections", secs(5), || are_open(&bed))?;
        bed.host_mut(host).start_shoal()?;
        wait_for_reply(&bed)?;
    }
    bed.unplug(1)?;
    holds_for("the open connections", secs(20), || are_open(&bed))?;
    bed.plug(1)?;
    wait_for_reply(&bed)?;

    bed.crash(1)?;
    bed.restart(1)?;
    wait_for("the resets", RESET_TIMEOUT, || client.require(&bed, &names, "closed"))?;
    bed.done()
}

#[test]
fn names_resolve_on_a_single_host_while_shoal_restarts() -> Result<()> {
    let mut bed = start_cluster(1, "")?;
    let client = End::of_service(&bed, "client", "")?;
    End::of_service(&bed, "server", "")?;
    client.connect(&bed, "first", "server 81", WAIT)?;
    let watch = "until [ -e /tmp/enough ]; do nslookup -type=a server. >/tmp/last || cat /tmp/last; sleep 0.1; done >/tmp/failures";
    bed.host(0).docker(["exec", "--detach", &client.container, "sh", "-c", watch])?;
    bed.host_mut(0).stop_shoal()?;
    client.connect(&bed, "stopped", "server 81", WAIT)?;
    bed.host_mut(0).start_shoal()?;
    End::of_service(&bed, "later", "")?;
    client.connect(&bed, "started", "later 81", WAIT)?;
    // The first keeper does not know this name, so it must be gone.
    let lookups = "for turn in $(seq 20); do nslookup -type=a later. >/dev/null || exit; done";
    wait_for("the answers of the node alone", TIMEOUT, || client.run(&bed, lookups))?;
    let failures = client.run(&bed, "touch /tmp/enough; cat /tmp/failures")?;
    require(failures.is_empty(), failures)?;
    bed.host_mut(0).kill_shoal()?;
    client.connect(&bed, "killed", "server 81", WAIT)?;
    client.require(&bed, &["first"], "open")?;
    bed.done()
}
