//! The node key and the node id derived from it.
//!
//! The key is Ed25519, stored in the data directory as PKCS#8 and readable only by its owner. `NodeId` is the first 128
//! bits, big-endian, of the SHA-256 of the raw 32-byte public key. The node's certificate and its facts use the same
//! key, so the owner of either can be computed without a lookup.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use join_token::{derive_key, read_limited};
use membership::id::NodeId;
use sha2::{Digest, Sha256};

/// Length of a raw Ed25519 public key in bytes.
pub const PUBLIC_KEY_BYTES: usize = 32;

/// The name of the key file in the data directory.
pub const KEY_FILE: &str = "node.key";

/// Derives the node id from a public key.
pub fn node_id_of(public_key: &[u8; PUBLIC_KEY_BYTES]) -> NodeId {
    let digest = Sha256::digest(public_key);
    let mut first = [0u8; 16];
    first.copy_from_slice(&digest[..16]);
    NodeId(u128::from_be_bytes(first))
}

/// An error loading or creating the node key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error(
        "cannot read this node's key {path}: {source}. Without the key, this host loses its node identity"
    )]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "cannot write this node's new key {path}: {source}. Specify a writable data directory with --data-dir; nothing was changed"
    )]
    Write { path: PathBuf, source: io::Error },
    #[error(
        "{path} is corrupt: it is not an Ed25519 key in PKCS#8 format. Restore it from a backup, or remove it and store.redb to start as a new node (the cluster will then list the old node as down)"
    )]
    Corrupt { path: PathBuf },
    #[error("the system random number generator failed: no key was generated")]
    Randomness,
}

/// The private key of one node. Clones share it.
#[derive(Clone)]
pub struct NodeKey {
    inner: Arc<Inner>,
}

struct Inner {
    pair: Ed25519KeyPair,
    pkcs8: Vec<u8>,
    public: [u8; PUBLIC_KEY_BYTES],
    id: NodeId,
}

impl NodeKey {
    /// Generates a key without storing it.
    ///
    /// # Errors
    /// [`KeyError::Randomness`].
    pub fn generate() -> Result<Self, KeyError> {
        let document = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new())
            .map_err(|_| KeyError::Randomness)?;
        Self::from_pkcs8(document.as_ref())
            .ok_or_else(|| KeyError::Corrupt { path: PathBuf::from("the new key") })
    }

    /// Loads the key from `data_dir`, creating it if it does not exist.
    ///
    /// # Errors
    /// [`KeyError`]. An unreadable or invalid key file is never replaced.
    pub fn load_or_create(data_dir: &Path) -> Result<Self, KeyError> {
        if let Some(key) = Self::load(data_dir)? {
            return Ok(key);
        }
        let key = Self::generate()?;
        key.store(data_dir)?;
        Ok(key)
    }

    /// Writes the key to `data_dir`, readable only by its owner.
    ///
    /// # Errors
    /// [`KeyError::Write`].
    pub fn store(&self, data_dir: &Path) -> Result<(), KeyError> {
        let path = data_dir.join(KEY_FILE);
        shoal_files::write_atomic(&path, self.pkcs8())
            .map_err(|source| KeyError::Write { path, source })
    }

    /// Loads the key from `data_dir`. Returns `None` if there is no key file.
    ///
    /// # Errors
    /// The file exists but cannot be read or parsed.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, KeyError> {
        let path = data_dir.join(KEY_FILE);
        match read_limited(&path) {
            Ok(bytes) => Self::from_pkcs8(&bytes).map(Some).ok_or(KeyError::Corrupt { path }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(KeyError::Read { path, source }),
        }
    }

    /// Parses the content of a key file.
    pub fn from_pkcs8(bytes: &[u8]) -> Option<Self> {
        let pair = Ed25519KeyPair::from_pkcs8(bytes).ok()?;
        // Secrets are derived from these bytes, so another encoding of the same key would not open the store.
        if pair.to_pkcs8().ok()?.as_ref() != bytes {
            return None;
        }
        let public: [u8; PUBLIC_KEY_BYTES] = pair.public_key().as_ref().try_into().ok()?;
        let inner = Inner { pair, pkcs8: bytes.to_vec(), id: node_id_of(&public), public };
        Some(Self { inner: Arc::new(inner) })
    }

    pub fn id(&self) -> NodeId {
        self.inner.id
    }

    pub fn public_key(&self) -> &[u8; PUBLIC_KEY_BYTES] {
        &self.inner.public
    }

    /// The content of the key file. It is a secret.
    pub fn pkcs8(&self) -> &[u8] {
        &self.inner.pkcs8
    }

    pub(crate) fn sign(&self, message: &[u8]) -> aws_lc_rs::signature::Signature {
        self.inner.pair.sign(message)
    }

    /// Derives a 32-byte secret for `purpose` that is stable across restarts.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        derive_key(b"shoal node key 1", self.pkcs8(), &[purpose.as_bytes()])
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey of {}", self.id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn key_is_persisted_with_owner_only_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let first = NodeKey::load_or_create(dir.path()).unwrap();
        let again = NodeKey::load_or_create(dir.path()).unwrap();
        assert_eq!(first.id(), again.id());
        assert_eq!(first.derive("x"), again.derive("x"));
        assert_ne!(first.derive("x"), first.derive("y"));
        let mode = fs::metadata(dir.path().join(KEY_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_ne!(NodeKey::generate().unwrap().id(), first.id());
    }

    #[test]
    fn corrupt_key_is_reported_and_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(KEY_FILE);
        for garbage in [&b""[..], b"not a key", &[0u8; 5000]] {
            fs::write(&path, garbage).unwrap();
            assert!(NodeKey::load_or_create(dir.path()).is_err());
            assert_eq!(fs::read(&path).unwrap(), garbage);
        }
    }

    #[test]
    fn only_the_encoding_of_all_releases_is_written_and_accepted() {
        let key = NodeKey::generate().unwrap();
        let (header, seed) = (&key.pkcs8()[..16], &key.pkcs8()[16..48]);
        assert_eq!(hex::encode(header), "3051020101300506032b657004220420");
        assert_eq!(key.pkcs8()[48..], [&[0x81, 0x21, 0][..], key.public_key()].concat());
        let version_1 = [&[0x30, 0x2e, 2, 1, 0][..], &header[5..], seed].concat();
        let other_public_key = [&key.pkcs8()[..51], &[7; 32]].concat();
        for bytes in [version_1, other_public_key, [key.pkcs8(), b"\n"].concat()] {
            assert!(NodeKey::from_pkcs8(&bytes).is_none());
        }
    }

    #[test]
    fn node_id_is_derived_from_public_key() {
        // Known-answer test: a change here would give every node a new id.
        assert_eq!(node_id_of(&[7; 32]).to_string(), "4hbcscie2f2pmmn9uj64ejc53");
    }

    #[test]
    fn debug_shows_no_secret() {
        let key = NodeKey::generate().unwrap();
        assert_eq!(format!("{key:?}"), format!("NodeKey of {}", key.id()));
    }
}
