//! The host that writes a bundle, or wrote it last: marks the volumes, decides which data may be offered to others, and reports
//! which standbys are in sync.
//!
//! While no task runs, the volumes' current state gets a final position. It is sealed once another host has confirmed it. A later
//! change on this host, such as a restore from a backup, breaks the seal, gets a new position and is replicated like any write.

mod offer;

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::volumes::{
    BundleVolume, Position, VolumeAssignment, VolumeMark, VolumeReport, VolumeRole,
};

use super::bundle::Bundle;
use super::disk::{Inspection, Ticket, VolumeState};
use super::in_sync::Followers;
use super::job::Job;
use super::recheck::Recheck;
use super::{Context, Owner};

/// Minimum interval between two reports to the core.
const REPORT_INTERVAL: Millis = Millis(1_000);
/// A planned move waits this long for a standby to reconnect for its verification.
const RECONNECT_TIMEOUT: Millis = Millis(10_000);
/// The most data of a bundle that counts as small. A gigabit link carries it in ten seconds.
const SMALL_BUNDLE_BYTES: u64 = 1 << 30;

pub(super) const EXTERNAL: &str = "the volume has mount options or another driver, so its data is not in its own directory and cannot be replicated";

/// The data that this host can send at the moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Offer {
    /// A task is writing: rounds are snapshots.
    Live,
    /// Nothing is writing, and the volumes have these fingerprints.
    Final(Position, Vec<u64>),
    /// Nothing yet. Streams stay open.
    Later,
    Refused(String),
}

/// The state of volumes that nothing writes, until it is sealed: marked on disk as a copy that is valid while the files
/// keep these fingerprints.
#[derive(Clone, Debug)]
struct FinalState {
    position: Position,
    fingerprints: Vec<u64>,
    /// Another host has it.
    confirmed: bool,
    /// Sealing was attempted. An unwritable disk must not prevent a move away from it.
    sealed: bool,
}

/// The verification of standby copies ahead of a planned move.
#[derive(Debug)]
struct Verification {
    since: Instant,
    /// The standbys whose content has not been compared yet.
    pending: BTreeSet<NodeId>,
    reported: bool,
}

#[derive(Debug, Default)]
pub(super) struct Primary {
    /// The epoch of a term in which a task has run, until the volumes are marked as written in it.
    unmarked: Option<u64>,
    final_state: Option<FinalState>,
    pub(super) followers: Followers,
    /// The members whose copies match the final round since a task last ran.
    flushed: BTreeSet<NodeId>,
    /// The position of that round.
    flushed_position: Position,
    /// An inspection that follows the latest addition to `flushed`.
    flushed_ticket: Ticket,
    /// The value of `flushed` that the core knows.
    reported_flushed: BTreeSet<NodeId>,
    verification: Option<Verification>,
    /// The standbys whose cached hashes have not been checked since a planned move began. This outlasts the verification, because
    /// a move does not wait long for a standby that is away.
    awaited_rereads: BTreeSet<NodeId>,
    pub(super) recheck: Recheck,
    /// The member that was last told that this host has lost the term's data.
    successor: Option<NodeId>,
    /// The term whose data the core knows to be lost here.
    reported_missing: Option<u64>,
    /// The term whose size the core knows, and whether that is small.
    reported_size: Option<(u64, bool)>,
    /// The report in flight.
    reporting: Option<VolumeReport>,
    report_at: Instant,
    /// Why the last attempt to read the changes failed.
    pub(super) read_problem: Option<String>,
    pub(super) problem: Option<String>,
}

impl Primary {
    /// Whether another host has confirmed the final state, and it has yet to be sealed.
    pub(super) fn has_final_state(&self) -> bool {
        self.final_state.as_ref().is_some_and(|state| state.confirmed && !state.sealed)
    }

    pub(super) fn note_invalid_copy(&mut self, member: NodeId) {
        self.followers.note_invalid_copy(member);
        self.flushed.remove(&member);
    }

    pub(super) fn flushed(&self) -> &BTreeSet<NodeId> {
        &self.flushed
    }

