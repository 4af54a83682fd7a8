//! Single cores that receive events in rare orders, or none for a long time. Simulator scripts cannot produce these
//! orders.

use std::collections::BTreeMap;

use crate::harness::{self, addr, container, health, id, now, profile, ready, records};
use crate::single_node::SingleNode;
use membership::detector::{Edge, EdgeReport, EdgeState};
use membership::fact::{FactKey, SignedFact};
use membership::id::{Incarnation, TaskId};
use membership::member::{Health, MemberState};
use membership::message::Message;
use membership::wire::Versioned;
use shoal_core::{Effect, Input, Settings};
use shoal_model::io::runtime::{ContainerState, ObservedContainer};
use shoal_model::slot::{ClaimPart, Epoch, Slot};

fn fact<T: Versioned>(incarnation: u64, seq: u64, key: FactKey, value: &T) -> SignedFact {
    SignedFact { incarnation: Incarnation(incarnation), ..harness::fact(seq, key, value) }
}

fn claims(epoch: u64) -> ClaimPart {
    ready(Slot::Index(1), Epoch(epoch))
}

const CLAIMS: FactKey = FactKey::Claims { service: harness::SERVICE, part: 0 };

/// Returns a node whose only peer runs the single replica, and has claimed it in its first incarnation.
fn with_peer_running_the_replica() -> SingleNode {
    let mut single = SingleNode::new(2);
    single.feed(Input::Connected { peer: id(1), addr: addr(1) });
    let facts = vec![
        fact(1, 1, FactKey::Profile, &profile(1)),
        fact(1, 2, FactKey::Health, &health(single.node.root())),
        fact(1, 3, CLAIMS, &claims(5)),
    ];
    single.feed(Input::Message { from: id(1), message: Message::Facts(facts) });
    single.feed(Input::Message { from: id(1), message: Message::Welcome { facts: 3 } });
    single.advance(10_000);
    assert!(!single.node.is_syncing());
    assert_eq!(single.starts.len(), 0, "the peer runs the replica");
    single
}

/// Regression test: a restarted member's small health fact overtook its claims, and its old claims were dropped
/// immediately. It briefly appeared to run nothing, so its replicas were taken over.
#[test]
fn claims_of_a_restarted_member_are_kept_for_a_grace_period() {
    let mut single = with_peer_running_the_replica();
    let settled = fact(2, 1, FactKey::Health, &health(single.node.root()));
    single.feed(Input::Message { from: id(1), message: Message::Facts(vec![settled]) });
    single.advance(3_000);
    assert_eq!(single.starts.len(), 0, "its claims are in flight");
    let late = fact(2, 2, CLAIMS, &claims(5));
    single.feed(Input::Message { from: id(1), message: Message::Facts(vec![late]) });
    single.advance(30_000);
    assert_eq!(single.starts.len(), 0, "its claims have arrived");
}

#[test]
fn claims_that_are_not_republished_expire() {
    let mut single = with_peer_running_the_replica();
    let settled = fact(2, 1, FactKey::Health, &health(single.node.root()));
    single.feed(Input::Message { from: id(1), message: Message::Facts(vec![settled]) });
    single.advance(15_000);
    assert_eq!(single.starts.len(), 1, "the peer no longer claims the replica");
}

/// Regression test for seed 4291: a claim from a member's earlier incarnation was relayed after the member had finished
/// syncing in a new one. The stale claim was accepted and never withdrawn.
#[test]
fn late_claims_from_an_earlier_incarnation_are_ignored() {
    let mut single = SingleNode::new(2);
    single.feed(Input::Connected { peer: id(1), addr: addr(1) });
    let facts = vec![
        fact(2, 1, FactKey::Profile, &profile(1)),
        fact(2, 2, FactKey::Health, &health(single.node.root())),
    ];
    single.feed(Input::Message { from: id(1), message: Message::Facts(facts) });
    single.feed(Input::Message { from: id(1), message: Message::Welcome { facts: 2 } });
    single.advance(10_000);
    single.feed(Input::Fact(fact(1, 3, CLAIMS, &claims(5))));
    single.advance(10_000);
    let theirs = single.node.tasks().into_iter().filter(|task| task.node == Some(id(1)));
    assert_eq!(theirs.count(), 0);
}

