//! The name server as containers use it: datagrams and connections, changing pictures, names of others.

#![allow(clippy::unwrap_used, reason = "a test that fails says where")]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use daemon::network::names::{Upstream, serve};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RecordType;
use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use node::io::network::picture::{Attached, Backend, Network, Picture, Subnet};
use tokio::sync::watch;

/// Addresses of the loopback network that nobody has: the servers listen there as on a bridge that is to come.
fn gateway(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 77, std::process::id().to_le_bytes()[0], last)
}

fn network(gateway: Ipv4Addr, services: Vec<Attached>) -> Network {
    Network {
        name: "front".to_owned(),
        // It includes 127.0.0.1, which clients send from by default.
        subnet: Subnet { first: Ipv4Addr::new(127, 0, 0, 0), prefix: 9 },
        vni: 1,
        internal: false,
        encrypted: false,
        open: false,
        mtu: None,
        virtual_range: Subnet { first: Ipv4Addr::new(127, 77, 0, 0), prefix: 24 },
        gateway,
        plain: Subnet { first: Ipv4Addr::new(127, 77, 1, 0), prefix: 24 },
        peers: BTreeMap::new(),
        services: (1..).map(ServiceId).zip(services).collect(),
    }
}

/// A service without a virtual address.
fn replicas(name: &str, count: u8) -> Attached {
    let backends = (1..=count).map(|slot| Backend {
        address: Ipv4Addr::new(10, 9, 8, slot),
        node: NodeId(1),
        local: false,
        task: TaskId(u128::from(slot)),
        slot_name: format!("{name}.{slot}"),
        hostname: None,
        ready: true,
        draining: false,
    });
    Attached {
        name: name.to_owned(),
        aliases: Vec::new(),
        address: None,
        backends: backends.collect(),
        ..Attached::default()
    }
}

fn picture(gateway: Ipv4Addr, services: Vec<Attached>) -> Arc<Picture> {
    let networks = BTreeMap::from([(NetworkId(1), network(gateway, services))]);
    Arc::new(Picture { networks, ..Picture::default() })
}

/// A port that is free for datagrams and connections on all the addresses.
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

fn client(server: Ipv4Addr, port: u16, mut ways: Vec<ConnectionConfig>) -> TokioResolver {
    for way in &mut ways {
        way.port = port;
    }
    let server = NameServerConfig::new(IpAddr::V4(server), true, ways);
    let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
    let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    builder.options_mut().cache_size = 0;
    builder.build().unwrap()
}

/// A client with an address of its own.
fn client_from(from: Ipv4Addr, server: Ipv4Addr, port: u16) -> TokioResolver {
    let mut way = ConnectionConfig::udp();
    way.bind_addr = Some(SocketAddr::from((from, 0)));
    client(server, port, vec![way])
}

async fn ask(client: &TokioResolver, name: &str) -> Vec<String> {
    match client.lookup(name, RecordType::A).await {
        Ok(found) => found.answers().iter().map(|one| one.data.to_string()).collect(),
        Err(error) if error.is_no_records_found() => Vec::new(),
        Err(error) => panic!("{name}: {error}"),
    }
}

