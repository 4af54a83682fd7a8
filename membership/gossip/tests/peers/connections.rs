//! Connections: restarts, address changes, simultaneous dials, message sizes, forged facts and port checks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::support::{Node, Setup, TIMEOUT, pair, setup};
use gossip::{DisconnectReason, GossipEvent, PortStatus, SendError, Token};
use membership::clock::Stamp;
use membership::fact::FactKey;
use membership::id::{CellId, Incarnation, NodeId};
use membership::message::Message;
use membership::record::{Key, Kind, MAX_BODY_BYTES, Record};
use tokio::time::timeout;

fn records(writer: NodeId, bytes: usize) -> Message {
    let record = Record {
        cell: CellId(0),
        key: Key { kind: Kind::Config, id: 1 },
        stamp: Stamp { ms: 1, counter: 0 },
        writer,
        ancestors: Vec::new(),
        body: Some(vec![7; bytes]),
    };
    Message::Records { records: vec![record], confirm: false }
}

#[tokio::test]
async fn simultaneous_dials_yield_one_stable_connection() {
    let token = Token::generate().unwrap();
    for _ in 0..10 {
        let mut a = setup(&token).start().await;
        let mut b = setup(&token).start().await;
        // Sending in both directions forces simultaneous dials.
        a.handle.set_peers(BTreeMap::from([(b.id(), b.handle.advertised())]));
        b.handle.set_peers(BTreeMap::from([(a.id(), a.handle.advertised())]));
        a.handle.send(b.id(), Message::Ping { seq: 1 }).unwrap();
        b.handle.send(a.id(), Message::Ping { seq: 2 }).unwrap();
        let (a_id, b_id) = (a.id(), b.id());
        assert_eq!(a.message(b_id).await, Message::Ping { seq: 2 });
        assert_eq!(b.message(a_id).await, Message::Ping { seq: 1 });
        // Both sides settle on the same connection: dialled by one, accepted by the other.
        let started = Instant::now();
        let mut settled = None;
        while started.elapsed() < TIMEOUT {
            let (from_a, from_b) = (a.peers().get(&b_id).copied(), b.peers().get(&a_id).copied());
            if let (Some(x), Some(y)) = (from_a, from_b)
                && x != y
            {
                settled = Some(x);
                break;
            }
            tokio::task::yield_now().await;
        }
        assert!(settled.is_some(), "one connection: {:?} {:?}", a.peers(), b.peers());
        let mut ended = 0;
        for node in [&mut a, &mut b] {
            while let Ok(event) = node.events.try_recv() {
                ended += usize::from(matches!(event, GossipEvent::Disconnected { .. }));
            }
        }
        assert_eq!(ended, 0, "closing the duplicate emits no event");
    }
}

/// Simulates a crash: runs a node in its own runtime and then shuts that runtime down, so that nothing more is sent.
async fn crash(setup: Setup, peer: &mut Node) -> (tempfile::TempDir, SocketAddr) {
    crash_after(setup, peer, async |_, _| {}).await
}

/// Like [`crash`], and runs `before` with `peer` and the node's id first.
async fn crash_after(
    setup: Setup,
    peer: &mut Node,
    before: impl AsyncFnOnce(&Node, NodeId),
) -> (tempfile::TempDir, SocketAddr) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let node = runtime.spawn(setup.start()).await.unwrap();
    peer.connected(node.id()).await;
    before(peer, node.id()).await;
    let addr = node.handle.local_addr();
    // Dropping the handle sends a close frame, so drop it only after the runtime is gone.
    let shut_down = move || runtime.shutdown_timeout(Duration::from_secs(5));
    tokio::task::spawn_blocking(shut_down).await.unwrap();
    (node.dir, addr)
}

#[tokio::test]
async fn restart_after_crash_is_detected_immediately() {
    let token = Token::generate().unwrap();
    let mut a = setup(&token).start().await;
    let (dir, addr) = crash(setup(&token).seed(&a), &mut a).await;
    assert_eq!(a.peers().len(), 1, "a has not noticed the crash");
    let mut again = setup(&token);
    again.dir = dir;
    again.listen = addr;
    again.incarnation = 2;
    let b = again.start().await;
    a.handle.send(b.id(), Message::Ping { seq: 1 }).unwrap();
    let reason = a.disconnected(b.id()).await;
    // Detected through QUIC's stateless reset; the idle timeout would give another reason.
    assert_eq!(reason, DisconnectReason::Restarted);
    assert_eq!(a.connected(b.id()).await, Incarnation(2));
}

