//! Tests the process runtime with real processes. Results are verified through /proc.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod adoption;
mod harness;
mod lifecycle;
