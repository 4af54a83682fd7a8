//! The messages that routers exchange. They travel only on direct connections.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::{Incarnation, NodeId};
use crate::wire::Versioned;

/// One run of a member's process. Clones of a host share its id, but not the random `instance`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub incarnation: Incarnation,
    pub instance: u64,
}

impl Process {
    /// Returns true if this is the same process as `other`, or a later run of the member.
    pub(super) fn continues(self, other: Self) -> bool {
        self.instance == other.instance || self.incarnation > other.incarnation
    }
}

/// The sender of a forwarded step, as the relay sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub node: NodeId,
    pub process: Process,
    pub advertised: SocketAddr,
    pub observed: SocketAddr,
}

/// A step of the three-way handshake that chooses a relay. Append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SignalStep {
    /// Sent through several candidates at once.
    Probe,
    /// Returned through each candidate that delivered a probe.
    Reply,
    /// Sent through the candidate that delivered the first reply.
    Select,
}

/// A message between two routers. Append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Signal {
    /// Asks for [`Signal::Observed`].
    AddressRequest,
    /// The source address of the receiver's packets. Sent unasked if it is not the advertised address.
    Observed(SocketAddr),
    /// The observed address belongs to the sender's host, which has several addresses and is not behind NAT.
    Local(SocketAddr),
    /// Asks a relay to pass a step on.
    Forward { to: NodeId, step: SignalStep },
    /// A step that a relay passes on.
    Forwarded { origin: Origin, step: SignalStep },
}

impl Signal {
    /// Returns true if the signal is sent only once, so that the transport must retransmit it.
    pub fn is_reliable(&self) -> bool {
        !matches!(self, Self::Forward { .. } | Self::Forwarded { .. })
    }
}

impl Versioned for Signal {
    const TAG: u8 = 24;
    const VERSION: u8 = 1;
    const LIMIT: usize = 256;
}
