//! The heartbeats of an outgoing stream, which keep it open and tell the member how recent its copy is.

use membership::time::Instant;

use super::{Sender, SenderStep, SentRound};
use crate::Context;
use crate::bundle::Bundle;
use crate::job::{JobResult, StreamId};
use crate::message::Response;
use crate::primary::Offer;

/// A stream has at most one heartbeat in flight. The interval to the next one counts from its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heartbeat {
    DueAt(Instant),
    InFlight,
}

/// Why the next heartbeat does not wait until it is due. A later variant takes precedence, and any heartbeat resets this to `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Haste {
    None,
    /// A comparison has found nothing, so the member's copy is more recent than the member knows.
    ReportUnchanged,
    /// A move waits for the latest round. An empty heartbeat asks the member to confirm it without delay.
    AskForConfirmation,
}

impl Sender {
    /// Returns the heartbeat to send now, if any. `offer` is `None` while the stream waits for a job.
    pub(super) fn begin_heartbeat(
        &mut self,
        offer: Option<&Offer>,
        context: &mut Context,
    ) -> Option<Response> {
        let Heartbeat::DueAt(due_at) = self.heartbeat else { return None };
        if !self.may_send_heartbeat(offer) || self.haste == Haste::None && !context.is_due(due_at) {
            return None;
        }
        self.heartbeat = Heartbeat::InFlight;
        let haste = std::mem::replace(&mut self.haste, Haste::None);
        Some(match self.delivery.latest_round() {
            Some(round) if haste != Haste::AskForConfirmation => {
                self.repeat_round(round, offer, context.now.at)
            }
            _ => Response::Heartbeat(None),
        })
    }

    fn may_send_heartbeat(&self, offer: Option<&Offer>) -> bool {
        // These steps are writing their own frames to the connection.
        if matches!(self.step, SenderStep::SendingBulk { .. } | SenderStep::Sending) {
            return false;
        }
        // A member that has got nothing, and will get nothing for now, should time out and look for another source.
        self.delivery.latest_round().is_some() || offer != Some(&Offer::Later)
    }

    /// Returns the heartbeat that says that `round` is still the latest, and when it was last equal to the volumes.
    fn repeat_round(&mut self, round: SentRound, offer: Option<&Offer>, at: Instant) -> Response {
        // A final round that is still on offer equals the volumes at this moment. Otherwise it is final no longer.
        let is_final = offer.is_some_and(|offer| self.delivery.includes(offer));
        if is_final {
            self.compared = self.clock.advance_to(at);
        }
        Response::Heartbeat(Some(self.add_date(SentRound { is_final, ..round })))
    }
}

impl Bundle {
    /// Schedules the stream's next heartbeat, or ends the stream if this one could not be sent.
    pub(crate) fn finish_heartbeat(
        &mut self,
        stream: StreamId,
        result: &JobResult,
        context: &mut Context,
    ) {
        let Some(sender) = self.senders.get_mut(&stream) else { return };
        if sender.holds_move() {
            self.primary.extend_verification(context.now.at);
        }
        sender.heartbeat = Heartbeat::DueAt(context.now.at + sender.pacing.heartbeat_interval());
        if result.is_err() {
            self.senders.remove(&stream);
            context.close(stream);
        }
    }
}