#[tokio::test]
async fn restarted_node_replaces_its_stale_connection() {
    let token = Token::generate().unwrap();
    let mut a = setup(&token).start().await;
    let (dir, _) = crash(setup(&token).seed(&a), &mut a).await;
    let mut again = setup(&token).seed(&a);
    again.dir = dir;
    again.incarnation = 2;
    let b = again.start().await;
    assert_eq!(a.connected(b.id()).await, Incarnation(2));
    assert_eq!(a.peers().len(), 1);
}

#[tokio::test]
async fn blob_call_to_a_restarted_node_uses_a_new_connection() {
    // The node has no handler, so the response is empty.
    let call = async |from: &Node, to| {
        let mut response = from.handle.call_for_blob(to, b"layer").await.unwrap();
        assert_eq!(response.next().await, None);
    };
    let token = Token::generate().unwrap();
    let mut a = setup(&token).start().await;
    let (dir, addr) = crash_after(setup(&token).seed(&a), &mut a, call).await;
    let mut again = setup(&token).seed(&a);
    (again.dir, again.listen, again.incarnation) = (dir, addr, 2);
    let b = again.start().await;
    assert_eq!(a.connected(b.id()).await, Incarnation(2));
    call(&a, b.id()).await;
}

#[tokio::test]
async fn restart_with_new_address_updates_the_peer() {
    let token = Token::generate().unwrap();
    let mut a = setup(&token).start().await;
    let mut b = setup(&token).seed(&a).start().await;
    let (a_id, b_id) = (a.id(), b.id());
    b.connected(a_id).await;
    a.connected(b_id).await;
    let old = b.handle.advertised();
    let dir = b.stop().await;
    let mut moved = setup(&token).seed(&a);
    moved.dir = dir;
    moved.incarnation = 2;
    let b = moved.start().await;
    assert_ne!(b.handle.advertised(), old);
    let addr = a
        .wait("the new address", |event| match event {
            GossipEvent::Connected { peer, addr, .. } if peer == b_id && addr != old => Some(addr),
            _ => None,
        })
        .await;
    assert_eq!(addr, b.handle.advertised());
    assert_eq!(a.handle.stats().connections.len(), 1);
    assert_eq!(a.handle.stats().connections[0].addr, b.handle.advertised());
}

#[tokio::test]
async fn graceful_shutdown_notifies_peers() {
    let (a, mut b) = pair().await;
    let a_id = a.id();
    a.handle.send(b.id(), Message::Leaving).unwrap();
    a.stop().await;
    assert_eq!(b.message(a_id).await, Message::Leaving);
    let reason = b.disconnected(a_id).await;
    assert_eq!(reason, DisconnectReason::Stopped);
}

#[tokio::test]
async fn the_largest_record_arrives_and_a_larger_message_is_refused() {
    let (a, mut b) = pair().await;
    let large = records(a.id(), MAX_BODY_BYTES);
    a.handle.send(b.id(), large.clone()).unwrap();
    assert_eq!(b.message(a.id()).await, large);
    let error = a.handle.send(b.id(), records(a.id(), 3 * 1024 * 1024)).unwrap_err();
    assert!(matches!(error, SendError::TooLarge { .. }));
    assert_eq!(a.handle.stats().streams.messages_out, 1);
}

