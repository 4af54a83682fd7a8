//! A host's fair share and utilisation: the soft load bound, and the measure used to compare finalists.
//!
//! There are three dimensions: CPU, memory, and the task count, which is a proxy for unreserved usage. A host's fair
//! share is the average over the suitable hosts, scaled by its capacity (by its weight, for tasks). The bound is
//! [`SLACK`] times that (consistent hashing with bounded loads, Mirrokni et al. 2016). It is soft: a host above it
//! ranks later but is not excluded.
//!
//! Averages are rounded to six significant bits and utilisation to 1/64, so that small differences between two nodes'
//! views do not change the plan.

use crate::cluster::{Cluster, HostIndex, Totals, add_scaled};
use crate::eligible::{BatchUsage, reserved};
use crate::request::Request;

/// The ratio of the soft bound to the fair share: 5/4.
const SLACK: (u128, u128) = (5, 4);
/// Fraction bits of a [`FairShare`] ratio.
const FRACTION: u32 = 32;
/// The number of utilisation steps from empty to full.
const STEPS: u64 = 64;

/// The factor by which rebalancing uses a finer resolution than planning.
const FINE: u64 = 1 << 14;

/// Averages over the hosts that suit one request, assuming that the whole batch has been placed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FairShare {
    /// Reserved / capacity in units of 2^-32, or `None` if the capacity is unknown.
    cpu: Option<u64>,
    memory: Option<u64>,
    /// Tasks per unit of weight, in units of 2^-32.
    tasks: u64,
    /// The utilisation, in [`STEPS`], assigned to a host with its fair share of tasks: that of the cluster's most
    /// utilised dimension, and at least 50%. The task count thus dominates when little is reserved.
    scale: u64,
    /// The minimum weight at which a host is entitled to a replica.
    min_entitled_weight: u64,
}

impl FairShare {
    /// `totals` must exclude the batch's starting replicas; `batch` replicas are added to it. `replicas` is the size of
    /// the service, including the batch.
    pub(crate) fn new(totals: &Totals, request: &Request, batch: u32, replicas: u64) -> Self {
        let reserved = add_scaled(totals.reserved, request.resources, i64::from(batch));
        let tasks = totals.tasks.saturating_add(u64::from(batch));
        let cpu = ratio(reserved.cpu_milli, totals.capacity.cpu_milli);
        let memory = ratio(reserved.memory_bytes, totals.capacity.memory_bytes);
        let fullest = cpu.max(memory).unwrap_or(0);
        Self {
            cpu,
            memory,
            tasks: ratio(tasks, totals.weight).unwrap_or(0),
            scale: (fullest >> (FRACTION - 6)).clamp(STEPS / 2, STEPS),
            min_entitled_weight: if replicas <= totals.hosts {
                0
            } else {
                totals.weight.div_ceil(replicas.saturating_mul(2))
            },
        }
    }

    /// Returns whether a host gets its first replica of the service even above the soft bound. This is always true if
    /// there are at least as many hosts as replicas, so that a small service spreads as widely as possible. For a
    /// larger service, the host's share must be at least half a replica, so that the smallest hosts do not fill up with
    /// one replica of every large service.
    pub(crate) fn entitles(&self, weight: u32) -> bool {
        u64::from(weight) >= self.min_entitled_weight
    }

    /// Returns true if one more replica would put the host over its soft bound.
    pub(crate) fn is_over(
        &self,
        cluster: &Cluster,
        request: &Request,
        idx: HostIndex,
        usage: BatchUsage,
    ) -> bool {
        let capacity = cluster.capacity(idx);
        let reserved = reserved(cluster, request, idx, usage);
        let requested = request.resources;
        exceeds_bound(self.cpu, capacity.cpu_milli, reserved.cpu_milli, requested.cpu_milli)
            || exceeds_bound(
                self.memory,
                capacity.memory_bytes,
                reserved.memory_bytes,
                requested.memory_bytes,
            )
            || exceeds_bound(
                Some(self.tasks),
                u64::from(cluster.weight(idx)),
                tasks(cluster, idx, usage),
                1,
            )
    }

    /// Returns the host's highest utilisation across dimensions with one more replica, in units of 1/64.
    pub(crate) fn utilisation(
        &self,
        cluster: &Cluster,
        request: &Request,
        idx: HostIndex,
        usage: BatchUsage,
    ) -> u64 {
        self.fine_utilisation(cluster, request, idx, BatchUsage { shift: usage.shift + 1, ..usage })
            / FINE
    }

    /// Returns the host's highest utilisation across dimensions, in units of 1/([`STEPS`] * [`FINE`]).
    pub(crate) fn fine_utilisation(
        &self,
        cluster: &Cluster,
        request: &Request,
        idx: HostIndex,
        usage: BatchUsage,
    ) -> u64 {
        let capacity = cluster.capacity(idx);
        let reserved = reserved(cluster, request, idx, usage);
        let fair = u128::from(cluster.weight(idx)) * u128::from(self.tasks);
        let tasks = u128::from(tasks(cluster, idx, usage)) * u128::from(self.scale * FINE);
        // A host's task count is far below 2^64, so this cannot overflow 128 bits.
        let by_tasks = quotient(tasks << FRACTION, fair.max(1));
        by_tasks
            .max(share(reserved.cpu_milli, capacity.cpu_milli))
            .max(share(reserved.memory_bytes, capacity.memory_bytes))
    }
}

fn tasks(cluster: &Cluster, idx: HostIndex, usage: BatchUsage) -> u64 {
    crate::cluster::add_scaled_amount(u64::from(cluster.load_at(idx).tasks), 1, usage.shift)
}

/// Returns `part / total` in units of 2^-32, rounded up to six significant bits, or `None` if `total` is zero.
fn ratio(part: u64, total: u64) -> Option<u64> {
    if total == 0 {
        return None;
    }
    let exact = (u128::from(part) << FRACTION).div_ceil(u128::from(total));
    let exact = u64::try_from(exact).unwrap_or(u64::MAX >> 7);
    let shift = (u64::BITS - exact.leading_zeros()).saturating_sub(6);
    Some(exact.div_ceil(1 << shift).saturating_mul(1 << shift))
}

/// Returns whether `used + requested` exceeds both `requested` and the soft bound for `capacity`.
fn exceeds_bound(fair: Option<u64>, capacity: u64, used: u64, requested: u64) -> bool {
    let Some(fair) = fair else { return false };
    if capacity == 0 || requested == 0 {
        return false;
    }
    let (numerator, denominator) = SLACK;
    // At most 2^64 * 2^59 * 5: fits.
    let bound =
        (u128::from(capacity) * u128::from(fair) * numerator).div_ceil(denominator << FRACTION);
    u128::from(used) + u128::from(requested) > bound.max(u128::from(requested))
}

/// Returns `part / total` in units of 1/([`STEPS`] * [`FINE`]), or zero if the capacity is unknown.
fn share(part: u64, total: u64) -> u64 {
    if total == 0 {
        return 0;
    }
    quotient(u128::from(part) * u128::from(STEPS * FINE), u128::from(total))
}

/// Returns `a / b`, using 64-bit division when possible. That is almost always, and is several times faster.
fn quotient(a: u128, b: u128) -> u64 {
    match (u64::try_from(a), u64::try_from(b)) {
        (Ok(a), Ok(b)) => a / b,
        _ => u64::try_from(a / b).unwrap_or(u64::MAX),
    }
}
