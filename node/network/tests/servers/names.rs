//! The DNS server as containers use it: UDP and TCP, config changes, and forwarding of external names.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RecordType;
use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_model::io::network::config::{
    AttachedService, Backend, DesiredNetworkConfig, Network, Subnet,
};
use shoal_network::names::{Upstream, serve};
use shoal_system::problems::Problems;
use tokio::sync::watch;

use crate::http_routes::TIMEOUT;

/// Returns an unused loopback address, which stands in for the gateway address of a bridge.
fn gateway(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 77, std::process::id().to_le_bytes()[0], last)
}

fn network(gateway: Ipv4Addr, services: Vec<AttachedService>) -> Network {
    Network {
        domain: None,
        name: "front".to_owned(),
        // It includes 127.0.0.1, which clients send from by default.
        subnet: Subnet { first: Ipv4Addr::new(127, 0, 0, 0), prefix: 9 },
        vni: 1,
        internal: false,
        encrypted: false,
        mtu: None,
        virtual_range: Subnet { first: Ipv4Addr::new(127, 77, 0, 0), prefix: 24 },
        gateway,
        standalone_range: Subnet { first: Ipv4Addr::new(127, 77, 1, 0), prefix: 24 },
        peers: BTreeMap::new(),
        services: (1..).map(ServiceId).zip(services).collect(),
        endpoints: Default::default(),
    }
}

/// Builds a service without a virtual IP.
fn replicas(name: &str, count: u8) -> AttachedService {
    let backends = (1..=count).map(|slot| Backend {
        address: Ipv4Addr::new(10, 9, 8, slot),
        node: NodeId(1),
        local: false,
        task: TaskId(u128::from(slot)),
        slot_name: format!("{name}.{slot}"),
        hostname: None,
        ready: true,
        draining: false,
        is_canary: false,
        is_suspected: false,
        in_preferred_zone: false,
    });
    AttachedService {
        name: name.to_owned(),
        aliases: Vec::new(),
        address: None,
        backends: backends.collect(),
        ..AttachedService::default()
    }
}

fn config(gateway: Ipv4Addr, services: Vec<AttachedService>) -> Arc<DesiredNetworkConfig> {
    let networks = BTreeMap::from([(NetworkId(1), network(gateway, services))]);
    Arc::new(DesiredNetworkConfig { networks, ..DesiredNetworkConfig::default() })
}

/// Finds a port that is free for UDP and TCP on all the addresses.
fn free_port(addresses: &[Ipv4Addr]) -> u16 {
    for _ in 0..100 {
        let probe = UdpSocket::bind((addresses[0], 0)).unwrap();
        let port = probe.local_addr().unwrap().port();
        drop(probe);
        let free = |address: &Ipv4Addr| {
            UdpSocket::bind((*address, port)).is_ok() && TcpListener::bind((*address, port)).is_ok()
        };
        if addresses.iter().all(free) {
            return port;
        }
    }
    panic!("no free port on {addresses:?}");
}

fn client(server: Ipv4Addr, port: u16, mut connections: Vec<ConnectionConfig>) -> TokioResolver {
    for connection in &mut connections {
        connection.port = port;
    }
    let server = NameServerConfig::new(IpAddr::V4(server), true, connections);
    let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
    let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    builder.options_mut().cache_size = 0;
    builder.build().unwrap()
}

/// Builds a client with a specific source address.
fn client_from(from: Ipv4Addr, server: Ipv4Addr, port: u16) -> TokioResolver {
    let mut connection = ConnectionConfig::udp();
    connection.bind_addr = Some(SocketAddr::from((from, 0)));
    client(server, port, vec![connection])
}

async fn resolve(client: &TokioResolver, name: &str) -> Vec<String> {
    match client.lookup(name, RecordType::A).await {
        Ok(found) => found.answers().iter().map(|one| one.data.to_string()).collect(),
        Err(error) if error.is_no_records_found() => Vec::new(),
        Err(error) => panic!("{name}: {error}"),
    }
}

