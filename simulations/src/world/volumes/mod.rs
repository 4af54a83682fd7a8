//! The simulator's driver of the volume replication state machine ([`shoal_replication`]), which is the product's own.
//!
//! It runs each job after a random delay, on the simulated [`disk`] or over a simulated call ([`transfer`]), and
//! decides nothing. Its state ends with the process; the volumes ([`crate::models::volumes`]) stay. Containers
//! [`write`] whether or not the process runs.

mod bundles;
mod costs;
mod disk;
mod hash_cache;
mod keeper;
mod light_load;
mod reuse;
mod snapshots;
mod standbys;
mod tamper;
mod transfer;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::time::Millis;
use shoal_model::io::command::{Command, CommandError, Reply};
use shoal_model::io::volumes::{Loss, VolumeAssignments, VolumeMark, VolumeReport, VolumeRole};
use shoal_model::io::{CommandId, Input};
use shoal_replication::{Action, Job, JobFailure, JobId, JobResult, Outcome, Replicator, StreamId};

pub use self::bundles::BundleEvent;
pub use self::keeper::CgroupFault;
pub use self::tamper::{IN_FLIGHT, VolumeAct};
use self::transfer::Endpoint;
pub use self::write::{Writer, Writes};
use super::{Event, World};
use crate::kernel::time::{At, Span};
use crate::models::engine::{Boot, EngineState};
use crate::models::links::HostIx;
use crate::models::volumes::Volume;
use crate::world::observation::{Observation, StandbyEvent, VolumeChange};

/// The ids of the driver's commands begin here, far above those of operators.
const FIRST_COMMAND: u64 = 1 << 62;
/// How often a job that cannot proceed is tried again.
const POLL: Span = Span::ms(500);
/// A call to the engine or the core fails after this time.
const CALL_TIMEOUT: Span = Span::secs(20);
/// Stands for a loss that a failover reports as unknown. It is longer than any run.
const UNKNOWN_LOSS: Millis = Millis::from_secs(1_000 * 86_400);

/// Deliberate bugs in the driver, to show that the checks detect them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeBug {
    /// Changes are found only once a minute.
    DetectsChangesLate,
    /// Data that should become a conflict copy is deleted.
    DeletesConflictCopies,
    /// The first round overwrites a former writer's data without keeping it.
    OverwritesReusedData,
    /// An older state is put back while a container writes.
    RestoresDuringWrites,
    /// Changes are found where there are none.
    DetectsSpuriousChanges,
    /// Containers keep writing after their lease has expired.
    WritesAfterLeaseExpiry,
    /// The lease keeper does not repeat a failed cgroup lookup, and does not kill a container that fails to freeze.
    GivesUpOnCgroups,
    /// The last writer's volumes are reported as intact, whatever is on the disk.
    AssumesVolumesIntact,
    /// Conflict copies of an earlier process are not found.
    LosesConflictCopies,
    /// Every copy is reported to match its seal.
    IgnoresSeals,
    /// The inventory lists what was sent instead of the content on the disk.
    SkipsVerification,
    /// The reread ahead of a planned move takes its time, and finds nothing.
    RereadsNothing,
    /// The second volume of a bundle is one entry behind the first in rounds that are sent while a container writes.
    SendsInconsistentBundles,
    /// A catch-up is written into the copy.
    CatchesUpInPlace,
    /// The state machine is not told that a volume waits for its host.
    IgnoresPolicy,
    /// A standby copy is backed up without waiting for it to catch up.
    BacksUpStaleCopy,
    /// The scrub ahead of a planned move is reported as complete from its start.
    MovesDuringScrub,
    /// A snapshot that was taken for another standby is reported as new.
    HidesSnapshotAge,
    /// A copy that has failed its scrub is treated as intact, and is not repaired.
    ForgetsDamage,
    /// Every round is reported as large, so that none is followed by a quick one.
    OverstatesRounds,
    /// A container outside the cluster is reported as one that a node has created.
    TakesSecondWritersForTasks,
}

