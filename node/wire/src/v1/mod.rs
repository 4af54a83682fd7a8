//! The JSON bodies of `/shoal/v1`, shared by the daemon and the CLI. docs/reference/api.md describes the keys.
//!
//! The CLI and the daemon may be of adjacent releases. A missing key therefore takes its default, unknown keys are ignored,
//! and states are strings. Times are in RFC 3339 format.

/// Declares response bodies, in which every key may be missing.
macro_rules! responses {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
        #[serde(default)]
        $item
    )*};
}

mod access;
mod addresses;
mod audit;
mod backups;
mod builds;
mod cluster;
mod cluster_name;
mod dashboard;
mod doctor;
mod events;
mod ipv6;
mod jobs;
mod load;
mod maintenance_pages;
mod notifications;
mod operations;
mod overview;
mod placement;
mod ports;
mod problems;
mod refusals;
mod releases;
mod sharing;
mod stacks;
mod streams;
mod versions;
mod volume_usage;

pub use access::*;
pub use addresses::*;
pub use audit::*;
pub use backups::*;
pub use builds::*;
pub use cluster::*;
pub use cluster_name::*;
pub use dashboard::*;
pub use doctor::*;
pub use events::*;
pub use ipv6::*;
pub use jobs::*;
pub use load::*;
pub use maintenance_pages::*;
pub use notifications::*;
pub use operations::*;
pub use overview::*;
pub use placement::*;
pub use ports::*;
pub use problems::*;
pub use refusals::*;
pub use releases::*;
pub use sharing::*;
pub use stacks::*;
pub use streams::*;
pub use versions::*;
pub use volume_usage::*;
