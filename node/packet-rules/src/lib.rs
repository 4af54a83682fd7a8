//! The desired kernel network state of this host, and the steps that reconcile the actual state with it.

mod confinement;
pub mod desired;
mod host_mode;
mod ipv6_ports;
mod isolation;
mod policy;
pub mod reload;
pub mod repair;
mod resets;
pub mod rules;
mod twins;
pub mod wireguard;
pub mod withheld;
