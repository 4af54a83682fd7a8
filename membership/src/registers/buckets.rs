//! The hash tree that anti-entropy compares: one root over 256 buckets of records.
//!
//! A bucket's digest is the XOR of its records' digests, and the root is the XOR of the bucket digests, so an update
//! costs two XORs. XOR would let an attacker cancel digests out, but an admitted node can write any record anyway.

use std::collections::BTreeMap;

use super::Registers;
use crate::record::{Digest, Key};
use crate::sync::Holding;

/// The number of buckets: one per byte value.
pub const BUCKETS: usize = 256;

#[derive(Clone, Debug, Default)]
struct Bucket {
    digest: u128,
    /// The digest that each key contributes, or `None` if the key is stored but excluded from the tree.
    keys: BTreeMap<Key, Option<Digest>>,
}

#[derive(Clone, Debug)]
pub(super) struct Buckets {
    root: u128,
    buckets: Vec<Bucket>,
}

impl Default for Buckets {
    fn default() -> Self {
        Self { root: 0, buckets: vec![Bucket::default(); BUCKETS] }
    }
}

impl Buckets {
    /// Inserts or updates `key` with the digest that it contributes, if any.
    pub(super) fn set(&mut self, key: Key, digest: Option<Digest>) {
        let bucket = &mut self.buckets[usize::from(bucket_of(&key))];
        let before = bucket.keys.insert(key, digest).flatten();
        let change = before.unwrap_or_default().0 ^ digest.unwrap_or_default().0;
        bucket.digest ^= change;
        self.root ^= change;
    }

    /// Removes `key`.
    pub(super) fn remove(&mut self, key: &Key) {
        self.set(*key, None);
        self.buckets[usize::from(bucket_of(key))].keys.remove(key);
    }
}

/// Returns a key's bucket. This is part of the protocol and must be identical on all nodes.
pub(crate) fn bucket_of(key: &Key) -> u8 {
    // Most ids are random or hashes, but a few are small constants. Folding all bytes distributes both kinds evenly.
    key.id.to_be_bytes().iter().fold(key.kind as u8, |folded, byte| folded ^ byte)
}

impl Registers {
    /// Returns the root digest. Equal roots mean equal records, apart from expired tombstones.
    pub fn root(&self) -> Digest {
        Digest(self.buckets.root)
    }

    pub(crate) fn bucket_digest(&self, bucket: u8) -> Digest {
        Digest(self.buckets.buckets[usize::from(bucket)].digest)
    }

    /// Returns the record versions in one bucket in key order, including expired tombstones.
    pub(crate) fn versions_in(&self, bucket: u8) -> impl Iterator<Item = Holding> + use<'_> {
        self.buckets.buckets[usize::from(bucket)].keys.keys().filter_map(|key| self.version_of(key))
    }

    /// Returns the keys in one bucket that contribute to the root.
    pub(crate) fn counted_in(&self, bucket: u8) -> impl Iterator<Item = Key> + use<'_> {
        let keys = &self.buckets.buckets[usize::from(bucket)].keys;
        keys.iter().filter(|(_, counted)| counted.is_some()).map(|(key, _)| *key)
    }

    pub(crate) fn version_of(&self, key: &Key) -> Option<Holding> {
        self.entries.get(key).map(|entry| Holding {
            key: *key,
            stamp: entry.record.stamp,
            writer: entry.record.writer,
            digest: entry.digest,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Kind;

    #[test]
    fn bucket_assignment_is_stable() {
        assert_eq!(bucket_of(&Key { kind: Kind::Service, id: 0 }), 0);
        assert_eq!(bucket_of(&Key { kind: Kind::Scale, id: 0 }), 1);
        assert_eq!(
            bucket_of(&Key { kind: Kind::Volume, id: 0x0102_0304 << 64 }),
            10 ^ 1 ^ 2 ^ 3 ^ 4
        );
    }
}
