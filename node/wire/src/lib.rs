//! The wire types of shoal's own API, which the node and its clients share.
//!
//! Every client compiles this crate, so its dependencies must be small and portable.

pub mod containers;
pub mod v1;
