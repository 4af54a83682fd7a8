//! The interface between the core and the network drivers.

pub mod config;
pub mod confinement;
pub mod devices;
pub mod eligible;
pub mod encryption;
pub mod engine;
pub mod names;
pub mod policy;
pub mod subnets;