/// The replication state of one process.
#[derive(Debug, Default)]
pub struct Driver {
    /// Created when it is first needed, so that runs without volumes cost nothing.
    replicator: Option<Replicator>,
    started: At,
    pub assignments: Arc<VolumeAssignments>,
    jobs: BTreeMap<JobId, Running>,
    streams: BTreeMap<StreamId, Endpoint>,
    /// The conflict copies that this process has made.
    conflicts: BTreeSet<String>,
    poll_at: Option<At>,
    /// See [`World::note_disturbance`].
    disturbed_until: At,
}

#[derive(Clone, Debug)]
struct Running {
    volumes: Vec<String>,
    job: Job,
    /// When it was first tried. Its timeouts count from then.
    started: At,
    due: At,
    /// Its request or command has been sent, and it awaits the response.
    sent: bool,
}

impl Driver {
    pub(super) fn begin_at(&mut self, now: At) {
        self.started = now;
    }
}

impl World {
    fn driver(&mut self, ix: HostIx) -> Option<&mut Driver> {
        Some(&mut self.hosts[ix.i()].process.as_mut()?.volumes)
    }

    /// Calls the host's state machine. Its actions are executed in the next poll.
    pub(super) fn replicate<T>(
        &mut self,
        ix: HostIx,
        call: impl FnOnce(&mut Replicator, membership::time::Now) -> T,
    ) -> Option<T> {
        let host = &mut self.hosts[ix.i()];
        let (id, now, started) =
            (host.id, host.now(self.now), host.process.as_ref()?.volumes.started);
        let started = host.now(started);
        let process = host.process.as_mut()?;
        let new = || Replicator::new(id, process.incarnation, started);
        let result = call(process.volumes.replicator.get_or_insert_with(new), now);
        self.plan_volume_poll(ix, self.now);
        Some(result)
    }

    pub(super) fn set_volume_assignments(
        &mut self,
        ix: HostIx,
        assignments: Arc<VolumeAssignments>,
    ) {
        let mut given = Arc::clone(&assignments);
        if self.volume_bug == Some(VolumeBug::IgnoresPolicy) {
            for assignment in Arc::make_mut(&mut given).values_mut() {
                assignment.policy.waits_for_host = false;
            }
        }
        self.replicate(ix, |replicator, now| replicator.set_assignments(now, &given));
        let Some(driver) = self.driver(ix) else { return };
        let before = std::mem::replace(&mut driver.assignments, Arc::clone(&assignments));
        if before != assignments {
            self.note_disturbance(ix, Span::ZERO);
        }
        for (name, assignment) in assignments.iter() {
            let interval = assignment.policy.interval();
            if interval > Millis::ZERO && before.get(name) != Some(assignment) {
                for volume in assignment.names() {
                    self.observe_standby(ix, &volume, StandbyEvent::HasInterval(interval.into()));
                }
            }
            // A volume that has joined a bundle had an assignment under another name. A cancelled promotion has received data too.
            // A standby counts as the writer in between if its clone has begun a term.
            let was_standby = |volume: &String| {
                before.values().any(|earlier| {
                    matches!(
                        earlier.role,
                        VolumeRole::Secondary { .. }
                            | VolumeRole::Promoting(_)
                            | VolumeRole::Primary { .. }
                    ) && earlier.volumes.iter().any(|member| member.name == *volume)
                })
            };
            if matches!(assignment.role, VolumeRole::Idle { .. }) {
                let change = VolumeChange::StandbyEnded;
                let ended =
                    |volume| Observation::Volume { host: ix, volume, change: change.clone() };
                self.observations
                    .extend(assignment.names().into_iter().filter(was_standby).map(ended));
            }
        }
    }

    fn plan_volume_poll(&mut self, ix: HostIx, at: At) {
        let at = at.max(self.now);
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        if process.volumes.poll_at.is_none_or(|planned| at < planned) {
            process.volumes.poll_at = Some(at);
            let boot = process.boot;
            self.queue.push(at, Event::Volumes { host: ix, boot, at });
        }
    }

