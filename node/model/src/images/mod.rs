//! The digests and the names of images.

pub mod tags;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

const ALGORITHM: &str = "sha256:";

/// The SHA-256 digest that identifies an image, manifest or layer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ImageDigest(pub [u8; 32]);

impl ImageDigest {
    /// Returns the 64 hex digits, without the algorithm prefix.
    pub fn hex(&self) -> String {
        hex::encode(self.0)
    }

    /// Returns the digest of a pinned image reference such as `app:dev@sha256:...`.
    pub fn pinned(image: &str) -> Option<Self> {
        image.split_once('@')?.1.parse().ok()
    }
}

impl fmt::Display for ImageDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ALGORITHM}{}", self.hex())
    }
}

impl fmt::Debug for ImageDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error for a string that is not `sha256:` followed by 64 lowercase hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid digest: expected sha256: followed by 64 hex digits")]
pub struct ParseDigestError;

impl FromStr for ImageDigest {
    type Err = ParseDigestError;

    fn from_str(text: &str) -> Result<Self, ParseDigestError> {
        let digits = text.strip_prefix(ALGORITHM).unwrap_or(text);
        if digits.contains(char::is_uppercase) {
            return Err(ParseDigestError);
        }
        let mut content = [0; 32];
        hex::decode_to_slice(digits, &mut content).map_err(|_| ParseDigestError)?;
        Ok(Self(content))
    }
}

/// The host in an image's name, as Docker reads it.
pub fn registry_of(image: &str) -> &str {
    let first = image.split_once('/').map(|(first, _)| first);
    first
        .filter(|host| {
            host.contains(['.', ':']) || *host == "localhost" || host.contains(char::is_uppercase)
        })
        .unwrap_or("docker.io")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_round_trips_and_rejects_invalid_input() {
        let text = format!("sha256:{}", "0123456789abcdef".repeat(4));
        let content: ImageDigest = text.parse().unwrap();
        assert_eq!(content.to_string(), text);
        assert_eq!(ImageDigest::pinned(&format!("r:5000/app:dev@{text}")), Some(content));
        assert_eq!(content.hex().parse(), Ok(content));
        for bad in ["", "sha256:", "sha512:00", &text[..70], &text.to_uppercase(), "é"] {
            assert_eq!(bad.parse::<ImageDigest>(), Err(ParseDigestError), "{bad}");
        }
        assert_eq!(ImageDigest::pinned("app:dev"), None);
    }
}
