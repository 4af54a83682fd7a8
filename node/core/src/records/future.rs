//! Handles records that a wrong clock has stamped far in the future.
//!
//! Such a record is refused the first time, with a warning: the stamp may be damaged. If it is offered again, a member really
//! holds it, and refusing it would split the cluster's state until that time. So it is accepted then. It can win against a
//! concurrent edit, but never against a later one.

use std::collections::BTreeMap;

use membership::clock::{MAX_AHEAD, Stamp};
use membership::record::{Digest, Record};
use membership::time::{Instant, Wall};

use super::catch_up::REOFFER_WINDOW;

/// 2090-01-01. The index of a later stamp would soon exceed the integers of JSON, so it is always refused.
const LATEST_MS: u64 = 3_786_912_000_000;
/// Maximum number of refusals to remember. Further records are accepted in later rounds of anti-entropy.
const MAX_REMEMBERED: usize = 1_024;

/// The stamp's time, if that is far in the future and still valid.
pub(super) fn future_time(stamp: Stamp, wall: Wall) -> Option<Wall> {
    (wall.0.saturating_add(MAX_AHEAD.0)..LATEST_MS).contains(&stamp.ms).then_some(Wall(stamp.ms))
}

/// The records that were refused once, and when.
#[derive(Debug, Default)]
pub(super) struct FutureRecords(BTreeMap<Digest, Instant>);

impl FutureRecords {
    /// Returns the time to validate a future record against, if it should be accepted. `present` is the current record
    /// in its register.
    pub(super) fn validation_time(
        &mut self,
        record: &Record,
        present: Option<&Record>,
        wall: Wall,
        at: Instant,
    ) -> Option<Wall> {
        let time = future_time(record.stamp, wall)?;
        // Later edits inherit the register's stamp, whatever their writers' clocks show.
        let is_inherited = present.is_some_and(|present| record.stamp.ms <= present.stamp.ms + 1);
        let digest = record.digest();
        if is_inherited || self.0.remove(&digest).is_some() {
            return Some(time);
        }
        if self.0.len() >= MAX_REMEMBERED {
            self.0.retain(|_, refused| at.since(*refused) < REOFFER_WINDOW);
        }
        if self.0.len() < MAX_REMEMBERED {
            self.0.insert(digest, at);
        }
        None
    }
}
