//! The format of an object: `shoal object 1\n`, a random salt of 32 bytes, and an encrypted zstd frame.
//!
//! The cipher is ChaCha20-Poly1305. Its key is derived from the repository's key and the salt with HKDF-SHA256, so it is
//! used only once and the nonce can be zero. The object's name is authenticated as associated data, which detects parts
//! that were reordered or taken from another backup.

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use shoal_secrets::secret_key::SecretKey;

use crate::Error;

/// Maximum size of an object's content.
pub(crate) const MAX_CONTENT_BYTES: usize = 8 * 1024 * 1024;
/// Leaves space for the overhead of incompressible content.
pub(crate) const MAX_OBJECT_BYTES: usize = MAX_CONTENT_BYTES + 128 * 1024;
const HEADER: &[u8] = b"shoal object 1\n";
const HEADER_PREFIX: &[u8] = b"shoal object ";
const SALT_BYTES: usize = 32;
/// The fastest regular level, because backups share their host with services.
const COMPRESSION_LEVEL: i32 = 1;

pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes)
        .map_err(|_| Error::internal("the system's source of randomness failed"))?;
    Ok(bytes)
}

fn derive_key(key: &SecretKey, salt: &[u8]) -> Result<(LessSafeKey, Nonce), Error> {
    let secret = Salt::new(HKDF_SHA256, salt).extract(key.reveal().as_bytes());
    let derived = secret.expand(&[HEADER], &CHACHA20_POLY1305).map_err(Error::internal)?;
    Ok((LessSafeKey::new(derived.into()), Nonce::assume_unique_for_key([0; NONCE_LEN])))
}

pub(crate) fn encode(key: &SecretKey, name: &str, content: &[u8]) -> Result<Vec<u8>, Error> {
    let salt = random_bytes::<SALT_BYTES>()?;
    let (key, nonce) = derive_key(key, &salt)?;
    let mut frame = zstd::bulk::compress(content, COMPRESSION_LEVEL).map_err(Error::internal)?;
    key.seal_in_place_append_tag(nonce, Aad::from(name), &mut frame).map_err(Error::internal)?;
    Ok([HEADER, &salt, &frame].concat())
}

pub(crate) fn decode(key: &SecretKey, name: &str, mut object: Vec<u8>) -> Result<Vec<u8>, Error> {
    let damaged = || Error::Damaged(name.to_owned());
    if !object.starts_with(HEADER) {
        return Err(match object.strip_prefix(HEADER_PREFIX) {
            Some([b'2'..=b'9', ..]) => Error::NewerFormat(name.to_owned()),
            _ => damaged(),
        });
    }
    let (salt, encrypted) =
        object[HEADER.len()..].split_at_mut_checked(SALT_BYTES).ok_or_else(damaged)?;
    let (key, nonce) = derive_key(key, salt)?;
    let frame = key.open_in_place(nonce, Aad::from(name), encrypted).map_err(|_| damaged())?;
    zstd::bulk::decompress(frame, MAX_CONTENT_BYTES).map_err(|_| damaged())
}
