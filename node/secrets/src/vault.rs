//! Encrypts secrets at rest. A secret is encrypted before it leaves the API and decrypted where a task starts.
//!
//! The key is derived from the cluster token, so every member can decrypt and no keys have to be distributed. The
//! cipher is ChaCha20-Poly1305 (RFC 8439, from AWS-LC) with a random nonce. The secret's name is authenticated as
//! associated data, so two ciphertexts cannot be swapped. The threat model is in docs/operations/security.md.

use std::fmt;

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use shoal_model::spec::document::{Content, StoredContent};
use shoal_model::spec::files::RedactedBytes;
use zeroize::Zeroizing;

/// The name under which the join secret for new hosts is encrypted. It contains a space, so it cannot collide with a
/// secret's name.
pub const ENTRY: &str = "the token for new hosts";

/// Like [`ENTRY`], for the cluster's unlock key.
pub const UNLOCK_KEY: &str = "the unlock key";
/// Like [`ENTRY`], for the private key of a CA of the API.
pub const AUTHORITY_KEY: &str = "the key of the API's CA";

/// Like [`ENTRY`], for the private key of the certificate for `name`.
pub fn certificate_key_name(name: &str) -> String {
    format!("the certificate's key for {name}")
}

/// Like [`ENTRY`], for the credentials and the key of a backup target.
pub fn backup_target_name(name: &str) -> String {
    format!("of backup target {name}")
}

/// Like [`ENTRY`], for the URL of a notification target.
pub fn notification_target_name(name: &str) -> String {
    format!("of notification target {name}")
}

/// The format version, stored as the first byte of an encrypted secret.
const FORMAT_VERSION: u8 = 1;

/// A secret could not be encrypted or decrypted. Never contains secret data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VaultError {
    #[error("the system's source of randomness failed: nothing was stored")]
    Randomness,
    #[error("the secret {0} cannot be encrypted: nothing was stored")]
    Encrypt(String),
    #[error(
        "the secret {0} was encrypted by a newer shoal: upgrade shoal on this host; the secret is intact"
    )]
    NewerFormat(String),
    #[error(
        "the secret {0} cannot be decrypted: it was not encrypted with this cluster's token, or is damaged. Remove it and create it again under another name"
    )]
    Decrypt(String),
}

/// The cluster's key for secrets. Its `Debug` output hides the key.
pub struct Vault {
    key: Option<LessSafeKey>,
}

impl fmt::Debug for Vault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Vault")
    }
}

impl Vault {
    pub fn new(key: &[u8; 32]) -> Self {
        // Fails only for a key of another length.
        Self { key: UnboundKey::new(&CHACHA20_POLY1305, key).ok().map(LessSafeKey::new) }
    }

    /// # Errors
    /// [`VaultError::Randomness`].
    pub fn encrypt(&self, name: &str, plain: &[u8]) -> Result<RedactedBytes, VaultError> {
        let mut nonce = [0u8; NONCE_LEN];
        aws_lc_rs::rand::fill(&mut nonce).map_err(|_| VaultError::Randomness)?;
        self.encrypt_with(name, plain, nonce)
    }

    /// Encrypts a secret with another vault's key. The nonce is kept, so the result is the same on every node.
    ///
    /// # Errors
    /// See [`Self::decrypt`].
    pub fn reencrypt(
        &self,
        to: &Self,
        name: &str,
        encrypted: &RedactedBytes,
    ) -> Result<RedactedBytes, VaultError> {
        let plain = self.decrypt(name, encrypted)?;
        let nonce = encrypted.bytes().get(1..).and_then(<[u8]>::first_chunk);
        to.encrypt_with(name, &plain, *nonce.ok_or_else(|| VaultError::Decrypt(name.to_owned()))?)
    }

