//! A client for a node's API, over its Unix socket, an ssh [`tunnel`] or TLS. It builds on Linux and macOS.
//!
//! A process that calls [`interrupt::install`] sends no further request after a signal.

pub mod children;
mod error;
pub mod interrupt;
mod remote;
mod terminal;
mod transport;
pub mod tunnel;

pub use error::ClientError;
pub use remote::Remote;
pub use terminal::TerminalMode;
pub use transport::{
    Attachment, BoxError, Client, RequestBody, decode, filters, next_chunk, url_encode,
};
