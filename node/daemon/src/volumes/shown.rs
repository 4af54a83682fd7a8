//! How far this host is with each volume, for who asks.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use membership::wire::Versioned;
use node::replication::Status;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::locked;

/// One volume on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// How long ago the copy was as the original, in milliseconds; `None`: it is no copy, or not whole.
    pub behind_ms: Option<u64>,
    /// Bytes that have come of a first copy.
    pub arrived: u64,
    /// What is wrong, or is waited for; empty where all is well.
    pub why: String,
    /// Size on disk. Sent in [`HostDetails`].
    #[serde(skip)]
    pub bytes: Option<u64>,
    /// Milliseconds since the copy's content was last compared with the writer's. Sent in [`HostDetails`].
    #[serde(skip)]
    pub verified_ms: Option<u64>,
}

/// All volumes of a host, as it tells them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostVolumes(pub BTreeMap<String, State>);

impl Versioned for HostVolumes {
    const TAG: u8 = b't';
    const VERSION: u8 = 1;
    const LIMIT: usize = 256 * 1024;
}

/// The `bytes` and `verified_ms` of each volume. They follow [`HostVolumes`] in a second frame, which protocol 8 neither sends nor reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostDetails(BTreeMap<String, (Option<u64>, Option<u64>)>);

impl Versioned for HostDetails {
    const TAG: u8 = b'T';
    const VERSION: u8 = 1;
    const LIMIT: usize = HostVolumes::LIMIT;
}

impl HostVolumes {
    pub(crate) fn details(&self) -> HostDetails {
        let details = self.0.iter().map(|(name, it)| (name.clone(), (it.bytes, it.verified_ms)));
        HostDetails(details.collect())
    }

    pub(crate) fn add_details(&mut self, details: HostDetails) {
        for (name, (bytes, verified_ms)) in details.0 {
            if let Some(state) = self.0.get_mut(&name) {
                (state.bytes, state.verified_ms) = (bytes, verified_ms);
            }
        }
    }
}

/// Kept by the volumes, read by who is asked.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shown(Arc<Mutex<BTreeMap<String, State>>>);

impl Shown {
    pub(crate) fn all(&self) -> HostVolumes {
        HostVolumes(locked(&self.0).clone())
    }

    /// Replaces the state of all volumes, and logs problems when they begin.
    pub(super) fn publish(&self, all: BTreeMap<String, Status>) {
        let mut shown = locked(&self.0);
        let before = std::mem::take(&mut *shown);
        for (volume, status) in all {
            let (before, why) = (before.get(&volume), status.problem.unwrap_or_default());
            if !why.is_empty() && before.is_none_or(|before| before.why != why) {
                info!(volume, %why, "replication is waiting");
            }
            let behind_ms = status.behind.map(|behind| behind.0);
            let arrived = before.filter(|_| behind_ms.is_none()).map_or(0, |before| before.arrived);
            let verified_ms = status.verified.map(|verified| verified.0);
            shown.insert(
                volume,
                State { behind_ms, arrived, why, bytes: status.bytes, verified_ms },
            );
        }
    }

    /// A fill of these volumes has received this many bytes.
    pub(super) fn note_progress(&self, volumes: &[String], arrived: u64) {
        let mut shown = locked(&self.0);
        shown
            .iter_mut()
            .filter(|(name, _)| volumes.contains(name))
            .for_each(|(_, it)| it.arrived = arrived);
    }
}

#[cfg(test)]
mod tests {
    use membership::wire::{decode, encode};

    use super::*;

    #[test]
    fn the_layout_never_changes() {
        let state = State {
            behind_ms: Some(5),
            arrived: 7,
            why: "x".to_owned(),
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
