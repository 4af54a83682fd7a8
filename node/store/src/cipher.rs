//! Encrypts the store's values with a key of this host.
//!
//! The cipher is ChaCha20-Poly1305 with the row's key as associated data, so rows cannot be swapped. The nonce is an HMAC
//! of the row (a synthetic IV): equal rows give equal bytes, which a purge compares, and a restored backup or a cloned
//! disk cannot reuse a nonce for other data.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;

#[derive(Clone)]
pub(super) struct Cipher {
    key: Arc<LessSafeKey>,
    nonces: hmac::Key,
    /// Identifies the key without revealing it.
    pub(super) fingerprint: u64,
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cipher")
    }
}

impl Cipher {
    pub(super) fn new(secret: &[u8; 32]) -> Self {
        let root = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let derive = |purpose: &str| hmac::sign(&root, purpose.as_bytes());
        let key = UnboundKey::new(&CHACHA20_POLY1305, derive("values").as_ref());
        let fingerprint = derive("fingerprint").as_ref().first_chunk().copied().unwrap_or_default();
        Self {
            key: Arc::new(LessSafeKey::new(key.expect("SHA-256 has the length of a ChaCha20 key"))),
            nonces: hmac::Key::new(hmac::HMAC_SHA256, derive("nonces").as_ref()),
            fingerprint: u64::from_be_bytes(fingerprint),
        }
    }

    pub(super) fn encrypt(&self, row: &[u8], plain: &[u8]) -> Vec<u8> {
        let mut hash = hmac::Context::with_key(&self.nonces);
        for part in [&(row.len() as u64).to_be_bytes()[..], row, plain] {
            hash.update(part);
        }
        let nonce: [u8; NONCE_LEN] =
            hash.sign().as_ref().first_chunk().copied().unwrap_or_default();
        let mut value = [&nonce, plain].concat();
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag =
            self.key.seal_in_place_separate_tag(nonce, Aad::from(row), &mut value[NONCE_LEN..]);
        value.extend(tag.expect("values are far below the cipher's limit of 256 GB").as_ref());
        value
    }

    /// Returns `None` if the value was modified, or belongs to another row or key.
    pub(super) fn decrypt(&self, row: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let (nonce, encrypted) = value.split_first_chunk::<NONCE_LEN>()?;
        let (nonce, mut plain) = (Nonce::assume_unique_for_key(*nonce), encrypted.to_vec());
        let length = self.key.open_in_place(nonce, Aad::from(row), &mut plain).ok()?.len();
        plain.truncate(length);
        Some(plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_only_unmodified_under_its_own_row_and_key() {
        let cipher = Cipher::new(&[1; 32]);
        let value = cipher.encrypt(b"row", b"value");
        assert_eq!(cipher.decrypt(b"row", &value).as_deref(), Some(&b"value"[..]));
        assert_eq!(cipher.decrypt(b"other", &value), None);
        assert_eq!(Cipher::new(&[2; 32]).decrypt(b"row", &value), None);
        for bit in 0..value.len() * 8 {
            let mut flipped = value.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(cipher.decrypt(b"row", &flipped), None);
        }
        assert_ne!(value[..NONCE_LEN], cipher.encrypt(b"row", b"valuf")[..NONCE_LEN]);
    }
}
