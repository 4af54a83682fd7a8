//! Encrypted networks between three hosts on a kernel with WireGuard: two hosts use it, the third one's kernel is said to
//! have none. As root; `tests/kernel` runs this in a virtual machine where the kernel at hand has none either.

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

use daemon::network::Identity;
use gossip::{NodeKey, Token};
use membership::id::NetworkId;
use node::io::network::devices::{WIREGUARD, bridge_name};
use node::io::network::picture::Wireguard;
use node::io::network::picture::{Network, Peer, Picture, Subnet};
use node::network::kernel::wireguard::Way;
use sandbox::on_this_thread;
use sandbox::{BOUND, Host, Member, NODE_PORT, Sandbox, eventually, inside, name_at};
use wire::Wire;
use zeroize::Zeroizing;

const SECRET: NetworkId = NetworkId(u128::MAX);
/// What is looked for on the wire.
const MARKER: &[u8] = b"THIS-IS-FOR-NOBODY-ELSE ";
/// What is sent where the kernel encrypts, and where shoal does, in bytes.
const LARGE: usize = 8 << 20;
const SMALLER: usize = 256 << 10;
/// The port of the transfers.
const SINK: u16 = 81;

fn address(host: u8, last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 231, 8 + host, last)
}

struct Scene {
    hosts: Vec<Host>,
    containers: Vec<String>,
    members: Vec<Member>,
    sandbox: Sandbox,
}

/// Where the hosts are reached; the first one's address can change.
fn on_the_wire(host: u8) -> IpAddr {
    IpAddr::from([192, 168, 77, host])
}

fn scene() -> Scene {
    let mut sandbox = Sandbox::new();
    let token = Token::generate().unwrap();
    let keys: Vec<NodeKey> = (0..3).map(|_| NodeKey::generate().unwrap()).collect();
    let at =
        |(number, key): (u8, &NodeKey)| (key.id(), SocketAddr::new(on_the_wire(number), NODE_PORT));
    let everybody: BTreeMap<_, _> = (1..).zip(&keys).map(at).collect();
    let (mut hosts, mut members) = (Vec::new(), Vec::new());
    for (number, key) in (1..).zip(keys) {
        let space = sandbox.machine(number);
        let (me, secret) = (key.id(), Zeroizing::new(key.derive("wireguard")));
        let tried = inside(&space, move || on_this_thread(Identity::try_out(me, secret)));
        let identity = tried.join().unwrap().unwrap();
        let wireguard = if number < 3 { Ok(identity) } else { Err("not here".to_owned()) };
        let mut others = everybody.clone();
        others.remove(&me);
        let member = Member { key, token: token.clone(), wireguard, others };
        members.push(member.clone());
        hosts.push(sandbox.host_at(space, number, Some(member)));
    }
    let mut containers = Vec::new();
    for (number, host) in (1..).zip(&hosts) {
        let (bridge, gateway) = (bridge_name(SECRET), address(number, 1));
        sandbox.bridge(host, &bridge, gateway);
        let name = format!("c{number}");
        // As large as the engine is told for an encrypted network.
        let own = address(number, 20);
        let container = sandbox.container(host, &name, &bridge, own, gateway, 1330);
        serve_sink(&container);
        containers.push(container);
    }
    let scene = Scene { hosts, containers, members, sandbox };
    scene.show(on_the_wire(1));
    scene
}

/// Takes what is sent, and answers with how many bytes that were.
fn serve_sink(container: &str) {
    let listener = inside(container, || TcpListener::bind(("0.0.0.0", SINK)).unwrap());
    let listener = listener.join().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut stream = stream;
            std::thread::spawn(move || {
                let taken = std::io::copy(&mut stream, &mut std::io::sink()).unwrap_or(0);
                let _ = stream.write_all(&taken.to_be_bytes());
            });
        }
    });
}

impl Scene {
    /// Tells all hosts of each other; the first one is reached at `first`.
    fn show(&self, first: IpAddr) {
        for (number, host) in (1..).zip(&self.hosts) {
            let others = (1..).zip(&self.members).filter(|(other, _)| *other != number);
            let peers = others.map(|(other, member)| {
                let reached = if other == 1 { first } else { on_the_wire(other) };
                let wireguard: Option<Wireguard> = member.wireguard.as_ref().ok().map(|i| i.told);
                let gateway = Some(address(other, 1));
                (member.key.id(), Peer { address: reached, gateway, wireguard })
            });
            let range = |third, prefix| Subnet { first: Ipv4Addr::new(10, 231, third, 0), prefix };
            let network = Network {
                name: "secret".to_owned(),
                subnet: range(0, 16),
                vni: 231,
                internal: false,
                encrypted: true,
                open: false,
                mtu: None,
                virtual_range: range(0, 22),
                gateway: address(number, 1),
                plain: range(8 + number, 28),
                peers: peers.collect(),
                services: BTreeMap::new(),
            };
            let networks = BTreeMap::from([(SECRET, network)]);
            host.show(Picture { networks, ..Picture::default() });
        }
    }

