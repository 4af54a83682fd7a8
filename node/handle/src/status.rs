//! A node's view of its own condition, which the API, the metrics and peers read.

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use shoal_model::io::problem::Problem;
pub use shoal_model::io::status::{FailoverSuspension, StatusInfo, UnprotectedImage};

/// The problems that only a host itself can see. Part of the peer wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    /// Frozen tasks as `SERVICE.SLOT`, each with the reason.
    pub frozen: Vec<(String, String)>,
    /// One message for each disk that is nearly full.
    pub disks: Vec<String>,
    /// That node's persistent warnings.
    pub warnings: Vec<HostWarning>,
    pub images: Vec<UnprotectedImage>,
    pub disk_usage: Vec<DiskUsage>,
    /// The name of the host's timing profile.
    pub timing_profile: String,
}

/// Part of the peer wire format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostWarning {
    /// Identifies its alert, because the numbers and causes in the text change while it lasts.
    pub topic: String,
    pub text: String,
}

impl From<Problem> for HostWarning {
    fn from(problem: Problem) -> Self {
        Self { text: problem.to_string(), topic: problem.instance }
    }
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
    const VERSION: u8 = 2;
    const LIMIT: usize = gossip::calls::MAX_FRAME_BYTES;
}

impl HostReport {
    /// Stands in for the report of a host that is up but did not send one, so that it does not pass for healthy.
    pub fn missing() -> Self {
        let text = "no response to the status request, so problems with disks, images and containers there are not listed";
        Self { warnings: vec![Problem::local_warning("no report", text).into()], ..Self::default() }
    }
}
