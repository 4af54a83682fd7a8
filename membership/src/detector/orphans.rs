//! Observers for *orphans*: members whose regular observers have all failed, so that nobody would notice their crash.

use std::collections::{BTreeMap, BTreeSet};

use super::Verdict;
use crate::id::NodeId;
use crate::observers::{K, Rings};

/// Returns the orphans that each member must probe: those that it would observe if only members that are up existed.
pub(super) fn assign_orphans(
    rings: &Rings,
    verdicts: &BTreeMap<NodeId, Verdict>,
) -> BTreeMap<NodeId, BTreeSet<NodeId>> {
    let mut orphans_by_observer: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
    if rings.is_all_to_all()
        || verdicts.values().filter(|verdict| **verdict != Verdict::Up).count() < K
    {
        return orphans_by_observer;
    }
    // An unstable observer counts as failed, because stale reports of crashed orphans may be vouching for it.
    let is_up = |id: NodeId| verdicts.get(&id) == Some(&Verdict::Up);
    let is_orphan = |id: &NodeId| is_up(*id) && !rings.observers_of(*id).into_iter().any(is_up);
    let survivors = rings.restricted_to(is_up);
    for orphan in verdicts.keys().copied().filter(is_orphan) {
        for observer in survivors.observers_of(orphan) {
            orphans_by_observer.entry(observer).or_default().insert(orphan);
        }
    }
    orphans_by_observer
}
