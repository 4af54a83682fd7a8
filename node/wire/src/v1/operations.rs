//! The operations that a client performs in several steps, and the lease that it holds on its work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use shoal_model::io::operations::{Ending, Operation};

/// The name of the operation that restores a cluster. While it exists, no backup target can be resumed.
pub const CLUSTER_RESTORE: &str = "restore";

/// How long a client that has fallen silent may take to come back to its work. A laptop that changes its network needs a minute to
/// notice that its ssh connection is dead.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewOperation {
    /// An id that the client chooses for this run.
    pub run: String,
    pub operation: Operation,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperationRenewal {
    pub run: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OperationEnd {
    pub run: String,
    pub ending: Ending,
}

responses! {
    pub struct StartedOperation {
        /// Whether an earlier run was interrupted.
        pub is_repeat: bool,
        /// Includes the services that an earlier run has left stopped.
        pub stopped: BTreeMap<String, u64>,
        /// The ids of the conflict copies from before the first run, if that has recorded them.
        pub earlier_copies: Option<BTreeSet<String>>,
    }
}
