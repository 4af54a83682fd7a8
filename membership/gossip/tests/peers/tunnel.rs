//! Container packets arrive at every size, survive reconnects, are restricted to members, and do not block other
//! messages.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use crate::support::{TIMEOUT, pair, setup};
use bytes::Bytes;
use gossip::Token;
use gossip::peers::tunnel::{MAX_PACKET_BYTES, Tunnel};
use membership::id::NodeId;
use membership::message::Message;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

type Inbox = mpsc::Receiver<(NodeId, Bytes)>;

/// Resends a packet until it arrives, since the tunnel is unreliable.
async fn send_until_delivered(
    tunnel: &Tunnel,
    from: NodeId,
    to: NodeId,
    inbox: &mut Inbox,
    packet: &Bytes,
) {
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
    timeout(TIMEOUT, arrived).await.unwrap();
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
        send_until_delivered(&to_b, a.id(), b.id(), &mut at_b, &packet).await;
        send_until_delivered(&to_a, b.id(), a.id(), &mut at_a, &packet).await;
    }
    let carried = a.handle.stats().packets;
    assert!(carried.messages_out >= 8 && carried.bytes_out > 10_000, "{carried:?}");
    // Oversized and empty packets are dropped.
    let dropped = a.handle.stats().drops.packets;
    to_b.send(b.id(), packet(MAX_PACKET_BYTES + 1, 9));
    to_b.send(b.id(), Bytes::new());
    assert_eq!(a.handle.stats().drops.packets, dropped + 2);
}

#[tokio::test]
async fn idle_tunnel_is_closed_and_reopened() {
    let (a, b) = pair().await;
    let ((to_b, _at_a), (_to_a, mut at_b)) = (a.handle.tunnel(), b.handle.tunnel());
    for mark in 0..2 {
        send_until_delivered(&to_b, a.id(), b.id(), &mut at_b, &packet(100, mark)).await;
        assert!(a.handle.stats().tunnels > 0);
        let closed = async {
            while a.handle.stats().tunnels + b.handle.stats().tunnels > 0 {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(TIMEOUT, closed).await.unwrap();
    }
}

#[tokio::test]
async fn messages_are_delivered_during_a_packet_flood() {
    let (a, mut b) = pair().await;
    let ((to_b, _at_a), (_to_a, mut at_b)) = (a.handle.tunnel(), b.handle.tunnel());
    send_until_delivered(&to_b, a.id(), b.id(), &mut at_b, &packet(1000, 0)).await;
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
        // Datagrams may be lost if the system's buffers are small, so resend until one arrives.
        let ping = async {
            loop {
                a.handle.send(b.id(), Message::Ping { seq: round }).unwrap();
                let received = timeout(Duration::from_millis(250), b.message(a.id())).await;
                if received == Ok(Message::Ping { seq: round }) {
                    return;
                }
            }
        };
        timeout(TIMEOUT, ping).await.unwrap();
    }
    drop((to_b, a, b));
    let bytes = timeout(TIMEOUT, reader).await.unwrap().unwrap();
    assert!(bytes > 100_000, "{bytes}");
}

#[tokio::test]
async fn a_removed_member_gets_no_packets_through() {
    let (a, b) = pair().await;
    let ((to_b, _at_a), (_to_a, mut at_b)) = (a.handle.tunnel(), b.handle.tunnel());
    send_until_delivered(&to_b, a.id(), b.id(), &mut at_b, &packet(100, 1)).await;
    b.handle.set_refused(BTreeSet::from([a.id()]));
    while at_b.try_recv().is_ok() {}
    for _ in 0..20 {
        to_b.send(b.id(), packet(100, 2));
        let next = timeout(Duration::from_millis(50), at_b.recv()).await;
        assert!(next.is_err(), "{next:?}");
    }
    // Once it is no longer refused, its packets are delivered again.
    b.handle.set_refused(BTreeSet::new());
    send_until_delivered(&to_b, a.id(), b.id(), &mut at_b, &packet(100, 3)).await;
}

/// Larger than QUIC's initial MTU. A packet of this size is a datagram after MTU discovery and a stream before.
const LARGE: usize = 1300;

/// A UDP relay in front of a node that counts large packets and optionally drops them.
#[derive(Default)]
struct Relay {
    large: AtomicUsize,
    drop_large: AtomicBool,
}

impl Relay {
    /// Forwards packets from any sender to `node`, and replies to the most recent sender.
    async fn forward(self: Arc<Self>, socket: UdpSocket, node: SocketAddr) {
        let (mut bytes, mut other) = ([0; 65_536], None);
        while let Ok((length, from)) = socket.recv_from(&mut bytes).await {
            if from != node {
                other = Some(from);
            }
            if length > LARGE {
                self.large.fetch_add(1, Ordering::Relaxed);
                if self.drop_large.load(Ordering::Relaxed) {
                    continue;
                }
            }
            let to = if from == node { other } else { Some(node) };
            if let Some(to) = to {
                let _ = socket.send_to(&bytes[..length], to).await;
            }
        }
    }

    /// Waits until large packets are, or are not, sent as datagrams, ignoring QUIC's few MTU probes.
    async fn wait_until(&self, as_datagrams: bool) {
        let reached = async {
            loop {
                let before = self.large.load(Ordering::Relaxed);
                sleep(Duration::from_millis(300)).await;
                let large = self.large.load(Ordering::Relaxed) - before;
                if if as_datagrams { large > 30 } else { large < 8 } {
                    return;
                }
            }
        };
        assert!(
            timeout(TIMEOUT, reached).await.is_ok(),
            "timed out waiting for large datagrams = {as_datagrams}"
        );
    }
}

#[tokio::test]
async fn path_mtu_recovers_within_seconds_after_losses() {
    let token = Token::generate().unwrap();
    let mut far = setup(&token);
    // The node has a unique address, so every port is free.
    far.listen.set_port(7946);
    let socket = UdpSocket::bind(setup(&token).listen).await.unwrap();
    far.advertise = socket.local_addr().ok();
    let relay = Arc::new(Relay::default());
    let forwarding = tokio::spawn(Arc::clone(&relay).forward(socket, far.listen));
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
    relay.wait_until(true).await;
    relay.drop_large.store(true, Ordering::Relaxed);
    relay.wait_until(false).await;
    relay.drop_large.store(false, Ordering::Relaxed);
    // By default, quinn would rerun MTU discovery only after a minute.
    relay.wait_until(true).await;
    for task in [sending, reading, forwarding] {
        task.abort();
    }
}
