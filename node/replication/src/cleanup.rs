//! Turns data that is not part of a volume's history into conflict copies, and removes copies that are no longer
//! needed.

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::volumes::{VolumeMark, VolumeReport, VolumeRole};

use super::bundle::Bundle;
use super::disk::{Inspection, Ticket, VolumeState};
use super::job::{Job, JobResult, Outcome};
use super::{Context, Owner, RETRY};

/// A host that is no longer a standby keeps its copy this long.
const RETENTION: Millis = Millis(60_000);
/// Interval at which conflict copies are reported again, so that a dismissal is noticed long before its tombstone expires.
const RELIST_INTERVAL: Millis = Millis(3_600_000);

#[derive(Debug, Default)]
pub(super) struct Cleanup {
    /// When this host got its current role.
    since: Instant,
    /// The inspection that a removal waits for.
    removing: Option<Ticket>,
}

impl Cleanup {
    pub(super) fn new(since: Instant) -> Self {
        Self { since, removing: None }
    }
}

impl Bundle {
    /// The next job that has to run before the local volumes may be overwritten or removed. Files that may exist
    /// nowhere else are moved aside into a conflict copy, which is a separate volume that is kept for the operator.
    pub(super) fn next_conflict(&self, inspection: &Inspection, me: NodeId) -> Option<Job> {
        let assignment = self.assignment.as_ref()?;
        // An edited volume is of no use without the rest of its bundle. The rest goes first, while the edit still shows.
        if inspection.any(|state| state.is_modified() && state.has_files) {
            let mut members = inspection.volumes.iter().zip(&assignment.volumes);
            let intact = members.find(|(state, _)| state.position().is_some() && state.has_files);
            if let Some((_, member)) = intact {
                return Some(Job::KeepAsConflict { volume: member.name.clone() });
            }
        }
        // `state.own` alone does not show the writer: a standby whose promotion was undone has also sealed its copy
        // itself.
        let is_writer = assignment.has_writer() && assignment.is_writer(me);
        inspection.volumes.iter().zip(&assignment.volumes).find_map(|(state, member)| {
            let may_be_unique = match state.mark {
                Some(VolumeMark::Copy(position)) => {
                    // A writer that has lost another volume of the bundle fetches all of them, perhaps from an older copy.
                    let is_own_term = state.own && is_writer && position.epoch == assignment.epoch;
                    state.is_modified()
                        || state.has_skipped
                        || is_own_term
                        || member.history.excludes(position, state.own, assignment.epoch)
                }
                // An incomplete copy has only data that came from another host.
                Some(VolumeMark::Filling) => false,
                Some(VolumeMark::Written { .. }) => true,
                None => state.has_files,
            };
            let volume = (may_be_unique && !state.external).then(|| member.name.clone())?;
            Some(if state.has_files {
                Job::KeepAsConflict { volume }
            } else {
                Job::Unmark { volume }
            })
        })
    }

    /// Whether the data belongs to a volume that an operator has removed, as opposed to later data under the same name.
    pub(super) fn is_removed(&self, volume: &VolumeState) -> bool {
        let Some(assignment) = &self.assignment else { return false };
        // Epoch 0 numbers the data that existed before the volume had a writer. This is the round that was adopted.
        let adopted =
            assignment.volumes.first().and_then(|first| first.history.last_rounds.get(&0));
        let is_covered = |epoch| match volume.mark {
            Some(VolumeMark::Filling) => true,
            // Any other round at epoch 0 may be new data that is being adopted.
            Some(VolumeMark::Copy(copy)) if copy.epoch == 0 => adopted == Some(&copy.round),
            mark => {
                mark.and_then(VolumeMark::epoch).is_some_and(|marked| (1..=epoch).contains(&marked))
            }
        };
        assignment.removed.is_some_and(is_covered) && !volume.is_modified()
    }

    /// The next job that frees the name of a removed volume. Data of a term that the volume is not known to have had may be
    /// another cluster's, so it is kept. If the volume was only moved, so are the writes that the move has left out.
    pub(super) fn next_removal(&self, inspection: &Inspection, me: NodeId) -> Job {
        if self.assignment.as_ref().is_some_and(|assignment| assignment.keeps_unique_writes)
            && let Some(job @ Job::KeepAsConflict { .. }) = self.next_conflict(inspection, me)
        {
            return job;
        }
        let members = self.assignment.iter().flat_map(|assignment| &assignment.volumes);
        for (state, member) in inspection.volumes.iter().zip(members) {
            let known = &member.history.epochs;
            let is_unknown = |epoch| epoch != 0 && !known.is_empty() && !known.contains(&epoch);
            if state.has_files && state.mark.and_then(VolumeMark::epoch).is_some_and(is_unknown) {
                return Job::KeepAsConflict { volume: member.name.clone() };
            }
        }
        Job::Remove { fingerprints: inspection.fingerprints() }
    }

    /// Removes local data that the assignment no longer needs.
    pub(super) fn advance_cleanup(&mut self, context: &mut Context) {
        match self.role() {
            Some(&VolumeRole::Idle { redundant, .. }) => self.clean_up_copy(redundant, context),
            Some(VolumeRole::Removed) => self.clean_up_removed_volume(context),
            _ => {}
        }
    }

