//! Invariants of a large cluster, checked during and after the run, and the recovery time of each lost slot.
//!
//! These are the guarantees of [`crate::checks`], using arrays instead of maps to handle a million slots: a serving
//! replica is not stopped before its replacement serves, a slot that is already served is not started, and no host
//! exceeds its declared capacity. At the end, every slot runs exactly once and zones are as balanced as possible.

use std::collections::BTreeMap;

use membership::member::Resources;

use crate::checks::{Invariant, Violation};
use crate::kernel::time::{At, Span};

/// Maximum number of violations stored with their text.
const MAX_STORED: usize = 20;

/// A slot, identified by zero-based service and slot indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotIx {
    pub service: usize,
    pub slot: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct SlotStatus {
    /// Containers on live hosts that are serving (`ready`), and that are starting or serving (`active`).
    ready: u8,
    active: u8,
    /// Whether the slot is currently unserved.
    lost: bool,
    /// Whether the slot was unserved at any time since the outage. Two nodes may start it until the new claim has
    /// propagated.
    affected: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct HostUsage {
    reserved: Resources,
    capacity: Resources,
}

#[derive(Debug, Default)]
pub struct FleetChecks {
    slots: Vec<Vec<SlotStatus>>,
    hosts: Vec<HostUsage>,
    per_replica: Resources,
    pub violations: Vec<Violation>,
    pub count: u64,
    /// Served slots (`served`), and serving containers beyond one per slot (`duplicates`).
    pub served: u64,
    pub duplicates: u64,
    pub lost: u64,
    lost_at: At,
    /// The downtime of each lost slot that has recovered.
    pub recovered: Vec<Span>,
    pub starts: u64,
    pub stops: u64,
    /// Starts of lost slots that another node was starting or had started.
    pub duplicate_starts: u64,
    /// Slots currently served twice, and since when.
    duplicated_since: BTreeMap<(usize, usize), At>,
    /// Total time that slots were served twice.
    pub duplicate_time: Span,
}

impl FleetChecks {
    pub fn new(services: usize, slots: usize, hosts: &[Resources], per_replica: Resources) -> Self {
        Self {
            slots: vec![vec![SlotStatus::default(); slots]; services],
            hosts: hosts
                .iter()
                .map(|c| HostUsage { capacity: *c, ..HostUsage::default() })
                .collect(),
            per_replica,
            ..Self::default()
        }
    }

    pub fn report(&mut self, at: At, check: Invariant, text: String) {
        self.count += 1;
        if self.violations.len() < MAX_STORED {
            self.violations.push(Violation { at, check, text });
        }
    }

    /// Counts one more serving container for a slot that had `before` of them.
    fn add_serving(&mut self, before: u8) {
        *(if before == 0 { &mut self.served } else { &mut self.duplicates }) += 1;
    }

    /// Counts one fewer serving container for a slot that has `now` of them left.
    fn remove_serving(&mut self, now: u8) {
        *(if now == 0 { &mut self.served } else { &mut self.duplicates }) -= 1;
    }

    /// Returns the number of desired slots.
    pub fn desired(&self) -> u64 {
        self.slots.iter().map(|slots| slots.len() as u64).sum()
    }

    fn reserve(&mut self, host: usize) -> bool {
        let usage = &mut self.hosts[host];
        usage.reserved.cpu_milli += self.per_replica.cpu_milli;
        usage.reserved.memory_bytes += self.per_replica.memory_bytes;
        usage.reserved.cpu_milli <= usage.capacity.cpu_milli
            && usage.reserved.memory_bytes <= usage.capacity.memory_bytes
    }

    fn free(&mut self, host: usize) {
        let usage = &mut self.hosts[host];
        usage.reserved.cpu_milli -= self.per_replica.cpu_milli;
        usage.reserved.memory_bytes -= self.per_replica.memory_bytes;
    }

    /// Records a replica that runs from the start.
    pub fn add_initial(&mut self, host: usize, slot_ix: SlotIx) {
        let status = &mut self.slots[slot_ix.service][slot_ix.slot];
        let before = status.ready;
        (status.ready, status.active) = (status.ready + 1, status.active + 1);
        self.add_serving(before);
        if !self.reserve(host) {
            self.report(
                At::ZERO,
                Invariant::Capacity,
                format!("h{host} is over capacity at the start"),
            );
        }
    }

    /// Records that a node requested a start.
    pub fn on_start(&mut self, at: At, host: usize, slot_ix: SlotIx) {
        self.starts += 1;
        let status = &mut self.slots[slot_ix.service][slot_ix.slot];
        let (serves, under_way) = (status.ready > 0, status.active > 0);
        let affected = status.affected;
        status.active += 1;
        if serves && !affected {
            self.report(
                at,
                Invariant::FleetMoves,
                format!("h{host} starts {slot_ix:?}, which is already served elsewhere"),
            );
        } else if under_way {
            self.duplicate_starts += 1;
        }
        if !self.reserve(host) {
            self.report(
                at,
                Invariant::Capacity,
                format!("h{host} starts {slot_ix:?} beyond its capacity"),
            );
        }
    }

    /// Records that a start finished and the replica is serving.
    pub fn on_ready(&mut self, at: At, slot_ix: SlotIx) {
        let status = &mut self.slots[slot_ix.service][slot_ix.slot];
        status.ready += 1;
        let before = status.ready - 1;
        if before > 0 {
            self.duplicated_since.entry((slot_ix.service, slot_ix.slot)).or_insert(at);
        }
        if std::mem::take(&mut status.lost) {
            self.recovered.push(at.since(self.lost_at));
        }
        self.add_serving(before);
    }

    /// Records that a node stopped a serving or starting replica.
    pub fn on_stop(&mut self, at: At, host: usize, slot_ix: SlotIx, served: bool) {
        self.stops += 1;
        let status = &mut self.slots[slot_ix.service][slot_ix.slot];
        status.active -= 1;
        if served {
            status.ready -= 1;
            let left = status.ready;
            if left == 1
                && let Some(since) = self.duplicated_since.remove(&(slot_ix.service, slot_ix.slot))
            {
                self.duplicate_time.0 += at.since(since).0;
            }
            self.remove_serving(left);
            if left == 0 {
                self.report(
                    at,
                    Invariant::MakeBeforeBreak,
                    format!("h{host} stops {slot_ix:?}, its last replica"),
                );
            }
        }
        self.free(host);
    }

    /// Records a replica lost with its host.
    pub fn on_host_lost(&mut self, at: At, host: usize, slot_ix: SlotIx, served: bool) {
        self.lost_at = at;
        let status = &mut self.slots[slot_ix.service][slot_ix.slot];
        status.active -= 1;
        status.ready -= u8::from(served);
        let left = status.ready;
        if served && status.ready == 0 && !status.lost {
            (status.lost, status.affected) = (true, true);
            self.lost += 1;
        }
        if served {
            self.remove_serving(left);
        }
        self.free(host);
    }

    /// Returns the total downtime of the recovered slots.
    pub fn gap(&self) -> Span {
        Span(self.recovered.iter().map(|gap| gap.0).sum())
    }

    /// Returns the number of slots that do not run exactly once.
    pub fn missing(&self) -> u64 {
        let wrong = |status: &&SlotStatus| status.ready != 1 || status.active != 1;
        self.slots.iter().flatten().filter(wrong).count() as u64
    }

    pub fn all_recovered(&self) -> bool {
        self.recovered.len() as u64 == self.lost
    }

    /// Performs the final check that each slot runs exactly once.
    pub fn finish(&mut self, at: At) {
        let missing = self.missing();
        if missing > 0 {
            self.report(
                at,
                Invariant::ExactlyOnce,
                format!("{missing} slots do not run exactly once"),
            );
        }
    }

    /// Returns the time within which `per_mille` of the recovered slots were served again.
    pub fn recovered_within(&self, per_mille: usize) -> Option<Span> {
        let mut all = self.recovered.clone();
        all.sort_unstable();
        let at = (all.len() * per_mille).div_ceil(1000).saturating_sub(1);
        all.get(at).copied()
    }
}

/// Returns whether zones are balanced: each zone that gained replicas got its last one while no other zone had fewer
/// relative to its weight, up to `slack`.
pub fn zones_are_even(before: &[u64], after: &[u64], weights: &[u64], slack: u64) -> bool {
    let given = (0..after.len()).filter(|zone| after[*zone] > before[*zone]);
    given.clone().all(|zone| {
        let last = after[zone].saturating_sub(1 + slack);
        (0..after.len()).all(|other| last * weights[other] <= after[other] * weights[zone])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checks() -> FleetChecks {
        let host = Resources { cpu_milli: 200, memory_bytes: 0 };
        let mut checks =
            FleetChecks::new(1, 2, &[host, host], Resources { cpu_milli: 100, memory_bytes: 0 });
        checks.add_initial(0, SlotIx { service: 0, slot: 0 });
        checks.add_initial(1, SlotIx { service: 0, slot: 1 });
        checks
    }

    const FIRST: SlotIx = SlotIx { service: 0, slot: 0 };

    #[test]
    fn lost_slot_recovers_exactly_once() {
        let mut checks = checks();
        checks.on_host_lost(At(1_000), 0, FIRST, true);
        assert_eq!((checks.lost, checks.missing(), checks.served), (1, 1, 1));
        checks.on_start(At(2_000), 1, FIRST);
        checks.on_ready(At(5_000), FIRST);
        checks.finish(At(6_000));
        assert_eq!((checks.count, checks.recovered_within(1000)), (0, Some(Span::us(4_000))));
    }

    #[test]
    fn detects_each_kind_of_violation() {
        let mut checks = checks();
        checks.on_start(At(1), 1, FIRST);
        checks.on_ready(At(2), FIRST);
        assert_eq!((checks.served, checks.duplicates, checks.desired()), (2, 1, 2));
        assert_eq!(checks.violations[0].check, Invariant::FleetMoves);
        checks.on_stop(At(3), 0, FIRST, true);
        assert_eq!((checks.count, checks.duplicates), (1, 0), "its replacement is serving");
        checks.on_stop(At(4), 1, FIRST, true);
        assert_eq!(checks.violations[1].check, Invariant::MakeBeforeBreak);
        checks.on_start(At(5), 1, FIRST);
        checks.on_start(At(5), 1, FIRST);
        assert_eq!(checks.violations[2].check, Invariant::Capacity);
        checks.finish(At(6));
        assert_eq!(checks.violations[3].check, Invariant::ExactlyOnce);
    }

    #[test]
    fn only_zones_that_gained_replicas_must_be_balanced() {
        let weights = [10, 10, 10];
        assert!(zones_are_even(&[5, 3, 4], &[5, 5, 5], &weights, 0));
        assert!(zones_are_even(&[9, 3, 4], &[9, 5, 4], &weights, 0));
        assert!(!zones_are_even(&[5, 3, 4], &[8, 4, 4], &weights, 0));
        assert!(zones_are_even(&[5, 3, 4], &[6, 4, 4], &weights, 1));
    }
}
