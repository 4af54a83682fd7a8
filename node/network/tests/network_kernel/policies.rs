//! The kernel enforces network policies.
//!
//! No verdict depends on a timeout. A packet counts as dropped if a later one on the same path has arrived without it. That
//! later packet uses a connection from before the first policy.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use membership::id::{ServiceId, TaskId};
use nix::sys::socket::{setsockopt, sockopt};
use serde_json::json;
use shoal_model::io::network::config::{AttachedService, Backend, DesiredNetworkConfig};
use shoal_model::io::network::devices::{DNS_PORT, bridge_name};
use shoal_model::io::network::policy::PolicyRules;
use shoal_model::slot::Protocol;
use shoal_packet_rules::rules::{FAMILIES, TABLE};
use socket2::{Domain, Socket, Type};

use crate::policy_cases::{Case, PODS, PORTS, address_of, host_of};
use crate::sandbox::{Host, Sandbox, TIMEOUT, eventually, inside, name_at};
use crate::{FRONT, PUBLISHED, backend, config, gateway};

/// The client, the server, the protocol and the port.
type Probe = (usize, usize, Protocol, u16);

struct Cluster {
    hosts: [Host; 2],
    pods: Vec<String>,
    /// Both ends of a connection from each pod to each pod.
    established: Vec<(TcpStream, TcpStream)>,
    sandbox: Sandbox,
}

fn virtual_address(pod: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 231, 0, 10 + pod as u8)
}

/// Each pod has a virtual address, and the first UDP port of pod 0 is published.
fn config_with_pods(me: u8) -> DesiredNetworkConfig {
    let backends = |pod: usize| {
        let last = address_of(pod).octets()[3];
        vec![Backend { task: TaskId(pod as u128), ..backend(me, host_of(pod), last) }]
    };
    let service = |pod: usize| AttachedService {
        address: Some(virtual_address(pod)),
        backends: backends(pod),
        ..AttachedService::default()
    };
    let mut config = config(me, &[]);
    config.networks.retain(|id, _| *id == FRONT);
    config.networks.get_mut(&FRONT).unwrap().services =
        (0..PODS).map(|pod| (ServiceId(pod as u128), service(pod))).collect();
    let port = &mut config.ingress[0];
    (port.protocol, port.target, port.backends) = (Protocol::Udp, PORTS[0], backends(0));
    config
}

fn bind_udp(netns: &str, address: Ipv4Addr, port: u16) -> UdpSocket {
    let socket = inside(netns, move || UdpSocket::bind((address, port))).join().unwrap().unwrap();
    socket.set_nonblocking(true).unwrap();
    socket.set_broadcast(true).unwrap();
    socket
}

fn listen(netns: &str, port: u16) -> TcpListener {
    inside(netns, move || TcpListener::bind(("0.0.0.0", port))).join().unwrap().unwrap()
}

/// The first byte of each datagram that has arrived.
fn drain(socket: &UdpSocket) -> Vec<usize> {
    let mut byte = [0_u8];
    std::iter::from_fn(|| socket.recv(&mut byte).ok().map(|_| usize::from(byte[0]))).collect()
}

impl Cluster {
    fn new(count: usize) -> Self {
        let mut sandbox = Sandbox::new();
        let (hosts, bridge) = ([sandbox.host(1), sandbox.host(2)], bridge_name(FRONT));
        for (number, host) in (1..).zip(&hosts) {
            sandbox.bridge(host, &bridge, gateway(FRONT, number));
        }
        let pods = Vec::from_iter((0..count).map(|pod| {
            let (host, out) = (&hosts[pod % 2], gateway(FRONT, host_of(pod)));
            sandbox.container(host, &format!("p{pod}"), &bridge, address_of(pod), out, 1450)
        }));
        let mut cluster = Self { hosts, pods, established: Vec::new(), sandbox };
        cluster.enforce(|_, _| None);
        for (to, server) in cluster.pods.iter().enumerate() {
            let listener = listen(server, 81);
            for client in &cluster.pods {
                // This also fills the ARP caches, so that no later packet waits in a queue.
                let address = format!("{}:80", virtual_address(to));
                eventually("a connection", || name_at(client, &address).map(drop));
                let stream = inside(client, move || TcpStream::connect((address_of(to), 81)));
                let stream = stream.join().unwrap().unwrap();
                stream.set_nodelay(true).unwrap();
                cluster.established.push((stream, listener.accept().unwrap().0));
            }
        }
        cluster
    }