    /// This host is neither the writer nor a standby. Data outside the volume's history becomes a conflict copy. The rest is removed
    /// after [`RETENTION`], if the core has found it redundant.
    fn clean_up_copy(&mut self, is_redundant: bool, context: &mut Context) {
        let Some(inspection) = self.inspect_for_cleanup() else { return };
        if inspection.any(|volume| volume.in_use) {
            self.cleanup.removing = None;
        } else if let Some(job) = self.next_conflict(&inspection, context.me) {
            // A host that has just returned may be about to become a standby, which can reuse the data.
            if !self.has_reusable_data(&inspection)
                || context.is_due(self.cleanup.since + RETENTION)
            {
                self.start_on_disk(job, context);
            }
        } else if inspection.any(|volume| volume.mark.is_some())
            && !inspection.any(|volume| volume.external)
            && context.is_due(self.cleanup.since + RETENTION)
            && is_redundant
        {
            self.advance_removal(Job::Remove { fingerprints: inspection.fingerprints() }, context);
        } else {
            self.cleanup.removing = None;
        }
    }

    /// An operator has removed the volume. While a container still uses it, it is inspected again every [`RETRY`].
    fn clean_up_removed_volume(&mut self, context: &mut Context) {
        let Some(inspection) = self.inspect_for_cleanup() else { return };
        if inspection.any(|volume| volume.in_use) {
            self.cleanup.removing = None;
            if context.is_due(self.cleanup.since + RETRY) {
                self.cleanup =
                    Cleanup { since: context.now.at, removing: Some(self.disk.ticket()) };
            }
        } else if inspection.any(|volume| self.is_removed(volume)) {
            self.advance_removal(self.next_removal(&inspection, context.me), context);
        } else {
            self.cleanup.removing = None;
        }
    }

    /// The inspection that a removal waits for, or else the latest one.
    fn inspect_for_cleanup(&mut self) -> Option<Inspection> {
        self.disk.inspection(self.cleanup.removing.unwrap_or_default())
    }

    /// Starts the job only if a new inspection has led to it too, because the last one may be half a minute old.
    fn advance_removal(&mut self, job: Job, context: &mut Context) {
        if self.cleanup.removing.is_none() {
            self.cleanup.removing = Some(self.disk.ticket());
        } else if self.start_on_disk(job, context) {
            self.cleanup.removing = None;
        }
    }
}

/// Keeps every conflict copy on the disk listed until an operator dismisses it. Each process reports all of them,
/// because the records may have been lost or restored from a backup. Dismissals are recorded on disk.
#[derive(Debug)]
pub(super) struct ConflictListing {
    /// When to search the disk.
    search_at: Option<Instant>,
    /// Pairs of a volume and a conflict copy that remain to be reported. The last one is in progress.
    queue: Vec<(String, String)>,
    /// The job in flight, if there is one.
    step: Option<ListingStep>,
}

#[derive(Clone, Copy, Debug)]
enum ListingStep {
    Searching,
    Reporting,
    /// Records on disk that an operator has dismissed the conflict copy.
    Marking,
}

impl ConflictListing {
    pub(super) fn new(at: Instant) -> Self {
        Self { search_at: Some(at), queue: Vec::new(), step: None }
    }

    pub(super) fn wake(&self) -> Option<Instant> {
        if self.step.is_none() { self.search_at } else { None }
    }

    pub(super) fn request(&mut self, context: &mut Context) {
        self.search_at = Some(context.now.at);
        self.advance(context);
    }

    pub(super) fn advance(&mut self, context: &mut Context) {
        if self.step.is_some() {
            return;
        }
        let (step, job) = if let Some((volume, conflict)) = self.queue.last().cloned() {
            (ListingStep::Reporting, Job::Report(VolumeReport::ConflictCopy { volume, conflict }))
        } else if self.search_at.take_if(|at| *at <= context.now.at).is_some() {
            (ListingStep::Searching, Job::FindConflicts)
        } else {
            return;
        };
        self.step = Some(step);
        context.start(&[], Owner::Conflicts, job);
    }

    pub(super) fn finish(&mut self, result: JobResult, context: &mut Context) {
        match (self.step.take(), result) {
            (Some(ListingStep::Searching), Ok(Outcome::Conflicts(found))) => {
                let again = (!found.is_empty()).then(|| context.now.at + RELIST_INTERVAL);
                (self.search_at, self.queue) = (self.search_at.or(again), found);
            }
            (Some(ListingStep::Reporting), Ok(Outcome::Dismissed)) => {
                if let Some((_, conflict)) = self.queue.pop() {
                    self.step = Some(ListingStep::Marking);
                    context.start(&[], Owner::Conflicts, Job::MarkDismissed { conflict });
                }
            }
            (Some(ListingStep::Reporting), Ok(_)) => _ = self.queue.pop(),
            // If marking failed, the next search retries it.
            (Some(ListingStep::Marking), _) => {}
            _ => {
                self.queue.clear();
                self.search_at = Some(context.now.at + RETRY);
            }
        }
        self.advance(context);
    }
}
