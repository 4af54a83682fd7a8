//! Tests of the dial schedule and the message queues.

use std::time::Duration;

use membership::paths::redial::{EAGER_BACKOFF, YIELD_DELAY};

use super::*;
use crate::peers::dial_limit::MAX_DIALS;

fn addr(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn peers(me: u128) -> PeerTable {
    PeerTable::new(NodeId(me), NetworkProfile::Lan)
}

const FAILED: DialError = DialError::ShuttingDown;

#[tokio::test(start_paused = true)]
async fn desired_peer_is_redialled_with_exponential_backoff() {
    let mut peers = peers(1);
    peers.set_desired(&BTreeMap::from([(NodeId(2), addr(2))]), Instant::now());
    let mut backoffs = Vec::new();
    for _ in 0..50 {
        let (due, _) = peers.take_due(Instant::now());
        assert_eq!(due, [DialTarget { node: NodeId(2), addr: addr(2) }]);
        assert!(peers.take_due(Instant::now()).0.is_empty(), "one dial at a time");
        peers.on_dial_finished(NodeId(2), Err(&FAILED), Instant::now());
        let (none, next) = peers.take_due(Instant::now());
        assert!(none.is_empty());
        let backoff = next.unwrap() - Instant::now();
        backoffs.push(backoff);
        tokio::time::advance(backoff).await;
    }
    assert!(backoffs[0] <= Duration::from_millis(250) && backoffs[1] >= Duration::from_millis(250));
    assert!(backoffs[49] >= Duration::from_millis(2500) && backoffs[49] <= Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn unreachable_peers_share_ten_dials_per_second() {
    let mut peers = peers(1);
    let all: BTreeMap<_, _> = (2..502).map(|n| (NodeId(n), addr(n as u16))).collect();
    peers.set_desired(&all, Instant::now());
    let mut in_last_minute = 0;
    for step in 0..2 * 60 * 20 {
        let now = Instant::now();
        let (due, _) = peers.take_due(now);
        assert!(due.len() <= MAX_DIALS);
        for target in due {
            peers.on_dial_finished(target.node, Err(&FAILED), now);
            in_last_minute += usize::from(step >= 60 * 20);
        }
        tokio::time::advance(Duration::from_millis(50)).await;
    }
    // Jitter shortens the backoff by a quarter on average.
    assert!((600..=1200).contains(&in_last_minute), "{in_last_minute}");
}

#[tokio::test(start_paused = true)]
async fn peers_with_waiting_messages_are_dialled_first() {
    let (mut peers, now) = (peers(1), Instant::now());
    peers.set_desired(&(2..100).map(|n| (NodeId(n), addr(n as u16))).collect(), now);
    for node in [70, 90, 90] {
        peers.send(NodeId(node), Bytes::from_static(b"x"), now);
    }
    let (due, next) = peers.take_due(now);
    assert_eq!(Vec::from_iter(due.iter().map(|target| target.node.0)), [90, 70, 2, 3]);
    assert_eq!(peers.take_due(next.unwrap()).0, [DialTarget { node: NodeId(4), addr: addr(4) }]);
}

#[tokio::test(start_paused = true)]
async fn message_expedites_dial_and_is_dropped_if_it_fails() {
    let mut peers = peers(1);
    let now = Instant::now();
    let frame = Bytes::from_static(b"x");
    assert!(matches!(peers.send(NodeId(2), frame.clone(), now), SendOutcome::Dropped));
    peers.set_desired(&BTreeMap::from([(NodeId(2), addr(2))]), now);
    peers.take_due(now);
    for queued in 0..MAX_QUEUED + 9 {
        let sent = peers.send(NodeId(2), frame.clone(), now);
        assert_eq!(matches!(sent, SendOutcome::Queued), queued < MAX_QUEUED);
    }
    assert_eq!(peers.on_dial_finished(NodeId(2), Err(&FAILED), now), MAX_QUEUED);
    for _ in 0..9 {
        peers.take_due(Instant::now());
        peers.on_dial_finished(NodeId(2), Err(&FAILED), Instant::now());
        tokio::time::advance(Duration::from_secs(6)).await;
    }
    peers.take_due(Instant::now());
    peers.on_dial_finished(NodeId(2), Err(&FAILED), Instant::now());
    assert!(matches!(peers.send(NodeId(2), frame.clone(), Instant::now()), SendOutcome::Dropped));
    let (_, next) = peers.take_due(Instant::now());
    assert!(next.unwrap() - Instant::now() <= EAGER_BACKOFF);
}

#[tokio::test(start_paused = true)]
async fn unknown_peers_are_pruned_and_removed_peers_are_not_dialled() {
    let mut peers = peers(5);
    let now = Instant::now();
    peers.set_desired(&BTreeMap::from([(NodeId(2), addr(2)), (NodeId(5), addr(1))]), now);
    assert!(peers.learn_address(NodeId(3), addr(3), now));
    assert!(
        !peers.learn_address(NodeId(3), addr(3), now)
            && !peers.learn_address(NodeId(5), addr(9), now)
    );
    assert_eq!(peers.node_at(addr(3)), Some(NodeId(3)));
    peers.set_desired(&BTreeMap::new(), now);
    assert_eq!((peers.addr_of(NodeId(2)), peers.addr_of(NodeId(3))), (None, Some(addr(3))));
    // The node with the greater id waits; the smaller one dials immediately.
    assert!(peers.take_due(now).0.is_empty());
    assert!(peers.learn_address(NodeId(9), addr(9), now));
    assert_eq!(peers.take_due(now).0, [DialTarget { node: NodeId(9), addr: addr(9) }]);
    peers.set_refused(BTreeSet::from([NodeId(3)]));
    tokio::time::advance(YIELD_DELAY).await;
    assert!(peers.take_due(Instant::now()).0.is_empty());
    tokio::time::advance(GRACE).await;
    peers.on_dial_finished(NodeId(9), Err(&FAILED), Instant::now());
    assert_eq!((peers.addr_of(NodeId(3)), peers.node_at(addr(9))), (None, None));
}

#[tokio::test(start_paused = true)]
async fn after_a_failure_the_other_known_addresses_are_tried() {
    let mut peers = peers(1);
    let now = Instant::now();
    peers.set_desired(&BTreeMap::from([(NodeId(2), addr(2))]), now);
    peers.learn_address(NodeId(2), addr(22), now);
    let mut tried = Vec::new();
    for _ in 0..3 {
        let (due, _) = peers.take_due(Instant::now());
        tried.push(due[0].addr);
        peers.on_dial_finished(NodeId(2), Err(&FAILED), Instant::now());
        tokio::time::advance(Duration::from_secs(6)).await;
    }
    assert_eq!(tried, [addr(2), addr(22), addr(2)]);
}
