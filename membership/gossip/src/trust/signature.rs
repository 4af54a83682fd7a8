//! Signing and verification of facts.
//!
//! Facts are relayed, so the connection that delivers one does not authenticate its owner. A fact's signature is the
//! owner's raw Ed25519 public key (32 bytes) followed by the signature (64 bytes) over [`SignedFact::signed_bytes`].
//! The key must hash to the owner's [`NodeId`], so facts are self-certifying and need no key directory.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::BuildHasher;
use std::sync::Mutex;

use aws_lc_rs::signature::{ED25519, UnparsedPublicKey};
use membership::fact::SignedFact;
use membership::id::NodeId;
use sha2::{Digest, Sha256};

use crate::lock::locked;
use crate::trust::identity::{NodeKey, PUBLIC_KEY_BYTES, node_id_of};

/// Length of a fact's signature: public key, then Ed25519 signature.
pub const SIGNATURE_BYTES: usize = PUBLIC_KEY_BYTES + 64;

/// Entries per generation in the cache of verified facts, which avoids re-verifying copies that gossip delivers from
/// several peers. There are two generations, and an entry takes 32 bytes.
const CACHE_CAPACITY: usize = 4096;

/// Maximum number of keys whose current fact is remembered as verified. An entry takes 40 bytes.
const MAX_CURRENT: usize = 1 << 17;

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
    /// The last verified fact by a hash of its owner and key. A sync repeats all current facts, which in a large cluster
    /// are more than the two generations hold.
    current: HashMap<u64, [u8; 32]>,
}

impl VerifiedCache {
    fn slot(&self, fact: &SignedFact) -> u64 {
        self.current.hasher().hash_one((fact.owner, fact.key))
    }

    fn contains(&self, fact: &SignedFact, digest: &[u8; 32]) -> bool {
        self.young.contains(digest)
            || self.old.contains(digest)
            || self.current.get(&self.slot(fact)) == Some(digest)
    }

    fn insert(&mut self, fact: &SignedFact, digest: [u8; 32]) {
        if self.current.len() >= MAX_CURRENT {
            self.current.clear();
        }
        let slot = self.slot(fact);
        match fact.value {
            Some(_) => self.current.insert(slot, digest),
            None => self.current.remove(&slot),
        };
        if self.young.len() >= CACHE_CAPACITY {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(digest);
    }
}

fn cache_digest(signature: &[u8], signed: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(signature).chain_update(signed).finalize().into()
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
        let signed = fact.signed_bytes();
        let signature = self.key.sign(&signed);
        let mut bytes = Vec::with_capacity(SIGNATURE_BYTES);
        bytes.extend_from_slice(self.key.public_key());
        bytes.extend_from_slice(signature.as_ref());
        fact.signature = bytes;
        // Peers send this node's facts back in every sync.
        locked(&self.cache).insert(fact, cache_digest(&fact.signature, &signed));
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
        let digest = cache_digest(&fact.signature, &signed);
        if locked(&self.cache).contains(fact, &digest) {
            return true;
        }
        if UnparsedPublicKey::new(&ED25519, key).verify(&signed, signature).is_err() {
            return false;
        }
        locked(&self.cache).insert(fact, digest);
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
    fn verification_cache_is_bounded_but_keeps_current_facts() {
        let mut cache = VerifiedCache::default();
        let (stable, mut changing) = (fact(NodeId(1)), fact(NodeId(2)));
        cache.insert(&stable, [0xff; 32]);
        for n in 1..3 * CACHE_CAPACITY {
            let mut digest = [0u8; 32];
            digest[..8].copy_from_slice(&n.to_be_bytes());
            cache.insert(&changing, digest);
            assert!(cache.young.contains(&digest));
        }
        assert_eq!(cache.young.len() + cache.old.len(), 2 * CACHE_CAPACITY);
        assert!(cache.contains(&stable, &[0xff; 32]) && !cache.contains(&stable, &[0xfe; 32]));
        changing.value = None;
        cache.insert(&changing, [0xfd; 32]);
        assert_eq!(cache.current.len(), 1, "a withdrawal frees its entry");
    }
}
