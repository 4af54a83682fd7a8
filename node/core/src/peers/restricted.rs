//! The exchange of facts with restricted hosts, which take no part in gossip.
//!
//! Each node pushes its own facts directly. To repair lost pushes, a restricted host regularly sends its checksums to a few
//! peers. Each replies with the facts that the host lacks, and asks for the host's own facts if their checksum differs.

use std::collections::BTreeMap;

use membership::fact::SignedFact;
use membership::id::NodeId;
use membership::message::Message;
use rand::seq::IteratorRandom;
use shoal_model::io::{Effect, PoolPolicy};

use crate::env::Env;
use crate::peers::state::Peers;
use crate::peers::{Connection, FACTS_PER_MESSAGE, FANOUT};
use crate::view::facts::checksums;

impl Peers {
    /// Asks a few peers for missed facts, if this node is a restricted host. Only such a host belongs to a pool.
    pub(super) fn compare_facts_as_restricted(&mut self, env: &mut Env) {
        if env.view.own_pool().is_none() {
            return;
        }
        let pool = env.view.live_replicas(env.me).map(|(id, _)| id);
        for peer in self.connected.iter().copied().chain(pool).sample(&mut env.rng, FANOUT) {
            self.request_facts(env, peer, Connection::Established);
        }
    }
}

/// Pushes a member's facts to the restricted hosts, or a restricted host's facts to all its peers.
pub(super) fn push_across_pools(env: &mut Env, facts: &[SignedFact]) {
    if !env.view.has_pools() {
        return;
    }
    let is_restricted = env.view.own_pool().is_some();
    let peers = env.view.members().iter().filter(|(id, member)| {
        *id != env.me && member.belongs() && (is_restricted || member.pool.is_some())
    });
    for peer in peers.map(|(id, _)| id).collect::<Vec<_>>() {
        for part in facts.chunks(FACTS_PER_MESSAGE) {
            env.send(peer, Message::Facts(part.to_vec()));
        }
    }
}

/// Asks a restricted host for its facts if its checksum of them, in `theirs`, differs from this node's.
pub(super) fn request_missed_facts(env: &mut Env, from: NodeId, theirs: &BTreeMap<NodeId, u64>) {
    if env.view.pool_of(from).is_some()
        && checksums(env.view.facts().of(from)).get(&from) != theirs.get(&from)
    {
        env.send(from, Message::Hello { want_facts: true });
    }
}

/// Tells the driver which certificate each peer must present.
pub(super) fn emit_pool_policy(env: &mut Env) {
    if !env.view.has_pools() {
        return;
    }
    let members = env.view.members();
    let restricted = members.iter().filter(|(_, member)| member.pool.is_some());
    let recorded =
        members.iter().filter(|(_, member)| member.is_member() && member.admission.is_some());
    let policy = PoolPolicy {
        restricted: restricted.map(|(id, _)| id).collect(),
        members: recorded.map(|(id, _)| id).collect(),
    };
    env.out.push(Effect::Pools(policy));
}
