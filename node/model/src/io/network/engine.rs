//! The engine's part of an overlay network: a bridge network on this host, to which containers are attached. The link
//! driver connects the bridges of all hosts.

use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::id::NetworkId;

use crate::io::network::config::Subnet;
use crate::io::network::devices::bridge_name;
use crate::spec::json::LazySpec;
use crate::spec::objects::NetworkSpec;

/// The engine network that represents an overlay network on one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineNetwork {
    pub id: NetworkId,
    /// The network's name, which the engine network shares.
    pub name: String,
    pub subnet: Subnet,
    /// This host's address on the network. It distinguishes the engine network from one created for another block.
    pub gateway: Ipv4Addr,
    /// The range from which the engine assigns addresses to standalone containers.
    pub standalone_range: Subnet,
    pub internal: bool,
    /// Whether standalone containers may be attached.
    pub attachable: bool,
    /// Whether this is the ingress network.
    pub ingress: bool,
    /// Whether traffic between hosts uses the encrypted transport, which has a smaller MTU.
    pub encrypted: bool,
    pub mtu: Option<u32>,
}

impl EngineNetwork {
    /// The name of its bridge on the host.
    pub fn bridge(&self) -> String {
        bridge_name(self.id)
    }
}

/// An overlay network that exists in the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedNetwork {
    pub id: NetworkId,
    pub subnet: Subnet,
    pub gateway: Ipv4Addr,
    /// Whether any container is attached, including those that shoal did not start.
    pub used: bool,
}

/// An engine-local network: each engine creates it and assigns its addresses.
#[derive(Clone, Debug, PartialEq)]
pub struct EngineLocalNetwork {
    pub id: NetworkId,
    /// The network's name, which the engine network shares.
    pub name: String,
    /// The client's spec, with the driver and the name of the engine's config-only network.
    pub spec: Arc<LazySpec<NetworkSpec>>,
}

/// A task's attachment to one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskNetwork {
    pub network: EngineNetwork,
    pub address: Ipv4Addr,
}
