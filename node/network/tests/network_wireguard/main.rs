//! Tests encrypted networks between three hosts. Two use kernel WireGuard, and the third pretends to lack it. Needs
//! root. `tests/kernel` runs this in a virtual machine if the local kernel lacks WireGuard.

#![allow(clippy::unwrap_used)]

#[path = "../network_kernel/sandbox.rs"]
#[allow(dead_code, reason = "another test uses the rest")]
mod sandbox;
mod sctp;
mod wire;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use gossip::{NodeKey, Token};
use membership::id::NetworkId;
use sandbox::on_this_thread;
use sandbox::{Host, Member, NODE_PORT, Sandbox, TIMEOUT, eventually, inside, name_at};
use shoal_model::io::network::config::Wireguard;
use shoal_model::io::network::config::{DesiredNetworkConfig, Network, Peer, Subnet};
use shoal_model::io::network::devices::{WIREGUARD, bridge_name};
use shoal_model::io::network::encryption::OverlayTransport;
use shoal_network::WireguardIdentity;
use wire::Capture;
use zeroize::Zeroizing;

const SECRET: NetworkId = NetworkId(u128::MAX);
/// The plaintext to search for in captured packets.
const MARKER: &[u8] = b"THIS-IS-FOR-NOBODY-ELSE ";
/// Transfer sizes in bytes, for encryption by the kernel and by shoal.
const LARGE: usize = 8 << 20;
const SMALLER: usize = 256 << 10;
/// The port of the transfers.
const SINK: u16 = 81;

fn address(host: u8, last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 231, 8 + host, last)
}

struct Testbed {
    hosts: Vec<Host>,
    containers: Vec<String>,
    members: Vec<Member>,
    sandbox: Sandbox,
}

/// Returns a host's initial underlay address. The first host's address changes during the test.
fn underlay_address(host: u8) -> IpAddr {
    IpAddr::from([192, 168, 77, host])
}

fn testbed() -> Testbed {
    let mut sandbox = Sandbox::new();
    let token = Token::generate().unwrap();
    let keys: Vec<NodeKey> = (0..3).map(|_| NodeKey::generate().unwrap()).collect();
    let at = |(number, key): (u8, &NodeKey)| {
        (key.id(), SocketAddr::new(underlay_address(number), NODE_PORT))
    };
    let all_nodes: BTreeMap<_, _> = (1..).zip(&keys).map(at).collect();
    let (mut hosts, mut members) = (Vec::new(), Vec::new());
    for (number, key) in (1..).zip(keys) {
        let netns = sandbox.machine(number);
        let (me, secret) = (key.id(), Zeroizing::new(key.derive("wireguard")));
        let tried = inside(&netns, move || on_this_thread(WireguardIdentity::probe(me, secret)));
        let identity = tried.join().unwrap().unwrap();
        let wireguard = if number < 3 { Ok(identity) } else { Err("not here".to_owned()) };
        let mut others = all_nodes.clone();
        others.remove(&me);
        let member = Member { key, token: token.clone(), wireguard, others };
        members.push(member.clone());
        hosts.push(sandbox.host_at(netns, number, Some(member)));
    }
    let mut containers = Vec::new();
    for (number, host) in (1..).zip(&hosts) {
        let (bridge, gateway) = (bridge_name(SECRET), address(number, 1));
        sandbox.bridge(host, &bridge, gateway);
        let name = format!("c{number}");
        // 1330 is the MTU that the engine gets for an encrypted network.
        let own = address(number, 20);
        let container = sandbox.container(host, &name, &bridge, own, gateway, 1330);
        serve_sink(&container);
        containers.push(container);
    }
    let testbed = Testbed { hosts, containers, members, sandbox };
    testbed.set_configs(underlay_address(1));
    testbed
}

/// Starts a server that discards its input and responds with the byte count.
fn serve_sink(container: &str) {
    let listener = inside(container, || TcpListener::bind(("0.0.0.0", SINK)).unwrap());
    let listener = listener.join().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut stream = stream;
            std::thread::spawn(move || {
                let received = std::io::copy(&mut stream, &mut std::io::sink()).unwrap_or(0);
                let _ = stream.write_all(&received.to_be_bytes());
            });
        }
    });
}

impl Testbed {
    /// Sends each host its config, with `first` as the first host's address.
    fn set_configs(&self, first: IpAddr) {
        for (number, host) in (1..).zip(&self.hosts) {
            let others = (1..).zip(&self.members).filter(|(other, _)| *other != number);
            let peers = others.map(|(other, member)| {
                let reached = if other == 1 { first } else { underlay_address(other) };
                let wireguard: Option<Wireguard> =
                    member.wireguard.as_ref().ok().map(|i| i.advertised);
                let gateway = Some(address(other, 1));
                (member.key.id(), Peer { address: reached, gateway, wireguard, needs_quic: false })
            });
            let range = |third, prefix| Subnet { first: Ipv4Addr::new(10, 231, third, 0), prefix };
            let network = Network {
                domain: None,
                name: "secret".to_owned(),
                subnet: range(0, 16),
                vni: 231,
                internal: false,
                encrypted: true,
                mtu: None,
                virtual_range: range(0, 22),
                gateway: address(number, 1),
                standalone_range: range(8 + number, 28),
                peers: peers.collect(),
                services: BTreeMap::new(),
                endpoints: Default::default(),
            };
            let networks = BTreeMap::from([(SECRET, network)]);
            host.set_config(DesiredNetworkConfig { networks, ..DesiredNetworkConfig::default() });
        }
    }

