//! Docker's own HTTP API on a Unix socket: the Swarm endpoints are answered here, everything else is
//! passed through to the local engine, byte for byte.
//!
//! A request travels: [`listen`] (socket, limits) -> `route` (version prefix; ours or the engine's)
//! -> one of the `endpoints`, or `own` where Docker has no word for it -> [`backend`], the only thing in here that knows a
//! node. What an endpoint accepts is checked in `read`, and what it answers is made in `show`.

pub mod backend;
pub mod listen;

mod endpoints;
mod engine;
mod engine_networks;
mod error;
mod event_log;
mod failed_lookups;
mod own;
mod read;
mod route;
pub(crate) mod show;
mod state;

pub use read::service_spec;
