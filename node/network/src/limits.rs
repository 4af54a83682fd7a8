//! Limits on concurrent client connections, in total and per address.
//!
//! The total limit leaves enough file descriptors and memory for the rest of the process and the host. One address may use at
//! most a quarter of it, so a single client cannot lock out the others. The ingress allows as many open requests as connections.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard};

use procfs::process::{LimitValue, Process};
use procfs::{Current, Meminfo};
use shoal_system::lock::locked;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of open client connections. Further connections wait in the accept queue.
const MAX_CONNECTIONS: usize = 10_000;
/// File descriptors reserved for everything else.
const RESERVED_FILES: usize = 512;
/// The descriptors that each unit of the limit can hold: one each for a client, a request, a middleware's request
/// and an idle connection to a replica, and two for a connection of the proxy for published ports.
const FILES_PER_CONNECTION: usize = 6;
/// The host's memory for each unit of the limit. A connection and a request with full buffers take a quarter of it.
const HOST_BYTES_PER_CONNECTION: usize = 1 << 20;
/// Connections and requests get large buffers only while at most `1 / LARGE_BUFFER_DIVISOR` of the limit is in use.
pub(super) const LARGE_BUFFER_DIVISOR: usize = 32;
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
    /// Derives the limit from the open file limit. That suits connections with small buffers.
    pub(super) fn new() -> Self {
        Self::with_limit(derive_limit(read_file_limit(), None))
    }

    /// Derives the limit from the open file limit and the host's memory.
    pub(super) fn for_ingress() -> Self {
        let memory = Meminfo::current().ok().and_then(|memory| memory.mem_total.try_into().ok());
        Self::with_limit(derive_limit(read_file_limit(), memory))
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

    /// Returns whether new connections wait in the accept queue.
    pub(super) fn is_full(&self) -> bool {
        self.free.available_permits() == 0
    }
}

impl ConnectionPermit {
    /// Returns whether so few connections are open that this one may have large buffers.
    pub(super) fn allows_large_buffers(&self) -> bool {
        let ConnectionLimiter { limit, free, .. } = &*self.limiter;
        limit - free.available_permits() <= limit / LARGE_BUFFER_DIVISOR
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        if let Some(client) = self.client {
            decrement(&mut self.limiter.taken(), &client);
        }
    }
}

fn read_file_limit() -> Option<usize> {
    match Process::myself().ok()?.limits().ok()?.max_open_files.soft_limit {
        LimitValue::Value(limit) => limit.try_into().ok(),
        LimitValue::Unlimited => None,
    }
}

/// `None` stands for an unlimited or unknown amount.
fn derive_limit(files: Option<usize>, memory_bytes: Option<usize>) -> usize {
    let by_files =
        files.unwrap_or(usize::MAX).saturating_sub(RESERVED_FILES) / FILES_PER_CONNECTION;
    let by_memory = memory_bytes.unwrap_or(usize::MAX) / HOST_BYTES_PER_CONNECTION;
    by_files.min(by_memory).clamp(2 * SHARE_DIVISOR, MAX_CONNECTIONS)
}

/// Lowers a count, and forgets it at zero.
pub(super) fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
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

    #[test]
    fn the_limit_follows_the_scarcer_of_files_and_memory() {
        assert_eq!(derive_limit(Some(65_536), Some(16 << 30)), 10_000);
        assert_eq!(derive_limit(Some(65_536), Some(2 << 30)), 2_048);
        assert_eq!(derive_limit(Some(4_096), Some(2 << 30)), 597);
        assert_eq!(derive_limit(Some(100), None), 8);
        assert_eq!(derive_limit(None, None), 10_000);
    }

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
