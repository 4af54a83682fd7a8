//! Connections: one to each peer, made and made again for ever. Small messages are datagrams and pass all queues; larger ones are
//! streams. Packets of containers ([`tunnel`]), layers of images ([`blobs`]) and [`sessions`] have connections of their own.

pub mod blobs;
pub(crate) mod carrier;
pub(crate) mod connection;
pub(crate) mod contest;
pub mod dial;
pub(crate) mod directory;
pub(crate) mod greeting;
pub(crate) mod hello;
pub(crate) mod net;
pub mod port_check;
pub(crate) mod receive;
#[cfg(test)]
mod rogue_tests;
pub mod sessions;
pub mod tunnel;
