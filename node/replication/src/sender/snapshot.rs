//! Handles the result of a snapshot: sends it as a round, or decides when and how to try again.

use membership::time::{Instant, Millis};
use shoal_model::spec::volume_policy::MAX_FREEZE;
use shoal_model::spec::volume_size::SIZE;

use super::heartbeat::Haste;
use super::{Attempt, Sender, SenderStep, SentRound, Source};
use crate::bundle::Bundle;
use crate::job::{SnapshotOutcome, StreamId};
use crate::standby::RECENT_STOP;
use crate::{Context, QUICK_RETRY, RETRY};

/// Failed freezes are reported after this many in a row. A few happen whenever a container exits.
const MAX_FAILED_FREEZES: u32 = 20;
const NO_CGROUP: &str = "the containers that write the volume cannot be frozen because their cgroups are not visible. If shoal runs in a container, start it with -v /sys/fs/cgroup:/sys/fs/cgroup";

impl Bundle {
    /// `sender` is idle, and has been taken out of [`Bundle::senders`].
    ///
    /// # Errors
    /// The reason for ending the stream.
    pub(super) fn finish_snapshot(
        &mut self,
        stream: StreamId,
        sender: &mut Sender,
        attempt: Attempt,
        snapshot: SnapshotOutcome,
        context: &mut Context,
    ) -> Result<(), &'static str> {
        let at = context.now.at;
        // The count of consecutive failures is reset here, and restored below if this snapshot has failed too.
        let earlier_failures = std::mem::take(&mut sender.failed_freezes);
        match snapshot {
            SnapshotOutcome::Taken { frozen } => {
                self.note_comparison(sender, attempt, Millis::ZERO, at);
                self.send_snapshot(stream, sender, attempt, Some(frozen), context)?;
            }
            SnapshotOutcome::Captured { frozen, age, is_verifying } => {
                sender.advance_preparation(is_verifying, attempt.final_position.is_some());
                self.note_comparison(sender, attempt, age, at);
                let frozen = (frozen > Millis::ZERO).then_some(frozen);
                self.send_snapshot(stream, sender, attempt, frozen, context)?;
            }
            SnapshotOutcome::Unchanged => {
                self.note_comparison(sender, attempt, Millis::ZERO, at);
                let is_news = sender.pacing.note_unchanged(at, &mut context.comparison_budget);
                if is_news || attempt.is_awaited {
                    sender.haste = sender.haste.max(Haste::ReportUnchanged);
                }
            }
            SnapshotOutcome::TooLarge => self.fall_back_to_bulk(sender, attempt.max_freeze, at),
            SnapshotOutcome::NoCgroup if earlier_failures >= MAX_FAILED_FREEZES => {
                self.primary.read_problem = Some(NO_CGROUP.to_owned());
                return Err(NO_CGROUP);
            }
            SnapshotOutcome::NoCgroup | SnapshotOutcome::Disturbed { .. } => {
                sender.failed_freezes = earlier_failures.saturating_add(1);
                match attempt.final_position {
                    Some(_) => self.retry_final_round(sender, at),
                    None => self.retry_live_round(sender, snapshot, attempt.max_freeze, at),
                }
            }
        }
        Ok(())
    }

    /// Records that the volumes have been read as they were `age` before the attempt began.
    fn note_comparison(&mut self, sender: &mut Sender, attempt: Attempt, age: Millis, at: Instant) {
        sender.compared = attempt.since.rewind(age);
        sender.pacing.note_comparison(attempt.since.local, at, age);
        self.primary.read_problem = None;
    }

    /// Delays the sender's next freeze. All streams share the time that the containers may be frozen.
    fn pause_after_freeze(&self, sender: &mut Sender, frozen: Millis, at: Instant) {
        // The sender itself is not in the map at the moment.
        let streams = self.senders.len() as u64 + 1;
        sender.pacing.note_freeze(frozen, streams, at);
    }

    /// Sends the snapshot as the next round. `frozen` is `None` if it has needed no freeze.
    ///
    /// # Errors
    /// This host has lost its term during the snapshot, so it may not number another round.
    fn send_snapshot(
        &self,
        stream: StreamId,
        sender: &mut Sender,
        Attempt { final_position, .. }: Attempt,
        frozen: Option<Millis>,
        context: &mut Context,
    ) -> Result<(), &'static str> {
        if final_position.is_none() && !self.is_writer(context.me) {
            return Err("that host is no longer the writer");
        }
        self.pause_after_freeze(sender, frozen.unwrap_or(Millis::ZERO), context.now.at);
        sender.pacing.note_round(frozen);
        let position = final_position.unwrap_or_else(|| context.next_position(self.epoch()));
        sender.send_round(stream, SentRound { position, is_final: final_position.is_some() });
        Ok(())
    }

    /// The changes could not be read within `max_freeze`. If the policy allows no longer freeze, the operator is told.
    fn fall_back_to_bulk(&mut self, sender: &mut Sender, max_freeze: Millis, at: Instant) {
        self.pause_after_freeze(sender, max_freeze, at);
        sender.step = SenderStep::NeedsBulk;
        if max_freeze < self.policy().max_freeze() {
            return;
        }
        self.primary.read_problem = Some(if sender.scans() {
            format!(
                "the changed files cannot be read within a freeze of {max_freeze}; allow a longer one with the label {MAX_FREEZE}, or give the busy volume a size with the label {SIZE}"
            )
        } else {
            format!(
                "the snapshots of the volumes take longer than a freeze of {max_freeze}; allow a longer one with the label {MAX_FREEZE}"
            )
        });
        // Without rounds, the scrub of a stream with both methods cannot advance. A standby that has had none for this long
        // compares all content before it takes over.
        let leaves_comparison_to_standby = sender.scans()
            && sender.delivery.latest_round().is_none()
            && at > sender.compared.local + RECENT_STOP;
        // The content has been or will be compared, and a move ends with a round that needs no freeze.
        if (sender.source == Source::Files || leaves_comparison_to_standby) && !sender.is_rereading
        {
            self.primary.note_verified(sender.member);
        }
    }

    /// Something may have written the volumes although no task runs, so the next attempt starts from a new inspection.
    fn retry_final_round(&mut self, sender: &mut Sender, at: Instant) {
        if sender.failed_freezes > MAX_FAILED_FREEZES {
            // Each attempt freezes the containers that share the volume.
            sender.retry_at = at + RETRY;
            self.note_unsettled_volume();
        } else {
            sender.retry_at = at + QUICK_RETRY;
        }
        self.disk.invalidate();
    }

    /// The running task could not be kept frozen. After a disturbed snapshot, the next attempt gets a longer limit than `max_freeze`.
    fn retry_live_round(
        &mut self,
        sender: &mut Sender,
        snapshot: SnapshotOutcome,
        max_freeze: Millis,
        at: Instant,
    ) {
        sender.retry_at = at + QUICK_RETRY;
        if let SnapshotOutcome::Disturbed { frozen } = snapshot {
            self.pause_after_freeze(sender, frozen, at);
            sender.pacing.note_failed_freeze(max_freeze);
        }
        if sender.failed_freezes > MAX_FAILED_FREEZES {
            self.primary.read_problem = Some(format!(
                "no changes are sent, because the containers that write the volume keep restarting or do not freeze in time. On a slow disk, allow a longer freeze with the label {MAX_FREEZE}"
            ));
        }
    }
}
