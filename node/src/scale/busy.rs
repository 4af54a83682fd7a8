//! Determines which replicas a scale-down must spare. Slots are numbered without gaps, so the highest are always
//! removed first. The count is therefore lowered only as far as the highest slot that is busy while a lower one is
//! idle.

use std::collections::BTreeMap;

/// Activity below this never counts as busy: 5% of a core, or a reported load of 0.05.
const NEGLIGIBLE: u64 = 50;
/// A replica is idle relative to another that has more than this many times its activity.
const CONTRAST: u64 = 4;

/// The highest slot that is busy while a lower one is idle, or 0. Evenly loaded replicas have none.
pub(super) fn highest_busy_slot(activity: &BTreeMap<u32, u64>) -> u32 {
    let (mut idlest, mut highest) = (u64::MAX, 0);
    for (slot, activity) in activity {
        if *activity >= NEGLIGIBLE && *activity > idlest.saturating_mul(CONTRAST) {
            highest = *slot;
        }
        idlest = idlest.min(*activity);
    }
    highest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_replica_above_an_idle_one_is_spared() {
        let of = |activity: [u64; 4]| highest_busy_slot(&(1..).zip(activity).collect());
        assert_eq!(of([0, 0, 0, 900]), 4);
        assert_eq!(of([0, 900, 2, 0]), 2);
        assert_eq!(of([900, 0, 0, 0]), 0);
        assert_eq!(of([200, 310, 150, 280]), 0);
        assert_eq!(of([0, 1, 0, 30]), 0);
    }
}
