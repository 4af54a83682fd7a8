//! Tests with a misbehaving peer that has a valid token.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use membership::id::{CellId, Incarnation, NodeId};
use membership::message::{Envelope, Message};
use membership::wire::{self, Versioned};
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use crate::config::{Config, NetworkProfile};
use crate::event::GossipEvent;
use crate::frame::{TAG_CHITCHAT, TAG_CORE};
use crate::peers::hello::{Hello, HelloVerdict, MAX_HELLO_BYTES, PROTOCOL_VERSIONS};
use crate::trust::identity::NodeKey;
use crate::trust::tls::{self, SERVER_NAME};
use crate::trust::token::Token;
use crate::{DialError, Gossip, GossipHandle};

const TIMEOUT: Duration = Duration::from_secs(20);

async fn start_node(token: &Token, seeds: Vec<String>) -> (GossipHandle, Receiver<GossipEvent>) {
    let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
    let config = Config {
        key: NodeKey::generate().unwrap(),
        token: token.clone(),
        incarnation: Incarnation(1),
        cell: CellId(0),
        listen: loopback,
        advertise: loopback,
        seeds,
        profile: NetworkProfile::Local,
        rotation: None,
        pool: None,
    };
    Gossip::start(config).await.unwrap()
}

async fn start_cluster() -> (Token, GossipHandle, Receiver<GossipEvent>) {
    let token = Token::generate().unwrap();
    let (handle, events) = start_node(&token, Vec::new()).await;
    (token, handle, events)
}

struct Rogue {
    endpoint: quinn::Endpoint,
    id: NodeId,
    hello: Hello,
}

impl Rogue {
    fn new(token: &Token) -> Self {
        let key = NodeKey::generate().unwrap();
        let certificates = tls::Certificates::issue(token, key.public_key(), false).unwrap();
        let roles = tls::build_configs(&key, &certificates).unwrap();
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let server = quinn::ServerConfig::with_crypto(roles.server);
        let mut endpoint = quinn::Endpoint::server(server, loopback).unwrap();
        endpoint.set_default_client_config(quinn::ClientConfig::new(roles.client));
        let hello = Hello {
            verdict: HelloVerdict::Accepted,
            versions: PROTOCOL_VERSIONS,
            cluster: token.cluster(),
            cell: CellId(0),
            incarnation: Incarnation(1),
            instance: 1,
            nonce: 1,
            last_seen: 0,
            addr: endpoint.local_addr().unwrap(),
            proofs: Vec::new(),
        };
        Self { endpoint, id: key.id(), hello }
    }

    async fn connect(&self, to: SocketAddr) -> quinn::Connection {
        self.endpoint.connect(to, SERVER_NAME).unwrap().await.unwrap()
    }

    async fn send_hello(&self, quic: &quinn::Connection, bytes: &[u8]) -> Option<Hello> {
        let (mut send, mut receive) = quic.open_bi().await.unwrap();
        send.write_all(bytes).await.unwrap();
        send.finish().unwrap();
        let response =
            timeout(TIMEOUT, receive.read_to_end(MAX_HELLO_BYTES)).await.unwrap().ok()?;
        Some(Hello::decode(&response).unwrap())
    }

    async fn join(&mut self, to: SocketAddr) -> quinn::Connection {
        self.hello.nonce += 1;
        // Pose as a later run each time, so that this connection always replaces the previous one.
        self.hello.instance += 1;
        self.hello.incarnation.0 += 1;
        let quic = self.connect(to).await;
        let response = self.send_hello(&quic, &self.hello.encode()).await.unwrap();
        assert_eq!(response.verdict, HelloVerdict::Accepted);
        quic
    }
}

async fn close_reason(quic: &quinn::Connection) -> String {
    match timeout(TIMEOUT, quic.closed()).await.unwrap() {
        quinn::ConnectionError::ApplicationClosed(close) => {
            String::from_utf8_lossy(&close.reason).into_owned()
        }
        other => panic!("{other:?}"),
    }
}

async fn stream(quic: &quinn::Connection, bytes: &[u8]) {
    let mut stream = quic.open_uni().await.unwrap();
    // The receiver may close the connection before the end.
    let _ = stream.write_all(bytes).await;
    let _ = stream.finish();
}

