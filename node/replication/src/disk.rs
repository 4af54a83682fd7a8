//! The on-disk state of a bundle's volumes. Runs at most one disk job on them at a time.
//!
//! Inspections detect outside changes from file metadata. They use at most 5% of the time, so they run less often than
//! every five seconds on volumes with very many files.

use membership::time::{Instant, Millis};
use shoal_model::io::volumes::{Position, VolumeMark};

use super::job::{Job, JobResult, Outcome};
use super::writers::Writer;
use super::{Context, Owner, QUICK_RETRY, RETRY};

/// Periodic inspections take at most 1/`INSPECTION_SHARE` of the time.
const INSPECTION_SHARE: u64 = 20;

/// One volume, as found on the disk. The default is a volume that does not exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumeState {
    pub exists: bool,
    /// The engine mounts it from elsewhere, by driver options or a plugin, so its directory is not its data.
    pub external: bool,
    /// It is kept in an image. That remains so after its size has been removed from the labels.
    pub has_image: bool,
    pub has_files: bool,
    /// What replication has recorded about the data: that it is a copy, is being filled, or was written by a task here.
    pub mark: Option<VolumeMark>,
    /// The copy was sealed on this host rather than received from another one.
    pub own: bool,
    /// Changes whenever a file changes.
    pub fingerprint: u64,
    /// The fingerprint when it became a copy, so that a different one shows an outside change. A stored copy may have
    /// none, and gets one with its next round.
    pub seal: Option<u64>,
    /// The volume is marked as written, but still has the files of the copy at this position.
    pub former: Option<Position>,
    /// A running container mounts it read-write.
    pub in_use: bool,
    /// It has failed a scrub, or writes to it did not reach the disk. It is neither promoted nor sent to other hosts.
    pub is_damaged: bool,
    /// It has data that rounds skip, such as a nested subvolume, so no copy of it is complete.
    pub has_skipped: bool,
    pub bytes: u64,
}

impl VolumeState {
    /// Whether it is a copy that something other than replication has changed.
    pub(super) fn is_modified(&self) -> bool {
        self.seal.is_some_and(|seal| seal != self.fingerprint)
    }

    /// The position (the writer's epoch and the round) whose data it has, if it is a complete and unchanged copy.
    pub(super) fn position(&self) -> Option<Position> {
        match self.mark {
            Some(VolumeMark::Copy(position)) if !self.is_modified() => Some(position),
            _ => None,
        }
    }

    /// Whether it has files that did not come by replication.
    pub(super) fn has_local_data(&self) -> bool {
        self.has_files && self.position().is_none() && self.mark != Some(VolumeMark::Filling)
    }
}

/// The volumes of a bundle, in the bundle's order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    pub volumes: Vec<VolumeState>,
    /// Free bytes on the disk that holds volumes.
    pub free: u64,
    /// The containers because of which volumes are [in use](VolumeState::in_use).
    pub writers: Vec<Writer>,
}

impl Inspection {
    /// The position at which all volumes are valid copies.
    pub(super) fn position(&self) -> Option<Position> {
        let first = self.volumes.first()?.position();
        if self.volumes.iter().all(|volume| volume.position() == first) { first } else { None }
    }

    /// Whether the volumes are as a standby has them until the first round after they have joined a bundle: valid copies of different
    /// rounds, or valid copies beside new volumes that have none yet. Once any standby `is_copied`, a volume without a copy is lost
    /// rather than new.
    pub(super) fn has_separate_copies(&self, is_copied: bool) -> bool {
        let is_new =
            |volume: &VolumeState| !is_copied && !volume.has_files && volume.seal.is_none();
        self.position().is_none()
            && self.any(|volume| volume.position().is_some())
            && !self.any(|volume| volume.position().is_none() && !is_new(volume))
    }

    /// The position of data that a task on this host wrote, if all volumes are from the same term. It ranks above every
    /// round that was sent in that term.
    pub(super) fn written(&self) -> Option<Position> {
        let first = self.volumes.first()?.mark;
        let Some(VolumeMark::Written { epoch }) = first else { return None };
        let uniform = !self.any(|volume| volume.mark != first);
        uniform.then_some(Position { epoch, round: u64::MAX })
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.any(|volume| volume.is_damaged)
    }

    pub fn fingerprints(&self) -> Vec<u64> {
        self.volumes.iter().map(|volume| volume.fingerprint).collect()
    }

    pub(super) fn any(&self, test: impl Fn(&VolumeState) -> bool) -> bool {
        self.volumes.iter().any(test)
    }
}

/// Identifies an inspection that starts after the ticket was issued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(u64);

