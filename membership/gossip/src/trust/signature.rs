//! Signing and verification of facts.
//!
//! Facts are relayed, so the connection that delivers one does not authenticate its owner. A fact's signature is the
//! owner's raw Ed25519 public key (32 bytes) followed by the signature (64 bytes) over [`SignedFact::signed_bytes`].
//! The key must hash to the owner's [`NodeId`], so facts are self-certifying and need no key directory.

use std::collections::HashSet;
use std::fmt;
use std::sync::{Mutex, PoisonError};

use membership::fact::SignedFact;
use membership::id::NodeId;
use ring::signature::{ED25519, UnparsedPublicKey};
use sha2::{Digest, Sha256};

use crate::trust::identity::{NodeKey, PUBLIC_KEY_BYTES, node_id_of};

/// Length of a fact's signature: public key, then Ed25519 signature.
pub const SIGNATURE_BYTES: usize = PUBLIC_KEY_BYTES + 64;

/// Entries per generation in the cache of verified facts, which avoids re-verifying copies that gossip delivers from
/// several peers. There are two generations, and an entry takes 32 bytes.
const CACHE_CAPACITY: usize = 4096;

/// Signs this node's facts and verifies those of all nodes. The daemon uses [`KeySigner`] and the simulator uses
/// [`Unsigned`].
pub trait Signer: Send + Sync + fmt::Debug {
    /// Returns the node whose facts this signs.
    fn node(&self) -> NodeId;
    /// Fills in the signature of one of this node's facts.
    fn sign(&self, fact: &mut SignedFact);
    /// Returns true if the fact was signed by its owner.
    fn verify(&self, fact: &SignedFact) -> bool;
}

/// Signs with a node's key.
pub struct KeySigner {
    key: NodeKey,
    cache: Mutex<VerifiedCache>,
}

#[derive(Default)]
struct VerifiedCache {
    young: HashSet<[u8; 32]>,
    old: HashSet<[u8; 32]>,
}

impl VerifiedCache {
    fn insert(&mut self, digest: [u8; 32]) {
        if self.young.len() >= CACHE_CAPACITY {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(digest);
    }
}

impl KeySigner {
    pub fn new(key: NodeKey) -> Self {
        Self { key, cache: Mutex::default() }
    }
}

impl fmt::Debug for KeySigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeySigner({})", self.key.id())
    }
}

impl Signer for KeySigner {
    fn node(&self) -> NodeId {
        self.key.id()
    }

    fn sign(&self, fact: &mut SignedFact) {
        let signature = self.key.sign(&fact.signed_bytes());
        let mut bytes = Vec::with_capacity(SIGNATURE_BYTES);
        bytes.extend_from_slice(self.key.public_key());
        bytes.extend_from_slice(signature.as_ref());
        fact.signature = bytes;
    }

    fn verify(&self, fact: &SignedFact) -> bool {
        if fact.signature.len() != SIGNATURE_BYTES {
            return false;
        }
        let Some((key, signature)) = fact.signature.split_first_chunk::<PUBLIC_KEY_BYTES>() else {
            return false;
        };
        if node_id_of(key) != fact.owner {
            return false;
        }
        let signed = fact.signed_bytes();
        let mut hash = Sha256::new();
        hash.update(&fact.signature);
        hash.update(&signed);
        let digest: [u8; 32] = hash.finalize().into();
        let cached = {
            let cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
            cache.young.contains(&digest) || cache.old.contains(&digest)
        };
        if cached {
            return true;
        }
        if UnparsedPublicKey::new(&ED25519, key).verify(&signed, signature).is_err() {
            return false;
        }
        self.cache.lock().unwrap_or_else(PoisonError::into_inner).insert(digest);
        true
    }
}

/// A no-op signer that accepts every fact, for the simulator, where all nodes are honest.
#[derive(Clone, Copy, Debug)]
pub struct Unsigned(pub NodeId);

impl Signer for Unsigned {
    fn node(&self) -> NodeId {
        self.0
    }

    fn sign(&self, _fact: &mut SignedFact) {}

    fn verify(&self, _fact: &SignedFact) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use membership::fact::FactKey;
    use membership::id::{CellId, Incarnation};

    use super::*;

    fn fact(owner: NodeId) -> SignedFact {
        SignedFact {
            cell: CellId(0),
            owner,
            incarnation: Incarnation(1),
            seq: 1,
            key: FactKey::Health,
            value: Some(b"fine".to_vec()),
            signature: Vec::new(),
        }
    }

    #[test]
    fn any_change_or_another_signer_breaks_the_signature() {
        let ours = KeySigner::new(NodeKey::generate().unwrap());
        let theirs = KeySigner::new(NodeKey::generate().unwrap());
        let mut good = fact(ours.node());
        ours.sign(&mut good);
        // Verify twice to exercise the cache.
        assert!(theirs.verify(&good) && theirs.verify(&good));
        let check = |change: &dyn Fn(&mut SignedFact)| {
            let mut bad = good.clone();
            change(&mut bad);
            assert!(!theirs.verify(&bad) && !theirs.verify(&bad), "{bad:?}");
        };
        check(&|fact| fact.seq = 2);
        check(&|fact| fact.incarnation = Incarnation(2));
        check(&|fact| fact.cell = CellId(1));
        check(&|fact| fact.key = FactKey::Profile);
        check(&|fact| fact.value = None);
        check(&|fact| fact.value = Some(b"fine!".to_vec()));
        check(&|fact| fact.owner = theirs.node());
        check(&|fact| fact.signature.clear());
        check(&|fact| fact.signature.push(0));
        check(&|fact| fact.signature[40] ^= 1);
        check(&|fact| theirs.sign(fact));
    }

    #[test]
    fn verification_cache_is_bounded() {
        let mut cache = VerifiedCache::default();
        for n in 0..3 * CACHE_CAPACITY {
            let mut digest = [0u8; 32];
            digest[..8].copy_from_slice(&n.to_be_bytes());
            cache.insert(digest);
            assert!(cache.young.contains(&digest));
        }
        assert_eq!(cache.young.len() + cache.old.len(), 2 * CACHE_CAPACITY);
    }
}
