//! Tests the network driver against this machine's kernel, in network namespaces. Needs root.

#![allow(clippy::unwrap_used)]

mod isolation;
mod policies;
#[path = "../policy_cases/mod.rs"]
mod policy_cases;
mod primary;
mod reload;
mod sandbox;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use sandbox::{Host, Sandbox, eventually, inside, name_at, probe, run};
use shoal_model::io::network::config::{
    AttachedService, Backend, DesiredNetworkConfig, Ingress, Network, Peer, Subnet,
};
use shoal_model::io::network::devices::{bridge_name, tunnel_name};
use shoal_model::slot::Protocol;

const FRONT: NetworkId = NetworkId(u128::MAX);
const BACK: NetworkId = NetworkId(u128::MAX / 2);
const WEB: ServiceId = ServiceId(7);
const VIRTUAL: &str = "10.231.0.5:80";
const PUBLISHED: u16 = 8080;

fn second(network: NetworkId) -> u8 {
    if network == FRONT { 231 } else { 232 }
}

/// Each host has its own address block, selected by the third octet.
fn address(network: NetworkId, host: u8, last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, second(network), 8 + host, last)
}

fn gateway(network: NetworkId, host: u8) -> Ipv4Addr {
    address(network, host, 1)
}

fn network(id: NetworkId, me: u8, backends: Vec<Backend>) -> Network {
    let range = |third, prefix| Subnet { first: Ipv4Addr::new(10, second(id), third, 0), prefix };
    let peers = [1, 2].into_iter().filter(|host| *host != me).map(|host| {
        let address = IpAddr::from([192, 168, 77, host]);
        (
            NodeId(u128::from(host)),
            Peer { address, gateway: Some(gateway(id, host)), wireguard: None, needs_quic: false },
        )
    });
    let web = AttachedService {
        name: "web".to_owned(),
        aliases: Vec::new(),
        address: Some(Ipv4Addr::new(10, second(id), 0, 5)),
        backends,
        ..AttachedService::default()
    };
    Network {
        domain: None,
        name: format!("net{}", second(id)),
        subnet: range(0, 16),
        vni: u32::from(second(id)),
        internal: false,
        encrypted: false,
        mtu: None,
        virtual_range: range(0, 22),
        gateway: gateway(id, me),
        standalone_range: range(8 + me, 28),
        peers: peers.collect(),
        services: BTreeMap::from([(WEB, web)]),
        endpoints: Default::default(),
    }
}

fn backend(me: u8, host: u8, last: u8) -> Backend {
    Backend {
        address: address(FRONT, host, last),
        node: NodeId(u128::from(host)),
        local: host == me,
        task: TaskId(u128::from(last)),
        slot_name: format!("web.{last}"),
        hostname: None,
        ready: true,
        draining: false,
        is_canary: false,
        is_suspected: false,
        in_preferred_zone: false,
    }
}

/// Builds the desired network config of host `me`, with the given replicas (host, last octet) on the first network and
/// their port published.
fn config(me: u8, replicas: &[(u8, u8)]) -> DesiredNetworkConfig {
    let backends: Vec<Backend> =
        replicas.iter().map(|(host, last)| backend(me, *host, *last)).collect();
    let ingress = Ingress {
        service: WEB,
        addresses: [].into(),
        is_unconfirmed: false,
        protocol: Protocol::Tcp,
        published: PUBLISHED,
        target: sandbox::PORT,
        prefer_local: false,
        on_other_networks: false,
        proxy: None,
        backends: backends.clone(),
    };
    let networks = BTreeMap::from([
        (FRONT, network(FRONT, me, backends)),
        (BACK, network(BACK, me, Vec::new())),
    ]);
    DesiredNetworkConfig { networks, ingress: vec![ingress], ..DesiredNetworkConfig::default() }
}

const ALL: &[(u8, u8)] = &[(1, 20), (1, 21), (2, 20), (2, 21)];