/// Inspections are numbered in the order in which they start, and a [`Ticket`] is such a number.
#[derive(Debug, Default)]
pub(super) struct Disk {
    /// The job in flight, and when it started.
    job: Option<(Job, Instant)>,
    /// The latest inspection, unless a job has changed the volumes since.
    latest: Option<(Ticket, Inspection)>,
    /// The last inspection that has started.
    started: Ticket,
    /// Another inspection has to start while this is above `started`.
    requested: Ticket,
    /// Inspections before this one are outdated.
    valid_from: Ticket,
    retry_at: Instant,
    inspected_at: Instant,
    /// The durations of the last two inspections. The shorter one counts, because the other may have waited for the engine.
    inspection_times: [Millis; 2],
    /// Why the last job failed.
    pub(super) error: Option<String>,
    /// The sizes of the volumes at the last inspection.
    pub(super) bytes: Vec<Option<u64>>,
    /// The last inspection has found a damaged volume.
    pub(super) is_damaged: bool,
    /// The last inspection has found data that rounds skip.
    pub(super) has_skipped: bool,
}

impl Disk {
    /// Requests a new inspection.
    pub(super) fn ticket(&mut self) -> Ticket {
        self.requested = Ticket(self.started.0 + 1);
        self.requested
    }

    /// Discards the latest inspection, and any inspection in flight.
    pub(super) fn invalidate(&mut self) {
        self.latest = None;
        self.valid_from = Ticket(self.started.0 + 1);
    }

    /// The latest inspection, without requesting one.
    pub(super) fn peek(&self) -> Option<&Inspection> {
        self.latest.as_ref().map(|(_, inspection)| inspection)
    }

    /// An inspection at least as recent as the ticket. If there is none, one is requested.
    pub(super) fn inspection(&mut self, ticket: Ticket) -> Option<Inspection> {
        let needed = ticket.max(self.valid_from);
        let latest = self.latest.as_ref().filter(|(number, _)| *number >= needed);
        // An inspection in flight suffices only if it has started late enough.
        if latest.is_none() && (!self.is_inspecting() || self.started < needed) {
            self.requested = Ticket(self.started.0 + 1);
        }
        latest.map(|(_, inspection)| inspection.clone())
    }

    /// Whether there is no point in waiting for the ticket's inspection any longer. Requests it if it is missing.
    pub(super) fn has_inspected_or_failed(&mut self, ticket: Ticket) -> bool {
        self.inspection(ticket).is_some() || self.error.is_some()
    }

    /// The latest inspection. If there is none, one is requested.
    pub(super) fn current(&mut self) -> Option<Inspection> {
        self.inspection(Ticket::default())
    }

    pub(super) fn job(&self) -> Option<&Job> {
        self.job.as_ref().map(|(job, _)| job)
    }

    fn is_inspecting(&self) -> bool {
        self.job() == Some(&Job::Inspect)
    }

    /// Starts the job unless another one is in flight or one has just failed. Returns whether it started.
    pub(super) fn start(&mut self, volumes: &[String], job: Job, context: &mut Context) -> bool {
        if self.job.is_some() || !context.is_due(self.retry_at) {
            return false;
        }
        if volumes.iter().any(|volume| context.locked.contains(volume)) {
            context.wake_at(context.now.at + QUICK_RETRY);
            return false;
        }
        // Any other job may change the volumes, so earlier inspections no longer describe them.
        if job == Job::Inspect {
            self.started.0 += 1;
        } else {
            self.invalidate();
        }
        context.locked.extend(volumes.iter().cloned());
        self.job = Some((job.clone(), context.now.at));
        context.start(volumes, Owner::Disk, job);
        true
    }

    /// Starts an inspection if one was requested, or if `interval` has passed since the last one.
    pub(super) fn advance(
        &mut self,
        volumes: &[String],
        interval: Option<Millis>,
        context: &mut Context,
    ) {
        let [previous, last] = self.inspection_times;
        let interval = interval.map(|min| min.max(previous.min(last) * INSPECTION_SHARE));
        let periodic = interval.is_some_and(|pause| context.is_due(self.inspected_at + pause));
        if periodic || self.requested > self.started {
            self.start(volumes, Job::Inspect, context);
        }
    }

    /// Completes the job in flight and returns it.
    pub(super) fn finish(&mut self, result: &JobResult, at: Instant) -> Option<Job> {
        let (job, started) = self.job.take()?;
        // A stream handles its own failures, which are mostly those of the connection.
        if job.stream().is_none() {
            self.error = result.as_ref().err().map(ToString::to_string);
            if self.error.is_some() {
                self.retry_at = at + RETRY;
                self.invalidate();
            }
        }
        if let Ok(Outcome::Inspected(inspection)) = result
            && self.started >= self.valid_from
        {
            self.inspected_at = at;
            self.inspection_times = [self.inspection_times[1], at.since(started)];
            let size = |volume: &VolumeState| volume.exists.then_some(volume.bytes);
            self.bytes = inspection.volumes.iter().map(size).collect();
            self.is_damaged = inspection.is_damaged();
            self.has_skipped = inspection.any(|volume| volume.has_skipped);
            self.latest = Some((self.started, inspection.clone()));
        }
        Some(job)
    }
}
