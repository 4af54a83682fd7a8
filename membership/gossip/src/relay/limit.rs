//! The limit on the traffic that a node forwards for others: a token bucket with a reserve for small packets.
//!
//! The limit covers all pairs together. An eighth of it is reserved for packets of up to 400 bytes, so that a bulk
//! transfer does not displace probes and leases.

use std::time::Duration;

use tokio::time::Instant;

/// The burst size, as time at the configured rate.
const BURST: Duration = Duration::from_millis(100);

/// Packets up to this size may also use a reserve, so that probes, leases and acknowledgements pass a saturated relay.
const SMALL_PACKET_BYTES: usize = 400;

/// The reserve is one part in this many of the rate.
const RESERVE_SHARE: u64 = 8;

/// Whether a node forwards packets between other members, and how many.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RelayPolicy {
    pub enabled: bool,
    /// The limit for all pairs together. Excess packets are dropped and counted.
    pub bytes_per_second: Option<u64>,
}

impl Default for RelayPolicy {
    fn default() -> Self {
        Self { enabled: true, bytes_per_second: None }
    }
}

#[derive(Default)]
struct Bucket {
    /// When the rate will have paid for all packets so far.
    paid_at: Option<Instant>,
}

impl Bucket {
    fn take(&mut self, now: Instant, bytes: usize, rate: u64) -> bool {
        let paid_at = self.paid_at.map_or(now, |paid_at| paid_at.max(now));
        if rate == 0 || paid_at > now + BURST {
            return false;
        }
        self.paid_at = Some(paid_at + Duration::from_nanos(bytes as u64 * 1_000_000_000 / rate));
        true
    }
}

#[derive(Default)]
pub(super) struct Limiter {
    policy: RelayPolicy,
    shared: Bucket,
    reserve: Bucket,
}

impl Limiter {
    pub(super) fn new(policy: RelayPolicy) -> Self {
        Self { policy, ..Self::default() }
    }

    /// Returns whether to forward a packet, and charges for it if so.
    pub(super) fn admit(&mut self, now: Instant, bytes: usize) -> bool {
        if !self.policy.enabled {
            return false;
        }
        let Some(rate) = self.policy.bytes_per_second else { return true };
        let reserved = rate / RESERVE_SHARE;
        (bytes <= SMALL_PACKET_BYTES && self.reserve.take(now, bytes, reserved))
            || self.shared.take(now, bytes, rate - reserved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_traffic_is_held_to_the_rate_and_leaves_room_for_probes() {
        let mut limiter =
            Limiter::new(RelayPolicy { enabled: true, bytes_per_second: Some(1_000_000) });
        let start = Instant::now();
        let mut forwarded = 0;
        for step in 0..=100 {
            let now = start + Duration::from_millis(10) * step;
            for _ in 0..500 {
                if limiter.admit(now, 1000) {
                    forwarded += 1000;
                }
            }
            assert!(limiter.admit(now, 100));
            forwarded += 100;
        }
        assert!((950_000..1_000_000).contains(&forwarded), "{forwarded}");
    }
}