    /// Runs the jobs and timers that are due.
    pub(super) fn poll_volumes(&mut self, ix: HostIx, boot: Boot, at: At) {
        let now = self.now;
        let process = self.hosts[ix.i()].process_of(boot);
        let Some(process) = process.filter(|process| process.volumes.poll_at == Some(at)) else {
            return;
        };
        if process.frozen {
            process.volumes.poll_at = None;
            self.note_disturbance(ix, POLL);
            return self.plan_volume_poll(ix, now + POLL);
        }
        self.take_actions(ix);
        let jobs = self.driver(ix).into_iter().flat_map(|driver| &driver.jobs);
        let due: Vec<JobId> = jobs.filter(|(_, job)| job.due <= now).map(|(id, _)| *id).collect();
        for id in due {
            self.run_job(ix, id);
            self.take_actions(ix);
        }
        self.replicate(ix, |replicator, now| replicator.tick(now));
        self.take_actions(ix);
        let host = &self.hosts[ix.i()];
        let Some(driver) = host.process.as_ref().map(|process| &process.volumes) else { return };
        let wake = driver.replicator.as_ref().and_then(Replicator::next_wake);
        // The machine's clock has whole milliseconds.
        let wake = wake.map(|wake| host.time_of(wake).max(now + Span::ms(1)));
        let next = driver.jobs.values().map(|job| job.due).chain(wake).min();
        self.driver(ix).into_iter().for_each(|driver| driver.poll_at = None);
        next.into_iter().for_each(|next| self.plan_volume_poll(ix, next));
    }

    fn take_actions(&mut self, ix: HostIx) {
        let replicator = self.driver(ix).and_then(|driver| driver.replicator.as_mut());
        for action in replicator.map(Replicator::take_actions).unwrap_or_default() {
            match action {
                Action::Start { id, volumes, job } => {
                    let due = self.now + self.duration_of(ix, &job);
                    let running = Running { volumes, job, started: due, due, sent: false };
                    self.driver(ix)
                        .into_iter()
                        .for_each(|driver| _ = driver.jobs.insert(id, running.clone()));
                }
                Action::Respond { stream, response } => {
                    self.close_stream(ix, stream, Some(response))
                }
                Action::Close { stream } => self.close_stream(ix, stream, None),
            }
        }
    }

    fn run_job(&mut self, ix: HostIx, id: JobId) {
        let now = self.now;
        let Some(running) = self.driver(ix).and_then(|driver| driver.jobs.get_mut(&id)) else {
            return;
        };
        // A job that waits for a frame is woken by it.
        running.due =
            now + if matches!(running.job, Job::Receive { .. }) { Span::secs(4) } else { POLL };
        let running = running.clone();
        let late = now.since(running.started) > CALL_TIMEOUT;
        let needs_engine = running.job.is_disk_job()
            || matches!(running.job, Job::Snapshot { .. } | Job::FindConflicts);
        let result = match &running.job {
            _ if needs_engine && self.hosts[ix.i()].engine.state() != EngineState::Responsive => {
                late.then(|| Err("the engine does not respond".into()))
            }
            _ if needs_engine
                && now.since(running.started) < self.hosts[ix.i()].engine.behavior.lag =>
            {
                None
            }
            Job::Report(_) if running.sent => None,
            Job::Report(report) => return self.report(ix, id, &running.volumes, report.clone()),
            job if job.stream().is_some()
                || matches!(job, Job::Ask { .. } | Job::Notify { .. }) =>
            {
                self.run_transfer(ix, id, &running)
            }
            job => Some(self.run_on_disk(ix, &running.volumes, job)),
        };
        if let Some(result) = result {
            self.finish_job(ix, id, result);
        } else if !matches!(running.job, Job::Receive { .. } | Job::Report(_)) {
            self.note_disturbance(ix, POLL);
        }
    }

    fn finish_job(&mut self, ix: HostIx, id: JobId, result: JobResult) {
        let Some(running) = self.driver(ix).and_then(|driver| driver.jobs.remove(&id)) else {
            return;
        };
        if let Err(failure) = &result {
            self.note_disturbance(ix, Span::ZERO);
            let (volumes, job) = (&running.volumes, &running.job);
            self.trace.record(
                self.now,
                false,
                format_args!("{ix} {volumes:?}: {job:?}: {failure}"),
            );
        }
        self.replicate(ix, |replicator, now| replicator.finish(now, id, result));
    }

