//! Identifiers. Each is a 128-bit newtype formatted like a Docker Swarm id (25 characters of `[0-9a-z]`), so that ids
//! can be pasted between the two tools.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The length of an id's text form: the fewest base-36 digits that hold 128 bits.
pub const ID_CHARS: usize = 25;

const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// An error parsing an id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not an id: expected 25 characters of 0-9 and a-z")]
pub struct ParseIdError(String);

/// The value of each byte that is a digit.
const VALUES: [Option<u8>; 256] = {
    let (mut values, mut digit) = ([None; 256], 0);
    while digit < DIGITS.len() {
        values[DIGITS[digit] as usize] = Some(digit as u8);
        digit += 1;
    }
    values
};

fn write_base36(value: u128, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut text = [b'0'; ID_CHARS];
    // 128-bit division is slow, so it only splits off twelve digits at a time, which fit into 64 bits.
    const CHUNK: u128 = 36u128.pow(12);
    let mut rest = value;
    for digits in text.rchunks_mut(12) {
        let mut chunk = (rest % CHUNK) as u64;
        rest /= CHUNK;
        for digit in digits.iter_mut().rev() {
            *digit = DIGITS[(chunk % 36) as usize];
            chunk /= 36;
        }
    }
    f.write_str(std::str::from_utf8(&text).unwrap_or_default())
}

fn parse_base36(text: &str) -> Result<u128, ParseIdError> {
    let invalid = || ParseIdError(text.chars().take(64).collect());
    if text.len() != ID_CHARS {
        return Err(invalid());
    }
    let mut value: u128 = 0;
    for byte in text.bytes() {
        // A table, because a branch on digit or letter is mispredicted for most characters of a random id.
        let digit = VALUES[usize::from(byte)].ok_or_else(invalid)?;
        value = value
            .checked_mul(36)
            .and_then(|v| v.checked_add(u128::from(digit)))
            .ok_or_else(invalid)?;
    }
    Ok(value)
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write_base36(self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}(", stringify!($name))?;
                write_base36(self.0, f)?;
                f.write_str(")")
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;
            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                parse_base36(text).map(Self)
            }
        }
    };
}

id!(
    /// A host running shoal: the first 128 bits of the SHA-256 of its public key. It stays unique when addresses change
    /// or names are reused.
    NodeId
);
id!(
    /// A cluster. Derived from the token's secret, and checked in each handshake.
    ClusterId
);
id!(
    /// A service. Generated randomly by the node that handled the `create`.
    ServiceId
);
id!(
    /// A secret or config. Generated randomly by the node that handled the `create`.
    AssetId
);
id!(
    /// A cluster-wide network. Generated randomly by the node that handled the `create`.
    NetworkId
);
id!(
    /// One attempt to fill a slot. Never reused, never restarted.
    TaskId
);

/// A gossip group. Every cluster currently consists of cell 0. Members, records and messages already carry the field so
/// that larger clusters can be split into cells without a format change.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct CellId(pub u16);

/// A counter that only the member itself increments: at each process start, and to refute a false verdict. It is
/// persisted so that no value is reused.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Incarnation(pub u64);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn text_round_trips(value: u128) {
            let id = NodeId(value);
            prop_assert_eq!(id.to_string().len(), ID_CHARS);
            prop_assert_eq!(id.to_string().parse::<NodeId>(), Ok(id));
        }

        #[test]
        fn any_text_is_an_id_or_an_error(text in ".*") {
            let _ = text.parse::<NodeId>();
        }
    }

    #[test]
    fn the_largest_text_does_not_overflow() {
        assert!("zzzzzzzzzzzzzzzzzzzzzzzzz".parse::<NodeId>().is_err());
        assert_eq!(NodeId(u128::MAX).to_string(), "f5lxx1zz5pnorynqglhzmsp33");
    }
}
