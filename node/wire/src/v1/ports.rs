//! The public ports of Compose projects that await a confirmation.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_model::spec::public_ports::PublicPort;

/// Opens the ports to other machines on the hosts with these ids.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortConfirmation {
    pub ports: BTreeSet<PublicPort>,
    pub hosts: Vec<String>,
}

responses! {
    /// Ports of one stack that are not open on any of these hosts.
    pub struct ClosedPorts {
        pub stack: String,
        pub ports: BTreeSet<PublicPort>,
        /// Their names, by their ids.
        pub hosts: BTreeMap<String, String>,
    }
}
