//! All records that a command affects are on two disks before it is acknowledged, including those that it leaves
//! unchanged.

use std::collections::BTreeSet;

use crate::harness::{SERVICE, addr, core, fact, id, now, profile, records};
use membership::fact::FactKey;
use membership::message::Message;
use membership::record::Kind;
use serde_json::json;
use shoal_core::{Effect, Input, Node, Settings};
use shoal_model::io::CommandId;
use shoal_model::io::command::Command;
use shoal_model::spec::registry_auth::AuthChange;

/// Returns a core with one live peer.
fn with_a_peer() -> Node {
    let (mut node, _) = core(0, 1, records(2, 1), &Settings::lan(), 0);
    let facts = Message::Facts(vec![fact(1, FactKey::Profile, &profile(1))]);
    node.handle(now(1), Input::Connected { peer: id(1), addr: addr(1) });
    node.handle(now(2), Input::Message { from: id(1), message: facts });
    node
}

/// Runs a command up to the local write, and returns the record kinds that the peer is asked to confirm.
fn confirms(node: &mut Node, command: Command) -> BTreeSet<Kind> {
    let mut effects = node.handle(now(3), Input::Command { id: CommandId(1), command });
    let written = effects.iter().find_map(|effect| match effect {
        Effect::Persist { id, .. } => Some(*id),
        _ => None,
    });
    if let Some(id) = written {
        effects.extend(node.handle(now(4), Input::Persisted { id, result: Ok(()) }));
    }
    let replied = |effect: &Effect| matches!(effect, Effect::Reply { .. });
    assert!(!effects.iter().any(replied), "replied before a peer confirmed: {effects:?}");
    let sent = effects.into_iter().filter_map(|effect| match effect {
        Effect::Send { message: Message::Records { records, confirm: true }, .. } => Some(records),
        _ => None,
    });
    sent.flatten().map(|record| record.key.kind).collect()
}

/// Regression test for seed 3807142444: a service was created while no other node was alive. A no-op update was then
/// acknowledged while another member was alive and the service was on only one disk.
#[test]
fn update_replicates_unchanged_records() {
    let mut node = with_a_peer();
    let view = node.service(SERVICE).expect("the service is stored");
    let (spec, version, auth) = ((*view.spec).clone(), view.version, AuthChange::Keep);
    let command = Command::UpdateService { id: SERVICE, version, spec, auth };
    assert_eq!(confirms(&mut node, command), BTreeSet::from([Kind::Service, Kind::Rollout]));
}

#[test]
fn repeated_cluster_update_is_confirmed_again() {
    let mut node = with_a_peer();
    for _ in 0..2 {
        let spec = json!({ "Name": "default" });
        let command = Command::UpdateCluster { version: node.cluster_spec().0, spec };
        assert_eq!(confirms(&mut node, command), BTreeSet::from([Kind::Cluster]));
    }
}