/// Regression test for seed 4340: when a down member returned, its claims from minutes earlier counted immediately.
/// This node stopped its ready task in favour of a better one that no longer existed.
#[test]
fn stale_claim_of_a_returning_member_stops_no_ready_task() {
    let mut single =
        SingleNode::with(records(2, 1), vec![container(1, Epoch(3), TaskId(9))], false);
    for fact in [
        fact(1, 1, FactKey::Profile, &profile(1)),
        fact(1, 2, FactKey::Health, &health(single.node.root())),
        fact(1, 3, CLAIMS, &claims(9)),
    ] {
        single.feed(Input::Fact(fact));
    }
    let state = |single: &SingleNode| {
        let members = single.node.members();
        members.into_iter().find(|member| member.id == id(1)).map(|member| member.state)
    };
    single.advance(60_000);
    assert_eq!((state(&single), single.stops.len()), (Some(MemberState::Down), 0));
    single.answered = true;
    let back = single.at + 60_000;
    while state(&single) == Some(MemberState::Down) && single.at < back {
        single.advance(50);
    }
    assert_eq!((state(&single), single.stops.len()), (Some(MemberState::Alive), 0));
    single.advance(1_000);
    let gone = SignedFact { value: None, ..fact(1, 4, CLAIMS, &claims(9)) };
    single.feed(Input::Message { from: id(1), message: Message::Facts(vec![gone]) });
    single.advance(30_000);
    assert_eq!(
        (single.stops.len(), single.starts.len()),
        (0, 0),
        "this node keeps the slot that the peer released"
    );
}

/// Regression test: a node with no peers to probe sleeps for seconds. It mistook each sleep for a process freeze, and
/// suspended failover and resynced indefinitely.
#[test]
fn long_sleep_of_a_lone_node_is_not_a_freeze() {
    let mut single = SingleNode::new(1);
    single.advance(10_000);
    assert!(!single.node.is_syncing());
    let mut longest = 0;
    for _ in 0..100 {
        let before = single.at;
        single.at = single.node.next_wake().0;
        longest = longest.max(single.at - before);
        single.feed(Input::Tick);
        assert!(!single.node.is_syncing(), "after a sleep of {} ms", single.at - before);
    }
    let freeze = Settings::lan().timing.freeze.0;
    assert!(longest >= freeze, "it never slept longer than {longest} ms: the test is vacuous");
    assert_eq!(single.warnings, Vec::<String>::new());
    // A tick that really is late does count as a freeze.
    single.at = single.node.next_wake().0 + freeze;
    single.feed(Input::Tick);
    assert!(
        single.warnings.iter().any(|text| text.contains("was frozen")),
        "{:?}",
        single.warnings
    );
}

/// Regression test: all daemons were killed while a replica that had lost its slot was stopping. After the restart its
/// node synced with one peer that had also just started, and reran the slot before the third node had announced its
/// claim.
#[test]
fn exited_task_is_not_restarted_until_all_peers_have_announced_claims() {
    let state = ContainerState::Exited { code: 137, out_of_memory: false };
    let ended = ObservedContainer { state, ..container(1, Epoch(3), TaskId(9)) };
    let mut single = SingleNode::with(records(3, 1), vec![ended], true);
    let settling = Health { settling: true, ..health(single.node.root()) };
    for peer in [1, 2] {
        single.feed(Input::Connected { peer: id(peer), addr: addr(peer) });
        let facts = vec![
            SignedFact { owner: id(peer), ..fact(1, 1, FactKey::Profile, &profile(peer)) },
            SignedFact { owner: id(peer), ..fact(1, 2, FactKey::Health, &settling) },
        ];
        single.feed(Input::Message { from: id(peer), message: Message::Facts(facts) });
    }
    single.feed(Input::Message { from: id(1), message: Message::Welcome { facts: 2 } });
    single.advance(3_000);
    assert!(!single.node.is_syncing());
    assert_eq!(single.starts.len(), 0, "no peer has announced its claims");

    let settled = health(single.node.root());
    for peer in [1, 2] {
        let mut facts =
            vec![SignedFact { owner: id(peer), ..fact(1, 4, FactKey::Health, &settled) }];
        if peer == 2 {
            facts.push(SignedFact { owner: id(peer), ..fact(1, 3, CLAIMS, &claims(5)) });
        }
        single.feed(Input::Message { from: id(peer), message: Message::Facts(facts) });
    }
    single.advance(20_000);
    assert_eq!(single.starts.len(), 0, "the third node claims the slot");
}

