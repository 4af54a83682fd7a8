//! The resource usage of a host and its tasks. Only counters are reported; the client derives rates from two samples.

use std::collections::BTreeMap;

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};

/// One host's usage.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostLoad {
    /// The time of the sample, in milliseconds since the host booted.
    pub at_ms: u64,
    pub cores: u32,
    /// Busy CPU time summed over all cores, in microseconds.
    pub cpu_us: u64,
    pub memory_bytes: u64,
    pub memory_total: u64,
    pub tasks: Vec<TaskLoad>,
    /// HTTP requests received by this host, per service.
    pub requests: Vec<RequestLoad>,
    /// The number of recently failed tasks, per service.
    pub failed: BTreeMap<String, u32>,
    /// Per-minute samples of the last hour; empty unless requested.
    pub hour: Vec<HostSample>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TaskLoad {
    pub service: String,
    pub slot: String,
    pub cpu_us: u64,
    pub memory_bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RequestLoad {
    pub service: String,
    pub received: u64,
    /// Responses with a status of 500 or higher.
    pub errors: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSample {
    pub at_ms: u64,
    pub cpu_us: u64,
    pub memory_bytes: u64,
}

impl Versioned for HostLoad {
    const TAG: u8 = b'u';
    const VERSION: u8 = 1;
    /// One frame of a call between members.
    const LIMIT: usize = 256 * 1024;
}
