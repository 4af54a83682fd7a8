//! The binary encoding of everything that is stored or sent.
//!
//! Every value starts with two bytes: a type tag and the version of that type's layout. A newer version is rejected
//! with an error. When a layout changes, the type increments its version and reads the old one in
//! [`Versioned::upgrade`]. The codec is bincode 2 (unmaintained, RUSTSEC-2025-0141; accepted because it is pinned,
//! finished and used only in this file). By default it neither bounds allocations nor detects trailing bytes, so this
//! module checks the size before decoding and requires all input to be consumed.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The peer protocol version, exchanged in every handshake. It rises at most once per release.
pub const PROTOCOL_VERSION: u16 = 23;

/// The oldest peer protocol version that this build accepts in a handshake: that of [`PREVIOUS_RELEASE`].
pub const MIN_PROTOCOL_VERSION: u16 = 22;

/// The oldest release from which a rolling upgrade works.
pub const PREVIOUS_RELEASE: &str = "0.7.0";

/// Maximum encoded size of any value, in bytes. [`Versioned::LIMIT`] can only lower it.
pub const MAX_ENCODED_BYTES: usize = 4 * 1024 * 1024;

const HEADER_BYTES: usize = 2;

/// A type that is stored or sent.
///
/// Tags 1 to 31 belong to this crate and 32 to 127 to its dependents; the rest are unassigned. A golden-bytes test pins
/// the layout of each type.
pub trait Versioned: Serialize + DeserializeOwned {
    /// The type tag, unique to each implementer.
    const TAG: u8;
    /// The layout that [`encode`] writes. Starts at 1.
    const VERSION: u8;
    /// The largest encoding in bytes, header included, that is written or accepted.
    const LIMIT: usize;

    /// Decodes an older layout from `payload`, the bytes after the header. Implementers decode the old type with
    /// [`decode_payload`] and convert it.
    ///
    /// # Errors
    /// By default every older version is refused with [`WireError::OlderVersion`].
    fn upgrade(version: u8, payload: &[u8]) -> Result<Self, WireError> {
        let _ = payload;
        Err(WireError::OlderVersion { tag: Self::TAG, found: version, known: Self::VERSION })
    }
}

/// An encoding or decoding error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("the message is truncated: it ends after {have} bytes, in the middle of a value")]
    Truncated { have: usize },
    #[error("expected a value with tag {expected}, found tag {found}")]
    WrongTag { expected: u8, found: u8 },
    #[error(
        "a value with tag {tag} has layout version {found}, but this version of shoal supports up to {known}: upgrade shoal on this host"
    )]
    NewerVersion { tag: u8, found: u8, known: u8 },
    #[error(
        "a value with tag {tag} has layout version {found}, but this version of shoal supports only {known}: upgrade shoal on the host that sent or stored it"
    )]
    OlderVersion { tag: u8, found: u8, known: u8 },
    #[error("{left} bytes are left over after the value: the data does not match its header")]
    Trailing { left: usize },
    #[error("{bytes} bytes exceed the limit of {limit} for a value with tag {tag}")]
    TooLarge { tag: u8, bytes: usize, limit: usize },
    #[error("the bytes are not a value with tag {tag}: {reason}")]
    Malformed { tag: u8, reason: String },
    #[error("a value with tag {tag} cannot be encoded: {reason}")]
    Unencodable { tag: u8, reason: String },
}

/// Encodes a value with its header.
///
/// # Errors
/// [`WireError::TooLarge`] when the result would exceed the type's limit.
pub fn encode<T: Versioned>(value: &T) -> Result<Vec<u8>, WireError> {
    let mut bytes = vec![T::TAG, T::VERSION];
    bincode::serde::encode_into_std_write(value, &mut bytes, bincode::config::standard())
        .map_err(|e| WireError::Unencodable { tag: T::TAG, reason: e.to_string() })?;
    check_size::<T>(bytes.len())?;
    Ok(bytes)
}

