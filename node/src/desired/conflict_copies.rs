//! Records of conflict copies: data that exists on one host only and is not part of the volume's current history.

use membership::id::NodeId;
use membership::record::{Digest, Key, Kind};
use membership::registers::Registers;
use serde::{Deserialize, Serialize};

/// What a host had written and nobody else had: it is a volume of its own there until somebody dismisses it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Aside {
    pub v: u16,
    /// What it was called.
    pub of: String,
    /// What it is called now.
    pub kept: String,
    pub host: NodeId,
    pub since_ms: u64,
}

impl Aside {
    pub(crate) fn key(host: NodeId, kept: &str) -> Key {
        let name = format!("aside {host} {kept}");
        Key { kind: Kind::Volume, id: Digest::of_bytes(name.as_bytes()).0 }
    }

    pub(crate) fn all(registers: &Registers) -> impl Iterator<Item = (u128, Self)> + '_ {
        registers.live(Kind::Volume).filter_map(|(id, record)| {
            Some((id, serde_json::from_slice(record.body.as_deref()?).ok()?))
        })
    }
}
