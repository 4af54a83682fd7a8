//! Weighted rendezvous hashing, modelled as a race. Each (service, slot, node) has a 64-bit hash, which a fixed-point
//! logarithm turns into an exponentially distributed arrival time. That is divided by the node's weight, and the
//! earliest arrival wins.
//!
//! The logarithm makes the chance of winning proportional to the weight (Thaler and Ravishankar 1998; also Ceph's
//! straw2 buckets). A node's arrival time is independent of the other nodes, so a join or leave does not change their
//! relative order.
//!
//! Only integer arithmetic is used. Floating point may round differently on two machines, which would then both start
//! the same slot.

use membership::id::{NodeId, ServiceId};

/// The version of the placement algorithm. It is an input to the hash. A cluster uses the lowest version among its live
/// members.
pub const PLACEMENT_VERSION: u16 = 1;

/// A node's rendezvous score for one slot; the smaller wins. Scores are comparable only for the same (service, slot).
/// Ties do not occur in practice; compare `(Race, NodeId)` to rule them out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Race {
    /// -log2(hash / 2^64) / weight, in 2^-56.
    arrival: u64,
    /// The complement of the hash. It breaks ties between equal arrivals, so that the order within one weight is
    /// exactly the hash order.
    tie_break: u64,
}

/// Returns the rendezvous score of `node` for `slot` of `service`; the smaller wins. `weight` is
/// [`crate::Host::weight`], and zero counts as one.
pub fn race(service: ServiceId, slot: u32, node: NodeId, weight: u32) -> Race {
    Race::from_hash(draw(slot_seed(service, slot), node_key(node)), weight)
}

impl Race {
    /// Returns the score as one number with the same ordering, for golden tests and display.
    pub fn bits(self) -> u128 {
        u128::from(self.arrival) << 64 | u128::from(self.tie_break)
    }

    /// Returns a hash below which no node of this weight can beat `self`. It uses only the lookup table, so it may be
    /// slightly too low but is never too high.
    pub(crate) fn cutoff(self, weight: u32) -> u64 {
        hash_before(self.arrival.saturating_add(1).saturating_mul(u64::from(weight.max(1))))
    }

    pub(crate) fn from_hash(hash: u64, weight: u32) -> Self {
        Self { arrival: arrival(hash) / u64::from(weight.max(1)), tie_break: !hash }
    }
}

/// Returns the service's coordinator, which drives its rollouts and autoscaling. Uses unweighted rendezvous hashing
/// over `nodes`, in any order. Returns `None` only if `nodes` is empty.
pub fn coordinator_for(service: ServiceId, nodes: impl Iterator<Item = NodeId>) -> Option<NodeId> {
    let seed = seed(service, Purpose::Coordinator, 0);
    nodes.max_by_key(|node| (draw(seed, node_key(*node)), *node))
}
/// A domain separator that makes the hashes for slots, groups and coordinators independent.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Slot = 1,
    Group = 2,
    Coordinator = 3,
}

/// Mixes 64 bits so that each input bit flips each output bit with a chance of one half. A bijection
/// (David Stafford's variant 13 of the MurmurHash3 finalizer, as used by SplitMix64).
pub(crate) const fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

const fn absorb(state: u64, word: u64) -> u64 {
    mix(state ^ mix(word.wrapping_add(0x9e37_79b9_7f4a_7c15))).wrapping_add(0x2545_f491_4f6c_dd1d)
}

const fn halves(value: u128) -> (u64, u64) {
    ((value >> 64) as u64, value as u64)
}

pub(crate) fn seed(service: ServiceId, purpose: Purpose, number: u32) -> u64 {
    let (high, low) = halves(service.0);
    let tag = u64::from(PLACEMENT_VERSION) << 40 | (purpose as u64) << 32 | u64::from(number);
    absorb(absorb(absorb(0x7368_6f61_6c00_0000, high), low), tag)
}

pub(crate) fn slot_seed(service: ServiceId, slot: u32) -> u64 {
    seed(service, Purpose::Slot, slot)
}

pub(crate) fn node_key(node: NodeId) -> u64 {
    let (high, low) = halves(node.0);
    absorb(absorb(0x6e6f_6465_0000_0000, high), low)
}

/// Returns the hash key for a named group of nodes (a zone or a label value).
pub(crate) fn name_key(name: &str) -> u64 {
    let mut state = 0x6e61_6d65_0000_0000 ^ name.len() as u64;
    for chunk in name.as_bytes().chunks(8) {
        let word = chunk.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        state = absorb(state, word);
    }
    state
}

/// Returns the hash of one contender. Both inputs are already well mixed; one more round makes hashes that share a slot
/// or a node independent of each other.
#[inline]
pub(crate) const fn draw(seed: u64, key: u64) -> u64 {
    mix(seed ^ key)
}