    fn encrypt_with(
        &self,
        name: &str,
        plain: &[u8],
        nonce: [u8; NONCE_LEN],
    ) -> Result<RedactedBytes, VaultError> {
        let failed = || VaultError::Encrypt(name.to_owned());
        let key = self.key.as_ref().ok_or_else(failed)?;
        // Reserve space for the tag up front: a reallocation would leave a copy of the plaintext behind.
        let mut encrypted = Vec::with_capacity(plain.len() + CHACHA20_POLY1305.tag_len());
        encrypted.extend_from_slice(plain);
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(associated_data(name)),
            &mut encrypted,
        )
        .map_err(|_| failed())?;
        Ok(RedactedBytes::new([&[FORMAT_VERSION], nonce.as_slice(), &encrypted].concat()))
    }

    /// Decrypts a secret. The plaintext is zeroized when it is dropped.
    ///
    /// # Errors
    /// The secret was encrypted with another token or by a newer version, or has been modified.
    pub fn decrypt(
        &self,
        name: &str,
        encrypted: &RedactedBytes,
    ) -> Result<Zeroizing<Vec<u8>>, VaultError> {
        let failed = || VaultError::Decrypt(name.to_owned());
        let (layout, rest) = encrypted.bytes().split_first().ok_or_else(failed)?;
        match *layout {
            FORMAT_VERSION => {}
            later if later > FORMAT_VERSION => {
                return Err(VaultError::NewerFormat(name.to_owned()));
            }
            _ => return Err(failed()),
        }
        let (nonce, rest) = rest.split_first_chunk::<NONCE_LEN>().ok_or_else(failed)?;
        let key = self.key.as_ref().ok_or_else(failed)?;
        let mut bytes = Zeroizing::new(rest.to_vec());
        let len = key
            .open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(associated_data(name)),
                bytes.as_mut_slice(),
            )
            .map_err(|_| failed())?
            .len();
        bytes.truncate(len);
        Ok(bytes)
    }
}

impl Vault {
    /// Decodes a document's content, and decrypts it if it is secret.
    ///
    /// # Errors
    /// Names the document and the cause.
    pub fn open(&self, name: &str, stored: &StoredContent) -> Result<Content, String> {
        let decoded = if stored.is_encrypted {
            Content::decode(&self.decrypt(name, &stored.bytes).map_err(|error| error.to_string())?)
        } else {
            Content::decode(stored.bytes.bytes())
        };
        decoded.map_err(|reason| format!("the document {name} cannot be read: {reason}"))
    }

    /// The reverse of [`Self::open`].
    ///
    /// # Errors
    /// The content is too large, or cannot be encrypted.
    pub fn seal(
        &self,
        name: &str,
        content: &Content,
        is_secret: bool,
    ) -> Result<StoredContent, String> {
        let plain = Zeroizing::new(content.encode()?);
        let bytes = if is_secret {
            self.encrypt(name, &plain).map_err(|error| error.to_string())?
        } else {
            RedactedBytes::new(plain.as_slice())
        };
        Ok(StoredContent { bytes, is_encrypted: is_secret })
    }
}

fn associated_data(name: &str) -> Vec<u8> {
    [b"shoal secret 1\0", name.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use shoal_core::desired::assets::ENCRYPTION_OVERHEAD;

    #[test]
    fn decrypts_only_with_the_same_name_and_key() {
        let vault = Vault::new(&[7; 32]);
        let encrypted = vault.encrypt("db", b"pass word").unwrap();
        assert_ne!(encrypted, vault.encrypt("db", b"pass word").unwrap(), "the nonce differs");
        assert_eq!(vault.decrypt("db", &encrypted).unwrap().as_slice(), b"pass word");
        assert_eq!(vault.decrypt("other", &encrypted), Err(VaultError::Decrypt("other".into())));
        assert!(Vault::new(&[8; 32]).decrypt("db", &encrypted).is_err());
        assert!(encrypted.bytes().len() <= 9 + ENCRYPTION_OVERHEAD);
    }

    #[test]
    fn modified_or_truncated_ciphertext_is_rejected() {
        let vault = Vault::new(&[7; 32]);
        let encrypted = vault.encrypt("db", b"secret").unwrap();
        for at in 0..encrypted.bytes().len() {
            let mut other = encrypted.bytes().to_vec();
            other[at] ^= 1;
            assert!(vault.decrypt("db", &RedactedBytes::new(other)).is_err(), "byte {at}");
            assert!(
                vault.decrypt("db", &RedactedBytes::new(&encrypted.bytes()[..at])).is_err(),
                "{at}"
            );
        }
        let later = RedactedBytes::new([2u8].as_slice());
        assert!(vault.decrypt("db", &later).unwrap_err().to_string().contains("upgrade"));
    }

    /// Known-answer test, with the ciphertext from another implementation: format and algorithm must not change.
    #[test]
    fn ciphertext_format_is_stable() {
        assert_eq!(ENTRY, "the token for new hosts", "stored tokens are encrypted under this name");
        let vault = Vault::new(&[7; 32]);
        let encrypted = vault.encrypt_with("db", b"secret", [9; NONCE_LEN]).unwrap();
        assert_eq!(
            hex::encode(encrypted.bytes()),
            "010909090909090909090909098f1c98a5817a047ed132ab2b49c842318a8fdb1cc6ec"
        );
    }
}