/// Starts a server, which runs until the returned sender is dropped.
fn start_server(
    config: Arc<DesiredNetworkConfig>,
    port: u16,
    resolv_conf: impl Into<PathBuf>,
) -> watch::Sender<Arc<DesiredNetworkConfig>> {
    let (config_tx, configs) = watch::channel(config);
    let upstream = Upstream::from_file(resolv_conf.into(), port);
    tokio::spawn(serve(configs, port, upstream, Problems::default()));
    config_tx
}

/// Waits until a name resolves to `count` addresses.
async fn wait_for_addresses(client: &TokioResolver, name: &str, count: usize) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let addresses = resolve(client, name).await;
        if addresses.len() == count {
            return;
        }
        assert!(Instant::now() < deadline, "{name} has {addresses:?}");
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_follow_the_config_and_large_responses_use_tcp() {
    let here = gateway(1);
    let port = free_port(&[here]);
    let (config_tx, configs) = watch::channel(config(here, vec![replicas("web", 2)]));
    let server = tokio::spawn(serve(
        configs,
        port,
        Upstream::from_file("/nonexistent".into(), port),
        Problems::default(),
    ));
    let udp = client(here, port, vec![ConnectionConfig::udp()]);
    let tcp = client(here, port, vec![ConnectionConfig::tcp()]);
    wait_for_addresses(&udp, "web.", 2).await;
    let mut both = resolve(&tcp, "tasks.web.").await;
    both.sort();
    assert_eq!(both, ["10.9.8.1", "10.9.8.2"]);
    // A removed replica disappears immediately.
    config_tx.send(config(here, vec![replicas("web", 1)])).unwrap();
    wait_for_addresses(&udp, "web.", 1).await;
    // A response too large for UDP is marked as truncated, and arrives complete over TCP.
    config_tx.send(config(here, vec![replicas("web", 200)])).unwrap();
    wait_for_addresses(&tcp, "web.", 200).await;
    let truncated = udp.lookup("web.", RecordType::A).await.unwrap_err();
    assert!(truncated.to_string().contains("truncated"), "{truncated}");
    let connections = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
    assert_eq!(resolve(&client(here, port, connections), "web.").await.len(), 200);
    // The server stops listening on an address that is no longer this host's.
    config_tx.send(Arc::default()).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while UdpSocket::bind(SocketAddr::from((here, port))).is_err() {
        assert!(Instant::now() < deadline, "the server still listens");
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    // The server exits when the config channel closes.
    drop(config_tx);
    tokio::time::timeout(Duration::from_secs(30), server).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_names_are_forwarded_to_the_hosts_resolvers() {
    let (here, host) = (gateway(2), gateway(3));
    let port = free_port(&[here, host]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolv.conf");
    // The host's resolver is another instance of the server, without upstreams.
    let _host = start_server(config(host, vec![replicas("elsewhere", 3)]), port, "/nonexistent");
    let _here = start_server(config(here, vec![replicas("web", 2)]), port, &file);
    wait_for_addresses(&client(host, port, vec![ConnectionConfig::udp()]), "elsewhere.", 3).await;
    let udp = client(here, port, vec![ConnectionConfig::udp()]);
    wait_for_addresses(&udp, "web.", 2).await;
    // Without upstreams the server fails instead of returning NXDOMAIN, so that a client tries its other server.
    let refused = udp.lookup("elsewhere.", RecordType::A).await.unwrap_err();
    assert!(!refused.is_no_records_found(), "{refused}");
    std::fs::write(&file, format!("search example.org\nnameserver {host}\n")).unwrap();
    let udp = client(here, port, vec![ConnectionConfig::udp()]);
    wait_for_addresses(&udp, "elsewhere.", 3).await;
    wait_for_addresses(&udp, "web.", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_names_are_forwarded_to_the_services_resolvers() {
    let (here, other) = (gateway(4), gateway(5));
    let port = free_port(&[here, other]);
    let _other = start_server(config(other, vec![replicas("elsewhere", 3)]), port, "/nonexistent");
    // The client is a replica of a service whose resolver is the other server. The host has no resolvers.
    let mut web = replicas("web", 2);
    web.backends[0].address = here;
    web.resolvers = vec![IpAddr::V4(other)];
    let config_tx = start_server(config(here, vec![web.clone()]), port, "/nonexistent");
    let udp = client_from(here, here, port);
    wait_for_addresses(&udp, "elsewhere.", 3).await;
    wait_for_addresses(&udp, "web.", 2).await;
    // A service without resolvers falls back to the host's.
    web.resolvers.clear();
    config_tx.send(config(here, vec![web])).unwrap();
    let unknown = udp.lookup("elsewhere.", RecordType::A).await.unwrap_err();
    assert!(!unknown.is_no_records_found(), "{unknown}");
}

/// Starts a resolver that counts queries and responds with NXDOMAIN, or never responds if `responds` is false.
fn fake_resolver(at: Ipv4Addr, port: u16, responds: bool) -> Arc<AtomicUsize> {
    let socket = tokio::net::UdpSocket::from_std({
        let socket = UdpSocket::bind((at, port)).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    });
    let (socket, queries) = (socket.unwrap(), Arc::new(AtomicUsize::new(0)));
    let count = queries.clone();
    tokio::spawn(async move {
        let mut buffer = [0; 1500];
        loop {
            let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
            count.fetch_add(1, Ordering::Relaxed);
            // Set the response flag and the NXDOMAIN code.
            buffer[2] |= 0x80;
            buffer[3] = buffer[3] & 0xf0 | 3;
            if responds {
                socket.send_to(&buffer[..length], from).await.unwrap();
            }
        }
    });
    queries
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resolvers_are_queried_in_configured_order() {
    let [here, inside, public, silent] = [6, 7, 8, 9].map(gateway);
    let there = gateway(10);
    let port = free_port(&[here, inside, public, silent, there]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolv.conf");
    let _inside =
        start_server(config(inside, vec![replicas("elsewhere", 3)]), port, "/nonexistent");
    wait_for_addresses(&client(inside, port, vec![ConnectionConfig::udp()]), "elsewhere.", 3).await;
    let (denies, mute) = (fake_resolver(public, port, true), fake_resolver(silent, port, false));
    let write = |servers: &[Ipv4Addr]| {
        let lines: Vec<String> = servers.iter().map(|one| format!("nameserver {one}\n")).collect();
        std::fs::write(&file, lines.concat()).unwrap();
    };
    // The first resolver never responds, the second knows the name, and the third would return NXDOMAIN.
    write(&[silent, inside, public]);
    let _here = start_server(config(here, vec![replicas("web", 2)]), port, &file);
    let udp = client(here, port, vec![ConnectionConfig::udp()]);
    wait_for_addresses(&udp, "web.", 2).await;
    assert_eq!(resolve(&udp, "elsewhere.").await.len(), 3);
    assert!(mute.load(Ordering::Relaxed) > 0);
    assert_eq!(denies.load(Ordering::Relaxed), 0);
    // An unresponsive resolver is no longer tried first. One earlier query to it may still be in flight.
    let before = mute.load(Ordering::Relaxed);
    for _ in 0..4 {
        assert_eq!(resolve(&udp, "tasks.elsewhere.").await.len(), 3);
    }
    assert!(mute.load(Ordering::Relaxed) < before + 4);
    // The first resolver's answer is final, even if it is NXDOMAIN.
    let other = dir.path().join("other.conf");
    std::fs::write(&other, format!("nameserver {public}\nnameserver {inside}\n")).unwrap();
    let _there = start_server(config(there, vec![replicas("web", 2)]), port, &other);
    let udp = client(there, port, vec![ConnectionConfig::udp()]);
    wait_for_addresses(&udp, "web.", 2).await;
    assert!(resolve(&udp, "elsewhere.").await.is_empty());
    assert!(denies.load(Ordering::Relaxed) > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outsiders_are_refused_and_queries_of_internal_networks_stay_on_the_host() {
    let [here, upstream] = [11, 12].map(gateway);
    let port = free_port(&[here, upstream]);
    let forwarded = fake_resolver(upstream, port, true);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolv.conf");
    std::fs::write(&file, format!("nameserver {upstream}\n")).unwrap();
    let external = config(here, vec![replicas("web", 2)]);
    let config_tx = start_server(Arc::clone(&external), port, &file);
    let member = client(here, port, vec![ConnectionConfig::udp()]);
    wait_for_addresses(&member, "web.", 2).await;

    let outsider = client_from(Ipv4Addr::new(127, 200, 0, 1), here, port);
    for name in ["web.", "outside.example."] {
        let error = outsider.lookup(name, RecordType::A).await.unwrap_err();
        assert!(error.to_string().contains("Refused"), "{name}: {error}");
    }
    let mut internal = DesiredNetworkConfig::clone(&external);
    internal.networks.values_mut().for_each(|network| network.internal = true);
    config_tx.send(Arc::new(internal)).unwrap();
    assert_eq!(resolve(&member, "web.").await.len(), 2);
    assert!(resolve(&member, "outside.example.").await.is_empty());
    assert_eq!(forwarded.load(Ordering::Relaxed), 0);

    config_tx.send(external).unwrap();
    assert!(resolve(&member, "outside.example.").await.is_empty());
    assert!(forwarded.load(Ordering::Relaxed) > 0);
}

/// Without the flag, Docker's resolver waits for the container's second name server, whose host may be down.
#[tokio::test]
async fn local_and_forwarded_nxdomain_responses_are_authoritative() {
    let [here, upstream] = [13, 14].map(gateway);
    let port = free_port(&[here, upstream]);
    fake_resolver(upstream, port, true);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("nameserver {upstream}\n")).unwrap();
    let mut config = config(here, vec![replicas("web", 2)]);
    let networks = Arc::make_mut(&mut config).networks.values_mut();
    networks.for_each(|network| network.domain = Some("own".to_owned()));
    let _server = start_server(config, port, file.path());
    wait_for_addresses(&client(here, port, vec![ConnectionConfig::udp()]), "web.", 2).await;
    let socket = tokio::net::UdpSocket::bind((here, 0)).await.unwrap();
    for domain in ["own", "org"] {
        // A header with one question, which asks for the A records of `a.DOMAIN`.
        let query = format!("id\x01\0\0\x01\0\0\0\0\0\0\x01a\x03{domain}\0\0\x01\0\x01");
        socket.send_to(query.as_bytes(), (here, port)).await.unwrap();
        let mut response = [0; 512];
        let received = tokio::time::timeout(Duration::from_secs(30), socket.recv(&mut response));
        received.await.unwrap().unwrap();
        let (is_authoritative, code) = (response[2] & 4 != 0, response[3] & 15);
        assert_eq!((is_authoritative, code), (true, 3), "{domain}");
    }
}

#[tokio::test]
async fn a_port_in_use_is_reported_until_it_is_free() {
    let here = gateway(40);
    let port = free_port(&[here]);
    let occupant = UdpSocket::bind((here, port)).unwrap();
    let (config_tx, configs) = watch::channel(config(here, Vec::new()));
    let problems = Problems::default();
    tokio::spawn(serve(
        configs,
        port,
        Upstream::from_file("/nonexistent".into(), port),
        problems.clone(),
    ));
    crate::https::wait_for_problem(&problems, "cannot serve DNS", true).await;
    drop(occupant);
    config_tx.send_replace(config(here, Vec::new()));
    crate::https::wait_for_problem(&problems, "cannot serve DNS", false).await;
}
