//! One bundle on this host: routes events to the roles, and advances them.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::volumes::{VolumeAssignment, VolumeReport, VolumeRole};
use shoal_model::spec::volume_policy::VolumePolicy;

use super::cleanup::Cleanup;
use super::disk::{Disk, Ticket};
use super::job::{Job, JobResult, Outcome, StreamId};
use super::message::{Request, Response};
use super::primary::Primary;
use super::promotion::Promotion;
use super::sender::{Sender, Subscription};
use super::silence::Silence;
use super::standby::Standby;
use super::{Context, Owner};

/// Inspection interval where external changes must be detected: on a standby, and on the host of an idle writer.
const WATCH_INTERVAL: Millis = Millis(5_000);
/// Interval of inspections while a task writes. They only update the size.
const MEASURE_INTERVAL: Millis = Millis(30_000);
/// Inspection interval on a host where the volume does not exist.
const ABSENT_INTERVAL: Millis = Millis(300_000);

const DAMAGED: &str = "the copy is damaged, and until it is repaired it takes over only with `shoal volume force-promote`";

/// The state of one volume on this host, for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// How long ago the copy was equal to the writer's data; `None` unless it is a valid standby copy of known age.
    pub behind: Option<Millis>,
    /// How long ago its content was last compared with the writer's.
    pub verified: Option<Millis>,
    pub bytes: Option<u64>,
    /// The current error or reason for waiting.
    pub problem: Option<String>,
}

/// Volumes that are replicated together, with the state of each role that this host can have for them.
#[derive(Debug, Default)]
pub(super) struct Bundle {
    pub(super) volumes: Vec<String>,
    /// `None` for a volume that is not replicated.
    pub(super) assignment: Option<VolumeAssignment>,
    pub(super) disk: Disk,
    /// The state of this host as the writer.
    pub(super) primary: Primary,
    pub(super) senders: BTreeMap<StreamId, Sender>,
    pub(super) standby: Standby,
    /// The requests that check whether the hosts believed to be down are really silent.
    pub(super) silence: Silence,
    /// Present while this host is becoming the writer.
    pub(super) promotion: Option<Promotion>,
    /// A promotion's report awaits the core's reply. The core may still start the task, even if the promotion has been
    /// replaced since, so the data must stay as it was reported.
    pub(super) is_reporting: bool,
    pub(super) cleanup: Cleanup,
    /// `Describe` requests that wait for an inspection.
    describe_requests: Vec<(StreamId, NodeId, Ticket)>,
    /// A conflict copy may have been made, and has to be reported.
    pub(super) made_conflict: bool,
    pub(super) wake: Option<Instant>,
}

impl Bundle {
    pub(super) fn new(volume: &str) -> Self {
        Self { volumes: vec![volume.to_owned()], ..Self::default() }
    }

    pub(super) fn name(&self) -> String {
        self.volumes.first().cloned().unwrap_or_default()
    }

    pub(super) fn role(&self) -> Option<&VolumeRole> {
        self.assignment.as_ref().map(|assignment| &assignment.role)
    }

    /// The number of the recorded term, a host's period as the writer. 0 if the volume has no record.
    pub(super) fn epoch(&self) -> u64 {
        self.assignment.as_ref().map_or(0, |assignment| assignment.epoch)
    }

    pub(super) fn policy(&self) -> VolumePolicy {
        self.assignment.as_ref().map(|assignment| assignment.policy).unwrap_or_default()
    }

    /// Whether volumes have joined the bundle empty, and a standby may still lack them.
    pub(super) fn has_empty_joiners(&self) -> bool {
        let mut members = self.assignment.iter().flat_map(|assignment| &assignment.volumes);
        members.any(|member| member.history.joined_empty)
    }

    /// The interval that the labels ask for. It does not apply ahead of a planned move, whose final round should have little to send.
    pub(super) fn min_interval(&self) -> Millis {
        match self.role() {
            Some(VolumeRole::Primary { moving: true, .. }) => Millis::ZERO,
            _ => self.policy().interval(),
        }
    }

    /// Whether the records name the host as the writer of the current term.
    pub(super) fn is_writer(&self, host: NodeId) -> bool {
        self.assignment.as_ref().is_some_and(|assignment| assignment.is_writer(host))
    }

    /// Returns `false` if the disk is busy or has just failed. The bundle is advanced again when that is over, so callers need no timer.
    pub(super) fn start_on_disk(&mut self, job: Job, context: &mut Context) -> bool {
        self.disk.start(&self.volumes, job, context)
    }