    fn report(&mut self, ix: HostIx, id: JobId, bundle: &[String], report: VolumeReport) {
        if let Some(running) = self.driver(ix).and_then(|driver| driver.jobs.get_mut(&id)) {
            running.sent = true;
        }
        self.log(format_args!("{ix} reports {report:?}"));
        if let VolumeReport::Verified { volume, .. } = &report {
            self.observe_scrubs(ix, volume);
            self.note_approved_move(ix, bundle);
        }
        if let VolumeReport::Ready { volumes, epoch, task, after, origin, .. } = &report {
            self.observe_waiting_term(ix, &volumes[0]);
            let others = self.hosts.iter().map(|host| host.ix).filter(|other| *other != ix);
            // A first transfer is read while the container writes, and a bundle is usable only as a whole.
            let is_incomplete = |other: &HostIx| {
                let is_modified = |volume: &Volume| {
                    !volume.own && volume.seal.is_some_and(|seal| seal != volume.fingerprint)
                };
                let mut copies =
                    volumes.iter().map(|name| self.hosts[other.i()].volumes.local.get(name));
                copies.any(|copy| {
                    copy.is_none_or(|volume| {
                        volume.mark == Some(VolumeMark::Filling)
                            || is_modified(volume)
                            || volume.is_damaged
                    })
                })
            };
            // An earlier failover has left these writes behind, and they are about to become a conflict copy.
            let awaits_reuse = |other: &HostIx| {
                self.reuses_data && self.has_superseded_writes(*other, &volumes[0])
            };
            let reaches = |other: &HostIx| {
                self.can_communicate(ix, *other)
                    && !self.effective_links().is_lossy(ix, *other)
                    && !is_incomplete(other)
                    && !awaits_reuse(other)
            };
            // An operator who force-promotes a copy accepts that newer data is left behind.
            let reaches: Vec<HostIx> = others.filter(reaches).collect();
            let lost = origin.lost.map(|loss| match loss {
                Loss::AtMost(span) => span,
                Loss::Unknown => UNKNOWN_LOSS,
            });
            for volume in volumes {
                if lost.is_some() && self.volume(ix, volume).is_ok_and(|copy| copy.is_damaged) {
                    self.observe_standby(ix, volume, StandbyEvent::TakesOverDamaged);
                }
                self.note_corruption(ix, volume, origin.source.is_some());
                // Only a member that an operator has replaced starts its task on other data.
                if task.is_some() && origin.replaced {
                    let (volume, change) = (volume.clone(), VolumeChange::TakenOver);
                    self.observations.push(Observation::Volume { host: ix, volume, change });
                }
                let change = match task {
                    Some(_) => VolumeChange::TermBegins {
                        epoch: *epoch,
                        after: *after,
                        lost,
                        reaches: reaches.clone(),
                    },
                    None => VolumeChange::TakenOver,
                };
                self.observations.push(Observation::Volume {
                    host: ix,
                    volume: volume.clone(),
                    change,
                });
            }
        }
        let command = Command::Volume(report);
        self.feed(ix, Input::Command { id: CommandId(FIRST_COMMAND + id.0), command });
    }

    /// Whether a command is one of this driver's reports.
    pub(super) fn is_volume_report(id: CommandId) -> bool {
        (FIRST_COMMAND..FIRST_COMMAND * 2).contains(&id.0)
    }

    /// The core has replied to a report.
    pub(super) fn on_volume_reply(
        &mut self,
        ix: HostIx,
        id: CommandId,
        result: &Result<Reply, CommandError>,
    ) {
        let result = result.as_ref().map(Outcome::from);
        let result = result.map_err(|error| JobFailure::Other(error.to_string()));
        self.finish_job(ix, JobId(id.0 - FIRST_COMMAND), result);
    }
}
