//! Who may talk: a node's key, the cluster's token, tickets, and the certificates and signatures that are made of them.

pub mod entry;
pub mod identity;
pub mod signature;
pub mod ticket;
pub(crate) mod tls;
pub mod token;