/// Waits until a name has so many addresses.
async fn settles(client: &TokioResolver, name: &str, count: usize) {
    for _ in 0..200 {
        if ask(client, name).await.len() == count {
            return;
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    panic!("{name} has {:?}", ask(client, name).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_follow_the_picture_and_large_ones_fit() {
    let here = gateway(1);
    let port = free_port(&[here]);
    let (tell, pictures) = watch::channel(picture(here, vec![replicas("web", 2)]));
    let server =
        tokio::spawn(serve(pictures, port, Upstream::from_file("/nonexistent".into(), port)));
    let udp = client(here, port, vec![ConnectionConfig::udp()]);
    let tcp = client(here, port, vec![ConnectionConfig::tcp()]);
    settles(&udp, "web.", 2).await;
    let mut both = ask(&tcp, "tasks.web.").await;
    both.sort();
    assert_eq!(both, ["10.9.8.1", "10.9.8.2"]);
    // A replica that is gone is gone at once.
    tell.send(picture(here, vec![replicas("web", 1)])).unwrap();
    settles(&udp, "web.", 1).await;
    // What no datagram holds is marked as cut off there, and comes whole over a connection.
    tell.send(picture(here, vec![replicas("web", 200)])).unwrap();
    settles(&tcp, "web.", 200).await;
    let cut_off = udp.lookup("web.", RecordType::A).await.unwrap_err();
    assert!(cut_off.to_string().contains("truncated"), "{cut_off}");
    let ways = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
    assert_eq!(ask(&client(here, port, ways), "web.").await.len(), 200);
    // An address that is no longer this host's is not answered on.
    tell.send(Arc::default()).unwrap();
    for _ in 0..200 {
        if UdpSocket::bind(SocketAddr::from((here, port))).is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    assert!(UdpSocket::bind(SocketAddr::from((here, port))).is_ok());
    // It ends with the sender of pictures.
    drop(tell);
    tokio::time::timeout(Duration::from_secs(30), server).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_of_others_are_asked_for_at_the_hosts_resolvers() {
    let (here, host) = (gateway(2), gateway(3));
    let port = free_port(&[here, host]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolv.conf");
    // The host's resolver is another of these servers, which asks nobody.
    let (_host, pictures) = watch::channel(picture(host, vec![replicas("elsewhere", 3)]));
    tokio::spawn(serve(pictures, port, Upstream::from_file("/nonexistent".into(), port)));
    let (_here, pictures) = watch::channel(picture(here, vec![replicas("web", 2)]));
    tokio::spawn(serve(pictures, port, Upstream::from_file(file.clone(), port)));
    settles(&client(host, port, vec![ConnectionConfig::udp()]), "elsewhere.", 3).await;
    let udp = client(here, port, vec![ConnectionConfig::udp()]);
    settles(&udp, "web.", 2).await;
    // Nobody to ask: that is no answer, so that a client asks its other server.
    let refused = udp.lookup("elsewhere.", RecordType::A).await.unwrap_err();
    assert!(!refused.is_no_records_found(), "{refused}");
    std::fs::write(&file, format!("search example.org\nnameserver {host}\n")).unwrap();
    let udp = client(here, port, vec![ConnectionConfig::udp()]);
    settles(&udp, "elsewhere.", 3).await;
    settles(&udp, "web.", 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_services_own_resolvers_are_asked_for_what_no_network_knows() {
    let (here, other) = (gateway(4), gateway(5));
    let port = free_port(&[here, other]);
    let (_other, pictures) = watch::channel(picture(other, vec![replicas("elsewhere", 3)]));
    tokio::spawn(serve(pictures, port, Upstream::from_file("/nonexistent".into(), port)));
    // Who asks here is a replica of a service that names the other server; the host itself has none.
    let mut web = replicas("web", 2);
    web.backends[0].address = here;
    web.resolvers = vec![IpAddr::V4(other)];
    let (tell, pictures) = watch::channel(picture(here, vec![web.clone()]));
    tokio::spawn(serve(pictures, port, Upstream::from_file("/nonexistent".into(), port)));
    let udp = client_from(here, here, port);
    settles(&udp, "elsewhere.", 3).await;
    settles(&udp, "web.", 2).await;
    // A service that names nobody is left with the host's.
    web.resolvers.clear();
    tell.send(picture(here, vec![web])).unwrap();
    let unknown = udp.lookup("elsewhere.", RecordType::A).await.unwrap_err();
    assert!(!unknown.is_no_records_found(), "{unknown}");
}

/// A server that answers each question with "no such name", and counts them; or one that says nothing at all.
fn stranger(at: Ipv4Addr, port: u16, speaks: bool) -> Arc<AtomicUsize> {
    let socket = tokio::net::UdpSocket::from_std({
        let socket = UdpSocket::bind((at, port)).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    });
    let (socket, asked) = (socket.unwrap(), Arc::new(AtomicUsize::new(0)));
    let count = asked.clone();
    tokio::spawn(async move {
        let mut buffer = [0; 1500];
        loop {
            let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
            count.fetch_add(1, Ordering::Relaxed);
            // An answer, with the code for names that do not exist.
            buffer[2] |= 0x80;
            buffer[3] = buffer[3] & 0xf0 | 3;
            if speaks {
                socket.send_to(&buffer[..length], from).await.unwrap();
            }
        }
    });
    asked
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resolvers_are_asked_in_the_order_that_is_written() {
    let [here, inside, public, silent] = [6, 7, 8, 9].map(gateway);
    let there = gateway(10);
    let port = free_port(&[here, inside, public, silent, there]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolv.conf");
    let (_inside, pictures) = watch::channel(picture(inside, vec![replicas("elsewhere", 3)]));
    tokio::spawn(serve(pictures, port, Upstream::from_file("/nonexistent".into(), port)));
    settles(&client(inside, port, vec![ConnectionConfig::udp()]), "elsewhere.", 3).await;
    let (denies, mute) = (stranger(public, port, true), stranger(silent, port, false));
    let write = |servers: &[Ipv4Addr]| {
        let lines: Vec<String> = servers.iter().map(|one| format!("nameserver {one}\n")).collect();
        std::fs::write(&file, lines.concat()).unwrap();
    };
    // The first one does not answer; the second knows the name; the third would say that there is none.
    write(&[silent, inside, public]);
    let (_here, pictures) = watch::channel(picture(here, vec![replicas("web", 2)]));
    tokio::spawn(serve(pictures, port, Upstream::from_file(file.clone(), port)));
    let udp = client(here, port, vec![ConnectionConfig::udp()]);
    settles(&udp, "web.", 2).await;
    assert_eq!(ask(&udp, "elsewhere.").await.len(), 3);
    assert!(mute.load(Ordering::Relaxed) > 0);
    assert_eq!(denies.load(Ordering::Relaxed), 0);
    // Who has not answered is not asked first each time. One more question to it may be under way from before.
    let before = mute.load(Ordering::Relaxed);
    for _ in 0..4 {
        assert_eq!(ask(&udp, "tasks.elsewhere.").await.len(), 3);
    }
    assert!(mute.load(Ordering::Relaxed) < before + 4);
    // What the first one says holds, also that there is no such name.
    let other = dir.path().join("other.conf");
    std::fs::write(&other, format!("nameserver {public}\nnameserver {inside}\n")).unwrap();
    let (_there, pictures) = watch::channel(picture(there, vec![replicas("web", 2)]));
    tokio::spawn(serve(pictures, port, Upstream::from_file(other, port)));
    let udp = client(there, port, vec![ConnectionConfig::udp()]);
    settles(&udp, "web.", 2).await;
    assert!(ask(&udp, "elsewhere.").await.is_empty());
    assert!(denies.load(Ordering::Relaxed) > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outsiders_are_refused_and_queries_of_internal_networks_stay_on_the_host() {
    let [here, upstream] = [11, 12].map(gateway);
    let port = free_port(&[here, upstream]);
    let forwarded = stranger(upstream, port, true);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolv.conf");
    std::fs::write(&file, format!("nameserver {upstream}\n")).unwrap();
    let external = picture(here, vec![replicas("web", 2)]);
    let (tell, pictures) = watch::channel(Arc::clone(&external));
    tokio::spawn(serve(pictures, port, Upstream::from_file(file, port)));
    let member = client(here, port, vec![ConnectionConfig::udp()]);
    settles(&member, "web.", 2).await;

    let outsider = client_from(Ipv4Addr::new(127, 200, 0, 1), here, port);
    for name in ["web.", "outside.example."] {
        let error = outsider.lookup(name, RecordType::A).await.unwrap_err();
        assert!(error.to_string().contains("Refused"), "{name}: {error}");
    }
    let mut internal = Picture::clone(&external);
    internal.networks.values_mut().for_each(|network| network.internal = true);
    tell.send(Arc::new(internal)).unwrap();
    assert_eq!(ask(&member, "web.").await.len(), 2);
    assert!(ask(&member, "outside.example.").await.is_empty());
    assert_eq!(forwarded.load(Ordering::Relaxed), 0);

    tell.send(external).unwrap();
    assert!(ask(&member, "outside.example.").await.is_empty());
    assert!(forwarded.load(Ordering::Relaxed) > 0);
}