    fn enforce(&self, rules: impl Fn(u8, &DesiredNetworkConfig) -> Option<PolicyRules>) {
        for (number, host) in (1..).zip(&self.hosts) {
            let mut config = config_with_pods(number);
            config.policies = rules(number, &config).map(Arc::new);
            host.set_config(config);
        }
        for host in &self.hosts {
            eventually("the rules", || {
                let status = host.status.borrow().clone();
                let is_loaded =
                    !status.targets.is_empty() && status.policies == host.configs.borrow().policies;
                if is_loaded { Ok(()) } else { Err(status.warnings) }
            });
        }
    }

    /// Waits for the expected arrivals, and then for all packets that are still on their way.
    fn expect<T: Ord + std::fmt::Debug>(
        &self,
        description: &str,
        expected: &BTreeSet<T>,
        arrivals: impl Fn() -> Vec<T>,
    ) {
        let mut arrived = BTreeSet::new();
        eventually(description, || {
            arrived.extend(arrivals());
            let missing = Vec::from_iter(expected.difference(&arrived));
            if missing.is_empty() { Ok(()) } else { Err(format!("dropped: {missing:?}")) }
        });
        for (client, server) in &self.established {
            server.set_read_timeout(Some(TIMEOUT)).unwrap();
            Write::write_all(&mut &*client, &[0]).unwrap();
            Read::read_exact(&mut &*server, &mut [0]).unwrap();
        }
        arrived.extend(arrivals());
        let extra = Vec::from_iter(arrived.difference(expected));
        assert!(extra.is_empty(), "not dropped: {extra:?}: {description}");
    }
}

/// Sends a datagram and a TCP SYN to each port of each pod.
fn send_probes(from: usize, address: fn(usize) -> Ipv4Addr) -> Vec<(Probe, Socket)> {
    let udp = UdpSocket::bind("0.0.0.0:0").unwrap();
    let send = |(to, port): (usize, u16)| {
        let target = SocketAddr::from((address(to), port));
        udp.send_to(&[from as u8], target).unwrap();
        let tcp = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        tcp.set_nonblocking(true).unwrap();
        tcp.set_linger(Some(Duration::ZERO)).unwrap();
        // The connection is still in progress.
        let _ = tcp.connect(&target.into());
        ((from, to, Protocol::Tcp, port), tcp)
    };
    (0..PODS).flat_map(|to| PORTS.map(|port| (to, port))).map(send).collect()
}

#[test]
fn random_policies_agree_with_the_reference() {
    let cases = std::env::var("SHOAL_POLICY_CASES").map_or(12, |text| text.parse().unwrap());
    let cluster = Cluster::new(PODS);
    let mut servers = Vec::new();
    for (to, netns) in cluster.pods.iter().enumerate() {
        for port in PORTS {
            let listener = listen(netns, port);
            std::thread::spawn(move || {
                // Each connection stays open until its client resets it.
                for mut stream in listener.incoming().flatten() {
                    let _ = stream.read_exact(&mut [0]);
                }
            });
            servers.push((to, port, bind_udp(netns, Ipv4Addr::UNSPECIFIED, port)));
        }
    }
    for seed in 0..cases {
        let case = Case::draw(seed);
        cluster.enforce(|host, config| Some(case.rules(host, config)));
        for address in [address_of, virtual_address] {
            let attempts = Vec::from_iter((0..PODS).flat_map(|from| {
                inside(&cluster.pods[from], move || send_probes(from, address)).join().unwrap()
            }));
            let all = attempts.iter().flat_map(|&((from, to, _, port), _)| {
                [Protocol::Tcp, Protocol::Udp].map(|protocol| (from, to, protocol, port))
            });
            let allowed = all.filter(|&(from, to, kind, port)| case.allows(from, to, kind, port));
            cluster.expect(&format!("seed {seed}: {case:?}"), &allowed.collect(), || {
                let connected = attempts.iter().filter(|(_, socket)| socket.peer_addr().is_ok());
                let received = servers.iter().flat_map(|(to, port, socket)| {
                    drain(socket).into_iter().map(move |from| (from, *to, Protocol::Udp, *port))
                });
                connected.map(|(probe, _)| *probe).chain(received).collect()
            });
        }
    }
}

