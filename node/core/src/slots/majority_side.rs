//! Remembers on which side of the latest network partition this node was, so that the task that kept the majority stays.
//!
//! Of two ready claims the later one wins, and an isolated host makes its claims later than the host that ran the slot all along.
//! When the partition heals, a node that was on the larger side therefore claims such a slot again with a higher epoch. Its task
//! keeps running, and every node then agrees that it has won.
//!
//! If two nodes have lost only each other, both have kept a majority. Each therefore outbids the other only once.

use std::collections::BTreeMap;

use membership::time::{Instant, Millis};
use shoal_model::slot::SlotId;

use crate::view::quorum::Quorum;

/// How long after a node has regained the majority the other side's claims may still arrive.
const HEALING_TIME: Millis = Millis(30_000);

/// A partition may have begun this long before the node noticed it.
const DETECTION_TIME: Millis = Millis(3_000);

/// The latest period in which this node had no majority.
#[derive(Clone, Copy, Debug)]
struct Period {
    from: Instant,
    /// `None` while it lasts.
    until: Option<Instant>,
    /// It reached fewer than half of the members at some time. Otherwise the two sides were of equal size.
    was_outnumbered: bool,
}

#[derive(Debug, Default)]
pub(super) struct MajoritySide {
    without_majority: Option<Period>,
    /// The slots for which this node has outbid a member, each until that member's return is over.
    outbids: BTreeMap<SlotId, Instant>,
}

impl MajoritySide {
    pub(super) fn update(&mut self, quorum: Quorum, at: Instant) {
        self.outbids.retain(|_, until| at < *until);
        let ongoing = self.without_majority.filter(|period| period.until.is_none());
        if quorum.has_majority() {
            if let Some(period) = ongoing {
                self.without_majority = Some(Period { until: Some(at), ..period });
            }
            return;
        }
        let (alive, all) = quorum.counts();
        let mut period =
            ongoing.unwrap_or(Period { from: at, until: None, was_outnumbered: false });
        period.was_outnumbered |= alive * 2 < all;
        self.without_majority = Some(period);
    }

    pub(super) fn note_outbid(&mut self, slot_id: SlotId, until: Instant) {
        self.outbids.insert(slot_id, until);
    }

    pub(super) fn has_outbid(&self, slot_id: SlotId) -> bool {
        self.outbids.contains_key(&slot_id)
    }

    /// Whether a claim that this node made at `claimed_at` stays against one of a member that has just returned. Between sides of
    /// equal size, the claim from before the partition stays.
    pub(super) fn prevails(&self, claimed_at: Instant, at: Instant) -> bool {
        self.without_majority.is_none_or(|period| {
            let is_over =
                period.until.is_some_and(|until| until <= claimed_at || at >= until + HEALING_TIME);
            is_over || !period.was_outnumbered && claimed_at + DETECTION_TIME < period.from
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that reaches `alive` of `total` members from 100 s to 200 s.
    fn after_partition(alive: usize, total: usize) -> MajoritySide {
        let quorum = |alive| Quorum { alive, total, alive_voters: alive, voters: total };
        let mut side = MajoritySide::default();
        side.update(quorum(total), Instant(0));
        side.update(quorum(alive), Instant(100_000));
        side.update(quorum(total), Instant(200_000));
        side
    }

    #[test]
    fn the_larger_side_prevails_and_of_equal_sides_the_earlier_claim() {
        let (before, during, healed) = (Instant(50_000), Instant(150_000), Instant(201_000));
        for (alive, total, expected) in
            [(2, 3, [true, true]), (1, 3, [false, false]), (1, 2, [true, false])]
        {
            let side = after_partition(alive, total);
            let prevails = [before, during].map(|claimed_at| side.prevails(claimed_at, healed));
            assert_eq!(prevails, expected, "{alive} of {total}");
        }
        assert!(after_partition(1, 3).prevails(during, Instant(300_000)), "a later partition");
    }
}
