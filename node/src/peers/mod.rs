//! What peers say, and what is said to them: probes, facts, records, questions after a silence.
//!
//! News is pushed at once. In a small cluster to everybody; in a larger one to a few, who pass on what
//! is new to them (an epidemic with blind stop on the second hearing). What a push misses, chitchat
//! (facts) and the comparison of roots (records) bring later.

mod clocks;
mod endpoints;
mod impostor;
mod probing;
mod publish;
mod settling;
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

/// Up to this many members news goes to everybody directly, and nobody passes it on.
const DIRECT: usize = 16;
/// To how many members news goes first in larger clusters, and to how many each passes it on.
const FANOUT: usize = 4;
/// How far above another process with this node's key a new incarnation lies at most.
const RAISE_STEPS: u64 = 1_000;
/// How many peers a node of a larger cluster asks for all that they know, when it starts or stood still. One answer is enough; were
/// all asked, many that start together would have nothing else to do.
const ASKED: usize = 5;
/// How many facts go into one message.
const FACTS_PER_MESSAGE: usize = 64;

impl Node {
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        self.out.push(Effect::Send { to, message });
    }

    /// Asks a peer for all that it knows. In a larger cluster only whoever has to hear it before it acts does: the others learn by
    /// gossip what they miss, which begins with each connection.
    pub(crate) fn ask_for_facts(&mut self, peer: NodeId) {
        if !self.passes_on() || self.peers.settling.asks(ASKED) {
            self.send(peer, Message::Hello { want_facts: true });
        }
    }

    pub(crate) fn on_hello(&mut self, from: NodeId, want_facts: bool) {
        if !want_facts {
            return;
        }
        // What it said itself among them: with an old copy of its disk it may not know that it has.
        let facts = self.peers.facts.all().chain(self.view.facts().all());
        let facts: Vec<SignedFact> =
            facts.filter(|fact| self.understands(from, fact)).cloned().collect();
        let count = u32::try_from(facts.len()).unwrap_or(u32::MAX);
        for part in facts.chunks(FACTS_PER_MESSAGE) {
            self.send(from, Message::Facts(part.to_vec()));
        }
        self.send(from, Message::Welcome { facts: count });
    }

    /// A node that stood still asks those it is connected to once more.
    pub(crate) fn ask_peers_again(&mut self, now: Now) {
        self.peers.settling.again(now.at, self.settings.settle);
        let mut peers: Vec<NodeId> = self.peers.connected.iter().copied().collect();
        if self.passes_on() {
            peers.shuffle(&mut self.rng);
        }
        for peer in peers {
            self.greet(peer);
        }
    }

    pub(crate) fn start_sync(&mut self, now: Now) {
        let peer = self.peers.connected.iter().copied().choose(&mut self.rng);
        if let Some(peer) = peer {
            let root = sync::start(self.view.registers());
            self.send(peer, Message::Sync(root));
            self.tell_time(peer, true, now);
            self.tell_later_lives(peer);
        }
    }

    /// The members that news goes to.
    pub(crate) fn audience(&mut self, except: Option<NodeId>) -> Vec<NodeId> {
        let live: BTreeSet<NodeId> = self
            .view
            .members()
            .iter()
            .filter(|(id, k)| *id != self.me && Some(*id) != except && k.belongs())
            .filter(|(id, k)| k.state.holds_claims() || self.peers.connected.contains(id))
            .map(|(id, _)| id)
            .collect();
        if live.len() <= DIRECT {
            return live.into_iter().collect();
        }
        live.into_iter().sample(&mut self.rng, FANOUT)
    }

    pub(crate) fn passes_on(&self) -> bool {
        self.view.members().count() > DIRECT + 1
    }

    /// This node's own news: into chitchat, and to peers at once.
    pub(crate) fn spread_facts(&mut self, facts: Vec<SignedFact>) {
        if facts.is_empty() {
            return;
        }
        for fact in &facts {
            self.out.push(Effect::Publish(fact.clone()));
        }
        if self.view.is_shared() {
            // Whoever keeps it hands the news on.
            return;
        }
        let audience = self.audience(None);
        for part in facts.chunks(FACTS_PER_MESSAGE) {
            for peer in &audience {
                let known = part.iter().filter(|fact| self.understands(*peer, fact));
                let known: Vec<SignedFact> = known.cloned().collect();
                if !known.is_empty() {
                    self.send(*peer, Message::Facts(known));
                }
            }
        }
    }

    /// Whether a peer can read a fact: one of an older version could not read the message that holds it. What it
    /// misses comes by gossip, when it has become newer.
    fn understands(&self, peer: NodeId, fact: &SignedFact) -> bool {
        let needed = fact.key.since_protocol();
        let profile = self.view.members().get(peer).and_then(|known| known.profile.as_ref());
        needed == 1 || profile.is_some_and(|profile| profile.protocol_version >= needed)
    }

    pub(crate) fn spread_records(
        &mut self,
        records: &[Record],
        confirm: bool,
        except: Option<NodeId>,
    ) {
        for peer in self.audience(except) {
            self.send(peer, Message::Records { records: records.to_vec(), confirm });
        }
    }

    /// A verified fact, from chitchat (`from` is `None`) or pushed by a peer. Whether it is news.
    pub(crate) fn on_fact(&mut self, fact: SignedFact, from: Option<NodeId>, now: Now) -> bool {
        if self.view.is_forgotten(&fact.key) {
            return false;
        }
        if fact.owner == self.me {
            // Not from this process: an older life of it, or a clone.
            self.on_own_fact(&fact, now);
            return true;
        }
        if !self.view.keep_if_newer(&fact) {
            return false;
        }
        if from.is_some() && self.passes_on() {
            for peer in self.audience(from) {
                if self.understands(peer, &fact) {
                    self.send(peer, Message::Facts(vec![fact.clone()]));
                }
            }
        }
        if let Err(error) = self.view.take_fact(&fact, now) {
            let text = format!(
                "a fact of node {} under {:?} cannot be read: {error}; what it said before stands",
                fact.owner, fact.key
            );
            self.out.push(Effect::Notice(Notice::Warning { text }));
        }
        if fact.key == FactKey::Edges && !self.passes_on() {
            self.tell_later_lives(fact.owner);
        }
        true
    }

    /// A member that died soon after it had begun a new life was heard by some only, and nobody who says it again
    /// is left. Its observers would accuse different lives of it for ever, and never agree: who has heard of the later
    /// one hands on what it said. To everybody who misses it in small clusters; in larger ones whoever compares
    /// records with that observer next does.
    fn tell_later_lives(&mut self, accuser: NodeId) {
        let accused = self.view.jury().accused_in_an_earlier_life(accuser);
        let facts: Vec<SignedFact> =
            accused.filter_map(|id| self.view.facts().latest(id).cloned()).collect();
        for part in facts.chunks(FACTS_PER_MESSAGE) {
            self.send(accuser, Message::Facts(part.to_vec()));
        }
    }

    fn on_own_fact(&mut self, fact: &SignedFact, now: Now) {
        // The slots that it held in an earlier life it may have forgotten, and their epochs.
        self.view.remember_epochs(fact);
        if !self.peers.facts.said(fact) {
            self.peers.impostor.spoke(fact.incarnation, self.rng.random(), now.at);
        }
    }

    /// Draws a new incarnation where another process speaks with this node's key, unless one is on its way.
    pub(crate) fn outdo_impostor(&mut self, now: Now) {
        if self.peers.raising {
            return;
        }
        let Some(heard) = self.peers.impostor.take_due(now.at) else { return };
        let own = self.peers.facts.incarnation();
        if heard < own {
            // Outdone meanwhile for another reason.
            return;
        }
        let text = format!(
            "another host uses this node's identity (incarnation {} there, {} here): was this machine cloned? Stop shoal on the copy, delete its data directory and start it again",
            heard.0, own.0,
        );
        self.out.push(Effect::Notice(Notice::Warning { text }));
        // Both hear of each other and may draw at the same moment: by chance one is well above the other.
        let step = self.rng.random_range(0..RAISE_STEPS);
        self.raise_incarnation(Incarnation(heard.0.saturating_add(step)));
    }

    /// Takes what peers say of who is there, and compares records. Whether anything may follow from it but what is answered here.
    pub(crate) fn answer(&mut self, from: NodeId, message: Message, now: Now) -> bool {
        match message {
            Message::Ping { seq } => {
                self.send(from, Message::Ack { seq });
                return false;
            }
            Message::Ack { seq } => {
                if let Some(action) =
                    self.peers.detector.on_ack(self.view.jury_mut(), from, seq, now.at)
                {
                    self.probe_action(action);
                }
                return self.peers.detector.is_stirred();
            }
            Message::PingFor { seq, target } => {
                if let Some(action) =
                    self.peers.detector.on_ping_for(self.view.jury(), from, seq, target, now.at)
                {
                    self.probe_action(action);
                }
                return self.peers.detector.is_stirred();
            }
            Message::IndirectAck { seq, target } => {
                self.peers.detector.on_indirect_ack(self.view.jury_mut(), target, seq, now.at);
                return self.peers.detector.is_stirred();
            }
            Message::Sync(step) => {
                for message in sync::answer(self.view.registers(), &step) {
                    self.send(from, message);
                }
                return false;
            }
            Message::Facts(facts) => {
                let count = u32::try_from(facts.len()).unwrap_or(u32::MAX);
                let mut news = self.peers.is_settling();
                for fact in facts {
                    news |= self.on_fact(fact, Some(from), now);
                }
                self.peers.settling.on_facts(from, count);
                return news;
            }
            Message::Hello { want_facts } => self.on_hello(from, want_facts),
            Message::Welcome { facts } => {
                self.peers.settling.announced(from, facts);
                // Its profile is among them: from now on it is known whether it understands.
                self.tell_time(from, true, now);
            }
            Message::Time { wall, asks } => self.on_time(from, wall, asks, now),
            // For the rooms above.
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

    /// Asks a peer for its facts, and compares records with it.
    pub(crate) fn greet(&mut self, peer: NodeId) {
        self.ask_for_facts(peer);
        let root = sync::start(self.view.registers());
        self.send(peer, Message::Sync(root));
    }

    pub(crate) fn node_name(&self, id: NodeId) -> String {
        let name =
            self.view.members().get(id).map(crate::view::members::Known::name).unwrap_or_default();
        if name.is_empty() { id.to_string() } else { name }
    }
}
