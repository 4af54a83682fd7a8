//! Tracks the age of a standby's copy.
//!
//! Silence says nothing about when the writes ended: the writer's containers may outlive its replication. The only true
//! bound on what a failover loses is therefore the age of the copy.
//!
//! A standby sends a reading of its monotonic clock with each confirmation, and the writer dates rounds on that clock.
//! Any delay then makes a copy look older than it is, never newer, and no clocks need to agree.

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use shoal_model::io::volumes::Position;

/// A writer that took over this recently and was lost before it sent a round had little time to write.
const RECENT: Millis = Millis(60_000);

#[derive(Clone, Copy, Debug)]
pub(super) struct Freshness {
    /// `None`: this host wrote the data and handed it over.
    pub(super) writer: Option<NodeId>,
    /// The copy that this describes. An older one may replace it, if it is damaged and fetched from another standby.
    pub(super) position: Position,
    /// The last response of the writer, even if that was a refusal.
    pub(super) heard_at: Instant,
    /// The copy has everything that was written before this time.
    pub(super) equal_at: Instant,
}

impl Freshness {
    /// The age of `copy`; `None` if that is unknown, or if `writer` has had the volume for long without sending anything.
    /// `writer` defaults to the host that the copy came from.
    pub(super) fn age(self, copy: Position, writer: Option<NodeId>, at: Instant) -> Option<Millis> {
        let age = at.since(self.equal_at);
        let is_from_writer = self.writer.is_some() && (writer.is_none() || writer == self.writer);
        (self.position <= copy && (is_from_writer || age < RECENT)).then_some(age)
    }

    /// How far `copy` was behind when the writer last responded. Unlike the age, this does not grow while the writer is
    /// down.
    pub(super) fn lag(self, copy: Position) -> Option<Millis> {
        (self.position == copy).then(|| self.heard_at.since(self.equal_at))
    }
}