/// Two hosts with two containers each on one network, and one each on another.
struct Testbed {
    hosts: [Host; 2],
    /// Namespaces of the containers of the first network, by host.
    front: [Vec<String>; 2],
    back: [String; 2],
    sandbox: Sandbox,
}

fn testbed() -> Testbed {
    let mut sandbox = Sandbox::new();
    let hosts = [sandbox.host(1), sandbox.host(2)];
    let mut front = [Vec::new(), Vec::new()];
    let mut back = Vec::new();
    for (number, host) in (1..).zip(&hosts) {
        for id in [FRONT, BACK] {
            sandbox.bridge(host, &bridge_name(id), gateway(id, number));
        }
        let mut container = |id: NetworkId, name: String, last| {
            let (own, out) = (address(id, number, last), gateway(id, number));
            sandbox.container(host, &name, &bridge_name(id), own, out, 1450)
        };
        for last in [20, 21] {
            front[usize::from(number) - 1].push(container(FRONT, format!("f{number}{last}"), last));
        }
        back.push(container(BACK, format!("b{number}"), 20));
        host.set_config(config(number, ALL));
    }
    let back = <[String; 2]>::try_from(back).unwrap();
    Testbed { hosts, front, back, sandbox }
}

impl Testbed {
    /// Checks that all containers on the first network reach each other, directly and through the virtual IP.
    fn check_connectivity(&self) -> Result<(), String> {
        for from in self.front.iter().flatten() {
            for (host, last) in ALL {
                let to = format!("{}:80", address(FRONT, *host, *last));
                let name = name_at(from, &to).map_err(|e| format!("{from} to {to}: {e}"))?;
                if name != format!("f{host}{last}") {
                    return Err(format!("{name} responds at {to}"));
                }
            }
        }
        // Go around twice, because a client that retransmits uses up an extra round-robin turn.
        for from in self.front.iter().map(|on_host| &on_host[0]) {
            let responders = self.responders(from, VIRTUAL, 8)?;
            if responders.len() != 4 {
                return Err(format!("only {responders:?} respond to {from}"));
            }
        }
        Ok(())
    }

    fn responders(&self, from: &str, at: &str, times: usize) -> Result<BTreeSet<String>, String> {
        (0..times).map(|_| name_at(from, at)).collect()
    }

    fn wait_for_connectivity(&self, when: &str) {
        eventually(when, || self.check_connectivity());
    }
}

#[test]
fn containers_reach_those_of_their_own_network_on_any_host() {
    let testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let [ours, theirs] = &testbed.back;
    assert_eq!(name_at(ours, &format!("{}:80", address(BACK, 2, 20))), Ok("b2".to_owned()));
    // A container on another network cannot connect, even with a route.
    for from in [ours, theirs] {
        run(&format!("ip -n {from} route add 10.231.0.0/16 dev eth0"));
        assert!(name_at(from, &format!("{}:80", address(FRONT, 2, 20))).is_err());
        assert!(name_at(from, VIRTUAL).is_err());
    }
    // The kernel has all prerequisites. WireGuard does not matter without an encrypted network.
    assert_eq!(testbed.hosts[0].status.borrow().warnings, Vec::<String>::new());
}