#[test]
fn no_indirect_path_leads_around_a_policy() {
    let mut cluster = Cluster::new(5);
    // The connections of pod 0 end when its address is reused below.
    cluster.established.retain(|(client, server)| {
        [client, server].iter().all(|end| end.local_addr().unwrap().ip() != address_of(0))
    });
    let outside = [8, 9].map(|number| cluster.sandbox.machine(number));
    let (pods, any) = (&cluster.pods, Ipv4Addr::UNSPECIFIED);
    // The whole ruleset also has the iptables chains, which another task of the driver adds at any time.
    let list_rules = || {
        FAMILIES.map(|family| {
            let command = format!("nft --terse --stateless list table {family} {TABLE}");
            cluster.hosts[0].run(&command).len()
        })
    };
    let plain_rules = list_rules();
    // Pod 4 can send from an address that it does not have, as it could with a raw socket.
    let trusted = address_of(3);
    let forger = inside(&pods[4], || Socket::new(Domain::IPV4, Type::DGRAM, None));
    let forger = forger.join().unwrap().unwrap();
    setsockopt(&forger, sockopt::IpTransparent, &true).unwrap();
    forger.bind(&SocketAddr::from((trusted, 6001)).into()).unwrap();
    let forger = UdpSocket::from(forger);
    let [friend, stranger, isolated, office, internet] =
        [&pods[3], &pods[4], &pods[2], &outside[0], &outside[1]]
            .map(|netns| bind_udp(netns, any, 0));
    let [near, far] = [1, 2].map(|host| (Ipv4Addr::new(192, 168, 77, host), PUBLISHED));
    let (server, node) = ((address_of(0), PORTS[0]), &cluster.hosts[0].netns);
    let (prober, regular) = (bind_udp(node, any, 0), bind_udp(&pods[4], any, 6000));
    let paths = [
        ("allowed", &friend, server, true),
        ("probe", &prober, server, true),
        ("denied", &stranger, server, false),
        ("forged", &forger, server, false),
        ("broadcast", &stranger, (Ipv4Addr::new(10, 231, 255, 255), PORTS[0]), false),
        ("pod to a published port", &stranger, near, false),
        ("office, near", &office, near, true),
        ("office, far", &office, far, true),
        ("internet, near", &internet, near, false),
        ("internet, far", &internet, far, false),
        ("dns", &isolated, (gateway(FRONT, 1), DNS_PORT), true),
        ("node", &isolated, (gateway(FRONT, 1), PORTS[1]), false),
        ("established", &regular, server, true),
    ];
    let receivers = [(&pods[0], PORTS[0]), (node, DNS_PORT), (node, PORTS[1])]
        .map(|(netns, port)| bind_udp(netns, any, port));
    let check = |description: &str, passes: &dyn Fn(&str, bool) -> bool| {
        for (number, (_, socket, target, _)) in (0_u8..).zip(&paths) {
            socket.send_to(&[number], target).unwrap();
        }
        let open = paths.iter().filter(|(name, .., is_allowed)| passes(name, *is_allowed));
        cluster.expect(description, &open.map(|(name, ..)| *name).collect(), || {
            receivers.iter().flat_map(drain).map(|number| paths[number].0).collect()
        });
    };
    check("without a policy", &|_, _| true);
    receivers[0].send_to(&[0], (address_of(4), 6000)).unwrap();
    cluster.expect("a reply", &[0].into(), || drain(&regular));

    let mut case = Case::draw(0);
    let clients = [format!("{trusted}/32"), "192.168.77.8/32".to_owned()];
    let from = clients.map(|cidr| json!({ "ipBlock": { "cidr": cidr } }));
    case.policies = vec![(
        "red",
        json!({ "policyTypes": ["Ingress", "Egress"], "ingress": [{ "from": from }] }),
    )];
    cluster.enforce(|host, config| Some(case.rules(host, config)));
    check("with a policy", &|_, is_allowed| is_allowed);

    cluster.enforce(|host, config| {
        let mut rules = case.rules(host, config);
        rules.local.entry(address_of(0)).and_modify(|task| *task = TaskId(99));
        Some(rules)
    });
    check("after the reuse of the address", &|name, is_allowed| {
        is_allowed && name != "established"
    });

    cluster.enforce(|_, _| None);
    check("after the policy", &|_, _| true);
    assert_eq!(list_rules(), plain_rules);
}