    fn reaches(&self, from: usize, to: usize) -> Result<(), String> {
        let at = format!("{}:80", address(u8::try_from(to).unwrap(), 20));
        name_at(&self.containers[from - 1], &at).map(drop)
    }

    fn eventually_ways(&self, when: &str, wanted: [Way; 3]) {
        eventually(when, || {
            let ways = |host: &Host| host.said.borrow().ways.get(&SECRET).copied();
            let ways: Vec<Option<Way>> = self.hosts.iter().map(ways).collect();
            if ways == wanted.map(Some) {
                return Ok(());
            }
            let complaints = self.hosts.iter().map(|host| host.said.borrow().complaints.clone());
            Err(format!("{ways:?}, {:?}", complaints.collect::<Vec<_>>()))
        });
    }

    /// Sends a large text from one host's container to another's.
    fn transfer(&self, from: usize, to: usize, bytes: usize) {
        let at = SocketAddr::from((address(u8::try_from(to).unwrap(), 20), SINK));
        let sending = inside(&self.containers[from - 1], move || {
            let mut stream = TcpStream::connect_timeout(&at, BOUND)?;
            stream.set_write_timeout(Some(BOUND))?;
            stream.set_read_timeout(Some(BOUND))?;
            let text = MARKER.repeat(64 * 1024 / MARKER.len());
            let mut left = bytes;
            while left > 0 {
                let part = left.min(text.len());
                stream.write_all(&text[..part])?;
                left -= part;
            }
            stream.shutdown(std::net::Shutdown::Write)?;
            let mut taken = [0; 8];
            stream.read_exact(&mut taken)?;
            Ok::<_, std::io::Error>(u64::from_be_bytes(taken))
        });
        let taken = sending.join().unwrap().unwrap_or_else(|e| panic!("{from} to {to}: {e}"));
        assert_eq!(taken, bytes as u64, "{from} to {to}");
    }
}

/// A test that fails says how the hosts looked.
#[allow(clippy::print_stderr, reason = "the test runner shows it with the failure")]
impl Drop for Scene {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for host in &self.hosts {
            eprintln!("{}: {:?}", host.space, host.said.borrow());
            for look in ["ip -s -d link", "ip addr", "ip -6 route show table all", "bridge fdb"] {
                eprintln!("{look}:\n{}", host.run(look));
            }
        }
    }
}

const BOTH_WAYS: [Way; 3] = [Way::Both, Way::Both, Way::Quic];

#[test]
fn encrypted_packets_travel_by_wireguard_where_two_kernels_have_it() {
    let mut scene = scene();
    scene.eventually_ways("two of three use WireGuard", BOTH_WAYS);
    for (from, to) in [(1, 2), (2, 1)] {
        eventually("containers reach each other", || scene.reaches(from, to));
    }

    // Large transfers pass, by either way, and cannot be read.
    let wire = Wire::tap(scene.sandbox.wire(), MARKER);
    scene.transfer(1, 2, LARGE);
    let by_kernel = wire.seen();
    assert!(by_kernel.wireguard > LARGE, "{by_kernel:?}");
    scene.transfer(1, 3, SMALLER);
    scene.transfer(3, 2, SMALLER);
    let all = wire.seen();
    assert!(all.bytes > by_kernel.bytes + 2 * SMALLER, "{all:?}");
    assert_eq!(all.marked, 0, "{all:?}");

    sctp::a_published_port_leads_to_replicas_on_all_hosts(&mut scene);

    // What somebody deletes comes back.
    scene.hosts[0].run(&format!("ip link del {WIREGUARD}"));
    eventually("the device is made again", || scene.reaches(1, 2));
    scene.eventually_ways("after the device was deleted", BOTH_WAYS);

    // The first host moves to another address.
    scene.hosts[0].run("ip addr del 192.168.77.1/24 dev eth0");
    scene.hosts[0].run("ip addr add 192.168.77.101/24 dev eth0");
    scene.show(IpAddr::from([192, 168, 77, 101]));
    eventually("the host is reached where it is now", || scene.reaches(2, 1));

    // Without shoal, the kernels go on, and nothing leaves as it is for the host that they do not reach.
    for host in &mut scene.hosts {
        host.stop();
    }
    scene.transfer(1, 2, LARGE);
    scene.transfer(2, 1, LARGE);
    let to = SocketAddr::from((address(3, 20), SINK));
    let tried = inside(&scene.containers[0], move || {
        TcpStream::connect_timeout(&to, Duration::from_millis(500))
    });
    assert!(tried.join().unwrap().is_err());
    let all = wire.seen();
    assert_eq!((all.marked, all.bare), (0, 0), "{all:?}");

    // Nothing is left in the end.
    for host in &scene.hosts {
        host.clear();
        let links = host.run("ip -o link");
        assert!(
            ![" shoal0:", " shoal1:", " sv"].iter().any(|ours| links.contains(ours)),
            "{links}"
        );
        assert!(!host.run("ip -6 route show table all").contains("fd73:"));
    }
}
