//! A finished slot of a job or one-shot service is not run again while a live node has its completion on disk.
//!
//! A node connected to such a node is allowed time for propagation; a node with the completion on its own disk is not.
//! A member that has a clone is exempt, because the clone claims, in the member's name, slots that the member knows are
//! finished.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::ServiceId;
use membership::record::Key;
use shoal_model::slot::{SlotId, TemplateId};
use shoal_model::spec::Partition;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::format::ShortSlot;
use crate::world::impairments::Component;
use crate::world::observation::{Observation, StoredRecord};

/// How long a record may take to reach all connected nodes: pushes can be lost, and anti-entropy contacts one peer at a
/// time.
const PROPAGATION: Span = Span::secs(15);
/// After a fault, verdicts, engine states and clocks take longer to stabilise than records.
const STABLE_AFTER: Span = Span::secs(90);
/// Delay between a disk write and its effect on the node's view.
const LOCAL_DELAY: Span = Span::secs(1);

#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// The disks that record each slot's completion, and since when.
    recorded: BTreeMap<(SlotId, TemplateId), BTreeMap<HostIx, At>>,
    /// The completions in each record. A later version may revoke one when the job is rerun.
    by_record: BTreeMap<(HostIx, Key), Vec<(SlotId, TemplateId)>>,
    /// Hosts whose loop lags behind its inputs: the number of active causes, and when it last changed.
    late: BTreeMap<HostIx, (u32, At)>,
    scheduled: BTreeSet<ServiceId>,
}

impl Jobs {
    fn written(&mut self, at: At, host: HostIx, record: &StoredRecord) {
        let key = (host, record.name.0);
        let before = self.by_record.remove(&key).unwrap_or_default();
        for end in before.iter().filter(|end| !record.ended.contains(end)) {
            if let Some(disks) = self.recorded.get_mut(end) {
                disks.remove(&host);
            }
        }
        for end in &record.ended {
            self.recorded.entry(*end).or_default().entry(host).or_insert(at);
        }
        if !record.ended.is_empty() {
            self.by_record.insert(key, record.ended.clone());
        }
    }

    /// In a cluster without recent faults, no node starts a slot that another node is running. (A task that only
    /// restarts on failure may run forever, so it is moved start-first like any service.)
    fn check_not_running_elsewhere(
        &self,
        at: At,
        (host, slot_id, template): (HostIx, SlotId, TemplateId),
        partition: Partition,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let is_job = self.recorded.keys().any(|(other, _)| other.service == slot_id.service);
        if !is_job || at.since(truth.stable_since()) <= STABLE_AFTER {
            return;
        }
        let mut others = truth.tasks.values().filter(|task| {
            task.slot_id == slot_id && task.template == Some(template) && task.running
        });
        // Each side of a lasting network partition executes the ticks of a schedule, unless the job needs a majority.
        let runs_per_side =
            partition == Partition::Available && self.scheduled.contains(&slot_id.service);
        let is_apart = |other| truth.partition_of.get(&other) != truth.partition_of.get(&host);
        if let Some(other) =
            others.find(|task| task.host != host && !(runs_per_side && is_apart(task.host)))
        {
            let text = format!("{host} starts {} while {} runs it", ShortSlot(slot_id), other.host);
            findings.push(at, Invariant::FinishedJobs, text);
        }
    }
}

impl Check for Jobs {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Written { host, records } => {
                records.iter().for_each(|record| self.written(at, *host, record));
            }
            Observation::TickStored { service, .. } => _ = self.scheduled.insert(*service),
            Observation::DiskLost { host } => {
                self.by_record.retain(|(of, _), _| of != host);
                self.recorded.values_mut().for_each(|disks| _ = disks.remove(host));
            }
            Observation::Overloaded { host, overloaded } => {
                let (reasons, since) = self.late.entry(*host).or_default();
                *reasons = if *overloaded { *reasons + 1 } else { reasons.saturating_sub(1) };
                *since = at;
            }
            Observation::Start { host, slot_id, template, view, .. } => {
                let late = self.late.get(host);
                let is_late = late.is_some_and(|(reasons, since)| {
                    *reasons > 0 || at.since(*since) <= PROPAGATION
                });
                let is_judged = !is_late && !truth.has_clone(at, *host);
                if self.recorded.keys().any(|(finished, _)| finished.service == slot_id.service) {
                    findings.applies(Invariant::FinishedJobs, is_judged);
                }
                if !is_judged {
                    return;
                }
                if let Some(view) = view.as_ref().filter(|view| view.once) {
                    self.check_not_running_elsewhere(
                        at,
                        (*host, *slot_id, *template),
                        view.partition,
                        truth,
                        findings,
                    );
                }
                let Some(disks) = self.recorded.get(&(*slot_id, *template)) else { return };
                let part = truth.partition_of.get(host);
                let stable = at.since(truth.stable_since()) > PROPAGATION;
                let knew = disks.iter().find(|(other, since)| {
                    let alive = truth.processes.contains_key(other);
                    let needed = [Component::Process, Component::Disk, Component::Clock];
                    let is_calm =
                        truth.health.is_pair_calm((*host, **other), &needed, at - STABLE_AFTER..);
                    let connected = alive
                        && (stable || is_calm)
                        && !truth.has_clone(at, **other)
                        && part.is_some_and(|p| truth.partition_of.get(other) == Some(p));
                    let own = *other == host && at.since(**since) > LOCAL_DELAY;
                    own || (connected && at.since(**since) > PROPAGATION)
                });
                if let Some((other, since)) = knew {
                    let text = format!(
                        "{host} starts {} again, although {other} has had its completion on disk for {}",
                        ShortSlot(*slot_id),
                        at.since(*since)
                    );
                    findings.push(at, Invariant::FinishedJobs, text);
                }
            }
            _ => {}
        }
    }
}
