//! The desired state: read-only, typed views of the registers.

pub mod assets;
pub(crate) mod attached;
pub(crate) mod completions;
pub mod conflict_copies;
pub mod encryption;
pub(crate) mod groups;
pub(crate) mod job;
pub mod local_networks;
pub mod networks;
pub mod pools;
pub(crate) mod rollout;
pub(crate) mod service_index;
pub(crate) mod services;
pub mod subnet;
pub mod volumes;
pub mod writer_terms;
