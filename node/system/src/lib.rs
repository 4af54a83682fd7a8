//! Thin wrappers around the operating system and the standard library, for the crates that do IO.

pub mod child;
pub mod clock;
pub mod error_chain;
pub mod hook;
pub mod lock;
pub mod problems;
pub mod rate;
pub mod task;
