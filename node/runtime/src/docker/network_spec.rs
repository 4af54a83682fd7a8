//! Translates between cluster networks and the engine's network requests and inspections. It makes no calls.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use bollard::models::{
    EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig, NetworkCreateRequest, NetworkInspect,
    NetworkingConfig,
};
use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::engine::{EngineNetwork, ObservedNetwork, TaskNetwork};
use shoal_model::io::runtime::label;

use super::engine_local::ENGINE_LOCAL_LABEL;
use crate::Owner;

const BRIDGE_OPTION: &str = "com.docker.network.bridge.name";
const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// Controls whether the engine's firewall protects a network's containers (Engine 28 and later). With nftables, that
/// firewall drops traffic from shoal's published ports, and no table can accept what another drops.
const GATEWAY_OPTION: &str = "com.docker.network.bridge.gateway_mode_ipv4";
const UNPROTECTED: &str = "nat-unprotected";

pub(super) fn request(owner: Owner, desired: &EngineNetwork, mtu: u32) -> NetworkCreateRequest {
    NetworkCreateRequest {
        name: desired.name.clone(),
        driver: Some("bridge".to_owned()),
        internal: Some(desired.internal),
        ipam: Some(Ipam {
            config: Some(vec![IpamConfig {
                subnet: Some(desired.subnet.to_string()),
                ip_range: Some(desired.standalone_range.to_string()),
                gateway: Some(desired.gateway.to_string()),
                // Reserve the block's first address. On large networks it ends in .0, which is valid but confuses some
                // software.
                auxiliary_addresses: (desired.standalone_range.first != desired.gateway).then(
                    || {
                        HashMap::from([(
                            "first".to_owned(),
                            desired.standalone_range.first.to_string(),
                        )])
                    },
                ),
            }]),
            ..Ipam::default()
        }),
        options: Some(HashMap::from([
            (BRIDGE_OPTION.to_owned(), desired.bridge()),
            (MTU_OPTION.to_owned(), mtu.to_string()),
        ])),
        labels: Some(HashMap::from([
            (label::NODE.to_owned(), owner.node.to_string()),
            (label::CLUSTER.to_owned(), owner.cluster.to_string()),
            (label::NETWORK.to_owned(), desired.id.to_string()),
        ])),
        ..NetworkCreateRequest::default()
    }
}

/// Parses an engine network. Returns `None` if this node does not own it.
pub(super) fn read(owner: Owner, existing: &NetworkInspect) -> Option<ObservedNetwork> {
    let labels =
        existing.labels.as_ref().filter(|labels| !labels.contains_key(ENGINE_LOCAL_LABEL))?;
    let is = |name: &str, value: String| labels.get(name) == Some(&value);
    let mine =
        is(label::NODE, owner.node.to_string()) && is(label::CLUSTER, owner.cluster.to_string());
    Some(ObservedNetwork {
        id: labels.get(label::NETWORK).filter(|_| mine)?.parse().ok()?,
        subnet: subnet(existing)?,
        gateway: gateway(existing)?,
        used: existing.containers.as_ref().is_some_and(|containers| !containers.is_empty()),
    })
}

/// Disables the engine's filtering for a network. shoal's own packet rules protect it. This is not only for the ingress
/// network, because the node ports of Kubernetes Services lead to the pods' own network.
pub(super) fn set_unprotected(request: &mut NetworkCreateRequest) {
    if request.internal == Some(true) {
        return;
    }
    let option = (GATEWAY_OPTION.to_owned(), UNPROTECTED.to_owned());
    request.options.get_or_insert_default().extend([option]);
}

pub(super) fn is_unprotected(existing: &NetworkInspect) -> bool {
    let mode = existing.options.as_ref().and_then(|options| options.get(GATEWAY_OPTION));
    mode.is_some_and(|mode| mode == UNPROTECTED)
}

fn gateway(existing: &NetworkInspect) -> Option<Ipv4Addr> {
    let config = existing.ipam.as_ref()?.config.as_ref()?.first()?;
    config.gateway.as_deref()?.split('/').next()?.parse().ok()
}

pub(super) fn subnet(existing: &NetworkInspect) -> Option<Subnet> {
    existing.ipam.as_ref()?.config.as_ref()?.first()?.subnet.as_deref()?.parse().ok()
}

pub(super) fn matches_spec(desired: &EngineNetwork, existing: &NetworkInspect) -> bool {
    subnet(existing) == Some(desired.subnet)
        && gateway(existing) == Some(desired.gateway)
        && existing.internal.unwrap_or(false) == desired.internal
}

/// Returns the attachment to a task's first network. The engine accepts only one in a create request.
pub(super) fn first_attachment(networks: &[TaskNetwork]) -> Option<NetworkingConfig> {
    let first = networks.first()?;
    let endpoints = HashMap::from([(first.network.name.clone(), endpoint(first.address))]);
    Some(NetworkingConfig { endpoints_config: Some(endpoints) })
}

pub(super) fn endpoint(address: Ipv4Addr) -> EndpointSettings {
    EndpointSettings {
        ipam_config: Some(EndpointIpamConfig {
            ipv4_address: Some(address.to_string()),
            ..EndpointIpamConfig::default()
        }),
        ..EndpointSettings::default()
    }
}
