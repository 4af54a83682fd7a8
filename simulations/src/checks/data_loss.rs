//! A crash loses only the last seconds of writes to a replicated volume, and no more than the failover reports.
//!
//! Every crash, freeze or network partition that hits a writer is a case, whether or not a failover follows: at that
//! moment, its standbys must have all but the last seconds. Only an earlier fault on the writer, the standby or the link
//! between them excuses a larger lag. The reported loss must be an upper bound whatever the faults.
//!
//! A case is also exempt if the volume has no standby yet, or if a new writer term or an operator's edit has followed
//! the standby's last round.
//!
//! Where rounds are cheap, the product's tighter bound applies. Few crashes hit such a volume, so that is checked after every write.
//! These samples do not count as cases, because they would hide a lack of crashes.
//!
//! An interval that the volume's labels ask for is added to both bounds.

use std::collections::{BTreeMap, BTreeSet};

use membership::record::Kind;
use membership::time::Millis;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::models::volumes::{Entry, NOTHING};
use crate::world::impairments::Component;
use crate::world::observation::{Observation, StandbyEvent, VolumeChange};
use crate::world::volumes::IN_FLIGHT;

/// The most that a crash may lose of a busy volume: the writes of the five seconds since the last round, plus those during a round.
const MAX_LOSS: Span = Span::secs(10);
/// How long replication may take to resume after a fault, or in a new writer term.
const RECOVERY: Span = Span::secs(30);
/// A container writes once per second, so a host that has written within this time is a writer.
const WRITING: Span = Span::ms(1_500);
/// The components that replication depends on.
const NEEDED: &[Component] = &[Component::Process, Component::Engine, Component::Disk];

#[derive(Debug, Default)]
pub(super) struct DataLoss {
    volumes: BTreeMap<String, Replication>,
    /// The network partitions before the latest change.
    partition_of: BTreeMap<HostIx, usize>,
}

#[derive(Debug, Default)]
struct Replication {
    /// The latest write of a container on each host.
    writes: BTreeMap<HostIx, (At, Entry)>,
    standbys: BTreeSet<HostIx>,
    /// The host of the latest writer term.
    writer: Option<HostIx>,
    latest_epoch: u64,
    /// By epoch: the host of each term, and the epoch of the term before it.
    terms: BTreeMap<u64, (HostIx, u64)>,
    /// When a writer term last began.
    term_began: At,
    /// When an operator or the loss of a disk last changed a copy.
    tampered: At,
    /// Until when writes have escaped the time stamps, so that a round may have missed them.
    hidden_until: At,
    /// It belongs to the member of a group, which has a standby only while it moves.
    is_member: bool,
    /// The longest interval that its labels have asked for.
    interval: Span,
}

/// Returns the times of the first and the last write up to `newest` that the host's copy lacks. Returns `None` if it
/// lacks nothing or has another history.
fn missing_writes(
    truth: &GroundTruth,
    host: HostIx,
    volume: &str,
    newest: Entry,
) -> Option<(At, At)> {
    let entries = &truth.entries;
    let own = entries.last.get(&(host, volume.to_owned())).copied().unwrap_or(NOTHING);
    let first = *entries.beyond(own, newest)?.last()?;
    Some((entries.get(first)?.at, entries.get(newest)?.at))
}

impl Replication {
    /// The writer of a term from which the latest one does not descend. If both sides of a partition write, a failover
    /// reports the loss on its own side.
    fn writer_of_other_branch(&self, epoch: u64) -> Option<HostIx> {
        let before =
            |later: &u64| self.terms.get(later).map(|term| term.1).filter(|after| after < later);
        let mut ancestors = std::iter::successors(Some(self.latest_epoch), before);
        if ancestors.any(|ancestor| ancestor == epoch) {
            return None;
        }
        self.terms.get(&epoch).map(|(host, _)| *host)
    }

