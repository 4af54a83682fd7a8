//! Chooses the replicas that a scale-down removes: idle ones first, and among them the highest slots. That can leave
//! gaps in the slot numbers. Where gaps are not allowed, the count is lowered only as far as the highest busy slot.
//! Rebalancing leaves busy replicas alone too.
//!
//! A replica is busy if it uses at least 5% of a core (or half of a smaller CPU limit), and more than four times as
//! much as the idlest one. With the metric `reported`, the reported values are compared instead. With `queue`,
//! rebalancing also leaves the replicas alone while all are working. The next scale-up fills the gaps.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use placement::{Holder, next_pull};
use shoal_model::slot::{Slot, SlotGaps};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::scale::Metric;

use crate::view::View;

/// Activity below this never counts as busy: 5% of a core, or a reported load of 0.05.
const NEGLIGIBLE: u64 = 50;
/// A replica is idle relative to another that has more than this many times its activity.
const CONTRAST: u64 = 4;
/// Limits the size of the record with the replica count.
const MAX_GAPS: usize = 1_000;

/// The slots of a service that are busy while another is idle. Evenly loaded replicas have none.
pub(super) struct BusySlots<'a> {
    spec: &'a ServiceSpec,
    busy: BTreeSet<u32>,
    /// The slots that rebalancing must not move. A queue's workers are also pinned while all of them are working.
    pub(super) pinned: BTreeSet<u32>,
    /// Whether a scale-down may remove a slot below the highest one, so that the slot numbers have gaps.
    may_leave_gaps: bool,
}

impl<'a> BusySlots<'a> {
    /// `activity` has the CPU use or the reported load of each slot.
    pub(super) fn of(spec: &'a ServiceSpec, activity: &BTreeMap<u32, u64>) -> Self {
        // A volume may be named after its slot, and a removed slot's data would be out of use.
        let has_data =
            !spec.local_volumes.is_empty() || spec.submitted.task_template.has_templated_mounts();
        Self::new(spec, activity, !has_data)
    }

    fn new(spec: &'a ServiceSpec, activity: &BTreeMap<u32, u64>, allows_gaps: bool) -> Self {
        let idlest = activity.values().min().copied().unwrap_or(0);
        // A replica with a small CPU limit could never reach the threshold.
        let cpu_limit =
            spec.scale.filter(|scale| scale.metric == Metric::Cpu).and_then(|scale| scale.limit);
        let negligible = cpu_limit.map_or(NEGLIGIBLE, |limit| NEGLIGIBLE.min(limit / 2));
        let above = |limit: u64| -> BTreeSet<u32> {
            let found =
                activity.iter().filter(|(_, level)| **level >= negligible && **level > limit);
            found.map(|(slot, _)| *slot).collect()
        };
        let busy = above(idlest.saturating_mul(CONTRAST));
        let is_queue = spec.scale.is_some_and(|scale| scale.metric == Metric::Queue);
        let pinned = if is_queue { above(0) } else { busy.clone() };
        // A scale-down removes a quarter of the replicas at most.
        let most_gaps = spec.gaps.len() + spec.replicas.div_ceil(4) as usize;
        Self { spec, busy, pinned, may_leave_gaps: allows_gaps && most_gaps <= MAX_GAPS }
    }

    /// The node that would next take over an unpinned replica of the service to rebalance it.
    pub(super) fn rebalancing_target(&self, view: &View, id: ServiceId) -> Option<NodeId> {
        let occupancy = view.occupancy(id).filter(|occupancy| occupancy.may_be_pulled())?;
        let holders = occupancy.best_holders().filter_map(|(slot, node)| {
            let Slot::Index(slot) = slot else { return None };
            Some((slot, Holder { node, settled: !self.pinned.contains(&slot) }))
        });
        next_pull(view.cluster(), &occupancy.desired.request, &holders.collect()).map(|(to, _)| to)
    }

    /// The lowest replica count that stops no busy replica.
    pub(super) fn floor(&self) -> u32 {
        let slots = self.spec.gaps.slots(self.spec.replicas);
        let floor = match self.busy.last() {
            Some(highest) if !self.may_leave_gaps => {
                slots.take_while(|slot| slot <= highest).count()
            }
            _ => self.busy.len(),
        };
        u32::try_from(floor).unwrap_or(u32::MAX)
    }

    /// The service's gaps once it has `count` replicas.
    pub(super) fn gaps_at(&self, count: u32) -> SlotGaps {
        let ServiceSpec { gaps, replicas, .. } = self.spec;
        if count >= *replicas || !self.may_leave_gaps {
            return gaps.resized(*replicas, count);
        }
        let mut slots: Vec<u32> = gaps.slots(*replicas).collect();
        slots.sort_by_key(|slot| !self.busy.contains(slot));
        SlotGaps::between(&slots.into_iter().take(count as usize).collect())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the floor, and the slots that remain after a scale-down from four replicas to three.
    fn scale_down(activity: [u64; 4], allows_gaps: bool) -> (u32, Vec<u32>) {
        let spec = json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "x" } } });
        let spec = ServiceSpec { replicas: 4, ..ServiceSpec::parse(&spec).unwrap() };
        let busy = BusySlots::new(&spec, &(1..).zip(activity).collect(), allows_gaps);
        (busy.floor(), busy.gaps_at(3).slots(3).collect())
    }

    #[test]
    fn the_highest_idle_slot_is_removed() {
        assert_eq!(scale_down([0, 0, 0, 900], true), (1, vec![1, 2, 4]));
        assert_eq!(scale_down([2, 900, 900, 900], true), (3, vec![2, 3, 4]));
        assert_eq!(scale_down([200, 310, 150, 280], true), (0, vec![1, 2, 3]));
        assert_eq!(scale_down([0, 1, 0, 30], true), (0, vec![1, 2, 3]));
    }

    #[test]
    fn without_gaps_the_highest_busy_slot_is_the_floor() {
        assert_eq!(scale_down([0, 0, 0, 900], false), (4, vec![1, 2, 3]));
        assert_eq!(scale_down([0, 900, 2, 0], false).0, 2);
    }
}
