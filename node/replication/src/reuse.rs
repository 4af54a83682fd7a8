//! Decides whether a former writer builds its standby copy on the data that it has, so that only the difference is sent and kept.
//!
//! The data and its mark stay in place until the first round is committed, so the host describes no valid copy until then, and
//! a second failover finds the data as it was. [`Job::KeepAndApply`](crate::Job::KeepAndApply) keeps what that round overwrites.
//!
//! Such a host subscribes twice. It first announces that it has no valid copy, and the writer does not count it as in sync from
//! then on, until it confirms a round. When the writer asks for the inventory, the host subscribes again as if it had a valid
//! copy, because the writer then sends catch-ups instead of a fill that would overwrite the data.
//!
//! In any other case, and after failures, all data is moved aside and the copy is filled from the start.

use shoal_model::io::volumes::BundleVolume;

use super::bundle::Bundle;
use super::disk::Inspection;

/// A volume with fewer bytes gets a whole conflict copy, which costs little and can be promoted.
pub const MIN_PARTIAL_BYTES: u64 = 1 << 30;
/// The data is moved aside after this many streams have failed to reuse it.
const MAX_FAILURES: u8 = 3;

/// The attempts to reuse the data with one writer.
#[derive(Debug, Default)]
pub(super) struct Reuse {
    /// The writer has just heard that this host has no valid copy.
    is_announced: bool,
    failures: u8,
}

impl Reuse {
    pub(super) fn note_announcement(&mut self) {
        self.is_announced = true;
    }

    /// An announcement counts for the next stream only, because a writer that restarts forgets it.
    pub(super) fn take_announcement(&mut self) -> bool {
        std::mem::take(&mut self.is_announced)
    }

    pub(super) fn note_failure(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    pub(super) fn give_up(&mut self) {
        self.failures = MAX_FAILURES;
    }

    pub(super) fn has_attempts_left(&self) -> bool {
        self.failures < MAX_FAILURES
    }
}

impl Bundle {
    /// Whether the volumes are plain ones that a task has left in a term from which the current data descends, and one is large.
    pub(super) fn has_reusable_data(&self, inspection: &Inspection) -> bool {
        let (Some(assignment), Some(written)) = (&self.assignment, inspection.written()) else {
            return false;
        };
        let is_suitable = |member: &BundleVolume| {
            let last_round = member.history.last_rounds.get(&written.epoch);
            member.size.is_none() && last_round.is_some_and(|round| *round > 0)
        };
        written.epoch < assignment.epoch
            && assignment.volumes.iter().all(is_suitable)
            && inspection.any(|volume| volume.bytes >= MIN_PARTIAL_BYTES)
            && !inspection.any(|volume| volume.external || volume.is_damaged || volume.has_skipped)
            // A draft cannot be moved out of an image, so each attempt would read all data and then fail.
            && !inspection.any(|volume| volume.has_image)
    }
}
