//! The address that a node chooses by default, and follows. Uses nodes with the process runtime in separate namespaces.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[allow(dead_code, reason = "shared with the tests of the network driver")]
#[path = "../../network/tests/network_kernel/sandbox.rs"]
mod sandbox;

use std::sync::mpsc;
use std::thread::JoinHandle;

use membership::member::MemberState;
use shoal_api::backend::Backend;
use shoal_daemon::{LocalNode, run as run_node};
use shoal_settings::{PartialSettings, Settings};
use tokio_util::sync::CancellationToken;

use crate::sandbox::{NODE_PORT, Sandbox, eventually, inside, on_this_thread, run};

/// Starts a node on a machine with minimal settings.
fn start(
    sandbox: &Sandbox,
    netns: &str,
    name: &str,
    first: Option<&LocalNode>,
    stop: &CancellationToken,
) -> (LocalNode, JoinHandle<()>) {
    let dir = sandbox.dir.path().to_owned();
    let flags = PartialSettings {
        name: Some(name.to_owned()),
        data_dir: Some(dir.join(name).display().to_string()),
        api: Some(format!("unix://{}/{name}.sock", dir.display())),
        runtime: Some("process".to_owned()),
        profile: Some("local".to_owned()),
        token: first.map(LocalNode::token),
        join: first.map(|first| vec![first.address().to_string()]),
        ..PartialSettings::default()
    };
    let (ready, started) = mpsc::channel();
    let stop = stop.clone();
    let running = inside(netns, move || {
        let settings = Settings::layered(flags, |_| None, None).unwrap();
        let done =
            run_node(settings, stop, Box::new(move |node| ready.send(node.clone()).unwrap()));
        on_this_thread(done).unwrap();
    });
    (started.recv().unwrap(), running)
}

/// Gives a machine the address `fd00:77::NUMBER`, and an IPv6 default route.
fn add_ipv6(netns: &str, number: u8) {
    run(&format!("ip -n {netns} addr add fd00:77::{number}/64 dev eth0 nodad"));
    run(&format!("ip -n {netns} -6 route add default via fd00:77::ff"));
}

/// Checks that the first node sees the second node as alive at `address`.
fn is_at(first: &LocalNode, address: &str) -> Result<(), String> {
    let members = on_this_thread(first.handles().core.members());
    let found = members.iter().find(|one| one.name == "second").ok_or("not a member yet")?;
    match found.state {
        MemberState::Alive if found.addr == format!("{address}:{NODE_PORT}") => Ok(()),
        _ => Err(format!("{:?} at {}", found.state, found.addr)),
    }
}

#[test]
fn host_is_reachable_after_its_address_changes() {
    let mut sandbox = Sandbox::new();
    let machines = [sandbox.machine(1), sandbox.machine(2)];
    let stop = CancellationToken::new();
    let (first, one) = start(&sandbox, &machines[0], "first", None, &stop);
    let (_, other) = start(&sandbox, &machines[1], "second", Some(&first), &stop);
    eventually("the second node joins", || is_at(&first, "192.168.77.2"));
    // As with a new DHCP lease, the old address is removed first.
    run(&format!("ip -n {} addr del 192.168.77.2/24 dev eth0", machines[1]));
    run(&format!("ip -n {} addr add 192.168.77.22/24 dev eth0", machines[1]));
    eventually("the second node is found at its new address", || is_at(&first, "192.168.77.22"));
    stop.cancel();
    one.join().unwrap();
    other.join().unwrap();
}

#[test]
fn a_host_with_both_ip_versions_joins_one_that_routes_only_ipv6() {
    let mut sandbox = Sandbox::new();
    let machines = [sandbox.machine(1), sandbox.machine(2)];
    add_ipv6(&machines[0], 1);
    add_ipv6(&machines[1], 2);
    run(&format!("ip -n {} route add default via 192.168.77.254", machines[1]));
    let stop = CancellationToken::new();
    let (first, one) = start(&sandbox, &machines[0], "first", None, &stop);
    assert_eq!(first.address().ip().to_string(), "fd00:77::1");
    let (_, other) = start(&sandbox, &machines[1], "second", Some(&first), &stop);
    eventually("the second node joins", || is_at(&first, "[fd00:77::2]"));
    stop.cancel();
    one.join().unwrap();
    other.join().unwrap();
}

/// The node's data directory moves to the second machine, on which a new node would choose IPv6.
#[test]
fn a_node_keeps_its_ip_version() {
    let mut sandbox = Sandbox::new();
    let machines = [sandbox.machine(1), sandbox.machine(2)];
    add_ipv6(&machines[1], 2);
    for (machine, expected) in machines.iter().zip(["192.168.77.1", "192.168.77.2"]) {
        let stop = CancellationToken::new();
        let (node, running) = start(&sandbox, machine, "first", None, &stop);
        assert_eq!(node.address().ip().to_string(), expected);
        drop(node);
        stop.cancel();
        running.join().unwrap();
    }
}
