//! Handles another process that uses this node's key: a cloned disk, or an earlier run that this node has no record of.
//!
//! Facts with a higher incarnation win, so this node raises its incarnation above the other's and republishes
//! everything. If the other process is alive it does the same, and the two would alternate as fast as gossip travels,
//! broadcasting each round. The first raise is therefore immediate, since it is usually uncontested. Further raises use
//! exponential backoff up to one minute, with jitter so that the two processes do not raise simultaneously.

use membership::id::Incarnation;
use membership::time::{Instant, Millis};

/// The initial backoff.
const INITIAL_BACKOFF: Millis = Millis(1_000);
const MAX_BACKOFF: Millis = Millis(60_000);
/// The backoff is reset after this long without a raise.
const BACKOFF_RESET: Millis = Millis(180_000);
/// A running clone responds to a raise within [`MAX_BACKOFF`]. After this long without a response, it has stopped.
const RESPONSE_TIMEOUT: Millis = Millis(MAX_BACKOFF.0 * 3 / 2);

/// Tracks facts from another process with this node's key.
#[derive(Debug, Default)]
pub(crate) struct Impostor {
    /// The other process's highest incarnation that is not superseded yet, and when to supersede it.
    due: Option<(Incarnation, Instant)>,
    /// The time of the last raise, and the current backoff.
    last: Option<(Instant, Millis)>,
}

impl Impostor {
    /// Records a fact with this incarnation. `jitter` is a random number.
    pub(crate) fn observe(&mut self, incarnation: Incarnation, jitter: u64, at: Instant) {
        if let Some((highest, _)) = &mut self.due {
            *highest = (*highest).max(incarnation);
            return;
        }
        let after = match &mut self.last {
            Some((last, pause)) if at.since(*last) < BACKOFF_RESET => {
                *pause = Millis((pause.0 * 2).clamp(INITIAL_BACKOFF.0, MAX_BACKOFF.0));
                let half = pause.0 / 2;
                at.max(*last + Millis(half + jitter % (half + 1)))
            }
            _ => {
                self.last = None;
                at
            }
        };
        self.due = Some((incarnation, after));
    }

    /// Returns the incarnation to supersede, if the raise is due.
    pub(crate) fn take_due(&mut self, at: Instant) -> Option<Incarnation> {
        let (incarnation, _) = self.due.take_if(|(_, due)| *due <= at)?;
        let pause = self.last.map_or(Millis::ZERO, |(_, pause)| pause);
        self.last = Some((at, pause));
        Some(incarnation)
    }

    /// Whether another process with this node's key may still be running.
    pub(crate) fn is_recent(&self, at: Instant) -> bool {
        self.due.is_some() || self.last.is_some_and(|(last, _)| at.since(last) < RESPONSE_TIMEOUT)
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.due.map(|(_, at)| at)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn highest_incarnation_of_an_earlier_run_is_superseded_immediately() {
        let mut impostor = Impostor::default();
        assert_eq!(impostor.take_due(Instant(5)), None);
        impostor.observe(Incarnation(7), 3, Instant(10));
        impostor.observe(Incarnation(9), 3, Instant(10));
        impostor.observe(Incarnation(8), 3, Instant(10));
        assert_eq!(impostor.next_wake(), Some(Instant(10)));
        assert_eq!(impostor.take_due(Instant(10)), Some(Incarnation(9)));
        assert_eq!((impostor.take_due(Instant(99)), impostor.next_wake()), (None, None));
    }

    proptest! {
        #[test]
        fn live_clone_causes_at_most_one_raise_per_half_minute(jitters: [u64; 60]) {
            let mut impostor = Impostor::default();
            let mut raises = Vec::new();
            let mut at = Instant(1_000);
            for (n, jitter) in (1u64..).zip(jitters) {
                impostor.observe(Incarnation(n), jitter, at);
                at = at.max(impostor.next_wake().unwrap());
                assert_eq!(impostor.take_due(at), Some(Incarnation(n)));
                raises.push(at.0);
                at += Millis(5);
            }
            let pauses: Vec<u64> = raises.windows(2).map(|pair| pair[1] - pair[0]).collect();
            prop_assert!(pauses[..3].iter().all(|pause| *pause <= 4_000), "{pauses:?}");
            prop_assert!(pauses[7..].iter().all(|p| (30_000..=60_000).contains(p)), "{pauses:?}");
            // After minutes without a raise, the next one is immediate.
            let later = at + BACKOFF_RESET;
            impostor.observe(Incarnation(99), 1, later);
            prop_assert_eq!(impostor.next_wake(), Some(later));
        }
    }
}
