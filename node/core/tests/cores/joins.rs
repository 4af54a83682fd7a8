//! The work that a join causes in a larger cluster.

use std::collections::BTreeSet;

use membership::fact::{FactKey, SignedFact};
use membership::message::Message;
use shoal_core::{Effect, Input};

use crate::harness::{addr, fact, id, now, profile, records};
use crate::single_node::SingleNode;

const MEMBERS: usize = 40;

fn connection(host: usize) -> Input {
    Input::Connected { peer: id(host), addr: addr(host) }
}

fn pushed_profile(host: usize) -> Input {
    let fact = SignedFact { owner: id(host), ..fact(1, FactKey::Profile, &profile(host)) };
    Input::Message { from: id(host), message: Message::Facts(vec![fact]) }
}

/// Returns a node that is connected to all members and has completed its initial sync.
fn connected_node(is_new: bool) -> SingleNode {
    let records = if is_new { Vec::new() } else { records(MEMBERS, 0) };
    let mut single = SingleNode::with(records, Vec::new(), true);
    for host in 1..MEMBERS {
        single.feed(connection(host));
        single.feed(pushed_profile(host));
    }
    single.feed(Input::Message { from: id(1), message: Message::Welcome { facts: 1 } });
    single
}

#[test]
fn a_member_syncs_after_a_reconnection_but_not_with_a_new_member() {
    let mut node = connected_node(false).node;
    let is_sync =
        |effect: &Effect| matches!(effect, Effect::Send { message: Message::Sync(_), .. });
    for expected in [0, 1] {
        let effects = node.handle(now(0), connection(MEMBERS));
        assert_eq!(effects.into_iter().filter(is_sync).count(), expected);
    }
}

#[test]
fn a_join_updates_the_peer_list_once_and_is_forwarded_to_four_members() {
    let mut node = connected_node(false).node;
    let (mut lists, mut targets) = (0, BTreeSet::new());
    for input in [connection(MEMBERS), pushed_profile(MEMBERS)] {
        for effect in node.handle(now(0), input) {
            match effect {
                Effect::Peers(_) => lists += 1,
                Effect::Send { to, message: Message::Facts(_) } => assert!(targets.insert(to)),
                _ => {}
            }
        }
    }
    assert_eq!((lists, targets.len()), (1, 4));
    assert!(targets.contains(&id(1)), "the successor is missing");
    assert!(!targets.contains(&id(MEMBERS)), "the sender gets its fact back");
}

#[test]
fn only_a_new_member_repeats_its_sync_and_only_a_few_times() {
    for (is_new, expected) in [(true, 6), (false, 0)] {
        let mut single = connected_node(is_new);
        single.advance(40_000);
        assert_eq!(single.resyncs, expected);
    }
}