    /// Handles the result of a member's inspection: the position of its copy, if that is valid.
    pub(super) fn note_position(&mut self, member: NodeId, position: Option<Position>) {
        if position != Some(self.flushed_position) {
            self.flushed.remove(&member);
        }
    }

    /// A mismatch ends the stream that has found it, so the time for a reconnect counts from that stream's last activity.
    pub(super) fn extend_verification(&mut self, at: Instant) {
        self.verification.iter_mut().for_each(|verification| verification.since = at);
    }

    pub(super) fn awaits_reread(&self, member: NodeId) -> bool {
        self.awaited_rereads.contains(&member)
    }

    pub(super) fn note_reread(&mut self, member: NodeId) {
        self.awaited_rereads.remove(&member);
    }

    pub(super) fn awaits_verification(&self, member: NodeId) -> bool {
        self.verification
            .as_ref()
            .is_some_and(|verification| verification.pending.contains(&member))
    }

    /// The member has received a round on a stream that started with a comparison of the content.
    pub(super) fn note_verified(&mut self, member: NodeId) {
        self.verification
            .iter_mut()
            .for_each(|verification| _ = verification.pending.remove(&member));
    }

    pub(super) fn finish_marking(&mut self, epoch: u64, succeeded: bool) {
        self.final_state = None;
        self.unmarked.take_if(|unmarked| succeeded && *unmarked == epoch);
    }

    pub(super) fn finish_sealing(&mut self, position: Position) {
        let sealed = self.final_state.iter_mut().filter(|state| state.position == position);
        sealed.for_each(|state| state.sealed = true);
    }

    /// Remembers what the core has accepted, so that it is not reported again. After a refusal or a report of the
    /// standbys in sync, the next report waits for `REPORT_INTERVAL`.
    pub(super) fn finish_report(&mut self, accepted: bool, at: Instant) {
        let report = self.reporting.take();
        let accepted_report = if accepted { report } else { None };
        match accepted_report {
            Some(VolumeReport::Verified { .. }) => {
                self.verification.iter_mut().for_each(|verification| verification.reported = true)
            }
            Some(VolumeReport::Missing { epoch, .. }) => self.reported_missing = Some(epoch),
            Some(VolumeReport::Measured { epoch, is_small, .. }) => {
                self.reported_size = Some((epoch, is_small))
            }
            Some(VolumeReport::Flushed { to, .. }) => self.reported_flushed = to,
            Some(VolumeReport::Rechecked { number, .. }) => self.recheck.reported = number,
            _ => self.report_at = at + REPORT_INTERVAL,
        }
    }
}

/// Whether the volume holds the data of the term in which this host is the recorded writer.
fn is_current(volume: &VolumeState, member: &BundleVolume, assignment: &VolumeAssignment) -> bool {
    match volume.mark {
        // A directory that was emptied is treated like one that was removed.
        Some(mark) => {
            let oldest = match (mark, member.history.promoted_epoch) {
                (VolumeMark::Written { .. }, Some(promoted)) => promoted.min(assignment.epoch),
                _ => assignment.epoch,
            };
            mark.epoch() >= Some(oldest) && (volume.has_files || !volume.is_modified())
        }
        // Files without a mark count only if the term has adopted data that existed before replication began.
        None => volume.has_files && assignment.adopts(member),
    }
}

impl Bundle {
    /// Whether the volumes hold the latest data, given that this host is the recorded writer.
    pub(super) fn is_current(&self, inspection: &Inspection) -> bool {
        let Some(assignment) = &self.assignment else { return false };
        let mut volumes = inspection.volumes.iter().zip(&assignment.volumes);
        volumes.all(|(volume, member)| is_current(volume, member, assignment))
    }

