//! A host that shuts down does not keep one member down while it waits for the turn of another. Two such hosts could wait for each
//! other until both time out.
//!
//! A case is the first stop of a ready member during a shutdown, if the host has a ready member of another group too.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use shoal_model::slot::{Slot, SlotId};

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::format::ShortSlot;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// Within this time the host stops its other members too, or the stopped one starts again.
const TIMEOUT: Span = Span::secs(30);
const NEEDED: &[Component] =
    &[Component::Process, Component::Engine, Component::Disk, Component::Network];

#[derive(Debug)]
struct Case {
    since: At,
    stopped: SlotId,
    /// The host's other members that were ready, and have not been asked to stop since.
    left: BTreeSet<TaskId>,
}

#[derive(Debug, Default)]
pub(super) struct MemberShutdowns {
    /// The hosts that are shutting down, and have not stopped a member yet.
    waiting: BTreeSet<HostIx>,
    cases: BTreeMap<HostIx, Case>,
    /// An operator has asked for their replacement, which stops them without a turn.
    replaced: BTreeSet<SlotId>,
    /// The ready tasks that have been asked to stop.
    stopping: BTreeSet<TaskId>,
}

impl MemberShutdowns {
    fn begin_case(&mut self, at: At, host: HostIx, stopped: SlotId, truth: &GroundTruth) {
        let others = truth.tasks.iter().filter(|(id, task)| {
            let is_serving = task.ready && !self.stopping.contains(id);
            task.host == host && task.is_member && is_serving
        });
        let left = BTreeSet::from_iter(others.map(|(id, _)| *id));
        if !left.is_empty() && self.waiting.remove(&host) {
            self.cases.insert(host, Case { since: at, stopped, left });
        }
    }
}

impl Check for MemberShutdowns {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        _: &mut Findings,
    ) {
        match observation {
            Observation::ShutdownBegan { host } => _ = self.waiting.insert(*host),
            Observation::ProcessExited { host } => _ = self.waiting.remove(host),
            Observation::MemberCommand { slot_id, is_replacement: true } => {
                _ = self.replaced.insert(*slot_id)
            }
            Observation::Start { slot_id, .. } => {
                self.cases.retain(|_, case| case.stopped != *slot_id)
            }
            Observation::Stop { host, slot_id, task, view } if truth.is_member(*task) => {
                self.stopping.retain(|id| truth.tasks.get(id).is_some_and(|task| task.ready));
                let is_ready = truth.tasks.get(task).is_some_and(|task| task.ready);
                let is_desired = matches!(
                    (slot_id.slot, view),
                    (Slot::Index(index), Some(view)) if view.has_slot(index)
                );
                if let Some(case) = self.cases.get_mut(host) {
                    case.left.remove(task);
                }
                if self.stopping.insert(*task) && is_ready && is_desired {
                    self.begin_case(at, *host, *slot_id, truth);
                }
            }
            _ => {}
        }
    }

    fn tick(&mut self, at: At, truth: &GroundTruth, findings: &mut Findings) {
        self.cases.retain(|host, Case { since, stopped, left }| {
            left.retain(|id| truth.tasks.get(id).is_some_and(|task| task.ready));
            let Some(running) = left.first().and_then(|id| truth.tasks.get(id)) else {
                findings.judge(Invariant::MemberShutdowns);
                return false;
            };
            if at.since(*since) < TIMEOUT {
                return true;
            }
            let is_judged =
                !self.replaced.contains(stopped) && truth.health.is_calm(*host, NEEDED, *since..);
            if findings.applies(Invariant::MemberShutdowns, is_judged) {
                let (stopped, running) = (ShortSlot(*stopped), ShortSlot(running.slot_id));
                let text = format!("{host} keeps {stopped} down while it waits to stop {running}");
                findings.push(at, Invariant::MemberShutdowns, text);
            }
            false
        });
    }
}
