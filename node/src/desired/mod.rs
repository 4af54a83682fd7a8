//! What do the records say? Typed reading of the registers: nothing here changes anything.

pub mod apart;
pub mod assets;
pub(crate) mod attached;
pub(crate) mod completions;
pub mod conflict_copies;
pub mod encryption;
pub(crate) mod groups;
pub(crate) mod job;
pub mod networks;
pub mod pools;
pub(crate) mod rollout;
pub(crate) mod services;
pub mod subnet;
pub mod tenures;
pub mod volumes;
