//! Docker's HTTP API on a Unix socket. The Swarm endpoints are served here; all other requests are proxied to the local
//! engine byte for byte.
//!
//! Request flow: [`listen`] (socket, limits) -> `route` (version prefix; serve or proxy) -> a handler in `endpoints`,
//! or in `own` for shoal's own extensions -> [`backend`], the only module that talks to a node. `read` parses and
//! validates requests, and `show` renders responses. [`v1`] has the bodies of the extensions.

pub mod backend;
pub mod listen;
pub mod v1;

mod endpoints;
mod engine;
mod engine_networks;
mod error;
mod event_log;
mod failed_lookups;
mod own;
pub(crate) mod prometheus;
mod read;
mod route;
mod show;
mod state;
mod timeline;

pub use read::service_spec;