    /// Checks the lag of the standbys at the moment when a fault hits the writer.
    fn check_lag(
        &self,
        at: At,
        volume: &str,
        (writer, newest): (HostIx, Entry),
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let mut is_judged = false;
        for standby in self.standbys.iter().filter(|standby| **standby != writer) {
            let Some(held) = truth.entries.last.get(&(*standby, volume.to_owned())) else {
                continue;
            };
            // After a partition, the standby of a superseded writer keeps its copy as a conflict copy, and follows the successor.
            if *held == NOTHING && self.writer != Some(writer) {
                continue;
            }
            // A fault from before the standby's newest write excuses nothing, because replication has resumed since.
            let since =
                truth.entries.get(*held).map_or(At::ZERO, |entry| entry.at).max(at - RECOVERY);
            if self.term_began.max(self.tampered) > since
                || truth.entries.beyond(*held, newest).is_none()
                || !truth.health.is_pair_calm((writer, *standby), NEEDED, since..at)
            {
                continue;
            }
            is_judged = true;
            if let Some((first, last)) = missing_writes(truth, *standby, volume, newest)
                && last.since(first) > MAX_LOSS + self.interval
            {
                let lag = last.since(first);
                let text = format!(
                    "{writer} fails while its healthy standby {standby} lacks {lag} of {volume}"
                );
                findings.push(at, Invariant::LostData, text);
            }
        }
        findings.applies(Invariant::LostData, is_judged);
    }

    /// Checks what a crash of the writer would lose now, although its rounds are cheap.
    fn check_light_load(
        &self,
        at: At,
        volume: &str,
        (writer, standby): (HostIx, HostIx),
        max_loss: Span,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let since = at - RECOVERY;
        if let Some((_, newest)) = self.writes.get(&writer)
            && let Some((first, last)) = missing_writes(truth, standby, volume, *newest)
            && last.since(first) > max_loss + self.interval
            && self.term_began.max(self.tampered) <= since
            && truth.health.is_pair_calm((writer, standby), NEEDED, since..at)
        {
            let lag = last.since(first);
            let text = format!(
                "{standby} lacks {lag} of {volume}, although its rounds from {writer} are cheap"
            );
            findings.push(at, Invariant::LostData, text);
        }
    }

    /// Checks the writes that a new writer leaves behind.
    fn check_promotion(
        &self,
        at: At,
        volume: &str,
        (host, reported): (HostIx, Option<Millis>),
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        for (writer, (_, newest)) in &self.writes {
            let Some((first, last)) = missing_writes(truth, host, volume, *newest) else {
                continue;
            };
            if truth.entries.is_removed(*newest) {
                continue;
            }
            let loss = last.since(first);
            let text =
                format!("{host} takes {volume} over without the last {loss} of writes on {writer}");
            // A reinstalled host that has met no member is a cluster of its own, in which the volume is new.
            let keys = truth.disks.get(&host).into_iter().flat_map(BTreeMap::keys);
            let is_alone = keys.filter(|key| key.kind == Kind::Admission).count() == 1;
            let since = first - RECOVERY;
            let mut concerned = self.standbys.iter().chain([&host]);
            let is_calm = !is_alone
                && self.tampered <= since
                && concerned
                    .all(|other| truth.health.is_pair_calm((*writer, *other), NEEDED, since..last));
            if is_calm && loss > MAX_LOSS + self.interval {
                let text = format!("{text}, which had no earlier fault");
                findings.push(at, Invariant::LostData, text);
            }
            // The losses of earlier writers were reported by their own successors.
            // A host that is no standby and reports no loss continues its own side of a partition, which is no failover.
            if self.writer != Some(*writer) || reported.is_none() && !self.standbys.contains(&host)
            {
                continue;
            }
            // A clone reports on its own history, which is not the original's.
            let is_cloned = truth.has_clone(at, *writer) || truth.has_clone(at, host);
            let is_judged = !is_alone && !is_cloned && first > self.hidden_until;
            let reported = reported.map_or(Span::ZERO, Span::from);
            if findings.applies(Invariant::ReportedLoss, is_judged) && loss > reported {
                let text = format!("{text}, but reports {reported}");
                findings.push(at, Invariant::ReportedLoss, text);
            }
        }
    }
}

