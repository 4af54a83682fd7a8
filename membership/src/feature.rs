//! What members of the previous release lack.
//!
//! They run beside this release during a rolling upgrade. A node checks a member's version here before it sends a
//! message, or writes a record, that such a member would not understand. The gate goes, with all its uses, when
//! [`MIN_PROTOCOL_VERSION`](crate::wire::MIN_PROTOCOL_VERSION) reaches its version.

use crate::member::Profile;

/// A feature that some supported protocol version lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The records and messages of 0.8, such as those behind its safe defaults. Members of 0.7 keep their own defaults.
    SafeDefaults,
}

impl Feature {
    /// Returns the protocol version of the first release with this feature.
    pub const fn since(self) -> u16 {
        match self {
            Self::SafeDefaults => 23,
        }
    }
}

impl Profile {
    /// Whether the member's protocol version has this feature.
    pub fn supports(&self, feature: Feature) -> bool {
        self.protocol_version >= feature.since()
    }
}