    /// Whether the volumes hold this host's writes of an earlier term. They are newer than any standby copy of that
    /// term, and the best data left if all later terms are lost.
    pub(super) fn is_superseded(&self, inspection: &Inspection) -> bool {
        let Some((assignment, written)) = self.assignment.as_ref().zip(inspection.written()) else {
            return false;
        };
        let is_known = |member: &BundleVolume| member.history.epochs.contains(&written.epoch);
        written.epoch < assignment.epoch
            && assignment.volumes.iter().all(is_known)
            && inspection.any(|volume| volume.has_files)
    }

    /// Whether this host is the idle writer and has lost the term's data.
    fn is_missing(&self) -> bool {
        matches!(self.role(), Some(VolumeRole::Primary { running: false, .. }))
            && self.disk.peek().is_some_and(|inspection| !self.is_current(inspection))
    }

    /// Resets the state that a change of the assignment has outdated. `before` is the previous assignment.
    pub(super) fn update_primary(
        &mut self,
        before: Option<&VolumeAssignment>,
        context: &mut Context,
    ) {
        // The epoch of the term, if this host is its writer.
        let term = |assignment: Option<&VolumeAssignment>| {
            Some(assignment.filter(|assignment| assignment.is_writer(context.me))?.epoch)
        };
        let (old_term, new_term) = (term(before), term(self.assignment.as_ref()));
        let primary = &mut self.primary;
        if old_term != new_term {
            (primary.unmarked, primary.final_state, primary.read_problem) = (None, None, None);
            primary.followers = Followers::new(context.now.at);
        }
        let running = |assignment: Option<&VolumeAssignment>| {
            assignment.is_some_and(|assignment| {
                matches!(assignment.role, VolumeRole::Primary { running: true, .. })
            })
        };
        // A task has begun to write, so the volumes must be marked as written and no longer have a final state.
        if running(self.assignment.as_ref()) && (!running(before) || old_term != new_term) {
            (primary.unmarked, primary.final_state) = (new_term, None);
        }
        let role = self.assignment.as_ref().map(|assignment| &assignment.role);
        // The standbys' final round is complete only while this host stays the writer and no task runs.
        if old_term != new_term || !matches!(role, Some(VolumeRole::Primary { running: false, .. }))
        {
            primary.flushed.clear();
            primary.reported_flushed.clear();
        }
        match role {
            Some(VolumeRole::Primary { moving: true, running, in_sync, .. }) => {
                if primary.verification.is_none() {
                    let (since, pending) = (context.now.at, in_sync.clone());
                    primary.verification = Some(Verification { since, pending, reported: false });
                    // The host that starts a stopped service reads its copy anyway.
                    primary.awaited_rereads =
                        if *running { in_sync.clone() } else { BTreeSet::new() };
                    // Every new stream starts by comparing the content of both sides.
                    self.close_senders(context);
                }
            }
            Some(VolumeRole::Primary { running: false, .. }) => primary.verification = None,
            _ => (primary.verification, primary.awaited_rereads) = (None, BTreeSet::new()),
        }
    }

    /// Marks and seals the volumes, and sends the core one report at a time.
    pub(super) fn advance_primary(&mut self, context: &mut Context) {
        self.mark_written(context);
        self.seal_confirmed_state(context);
        let Some(VolumeRole::Primary { copies, in_sync, .. }) = self.role().cloned() else {
            return;
        };
        let adopting = false;
        let offer = self.offer(adopting, context);
        self.primary.problem = self.describe_problem(&offer, !copies.is_empty());
        let has_changed_since_flush =
            matches!(offer, Offer::Final(latest, _) if latest != self.primary.flushed_position);
        if self.disk.has_skipped || has_changed_since_flush {
            self.primary.flushed.clear();
        }
        if self.primary.reporting.is_some() || !context.is_due(self.primary.report_at) {
            return;
        }
        let successors = self.possible_successors(&offer, &copies, &in_sync, context);
        if let Some(report) = self.next_report(successors, &in_sync, context) {
            self.primary.reporting = Some(report.clone());
            context.start(&self.volumes, Owner::Primary, Job::Report(report));
        }
    }