    fn reaches(&self, from: usize, to: usize) -> Result<(), String> {
        let at = format!("{}:80", address(u8::try_from(to).unwrap(), 20));
        name_at(&self.containers[from - 1], &at).map(drop)
    }

    fn wait_for_transports(&self, when: &str, expected: [OverlayTransport; 3]) {
        eventually(when, || {
            let transports = |host: &Host| host.status.borrow().transports.get(&SECRET).copied();
            let transports: Vec<Option<OverlayTransport>> =
                self.hosts.iter().map(transports).collect();
            if transports == expected.map(Some) {
                return Ok(());
            }
            let warnings = self.hosts.iter().map(|host| host.status.borrow().warnings.clone());
            Err(format!("{transports:?}, {:?}", warnings.collect::<Vec<_>>()))
        });
    }

    /// Sends a large payload from one host's container to another's.
    fn transfer(&self, from: usize, to: usize, bytes: usize) {
        let at = SocketAddr::from((address(u8::try_from(to).unwrap(), 20), SINK));
        let sending = inside(&self.containers[from - 1], move || {
            let mut stream = TcpStream::connect_timeout(&at, TIMEOUT)?;
            stream.set_write_timeout(Some(TIMEOUT))?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            let text = MARKER.repeat(64 * 1024 / MARKER.len());
            let mut left = bytes;
            while left > 0 {
                let part = left.min(text.len());
                stream.write_all(&text[..part])?;
                left -= part;
            }
            stream.shutdown(std::net::Shutdown::Write)?;
            let mut received = [0; 8];
            stream.read_exact(&mut received)?;
            Ok::<_, std::io::Error>(u64::from_be_bytes(received))
        });
        let received = sending.join().unwrap().unwrap_or_else(|e| panic!("{from} to {to}: {e}"));
        assert_eq!(received, bytes as u64, "{from} to {to}");
    }
}

/// Prints each host's network state if the test failed.
#[allow(clippy::print_stderr, reason = "the test runner shows it with the failure")]
impl Drop for Testbed {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for host in &self.hosts {
            eprintln!("{}: {:?}", host.netns, host.status.borrow());
            for command in ["ip -s -d link", "ip addr", "ip -6 route show table all", "bridge fdb"]
            {
                eprintln!("{command}:\n{}", host.run(command));
            }
        }
    }
}

const EXPECTED_TRANSPORTS: [OverlayTransport; 3] =
    [OverlayTransport::Both, OverlayTransport::Both, OverlayTransport::Quic];

#[test]
fn encrypted_traffic_uses_wireguard_between_hosts_that_support_it() {
    let mut testbed = testbed();
    testbed.wait_for_transports("two of three use WireGuard", EXPECTED_TRANSPORTS);
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 2)] {
        eventually("containers reach each other", || testbed.reaches(from, to));
    }

    // Large transfers succeed over both transports, and no plaintext is visible.
    let wire = Capture::tap(testbed.sandbox.wire(), MARKER);
    testbed.transfer(1, 2, LARGE);
    let by_kernel = wire.stats();
    assert!(by_kernel.wireguard > LARGE, "{by_kernel:?}");
    testbed.transfer(1, 3, SMALLER);
    testbed.transfer(3, 2, SMALLER);
    let all = wire.stats();
    assert!(all.bytes > by_kernel.bytes + 2 * SMALLER, "{all:?}");
    assert_eq!(all.marked, 0, "{all:?}");

    sctp::published_port_reaches_replicas_on_all_hosts(&mut testbed);

    // A deleted device is recreated.
    testbed.hosts[0].run(&format!("ip link del {WIREGUARD}"));
    eventually("the device is recreated", || testbed.reaches(1, 2));
    testbed.wait_for_transports("after the device was deleted", EXPECTED_TRANSPORTS);

    // The first host moves to another address.
    testbed.hosts[0].run("ip addr del 192.168.77.1/24 dev eth0");
    testbed.hosts[0].run("ip addr add 192.168.77.101/24 dev eth0");
    testbed.set_configs(IpAddr::from([192, 168, 77, 101]));
    eventually("the host is reachable at its new address", || testbed.reaches(2, 1));

    // With shoal stopped, WireGuard traffic continues, and no plaintext is sent to the host without WireGuard.
    for host in &mut testbed.hosts {
        host.stop();
    }
    testbed.transfer(1, 2, LARGE);
    testbed.transfer(2, 1, LARGE);
    let to = SocketAddr::from((address(3, 20), SINK));
    let tried = inside(&testbed.containers[0], move || {
        TcpStream::connect_timeout(&to, Duration::from_millis(500))
    });
    assert!(tried.join().unwrap().is_err());
    let all = wire.stats();
    assert_eq!((all.marked, all.unencrypted), (0, 0), "{all:?}");

    // Clearing removes everything.
    for host in &testbed.hosts {
        host.clear();
        let links = host.run("ip -o link");
        assert!(
            ![" shoal0:", " shoal1:", " sv"].iter().any(|ours| links.contains(ours)),
            "{links}"
        );
        assert!(!host.run("ip -6 route show table all").contains("fd73:"));
    }
}
