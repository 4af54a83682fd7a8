//! Distribution of images built on a cluster host: resolving names to digests, and choosing the members to fetch from.
//!
//! A service's image is pinned to an [`ImageDigest`] when the service is created or its image changes, so a name that
//! differs between hosts never decides what runs. A host that lacks the image queries the members ([`search`]), and the
//! driver transfers it.

pub mod architecture;
pub mod backup;
pub mod builder;
pub mod failover;
pub mod fanout;
pub(crate) mod preload;
pub mod resolve;
pub mod search;

use membership::id::NodeId;
pub use shoal_model::images::{ImageDigest, registry_of, tags};

/// A member that may be able to serve images.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImagePeer {
    pub id: NodeId,
    pub name: String,
}
