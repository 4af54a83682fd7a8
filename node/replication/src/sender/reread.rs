//! The reread ahead of a planned move: both hosts check their cached hashes against their disks, while rounds continue.
//!
//! A stream may start from cached hashes, which do not show a bad block. So the move waits until both hosts have read their files
//! again. The stream then starts once more, which compares what they have read and repairs any difference.
//!
//! The writer asks with [`Request::Compare`](crate::Request::Compare). A member that has read its whole copy for the stream closes that
//! call at once.

use super::{Delivery, Sender};
use crate::bundle::Bundle;
use crate::job::{Job, JobResult, Outcome, StreamId};
use crate::{Context, Owner};

impl Sender {
    /// Whether a planned move waits for more than a round of this stream.
    pub(super) fn holds_move(&self) -> bool {
        self.is_rereading || self.is_preparing_move()
    }
}

impl Bundle {
    /// Begins the reread for a stream that a move waits for, unless an earlier stream has completed it.
    pub(super) fn begin_reread(
        &self,
        stream: StreamId,
        sender: &mut Sender,
        context: &mut Context,
    ) {
        if self.primary.awaits_reread(sender.member) {
            sender.is_rereading = true;
            let job = Job::Reread { stream, to: sender.member };
            context.start(&self.volumes, Owner::Reread(stream), job);
        }
    }

    pub(crate) fn finish_reread(
        &mut self,
        stream: StreamId,
        result: JobResult,
        context: &mut Context,
    ) {
        let Some(sender) = self.senders.get_mut(&stream) else { return };
        sender.is_rereading = false;
        self.primary.extend_verification(context.now.at);
        match result {
            Ok(Outcome::UsesCache) => self.primary.note_reread(sender.member),
            // The stream has started from the real content of both hosts.
            Ok(_) => {
                self.primary.note_reread(sender.member);
                if matches!(sender.delivery, Delivery::Confirmed(_)) && !sender.holds_move() {
                    self.primary.note_verified(sender.member);
                }
                return;
            }
            Err(failure) => {
                self.primary.read_problem =
                    Some(format!("a move waits for a verification: {failure}"));
            }
        }
        self.senders.remove(&stream);
        context.close(stream);
    }
}