    /// Whether the bundle has neither a role nor unfinished work, so that it can be forgotten.
    pub(super) fn is_unused(&self) -> bool {
        let idle =
            self.senders.is_empty() && self.describe_requests.is_empty() && !self.is_reporting;
        self.assignment.is_none()
            && idle
            && self.disk.job().is_none()
            && !self.primary.has_final_state()
    }

    pub(super) fn set_assignment(
        &mut self,
        assignment: Option<VolumeAssignment>,
        context: &mut Context,
    ) {
        let volumes =
            assignment.as_ref().map_or_else(|| vec![self.name()], VolumeAssignment::names);
        // Streams and inspections cover the whole bundle, so none survives a change of its volumes.
        let has_other_volumes = volumes != self.volumes;
        if has_other_volumes {
            self.close_senders(context);
            self.standby.disconnect(context);
            (self.primary, self.standby) = Default::default();
            (self.promotion, self.volumes) = (None, volumes);
            self.disk.invalidate();
        }
        let role_key = |assignment: &Option<VolumeAssignment>| {
            assignment.as_ref().map(|assignment| (assignment.epoch, assignment.role.role_key()))
        };
        let before = std::mem::replace(&mut self.assignment, assignment);
        if role_key(&before) != role_key(&self.assignment) {
            self.disk.invalidate();
            self.cleanup = Cleanup::new(context.now.at);
        }
        // The writer's state has been reset, so the volumes of a running task are marked as if it had just started.
        self.update_primary(if has_other_volumes { None } else { before.as_ref() }, context);
        self.update_silence(context);
        self.update_promotion(context);
    }

    pub(super) fn accept(
        &mut self,
        stream: StreamId,
        from: NodeId,
        request: Request,
        context: &mut Context,
    ) {
        match request {
            Request::Subscribe { volumes, has_valid_copy, adopting, clock_ms } => {
                let subscription = Subscription { has_valid_copy, adopting, clock_ms };
                self.accept_follower(stream, from, &volumes, subscription, context);
            }
            Request::Inventory { .. } => self.accept_inventory(stream, from, None, context),
            Request::Resume { bases, .. } => {
                self.accept_inventory(stream, from, Some(bases), context)
            }
            Request::Describe { .. } => {
                self.describe_requests.push((stream, from, self.disk.ticket()))
            }
            Request::Acknowledge { position, last, clock_ms, .. } => {
                self.confirm(from, position, last, clock_ms, context);
                context.close(stream);
            }
            Request::Compare { .. } if self.standby.has_sent_cached_hashes(from) => {
                self.standby.has_pending_reread = true;
                context.start(&self.volumes, Owner::RereadCopy(stream), Job::RereadCopy { stream });
            }
            Request::Compare { .. } => {
                self.hasten_comparison(from);
                context.close(stream);
            }
            Request::NoSpace { volume } => {
                self.primary.followers.note_full_disk(from);
                let report = Job::Report(VolumeReport::Full { volume, member: from });
                context.start(&self.volumes, Owner::Detached, report);
                context.close(stream);
            }
        }
    }

    pub(super) fn finish(&mut self, owner: Owner, result: JobResult, context: &mut Context) {
        match owner {
            Owner::Disk => self.finish_disk_job(result, context),
            Owner::Standby(stream) => self.finish_receiving(stream, result, context),
            Owner::Sender(stream) => self.finish_sending(stream, result, context),
            Owner::Heartbeat(stream) => self.finish_heartbeat(stream, &result, context),
            Owner::Reread(stream) => self.finish_reread(stream, result, context),
            Owner::RereadCopy(stream) => match result {
                Ok(_) => {
                    self.standby.has_pending_reread = false;
                    context.close(stream);
                }
                Err(failure) => context.refuse(stream, &failure.to_string()),
            },
            Owner::Poll(poll, member) => self.finish_poll_request(poll, member, result),
            Owner::Promotion(number) => self.finish_ready_report(number, result.is_ok(), context),
            Owner::Primary => self.primary.finish_report(result.is_ok(), context.now.at),
            Owner::Recheck(number, member) => self.finish_recheck(number, member, result),
            Owner::Suspect(number, host) => {
                self.finish_suspect_request(number, host, &result, context)
            }
            Owner::Conflicts | Owner::Detached => {}
        }
    }