/// Fraction bits of [`arrival`].
const FRACTION: u32 = 56;
/// log2(1 + i/128) for i in 0..=128, in units of 2^-56. Linear interpolation between entries is monotonic, with an
/// error of at most 1.2e-5 that is the same for every weight.
const LOG2: [u64; 129] = log2_table();

/// log2 of 1 + i/128 by repeated squaring: each squaring yields the next binary digit.
const fn log2_table() -> [u64; 129] {
    let mut table = [0; 129];
    let mut i = 0;
    while i < 128 {
        // 1 + i/128 in units of 2^-62, so that its square fits in a u128.
        let mut x: u128 = (128 + i as u128) << 55;
        let mut digits = 0;
        let mut bit = 0;
        while bit < FRACTION {
            x = (x * x) >> 62;
            digits <<= 1;
            if x >= 1 << 63 {
                x >>= 1;
                digits |= 1;
            }
            bit += 1;
        }
        table[i] = digits;
        i += 1;
    }
    table[128] = 1 << FRACTION;
    table
}

/// Returns -log2(hash / 2^64) in units of 2^-56, which decreases as the hash increases. At most 2^62.
pub(crate) fn arrival(hash: u64) -> u64 {
    let hash = hash.max(1);
    let integer_part = hash.leading_zeros();
    // The digits after the leading one, 63 of them, at the top of the word.
    let digits = (hash << integer_part) << 1;
    let step = (digits >> 57) as usize;
    let rest = (digits >> 9) & ((1 << 48) - 1);
    let low = LOG2[step];
    let rise = (u128::from(LOG2[step + 1] - low) * u128::from(rest)) >> 48;
    ((u64::from(integer_part) + 1) << FRACTION) - low - rise as u64
}

/// Returns a hash such that every lower hash arrives at `arrival` or later.
fn hash_before(arrival: u64) -> u64 {
    let integer_part = (arrival >> FRACTION) as u32;
    // log2 of the digits must reach this; the table gives the last step that does not exceed it.
    let reach = (1 << FRACTION) - (arrival & ((1 << FRACTION) - 1));
    let step = LOG2.partition_point(|log| *log <= reach).saturating_sub(1) as u128;
    let hash = ((128 + step) << 56).checked_shr(integer_part).unwrap_or(0);
    u64::try_from(hash).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn arrivals_fall_as_hashes_rise(a: u64, b: u64) {
            let (low, high) = (a.min(b), a.max(b));
            prop_assert!(arrival(low) >= arrival(high));
            prop_assert!(arrival(low) <= 64 << FRACTION);
        }

        #[test]
        fn no_hash_below_the_cutoff_wins(hash: u64, other: u64, w in 1..1u32 << 28, v in 1..1u32 << 28) {
            let race = Race::from_hash(hash, w);
            let cutoff = race.cutoff(v);
            if other < cutoff {
                prop_assert!(Race::from_hash(other, v) > race);
            }
            // The cutoff is also tight, to within about one table step.
            if w == v {
                prop_assert!(cutoff >= hash - (hash >> 6).min(hash));
            }
        }

        /// Compares with the exact logarithm. Floating point is acceptable in a test.
        #[test]
        fn fixed_point_logarithm_is_accurate(hash in 1u64..) {
            let exact = 64.0 - (hash as f64).log2();
            let ours = arrival(hash) as f64 / (1u64 << FRACTION) as f64;
            prop_assert!((ours - exact).abs() < 1.3e-5, "{} is {}, not {}", hash, ours, exact);
        }
    }

    #[test]
    fn the_chance_of_winning_is_proportional_to_weight() {
        let service = ServiceId(1);
        let nodes: Vec<(NodeId, u32)> = (1..=10).map(|n| (NodeId(n), n as u32)).collect();
        let mut wins = [0u32; 11];
        for slot in 0..55_000 {
            let first = nodes.iter().min_by_key(|(node, w)| race(service, slot, *node, *w));
            wins[first.map_or(0, |(_, weight)| *weight as usize)] += 1;
        }
        for (weight, wins) in wins.iter().enumerate().skip(1) {
            // 1000 for each unit of weight; six standard deviations are below 6 * sqrt(1000 * weight).
            let expected = 1000 * weight as i64;
            let off = (i64::from(*wins) - expected).pow(2);
            assert!(off < 36 * expected, "weight {weight} won {wins} times");
        }
    }

    #[test]
    fn coordinators_are_evenly_distributed() {
        let mut services = [0u32; 10];
        for service in 0..10_000u128 {
            let chosen = coordinator_for(ServiceId(service), (0..10).map(NodeId)).unwrap();
            services[chosen.0 as usize] += 1;
            assert_eq!(
                Some(chosen),
                coordinator_for(ServiceId(service), (0..10).rev().map(NodeId))
            );
        }
        assert!(services.iter().all(|count| (800..1200).contains(count)), "{services:?}");
        assert_eq!(coordinator_for(ServiceId(1), std::iter::empty()), None);
    }
}
