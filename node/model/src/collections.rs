//! Sorting and map building that compile to little machine code.
//!
//! The standard library compiles a complete sort, several kilobytes, for each call of `sort_by` or `sort_by_key`, and for
//! each place that collects a `BTreeMap`. The methods here give the same results without that. They are slower on long
//! inputs, so hot paths keep the standard ones.

use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Collects pairs into a map by inserting them one by one.
pub trait CollectMap<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// Like `collect`: of several values with the same key, the last is kept.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}

/// Stable sorts that order the indices of a slice, so that all element types share one sort.
pub trait IndirectSort<T> {
    /// Like `sort_by`.
    fn sort_indirect_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like `sort_by_key`.
    fn sort_indirect_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.sort_indirect_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Like `sort`.
    fn sort_indirect(&mut self)
    where
        T: Ord,
    {
        self.sort_indirect_by(T::cmp);
    }
}

impl<T> IndirectSort<T> for [T] {
    fn sort_indirect_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = plan_swaps(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        for (position, other) in swaps.into_iter().enumerate() {
            self.swap(position, other);
        }
    }
}

/// Returns, for each position in turn, the position to swap it with so that the slice ends up sorted.
fn plan_swaps(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    if len < 2 {
        return Vec::new();
    }
    let mut sources = Vec::from_iter(0..len);
    sources.sort_by(|a, b| compare(*a, *b));
    for position in 0..len {
        // An element that began at an earlier position has been swapped away from there.
        while sources[position] < position {
            sources[position] = sources[sources[position]];
        }
    }
    sources
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn results_equal_those_of_the_standard_library(keys in prop::collection::vec(0..20_u8, 0..100)) {
            let pairs = Vec::from_iter(keys.into_iter().zip(0_usize..));
            prop_assert_eq!(pairs.iter().copied().collect_map(), BTreeMap::from_iter(pairs.clone()));

            let (mut actual, mut expected) = (pairs.clone(), pairs);
            actual.sort_indirect_by_key(|(key, _)| *key);
            expected.sort_by_key(|(key, _)| *key);
            prop_assert_eq!(actual, expected);
        }
    }
}
