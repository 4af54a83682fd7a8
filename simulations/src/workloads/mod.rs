//! The kinds of run: scenario files, random schedules and soak tests, scripted tests, outages at small and large scale,
//! and the benchmarks of membership, gossip fidelity and autoscaling.

pub mod fidelity;
pub mod fleet;
pub mod membership;
pub mod outage;
pub mod scaling;
pub mod scenario;
pub mod schedule;
pub mod script;
pub mod soak;
