//! The replication status of each volume on this host, for the API and for peers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use shoal_replication::Status;
use shoal_system::lock::locked;
use tracing::info;

/// The replication status of one volume on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationState {
    /// Replication lag in milliseconds; `None` if this is not a valid copy of known age.
    pub behind_ms: Option<u64>,
    /// Bytes received so far of the initial copy.
    pub arrived: u64,
    /// The current problem or the reason for waiting; empty if there is none.
    #[serde(rename = "why")]
    pub reason: String,
    /// Size on disk. Sent in [`HostDetails`].
    #[serde(skip)]
    pub bytes: Option<u64>,
    /// Milliseconds since the copy's content was last compared with the writer's. Sent in [`HostDetails`].
    #[serde(skip)]
    pub verified_ms: Option<u64>,
}

/// The status of all volumes on a host, as sent to peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostVolumes(pub BTreeMap<String, ReplicationState>);

impl Versioned for HostVolumes {
    const TAG: u8 = b't';
    const VERSION: u8 = 1;
    const LIMIT: usize = 256 * 1024;
}

/// The `bytes` and `verified_ms` of each volume. They follow [`HostVolumes`] in a second frame, which protocol 8 neither sends nor reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostDetails(BTreeMap<String, (Option<u64>, Option<u64>)>);

impl Versioned for HostDetails {
    const TAG: u8 = b'T';
    const VERSION: u8 = 1;
    const LIMIT: usize = HostVolumes::LIMIT;
}

impl HostVolumes {
    pub fn details(&self) -> HostDetails {
        let details = self
            .0
            .iter()
            .map(|(name, details)| (name.clone(), (details.bytes, details.verified_ms)));
        HostDetails(details.collect())
    }

    pub fn add_details(&mut self, details: HostDetails) {
        for (name, (bytes, verified_ms)) in details.0 {
            if let Some(state) = self.0.get_mut(&name) {
                (state.bytes, state.verified_ms) = (bytes, verified_ms);
            }
        }
    }
}

/// Status shared between the replication driver, which writes it, and its readers.
#[derive(Clone, Debug, Default)]
pub struct SharedStatus(Arc<Mutex<BTreeMap<String, ReplicationState>>>);

impl SharedStatus {
    pub fn all(&self) -> HostVolumes {
        HostVolumes(locked(&self.0).clone())
    }

    /// Replaces the state of all volumes, and logs problems when they begin.
    pub(super) fn publish(&self, all: BTreeMap<String, Status>) {
        let mut states = locked(&self.0);
        let before = std::mem::take(&mut *states);
        for (volume, status) in all {
            let (before, reason) = (before.get(&volume), status.problem.unwrap_or_default());
            if !reason.is_empty() && before.is_none_or(|before| before.reason != reason) {
                info!(volume, %reason, "replication is waiting");
            }
            let behind_ms = status.behind.map(|behind| behind.0);
            let arrived =
                if behind_ms.is_some() { 0 } else { before.map_or(0, |before| before.arrived) };
            let verified_ms = status.verified.map(|verified| verified.0);
            states.insert(
                volume,
                ReplicationState { behind_ms, arrived, reason, bytes: status.bytes, verified_ms },
            );
        }
    }

    /// Records how many bytes the initial copy of these volumes has received.
    pub(super) fn record_progress(&self, volumes: &[String], arrived: u64) {
        let mut states = locked(&self.0);
        states
            .iter_mut()
            .filter(|(name, _)| volumes.contains(name))
            .for_each(|(_, details)| details.arrived = arrived);
    }
}

#[cfg(test)]
mod tests {
    use membership::wire::{decode, encode};

    use super::*;

    #[test]
    fn wire_format_is_stable() {
        let state = ReplicationState {
            behind_ms: Some(5),
            arrived: 7,
            reason: "x".to_owned(),
            bytes: Some(3),
            verified_ms: None,
        };
        let all = HostVolumes([("db".to_owned(), state)].into());
        let bytes = encode(&all).unwrap();
        assert_eq!(bytes, [b't', 1, 1, 2, b'd', b'b', 1, 5, 7, 1, b'x']);
        let details = encode(&all.details()).unwrap();
        assert_eq!(details, [b'T', 1, 1, 2, b'd', b'b', 1, 3, 0]);
        let mut read = decode::<HostVolumes>(&bytes).unwrap();
        read.add_details(decode(&details).unwrap());
        assert_eq!(read, all);
    }
}