/// The same situation without peers: the exited task is restarted.
#[test]
fn exited_task_is_restarted_if_no_peer_claims_it() {
    let state = ContainerState::Exited { code: 137, out_of_memory: false };
    let ended = ObservedContainer { state, ..container(1, Epoch(3), TaskId(9)) };
    let mut single = SingleNode::with(records(1, 1), vec![ended], true);
    single.advance(20_000);
    assert_eq!(single.starts.len(), 1);
}

/// Regression test for seed 310166: a member died before all nodes knew its new incarnation. Its observers reported
/// different incarnations as down, and never agreed on a verdict.
#[test]
fn observer_of_an_old_incarnation_is_sent_the_new_one() {
    let mut single = SingleNode::new(3);
    single.feed(Input::Connected { peer: id(1), addr: addr(1) });
    let young = SignedFact { owner: id(2), ..fact(7, 1, FactKey::Profile, &profile(2)) };
    single.feed(Input::Message { from: id(2), message: Message::Facts(vec![young.clone()]) });
    let accuses = |seq, incarnation| {
        let edge = Edge { incarnation: Incarnation(incarnation), state: EdgeState::Down };
        let report = EdgeReport { edges: BTreeMap::from([(id(2), edge)]) };
        let facts = Message::Facts(vec![fact(1, seq, FactKey::Edges, &report)]);
        Input::Message { from: id(1), message: facts }
    };
    let sent_facts = |effects: Vec<Effect>| -> Vec<SignedFact> {
        let to_accuser = |effect| match effect {
            Effect::Send { to, message: Message::Facts(facts) } if to == id(1) => Some(facts),
            _ => None,
        };
        let facts = effects.into_iter().filter_map(to_accuser).flatten();
        facts.filter(|fact| fact.owner == id(2)).collect()
    };
    let at = now(single.at);
    assert_eq!(sent_facts(single.node.handle(at, accuses(1, 6))), [young]);
    assert_eq!(sent_facts(single.node.handle(at, accuses(2, 7))), [], "the observer is up to date");
}

#[test]
fn answering_pings_has_no_side_effects() {
    let (mut idle, mut pinged) = (with_peer_running_the_replica(), with_peer_running_the_replica());
    for seq in 0..2_000 {
        idle.advance(10);
        pinged.advance(10);
        let ping = Input::Message { from: id(1), message: Message::Ping { seq } };
        let effects = pinged.node.handle(now(pinged.at), ping);
        let answered = matches!(effects[..], [Effect::Send { message: Message::Ack { .. }, .. }]);
        assert!(answered, "{effects:?}");
        assert_eq!(pinged.node.next_wake(), idle.node.next_wake());
    }
}

#[test]
fn batched_inputs_give_the_same_result_as_single_inputs() {
    let after = |together: bool| {
        let mut single = SingleNode::new(2);
        let facts = [
            fact(1, 1, FactKey::Profile, &profile(1)),
            fact(1, 2, FactKey::Health, &health(single.node.root())),
            fact(1, 3, CLAIMS, &claims(5)),
        ];
        let to_input = |fact| Input::Message { from: id(1), message: Message::Facts(vec![fact]) };
        let connected = Input::Connected { peer: id(1), addr: addr(1) };
        let inputs = [connected].into_iter().chain(facts.map(to_input));
        if together {
            let effects = single.node.handle_all(now(single.at), inputs);
            single.run_effects(effects);
        } else {
            inputs.for_each(|input| single.feed(input));
        }
        single.advance(20_000);
        (single.starts.len(), format!("{:?}{:?}", single.node.members(), single.node.tasks()))
    };
    let (starts, seen) = after(true);
    assert_eq!((starts, seen), after(false));
    assert_eq!(starts, 0);
}
