//! Models propagation delay in a large cluster without forwarding facts between ten thousand nodes.
//!
//! The regular simulation measures how long each claim takes to reach each node ([`super::measure`]). Most nodes
//! receive a push within milliseconds; gossip reaches the rest within 1.5 s. Each cohort receives each fact after a
//! delay sampled from that distribution.

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::fact::SignedFact;

use crate::kernel::rng::SimRng;
use crate::kernel::time::{At, Span};

/// The delay distribution as (per mille of nodes, milliseconds until receipt), interpolated linearly. Measured for the
/// claims of 40 nodes on one switch with `lan` timing and modelled gossip: 81,176 deliveries (p50 below 1 ms, p99 153
/// ms, max 1.5 s). Reproduce with `shoal simulate fleet --measure --hosts 40 --replicas 800 --seed 7`.
pub const DELAYS: [(u64, u64); 8] =
    [(0, 0), (500, 1), (900, 2), (970, 3), (980, 5), (990, 153), (999, 753), (1_000, 1_534)];

/// Per mille of nodes that pushes miss and gossip reaches: those beyond the jump in [`DELAYS`].
pub const MISSED: u64 = 20;

/// Facts are delivered in batches at multiples of this interval, so a fact published now reaches no cohort before the
/// next multiple.
pub const GRID: Span = Span::ms(20);

/// Samples a delay from [`DELAYS`].
pub fn delay(rng: &mut SimRng) -> Span {
    let drawn = rng.below(1_000_000);
    let above = DELAYS
        .iter()
        .position(|(share, _)| share * 1_000 > drawn)
        .unwrap_or(DELAYS.len() - 1)
        .max(1);
    let ((low, from), (high, to)) = (DELAYS[above - 1], DELAYS[above]);
    let part = (drawn - low * 1_000) * (to - from) / (high - low).max(1);
    Span::us(from * 1_000 + part)
}

/// Facts in flight to one cohort.
#[derive(Debug, Default)]
pub struct Inbox {
    pending: BTreeMap<At, Vec<Arc<SignedFact>>>,
}

impl Inbox {
    /// Queues a fact arriving at `at`. Returns the time at which the cohort should process it.
    pub fn put(&mut self, at: At, fact: Arc<SignedFact>) -> At {
        let at = At(at.0.div_ceil(GRID.0) * GRID.0);
        self.pending.entry(at).or_default().push(fact);
        at
    }

    /// Removes and returns the facts that have arrived by `now`.
    pub fn take(&mut self, now: At) -> Vec<Arc<SignedFact>> {
        let later = self.pending.split_off(&At(now.0 + 1));
        std::mem::replace(&mut self.pending, later).into_values().flatten().collect()
    }

    pub fn next_at(&self) -> Option<At> {
        self.pending.keys().next().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::rng::Stream;

    #[test]
    fn sampled_delays_match_the_table() {
        let mut rng = SimRng::new(1, Stream::Gossip);
        let mut drawn: Vec<Span> = (0..100_000).map(|_| delay(&mut rng)).collect();
        drawn.sort_unstable();
        for (share, ms) in &DELAYS[1..7] {
            let at = drawn[(share * 100) as usize].as_ms();
            assert!(at.abs_diff(*ms) <= 1 + ms / 10, "{share}: {at} instead of {ms}");
        }
    }
}
