//! Makes this host the writer: inspects the disk, polls the other hosts, fetches the data that the election chooses, marks the
//! volumes as written, and reports that the task can start.

mod electing;

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::volumes::{
    BundleVolume, Origin, PromotionRequest, Takeover, VolumeMark, VolumeReport, VolumeRole,
};
use shoal_model::reason::{Reason, Wait};

use super::bundle::Bundle;
use super::disk::{Ticket, VolumeState};
use super::election::Responses;
use super::job::{Job, JobFailure, JobResult, Outcome};
use super::{Context, Owner, QUICK_RETRY, RETRY};

/// The shortest poll timeout for a live host. A response needs an inspection, which takes much longer on a slow host, so each poll
/// may last as long as the promotion has so far. That doubles the timeout with every attempt.
const POLL_TIMEOUT: Millis = Millis(5_000);
/// Interval between elections while data is being fetched.
const FETCH_INTERVAL: Millis = Millis(1_000);

/// The steps of a promotion, in their order. An election that cannot start the task, and a failed step, lead back to `Waiting`.
#[derive(Debug)]
enum PromotionStep {
    Waiting {
        until: Instant,
    },
    /// Waits for the inspection of `ticket`, and then for the poll if the election needs one.
    Electing {
        ticket: Ticket,
        poll: Option<Poll>,
    },
    /// Only for a restore: the operator's data replaces the volume's.
    Restoring(Origin),
    /// Marks the volumes as written in the new term. `started`: the job is in flight.
    Marking {
        origin: Origin,
        create: bool,
        started: bool,
    },
    /// Waits for the core's reply to the report that the task can start.
    Reporting,
    /// Repeated at `retry_at` if the assignment is still there, because the core has discarded the result.
    Done {
        retry_at: Option<Instant>,
    },
}

/// The requests to other hosts to describe their data. Responses with the number of an earlier poll are ignored.
#[derive(Debug)]
struct Poll {
    number: u64,
    pending: BTreeSet<NodeId>,
    responses: Responses,
}

/// One attempt to make this host the writer of a bundle.
#[derive(Debug)]
pub(super) struct Promotion {
    number: u64,
    /// The core's request, without its lists of hosts. A change of this or of `recorded_epoch` starts a new promotion.
    request: PromotionRequest,
    /// The epoch of the term that the requested one is to follow.
    recorded_epoch: u64,
    since: Instant,
    /// When the latest poll began. The ages of copies in an election count up to this time.
    polled_at: Instant,
    /// The hosts whose request has timed out, and that have not responded since. A later failure proves nothing about their data.
    slow: BTreeSet<NodeId>,
    step: PromotionStep,
    /// The host that data is fetched from.
    pub(super) source: Option<NodeId>,
    /// The operator's data is in place, with this origin.
    restored: Option<Origin>,
    /// Why the task waits, as last reported.
    reason: Option<Reason>,
}

impl Promotion {
    pub(super) fn reason(&self) -> Option<String> {
        self.reason.as_ref().map(Reason::to_string)
    }

    /// Discards an election in progress, whose inputs have changed.
    pub(super) fn retry_now(&mut self, at: Instant) {
        if matches!(self.step, PromotionStep::Waiting { .. } | PromotionStep::Electing { .. }) {
            self.step = PromotionStep::Waiting { until: at };
        }
    }

    /// Whether the data has been chosen, and the volumes are or may be marked as written in the new term.
    fn is_committing(&self) -> bool {
        matches!(
            self.step,
            PromotionStep::Marking { .. } | PromotionStep::Reporting | PromotionStep::Done { .. }
        )
    }
}