/// Returns the sorted round-trip times of sequential pings from `a` to `b`. A busy machine may lose datagrams; the ping
/// is then resent and the retry is timed.
async fn pings(a: &mut Node, b: &mut Node, count: u64) -> Vec<Duration> {
    let (a_id, b_id) = (a.id(), b.id());
    let mut trips = Vec::new();
    for seq in 0..count {
        let trip = timeout(TIMEOUT, async {
            loop {
                let sent = Instant::now();
                a.handle.send(b_id, Message::Ping { seq }).unwrap();
                let round_trip = async {
                    while b.message(a_id).await != (Message::Ping { seq }) {}
                    b.handle.send(a_id, Message::Ack { seq }).unwrap();
                    while a.message(b_id).await != (Message::Ack { seq }) {}
                };
                if timeout(TIMEOUT / 10, round_trip).await.is_ok() {
                    return sent.elapsed();
                }
            }
        });
        trips.push(trip.await.expect("at least one ping is acknowledged"));
    }
    trips.sort();
    trips
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_bypass_queued_bulk_data() {
    let (mut a, mut b) = pair().await;
    let b_id = b.id();
    let quiet = pings(&mut a, &mut b, 50).await;
    // Queue seven maximum-size records on the same connection.
    let start = Instant::now();
    for _ in 0..7 {
        a.handle.send(b_id, records(a.id(), MAX_BODY_BYTES)).unwrap();
    }
    let busy = pings(&mut a, &mut b, 50).await;
    b.wait_until("all records have arrived", |handle| handle.stats().streams.messages_in == 7)
        .await;
    let bulk = start.elapsed();
    // The median under load is far below the total transfer time, which a ping stuck behind the queue would take.
    assert!(busy[25] < bulk / 5, "quiet {:?}, busy {:?}, bulk {bulk:?}", quiet[25], busy[25]);
}

#[tokio::test]
async fn a_full_queue_drops_and_counts() {
    let (a, b) = pair().await;
    // The lane holds 8 MiB; QUIC itself takes one more.
    for _ in 0..12 {
        a.handle.send(b.id(), records(a.id(), MAX_BODY_BYTES)).unwrap();
    }
    assert!(a.handle.stats().drops.queue_full > 0);
}

#[tokio::test]
async fn a_message_for_an_unknown_node_is_counted() {
    let (a, _b) = pair().await;
    a.handle.send(NodeId(12345), Message::Ping { seq: 1 }).unwrap();
    assert_eq!(a.handle.stats().drops.unconnected, 1);
}

#[tokio::test]
async fn a_message_to_a_known_node_waits_for_the_dial() {
    let token = Token::generate().unwrap();
    let a = setup(&token).start().await;
    let mut b = setup(&token).start().await;
    a.handle.set_peers(BTreeMap::from([(b.id(), b.handle.advertised())]));
    a.handle.send(b.id(), Message::Ping { seq: 1 }).unwrap();
    a.handle.send(b.id(), Message::Ping { seq: 2 }).unwrap();
    assert_eq!(b.message(a.id()).await, Message::Ping { seq: 1 });
    assert_eq!(b.message(a.id()).await, Message::Ping { seq: 2 });
}

#[tokio::test]
async fn pushed_facts_are_signed_on_send_and_verified_on_receipt() {
    let (a, mut b) = pair().await;
    let fact = a.fact(1, 1, FactKey::Health, b"fine");
    // A fact attributed to a node that did not sign it.
    let mut forged = a.fact(1, 2, FactKey::Edges, b"down with b");
    forged.owner = b.id();
    forged.signature = vec![1; 96];
    a.handle.send(b.id(), Message::Facts(vec![fact.clone(), forged])).unwrap();
    let Message::Facts(facts) = b.message(a.id()).await else { panic!("facts") };
    assert_eq!(facts.len(), 1);
    assert_eq!((facts[0].owner, facts[0].value.as_deref()), (a.id(), Some(&b"fine"[..])));
    assert_eq!(facts[0].signature.len(), 96);
    assert_eq!(b.handle.stats().drops.forged_facts, 1);
}

#[tokio::test]
async fn port_check_distinguishes_stopped_from_frozen_process() {
    let (mut a, b) = pair().await;
    let b_id = b.id();
    let addr = b.handle.local_addr();
    let port_status = |target| {
        move |event| match event {
            GossipEvent::PortChecked { target: found, status: answer } if found == target => {
                Some(answer)
            }
            _ => None,
        }
    };
    a.handle.set_peers(BTreeMap::from([(b_id, addr)]));
    b.stop().await;
    a.handle.check_port(b_id);
    assert_eq!(a.wait("a port check result", port_status(b_id)).await, PortStatus::Refused);
    // A frozen process holds both ports, and its kernel accepts connections.
    let _silent = std::net::UdpSocket::bind(addr).unwrap();
    let _frozen_tcp = std::net::TcpListener::bind(addr).unwrap();
    a.handle.check_port(b_id);
    assert_eq!(a.wait("a port check result", port_status(b_id)).await, PortStatus::Open);
}

#[tokio::test]
async fn probes_arrive_while_the_event_queue_is_full() {
    let (a, b) = pair().await;
    let mut probes = b.handle.probes();
    let overflowing = async {
        while b.handle.stats().drops.reports_full == 0 {
            (0..100).for_each(|_| a.handle.send(b.id(), Message::Leaving).unwrap());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(TIMEOUT, overflowing).await.unwrap();
    let (seq, target) = (1, a.id());
    for probe in [
        Message::Ping { seq },
        Message::Ack { seq },
        Message::PingFor { seq, target },
        Message::IndirectAck { seq, target },
    ] {
        a.handle.send(b.id(), probe.clone()).unwrap();
        let event = timeout(TIMEOUT, probes.recv()).await.unwrap().unwrap();
        assert!(matches!(event, GossipEvent::Message { message, .. } if message == probe));
    }
}