impl DataLoss {
    /// Whether the latest change has stopped the host's node, or has separated it from a node that still runs.
    fn is_hit(&self, host: HostIx, truth: &GroundTruth) -> bool {
        let Some(before) = self.partition_of.get(&host) else { return false };
        let Some(now) = truth.partition_of.get(&host) else { return true };
        truth
            .partition_of
            .iter()
            .any(|(other, side)| side != now && self.partition_of.get(other) == Some(before))
    }
}

impl Check for DataLoss {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Partitions(_) => {
                for (volume, state) in &self.volumes {
                    if state.is_member && state.standbys.is_empty() {
                        continue;
                    }
                    for (writer, (when, newest)) in &state.writes {
                        if at.since(*when) <= WRITING && self.is_hit(*writer, truth) {
                            state.check_lag(at, volume, (*writer, *newest), truth, findings);
                        }
                    }
                }
                self.partition_of.clone_from(&truth.partition_of);
            }
            Observation::VolumesLost { host } => {
                for state in self.volumes.values_mut() {
                    if state.standbys.remove(host) {
                        state.tampered = at;
                    }
                }
            }
            Observation::Volume { host, volume, change } => {
                let state = self.volumes.entry(volume.clone()).or_default();
                if *change == VolumeChange::Hidden {
                    state.hidden_until = at + IN_FLIGHT;
                }
                match change {
                    VolumeChange::Wrote { entry, task, .. } => {
                        state.is_member |= truth.is_member(*task);
                        state.writes.insert(*host, (at, *entry));
                    }
                    VolumeChange::Standby(StandbyEvent::FollowsLightLoad { writer, max_loss }) => {
                        state.check_light_load(
                            at,
                            volume,
                            (*writer, *host),
                            *max_loss,
                            truth,
                            findings,
                        );
                    }
                    VolumeChange::Standby(StandbyEvent::HasInterval(interval)) => {
                        state.interval = state.interval.max(*interval);
                    }
                    VolumeChange::Received => _ = state.standbys.insert(*host),
                    VolumeChange::StandbyEnded | VolumeChange::Removed { .. } => {
                        _ = state.standbys.remove(host)
                    }
                    VolumeChange::TermBegins { epoch, after, lost, reaches } => {
                        if state.writer.is_some_and(|writer| !reaches.contains(&writer)) {
                            // A handover on one side of a partition is judged by the writes of the host that hands over.
                            let predecessor = state.terms.get(after).map(|(writer, _)| *writer);
                            state.writer = predecessor
                                .filter(|writer| writer != host && reaches.contains(writer))
                                .or(state.writer_of_other_branch(*after))
                                .or(state.writer);
                        }
                        state.terms.entry(*epoch).or_insert((*host, *after));
                        state.latest_epoch = *epoch;
                        state.check_promotion(at, volume, (*host, *lost), truth, findings);
                        state.standbys.remove(host);
                        state.term_began = at;
                        state.writer = Some(*host);
                    }
                    // An operator who force-promotes a copy chooses to leave newer writes behind.
                    VolumeChange::TakenOver => {
                        state.writes.clear();
                        state.standbys.remove(host);
                        state.writer = Some(*host);
                        state.tampered = at;
                    }
                    VolumeChange::Deleted | VolumeChange::Edited { .. } | VolumeChange::Hidden => {
                        // The volumes of a bundle are replicated together, and are named after its first.
                        let bundle =
                            self.volumes.iter_mut().filter(|(name, _)| name.starts_with(volume));
                        bundle.for_each(|(_, state)| state.tampered = at);
                    }
                    _ => {}
                }
            }
            _ => {}
        }
    }
}
