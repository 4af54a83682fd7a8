//! The replication status of each volume on a host, as the API, the metrics and peers read it.

use std::collections::BTreeMap;

use membership::time::Millis;
use membership::wire::Versioned;
use serde::{Deserialize, Serialize};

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
    /// Sent in [`HostRounds`].
    #[serde(skip)]
    pub rounds: RoundStats,
}

/// How the writer finds the changes for a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RoundMethod {
    Scan,
    Snapshots,
}

impl RoundMethod {
    pub fn name(self) -> &'static str {
        match self {
            Self::Scan => "scan",
            Self::Snapshots => "snapshots",
        }
    }
}

/// Statistics of a volume's rounds on one host, since shoal started there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundStats {
    /// The method and the freeze of the latest attempt at a round, unless this host has received one since.
    pub latest: Option<(RoundMethod, Millis)>,
    /// How often the scrub has found this host's copy to differ from the writer's data.
    pub mismatches: u64,
    /// The image is full or read-only, as the `reason` explains.
    pub is_unwritable: bool,
}

/// The `rounds` of each volume, in a third frame.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRounds(BTreeMap<String, RoundStats>);

impl Versioned for HostRounds {
    const TAG: u8 = b'R';
    const VERSION: u8 = 1;
    const LIMIT: usize = HostVolumes::LIMIT;
}

/// The status of all volumes on a host, as sent to peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostVolumes(pub BTreeMap<String, ReplicationState>);

impl Versioned for HostVolumes {
    const TAG: u8 = b't';
    const VERSION: u8 = 1;
    const LIMIT: usize = 256 * 1024;
}

/// The `bytes` and `verified_ms` of each volume. They follow [`HostVolumes`] in a second frame.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostDetails(BTreeMap<String, (Option<u64>, Option<u64>)>);

impl Versioned for HostDetails {
    const TAG: u8 = b'T';
    const VERSION: u8 = 1;
    const LIMIT: usize = HostVolumes::LIMIT;
}

impl HostVolumes {
    pub fn rounds(&self) -> HostRounds {
        HostRounds(self.0.iter().map(|(name, state)| (name.clone(), state.rounds)).collect())
    }

    pub fn add_rounds(&mut self, rounds: &HostRounds) {
        for (name, state) in &mut self.0 {
            state.rounds = rounds.0.get(name).copied().unwrap_or_default();
        }
    }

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