/// Decodes a value from untrusted bytes.
///
/// # Errors
/// Returns the check that failed. Allocates at most a small multiple of `bytes.len()` before failing.
pub fn decode<T: Versioned>(bytes: &[u8]) -> Result<T, WireError> {
    check_size::<T>(bytes.len())?;
    let [tag, version, payload @ ..] = bytes else {
        return Err(WireError::Truncated { have: bytes.len() });
    };
    if *tag != T::TAG {
        return Err(WireError::WrongTag { expected: T::TAG, found: *tag });
    }
    if *version > T::VERSION {
        return Err(WireError::NewerVersion { tag: *tag, found: *version, known: T::VERSION });
    }
    if *version < T::VERSION {
        return T::upgrade(*version, payload);
    }
    decode_payload(T::TAG, payload)
}

/// Decodes a value without a header. [`Versioned::upgrade`] uses this to read old layouts.
///
/// # Errors
/// Same as [`decode`], except for header errors.
pub fn decode_payload<T: DeserializeOwned>(tag: u8, payload: &[u8]) -> Result<T, WireError> {
    // bincode's limit counts decoded sizes (16 bytes for a one-byte u128) and bounds the allocation caused by a
    // malicious length, so it must be at least 16 times the input size but not much more. It is a const generic, and
    // three size classes are precise enough.
    let result = match payload.len() {
        0..=0xFFF => read::<T, { 1 << 16 }>(payload),
        0x1000..=0xF_FFFF => read::<T, { 1 << 24 }>(payload),
        _ => read::<T, { 1 << 26 }>(payload),
    };
    let (value, used) = result.map_err(|e| match e {
        bincode::error::DecodeError::UnexpectedEnd { .. } => {
            WireError::Truncated { have: payload.len() + HEADER_BYTES }
        }
        other => WireError::Malformed { tag, reason: other.to_string() },
    })?;
    match payload.len() - used {
        0 => Ok(value),
        left => Err(WireError::Trailing { left }),
    }
}

fn read<T: DeserializeOwned, const LIMIT: usize>(
    payload: &[u8],
) -> Result<(T, usize), bincode::error::DecodeError> {
    bincode::serde::decode_from_slice(payload, bincode::config::standard().with_limit::<LIMIT>())
}

/// Encodes a value for hashing or signing, without a header or size limit. The result is never decoded.
pub(crate) fn canonical_bytes<T: Serialize>(value: &T) -> Vec<u8> {
    // Fails only for sequences of unknown length or a failing `Serialize` impl. Callers pass plain structs of integers
    // and byte vectors.
    bincode::serde::encode_to_vec(value, bincode::config::standard()).unwrap_or_default()
}

fn check_size<T: Versioned>(bytes: usize) -> Result<(), WireError> {
    let limit = T::LIMIT.min(MAX_ENCODED_BYTES);
    if bytes > limit {
        return Err(WireError::TooLarge { tag: T::TAG, bytes, limit });
    }
    Ok(())
}

/// Implements [`Versioned`] with the given tag, version and limit.
macro_rules! versioned {
    ($($ty:ty: tag $tag:literal, version $version:literal, limit $limit:expr;)*) => {
        $(impl Versioned for $ty {
            const TAG: u8 = $tag;
            const VERSION: u8 = $version;
            const LIMIT: usize = $limit;
        })*
    };
}

versioned! {
    // One batch of records or one maximum-size record, plus overhead.
    crate::message::Envelope: tag 1, version 1, limit 2 * 1024 * 1024;
    // A conflict's body is an entire losing record, hence the margin above the maximum body size.
    crate::record::Record: tag 2, version 1, limit crate::record::MAX_BODY_BYTES + 8 * 1024;
    crate::fact::SignedFact: tag 3, version 1, limit crate::fact::MAX_FACT_BYTES + 512;
    crate::member::Profile: tag 4, version 1, limit crate::fact::MAX_FACT_BYTES;
    crate::member::Health: tag 5, version 1, limit crate::fact::MAX_FACT_BYTES;
    crate::detector::EdgeReport: tag 6, version 1, limit crate::fact::MAX_FACT_BYTES;
}