    /// Turns the volumes into a valid copy once another host has their final state.
    fn seal_confirmed_state(&mut self, context: &mut Context) {
        if let Some(FinalState { position, fingerprints, confirmed: true, sealed: false }) =
            self.primary.final_state.clone()
        {
            self.start_on_disk(Job::Seal { position, fingerprints }, context);
        }
    }

    /// Why the writer's changes do not reach its standbys, for operators.
    fn describe_problem(&self, offer: &Offer, has_standbys: bool) -> Option<String> {
        let in_use = self.disk.peek().filter(|inspection| inspection.has_exclusive_writer());
        match (offer, in_use) {
            (Offer::Refused(reason), _) => Some(reason.clone()),
            // A second writer is refused, so this is a container of shoal, such as a task that is still stopping.
            (Offer::Later, Some(inspection)) if self.primary.unmarked.is_none() => Some(format!(
                "{} still writes the volume; replication continues when it has stopped",
                inspection.name_writer()
            )),
            _ if has_standbys => self.primary.read_problem.clone(),
            _ => None,
        }
    }

    /// The standbys among `copies` that the core should record as in sync. It has recorded `recorded`.
    fn possible_successors(
        &self,
        offer: &Offer,
        copies: &BTreeSet<NodeId>,
        recorded: &BTreeSet<NodeId>,
        context: &mut Context,
    ) -> BTreeSet<NodeId> {
        let is_external =
            self.disk.peek().is_some_and(|inspection| inspection.any(|volume| volume.external));
        match offer {
            // No copy is complete. Rounds continue, so that an operator can still promote the rest of the data.
            _ if self.disk.has_skipped => BTreeSet::new(),
            Offer::Live | Offer::Final(..) => self.standbys_in_sync(copies, recorded, context),
            _ if is_external => BTreeSet::new(),
            // A task keeps writing to a damaged volume, so its standbys fall behind.
            _ if self.disk.is_damaged => self.standbys_in_sync(copies, recorded, context),
            // While this host's own data is unusable, the standbys that it refuses still have the best available data.
            _ => recorded.clone(),
        }
    }

    /// The most urgent fact that the core does not know yet. `in_sync` are the standbys that are in sync, and `recorded` those that
    /// the core believes to be.
    fn next_report(
        &mut self,
        in_sync: BTreeSet<NodeId>,
        recorded: &BTreeSet<NodeId>,
        context: &mut Context,
    ) -> Option<VolumeReport> {
        let (volume, epoch) = (self.name(), self.epoch());
        let Primary { flushed, reported_flushed, .. } = &self.primary;
        // A shutdown relies on the last report, so its withdrawal comes first.
        Some(if !reported_flushed.is_subset(flushed) {
            VolumeReport::Flushed { volume, epoch, to: reported_flushed & flushed }
        } else if in_sync != *recorded {
            VolumeReport::Copied { volume, epoch, to: in_sync }
        } else if self.has_empty_joiners() && self.primary.followers.have_confirmed(recorded) {
            VolumeReport::CopiedNewVolumes { volume, epoch }
        } else if self.primary.reported_missing != Some(epoch) && self.is_missing() {
            VolumeReport::Missing { volume, epoch }
        } else if !self.disk.is_damaged && !self.disk.has_skipped && self.is_verified(context) {
            VolumeReport::Verified { volume, epoch }
        } else if self.has_unreported_flush() {
            VolumeReport::Flushed { volume, epoch, to: self.primary.flushed.clone() }
        } else if let Some(number) = self.advance_recheck(context) {
            VolumeReport::Rechecked { volume, number }
        } else {
            VolumeReport::Measured { volume, epoch, is_small: self.unreported_size()? }
        })
    }

    /// Whether the volumes of a running task are small. Returns `None` if that is unknown, or if the core knows it.
    fn unreported_size(&self) -> Option<bool> {
        let VolumeRole::Primary { running: true, .. } = self.role()? else { return None };
        let sizes = self.disk.peek()?.volumes.iter().map(|volume| volume.bytes);
        let is_small = sizes.fold(0, u64::saturating_add) <= SMALL_BUNDLE_BYTES;
        (self.primary.reported_size != Some((self.epoch(), is_small))).then_some(is_small)
    }

