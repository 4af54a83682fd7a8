//! Determines which networks this host needs and manages their addresses and configuration.
//!
//! The desired state of each network is a record. A node's address blocks and its containers' addresses are facts of
//! that node. From both, each node derives its own [desired network config](shoal_model::io::network::config), which is the
//! only input of the network driver and the name server.
//!
//! | data | stored in |
//! | --- | --- |
//! | a network's name, range, options and encryption | its record |
//! | a service's virtual addresses and assigned ports | the service's record, so that they are stable |
//! | a node's blocks; its tasks' addresses and phases (starting, ready, draining) | facts of the node |
//! | after a restart: the address of each container | a container label |
//! | after a restart: the node's own address | the engine's network of the same name |
//!
//! Modules: `networking` reconciles the networks of this node's tasks, `blocks` allocates parts of a range to nodes,
//! `addresses` provides addresses to tasks, `build` builds the config, `routed` adds its HTTP routes, `plain` covers
//! standalone containers, `primaries` the names of primaries, `absences` the connections with hosts that are down, and
//! [`policy`] resolves network policies. The network records are interpreted in [`desired`](crate::desired).

mod absences;
mod address_use;
pub(crate) mod addresses;
mod blocks;
pub(crate) mod build;
mod canaries;
mod canary_routes;
pub(crate) mod confinement;
mod documents;
mod engine_requests;
pub(crate) mod exposure;
mod host_mode;
pub(crate) mod networking;
mod plain;
mod pod_api;
pub mod policy;
pub(crate) mod primaries;
mod references;
pub(crate) mod routed;
pub(crate) mod zones;
