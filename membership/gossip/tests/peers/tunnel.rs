//! Packets of containers: they arrive whatever their size, over and over, from members only, and beside the news.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on shall say where")]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::support::{BOUND, pair, setup};
use bytes::Bytes;
use gossip::Token;
use gossip::peers::tunnel::{MAX_PACKET_BYTES, Tunnel};
use membership::id::NodeId;
use membership::message::Message;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

type Inbox = mpsc::Receiver<(NodeId, Bytes)>;

/// Sends until it arrives, as whoever sends packets has to.
async fn arrives(tunnel: &Tunnel, from: NodeId, to: NodeId, inbox: &mut Inbox, packet: &Bytes) {
    let arrived = async {
        loop {
            tunnel.send(to, packet.clone());
            let next = timeout(Duration::from_millis(200), inbox.recv()).await;
            if let Ok(Some((sender, found))) = next
                && found == *packet
            {
                assert_eq!(sender, from);
                return;
            }
        }
    };
    timeout(BOUND, arrived).await.unwrap();
}

fn packet(bytes: usize, mark: u8) -> Bytes {
    vec![mark; bytes].into()
}

#[tokio::test]
async fn packets_of_all_sizes_arrive_both_ways() {
    let (a, b) = pair().await;
    let ((to_b, mut at_a), (to_a, mut at_b)) = (a.handle.tunnel(), b.handle.tunnel());
    for (mark, bytes) in
        [1, 60, 1150, 1300, 1400, 1500, 4000, MAX_PACKET_BYTES].into_iter().enumerate()
    {
        let packet = packet(bytes, mark as u8);
        arrives(&to_b, a.id(), b.id(), &mut at_b, &packet).await;
        arrives(&to_a, b.id(), a.id(), &mut at_a, &packet).await;
    }
    let carried = a.handle.stats().packets;
    assert!(carried.messages_out >= 8 && carried.bytes_out > 10_000, "{carried:?}");
    // Larger ones are nobody's packets.
    let dropped = a.handle.stats().drops.packets;
    to_b.send(b.id(), packet(MAX_PACKET_BYTES + 1, 9));
    to_b.send(b.id(), Bytes::new());
    assert_eq!(a.handle.stats().drops.packets, dropped + 2);
}

