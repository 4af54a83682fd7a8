//! Classifies replica starts by cause, separating necessary from avoidable ones.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use serde::{Deserialize, Serialize};
use shoal_model::slot::{SlotId, TemplateId};

use crate::checks::GroundTruth;
use crate::models::engine::Transition;
use crate::world::observation::Observation;

/// Start counts by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartCounts {
    /// The slot was new.
    pub created: u64,
    /// The slot had lost its replica.
    pub lost: u64,
    /// The slot's template changed.
    pub updated: u64,
    /// The slot's host was being drained.
    pub drained: u64,
    /// An earlier start of the slot never became ready.
    pub again: u64,
    /// Another host was serving the slot: a rebalance, or diverging views.
    pub elsewhere: u64,
}

impl StartCounts {
    pub fn total(&self) -> u64 {
        self.minimum() + self.again + self.elsewhere
    }

    /// Returns the number of starts that any orchestrator would need.
    pub fn minimum(&self) -> u64 {
        self.created + self.lost + self.updated + self.drained
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct StartClassifier {
    pub(super) moves: StartCounts,
    /// The last template of each slot that was ever started.
    templates: BTreeMap<SlotId, TemplateId>,
    /// Slots that were started and have not been ready since.
    starting: BTreeSet<SlotId>,
    draining: BTreeSet<NodeId>,
}

impl StartClassifier {
    pub(super) fn observe(&mut self, observation: &Observation, truth: &GroundTruth) {
        match observation {
            Observation::Verdict { about, to, .. } => {
                if *to == MemberState::Draining {
                    self.draining.insert(*about);
                } else {
                    self.draining.remove(about);
                }
            }
            Observation::Container { slot_id, transition: Transition::Ready, .. } => {
                self.starting.remove(slot_id);
            }
            Observation::Start { slot_id, template, .. } => {
                let before = self.templates.insert(*slot_id, *template);
                let holders = truth.holders(*slot_id);
                let template_changed = before.is_some_and(|before| before != *template);
                let drains = holders.iter().any(|host| {
                    truth.processes.get(host).is_some_and(|id| self.draining.contains(id))
                });
                let again = !self.starting.insert(*slot_id);
                let count = match before {
                    None => &mut self.moves.created,
                    Some(_) if template_changed => &mut self.moves.updated,
                    Some(_) if drains => &mut self.moves.drained,
                    Some(_) if !holders.is_empty() => &mut self.moves.elsewhere,
                    Some(_) if again => &mut self.moves.again,
                    Some(_) => &mut self.moves.lost,
                };
                *count += 1;
            }
            _ => {}
        }
    }

    pub(super) fn forget(&mut self, slot_id: SlotId) {
        self.templates.remove(&slot_id);
        self.starting.remove(&slot_id);
    }
}
