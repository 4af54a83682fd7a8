//! Limits on what a namespace takes of the resources that every node provides to all: memory, the store, the address pool and
//! the disk space for uploaded images.
//!
//! Each limit has a default, which an allowance such as `max-networks=64` replaces.

use super::allowance::AllowanceKind;
use super::namespace::Namespace;
use crate::units::{format_size, parse_size};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    /// Services, secrets, configs, networks and documents.
    Objects,
    /// The size of those objects' records.
    Bytes,
    /// Desired replicas. Each takes memory on every node, even while it is pending.
    Replicas,
    Networks,
    /// The uncompressed size of the images that were uploaded to one host. Each host enforces it when it receives an upload.
    ImageBytes,
}

impl Limit {
    /// The limit's value in a namespace.
    pub fn of(self, namespace: &Namespace) -> u64 {
        let set =
            namespace.allow.iter().find(|allowance| allowance.kind == AllowanceKind::Max(self));
        set.and_then(|allowance| self.parse(&allowance.value)).unwrap_or(match self {
            Self::Objects => 5_000,
            // An eighth of the largest backup.
            Self::Bytes => 128 << 20,
            Self::Replicas => 20_000,
            // An eighth of the default address pool.
            Self::Networks => 32,
            Self::ImageBytes => 20 << 30,
        })
    }

    pub(super) fn parse(self, text: &str) -> Option<u64> {
        match self {
            Self::Bytes | Self::ImageBytes => parse_size(text),
            Self::Objects | Self::Replicas | Self::Networks => text.parse().ok(),
        }
    }

    /// An amount with its unit, such as `32 networks`.
    pub fn describe(self, amount: u64) -> String {
        match self {
            Self::Objects => format!("{amount} objects"),
            Self::Bytes => format!("{} of stored objects", format_size(amount)),
            Self::Replicas => format!("{amount} replicas"),
            Self::Networks => format!("{amount} networks"),
            Self::ImageBytes => format!("{} of uploaded images", format_size(amount)),
        }
    }
}
