//! Real connections between peers on this machine, and what gossip carries over them.

mod admission;
mod blobs;
mod connections;
mod gossip;
mod sessions;
mod support;
mod tunnel;
mod virtual_time;
