//! Limits on what a namespace takes of the resources that every node provides to all: memory, the store and the address pool.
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
        })
    }

    pub(super) fn parse(self, text: &str) -> Option<u64> {
        if self == Self::Bytes { parse_size(text) } else { text.parse().ok() }
    }

    /// An amount with its unit, such as `32 networks`.
    pub fn describe(self, amount: u64) -> String {
        match self {
            Self::Objects => format!("{amount} objects"),
            Self::Bytes => format!("{} of stored objects", format_size(amount)),
            Self::Replicas => format!("{amount} replicas"),
            Self::Networks => format!("{amount} networks"),
        }
    }
}
