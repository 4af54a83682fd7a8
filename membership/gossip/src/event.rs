//! Events for the daemon, which forwards most of them to the core as inputs.

use std::net::SocketAddr;

use bytes::Bytes;
pub use membership::detector::PortStatus;
use membership::fact::SignedFact;
use membership::id::{Incarnation, NodeId};
use membership::message::Message;

use crate::calls::CallWriter;
use crate::dial_error::DialError;

/// Capacity of the event queue. When it is full, datagrams are dropped and counted, and streams wait, which applies
/// backpressure to their senders.
pub const EVENT_QUEUE_CAPACITY: usize = 1024;

#[derive(Debug)]
pub enum GossipEvent {
    /// A message from an admitted peer over its authenticated connection. All facts in it have valid signatures;
    /// invalid ones have been removed and counted.
    Message { from: NodeId, message: Message },
    /// A verified fact from chitchat that is newer than the last one delivered for its key.
    Fact(SignedFact),
    /// A peer connected, or reconnected with a later incarnation or a different address (in which case no
    /// `Disconnected` precedes this event).
    Connected {
        peer: NodeId,
        incarnation: Incarnation,
        /// The peer's advertised address.
        addr: SocketAddr,
        /// The source address of its packets, as seen by this node or by the relay.
        observed: SocketAddr,
    },
    /// The last connection to the peer closed, or the peer refused a new one because this node was removed.
    Disconnected { peer: NodeId, reason: DisconnectReason },
    /// The result of [`crate::GossipHandle::check_port`].
    PortChecked { target: NodeId, status: PortStatus },
    /// A peer's request, to be answered on a dedicated stream.
    Call { from: NodeId, request: Bytes, response: CallWriter },
    /// Joining through a seed failed. The node retries indefinitely, and repeats this event only if the error changes.
    /// A seed that is this node is reported with [`DialError::SelfDial`].
    SeedFailed { seed: String, error: DialError },
    /// Joining through a seed succeeded. Sent for the first success and after each recovery.
    SeedJoined { seed: String, peer: NodeId },
    /// chitchat exited and needs an unused incarnation to restart. Choose one greater than `above`, persist it and pass
    /// it to [`crate::GossipHandle::set_incarnation`]. Until then, facts are only pushed.
    IncarnationNeeded { reason: String, above: Incarnation },
    /// chitchat restarted with the new incarnation and kept the previously published facts. The core may now republish
    /// them with the new incarnation.
    Restarted { incarnation: Incarnation },
    /// A node was rejected because the gossip group is full. Sent at most once a minute.
    GroupFull { members: usize, refused: Option<NodeId> },
}

/// The reason a connection closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DisconnectReason {
    /// The peer announced that it is stopping or leaving.
    Stopped,
    /// The peer did not answer in time.
    Silent,
    /// The peer restarted, and its new process reset the connection.
    Restarted,
    /// The peer closed it because this node was removed from the cluster.
    Removed,
    /// The peer closed it because of a malformed message or a rotated token.
    Refused(String),
    Other(String),
}
