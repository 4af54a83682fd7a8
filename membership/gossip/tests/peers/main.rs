//! Integration tests with real connections between local peers.
#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod admission;
mod blobs;
mod connections;
mod gossip;
mod keep_alive;
mod sessions;
mod support;
mod tunnel;
mod virtual_time;
