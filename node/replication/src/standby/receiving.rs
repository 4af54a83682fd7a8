//! Handles what arrives on the incoming stream, and confirms the rounds that have been applied.

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::volumes::VolumeAssignment;

use super::{Shortage, Standby, StandbyStep, Transfer};
use crate::bundle::Bundle;
use crate::freshness::Freshness;
use crate::job::{Job, JobFailure, JobResult, Outcome, StreamId};
use crate::message::{DatedRound, Request, Response, UNKNOWN_TIME};
use crate::reuse::Reuse;
use crate::{Context, Owner, ROUND_INTERVAL};

/// A stream that is idle for this long is considered broken.
const IDLE_TIMEOUT: Millis = Millis(20_000);
const CANNOT_REUSE: &str = "the other host's data cannot be applied to the data on this host";

/// What the stream does after one of its jobs has succeeded.
enum Next {
    /// Waits for the source's next response.
    Receive,
    /// The same, after confirming that the local copy is at this round.
    Confirm(DatedRound),
    /// Writes the data that follows on the stream.
    Apply(Transfer),
    /// Ends, for this reason.
    Fail(String),
}

impl Standby {
    /// Handles the outcome of a job of the current stream. `epoch` is that of the recorded term.
    fn handle_outcome(&mut self, outcome: Outcome, epoch: u64, context: &mut Context) -> Next {
        let at = context.now.at;
        let Some(link) = &mut self.link else { return Next::Receive };
        if let Outcome::Scrubbed { ago } = outcome {
            link.scrubbed_at = at.0.checked_sub(ago.0).map(Instant);
        }
        if let (Outcome::Response(_), Some(freshness)) = (&outcome, &mut self.freshness)
            && freshness.writer == self.source
        {
            freshness.heard_at = at;
        }
        match (link.step, outcome) {
            (StandbyStep::Applying(Transfer::Round(round)), _) => {
                self.note_applied(round, context);
                Next::Confirm(round)
            }
            (_, Outcome::Response(response)) => self.handle_response(response, epoch, at),
            _ => Next::Receive,
        }
    }

    /// Records that a round is on the disk, and schedules its confirmation.
    fn note_applied(&mut self, round: DatedRound, context: &mut Context) {
        let at = context.now.at;
        let Some(link) = &mut self.link else { return };
        // A move or a new copy waits for the confirmation of a final or a first round.
        let is_prompt = context.round_budget.spend(at) || round.last || link.verified_at.is_none();
        let usual_at = at.min(Instant(round.as_of_ms)) + ROUND_INTERVAL;
        link.confirm_at = if is_prompt { at } else { usual_at };
        link.verified_at.get_or_insert(at);
        (link.reuses_data, self.reuse) = (false, Reuse::default());
        // A final round that follows a live one shows that the task has only just stopped.
        if link.is_live || !round.last {
            self.live_at = Some(at);
        }
        link.is_live = !round.last;
        self.needs_comparison = false;
    }

    /// Handles an announcement of data, a heartbeat or a refusal. `epoch` is that of the recorded term.
    fn handle_response(&mut self, response: Response, epoch: u64, at: Instant) -> Next {
        let Some(link) = &mut self.link else { return Next::Receive };
        match response {
            Response::Fill if link.reuses_data => Next::Fail(CANNOT_REUSE.to_owned()),
            Response::DatedRound(round) if link.reuses_data && round.position.epoch < epoch => {
                Next::Fail(CANNOT_REUSE.to_owned())
            }
            Response::Fill => {
                // A fill overwrites the files in place, so the copy is invalid until the next round.
                (link.position, self.problem) = (None, None);
                Next::Apply(Transfer::Fill)
            }
            Response::CatchUp => {
                self.problem = None;
                Next::Apply(Transfer::CatchUp)
            }
            // Only the current term may roll a copy back, which happens after a takeover from older data.
            Response::DatedRound(round)
                if round.position.epoch == epoch || Some(round.position) >= link.position =>
            {
                Next::Apply(Transfer::Round(round))
            }
            // The source asks for a confirmation that is being withheld.
            Response::Heartbeat(None) => {
                link.confirm_at = at;
                Next::Receive
            }
            Response::Heartbeat(Some(round)) if link.position == Some(round.position) => {
                if link.is_live {
                    self.live_at = Some(at);
                }
                Next::Confirm(round)
            }
            Response::Refused(reason) => Next::Fail(reason),
            _ => Next::Fail("the other host offers data that is older than this copy".to_owned()),
        }
    }
}

