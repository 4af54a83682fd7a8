//! The interface between the core and the host provisioning driver.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::time::Wall;

use crate::spec::files::RedactedBytes;

/// Host label: The allowed range of host counts, if the host can provision others.
pub const LABEL: &str = "shoal.hosts";

/// The input of the provisioning hook. Always the complete state, never a delta.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostLists {
    /// Names of hosts that should exist.
    pub exist: BTreeSet<String>,
    /// Names of hosts that may be deleted.
    pub gone: BTreeSet<String>,
}

/// The result of a call to the provisioning hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvisionResult {
    pub lists: HostLists,
    /// The error, if the call failed.
    pub error: Option<String>,
    /// A new, encrypted join token, to replace the one on the disks of the hosts that the call has deleted.
    pub next_token: Option<RedactedBytes>,
}

/// A query about adding or removing hosts. It is computed outside the core loop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CapacityQuery {
    /// Correlates the query with its report.
    pub number: u64,
    /// Number of hosts that are requested but have not joined yet.
    pub incoming: usize,
    /// Maximum number of additional hosts that may be provisioned.
    pub max_hosts: usize,
    /// The member to use as a template for new hosts.
    pub like: Option<NodeId>,
    /// Members that may be deprovisioned, in order of preference.
    pub removable: Vec<NodeId>,
}

/// The answer to a [`CapacityQuery`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CapacityReport {
    pub number: u64,
    /// Number of additional hosts needed. `helped` is the number of additional replicas that would then run.
    pub needed: usize,
    pub helped: usize,
    /// The host whose removal moves the fewest replicas and leaves none pending.
    pub surplus: Option<NodeId>,
}

/// The status of a provisioned host, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvisionedHostInfo {
    pub name: String,
    /// `ordered`, `here`, `leaving` or `gone`.
    pub state: &'static str,
    pub since: Wall,
    pub reason: String,
}

/// The status of host provisioning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostsInfo {
    /// The member that provisions hosts. `None` if no member has a provisioning hook.
    pub provisioner: Option<NodeId>,
    /// The allowed range of host counts, from that member's label.
    pub range: Option<String>,
    pub hosts: Vec<ProvisionedHostInfo>,
    /// The hook's last error.
    pub error: Option<String>,
}