#[test]
fn connections_are_balanced_across_ready_replicas() {
    let mut testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let from = testbed.front[0][0].clone();
    // With round-robin, eight connections reach all four replicas, including this container.
    assert_eq!(testbed.responders(&from, VIRTUAL, 8).unwrap().len(), 4);
    // The host itself can connect too.
    assert_eq!(testbed.responders(&testbed.hosts[1].netns, VIRTUAL, 8).unwrap().len(), 4);
    // Replicas see the client's address.
    let (_, client_address) =
        (0..8).find_map(|_| probe(&from, VIRTUAL).ok().filter(|(n, _)| n == "f220")).unwrap();
    assert_eq!(client_address, address(FRONT, 1, 20).to_string());
    // An unassigned virtual IP is refused, and not served by the host.
    assert!(name_at(&from, "10.231.0.77:80").unwrap_err().contains("refused"));

    // Every connection is counted, even if the rules are replaced before the counters are read.
    let forwarded = || testbed.hosts[0].status.borrow().connections.get(&WEB.to_string()).copied();
    let before = forwarded().unwrap_or(0);
    testbed.responders(&from, VIRTUAL, 40).unwrap();
    let mut next = config(1, ALL);
    let web = next.networks.get_mut(&FRONT).unwrap().services.get_mut(&WEB).unwrap();
    web.backends[0].ready = false;
    web.backends[1].draining = true;
    let draining = web.backends[1].address;
    next.ingress[0].backends[1].draining = true;
    let is_target = || testbed.hosts[0].status.borrow().targets.contains(&draining);
    eventually("the rules are reported", || if is_target() { Ok(()) } else { Err(draining) });
    testbed.hosts[0].set_config(next);
    eventually("the new rules are reported", || if is_target() { Err(draining) } else { Ok(()) });
    eventually("connections are counted", || {
        forwarded().filter(|now| *now >= before + 40).ok_or(forwarded()).map(drop)
    });
    eventually("only ready replicas respond", || {
        let names = testbed.responders(&from, VIRTUAL, 8)?;
        let ready = BTreeSet::from(["f220".to_owned(), "f221".to_owned()]);
        if names == ready { Ok(()) } else { Err(format!("{names:?}")) }
    });

    // From outside, on a host with replicas.
    let outside = testbed.sandbox.machine(9);
    let (name, client_address) = (0..8)
        .find_map(|_| {
            probe(&outside, "192.168.77.2:8080").ok().filter(|(n, _)| n.starts_with("f2"))
        })
        .unwrap();
    assert_eq!(client_address, "192.168.77.9", "{name} is on that host and sees its client");
    assert_eq!(testbed.responders(&outside, "192.168.77.2:8080", 8).unwrap().len(), 4);
    assert_eq!(testbed.responders(&testbed.hosts[1].netns, "127.0.0.1:8080", 8).unwrap().len(), 4);

    // Replicas are reachable only through the published port, regardless of the engine's firewall.
    run(&format!("ip -n {outside} route add 10.231.0.0/16 via 192.168.77.2"));
    let direct = format!("{}:80", address(FRONT, 2, 20));
    assert!(name_at(&outside, &direct).is_err());

    // A host process that listens on the port keeps it while it runs.
    let host = &testbed.hosts[1];
    let listener = inside(&host.netns, || TcpListener::bind(("0.0.0.0", PUBLISHED)).unwrap());
    let listener = listener.join().unwrap();
    listener.set_nonblocking(true).unwrap();
    host.set_config(config(2, ALL));
    eventually("the host process is reached", || {
        let stream = inside(&outside, || TcpStream::connect("192.168.77.2:8080")).join().unwrap();
        listener.accept().map(|_| drop(stream)).map_err(|error| error.to_string())
    });
    eventually("the port conflict is reported", || {
        let warnings = host.status.borrow().warnings.clone();
        if warnings.iter().any(|text| text.contains("8080/tcp")) { Ok(()) } else { Err(warnings) }
    });
    drop(listener);
    host.set_config(config(2, ALL));
    eventually("the port is the service's again", || {
        name_at(&outside, "192.168.77.2:8080").map(drop)
    });

    // Simulate the engine's default-deny firewall, so that only shoal's chain admits this traffic.
    let bridge = bridge_name(FRONT);
    let forward = |rule: &str| testbed.hosts[1].run(&format!("iptables {rule}"));
    forward("-P FORWARD DROP");
    forward(&format!("-I FORWARD -i {bridge} -o {bridge} -j ACCEPT"));
    forward(&format!("-I FORWARD -i {bridge} ! -o {bridge} -j ACCEPT"));
    eventually("published ports pass the firewall", || {
        let names = testbed.responders(&outside, "192.168.77.2:8080", 8)?;
        if names.len() == 4 { Ok(()) } else { Err(format!("{names:?}")) }
    });
    forward("-F SHOAL");
    let refused = probe(&outside, "192.168.77.2:8080");
    assert!(refused.is_err() || forward("-S SHOAL").contains("ACCEPT"), "{refused:?}");
}

