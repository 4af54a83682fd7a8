//! Thin wrappers around the operating system and the standard library, for the crates that do IO.

#[cfg(target_os = "linux")]
pub mod child;
pub mod clock;
pub mod error_chain;
#[cfg(target_os = "linux")]
pub mod hook;
pub mod lock;
pub mod mounts;
pub mod problems;
pub mod rate;
pub mod task;
pub mod tls;
