//! Tests of replication through the public API: every change arrives, and nothing else is sent.
#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod archives;
mod bundles;
mod catch_up;
mod edge_cases;
mod kinds;
#[cfg(feature = "own-disks")]
mod own_disk;
mod pair;
mod random;
