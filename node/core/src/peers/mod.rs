//! Communication with peers: probes, facts, records and the initial sync.
//!
//! Updates are pushed immediately. In a small cluster they go to every member. In a larger one they go to a few
//! members, which forward only updates that are new to them (an epidemic broadcast that stops on the second receipt).
//! Anti-entropy repairs missed pushes later: chitchat for facts, and a comparison of root digests for records.
//!
//! Up to 17 nodes count as a small cluster. Beyond that, an update goes to four peers, and an edge report to eight. One
//! of them is the sender's successor by node id, so a push without losses reaches every member.

mod clocks;
mod endpoints;
mod impostor;
mod initial_sync;
mod joining;
mod paths;
pub(crate) mod pods;
mod probing;
pub(crate) mod publish;
mod restricted;
pub(crate) mod state;
mod subnets;
mod watching;

use std::collections::BTreeMap;

use membership::fact::{FactKey, SignedFact};
use membership::id::{Incarnation, NodeId};
use membership::member::MemberState;
use membership::message::Message;
use membership::record::Record;
use membership::sync;
use membership::time::{ClockState, Now};
use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};
use shoal_model::io::Effect;

use crate::env::Env;
use crate::peers::probing::probe_action;
use crate::peers::restricted::{push_across_pools, request_missed_facts};
use crate::peers::state::Peers;
use crate::view::View;
use crate::view::facts::checksums;
use crate::view::members::MemberEntry;

/// With up to this many peers, updates are sent directly to all of them and are not forwarded.
const MAX_DIRECT_PEERS: usize = 16;
/// In larger clusters, the number of members that each update is sent or forwarded to.
const FANOUT: usize = 4;
/// The fanout of edge reports on a healthy node. A failure breaks the ring of successors, and a member that the other
/// pushes miss would learn of the verdict only by gossip.
const REPORT_FANOUT: usize = 8;
/// The number of peers that a node syncs with after a stall.
const RESYNC_PEERS: usize = 3;
/// Upper bound on the random step by which a new incarnation exceeds that of another process with this node's key.
const MAX_RAISE_STEP: u64 = 1_000;
/// In larger clusters, the number of peers asked for all their facts during the initial sync. One response is enough,
/// and asking all peers would overload the cluster when many nodes start together.
const INITIAL_SYNC_PEERS: usize = 5;
/// Maximum number of facts per message.
const FACTS_PER_MESSAGE: usize = 64;

/// Whether a peer's profile is known to describe the process at the other end of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Connection {
    /// The peer may have restarted since it published its profile.
    New,
    Established,
}

impl Peers {
    /// Requests the facts that a peer has and this node lacks. In a larger cluster only a node in its initial sync does
    /// so. Other nodes catch up by gossip, which starts with each connection.
    pub(crate) fn request_facts(&mut self, env: &mut Env, peer: NodeId, connection: Connection) {
        // A host in a pool is restricted: it is sent only part of the cluster's state, and takes no part in gossip.
        let is_gossiped = env.view.own_pool().is_none() && env.view.pool_of(peer).is_none();
        if is_gossiped
            && forwards_updates(&env.view)
            && !self.initial_sync.try_request(INITIAL_SYNC_PEERS)
        {
            return;
        }
        self.send_fact_request(env, peer, connection);
    }

    /// Asks a known peer for the facts that differ by checksum, and any other for all of them.
    fn send_fact_request(&self, env: &mut Env, peer: NodeId, connection: Connection) {
        let is_known = connection == Connection::Established;
        let request = if is_known && env.view.members().profile(peer).is_some() {
            Message::Resync(
                checksums(self.facts_shared_with(&env.view, peer)).into_iter().collect(),
            )
        } else {
            Message::Hello { want_facts: true }
        };
        env.send(peer, request);
    }

