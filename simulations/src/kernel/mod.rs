//! The deterministic foundation of every run: virtual time, the event queue, seeded randomness and the trace hash.

pub mod queue;
pub mod rng;
pub mod time;
pub mod trace;
