//! The desired state: read-only, typed views of the registers.

pub mod address_pools;
pub mod assets;
pub(crate) mod attached;
pub(crate) mod bundle_label;
pub(crate) mod bundles;
pub(crate) mod completions;
pub(crate) mod confirmed_ports;
pub mod conflict_copies;
pub mod derived;
pub mod documents;
pub(crate) mod edits;
pub(crate) mod inactive;
pub mod ipv6_ingress;
pub(crate) mod job;
pub(crate) mod local_networks;
pub(crate) mod maintenance_pages;
pub mod networks;
pub(crate) mod notifications;
pub(crate) mod operations;
pub(crate) mod releases;
pub(crate) mod rollout;
pub mod schedule;
pub(crate) mod service_index;
pub(crate) mod service_records;
mod service_volumes;
pub(crate) mod services;
pub(crate) mod skipped_members;
pub(crate) mod start_order;
mod stored;
pub(crate) mod trust;
pub(crate) mod typed_keys;
pub(crate) mod volume_index;
pub mod volumes;
pub mod writer_terms;

/// Returns a record without ancestors, written by node 1 at `ms`.
#[cfg(test)]
pub(crate) fn test_record(
    key: membership::record::Key,
    ms: u64,
    body: Option<Vec<u8>>,
) -> membership::record::Record {
    use membership::id::{CellId, NodeId};
    let stamp = membership::clock::Stamp { ms, counter: 0 };
    let (cell, writer) = (CellId(0), NodeId(1));
    membership::record::Record { cell, key, stamp, writer, ancestors: Vec::new(), body }
}
