//! Limits on concurrent client connections, in total and per address.
//!
//! The total limit leaves enough file descriptors for the rest of the process. One address may use at most a quarter of
//! it, so a single client cannot lock out the others.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard};

use shoal_system::lock::locked;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of open client connections. Further connections wait in the accept queue.
const MAX_CONNECTIONS: usize = 10_000;
/// File descriptors reserved for everything else.
const RESERVED_FILES: usize = 512;
/// One address may hold `1 / SHARE_DIVISOR` of the permits. With less than that share free, idle clients time out
/// sooner.
pub(super) const SHARE_DIVISOR: usize = 4;

#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    limit: usize,
    free: Arc<Semaphore>,
    taken: Mutex<BTreeMap<IpAddr, usize>>,
}

/// Counts a client connection until dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    /// `None` for a proxy.
    client: Option<IpAddr>,
    _permit: OwnedSemaphorePermit,
}

impl ConnectionLimiter {
    /// Derives the limit from the open file limit. Each connection needs two descriptors: client and replica.
    pub(super) fn new() -> Self {
        let limits = std::fs::read_to_string("/proc/self/limits").unwrap_or_default();
        let files = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
        let files = files.and_then(|rest| rest.split_whitespace().next()?.parse::<usize>().ok());
        let enough =
            files.map_or(MAX_CONNECTIONS, |files| files.saturating_sub(RESERVED_FILES) / 2);
        Self::with_limit(enough.clamp(2 * SHARE_DIVISOR, MAX_CONNECTIONS))
    }

    fn with_limit(limit: usize) -> Self {
        Self { limit, free: Arc::new(Semaphore::new(limit)), taken: Mutex::default() }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    fn taken(&self) -> MutexGuard<'_, BTreeMap<IpAddr, usize>> {
        // The counts are consistent after every statement, so poisoning is harmless.
        locked(&self.taken)
    }

    /// Waits for a free permit. Returns `None` if the semaphore is closed.
    pub(super) async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        self.free.clone().acquire_owned().await.ok()
    }

    /// Assigns a permit to a client. Returns `None` if its address has reached the limit.
    pub(super) fn assign(
        self: &Arc<Self>,
        permit: OwnedSemaphorePermit,
        client: IpAddr,
    ) -> Option<ConnectionPermit> {
        let client = client_key(client);
        let mut taken = self.taken();
        let present = taken.entry(client).or_default();
        if *present >= self.limit / SHARE_DIVISOR {
            return None;
        }
        *present += 1;
        drop(taken);
        Some(ConnectionPermit { limiter: self.clone(), client: Some(client), _permit: permit })
    }

    /// Assigns a permit to a trusted proxy, which has no limit of its own because it speaks for many clients.
    pub(super) fn assign_to_proxy(
        self: &Arc<Self>,
        permit: OwnedSemaphorePermit,
    ) -> ConnectionPermit {
        ConnectionPermit { limiter: self.clone(), client: None, _permit: permit }
    }

    /// Returns whether so few permits are free that idle connections should be closed early.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.free.available_permits() < self.limit / SHARE_DIVISOR
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let Some(client) = self.client else { return };
        let mut taken = self.limiter.taken();
        if let Some(count) = taken.get_mut(&client) {
            *count -= 1;
            if *count == 0 {
                taken.remove(&client);
            }
        }
    }
}

/// Groups IPv6 clients by /64 prefix, since one client usually controls the entire prefix.
pub(super) fn client_key(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => {
            Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into()
        }
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_address_cannot_use_all_permits() {
        let limiter = Arc::new(ConnectionLimiter::with_limit(8));
        let mut permits = Vec::new();
        for client in ["10.0.0.1", "10.0.0.1", "10.0.0.2", "2001:db8::1", "2001:db8::2"] {
            let permit = limiter.acquire().await.unwrap();
            permits.push(limiter.assign(permit, client.parse().unwrap()).unwrap());
        }
        for full in ["::ffff:10.0.0.1", "2001:db8::3"] {
            let permit = limiter.acquire().await.unwrap();
            assert!(limiter.assign(permit, full.parse().unwrap()).is_none(), "{full}");
        }
        assert!(!limiter.is_nearly_full());
        permits.truncate(1);
        let permit = limiter.acquire().await.unwrap();
        permits.push(limiter.assign(permit, "10.0.0.1".parse().unwrap()).unwrap());
        let others = [limiter.acquire().await, limiter.acquire().await, limiter.acquire().await];
        assert!(!limiter.is_nearly_full());
        let more = [limiter.acquire().await, limiter.acquire().await];
        assert!(limiter.is_nearly_full());
        drop((permits, others, more));
        assert!(limiter.taken().is_empty());
    }
}
