//! Communication with peers: probes, facts, records and the initial sync.
//!
//! Updates are pushed immediately. In a small cluster they go to every member. In a larger one they go to a few
//! members, which forward only updates that are new to them (an epidemic broadcast that stops on the second receipt).
//! Anti-entropy repairs missed pushes later: chitchat for facts, and a comparison of root digests for records.

mod clocks;
mod endpoints;
mod impostor;
mod initial_sync;
mod probing;
mod publish;
pub(crate) mod state;

use std::collections::BTreeSet;

use membership::fact::{FactKey, SignedFact};
use membership::id::{Incarnation, NodeId};
use membership::message::Message;
use membership::record::Record;
use membership::sync;
use membership::time::Now;
use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};

use crate::io::{Effect, Notice};
use crate::node::Node;

/// With up to this many peers, updates are sent directly to all of them and are not forwarded.
const MAX_DIRECT_PEERS: usize = 16;
/// In larger clusters, the number of members that each update is sent or forwarded to.
const FANOUT: usize = 4;
/// Upper bound on the random step by which a new incarnation exceeds that of another process with this node's key.
const MAX_RAISE_STEP: u64 = 1_000;
/// In larger clusters, the number of peers asked for all their facts during the initial sync. One response is enough,
/// and asking all peers would overload the cluster when many nodes start together.
const INITIAL_SYNC_PEERS: usize = 5;
/// Maximum number of facts per message.
const FACTS_PER_MESSAGE: usize = 64;

