//! The syncs of a node that joins a larger cluster.
//!
//! A sync takes time linear in the number of members, so one on each new connection would make a join quadratic. Only a
//! node's first connections start one. A new member also misses pushes until the others are connected to it, above all
//! those of nodes that join at the same time. It therefore repeats its sync a few times, at doubling intervals.
//!
//! A node that has synced and has more than 16 connections starts no sync with a peer that it meets for the first time,
//! unless that peer was down or is restricted. The new member syncs six times in its first 16 s.

use membership::fact::FactKey;
use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::{Instant, Millis};
use rand::seq::IteratorRandom;

use crate::env::Env;
use crate::peers::state::Peers;
use crate::peers::{Connection, MAX_DIRECT_PEERS, forwards_updates, request_records};
use crate::view::View;

const FIRST_INTERVAL: Millis = Millis(250);
const LAST_INTERVAL: Millis = Millis(8_000);

/// The schedule of the syncs that follow a new member's initial sync.
#[derive(Debug, Default)]
pub(super) struct FollowUps {
    /// A new node may complete its initial sync before it knows any member. The schedule then starts when it does.
    is_pending: bool,
    due: Option<Instant>,
    interval: Millis,
}

impl FollowUps {
    fn after(interval: Millis, at: Instant) -> Self {
        let due = if interval <= LAST_INTERVAL { Some(at + interval) } else { None };
        Self { is_pending: false, due, interval }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.due
    }
}

impl Peers {
    /// Whether a new connection must start a sync. One that may end a partition always does. Call this before the view
    /// learns of the connection.
    pub(crate) fn needs_sync_with(&self, view: &View, peer: NodeId) -> bool {
        let may_have_diverged = view
            .members()
            .get(peer)
            .is_some_and(|member| member.seen_at.is_some() || member.state == MemberState::Down);
        // A restricted host takes no part in gossip, so only a direct sync gives it, or gets from it, missed facts.
        let is_restricted = view.own_pool().is_some() || view.pool_of(peer).is_some();
        may_have_diverged
            || is_restricted
            || self.in_initial_sync()
            || self.connected.len() <= MAX_DIRECT_PEERS
    }

    /// Schedules the follow-up syncs if this node is new.
    pub(crate) fn schedule_follow_ups(&mut self, env: &Env) {
        // A node is new until a record says that it has been admitted to the cluster.
        let is_new = env.view.members().get(env.me).is_some_and(|me| me.admission.is_none());
        self.follow_ups.is_pending |= is_new && !env.view.is_shared_in_simulation();
    }

    /// Pushes the facts that this node may have published before it had a peer. The members of a larger cluster do not
    /// ask for them. The edge report is left to gossip, because it would double the fanout.
    fn push_earlier_facts(&self, env: &mut Env) {
        if env.view.own_pool().is_none() {
            let own = self.facts.all().filter(|fact| fact.key != FactKey::Edges);
            let facts = Vec::from_iter(own.map(|fact| (fact.owner, fact.clone())));
            self.spread_facts(env, &facts);
        }
    }

    /// Syncs facts and records with one peer if that is due.
    pub(crate) fn follow_up(&mut self, env: &mut Env, at: Instant) {
        if self.follow_ups.is_pending && forwards_updates(&env.view) {
            self.follow_ups = FollowUps::after(FIRST_INTERVAL, at);
            self.push_earlier_facts(env);
        }
        if self.follow_ups.due.is_none_or(|due| at < due) {
            return;
        }
        self.follow_ups = FollowUps::after(self.follow_ups.interval * 2, at);
        let known = self.responsive().filter(|peer| env.view.members().profile(*peer).is_some());
        if let Some(peer) = known.choose(&mut env.rng) {
            self.send_fact_request(env, peer, Connection::Established);
            request_records(env, peer);
        }
    }
}
