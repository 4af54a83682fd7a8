//! The shoal daemon: the loop that drives the node core, and all of a node's IO.

pub mod acme;
pub mod api;
mod clock;
pub mod daemon;
pub mod docker_client;
mod error_chain;
mod generic;
pub mod hosts;
pub mod images;
pub mod metrics;
pub mod network;
mod plugins;
mod predefined;
mod rate;
pub mod rfc3339;
pub mod runtime;
pub mod settings;
pub mod store;
pub mod vault;
pub mod volume_admin;
pub mod volumes;

pub use copies::{guard_main, keeper_main};
pub use volumes::{GUARD, KEEPER};
