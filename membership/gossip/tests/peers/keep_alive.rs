//! Real connections over a link that can be cut, in virtual time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gossip::{DisconnectReason, Gossip, GossipEvent, NetworkProfile, Token, silence_timeout};
use membership::message::Message;
use tokio::net::UdpSocket;
use tokio::time::sleep;

use crate::support::{Node, Setup, setup};

/// Returns an address that relays packets between `to` and one other socket, unless `cut` is set.
async fn relay(to: SocketAddr, cut: Arc<AtomicBool>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let addr = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut other, mut packet) = (to, [0; 2048]);
        while let Ok((length, from)) = socket.recv_from(&mut packet).await {
            other = if from == to { other } else { from };
            if !cut.load(Ordering::Relaxed) {
                let _ =
                    socket.send_to(&packet[..length], if from == to { other } else { to }).await;
            }
        }
    });
    addr
}

async fn start_lan(setup: Setup) -> Node {
    let config = gossip::Config { profile: NetworkProfile::Lan, ..setup.config() };
    let (handle, events) = Gossip::start(config).await.unwrap();
    Node { handle, events, dir: setup.dir, token: setup.token }
}

/// Lets virtual time pass in steps, since a paused clock does not wait for packets.
async fn pass(time: Duration) {
    for _ in 0..time.as_millis() / 10 {
        sleep(Duration::from_millis(10)).await;
    }
}

fn drain(node: &mut Node) -> Vec<GossipEvent> {
    std::iter::from_fn(|| node.events.try_recv().ok()).collect()
}

#[tokio::test]
async fn a_connection_survives_silence_for_the_grace_period_and_no_longer() {
    let (token, cut) = (Token::generate().unwrap(), Arc::new(AtomicBool::new(false)));
    // Both advertise an address that never answers, so the relay is the only path.
    let unread = [(); 2].map(|()| std::net::UdpSocket::bind("127.0.0.1:0").unwrap());
    let [a, mut b] = unread
        .each_ref()
        .map(|socket| Setup { advertise: socket.local_addr().ok(), ..setup(&token) });
    let a = start_lan(a).await;
    b.seeds.push(relay(a.handle.local_addr(), cut.clone()).await.to_string());
    let mut b = start_lan(b).await;
    b.connected(a.id()).await;
    tokio::time::pause();
    pass(Duration::from_secs(1)).await;

    // Fill the congestion window, so that QUIC alone would not send again before the timeout.
    cut.store(true, Ordering::Relaxed);
    for _ in 0..3_000 {
        a.handle.send(b.id(), Message::Ping { seq: u64::MAX }).unwrap();
        b.handle.send(a.id(), Message::Ping { seq: u64::MAX }).unwrap();
    }
    let grace = silence_timeout(NetworkProfile::Lan);
    pass(grace - Duration::from_secs(1)).await;
    cut.store(false, Ordering::Relaxed);
    pass(grace / 4).await;
    a.handle.send(b.id(), Message::Leaving).unwrap();
    pass(grace / 4).await;
    let events = drain(&mut b);
    assert!(!events.iter().any(|event| matches!(event, GossipEvent::Disconnected { .. })));
    assert!(
        events
            .iter()
            .any(|event| matches!(event, GossipEvent::Message { message: Message::Leaving, .. }))
    );

    cut.store(true, Ordering::Relaxed);
    pass(grace * 3 / 2).await;
    let is_silent = |event: &GossipEvent| {
        matches!(event, GossipEvent::Disconnected { reason: DisconnectReason::Silent, .. })
    };
    assert!(drain(&mut b).iter().any(is_silent));
}
