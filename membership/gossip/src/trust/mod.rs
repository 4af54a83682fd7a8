//! Authentication: node keys, the cluster token, tickets, and the certificates and signatures derived from them.
//!
//! There is no CA. A node's certificate is signed with a key derived from the token, so any member can admit a new one.
//! A member signs the certificate of a restricted host.

pub mod identity;
pub mod pool;
pub mod rotation;
pub mod signature;
pub mod ticket;
pub(crate) mod tls;

pub use join_token as token;
