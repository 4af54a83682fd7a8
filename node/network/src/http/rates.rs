//! Per-source rate limits (token buckets) and in-flight limits for routes. Each node counts only the requests that it
//! receives.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use shoal_model::spec::routes::middleware::RateLimit;
use shoal_system::lock::locked;
use tokio::time::Instant;

/// Maximum number of token buckets.
const MAX_BUCKETS: usize = 65_536;

/// Identifies a counter. It consists of hashes, because a source can be as long as a header.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LimitKey {
    tenant: u64,
    counter: u64,
}

#[derive(Default)]
pub(super) struct RateLimiter {
    counts: Mutex<Counts>,
    hasher: RandomState,
}

#[derive(Default)]
struct Counts {
    buckets: BTreeMap<LimitKey, Bucket>,
    in_flight: BTreeMap<LimitKey, u64>,
}

/// A token bucket, with `left` tokens as of `at`.
struct Bucket {
    left: f64,
    at: Instant,
    /// When the bucket will be full again.
    full: Instant,
}

/// Counts a request as in flight until dropped.
pub(super) struct InFlightGuard(Arc<RateLimiter>, LimitKey);

impl RateLimiter {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        // The counts are consistent after every statement, so poisoning is harmless.
        locked(&self.counts)
    }

    pub(super) fn key(&self, tenant: &str, counter: impl Hash) -> LimitKey {
        LimitKey { tenant: self.hasher.hash_one(tenant), counter: self.hasher.hash_one(counter) }
    }

    /// Takes a token for a request, or returns the time until the next token.
    pub(super) fn take(&self, key: LimitKey, rate: &RateLimit) -> Result<(), Duration> {
        if rate.average == 0 {
            return Ok(());
        }
        let (now, burst) = (Instant::now(), rate.burst as f64);
        let interval = Duration::from_millis(rate.period_ms).div_f64(rate.average as f64);
        let interval = interval.max(Duration::from_nanos(1));
        let buckets = &mut self.counts().buckets;
        if buckets.len() >= MAX_BUCKETS && !buckets.contains_key(&key) {
            evict(buckets, now);
        }
        let bucket = buckets.entry(key).or_insert(Bucket { left: burst, at: now, full: now });
        let refilled = now.duration_since(bucket.at).as_secs_f64() / interval.as_secs_f64();
        let left = (bucket.left + refilled).min(burst);
        if left < 1.0 {
            return Err(interval.mul_f64(1.0 - left));
        }
        let left = left - 1.0;
        // Cap at one year to avoid overflowing `Instant`.
        let full = Duration::try_from_secs_f64(interval.as_secs_f64() * (burst - left));
        let full = now + full.unwrap_or(Duration::MAX).min(Duration::from_secs(31_536_000));
        *bucket = Bucket { left, at: now, full };
        Ok(())
    }

    /// Starts a request. Returns `None` if the source has reached its in-flight limit.
    pub(super) fn begin(self: &Arc<Self>, key: LimitKey, amount: u64) -> Option<InFlightGuard> {
        let mut counts = self.counts();
        let present = counts.in_flight.get(&key).copied().unwrap_or_default();
        if present >= amount {
            return None;
        }
        counts.in_flight.insert(key, present + 1);
        Some(InFlightGuard(self.clone(), key))
    }
}

/// Drops the full buckets. If that frees little, it also drops those of the tenant that has the most, so that the others' limits hold.
fn evict(buckets: &mut BTreeMap<LimitKey, Bucket>, now: Instant) {
    buckets.retain(|_, bucket| bucket.full > now);
    if buckets.len() > MAX_BUCKETS - MAX_BUCKETS / 8 {
        let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
        for key in buckets.keys() {
            *counts.entry(key.tenant).or_default() += 1;
        }
        let largest = counts.into_iter().max_by_key(|(_, count)| *count).map(|(tenant, _)| tenant);
        buckets.retain(|key, _| Some(key.tenant) != largest);
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        let mut counts = self.0.counts();
        if let Some(count) = counts.in_flight.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                counts.in_flight.remove(&self.1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::spec::routes::middleware::SourceCriterion;

    use super::*;

    fn key(source: &str) -> LimitKey {
        LimitKey { tenant: 0, counter: source.as_bytes()[0].into() }
    }

    #[tokio::test(start_paused = true)]
    async fn each_source_has_its_own_rate() {
        let rates = RateLimiter::default();
        let rate =
            RateLimit { average: 2, period_ms: 1_000, burst: 3, source: SourceCriterion::Host };
        let sent = |source| (0..9).filter(|_| rates.take(key(source), &rate).is_ok()).count();
        assert_eq!((sent("a"), sent("b")), (3, 3));
        assert_eq!(rates.take(key("a"), &rate), Err(Duration::from_millis(500)));
        tokio::time::advance(Duration::from_millis(1_000)).await;
        assert_eq!(sent("a"), 2);
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(sent("a"), 3);
    }

    #[test]
    fn finished_request_frees_in_flight_capacity() {
        let rates = Arc::new(RateLimiter::default());
        let first = rates.begin(key("a"), 1);
        assert!(first.is_some() && rates.begin(key("a"), 1).is_none());
        assert!(rates.begin(key("b"), 1).is_some());
        drop(first);
        assert!(rates.begin(key("a"), 1).is_some());
        assert!(rates.counts().in_flight.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_tenant_with_many_sources_does_not_reset_the_limits_of_another() {
        let rates = RateLimiter::default();
        let rate =
            RateLimit { average: 1, period_ms: 1_000, burst: 1, source: SourceCriterion::Host };
        rates.take(rates.key("blog", 0), &rate).unwrap();
        for source in 0..=MAX_BUCKETS {
            rates.take(rates.key("shop", source), &rate).unwrap();
        }
        assert!(rates.take(rates.key("blog", 0), &rate).is_err());
        assert!(rates.counts().buckets.len() <= MAX_BUCKETS);
    }
}
