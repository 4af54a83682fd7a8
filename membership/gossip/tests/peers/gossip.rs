//! Fact dissemination through chitchat over real QUIC connections.

use std::time::Duration;

use crate::support::{Node, setup};
use gossip::{GossipEvent, PublishError, Token};
use membership::fact::{FactKey, MAX_FACT_BYTES, SignedFact};
use membership::id::{Incarnation, NodeId, ServiceId};

async fn fact_of(node: &mut Node, owner: NodeId, key: FactKey) -> SignedFact {
    node.wait("a fact", |event| match event {
        GossipEvent::Fact(fact) if fact.owner == owner && fact.key == key => Some(fact),
        _ => None,
    })
    .await
}

#[tokio::test]
async fn three_nodes_share_facts_and_discover_each_other() {
    let token = Token::generate().unwrap();
    let a = setup(&token).start().await;
    // b and c know only a.
    let mut b = setup(&token).seed(&a).start().await;
    let mut c = setup(&token).seed(&a).start().await;
    let (b_id, c_id) = (b.id(), c.id());
    b.handle.publish(b.fact(1, 1, FactKey::Health, b"b is fine")).unwrap();
    let key = FactKey::Claims { service: ServiceId(7), part: 2 };
    c.handle.publish(c.fact(1, 1, key, &[0xa5; MAX_FACT_BYTES])).unwrap();

    let health = fact_of(&mut c, b_id, FactKey::Health).await;
    assert_eq!(health.value.as_deref(), Some(&b"b is fine"[..]));
    let claims = fact_of(&mut b, c_id, key).await;
    assert_eq!(claims.value.map(|value| value.len()), Some(MAX_FACT_BYTES));

    // Later values and withdrawals replace earlier ones.
    b.handle.publish(b.fact(1, 2, FactKey::Health, b"b is not fine")).unwrap();
    let health = fact_of(&mut c, b_id, FactKey::Health).await;
    assert_eq!((health.seq, health.value.as_deref()), (2, Some(&b"b is not fine"[..])));
    let withdrawn = SignedFact { value: None, ..b.fact(1, 3, FactKey::Health, b"") };
    b.handle.publish(withdrawn).unwrap();
    assert_eq!(fact_of(&mut c, b_id, FactKey::Health).await.value, None);

    // b and c discovered each other through gossip, so the mesh is complete.
    b.wait_until("b knows both", |handle| handle.stats().connections.len() == 2).await;
    c.wait_until("c knows both", |handle| handle.stats().connections.len() == 2).await;
    assert_eq!(b.handle.stats().gossip_members, 3);
    assert_eq!(b.handle.stats().drops.forged_facts, 0);
}

#[tokio::test]
async fn publish_rejects_oversized_and_foreign_facts() {
    let node = setup(&Token::generate().unwrap()).start().await;
    let large = node.fact(1, 1, FactKey::Health, &[0; MAX_FACT_BYTES + 1]);
    assert!(matches!(node.handle.publish(large), Err(PublishError::TooLarge { .. })));
    let mut foreign = node.fact(1, 1, FactKey::Health, b"");
    foreign.owner = NodeId(1);
    assert!(matches!(node.handle.publish(foreign), Err(PublishError::NotOurs { .. })));
    let good = node.handle.publish(node.fact(1, 1, FactKey::Health, b"x")).unwrap();
    assert_eq!(good.signature.len(), gossip::trust::signature::SIGNATURE_BYTES);
}

#[tokio::test]
async fn facts_of_a_later_run_replace_those_of_the_earlier_one() {
    let token = Token::generate().unwrap();
    let mut a = setup(&token).start().await;
    let b = setup(&token).seed(&a).start().await;
    let b_id = b.id();
    b.handle.publish(b.fact(1, 900, FactKey::Health, b"first run")).unwrap();
    assert_eq!(fact_of(&mut a, b_id, FactKey::Health).await.seq, 900);
    let dir = b.stop().await;
    let mut again = setup(&token).seed(&a);
    again.dir = dir;
    again.incarnation = 2;
    let b = again.start().await;
    b.handle.publish(b.fact(2, 1, FactKey::Health, b"second run")).unwrap();
    let fact = fact_of(&mut a, b_id, FactKey::Health).await;
    assert_eq!((fact.incarnation, fact.seq), (Incarnation(2), 1));
}

#[tokio::test]
async fn node_with_stale_incarnation_requests_a_new_one_and_recovers() {
    let token = Token::generate().unwrap();
    let mut a = setup(&token).start().await;
    let mut b = setup(&token).seed(&a);
    b.incarnation = 9;
    let b = b.start().await;
    let b_id = b.id();
    b.handle.publish(b.fact(9, 1, FactKey::Health, b"nine")).unwrap();
    fact_of(&mut a, b_id, FactKey::Health).await;
    let dir = b.stop().await;
    // Simulate restoring a stale copy of the data directory, which is at incarnation 3.
    let mut old = setup(&token).seed(&a);
    old.dir = dir;
    old.incarnation = 3;
    let mut b = old.start().await;
    let above = b
        .wait("an incarnation request", |event| match event {
            GossipEvent::IncarnationNeeded { above, .. } => Some(above),
            _ => None,
        })
        .await;
    assert_eq!(above, Incarnation(9));
    b.handle.publish(b.fact(10, 1, FactKey::Health, b"ten")).unwrap();
    // Still too low, so the request is repeated.
    b.handle.set_incarnation(Incarnation(4));
    b.wait("a second incarnation request", |event| match event {
        GossipEvent::IncarnationNeeded { above, .. } => Some(above),
        _ => None,
    })
    .await;
    b.handle.set_incarnation(Incarnation(10));
    let incarnation = b
        .wait("the chitchat restart", |event| match event {
            GossipEvent::Restarted { incarnation } => Some(incarnation),
            _ => None,
        })
        .await;
    assert_eq!(incarnation, Incarnation(10));
    let fact = fact_of(&mut a, b_id, FactKey::Health).await;
    assert_eq!(fact.value.as_deref(), Some(&b"ten"[..]));
    assert_eq!(b.handle.stats().chitchat_restarts, 1);
    b.handle.shutdown(Duration::from_secs(2)).await;
}