fn ping() -> Vec<u8> {
    let mut frame = vec![TAG_CORE];
    let envelope = Envelope { cell: CellId(0), message: Message::Ping { seq: 1 } };
    frame.extend(wire::encode(&envelope).unwrap());
    frame
}

/// Waits for a ping, which shows that the node still works.
async fn wait_for_ping(events: &mut Receiver<GossipEvent>, by: NodeId) {
    let found = timeout(TIMEOUT, async {
        while let Some(event) = events.recv().await {
            if matches!(event, GossipEvent::Message { from, message: Message::Ping { seq: 1 } } if from == by)
            {
                return;
            }
        }
        panic!("the node has exited");
    });
    found.await.unwrap();
}

#[tokio::test]
async fn malformed_frame_closes_only_its_connection_with_a_reason() {
    let (token, handle, mut events) = start_cluster().await;
    let to = handle.local_addr();
    let mut good = Rogue::new(&token);
    let bystander = good.join(to).await;
    let mut rogue = Rogue::new(&token);

    let truncated = ping()[..3].to_vec();
    let mut trailing = ping();
    trailing.push(0);
    let cases: [(&[u8], &str); 7] = [
        (&[], "empty"),
        (&[9, 9, 9], "unknown kind"),
        (&truncated, "truncated"),
        (&trailing, "left over"),
        (&[TAG_CHITCHAT, 1, 2, 3, 4], "gossip message"),
        (&[TAG_CHITCHAT], "gossip message"),
        (&[TAG_CORE, 1, 200, 0], "upgrade shoal"),
    ];
    for (bytes, reason) in cases {
        let quic = rogue.join(to).await;
        quic.send_datagram(bytes.to_vec().into()).unwrap();
        let message = close_reason(&quic).await;
        assert!(message.contains(reason), "datagram {bytes:?}: {message}");
        let quic = rogue.join(to).await;
        stream(&quic, bytes).await;
        let message = close_reason(&quic).await;
        assert!(message.contains(reason), "stream {bytes:?}: {message}");
    }
    assert_eq!(handle.stats().drops.malformed, 14);
    assert!(bystander.close_reason().is_none());
    bystander.send_datagram(ping().into()).unwrap();
    wait_for_ping(&mut events, good.id).await;
}

#[tokio::test]
async fn oversized_frames_are_rejected_at_the_limit() {
    let (token, handle, mut events) = start_cluster().await;
    let mut rogue = Rogue::new(&token);
    for (tag, limit) in [(TAG_CORE, Envelope::LIMIT), (TAG_CHITCHAT, 2 * 65_507)] {
        let quic = rogue.join(handle.local_addr()).await;
        let mut endless = vec![tag; limit];
        endless.extend([0; 70_000]);
        stream(&quic, &endless).await;
        assert!(close_reason(&quic).await.contains("a frame of more than"));
    }
    let quic = rogue.join(handle.local_addr()).await;
    stream(&quic, &ping()).await;
    wait_for_ping(&mut events, rogue.id).await;
}

#[tokio::test]
async fn stalled_streams_do_not_block_other_traffic() {
    let (token, handle, mut events) = start_cluster().await;
    let mut rogue = Rogue::new(&token);
    let quic = rogue.join(handle.local_addr()).await;
    let mut open = Vec::new();
    // Open the maximum number of streams and leave each message unfinished.
    for _ in 0..crate::peers::receive::STREAMS_PER_PEER {
        let mut stream = quic.open_uni().await.unwrap();
        stream.write_all(&[TAG_CORE; 100]).await.unwrap();
        open.push(stream);
    }
    let more = timeout(Duration::from_millis(200), quic.open_uni()).await;
    assert!(more.is_err(), "no more streams than allowed");
    // Its own datagrams and another peer's streams still pass.
    quic.send_datagram(ping().into()).unwrap();
    wait_for_ping(&mut events, rogue.id).await;
    let mut good = Rogue::new(&token);
    let other = good.join(handle.local_addr()).await;
    stream(&other, &ping()).await;
    wait_for_ping(&mut events, good.id).await;
}

