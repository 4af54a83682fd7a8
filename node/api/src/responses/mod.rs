//! Renders responses in the formats that Docker's clients expect. Pure functions.

pub(super) mod defaults;
pub(super) mod legacy_networks;
pub(super) mod network_json;
pub(super) mod node_json;
pub(super) mod service_json;
pub(super) mod spec_changes;
pub(super) mod swarm_json;
pub(super) mod task_json;
