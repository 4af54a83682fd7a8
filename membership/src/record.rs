//! Desired state, written by operators and service coordinators as last-writer-wins registers.
//!
//! A record is a complete value of one register. Of two records with the same key, the one with the greater (stamp,
//! writer) wins on every node, regardless of arrival order. Merging is therefore commutative, associative and
//! idempotent (a join-semilattice, property-tested in `registers`). Last-writer-wins alone would lose edits silently,
//! so each record also lists the digests of its ancestors. A losing record that is not an ancestor of the winner was a
//! concurrent edit, and is kept as a conflict until it is dismissed.
//!
//! The body is opaque bytes, interpreted by `shoal-core` (a client's JSON, a replica count). Older nodes therefore
//! preserve fields that they do not know.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::clock::Stamp;
use crate::id::{CellId, NodeId};
use crate::wire;

/// Maximum size of a record's body in bytes. Large enough for Docker's limits (500 KiB for a secret, 1000 KiB for a
/// config).
pub const MAX_BODY_BYTES: usize = 1024 * 1024 + 64 * 1024;

/// Maximum number of ancestors that a record lists. A node that misses more consecutive edits reports a possibly
/// spurious conflict, which is preferable to losing an edit.
pub const MAX_ANCESTORS: usize = 32;

/// The trailing byte that marks a body as written automatically, such as an autoscaler's replica count. Such a record
/// can lose without creating a conflict, since its writer adapts to the winner. It is a space, so the body remains
/// valid JSON.
pub const AUTOMATIC: u8 = b' ';

/// The kind of data in a register. Append only: the order is part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Kind {
    /// A service's spec, as JSON.
    Service,
    /// A service's replica count, separate from its spec so that a deploy and an autoscaler never conflict.
    Scale,
    /// The progress of a rolling update, written by the service's coordinator.
    Rollout,
    /// The labels, role and availability that operators set on a node.
    NodeSettings,
    /// A node's membership status: admitted, left or removed.
    Admission,
    /// A losing concurrent edit, kept until dismissed.
    Conflict,
    /// Cluster-wide settings. Also namespaces and the unlock key, under ids other than 0.
    Cluster,
    Network,
    Secret,
    Config,
    Volume,
    /// The slots of a job that have finished on the writing node.
    Completions,
    /// An ACME account, an order or a certificate.
    Certificate,
    /// The hosts that the operator's provisioning hook should provide or may deprovision.
    /// Also the progress of backups, notification logs and silences, under ids other than 0.
    Hosts,
    /// Access control: [immutable](Key::is_immutable) rotations of the join token, approvals and users.
    Entry,
}

/// The key of one register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    pub kind: Kind,
    pub id: u128,
}

/// The bit that is set in the id of every immutable record.
const IMMUTABLE: u128 = 1 << 127;

impl Key {
    /// Returns the key of the immutable record with this body.
    pub fn of_immutable(body: &[u8]) -> Self {
        Self { kind: Kind::Entry, id: Digest::of_bytes(body).0 | IMMUTABLE }
    }

    /// Whether the key is derived from its record's body. Such a record can be neither overwritten nor deleted, so these
    /// records form a grow-only set.
    pub fn is_immutable(self) -> bool {
        self.kind == Kind::Entry && self.id & IMMUTABLE != 0
    }
}

/// The first 128 bits of the SHA-256 of a record's encoded form.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Digest(pub u128);

impl Digest {
    /// Computes the digest of arbitrary bytes.
    pub fn of_bytes(bytes: &[u8]) -> Self {
        let hash = Sha256::digest(bytes);
        let mut first = [0u8; 16];
        first.copy_from_slice(&hash[..16]);
        Self(u128::from_be_bytes(first))
    }
}

/// One value of one register, as written by one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub cell: CellId,
    pub key: Key,
    pub stamp: Stamp,
    pub writer: NodeId,
    /// The records that this one overwrote, parent first; empty for the first record of a key. At most
    /// [`MAX_ANCESTORS`].
    pub ancestors: Vec<Digest>,
    /// The value, or `None` for a tombstone, which records a deletion.
    #[serde(with = "serde_bytes")]
    pub body: Option<Vec<u8>>,
}

impl Record {
    /// Creates an [immutable](Key::is_immutable) record. Its stamp is zero, so no clock error can delay it.
    pub fn immutable(cell: CellId, writer: NodeId, body: Vec<u8>) -> Self {
        let (key, stamp) = (Key::of_immutable(&body), Stamp::default());
        Self { cell, key, stamp, writer, ancestors: Vec::new(), body: Some(body) }
    }

    /// Returns the sort key that decides which of two records for a register wins.
    pub fn order(&self) -> (Stamp, NodeId) {
        (self.stamp, self.writer)
    }

    /// Returns the digest by which later records list this one as an ancestor: the first 128 bits of the SHA-256 of its
    /// encoding.
    pub fn digest(&self) -> Digest {
        Digest::of_bytes(&wire::canonical_bytes(self))
    }

    pub fn is_tombstone(&self) -> bool {
        self.body.is_none()
    }
}