impl Node {
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        self.out.push(Effect::Send { to, message });
    }

    /// Requests all facts from a peer. In a larger cluster only a node in its initial sync does so. Other nodes catch
    /// up by gossip, which starts with each connection.
    pub(crate) fn request_facts(&mut self, peer: NodeId) {
        if !self.forwards_updates() || self.peers.initial_sync.try_request(INITIAL_SYNC_PEERS) {
            self.send(peer, Message::Hello { want_facts: true });
        }
    }

    pub(crate) fn on_hello(&mut self, from: NodeId, want_facts: bool) {
        if !want_facts {
            return;
        }
        // Include the peer's own facts: if it was restored from an old disk, it may not know that it published them.
        let facts = self.peers.facts.all().chain(self.view.facts().all());
        let facts: Vec<SignedFact> =
            facts.filter(|fact| self.peer_supports(from, fact)).cloned().collect();
        let count = u32::try_from(facts.len()).unwrap_or(u32::MAX);
        for part in facts.chunks(FACTS_PER_MESSAGE) {
            self.send(from, Message::Facts(part.to_vec()));
        }
        self.send(from, Message::Welcome { facts: count });
    }

    /// Restarts the initial sync with the connected peers, for example after a freeze.
    pub(crate) fn resync_with_peers(&mut self, now: Now) {
        self.peers.initial_sync.restart(now.at, self.settings.initial_sync_timeout);
        let mut peers: Vec<NodeId> = self.peers.connected.iter().copied().collect();
        if self.forwards_updates() {
            peers.shuffle(&mut self.rng);
        }
        for peer in peers {
            self.start_peer_sync(peer);
        }
    }

    pub(crate) fn start_sync(&mut self, now: Now) {
        let peer = self.peers.connected.iter().copied().choose(&mut self.rng);
        if let Some(peer) = peer {
            let root = sync::start(self.view.registers());
            self.send(peer, Message::Sync(root));
            self.send_time(peer, true, now);
            self.send_newer_incarnations(peer);
        }
    }

    /// Selects the members to push an update to.
    pub(crate) fn push_targets(&mut self, except: Option<NodeId>) -> Vec<NodeId> {
        let live: BTreeSet<NodeId> = self
            .view
            .members()
            .iter()
            .filter(|(id, k)| *id != self.me && Some(*id) != except && k.is_member())
            .filter(|(id, k)| k.state.holds_claims() || self.peers.connected.contains(id))
            .map(|(id, _)| id)
            .collect();
        if live.len() <= MAX_DIRECT_PEERS {
            return live.into_iter().collect();
        }
        live.into_iter().sample(&mut self.rng, FANOUT)
    }

    pub(crate) fn forwards_updates(&self) -> bool {
        self.view.members().count() > MAX_DIRECT_PEERS + 1
    }

    /// Publishes this node's facts to chitchat and pushes them to peers immediately.
    pub(crate) fn push_facts(&mut self, facts: Vec<SignedFact>) {
        if facts.is_empty() {
            return;
        }
        for fact in &facts {
            self.out.push(Effect::Publish(fact.clone()));
        }
        if self.view.is_shared() {
            // The owner of a shared view distributes the facts.
            return;
        }
        let push_targets = self.push_targets(None);
        for part in facts.chunks(FACTS_PER_MESSAGE) {
            for peer in &push_targets {
                let supported = part.iter().filter(|fact| self.peer_supports(*peer, fact));
                let supported: Vec<SignedFact> = supported.cloned().collect();
                if !supported.is_empty() {
                    self.send(*peer, Message::Facts(supported));
                }
            }
        }
    }

    /// Whether a peer's protocol version supports a fact. An older peer could not decode the message that contains it.
    /// The peer receives skipped facts by gossip after it is upgraded.
    fn peer_supports(&self, peer: NodeId, fact: &SignedFact) -> bool {
        let needed = fact.key.since_protocol();
        let profile = self.view.members().get(peer).and_then(|member| member.profile.as_ref());
        needed == 1 || profile.is_some_and(|profile| profile.protocol_version >= needed)
    }

    pub(crate) fn push_records(
        &mut self,
        records: &[Record],
        confirm: bool,
        except: Option<NodeId>,
    ) {
        for peer in self.push_targets(except) {
            self.send(peer, Message::Records { records: records.to_vec(), confirm });
        }
    }

    /// Handles a verified fact from chitchat (`from` is `None`) or pushed by a peer. Returns whether the fact is new.
    pub(crate) fn on_fact(&mut self, fact: SignedFact, from: Option<NodeId>, now: Now) -> bool {
        if self.view.is_forgotten(&fact.key) {
            return false;
        }
        if fact.owner == self.me {
            // Not from this process, so it comes from an earlier run or a clone.
            self.on_own_fact(&fact, now);
            return true;
        }
        if !self.view.keep_if_newer(&fact) {
            return false;
        }
        if from.is_some() && self.forwards_updates() {
            for peer in self.push_targets(from) {
                if self.peer_supports(peer, &fact) {
                    self.send(peer, Message::Facts(vec![fact.clone()]));
                }
            }
        }
        if let Err(error) = self.view.apply_fact(&fact, now) {
            let text = format!(
                "a fact of node {} under {:?} cannot be decoded: {error}; its previous value stays in effect",
                fact.owner, fact.key
            );
            self.out.push(Effect::Notice(Notice::Warning { text }));
        }
        if fact.key == FactKey::Edges && !self.forwards_updates() {
            self.send_newer_incarnations(fact.owner);
        }
        true
    }

    /// Sends an observer the latest fact of each member that it reports down under an old incarnation. If a member dies
    /// soon after raising its incarnation, only some nodes learn of the raise, and the member cannot repeat it. Its
    /// observers would then accuse different incarnations forever and never agree. In small clusters every node that
    /// knows the newer incarnation sends it; in larger ones, the next node that syncs records with the observer does.
    fn send_newer_incarnations(&mut self, accuser: NodeId) {
        let accused = self.view.aggregator().stale_accusations(accuser);
        let facts: Vec<SignedFact> =
            accused.filter_map(|id| self.view.facts().latest(id).cloned()).collect();
        for part in facts.chunks(FACTS_PER_MESSAGE) {
            self.send(accuser, Message::Facts(part.to_vec()));
        }
    }

    fn on_own_fact(&mut self, fact: &SignedFact, now: Now) {
        // This node may have no record of the slots and epochs that it claimed in an earlier run.
        self.view.remember_epochs(fact);
        if !self.peers.facts.may_have_published(fact) {
            self.peers.impostor.observe(fact.incarnation, self.rng.random(), now.at);
        }
    }

    /// Raises the incarnation if another process uses this node's key, unless a raise is already in progress.
    pub(crate) fn supersede_impostor(&mut self, now: Now) {
        if self.peers.raising {
            return;
        }
        let Some(observed) = self.peers.impostor.take_due(now.at) else { return };
        let own = self.peers.facts.incarnation();
        if observed < own {
            // The incarnation has since been raised for another reason.
            return;
        }
        let text = format!(
            "another host uses this node's identity (incarnation {} there, {} here): was this machine cloned? Stop shoal on the copy, delete its data directory and start it again",
            observed.0, own.0,
        );
        self.out.push(Effect::Notice(Notice::Warning { text }));
        // Both processes may raise at the same moment. A random step makes a tie unlikely.
        let step = self.rng.random_range(0..MAX_RAISE_STEP);
        self.raise_incarnation(Incarnation(observed.0.saturating_add(step)));
    }

    /// Handles probe, fact, clock and sync messages. Returns whether the message may need work beyond the reply sent
    /// here.
    pub(crate) fn on_peer_message(&mut self, from: NodeId, message: Message, now: Now) -> bool {
        match message {
            Message::Ping { seq } => {
                self.send(from, Message::Ack { seq });
                return false;
            }
            Message::Ack { seq } => {
                if let Some(action) =
                    self.peers.detector.on_ack(self.view.aggregator_mut(), from, seq, now.at)
                {
                    self.probe_action(action);
                }
                return self.peers.detector.needs_tick();
            }
            Message::PingFor { seq, target } => {
                if let Some(action) = self.peers.detector.on_ping_for(
                    self.view.aggregator(),
                    from,
                    seq,
                    target,
                    now.at,
                ) {
                    self.probe_action(action);
                }
                return self.peers.detector.needs_tick();
            }
            Message::IndirectAck { seq, target } => {
                self.peers.detector.on_indirect_ack(
                    self.view.aggregator_mut(),
                    target,
                    seq,
                    now.at,
                );
                return self.peers.detector.needs_tick();
            }
            Message::Sync(step) => {
                for message in sync::answer(self.view.registers(), &step) {
                    self.send(from, message);
                }
                return false;
            }
            Message::Facts(facts) => {
                let count = u32::try_from(facts.len()).unwrap_or(u32::MAX);
                let mut changed = self.peers.in_initial_sync();
                for fact in facts {
                    changed |= self.on_fact(fact, Some(from), now);
                }
                self.peers.initial_sync.on_facts(from, count);
                return changed;
            }
            Message::Hello { want_facts } => self.on_hello(from, want_facts),
            Message::Welcome { facts } => {
                self.peers.initial_sync.on_announced(from, facts);
                // The peer's profile was among the facts, so its protocol version is now known.
                self.send_time(from, true, now);
            }
            Message::Time { wall, asks } => self.on_time(from, wall, asks, now),
            // Handled by higher-level modules.
            Message::Records { .. }
            | Message::Stored(_)
            | Message::Load(_)
            | Message::Activity(_)
            | Message::HostLoad(_)
            | Message::Leaving
            | Message::Restarting
            | Message::Extend { .. }
            | Message::Borrow { .. }
            | Message::Lent { .. } => return false,
        }
        true
    }

    /// Requests a peer's facts and starts a record sync with it.
    pub(crate) fn start_peer_sync(&mut self, peer: NodeId) {
        self.request_facts(peer);
        let root = sync::start(self.view.registers());
        self.send(peer, Message::Sync(root));
    }

    pub(crate) fn node_name(&self, id: NodeId) -> String {
        let name = self
            .view
            .members()
            .get(id)
            .map(crate::view::members::MemberEntry::name)
            .unwrap_or_default();
        if name.is_empty() { id.to_string() } else { name }
    }
}
