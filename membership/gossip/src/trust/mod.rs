//! Authentication: node keys, the cluster token, tickets, and the certificates and signatures derived from them.

pub mod identity;
pub mod pool;
pub mod rotation;
pub mod signature;
pub mod ticket;
pub(crate) mod tls;
pub mod token;
