//! A node's view of its own condition, which the API, the metrics and peers read.

use std::path::PathBuf;

use membership::member::EngineState;
use membership::time::{Millis, Wall};
use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use shoal_model::io::certificates::CertificateInfo;

/// This node's own status, for `shoal status` and the synthesized `/info`.
#[derive(Clone, Debug, PartialEq)]
pub struct StatusInfo {
    pub name: String,
    pub shoal_version: String,
    pub started: Wall,
    pub data_dir: PathBuf,
    /// "local", "lan" or "wan".
    pub profile: String,
    /// "docker" or "process".
    pub runtime: String,
    pub engine: EngineState,
    pub engine_version: String,
    pub os: String,
    pub arch: String,
    pub cpus: u64,
    pub memory_bytes: u64,
    /// Set while this node suspends failover and failure reports.
    pub failover_suspension: Option<FailoverSuspension>,
    /// Warnings for the operator, newest last.
    pub warnings: Vec<String>,
    /// Certificates issued by a CA.
    pub certificates: Vec<CertificateInfo>,
}

/// The problems that only a host itself can see. Part of the peer wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    /// Frozen tasks as `SERVICE.SLOT`, each with the reason.
    pub frozen: Vec<(String, String)>,
    /// One message for each disk that is nearly full.
    pub disks: Vec<String>,
    /// That node's persistent warnings.
    pub warnings: Vec<String>,
    /// Sent in a second frame, which members before protocol 17 neither send nor read.
    #[serde(skip)]
    pub images: Vec<UnprotectedImage>,
    /// Likewise, in a third frame.
    #[serde(skip)]
    pub disk_usage: Vec<DiskUsage>,
}

/// The file system of shoal's or the engine's data directory. Part of the peer wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUsage {
    pub path: String,
    pub used_bytes: u64,
    /// Excludes the blocks that are reserved for root, as `df` does.
    pub free_bytes: u64,
}

impl Versioned for HostReport {
    const TAG: u8 = b'P';
    const VERSION: u8 = 1;
    const LIMIT: usize = gossip::calls::MAX_FRAME_BYTES;
}

impl HostReport {
    pub const SINCE_PROTOCOL: u16 = 16;

    /// Stands in for the report of a host that is up but did not send one, so that it does not pass for healthy.
    pub fn missing() -> Self {
        let text = "no response to the status request, so problems with disks, images and containers there are not listed";
        Self { warnings: vec![text.to_owned()], ..Self::default() }
    }
}

/// A service that could not fail over from a host for lack of an image. Part of the peer wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnprotectedImage {
    pub service: String,
    pub reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverSuspension {
    pub reason: String,
    pub at_most: Millis,
    pub since: Wall,
}