#[tokio::test]
async fn a_flood_of_datagrams_is_counted_and_survived() {
    let (token, handle, mut events) = start_cluster().await;
    let mut rogue = Rogue::new(&token);
    let quic = rogue.join(handle.local_addr()).await;
    // Nothing consumes events here, so the queue fills up and the excess is dropped.
    let full = timeout(TIMEOUT, async {
        while handle.stats().drops.reports_full == 0 {
            quic.send_datagram_wait(ping().into()).await.unwrap();
        }
    });
    full.await.unwrap();
    while events.try_recv().is_ok() {}
    stream(&quic, &ping()).await;
    wait_for_ping(&mut events, rogue.id).await;
}

#[tokio::test]
async fn bytes_that_are_not_quic_are_ignored() {
    let (token, handle, mut events) = start_cluster().await;
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    for length in 0..1400 {
        let bytes: Vec<u8> = (0..length).map(|at| (at * 7 + length) as u8).collect();
        socket.send_to(&bytes, handle.local_addr()).unwrap();
    }
    let mut rogue = Rogue::new(&token);
    let quic = rogue.join(handle.local_addr()).await;
    quic.send_datagram(ping().into()).unwrap();
    wait_for_ping(&mut events, rogue.id).await;
}

#[tokio::test]
async fn mismatched_hello_is_rejected_with_a_reason() {
    let (token, handle, _events) = start_cluster().await;
    let rogue = Rogue::new(&token);
    let check = async |change: fn(&mut Hello), verdict| {
        let mut hello = rogue.hello.clone();
        change(&mut hello);
        let quic = rogue.connect(handle.local_addr()).await;
        let response = rogue.send_hello(&quic, &hello.encode()).await.unwrap();
        assert_eq!(response.verdict, verdict);
        assert_eq!((response.versions, response.cell), (PROTOCOL_VERSIONS, CellId(0)));
        quic.close(0u32.into(), b"");
    };
    check(|hello| hello.versions = (PROTOCOL_VERSIONS.1 + 1, 99), HelloVerdict::Version).await;
    check(|hello| hello.cell = CellId(3), HelloVerdict::OtherCell).await;
    check(|hello| hello.cluster.0 += 1, HelloVerdict::OtherCluster).await;
    assert!(handle.stats().connections.is_empty());

    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0xff; 4000]] {
        let quic = rogue.connect(handle.local_addr()).await;
        rogue.send_hello(&quic, garbage).await;
        assert!(close_reason(&quic).await.contains("malformed hello"));
    }
    // A peer that never sends a hello is disconnected too.
    let quic = rogue.connect(handle.local_addr()).await;
    timeout(TIMEOUT, quic.closed()).await.unwrap();
}

#[tokio::test]
async fn a_node_before_the_previous_release_is_listed_once_until_it_is_upgraded() {
    let (token, handle, _events) = start_cluster().await;
    let mut rogue = Rogue::new(&token);
    rogue.hello.versions = (4, 21);
    for _ in 0..3 {
        let quic = rogue.connect(handle.local_addr()).await;
        let response = rogue.send_hello(&quic, &rogue.hello.encode()).await.unwrap();
        assert_eq!(response.verdict, HelloVerdict::Version);
        quic.close(0u32.into(), b"");
    }
    let refusal = DialError::Outdated { addr: rogue.hello.addr, protocol: 21 };
    assert_eq!(handle.outdated_nodes(), [refusal]);

    rogue.hello.versions = (4, 22);
    rogue.join(handle.local_addr()).await;
    assert_eq!(handle.outdated_nodes(), []);
}

/// Joins through a member that has these versions. Returns its address, the error, and the nodes that are then listed as outdated.
async fn join_through(versions: (u16, u16)) -> (SocketAddr, DialError, Vec<DialError>) {
    let token = Token::generate().unwrap();
    let rogue = Arc::new(Rogue::new(&token));
    let addr = rogue.endpoint.local_addr().unwrap();
    let member = rogue.clone();
    tokio::spawn(async move {
        while let Some(incoming) = member.endpoint.accept().await {
            let quic = incoming.await.unwrap();
            let (mut send, mut receive) = quic.accept_bi().await.unwrap();
            receive.read_to_end(MAX_HELLO_BYTES).await.unwrap();
            let hello = Hello { versions, ..member.hello.clone() };
            send.write_all(&hello.encode()).await.unwrap();
            send.finish().unwrap();
            quic.closed().await;
        }
    });
    let (handle, mut events) = start_node(&token, vec![addr.to_string()]).await;
    let error = timeout(TIMEOUT, async {
        loop {
            if let GossipEvent::SeedFailed { error, .. } = events.recv().await.unwrap() {
                return error;
            }
        }
    });
    let error = error.await.unwrap();
    (addr, error, handle.outdated_nodes())
}

