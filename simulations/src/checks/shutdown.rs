//! Graceful shutdowns lose nothing.
//!
//! When a host goes down after a handover, all its writes are also on a standby host, provided a standby stayed
//! healthy. A task stopped by its engine or host is never treated as completed.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use shoal_model::slot::{SlotId, TemplateId};

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::engine::Transition;
use crate::models::links::HostIx;
use crate::models::volumes::Entry;
use crate::world::format::ShortTask;
use crate::world::observation::{Observation, VolumeChange};

/// A host that has received changes within this time before the shutdown is a standby.
const STANDBY_WINDOW: Span = Span::secs(10);
/// Hosts that have been healthy and connected for this long consider each other alive.
const HEALTHY: Span = Span::secs(30);

#[derive(Debug, Default)]
pub(super) struct Shutdowns {
    began: BTreeMap<HostIx, At>,
    /// The host that wrote each volume last.
    writers: BTreeMap<String, HostIx>,
    /// The last entry on that host when another host began a term, or when a standby had everything during the shutdown.
    /// No node can prevent an edit in the last moment before it goes down. Such an edit stays on its host.
    handed_over: BTreeMap<String, Entry>,
    /// By host and volume: the latest entry of a container or an operator.
    latest: BTreeMap<(HostIx, String), Entry>,
    /// When each host last received changes of a volume.
    received: BTreeMap<(HostIx, String), At>,
    /// The standbys that were dropped during their writer's shutdown. They count until it has ended.
    dropped: BTreeSet<(HostIx, String)>,
    /// When each host's health last changed.
    health_changed: BTreeMap<HostIx, At>,
    impaired: BTreeSet<(HostIx, &'static str)>,
    /// Since when two hosts have been connected without loss.
    connected_since: BTreeMap<(HostIx, HostIx), At>,
    lossy: BTreeSet<(HostIx, HostIx)>,
    interrupted: BTreeSet<TaskId>,
    /// The slots of ended tasks. The ground truth forgets a task when its container is removed.
    ended_tasks: BTreeMap<TaskId, (SlotId, Option<TemplateId>)>,
    /// Slots completed by a task that exited on its own.
    completed: BTreeSet<(SlotId, Option<TemplateId>)>,
}

/// Whether a host other than `host` has the entry.
fn is_copied(truth: &GroundTruth, host: HostIx, volume: &str, entry: Entry) -> bool {
    let entries = &truth.entries;
    let mut others = entries.last.iter().filter(|((other, of), _)| *other != host && of == volume);
    others.any(|(_, last)| entries.beyond(entry, *last).is_some())
}

impl Shutdowns {
    fn note(&mut self, at: At, host: HostIx, part: &'static str, healthy: bool) {
        self.health_changed.insert(host, at);
        if healthy {
            self.impaired.remove(&(host, part));
        } else {
            self.impaired.insert((host, part));
        }
    }

    fn was_healthy(&self, (writer, standby): (HostIx, HostIx), began: At) -> bool {
        let long_ago = |at: &At| began.since(*at) > HEALTHY && *at < began;
        let healthy = |host: HostIx| {
            !self.impaired.iter().any(|(other, _)| *other == host)
                && self.health_changed.get(&host).is_none_or(long_ago)
        };
        let pair = (writer.min(standby), writer.max(standby));
        let lossless = !self
            .lossy
            .iter()
            .any(|(a, b)| [*a, *b].iter().any(|host| [writer, standby].contains(host)));
        healthy(writer)
            && healthy(standby)
            && lossless
            && self.connected_since.get(&pair).is_some_and(long_ago)
    }

