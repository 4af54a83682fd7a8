//! Everything between two shoal processes.
//!
//! This crate carries bytes and decides nothing about the cluster: the pure core in `node` decides
//! whom to probe, what to pass on and what follows from silence. Here live
//! - [`trust`]: who may talk;
//! - [`facts`]: chitchat's anti-entropy, with each value signed by its owner, since chitchat lets any member write any key;
//! - [`peers`]: the connections that carry all of it, and the question behind a silence: is the host gone, or only its shoal?
//!
//! The daemon holds a [`GossipHandle`], whose methods never block, and reads [`FromGossip`].

pub mod calls;
pub mod config;
mod counters;
mod dial_error;
mod endpoint;
pub mod facts;
mod frame;
pub mod handle;
mod lock;
pub mod peers;
pub mod report;
pub mod stats;
pub mod trust;

pub use calls::{CallError, CallReader, CallWriter};
pub use config::{Config, Pace, StartError};
pub use dial_error::DialError;
pub use endpoint::Gossip;
pub use facts::PublishError;
pub use handle::{GossipHandle, SendError};
pub use peers::blobs::BlobCall;
pub use peers::hello::PROTOCOL_VERSIONS;
pub use peers::sessions::Session;
pub use peers::tunnel::Tunnel;
pub use report::{DisconnectReason, FromGossip, HostAnswer};
pub use stats::{ConnectionStats, Stats, Traffic};
pub use trust::entry::{Entry, EntrySecret};
pub use trust::identity::{KeyError, NodeKey, node_id_of};
pub use trust::signature::{KeySigner, Signer, Unsigned};
pub use trust::ticket::{Ticket, TicketError};
pub use trust::token::{Token, TokenError, TokenFileError};