    fn finish_disk_job(&mut self, result: JobResult, context: &mut Context) {
        match self.disk.finish(&result, context.now.at) {
            Some(Job::Apply { stream, .. } | Job::Spool { stream, .. }) => {
                self.finish_receiving(stream, result, context)
            }
            Some(Job::KeepAndApply { stream, .. }) => {
                self.made_conflict = true;
                self.finish_receiving(stream, result, context)
            }
            Some(Job::SendInventory { stream, .. }) => match result {
                Ok(outcome) => {
                    self.standby.note_inventory(outcome == Outcome::UsesCache);
                    context.close(stream);
                }
                Err(failure) => self.fail_inventory(stream, &failure, context),
            },
            // Either the writer's role or a promotion has started the job. Each checks whether it was waiting for it.
            Some(Job::MarkWritten { epoch, .. }) => {
                self.primary.finish_marking(epoch, result.is_ok());
                self.finish_marking(epoch, result.is_ok(), context);
            }
            Some(Job::Seal { position, .. }) => self.primary.finish_sealing(position),
            // Also after a failure, which may have come after the data was moved.
            Some(Job::KeepAsConflict { .. }) => self.made_conflict = true,
            Some(Job::Restore { .. }) => {
                self.made_conflict = true;
                self.finish_restoring(result, context);
            }
            _ => {}
        }
    }

    /// Lets each role start the jobs that are due. The bundle runs one disk job at a time, so the order is their priority. The roles
    /// that could replace the data pause while the core may be starting a task on it.
    pub(super) fn advance(&mut self, context: &mut Context) {
        if !self.is_reporting {
            self.undo_marking(context);
            self.protect_writes_to_incomplete_copy(context);
        }
        self.advance_primary(context);
        if !self.is_reporting {
            self.advance_promotion(context);
            self.advance_standby(context);
        }
        self.advance_senders(context);
        self.respond_to_describe_requests(context);
        if !self.is_reporting {
            self.advance_cleanup(context);
        }
        self.disk.advance(&self.volumes, self.inspection_interval(), context);
    }

    /// `None` if the volumes are only inspected on demand.
    fn inspection_interval(&self) -> Option<Millis> {
        let absent =
            self.disk.peek().is_some_and(|inspection| !inspection.any(|volume| volume.exists));
        match self.role() {
            Some(VolumeRole::Primary { running: true, .. }) => Some(MEASURE_INTERVAL),
            Some(VolumeRole::Primary { .. } | VolumeRole::Secondary { .. }) => Some(WATCH_INTERVAL),
            Some(VolumeRole::Idle { .. }) => {
                Some(if absent { ABSENT_INTERVAL } else { MEASURE_INTERVAL })
            }
            _ => (!self.senders.is_empty()).then_some(WATCH_INTERVAL),
        }
    }

    /// Responds to the hosts that are choosing the data for a task. A request waits for an inspection that began after it arrived.
    fn respond_to_describe_requests(&mut self, context: &mut Context) {
        for (stream, from, ticket) in std::mem::take(&mut self.describe_requests) {
            if matches!(
                self.role(),
                Some(VolumeRole::Primary { running: true, .. } | VolumeRole::InUse)
            ) {
                context.respond(stream, Response::Data);
            } else if matches!(self.disk.job(), Some(Job::Apply { position: None, .. })) {
                // A fill is overwriting the files, and may occupy the disk for long.
                context.refuse(stream, "its copy is incomplete");
            } else if let Some(inspection) = self.disk.inspection(ticket) {
                let response = self.describe(from, &inspection, context);
                context.respond(stream, response);
            } else if self.disk.error.is_some() {
                // Any response would be taken as a statement about the data.
                context.close(stream);
            } else {
                self.describe_requests.push((stream, from, ticket));
            }
        }
    }

    pub(super) fn status(&self, at: Instant) -> Vec<(String, Status)> {
        let problem = match self.role() {
            Some(VolumeRole::Primary { .. }) => self.primary.problem.clone(),
            Some(VolumeRole::Secondary { .. }) if self.disk.is_damaged => {
                Some(match &self.standby.problem {
                    Some(problem) => format!("{DAMAGED}: {problem}"),
                    None => DAMAGED.to_owned(),
                })
            }
            Some(VolumeRole::Secondary { .. }) => self.standby.problem.clone(),
            Some(VolumeRole::Promoting(_)) => self.promotion.as_ref().and_then(Promotion::reason),
            _ => return Vec::new(),
        };
        let (behind, verified) =
            if self.disk.is_damaged { (None, None) } else { self.standby.ages(at) };
        let status = |(index, name): (usize, &String)| {
            let bytes = self.disk.bytes.get(index).copied().flatten();
            let problem = self.disk.error.clone().or_else(|| problem.clone());
            (name.clone(), Status { behind, verified, bytes, problem })
        };
        self.volumes.iter().enumerate().map(status).collect()
    }
}
