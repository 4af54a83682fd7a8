//! Tests the Docker runtime against the real engine at /var/run/docker.sock. Results are verified with the `docker`
//! command, never with the code under test. Each test has its own cluster ID and removes all containers that carry it.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod call_counts;
mod faults;
mod harness;
mod lifecycle;
mod networks;
mod refusals;
mod relay;
mod storm;
