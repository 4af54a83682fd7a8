//! Metrics of a run: timings, replica moves and traffic.
//!
//! [`RunMetrics`] collects them during the run, from the same observations as the checks. [`RunSummary`] is the final
//! form that is printed and saved, identical for every kind of run.

mod detection;
mod episodes;
mod marks;
mod moves;
mod outcome;
mod scaling;
mod summary;
mod table;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use shoal_model::slot::{Slot, SlotId};

pub use marks::{Mark, MarkKind};
pub use moves::StartCounts;
pub use outcome::Outcome;
pub use scaling::ScalingMetrics;
pub use summary::{
    Balance, DurationStats, ReadyRatio, RunSummary, SUMMARY_VERSION, SimSpeed, TrafficStats,
    traffic_by_kind,
};
pub use table::{percent, rows, seconds, table};
pub use volumes::VolumeMetrics;

use self::detection::DetectionTracker;
use self::episodes::Episodes;
use self::moves::StartClassifier;
use crate::checks::GroundTruth;
use crate::kernel::time::{At, Span};
use crate::models::engine::Transition;
use crate::world::observation::{Observation, ScalingSample};

#[derive(Clone, Debug, Default)]
pub struct RunMetrics {
    pub starts: u64,
    pub stops: u64,
    pub faults: u64,
    pub faults_by_kind: BTreeMap<String, u64>,
    pub acknowledged: u64,
    pub refused: u64,
    /// Down verdicts on members that had been reachable for a while.
    pub false_verdicts: u64,
    /// Time after healing until every slot ran exactly once.
    pub settled_after: Option<Span>,
    /// Seconds during which slots were ready more than once (`duplicate_seconds`), or desired but not ready
    /// (`gap_seconds`), summed over slots.
    pub duplicate_seconds: u64,
    pub gap_seconds: u64,
    /// Slots that have ever been ready. Those not ready now are gaps.
    served: BTreeSet<SlotId>,
    /// The start time of each open gap.
    gaps: BTreeMap<SlotId, At>,
    /// The duration of each closed gap.
    pub closed_gaps: Vec<Span>,
    pub last_action: At,
    /// Verdicts in order: time, member and new state.
    pub verdicts: Vec<(At, NodeId, MemberState)>,
    /// When availability measurement starts; earlier, the initial deployment is still in progress.
    pub measure_from: Option<At>,
    pub running: ReadyRatio,
    /// Desired replicas and ready slots at the last sample.
    pub latest: (u64, u64),
    pub balance: Balance,
    /// Faults and commands, for the timeline.
    pub marks: Vec<Mark>,
    /// The longest time from replicas becoming pending to provisioning another host.
    pub provision_delay: Option<Span>,
    /// Since when fewer replicas have been ready than desired.
    shortfall_since: Option<At>,
    /// Whether a host was provisioned for the current shortfall.
    provisioned: bool,
    detection: DetectionTracker,
    episodes: Episodes,
    scaling: scaling::ScalingTracker,
    writers: volumes::WriterTracker,
    moves: StartClassifier,
}

impl RunMetrics {
    /// Records an observation. `truth` must already include it.
    pub fn observe(&mut self, at: At, observation: &Observation, truth: &GroundTruth) {
        if self.detection.observe(at, observation) {
            self.false_verdicts += 1;
        }
        self.moves.observe(observation, truth);
        self.writers.observe(at, observation, truth);
        match observation {
            Observation::Start { .. } => {
                self.starts += 1;
                self.last_action = at;
            }
            Observation::Stop { slot_id, view, .. } => {
                self.stops += 1;
                self.last_action = at;
                let desired = view.as_ref().is_some_and(|view| match slot_id.slot {
                    Slot::Index(index) => view.has_slot(index),
                    Slot::Node(_) => view.desired > 0,
                });
                if !desired {
                    self.forget_gap(*slot_id);
                }
            }
            Observation::Removed { service } => {
                let removed: Vec<SlotId> = self
                    .served
                    .iter()
                    .filter(|slot_id| slot_id.service == *service)
                    .copied()
                    .collect();
                removed.into_iter().for_each(|slot_id| self.forget_gap(slot_id));
                self.episodes.update(at, self.gaps.len());
            }
            Observation::HostProvisioned { .. } => {
                // Only the first host counts; later ones are provisioned in response to later events.
                if !self.provisioned
                    && let Some(since) = self.shortfall_since
                {
                    self.provisioned = true;
                    self.provision_delay = self.provision_delay.max(Some(at.since(since)));
                }
            }
            Observation::Verdict { about, to, .. } => self.verdicts.push((at, *about, *to)),
            Observation::Container { slot_id, transition: Transition::Ready, .. } => {
                self.served.insert(*slot_id);
                if let Some(since) = self.gaps.remove(slot_id) {
                    self.closed_gaps.push(at.since(since));
                    self.episodes.on_gap_closed(at, self.gaps.len());
                }
            }
            Observation::Container { slot_id, transition: Transition::NotReady, .. }
                if self.served.contains(slot_id) && !truth.ready.contains_key(slot_id) =>
            {
                self.gaps.insert(*slot_id, at);
                self.episodes.update(at, self.gaps.len());
            }
            _ => {}
        }
    }

    /// Takes the sample for one virtual second. `desired` is the desired replica count according to a responsive node.
    pub fn on_second(&mut self, at: At, truth: &GroundTruth, desired: Option<u64>) {
        self.duplicate_seconds +=
            truth.ready.values().map(|tasks| tasks.len() as u64 - 1).sum::<u64>();
        self.gap_seconds += self.gaps.len() as u64;
        let ready = truth.ready.len() as u64;
        let desired = desired.unwrap_or(self.latest.0);
        self.latest = (desired, ready);
        self.shortfall_since = (ready < desired).then(|| self.shortfall_since.unwrap_or(at));
        self.provisioned &= self.shortfall_since.is_some();
        if self.measure_from.is_some_and(|from| from <= at) {
            self.running.record(desired, ready);
        }
    }

    /// Samples the autoscaled services, once per virtual second.
    pub fn sample_scaling(&mut self, at: At, all: &[ScalingSample]) {
        self.scaling.on_second(at, all);
    }

    pub fn volumes(&self) -> VolumeMetrics {
        self.writers.volumes
    }

    pub fn scaling_metrics(&self) -> ScalingMetrics {
        self.scaling.metrics
    }

    /// Stops tracking a slot that is no longer desired.
    pub fn forget_gap(&mut self, slot_id: SlotId) {
        self.gaps.remove(&slot_id);
        self.served.remove(&slot_id);
        self.moves.forget(slot_id);
    }

    pub fn record_fault(&mut self, kind: impl Into<String>) {
        self.faults += 1;
        *self.faults_by_kind.entry(kind.into()).or_default() += 1;
    }

    pub fn open_gaps(&self) -> usize {
        self.gaps.len()
    }

    /// Returns the start time of the oldest open gap.
    pub fn oldest_gap(&self) -> Option<At> {
        self.gaps.values().min().copied()
    }

    pub fn moves(&self) -> StartCounts {
        self.moves.moves
    }

    /// The p-th percentile of closed gaps.
    pub fn gap(&self, percent: usize) -> Option<Span> {
        let mut gaps = self.closed_gaps.clone();
        gaps.sort();
        percentile(&gaps, percent)
    }
}

/// Returns the given percentile of a sorted slice.
fn percentile(sorted: &[Span], percent: usize) -> Option<Span> {
    let last = sorted.len().checked_sub(1)?;
    sorted.get((last * percent).div_ceil(100)).copied()
}

#[cfg(test)]
mod tests;
