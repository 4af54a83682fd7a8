//! Handlers for Docker's API, one file per resource.

pub(super) mod assets;
pub(super) mod attach;
pub(super) mod auxiliary_images;
mod chunked_session;
mod compose_containers;
pub(super) mod container_requests;
pub(super) mod containers;
pub(super) mod distribution;
pub(super) mod events;
pub(super) mod exec;
pub(super) mod local_images;
pub(super) mod logs;
pub(super) mod network_ids;
pub(super) mod networks;
pub(super) mod nodes;
pub(crate) mod one_off_guard;
pub(super) mod passthrough;
pub(super) mod ports;
pub(super) mod prune;
pub(super) mod services;
pub(super) mod stale_images;
pub(super) mod swarm;
pub(super) mod system;
pub(super) mod tasks;
pub(super) mod user_containers;
pub(super) mod user_images;
pub(super) mod volumes;