impl Bundle {
    /// Starts, replaces or ends the promotion after a change of the assignment.
    pub(super) fn update_promotion(&mut self, context: &mut Context) {
        let Some(VolumeRole::Promoting(params)) = self.role() else {
            self.promotion = None;
            return;
        };
        // The hosts to ask change whenever a member comes or goes, which is no reason to start again.
        let request = PromotionRequest {
            peers: BTreeSet::new(),
            suspects: BTreeSet::new(),
            in_sync: BTreeSet::new(),
            ..params.clone()
        };
        let recorded_epoch = self.epoch();
        let is_same =
            |old: &Promotion| old.request == request && old.recorded_epoch == recorded_epoch;
        if self.promotion.as_ref().is_some_and(is_same) {
            return;
        }
        // In a planned move, the data is fetched from the live writer at once, without waiting for an election.
        let source =
            if params.writer_alive && params.takeover.is_none() { params.last } else { None };
        // A restore consumes its source volume, so a new attempt of the same takeover must not repeat it.
        let same_takeover = |old: &Promotion| old.request.epoch == params.epoch;
        let restored =
            self.promotion.as_ref().filter(|old| same_takeover(old)).and_then(|old| old.restored);
        let at = context.now.at;
        let (number, step) = (context.next_id(), PromotionStep::Waiting { until: at });
        self.promotion = Some(Promotion {
            number,
            request,
            recorded_epoch,
            since: at,
            polled_at: at,
            slow: BTreeSet::new(),
            step,
            source,
            restored,
            reason: None,
        });
        self.standby.require_verification(context);
    }

    pub(super) fn advance_promotion(&mut self, context: &mut Context) {
        let Some(VolumeRole::Promoting(params)) = self.role().cloned() else { return };
        let Some(mut promotion) = self.promotion.take() else { return };
        if matches!(promotion.step, PromotionStep::Waiting { until } | PromotionStep::Done { retry_at: Some(until) } if context.is_due(until))
        {
            if promotion.source.is_some()
                && self.standby.is_connected()
                && self.standby.final_position().is_none()
            {
                // The stream wakes the promotion when the final round is here.
                self.wait(&mut promotion, None, FETCH_INTERVAL, context);
            } else {
                promotion.step = PromotionStep::Electing { ticket: self.disk.ticket(), poll: None };
            }
        }
        if let PromotionStep::Electing { ticket, .. } = promotion.step {
            match self.disk.inspection(ticket) {
                Some(inspection) => self.elect(&mut promotion, &params, &inspection, context),
                None if self.disk.error.is_some() => {
                    self.wait(
                        &mut promotion,
                        self.disk.error.clone().map(Reason::Other),
                        RETRY,
                        context,
                    );
                }
                None => {}
            }
        }
        if let PromotionStep::Marking { create, started: started @ false, .. } = &mut promotion.step
        {
            let create = create.then(|| params.labels.clone());
            let accept_damage = params.takeover == Some(Takeover::Local);
            let job = Job::MarkWritten { epoch: params.epoch, create, accept_damage };
            *started = self.start_on_disk(job, context);
        }
        self.promotion = Some(promotion);
    }

    /// Delays the promotion and reports the reason. Without a reason, the task is waiting for data that is being
    /// fetched.
    fn wait(
        &self,
        promotion: &mut Promotion,
        reason: Option<Reason>,
        pause: Millis,
        context: &mut Context,
    ) {
        let (volume, epoch) = (self.name(), promotion.request.epoch);
        let reason = reason.unwrap_or_else(|| match &self.standby.problem {
            Some(problem) => {
                format!("fetching volume {volume} from another host: {problem}").into()
            }
            None if self.standby.needs_comparison => {
                format!("comparing the copy of volume {volume} with the host that wrote it").into()
            }
            None => {
                let subject = format!("the last changes from the host that wrote volume {volume}");
                Wait::Other { subject }.into()
            }
        });
        promotion.step = PromotionStep::Waiting { until: context.now.at + pause };
        context.wake_at(context.now.at + pause);
        if promotion.reason.as_ref() != Some(&reason) {
            promotion.reason = Some(reason.clone());
            let report = Job::Report(VolumeReport::Waiting { volume, epoch, reason });
            context.start(&self.volumes, Owner::Detached, report);
        }
    }