    /// The facts that both this node and the peer should have.
    fn facts_shared_with<'a>(
        &'a self,
        view: &'a View,
        peer: NodeId,
    ) -> impl Iterator<Item = &'a SignedFact> {
        let is_restricted = view.own_pool().is_none() && view.pool_of(peer).is_some();
        let own = self.facts.all().filter(move |fact| view.may_send_fact(peer, fact));
        let visible = is_restricted.then(|| view.facts_for(peer));
        let all = (!is_restricted)
            .then(|| view.facts().all().filter(|fact| !view.is_foreign(fact.owner)));
        own.chain(visible.into_iter().flatten()).chain(all.into_iter().flatten())
    }

    /// Sends a peer the facts of all members, except those for which it has the same checksum as this node.
    fn send_facts(&self, env: &mut Env, to: NodeId, theirs: &BTreeMap<NodeId, u64>) {
        let ours = checksums(self.facts_shared_with(&env.view, to));
        // Include the peer's own facts: if it was restored from an old disk, it may not know that it published them.
        let differs = |fact: &&SignedFact| ours.get(&fact.owner) != theirs.get(&fact.owner);
        let facts = self.facts_shared_with(&env.view, to).filter(differs);
        let facts: Vec<SignedFact> = facts.cloned().collect();
        let count = u32::try_from(facts.len()).unwrap_or(u32::MAX);
        for part in facts.chunks(FACTS_PER_MESSAGE) {
            env.send(to, Message::Facts(part.to_vec()));
        }
        env.send(to, Message::Welcome { facts: count });
    }

    /// Restarts the initial sync with a few connected peers, for example after a freeze.
    pub(crate) fn resync_with_peers(&mut self, env: &mut Env, now: Now) {
        self.initial_sync.restart(now.at, env.settings.initial_sync_timeout);
        let mut peers: Vec<NodeId> = self.connected.iter().copied().collect();
        peers.shuffle(&mut env.rng);
        peers.sort_by_key(|peer| env.view.members().state(*peer) != Some(MemberState::Alive));
        for peer in peers.into_iter().take(RESYNC_PEERS) {
            self.start_peer_sync(env, peer, Connection::Established);
        }
    }

    /// Runs one round of anti-entropy: compares records and clocks with a random connected peer.
    pub(crate) fn start_sync(&mut self, env: &mut Env, now: Now) {
        self.compare_facts_as_restricted(env);
        let peer = self.connected.iter().copied().choose(&mut env.rng);
        if let Some(peer) = peer {
            request_records(env, peer);
            self.send_time(env, peer, true, now);
            send_newer_incarnations(env, peer);
        }
    }

    /// Selects the members to push an update to.
    pub(crate) fn push_targets(&self, env: &mut Env, except: Option<NodeId>) -> Vec<NodeId> {
        self.sample_targets(env, except, FANOUT)
    }

    /// Returns all live members in a small cluster, and otherwise up to `fanout` of them. `except` is never among them.
    fn sample_targets(&self, env: &mut Env, except: Option<NodeId>, fanout: usize) -> Vec<NodeId> {
        let (me, members) = (env.me, env.view.members());
        let is_target = |id: &NodeId| {
            *id != me && Some(*id) != except && members.get(*id).is_some_and(MemberEntry::is_member)
        };
        // A message to an unconnected member would arrive late, and hasten a dial that its load may have timed out.
        let mut candidates = Vec::from_iter(self.connected.iter().copied());
        // Every member forwards every update, so a well-connected one looks up only a few of the others.
        let connected =
            candidates.iter().copied().filter(is_target).take(MAX_DIRECT_PEERS + 1).count();
        if connected <= MAX_DIRECT_PEERS {
            let live = members
                .iter()
                .filter(|(id, member)| member.state.holds_claims() || self.connected.contains(id));
            let live = Vec::from_iter(live.map(|(id, _)| id).filter(is_target));
            if live.len() <= MAX_DIRECT_PEERS {
                return live;
            }
            if connected < fanout {
                candidates = live;
            }
        }
        // Random targets alone miss 1.5% of the members. The successors form a ring, which includes every member.
        let (before, after) = candidates.split_at(candidates.partition_point(|id| *id < me));
        let mut targets = Vec::from_iter(after.iter().chain(before).copied().find(is_target));
        while targets.len() < fanout && !candidates.is_empty() {
            let id = candidates.swap_remove(env.rng.random_range(0..candidates.len()));
            if is_target(&id) && !targets.contains(&id) {
                targets.push(id);
            }
        }
        targets
    }

    /// Publishes this node's facts to chitchat and pushes them to peers immediately.
    pub(crate) fn push_facts(&self, env: &mut Env, facts: Vec<SignedFact>) {
        self.push_facts_after(env, Vec::new(), facts);
    }

    /// Like [`Self::push_facts`], with other members' facts ahead of this node's in the same message.
    fn push_facts_after(&self, env: &mut Env, relayed: Vec<SignedFact>, facts: Vec<SignedFact>) {
        if facts.is_empty() {
            return;
        }
        for fact in &facts {
            env.out.push(Effect::Publish(fact.clone()));
        }
        if env.view.is_shared_in_simulation() {
            // The owner of a shared view distributes the facts.
            return;
        }
        // This reaches all peers of a restricted host, so such a host needs no broadcast after it.
        push_across_pools(env, &facts);
        if env.view.own_pool().is_some() {
            return;
        }
        let facts: Vec<_> =
            relayed.into_iter().chain(facts).map(|fact| (fact.owner, fact)).collect();
        self.spread_facts(env, &facts);
    }

    /// Forwards the new facts of a batch of inputs together, so a node that falls behind sends fewer messages.
    pub(crate) fn forward_facts(&mut self, env: &mut Env) {
        let facts = std::mem::take(&mut self.to_forward);
        self.spread_facts(env, &facts);
    }

    /// Pushes facts to peers. Each comes with the node that it was received from, which does not get it back.
    fn spread_facts(&self, env: &mut Env, facts: &[(NodeId, SignedFact)]) {
        let Some((first_sender, _)) = facts.first() else { return };
        // Probe results (edges) decide failovers, so they go to more peers, unless this node is overloaded itself.
        let is_urgent = facts.iter().any(|(_, fact)| fact.key == FactKey::Edges)
            && self.health_score(env.handled) == 0;
        let fanout = if is_urgent { REPORT_FANOUT } else { FANOUT };
        let only_sender = Some(*first_sender).filter(|id| facts.iter().all(|(from, _)| from == id));
        for peer in self.sample_targets(env, only_sender, fanout) {
            for part in facts.chunks(FACTS_PER_MESSAGE) {
                let part = part.iter().filter(|(from, _)| *from != peer).map(|(_, fact)| fact);
                let part: Vec<SignedFact> = part.cloned().collect();
                if !part.is_empty() {
                    env.send(peer, Message::Facts(part));
                }
            }
        }
    }

    /// Pushes records to peers other than `except`. With `confirm`, each peer replies once it has stored them.
    pub(crate) fn push_records(
        &self,
        env: &mut Env,
        records: &[Record],
        confirm: bool,
        except: Option<NodeId>,
    ) {
        for peer in self.push_targets(env, except) {
            env.send(peer, Message::Records { records: records.to_vec(), confirm });
        }
    }

    /// Handles a verified fact from chitchat (`from` is `None`) or pushed by a peer. Returns whether the fact is new.
    pub(crate) fn on_fact(
        &mut self,
        env: &mut Env,
        fact: SignedFact,
        from: Option<NodeId>,
        now: Now,
    ) -> bool {
        if env.view.is_forgotten(&fact.key) || !env.view.accepts_fact(from, &fact) {
            return false;
        }
        if fact.owner == env.me {
            // Not from this process, so it comes from an earlier run or a clone.
            self.on_own_fact(env, &fact, now);
            return true;
        }
        if !env.view.keep_if_newer(&fact) {
            return false;
        }
        // A restricted host forwards nothing, and its own facts are not forwarded: it sends them to each peer itself.
        let is_relayed = env.view.own_pool().is_none() && !env.view.is_foreign(fact.owner);
        if let Some(from) = from
            && is_relayed
            && forwards_updates(&env.view)
        {
            self.to_forward.push((from, fact.clone()));
        }
        if let Err(error) = env.view.apply_fact(&fact, now) {
            let text = format!(
                "a fact of node {} under {:?} cannot be decoded: {error}; its previous value stays in effect",
                fact.owner, fact.key
            );
            env.warn(text);
        }
        if fact.key == FactKey::Profile {
            self.has_met_previous_release |= env
                .view
                .members()
                .get(fact.owner)
                .is_some_and(crate::previous::may_run_previous_release);
        }
        if fact.key == FactKey::Edges && !forwards_updates(&env.view) {
            send_newer_incarnations(env, fact.owner);
        }
        true
    }

    /// Handles a fact with this node's signature. One that this process cannot have published reveals a clone or a
    /// forgotten earlier run.
    fn on_own_fact(&mut self, env: &mut Env, fact: &SignedFact, now: Now) {
        // This node may have no record of the slots and epochs that it claimed in an earlier run.
        env.view.remember_epochs(fact);
        if !self.facts.may_have_published(fact) {
            self.impostor.observe(fact.incarnation, env.rng.random(), now.at);
        }
    }

    /// Raises the incarnation if another process uses this node's key, unless a raise is already in progress.
    pub(crate) fn supersede_impostor(&mut self, env: &mut Env, now: Now) {
        if self.raising {
            return;
        }
        let Some(observed) = self.impostor.take_due(now.at) else { return };
        let own = self.facts.incarnation();
        if observed < own {
            // The incarnation has since been raised for another reason.
            return;
        }
        let text = format!(
            "another host uses this node's identity (incarnation {} there, {} here): was this machine cloned? Stop shoal on the copy, move its data directory aside and start it again",
            observed.0, own.0,
        );
        env.warn(text);
        // Both processes may raise at the same moment. A random step makes a tie unlikely.
        let step = env.rng.random_range(0..MAX_RAISE_STEP);
        self.raise_incarnation(env, Incarnation(observed.0.saturating_add(step)));
    }

    /// Handles probe, fact, clock and sync messages. Returns whether the message may need work beyond the reply sent
    /// here.
    pub(crate) fn on_message(
        &mut self,
        env: &mut Env,
        from: NodeId,
        message: Message,
        now: Now,
    ) -> bool {
        match message {
            Message::Ping { seq } => {
                env.send(from, Message::Ack { seq });
                return false;
            }
            Message::Ack { seq } => {
                if let Some(action) =
                    self.detector.on_ack(env.view.aggregator_mut(), from, seq, now.at)
                {
                    probe_action(env, action);
                }
                return self.detector.needs_tick();
            }
            Message::PingFor { seq, target } => {
                if let Some(action) =
                    self.detector.on_ping_for(env.view.aggregator(), from, seq, target, now.at)
                    && self.may_probe_for_others(&env.view, target)
                {
                    probe_action(env, action);
                }
                return self.detector.needs_tick();
            }
            Message::IndirectAck { seq, target } => {
                self.detector.note_helper(from, target);
                self.detector.on_indirect_ack(env.view.aggregator_mut(), target, seq, now.at);
                return self.detector.needs_tick();
            }
            Message::Sync(step) => {
                for message in sync::answer(env.view.registers(), &step) {
                    env.send(from, message);
                }
                return false;
            }
            Message::Facts(facts) => {
                let count = u32::try_from(facts.len()).unwrap_or(u32::MAX);
                let mut changed = self.in_initial_sync();
                for fact in facts {
                    changed |= self.on_fact(env, fact, Some(from), now);
                }
                self.initial_sync.on_facts(from, count);
                return changed;
            }
            Message::Hello { want_facts: false } => {}
            Message::Hello { want_facts: true } => self.send_facts(env, from, &BTreeMap::new()),
            Message::Resync(theirs) => {
                let theirs = theirs.into_iter().collect();
                self.send_facts(env, from, &theirs);
                request_missed_facts(env, from, &theirs);
            }
            Message::Watch { target } => {
                return self.silence.on_alert(&self.detector, target, now.at);
            }
            Message::Silent { target, is_silent } => {
                self.silence.on_report(env.view.aggregator(), from, target, is_silent, now.at);
            }
            Message::Welcome { facts } => {
                self.initial_sync.on_announced(from, facts);
                // The peer's profile was among the facts, so it can now be sent the time.
                self.send_time(env, from, true, now);
            }
            Message::Time { wall, asks } => {
                self.on_time(env, from, (wall, ClockState::default()), asks, now)
            }
            Message::Clock { wall, state, asks } => {
                self.on_time(env, from, (wall, state), asks, now)
            }
            // Handled by higher-level modules.
            Message::Records { .. }
            | Message::Stored(_)
            | Message::Load(_)
            | Message::Activity(_)
            | Message::InUse(_)
            | Message::OpenRequests(_)
            | Message::Canary(_)
            | Message::HostLoad(_)
            | Message::Leaving
            | Message::Restarting
            | Message::FetchImages { .. }
            | Message::ImageStatus { .. }
            | Message::RequestTurn { .. }
            | Message::GrantTurn { .. }
            | Message::ListVoters
            | Message::Voters(_)
            | Message::Extend { .. }
            | Message::Borrow { .. }
            | Message::LentBy { .. }
            | Message::Lent { .. } => return false,
        }
        true
    }

    /// Requests a peer's facts and starts a record sync with it.
    pub(crate) fn start_peer_sync(&mut self, env: &mut Env, peer: NodeId, connection: Connection) {
        self.request_facts(env, peer, connection);
        request_records(env, peer);
    }
}

/// Starts a record sync by sending the root, a digest of all records. Equal roots mean that nothing is missing.
fn request_records(env: &mut Env, peer: NodeId) {
    let root = sync::start(env.view.registers());
    env.send(peer, Message::Sync(root));
}

/// Whether the cluster is too large for an update to be sent directly to every member.
pub(crate) fn forwards_updates(view: &View) -> bool {
    view.members().count() > MAX_DIRECT_PEERS + 1
}

/// Sends an observer the latest fact of each member that it reports down under an old incarnation. If a member dies
/// soon after raising its incarnation, only some nodes learn of the raise, and the member cannot repeat it. Its
/// observers would then accuse different incarnations forever and never agree. In small clusters every node that
/// knows the newer incarnation sends it; in larger ones, the next node that syncs records with the observer does.
fn send_newer_incarnations(env: &mut Env, accuser: NodeId) {
    let accused = env.view.aggregator().stale_accusations(accuser);
    let facts: Vec<SignedFact> =
        accused.filter_map(|id| env.view.facts().latest(id).cloned()).collect();
    for part in facts.chunks(FACTS_PER_MESSAGE) {
        env.send(accuser, Message::Facts(part.to_vec()));
    }
}