    /// A final round counts only if the volumes were not edited while it was in transit.
    fn has_unreported_flush(&mut self) -> bool {
        self.primary.flushed != self.primary.reported_flushed
            && self.disk.has_inspected_or_failed(self.primary.flushed_ticket)
    }

    /// Marks the volumes that a task has started on. Unmarked volumes are accepted only if the term adopts them: otherwise the engine
    /// has created them in place of missing ones, and they must not replace the standby copies.
    fn mark_written(&mut self, context: &mut Context) {
        let Some(epoch) = self.primary.unmarked else { return };
        let Some((inspection, assignment)) = self.disk.current().zip(self.assignment.as_ref())
        else {
            return;
        };
        // A node whose data directory was restored may not know its latest term yet. An earlier mark would disown that term's data.
        let is_marked = |volume: &VolumeState| {
            matches!(volume.mark, Some(VolumeMark::Written { epoch: marked }) if marked >= epoch)
                && volume.former.is_none()
        };
        let may_be_marked = |(volume, member): (&VolumeState, &BundleVolume)| {
            let is_known =
                volume.mark.map_or(assignment.adopts(member), |mark| mark != VolumeMark::Filling);
            volume.exists && !volume.external && is_known
        };
        if inspection.volumes.iter().all(is_marked) {
            self.primary.unmarked = None;
        } else if inspection.volumes.iter().zip(&assignment.volumes).all(may_be_marked) {
            let job = Job::MarkWritten { epoch, create: None, accept_damage: false };
            self.start_on_disk(job, context);
        } else if !matches!(assignment.role, VolumeRole::Primary { running: true, .. }) {
            self.primary.unmarked = None;
        }
    }

    /// Whether the verification for a planned move is complete and not reported yet. A standby without a stream is waited for only
    /// until [`RECONNECT_TIMEOUT`].
    fn is_verified(&self, context: &mut Context) -> bool {
        let Some(verification) =
            self.primary.verification.as_ref().filter(|verification| !verification.reported)
        else {
            return false;
        };
        let waits = !context.is_due(verification.since + RECONNECT_TIMEOUT);
        !verification.pending.iter().any(|member| waits || self.is_sending_to(*member))
    }

    /// Records that a member has received everything up to `position`. With `last`, that was a final round, read while
    /// nothing wrote the volumes. `clock_ms` is a reading of the member's clock.
    pub(super) fn confirm(
        &mut self,
        from: NodeId,
        position: Position,
        last: bool,
        clock_ms: u64,
        context: &mut Context,
    ) {
        let equal_at = self.confirm_sent(from, position, clock_ms, context.now.at);
        if position.epoch == self.epoch() {
            self.primary.followers.note_confirmation(from, equal_at, context.now.at);
        }
        let is_latest_round = equal_at.is_some();
        if is_latest_round {
            // While the stream still prepares a move, a single round does not show that the standby is ready for it.
            if !self.is_preparing_move(from) {
                self.primary.note_verified(from);
            }
            let idle = matches!(self.role(), Some(VolumeRole::Primary { running: false, .. }));
            let current =
                matches!(self.offer(false, context), Offer::Final(it, _) if it == position);
            if last && idle && current {
                self.note_flushed(from, position);
            }
        }
        if let Some(state) = self.primary.final_state.as_mut()
            && last
            && state.position == position
        {
            state.confirmed = true;
            // The data of an overruled term lacks what the recorded writer has written, so it is not fresh.
            if position.epoch <= self.epoch() {
                self.standby.note_handover(position, context.now.at);
            }
        }
    }

    /// The member has the final round at `position`, which is the volumes' current state.
    fn note_flushed(&mut self, member: NodeId, position: Position) {
        let primary = &mut self.primary;
        if primary.flushed_position != position {
            primary.flushed.clear();
        }
        if primary.flushed.insert(member) {
            (primary.flushed_position, primary.flushed_ticket) = (position, self.disk.ticket());
        }
    }
}
