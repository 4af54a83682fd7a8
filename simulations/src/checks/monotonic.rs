//! Monotonic counters: a node's incarnation across restarts, its fact sequence numbers within an incarnation, and the
//! epochs of its ready replicas of a slot.
//!
//! An epoch may decrease in these cases:
//!
//! - A claim without a container is forgotten in a crash, so a slot that is not ready may be claimed again with the
//!   epoch of an older container.
//! - Epochs derive from the clock. A node that restarts after its clock was set back picks epochs below earlier ones
//!   that every node has forgotten.
//! - The same applies to a node that outbid a peer whose clock runs ahead and has since released the slot, or that used
//!   its own wrong clock before it knew the cluster's time: the epoch is stored on the container and disappears with it.
//! - A running task that outbids a peer's copy after a partition gets an epoch that is not on its container. After a restart
//!   it has the container's epoch again, and never a lower one.
//! - An engine may execute an earlier process's request late, with the epoch of that time.
//!
//! A lower epoch is harmless, because a node has only one claim per slot at a time.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{Incarnation, NodeId, TaskId};
use shoal_model::slot::{Epoch, Phase, SlotId};

use super::truth::Task;
use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::models::engine::Transition;
use crate::models::links::HostIx;
use crate::world::format::ShortSlot;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct Monotonic {
    ids: BTreeMap<HostIx, BTreeSet<NodeId>>,
    cloned: BTreeSet<NodeId>,
    /// Hosts whose clock was set back since their last start.
    set_back: BTreeSet<HostIx>,
    /// Some clock has been wrong, so epochs may lie in the future.
    was_wrong: bool,
    started: BTreeMap<NodeId, Incarnation>,
    published: BTreeMap<NodeId, (Incarnation, u64)>,
    ready: BTreeMap<(NodeId, SlotId), Epoch>,
    /// The epoch that each container was started with.
    container_epochs: BTreeMap<TaskId, Epoch>,
    /// The epochs with which nodes have outbid a peer's ready replica while their own was ready.
    outbids: BTreeSet<(NodeId, SlotId, Epoch)>,
}

impl Monotonic {
    fn resume_with_container_epochs(&mut self, host: HostIx, id: NodeId, truth: &GroundTruth) {
        for (&(of, slot_id), epoch) in &mut self.ready {
            if of == id && self.outbids.contains(&(id, slot_id, *epoch)) {
                let containers = truth.tasks.iter().filter(|(_, task)| {
                    task.host == host && task.slot_id == slot_id && task.created
                });
                let stored = containers.filter_map(|(task, _)| self.container_epochs.get(task));
                *epoch = stored.copied().min().unwrap_or(*epoch);
            }
        }
    }
}

impl Check for Monotonic {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::ProcessStarted { id, .. }
            | Observation::Published { id, .. }
            | Observation::Claim { id, .. }
                if !findings.applies(Invariant::MonotonicCounters, !self.cloned.contains(id)) => {}
            Observation::ClockSetBack { host } => {
                self.set_back.insert(*host);
                self.was_wrong = true;
            }
            Observation::Container { host, slot_id, transition: Transition::Gone, .. }
                if self.was_wrong =>
            {
                // This also applies while no process runs: the next one only sees the remaining containers.
                for id in self.ids.get(host).into_iter().flatten() {
                    self.ready.remove(&(*id, *slot_id));
                }
            }
            Observation::ProcessStarted { host, id, incarnation } => {
                let set_back = self.set_back.remove(host);
                let containers = truth.tasks.values();
                let containers = containers.filter(|task| task.host == *host && task.created);
                let kept: BTreeSet<SlotId> = containers.map(|task| task.slot_id).collect();
                self.ready
                    .retain(|(of, slot_id), _| of != id || !set_back && kept.contains(slot_id));
                self.resume_with_container_epochs(*host, *id, truth);
                self.ids.entry(*host).or_default().insert(*id);
                if let Some(before) =
                    self.started.insert(*id, *incarnation).filter(|before| before >= incarnation)
                {
                    let text =
                        format!("{id} starts as incarnation {} after {}", incarnation.0, before.0);
                    findings.push(at, Invariant::MonotonicCounters, text);
                }
            }
            Observation::Start { task, epoch, .. } => {
                self.container_epochs.insert(*task, *epoch);
            }
            Observation::Published { id, incarnation, seq } => {
                let now = (*incarnation, *seq);
                if let Some(before) =
                    self.published.insert(*id, now).filter(|before| *before >= now)
                {
                    let text = format!("{id} publishes {now:?} after {before:?}");
                    findings.push(at, Invariant::MonotonicCounters, text);
                }
            }
            // An old disk lacks the numbers used since it was copied, and two processes with one key alternate. The
            // counters are monotonic again from here on.
            Observation::Cloned { id, .. } => {
                self.cloned.insert(*id);
            }
            Observation::DiskLost { host } => {
                for id in self.ids.get(host).into_iter().flatten() {
                    self.started.remove(id);
                    self.published.remove(id);
                    self.ready.retain(|(of, _), _| of != id);
                }
            }
            Observation::Claim { host, id, slot_id, epoch, phase: Phase::Ready } => {
                self.was_wrong |= !truth.health.is_calm(*host, &[Component::Clock], at..);
                let before = self.ready.insert((*id, *slot_id), *epoch);
                let is_outbid = |(&(of, slot), rival): (&(NodeId, SlotId), &Epoch)| {
                    of != *id
                        && slot == *slot_id
                        && before.is_some_and(|before| (before..*epoch).contains(rival))
                };
                if before.is_some_and(|before| before < *epoch) && self.ready.iter().any(is_outbid)
                {
                    self.outbids.insert((*id, *slot_id, *epoch));
                }
                let here =
                    |task: &&Task| task.slot_id == *slot_id && task.host == *host && task.ready;
                let late = truth.tasks.values().filter(here).any(|task| task.cancelled);
                if let Some(before) = before.filter(|before| before > epoch && !late) {
                    let slot_id = ShortSlot(*slot_id);
                    let text = format!(
                        "{id} is ready for {slot_id} with epoch {} after {}",
                        epoch.0, before.0
                    );
                    findings.push(at, Invariant::MonotonicCounters, text);
                }
            }
            _ => {}
        }
    }
}
