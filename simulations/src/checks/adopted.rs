//! Guarantee 5: containers are adopted after any restart of the shoal process. A node never starts a task next to its own
//! ready, up-to-date replica, unless it has released that replica (a slow engine may still execute a cancelled start)
//! or the replica's address now belongs to another node.

use std::collections::BTreeSet;

use membership::id::TaskId;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::world::format::{ShortSlot, ShortTask};
use crate::world::observation::Observation;

/// How long a node with a slow loop may take to learn of a new container: the engine may still execute requests from an
/// earlier process.
const DISCOVERY_DELAY: Span = Span::secs(5);

#[derive(Debug, Default)]
pub(super) struct Adopted {
    released: BTreeSet<TaskId>,
}

impl Check for Adopted {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let (host, slot_id, task, template) = match observation {
            Observation::Released { task, .. } | Observation::Stop { task, .. } => {
                self.released.insert(*task);
                return;
            }
            Observation::Start { host, slot_id, task, template, .. } => {
                (host, slot_id, task, template)
            }
            _ => return,
        };
        findings.judge(Invariant::Adoption);
        let ready = truth.ready.get(slot_id).into_iter().flatten();
        let own =
            ready.filter(|other| *other != task && !self.released.contains(other)).find(|other| {
                truth.tasks.get(other).is_some_and(|other| {
                    let discovered = at.since(other.since) > DISCOVERY_DELAY;
                    let same = other.host == *host && other.template == Some(*template);
                    discovered && same && other.running
                }) && !truth.has_lost_its_address(*host, **other)
            });
        if let Some(own) = own {
            let (slot_id, task, own) = (ShortSlot(*slot_id), ShortTask(*task), ShortTask(*own));
            let text = format!(
                "{host} starts {task} of {slot_id} next to {own}, which it should have adopted"
            );
            findings.push(at, Invariant::Adoption, text);
        }
    }
}
