//! Framing and close codes. A frame is one tag byte followed by the payload, in both datagrams and streams. The side
//! that closes a connection sends a close code.

use quinn::VarInt;

/// Tag of a frame that carries a core message (an encoded `Envelope`).
pub(crate) const TAG_CORE: u8 = 1;

/// Tag of a frame that carries a chitchat message.
pub(crate) const TAG_CHITCHAT: u8 = 2;

/// Tag of a keep-alive, a datagram without payload.
pub(crate) const TAG_KEEP_ALIVE: u8 = 3;

/// Tag of a frame that carries a [`membership::paths::Signal`].
pub(crate) const TAG_SIGNAL: u8 = 4;

/// The application close code sent to the peer. Append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CloseCode {
    Stopping = 1,
    /// Another connection to the same peer won the tie-break.
    Replaced = 2,
    Removed = 3,
    Malformed = 4,
    Refused = 5,
    /// The connection was idle.
    Unused = 6,
}

impl CloseCode {
    pub(crate) fn code(self) -> VarInt {
        VarInt::from_u32(self as u32)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrafficClass {
    Core,
    Chitchat,
}
