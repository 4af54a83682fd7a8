//! What this host's kernel has to be made to do for its networks, and the steps from what it does now.

mod isolation;
pub mod reload;
pub mod repair;
pub mod rules;
pub mod wanted;
pub mod wireguard;
pub mod withheld;
