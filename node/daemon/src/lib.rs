//! The shoal daemon: the loop that drives the node core, and all of a node's IO.
//!
//! The modules are layered as listed in `.ci/layers.d/daemon`. [`daemon`] assembles them. Below [`api`], components
//! reach the core only through `core_handle`, and the engine only through [`docker_client`].

pub mod acme;
pub mod api;
mod asset_keys;
pub mod audit;
pub mod backup;
mod child;
mod clock;
mod core_handle;
pub mod credentials;
pub mod daemon;
pub mod docker_client;
mod error_chain;
mod generic;
pub mod hosts;
pub mod images;
mod lock;
pub mod logs;
pub mod metrics;
pub mod network;
mod owner;
mod peer_request;
mod plugins;
mod predefined;
pub mod problems;
mod rate;
pub mod rfc3339;
pub mod runtime;
pub mod secret_key;
pub mod settings;
mod status;
pub mod store;
pub mod vault;
pub mod volume_admin;
pub mod volumes;
mod x509;

pub use copies::{guard_main, keeper_main};
pub use volumes::{GUARD, KEEPER};
