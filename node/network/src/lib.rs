//! The network driver: implements the cluster's networks on this host.
//!
//! This module makes no decisions. The kernel's desired state follows from the core's desired network config, and the
//! required steps from comparing it with the actual state ([`shoal_packet_rules::repair`]). Reconciliation runs when
//! the config or a device changes, and every few seconds. New, pre-existing and damaged networks are therefore all
//! handled the same way.
//!
//! Overlay traffic does not depend on this process, except for proxied connections and for encrypted traffic to hosts
//! that WireGuard does not reach. If the process is killed, other traffic keeps flowing and the next process adopts the
//! existing state. If several nodes share a host, the first manages its networks, and the others report that and wait.

mod arp;
mod conntrack;
mod container_ports;
mod driver;
mod encrypted;
mod engines;
pub mod fingerprint;
mod firewall;
pub mod floating;
mod host_subnets;
pub mod http;
mod ipv6_proxy;
mod limits;
mod links;
mod listening;
pub mod names;
mod nfnetlink;
pub mod paths;
mod preflight;
mod proxied;
mod reconcile;
mod resets;
pub mod resolvers;
mod ruleset;
mod sock_diag;
mod tables;
pub mod task_tls;
mod tcp_listener;
mod tool;
pub mod tun;
pub mod txt_lookup;
mod wireguard;

use std::path::PathBuf;

pub use driver::{DriverOptions, DriverStatus, clear, drive};
pub use firewall::{FirewallKind, HostFirewall};
pub use host_subnets::read_host_subnets;
pub use links::underlay_mtu;
pub use preflight::missing_prerequisites;
pub use wireguard::WireguardIdentity;

/// An error while reading or changing the kernel's network state.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("cannot query the kernel over netlink: {0}")]
    Netlink(std::io::Error),
    #[error("{0}")]
    Kernel(#[from] rtnetlink::Error),
    #[error("WireGuard: {0}")]
    Wireguard(String),
    #[error("another program keeps changing the packet rules while shoal loads its own")]
    ContendedRules,
    #[error("the device {0} no longer exists")]
    Gone(String),
    #[error("{path} cannot be written: {source}")]
    Sysctl { path: String, source: std::io::Error },
    #[error("'{tool} {arguments}' failed: {reason}")]
    Tool { tool: &'static str, arguments: String, reason: String },
    #[error("cannot list the networks of the engine at {}: {reason}", socket.display())]
    Engine { socket: PathBuf, reason: String },
}