impl Bundle {
    /// Handles the result of a job of the incoming stream, and starts the next. The result of an earlier stream is ignored.
    pub(crate) fn finish_receiving(
        &mut self,
        stream: StreamId,
        result: JobResult,
        context: &mut Context,
    ) {
        let is_current = self.standby.link.as_ref().is_some_and(|link| link.stream == stream);
        let (true, Some(source)) = (is_current, self.standby.source) else { return };
        let epoch = self.epoch();
        let next = match result {
            Ok(outcome) => self.standby.handle_outcome(outcome, epoch, context),
            Err(failure) => {
                self.note_shortage(source, &failure, context);
                Next::Fail(failure.to_string())
            }
        };
        let Some(link) = &mut self.standby.link else { return };
        match next {
            Next::Receive => link.step = StandbyStep::Receiving,
            Next::Confirm(round) => {
                link.step = StandbyStep::Receiving;
                self.confirm_round(source, round, context);
            }
            Next::Apply(transfer) => {
                (link.step, link.complete) = (StandbyStep::Announced(transfer), false);
                return;
            }
            Next::Fail(reason) => return self.standby.fail(reason, context),
        }
        context.start(
            &self.volumes,
            Owner::Standby(stream),
            Job::Receive { stream, timeout: IDLE_TIMEOUT },
        );
    }

    /// If the failure is a lack of space, delays the next stream. The source hears of a full disk, because another host may have room.
    fn note_shortage(&mut self, source: NodeId, failure: &JobFailure, context: &mut Context) {
        if matches!(failure, JobFailure::NoSpace | JobFailure::ImageFull) {
            // Moving the data aside takes no space, and lists it as a conflict copy that an operator can delete.
            if self.standby.link.as_ref().is_some_and(|link| link.reuses_data) {
                return self.standby.reuse.give_up();
            }
            self.standby.no_space = Some(Shortage { since: context.now.at, free: None });
        }
        if *failure == JobFailure::NoSpace {
            let request = Request::NoSpace { volume: self.name() };
            context.start(&self.volumes, Owner::Detached, Job::Notify { to: source, request });
        }
    }

    /// Records that the local copy is at this round, and tells the source.
    fn confirm_round(&mut self, source: NodeId, round: DatedRound, context: &mut Context) {
        let DatedRound { position, last, as_of_ms } = round;
        let at = context.now.at;
        let Some(link) = &mut self.standby.link else { return };
        link.unconfirmed = Some(round);
        // A promotion that waits for the final round can go on now.
        if last
            && !link.complete
            && let Some(promotion) = &mut self.promotion
        {
            promotion.retry_now(at);
        }
        (link.position, link.complete, self.standby.problem) = (Some(position), last, None);
        self.standby.no_space_step = 0;
        // A copy fetched from another standby is as old as that one, whenever it arrives. The source may know better than this
        // host's record that it is only a standby.
        let writer = self.assignment.as_ref().and_then(VolumeAssignment::writer);
        if writer == Some(source) && as_of_ms != UNKNOWN_TIME {
            let freshness = Freshness {
                writer: Some(source),
                position,
                heard_at: at,
                equal_at: at.min(Instant(as_of_ms)),
            };
            // A writer that has lost its term's data offers older data, whose age it does not know.
            self.standby.freshness = (position.epoch >= self.epoch()).then_some(freshness);
        }
        self.send_confirmation(source, context);
    }

    /// Tells the source of the latest round, unless it knows of it or the confirmation is being withheld.
    pub(super) fn send_confirmation(&mut self, source: NodeId, context: &mut Context) {
        let Some(link) = &mut self.standby.link else { return };
        let Some(DatedRound { position, last, .. }) = link.unconfirmed else { return };
        if !context.is_due(link.confirm_at) {
            return;
        }
        link.unconfirmed = None;
        let (at, volume) = (context.now.at, self.name());
        let request = Request::Acknowledge { volume, position, last, clock_ms: at.0 };
        context.start(&self.volumes, Owner::Detached, Job::Notify { to: source, request });
    }
}