    fn ended(&mut self, at: At, host: HostIx, truth: &GroundTruth, findings: &mut Findings) {
        let Some(began) = self.began.remove(&host) else { return };
        let entries = &truth.entries;
        for (volume, _) in self.writers.iter().filter(|(_, writer)| **writer == host) {
            let Some(last) = entries.last.get(&(host, volume.clone())) else { continue };
            // An operator has removed the volume during the shutdown.
            if entries.is_removed(*last) {
                continue;
            }
            let newest = self.handed_over.get(volume).map_or(last, |entry| entry.min(last));
            let is_copied =
                is_copied(truth, host, volume, *newest) || is_copied(truth, host, volume, *last);
            let standby = self.received.iter().find(|((other, of), when)| {
                of == volume
                    && *other != host
                    && began.since(**when) <= STANDBY_WINDOW
                    && self.was_healthy((host, *other), began)
                    && !truth.has_clone(at, host)
                    && !truth.has_clone(at, *other)
            });
            findings.applies(Invariant::GracefulShutdown, standby.is_some());
            if let Some(((standby, _), _)) = standby
                && !is_copied
            {
                let text = format!(
                    "{host} shuts down with the only copy of entry {newest} of {volume}, which {standby} could have received"
                );
                findings.push(at, Invariant::GracefulShutdown, text);
            }
        }
    }
}

impl Check for Shutdowns {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let slot_of =
            |task: &TaskId| truth.tasks.get(task).map(|task| (task.slot_id, task.template));
        match observation {
            Observation::ShutdownBegan { host } => drop(self.began.insert(*host, at)),
            Observation::ShutdownEnded { host } => {
                self.ended(at, *host, truth, findings);
                if self.began.is_empty() {
                    let dropped = std::mem::take(&mut self.dropped);
                    self.received.retain(|standby, _| !dropped.contains(standby));
                }
            }
            Observation::Engine { host, healthy } => self.note(at, *host, "engine", *healthy),
            Observation::Overloaded { host, overloaded } => {
                self.note(at, *host, "loop", !overloaded)
            }
            Observation::Lossy(links) => {
                for (a, b) in std::mem::take(&mut self.lossy) {
                    self.health_changed.extend([(a, at), (b, at)]);
                }
                self.lossy = links.iter().map(|(a, b, _)| (*a, *b)).collect();
            }
            Observation::Partitions(parts)
                if !self.writers.is_empty() || parts.iter().flatten().count() < 100 =>
            {
                let pairs = parts.iter().flat_map(|part| {
                    part.iter().flat_map(|a| part.iter().filter(move |b| a < b).map(|b| (*a, *b)))
                });
                let since = |pair| (pair, self.connected_since.get(&pair).copied().unwrap_or(at));
                self.connected_since = pairs.map(since).collect();
            }
            Observation::Volume { host, volume, change: VolumeChange::Wrote { entry, .. } } => {
                self.latest.insert((*host, volume.clone()), *entry);
                self.writers.insert(volume.clone(), *host);
                self.handed_over.remove(volume);
            }
            Observation::Volume { host, volume, change: VolumeChange::TermBegins { .. } } => {
                if let Some(writer) = self.writers.get(volume).filter(|writer| *writer != host)
                    && let Some(last) = truth.entries.last.get(&(*writer, volume.clone()))
                {
                    self.handed_over.entry(volume.clone()).or_insert(*last);
                }
            }
            Observation::Volume { host, volume, change: VolumeChange::Edited { entry, .. } } => {
                // An edit may replace the whole history, so its predecessor need not be the entry that was on the disk.
                if let Some(before) = self.latest.insert((*host, volume.clone()), *entry)
                    && self.began.contains_key(host)
                    && self.writers.get(volume) == Some(host)
                    && is_copied(truth, *host, volume, before)
                {
                    self.handed_over.insert(volume.clone(), before);
                }
            }
            Observation::Volume { host, volume, change: VolumeChange::Received } => {
                self.received.insert((*host, volume.clone()), at);
                self.dropped.remove(&(*host, volume.clone()));
            }
            // An operator who takes a volume over leaves the writer's last changes behind, as a conflict copy. Its
            // standbys follow the new writer.
            Observation::Volume { volume, change: VolumeChange::TakenOver, .. } => {
                self.writers.remove(volume);
                self.received.retain(|(_, of), _| of != volume);
            }
            // A group is sent as a whole, so a writer cannot hand over the rest after an operator has deleted a part.
            Observation::Volume { host, volume, change: VolumeChange::Deleted }
                if self.began.contains_key(host) =>
            {
                let group = volume.trim_end_matches("-log");
                self.writers.retain(|name, writer| {
                    writer != host || name.trim_end_matches("-log") != group
                });
            }
            Observation::Volume { host, volume, change: VolumeChange::StandbyEnded } => {
                let standby = (*host, volume.clone());
                if self.writers.get(volume).is_some_and(|writer| self.began.contains_key(writer)) {
                    self.dropped.insert(standby);
                } else {
                    self.received.remove(&standby);
                }
            }
            Observation::Container { task, transition: Transition::Interrupted, .. } => {
                findings.judge(Invariant::InterruptedTasks);
                self.interrupted.insert(*task);
            }
            Observation::Container { task, transition: Transition::Ended, .. } => {
                self.ended_tasks.extend(slot_of(task).map(|slot| (*task, slot)));
            }
            Observation::Completed { task, .. } if !self.interrupted.contains(task) => {
                self.completed.extend(slot_of(task).or(self.ended_tasks.get(task).copied()));
            }
            // Allowed if another task has completed the slot, which then is not run again.
            Observation::Completed { host, task }
                if truth.tasks.get(task).is_none_or(|task| {
                    !self.completed.contains(&(task.slot_id, task.template))
                }) =>
            {
                self.interrupted.remove(task);
                let text = format!(
                    "{host} treats {} as complete, although its engine stopped it",
                    ShortTask(*task)
                );
                findings.push(at, Invariant::InterruptedTasks, text);
            }
            _ => {}
        }
    }
}
