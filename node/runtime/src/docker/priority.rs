//! Turns a task's priority and CPU request into its container's CPU weight and OOM score.
//!
//! The engine takes cgroup v1's shares, whose default is 1024. On cgroup v2, whose default weight is 100, the OCI runtime
//! converts them with one of two formulas. Neither keeps the ratio to the default, so the formula is inverted here.
//!
//! The weight is 11 times the default at priority 100 and a sixth at -50, on cgroup v1 and v2 alike. On v2 it is at
//! most 100 times the default, and `CpuShares` in `docker inspect` shows the inverted value. In a Kubernetes pod, each
//! container's weight is also multiplied by the cores that it requests, or by `100m` without a request.
//!
//! Unless the spec sets one, the OOM score adjustment is the negated priority, down to -499. It is not lowered on a
//! host that lacks `CAP_SYS_RESOURCE`, nor by a node that runs in a container without it. The `process` runtime sets
//! the same score, and the nice value with the nearest weight; it can favour a process only as root.

use std::sync::LazyLock;

use bollard::models::HostConfig;
use procfs::process::Process;
use shoal_engine::features::ShareConversion;
use shoal_model::spec::sharing::{cpu_shares, oom_score};

const CAP_SYS_RESOURCE: u64 = 1 << 24;
const MIN_SHARES: i64 = 2;
const MAX_SHARES: i64 = 262_144;
const NANOS_PER_CORE: i64 = 1_000_000_000;
/// Assumed for a pod without a request. Kubernetes gives it the lowest weight, but any busy service would then starve it.
const DEFAULT_REQUEST: i64 = NANOS_PER_CORE / 10;

/// An engine inside a container or a user namespace usually may not lower OOM scores, and then fails to start the container.
static MAY_LOWER_SCORE: LazyLock<bool> = LazyLock::new(|| {
    let init = Process::new(1).and_then(|init| init.status());
    let uid_map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    may_lower_score(init.ok().and_then(|status| status.capbnd), &uid_map)
});

/// `cpu_request` is set for pods, in billionths of a core. One core has the default weight.
pub(super) fn apply(
    config: &mut HostConfig,
    priority: i32,
    cpu_request: Option<i64>,
    conversion: ShareConversion,
) {
    if priority != 0 || cpu_request.is_some() {
        let request = cpu_request
            .map_or(NANOS_PER_CORE, |nanos| if nanos > 0 { nanos } else { DEFAULT_REQUEST });
        let shares = cpu_shares(priority).saturating_mul(request) / NANOS_PER_CORE;
        config.cpu_shares = Some(compensate(shares, conversion));
    }
    if priority < 0 || priority > 0 && *MAY_LOWER_SCORE {
        config.oom_score_adj.get_or_insert(oom_score(priority));
    }
}

/// Returns the value to request so that a container weighs `shares` / 1024 times the default.
fn compensate(shares: i64, conversion: ShareConversion) -> i64 {
    let weight = (shares as f64 * 100.0 / 1024.0).round().clamp(1.0, 10_000.0);
    let requested = match conversion {
        ShareConversion::Unchanged => shares,
        // weight = 1 + (shares - 2) * 9999 / 262142, rounded down.
        ShareConversion::Linear => 2 + ((weight - 1.0) * 262_142.0 / 9_999.0).ceil() as i64,
        // log10(weight) = (x² + 125x - 126) / 612 with x = log2(shares). The weight is rounded up.
        ShareConversion::Quadratic => {
            let constant = 126.0 + 612.0 * (weight - 0.5).log10();
            ((62.5 * 62.5 + constant).sqrt() - 62.5).exp2().round() as i64
        }
    };
    requested.clamp(MIN_SHARES, MAX_SHARES)
}

fn may_lower_score(bounding: Option<u64>, uid_map: &str) -> bool {
    bounding.is_some_and(|set| set & CAP_SYS_RESOURCE != 0)
        && uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(priority: i32, cpu_request: Option<i64>, conversion: ShareConversion) -> Option<i64> {
        let mut config = HostConfig::default();
        apply(&mut config, priority, cpu_request, conversion);
        config.cpu_shares
    }

    #[test]
    fn both_of_runcs_formulas_yield_the_intended_weight() {
        let linear = |shares: i64| 1 + (shares - 2) * 9_999 / 262_142;
        let quadratic = |shares: i64| {
            let log = (shares as f64).log2();
            10_f64.powf((log - 1.0) * (log + 126.0) / 612.0).ceil() as i64
        };
        // The weights that runc 1.3.1 and 1.4.0 are reported to set (runc issue 4896).
        assert_eq!((linear(2_000), quadratic(2_000)), (77, 170));
        for (priority, weight) in
            [(-1_000, 1), (-500, 2), (-50, 17), (-1, 91), (1, 110), (100, 1_100), (1_000, 10_000)]
        {
            assert_eq!(shares(priority, None, ShareConversion::Linear).map(linear), Some(weight));
            assert_eq!(
                shares(priority, None, ShareConversion::Quadratic).map(quadratic),
                Some(weight)
            );
        }
        assert_eq!(shares(0, None, ShareConversion::Linear), None);
    }

    #[test]
    fn a_pods_weight_follows_its_request_and_its_priority() {
        let of = |priority, millicores: i64| {
            shares(priority, Some(millicores * 1_000_000), ShareConversion::Unchanged).unwrap()
        };
        assert_eq!([of(0, 1), of(0, 50), of(0, 0), of(0, 2_000)], [2, 51, 102, 2_048]);
        assert_eq!([of(10, 500), of(1_000, 64_000)], [1_024, MAX_SHARES]);
    }

    #[test]
    fn scores_are_lowered_only_with_the_capability_and_outside_user_namespaces() {
        let (all, host) = (Some(0x01ff_ffff_ffff), "  0  0 4294967295\n");
        assert!(may_lower_score(all, host));
        assert!(!may_lower_score(all, "  0  100000  65536\n"));
        assert!(!may_lower_score(Some(0x01ff_feff_ffff), host));
        assert!(!may_lower_score(None, host));
    }
}