#[test]
fn external_changes_are_repaired() {
    let testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let host = &testbed.hosts[0];
    let (bridge, tunnel) = (bridge_name(FRONT), tunnel_name(FRONT));
    let damages = [
        format!("ip link del {tunnel}"),
        format!("ip link del {bridge}"),
        "nft flush ruleset".to_owned(),
        format!("ip link set {tunnel} down"),
        format!("bridge fdb del 00:00:00:00:00:00 dev {tunnel}"),
        format!("ip route del local 10.231.0.0/22 dev {bridge}"),
        "nft flush chain ip shoal arriving".to_owned(),
        format!("ip addr del {}/16 dev {bridge}", gateway(FRONT, 1)),
        "busybox sysctl -w net.ipv4.ip_forward=0".to_owned(),
    ];
    for damage in &damages {
        host.run(damage);
        testbed.wait_for_connectivity(damage);
    }
    host.run("iptables -F SHOAL");
    eventually("the chain in the firewall", || {
        let rules = host.run("iptables -S SHOAL");
        if rules.contains("ACCEPT") { Ok(()) } else { Err(rules) }
    });
}

#[test]
fn a_killed_driver_leaves_traffic_flowing_and_the_next_one_takes_over() {
    let mut testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let of_tunnel = |testbed: &Testbed| {
        let line = testbed.hosts[0].run(&format!("ip -o link show {}", tunnel_name(FRONT)));
        line.split(':').next().map(str::to_owned)
    };
    let before = of_tunnel(&testbed);
    testbed.hosts[0].stop();
    assert_eq!(testbed.check_connectivity(), Ok(()));
    testbed.hosts[0].start();
    // Once it has repaired this, it has completed a full reconciliation.
    testbed.hosts[0].run("nft delete table ip shoal");
    testbed.wait_for_connectivity("after the next start");
    assert_eq!(of_tunnel(&testbed), before, "the same device");

    for host in &mut testbed.hosts {
        host.stop();
        host.clear();
        let links = host.run("ip -o link");
        assert!(!links.contains(" sv"), "{links}");
        assert!(!host.run("nft list tables").contains("shoal"));
        assert!(!host.run("iptables -S").contains("SHOAL"));
        assert!(!host.run("ip route show table local").contains("/22"));
    }
}

#[test]
fn connections_to_a_replica_that_is_gone_end_at_once() {
    let testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let host = &testbed.hosts[0];
    host.set_config(config(1, &[(2, 20)]));
    let from = testbed.front[0][0].clone();
    eventually("one replica is left", || {
        let names = testbed.responders(&from, VIRTUAL, 4)?;
        if names.len() == 1 { Ok(()) } else { Err(format!("{names:?}")) }
    });
    // A server that keeps its connections open.
    let other = testbed.front[1][0].clone();
    let listener = inside(&other, || TcpListener::bind(("0.0.0.0", 81)).unwrap());
    let listener = listener.join().unwrap();
    let mut client = inside(&from, || TcpStream::connect("10.231.0.5:81").unwrap()).join().unwrap();
    let (mut server, _) = listener.accept().unwrap();
    server.write_all(b"hello").unwrap();
    client.read_exact(&mut [0; 5]).unwrap();
    // Its host goes down without closing the connection.
    run(&format!("ip -n {} link set eth0 down", testbed.hosts[1].netns));
    host.set_config(config(1, &[(1, 21)]));
    client.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    eventually("the connection ends", || {
        match client.write_all(b"?").and_then(|()| client.read(&mut [0; 8])) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                Err("still open".to_owned())
            }
            Ok(0) | Err(_) => Ok(()),
            Ok(more) => Err(format!("{more} bytes")),
        }
    });
}
