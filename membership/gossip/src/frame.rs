//! What both ends of a connection agree on: a frame is one tag byte and the payload, on datagrams and streams alike, and who
//! closes a connection says why.

use quinn::VarInt;

/// First byte of a frame with a message of the core: an encoded `Envelope`.
pub(crate) const TAG_CORE: u8 = 1;

/// First byte of a frame with a message of chitchat.
pub(crate) const TAG_CHITCHAT: u8 = 2;

/// Why this side closed a connection; the peer reads it. Append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseCode {
    Stopping = 1,
    /// Another connection between the two is the better one.
    Replaced = 2,
    Removed = 3,
    Malformed = 4,
    Refused = 5,
    /// Nothing was carried over it for a while.
    Unused = 6,
}

impl CloseCode {
    pub(crate) fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    Core,
    Chitchat,
}
