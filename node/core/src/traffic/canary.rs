//! The rule that decides from HTTP errors whether a canary is worse than the stable version.
//!
//! A fixed limit would reject every release of a service that always has some errors, and every release during an outage of
//! its database. The stable version serves at the same time, so its error rate is the baseline.

use membership::message::{Attempts, CanaryReport};

/// The number of requests that a canary must have served before it is promoted automatically.
pub const MIN_REQUESTS: u64 = 100;
/// With fewer requests, the stable version's error rate means nothing.
const MIN_BASELINE: u64 = 20;
/// Keeps a few chance errors from ending a release.
const ERROR_MARGIN: u128 = 5;

/// Whether the canary has twice the errors that the stable version's rate predicts, plus a margin.
pub fn is_worse(stable: Attempts, canary: Attempts) -> bool {
    let product = |a: u64, b: u64| u128::from(a) * u128::from(b);
    let predicted = product(canary.requests, stable.errors).saturating_mul(2);
    let limit = predicted.saturating_add(ERROR_MARGIN * u128::from(stable.requests));
    stable.requests >= MIN_BASELINE && product(canary.errors, stable.requests) >= limit
}

/// Whether the canary has served enough requests to be judged. Without a baseline, it must have hardly any errors.
pub fn is_tested(stable: Attempts, canary: Attempts) -> bool {
    canary.requests >= MIN_REQUESTS
        && (stable.requests >= MIN_BASELINE || u128::from(canary.errors) < ERROR_MARGIN)
}

pub(crate) fn describe_errors(totals: &CanaryReport) -> String {
    let CanaryReport { canary, stable, .. } = totals;
    format!(
        "the canary failed {} of {} requests, and the stable version {} of {}",
        canary.errors, canary.requests, stable.errors, stable.requests
    )
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn without_a_baseline_only_a_canary_without_errors_is_tested() {
        let of = |requests, errors| Attempts { requests, errors };
        assert!(is_tested(of(0, 0), of(100, 4)) && is_tested(of(20, 10), of(100, 50)));
        assert!(!is_tested(of(5, 0), of(100, 100)) && !is_tested(of(900, 0), of(99, 0)));
    }

    /// Watches releases with a tenth of `rate` requests a second for five minutes, as the coordinator does once a second.
    /// `errors` gives both versions' errors per 1,000 requests in each second. Returns the second of each rollback.
    fn rollbacks(releases: u64, rate: u64, errors: impl Fn(u64) -> [u32; 2]) -> Vec<u64> {
        let watch = |seed| {
            let (mut rng, mut counts) = (ChaCha8Rng::seed_from_u64(seed), [Attempts::default(); 2]);
            (1..=300).find(|second| {
                for request in 0..rate {
                    let version = usize::from(request % 10 == 0);
                    counts[version].requests += 1;
                    counts[version].errors +=
                        u64::from(rng.random::<u32>() % 1_000 < errors(*second)[version]);
                }
                is_worse(counts[0], counts[1])
            })
        };
        (0..releases).filter_map(watch).collect()
    }

    #[test]
    fn at_most_5_of_1000_good_releases_are_rolled_back() {
        let outage = |second| if (100..120).contains(&second) { [500; 2] } else { [1; 2] };
        for rate in [10, 200] {
            let all = [
                rollbacks(1_000, rate, |_| [1; 2]),
                rollbacks(1_000, rate, |_| [20; 2]),
                rollbacks(1_000, rate, outage),
            ];
            let counts = all.map(|replicas| replicas.len());
            assert!(counts.iter().all(|count| *count <= 5), "{rate} requests a second: {counts:?}");
        }
    }

    #[test]
    fn bad_releases_are_rolled_back() {
        assert_eq!(rollbacks(100, 200, |_| [1, 1_000]), [1; 100]);
        assert_eq!(rollbacks(100, 200, |_| [1, 50]).len(), 100);
    }
}