    /// Stores a member's description of its data, unless it belongs to an earlier poll than the current one.
    pub(super) fn finish_poll_request(&mut self, number: u64, member: NodeId, result: JobResult) {
        let Some(Promotion { step, slow, .. }) = &mut self.promotion else { return };
        let PromotionStep::Electing { poll: Some(poll), .. } = step else { return };
        if poll.number == number && poll.pending.remove(&member) {
            if result == Err(JobFailure::Timeout) {
                slow.insert(member);
            } else if result.is_ok() {
                slow.remove(&member);
            }
            let response = if let Ok(Outcome::Response(it)) = result { Some(it) } else { None };
            poll.responses.insert(member, response);
        }
    }

    pub(super) fn finish_restoring(&mut self, result: JobResult, context: &mut Context) {
        let volume = self.name();
        let Some(promotion) = &mut self.promotion else { return };
        let PromotionStep::Restoring(origin) = promotion.step else { return };
        match result {
            Ok(_) => {
                promotion.restored = Some(origin);
                promotion.step = PromotionStep::Marking { origin, create: true, started: false };
            }
            Err(failure) => {
                promotion.step = PromotionStep::Done { retry_at: None };
                let report = VolumeReport::RestoreFailed { volume, reason: failure.to_string() };
                context.start(
                    &self.volumes,
                    Owner::Promotion(promotion.number),
                    Job::Report(report),
                );
            }
        }
    }

    /// Once the volumes are marked as written in the new term `epoch`, tells the core that the task can start.
    pub(super) fn finish_marking(&mut self, epoch: u64, succeeded: bool, context: &mut Context) {
        let (volumes, after) = (self.volumes.clone(), self.epoch());
        let Some(promotion) =
            self.promotion.as_mut().filter(|promotion| promotion.request.epoch == epoch)
        else {
            return;
        };
        let PromotionStep::Marking { mut origin, started: true, .. } = promotion.step else {
            return;
        };
        if !succeeded {
            promotion.step = PromotionStep::Waiting { until: context.now.at + QUICK_RETRY };
            return;
        }
        let (at, task) = (context.now.at, promotion.request.task);
        // The loss was estimated as of the poll, and the previous writer may have continued since.
        origin.lost = origin.lost.map(|loss| loss.extended_by(at.since(promotion.polled_at)));
        (promotion.step, promotion.reason) = (PromotionStep::Reporting, None);
        let report = VolumeReport::Ready { volumes, epoch, task, after, origin, at };
        self.is_reporting = true;
        context.start(&self.volumes, Owner::Promotion(promotion.number), Job::Report(report));
    }

    pub(super) fn finish_ready_report(&mut self, number: u64, accepted: bool, context: &Context) {
        self.is_reporting = false;
        if let Some(promotion) =
            self.promotion.as_mut().filter(|promotion| promotion.number == number)
        {
            promotion.step = match accepted {
                true => PromotionStep::Done { retry_at: Some(context.now.at + POLL_TIMEOUT) },
                false => PromotionStep::Waiting { until: context.now.at + FETCH_INTERVAL },
            };
        }
    }

    /// Turns volumes back into a valid copy if they were marked as written for a term that was never recorded, so that
    /// they count in a failover. The promotion may have been cancelled, or the host may have crashed.
    pub(super) fn undo_marking(&mut self, context: &mut Context) {
        let (Some(inspection), Some(assignment)) = (self.disk.peek(), &self.assignment) else {
            return;
        };
        let Some(position) = inspection.volumes.iter().find_map(|volume| volume.former) else {
            return;
        };
        let is_intact = |(volume, member): (&VolumeState, &BundleVolume)| match volume.mark {
            Some(VolumeMark::Written { epoch }) => {
                let is_recorded =
                    epoch == assignment.epoch || member.history.epochs.contains(&epoch);
                volume.former == Some(position) && !is_recorded
            }
            _ => volume.position() == Some(position),
        };
        let is_busy = inspection.has_exclusive_writer()
            || matches!(
                assignment.role,
                VolumeRole::InUse | VolumeRole::Primary { running: true, .. }
            )
            || self.promotion.as_ref().is_some_and(Promotion::is_committing);
        if !is_busy && inspection.volumes.iter().zip(&assignment.volumes).all(is_intact) {
            let fingerprints = inspection.fingerprints();
            self.start_on_disk(Job::Seal { position, fingerprints }, context);
        }
    }
}