#[tokio::test]
async fn unsupported_version_is_reported_to_the_joining_node() {
    let (addr, error, outdated) = join_through((40, 41)).await;
    assert_eq!(error, DialError::Version { addr, theirs: (40, 41), ours: PROTOCOL_VERSIONS });
    assert_eq!(outdated, []);

    let (addr, error, outdated) = join_through((4, 21)).await;
    assert_eq!(error, DialError::Outdated { addr, protocol: 21 });
    let text = error.to_string();
    assert!(text.contains("to 0.7.0 first") && text.contains("stop shoal on all hosts"), "{text}");
    assert_eq!(outdated, [error]);
}

#[tokio::test]
async fn dial_overtaken_by_incoming_connection_sends_no_hello() {
    let (token, handle, _events) = start_cluster().await;
    let mut rogue = Rogue::new(&token);
    let rogue_addr = rogue.endpoint.local_addr().unwrap();
    handle.set_peers([(rogue.id, rogue_addr)].into());
    // The node's handshake is delayed until the rogue's own dial completes. Sending a hello after that would declare
    // the rogue's connection abandoned.
    let dial = timeout(TIMEOUT, rogue.endpoint.accept()).await.unwrap().unwrap();
    let quic = rogue.join(handle.local_addr()).await;
    let overtaken = dial.await.unwrap();
    assert_eq!(close_reason(&overtaken).await, "connected meanwhile");
    assert!(quic.close_reason().is_none());
}

#[tokio::test]
async fn replaced_connection_is_reinstated_when_dialler_gives_up() {
    let (token, handle, mut events) = start_cluster().await;
    let mut rogue = Rogue::new(&token);
    let first = rogue.join(handle.local_addr()).await;
    rogue.hello.nonce += 1;
    let second = rogue.connect(handle.local_addr()).await;
    let response = rogue.send_hello(&second, &rogue.hello.encode()).await.unwrap();
    assert_eq!(response.verdict, HelloVerdict::Accepted);
    let send_one = async |on: &quinn::Connection| {
        handle.send(rogue.id, Message::Ping { seq: 1 }).unwrap();
        let sent = async { while on.read_datagram().await.unwrap()[0] != TAG_CORE {} };
        timeout(TIMEOUT, sent).await.unwrap();
    };
    send_one(&second).await;
    second.close(0u32.into(), b"gave up");
    // Retry until the node notices that the second connection has closed.
    let again = async {
        loop {
            handle.send(rogue.id, Message::Ping { seq: 1 }).unwrap();
            let found = timeout(Duration::from_millis(20), first.read_datagram()).await;
            if found.is_ok_and(|datagram| datagram.unwrap()[0] == TAG_CORE) {
                return;
            }
        }
    };
    timeout(TIMEOUT, again).await.unwrap();
    assert_eq!(handle.stats().connections.len(), 1);
    while let Ok(event) = events.try_recv() {
        assert!(!matches!(event, GossipEvent::Disconnected { .. }));
    }
}

#[tokio::test]
async fn many_nodes_can_join_concurrently() {
    let (token, handle, _events) = start_cluster().await;
    let to = handle.local_addr();
    let all: Vec<_> = (0..40)
        .map(|_| {
            let mut rogue = Rogue::new(&token);
            tokio::spawn(async move {
                let quic = rogue.join(to).await;
                (rogue, quic)
            })
        })
        .collect();
    let mut joined = Vec::new();
    for task in all {
        joined.push(timeout(TIMEOUT, task).await.unwrap().unwrap());
    }
    assert_eq!(handle.stats().connections.len(), 40);
}
