//! Limits how much work the quick rounds of all volumes add to a host.
//!
//! This is a leaky bucket. Work is never refused, and always counts: a full bucket only makes the stream wait for the usual interval
//! before its next round. A host whose volumes fill the bucket at that interval therefore has no quick rounds at all.

use membership::time::{Instant, Millis};

/// A host may be this far ahead of its rate, so that streams that are in step do not count as too many.
const BURST: Millis = Millis(2_000);
/// Longer than the usual interval plus the burst, so that the bucket stays full between the rounds of streams that are in step.
const MAX_BACKLOG: Millis = Millis(10_000);

#[derive(Debug)]
pub(super) struct Budget {
    /// The average time between two operations at the highest rate.
    spacing: Millis,
    empty_at: Instant,
}

impl Budget {
    pub(super) fn new(spacing: Millis) -> Self {
        Self { spacing, empty_at: Instant::default() }
    }

    /// Counts one operation, and returns whether the host is still within its budget.
    pub(super) fn spend(&mut self, at: Instant) -> bool {
        self.empty_at = (self.empty_at.max(at) + self.spacing).min(at + MAX_BACKLOG);
        self.empty_at <= at + BURST
    }
}
