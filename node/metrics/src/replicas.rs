//! The requests that this node's ingress has open to each replica. The ingress balances by them, and the core lets a draining
//! replica finish them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use shoal_system::lock::locked;

#[derive(Debug, Default)]
pub struct ReplicaTraffic(Mutex<ReplicaCounts>);

/// Everything that the choice of a replica needs, so that it takes one lock.
#[derive(Debug, Default)]
pub struct ReplicaCounts {
    pub requests: BTreeMap<SocketAddrV4, OpenRequests>,
    /// Until when each unreachable replica is avoided.
    pub unreachable: BTreeMap<SocketAddrV4, Instant>,
    /// The number of choices so far.
    pub turn: usize,
}

#[derive(Debug, Default)]
pub struct OpenRequests {
    pub all: usize,
    /// Upgraded connections and event streams, which do not end by themselves.
    pub endless: usize,
}

impl ReplicaTraffic {
    pub fn counts(&self) -> MutexGuard<'_, ReplicaCounts> {
        locked(&self.0)
    }

    /// Returns the replicas that have a request which is expected to end.
    pub fn busy(&self) -> BTreeSet<Ipv4Addr> {
        let counts = self.counts();
        let busy = counts.requests.iter().filter(|(_, open)| open.all > open.endless);
        busy.map(|(replica, _)| *replica.ip()).collect()
    }
}