#[tokio::test]
async fn a_connection_that_carries_nothing_is_closed_and_made_again() {
    let (a, b) = pair().await;
    let ((to_b, _at_a), (_to_a, mut at_b)) = (a.handle.tunnel(), b.handle.tunnel());
    for mark in 0..2 {
        arrives(&to_b, a.id(), b.id(), &mut at_b, &packet(100, mark)).await;
        assert!(a.handle.stats().tunnels > 0);
        let closed = async {
            while a.handle.stats().tunnels + b.handle.stats().tunnels > 0 {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(BOUND, closed).await.unwrap();
    }
}

#[tokio::test]
async fn news_passes_a_flood_of_packets() {
    let (a, mut b) = pair().await;
    let ((to_b, _at_a), (_to_a, mut at_b)) = (a.handle.tunnel(), b.handle.tunnel());
    arrives(&to_b, a.id(), b.id(), &mut at_b, &packet(1000, 0)).await;
    let reader = tokio::spawn(async move {
        let mut bytes = 0;
        while let Some((_, packet)) = at_b.recv().await {
            bytes += packet.len();
        }
        bytes
    });
    for round in 0..50 {
        for _ in 0..200 {
            to_b.send(b.id(), packet(1100, 1));
        }
        // A datagram may be lost where the system's buffers are small, so it is sent until it is there.
        let news = async {
            loop {
                a.handle.send(b.id(), Message::Ping { seq: round }).unwrap();
                let heard = timeout(Duration::from_millis(250), b.message(a.id())).await;
                if heard == Ok(Message::Ping { seq: round }) {
                    return;
                }
            }
        };
        timeout(BOUND, news).await.unwrap();
    }
    drop((to_b, a, b));
    let bytes = timeout(BOUND, reader).await.unwrap().unwrap();
    assert!(bytes > 100_000, "{bytes}");
}

#[tokio::test]
async fn a_removed_member_gets_no_packets_through() {
    let (a, b) = pair().await;
    let ((to_b, _at_a), (_to_a, mut at_b)) = (a.handle.tunnel(), b.handle.tunnel());
    arrives(&to_b, a.id(), b.id(), &mut at_b, &packet(100, 1)).await;
    b.handle.set_refused(BTreeSet::from([a.id()]));
    while at_b.try_recv().is_ok() {}
    for _ in 0..20 {
        to_b.send(b.id(), packet(100, 2));
        let next = timeout(Duration::from_millis(50), at_b.recv()).await;
        assert!(next.is_err(), "{next:?}");
    }
    // Taken in again, its packets pass again.
    b.handle.set_refused(BTreeSet::new());
    arrives(&to_b, a.id(), b.id(), &mut at_b, &packet(100, 3)).await;
}

/// More than QUIC sends before it has measured the path: a packet of this size travels whole or as a stream.
const LARGE: usize = 1300;

/// What stands between a node and the others, and counts large packets, or drops them.
#[derive(Default)]
struct Relay {
    large: AtomicUsize,
    narrow: AtomicBool,
}

impl Relay {
    /// Passes on what comes to `socket` from anywhere to `node`, and back to whoever spoke last.
    async fn pass(self: Arc<Self>, socket: UdpSocket, node: SocketAddr) {
        let (mut bytes, mut other) = ([0; 65_536], None);
        while let Ok((length, from)) = socket.recv_from(&mut bytes).await {
            if from != node {
                other = Some(from);
            }
            if length > LARGE {
                self.large.fetch_add(1, Ordering::Relaxed);
                if self.narrow.load(Ordering::Relaxed) {
                    continue;
                }
            }
            let to = if from == node { other } else { Some(node) };
            if let Some(to) = to {
                let _ = socket.send_to(&bytes[..length], to).await;
            }
        }
    }

    /// Waits until large packets travel whole, or do not: but for the few with which QUIC measures the path.
    async fn until(&self, whole: bool) {
        let reached = async {
            loop {
                let before = self.large.load(Ordering::Relaxed);
                sleep(Duration::from_millis(300)).await;
                let large = self.large.load(Ordering::Relaxed) - before;
                if if whole { large > 30 } else { large < 8 } {
                    return;
                }
            }
        };
        assert!(timeout(BOUND, reached).await.is_ok(), "waited in vain for {whole}");
    }
}

#[tokio::test]
async fn large_packets_travel_whole_again_seconds_after_losses() {
    let token = Token::generate().unwrap();
    let mut far = setup(&token);
    // Its address is its own, so any port is free.
    far.listen.set_port(7946);
    let socket = UdpSocket::bind(setup(&token).listen).await.unwrap();
    far.advertise = socket.local_addr().ok();
    let relay = Arc::new(Relay::default());
    let passing = tokio::spawn(Arc::clone(&relay).pass(socket, far.listen));
    let mut far = far.start().await;
    let mut near = setup(&token).seed(&far).start().await;
    near.connected(far.id()).await;
    far.connected(near.id()).await;
    let ((to_far, _at_near), (_to_near, mut at_far)) = (near.handle.tunnel(), far.handle.tunnel());
    let target = far.id();
    let sending = tokio::spawn(async move {
        loop {
            to_far.send(target, packet(LARGE, 1));
            sleep(Duration::from_millis(2)).await;
        }
    });
    let reading = tokio::spawn(async move { while at_far.recv().await.is_some() {} });
    relay.until(true).await;
    relay.narrow.store(true, Ordering::Relaxed);
    relay.until(false).await;
    relay.narrow.store(false, Ordering::Relaxed);
    // Left to itself quinn would measure again after a minute.
    relay.until(true).await;
    for task in [sending, reading, passing] {
        task.abort();
    }
}
