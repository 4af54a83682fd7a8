//! A client for a node's API, over its Unix socket, an ssh [`tunnel`] or TLS. It builds on Linux and macOS.
//!
//! [`Client`] has a method for each common request, [`docker`] has the types of the responses, and [`Refusal`] says why a node has
//! refused a request. A [`Search`] finds a member of a cluster that responds. A process that calls [`interrupt::install`] sends no
//! further request after a signal, and one that has lost a [`lease`] sends no further change.

pub mod children;
pub mod docker;
mod error;
mod failover;
pub mod interrupt;
pub mod lease;
pub mod login;
mod previous;
pub mod relay;
mod remote;
mod requests;
mod roster;
mod search;
mod terminal;
mod transport;
pub mod tunnel;

pub use error::ClientError;
pub use remote::Remote;
pub use requests::{ConfigUpdate, Filters, ReplicaContainer, Rollback, VolumeImport};
pub use roster::{Destinations, KnownMember, Roster};
pub use search::{Dialer, Search, Start};
pub use shoal_wire::v1::Refusal;
pub use terminal::TerminalMode;
pub use transport::{
    Attachment, BoxError, Client, Endpoint, RequestBody, decode, next_chunk, url_encode,
};
