//! Peer connections: one per peer, redialled indefinitely. Small messages are datagrams and bypass the queues; larger
//! ones use streams. Container packets ([`tunnel`]), image layers ([`blobs`]) and [`sessions`] use separate
//! connections.

pub(crate) mod admission;
pub mod blobs;
pub(crate) mod chitchat_transport;
pub(crate) mod connection;
pub mod dial;
mod dial_limit;
pub(crate) mod directory;
pub(crate) mod hello;
pub(crate) mod keep_alive;
pub(crate) mod net;
pub(crate) mod outdated;
pub mod port_check;
pub(crate) mod receive;
#[cfg(test)]
mod rogue_tests;
pub(crate) mod routing;
pub mod sessions;
pub(crate) mod tie_break;
pub mod tunnel;
