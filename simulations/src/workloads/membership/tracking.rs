//! Measurements taken during a membership run: when each node received an update, and which nodes were declared down.

use std::collections::BTreeMap;

use membership::fact::{FactKey, SignedFact};
use membership::id::{Incarnation, NodeId};
use membership::member::MemberState;
use membership::message::Message;
use shoal_model::io::Input;

use super::net::Ix;

/// A fact whose propagation is being tracked.
#[derive(Debug)]
pub(crate) struct TrackedFact {
    pub(crate) owner: NodeId,
    key: FactKey,
    order: (Incarnation, u64),
    pub(crate) since: u64,
    /// When each node first received the fact, by push and by gossip.
    pub(crate) pushed: BTreeMap<Ix, u64>,
    pub(crate) gossiped: BTreeMap<Ix, u64>,
}

impl TrackedFact {
    pub(crate) fn new(fact: &SignedFact, since: u64) -> Self {
        Self {
            owner: fact.owner,
            key: fact.key,
            order: (fact.incarnation, fact.seq),
            since,
            pushed: BTreeMap::new(),
            gossiped: BTreeMap::new(),
        }
    }

    fn matches(&self, fact: &SignedFact) -> bool {
        fact.owner == self.owner
            && fact.key == self.key
            && (fact.incarnation, fact.seq) >= self.order
    }

    /// Records when and by which route a node other than the owner first receives the fact.
    pub(crate) fn record(&mut self, ix: Ix, input: &Input, now: u64) {
        match input {
            Input::Message { message: Message::Facts(facts), .. }
                if facts.iter().any(|fact| self.matches(fact)) =>
            {
                self.pushed.entry(ix).or_insert(now);
            }
            Input::Fact(fact) if self.matches(fact) => {
                self.gossiped.entry(ix).or_insert(now);
            }
            _ => {}
        }
    }
}

/// The verdicts observed during a run.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    /// For each crashed node, when each observer declared it down.
    pub(crate) detections: BTreeMap<Ix, BTreeMap<Ix, u64>>,
    /// How often an observer declared a live node down.
    pub(crate) false_down: u64,
    /// How often an observer changed a live node from alive to unstable.
    pub(crate) false_unstable: u64,
}

impl Verdicts {
    /// Records a verdict on node `about`; `crashed` says whether that node has actually crashed.
    pub(crate) fn record(
        &mut self,
        observer: Ix,
        (about, crashed): (Ix, bool),
        from: Option<MemberState>,
        to: MemberState,
        now: u64,
    ) {
        if crashed {
            if to == MemberState::Down {
                self.detections.entry(about).or_default().entry(observer).or_insert(now);
            }
        } else if to == MemberState::Down {
            self.false_down += 1;
        } else if to == MemberState::Unstable && from == Some(MemberState::Alive) {
            self.false_unstable += 1;
        }
    }
}
