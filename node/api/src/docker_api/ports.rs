//! Detects conflicts between the ports of standalone containers and those that services publish on every node.
//!
//! The engine does not know the cluster's published ports, so a container that binds one would take it from the service
//! on this host. Such requests through shoal are rejected, as a Swarm engine rejects them. Bindings to a single address
//! (`-p 127.0.0.1:8080:80`) are not checked.

use serde_json::Value;
use shoal_model::io::answers::ServiceInfo;

use crate::error::ApiError;
use crate::state::Api;

/// Rejects a container that binds a port published by a service.
pub(crate) async fn check(api: &Api, container: &Value) -> Result<(), ApiError> {
    let ports = wildcard_ports(container);
    if ports.is_empty() {
        return Ok(());
    }
    let services = api.backend.services().await;
    match find_conflict(&ports, &services) {
        None => Ok(()),
        Some((port, protocol, service)) => Err(ApiError::conflict(format!(
            "port is already allocated: service {service} publishes {port}/{protocol} on every node. Nothing \
                 was created; choose another port, or bind one address of this host (-p ADDRESS:{port}:...)"
        ))),
    }
}

/// The ports, with protocols, that the container binds on all of the host's addresses.
fn wildcard_ports(container: &Value) -> Vec<(u16, String)> {
    let bindings = container["HostConfig"]["PortBindings"].as_object();
    let mut ports = Vec::new();
    for (inside, on_host) in bindings.into_iter().flatten() {
        let protocol = inside.split_once('/').map_or("tcp", |(_, protocol)| protocol);
        for binding in on_host.as_array().into_iter().flatten() {
            let address = binding["HostIp"].as_str().unwrap_or_default();
            // For a range or an unspecified port the engine picks a free one.
            let port = binding["HostPort"].as_str().and_then(|port| port.parse().ok());
            if let Some(port) = port.filter(|port| *port != 0)
                && matches!(address, "" | "0.0.0.0" | "::")
            {
                ports.push((port, protocol.to_ascii_lowercase()));
            }
        }
    }
    ports
}

fn find_conflict<'a>(
    ports: &'a [(u16, String)],
    services: &'a [ServiceInfo],
) -> Option<(u16, &'a str, &'a str)> {
    let published = services
        .iter()
        .filter(|service| service.shadowed_by.is_none())
        .flat_map(|service| service.published.iter().map(move |port| (port, service)));
    published
        .filter_map(|(existing, service)| {
            let (port, protocol) = ports.iter().find(|(port, protocol)| {
                (*port, protocol.as_str()) == (existing.published, existing.protocol.name())
            })?;
            Some((*port, protocol.as_str(), service.name.as_str()))
        })
        .next()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_fixed_ports_on_all_addresses_are_checked() {
        let bindings = json!({
            "80/tcp": [{"HostIp": "", "HostPort": "8080"}, {"HostIp": "127.0.0.1", "HostPort": "8081"}],
            "53/UDP": [{"HostIp": "0.0.0.0", "HostPort": "53"}],
            "81": [{"HostPort": "81"}],
            "82/tcp": [{"HostPort": ""}, {"HostPort": "9000-9010"}, {"HostPort": "0"}, 7],
            "83/tcp": null,
        });
        let mut found = wildcard_ports(&json!({ "HostConfig": { "PortBindings": bindings } }));
        found.sort();
        let all = [(53, "udp"), (81, "tcp"), (8080, "tcp")].map(|(p, n)| (p, n.to_owned()));
        assert_eq!(found, all);
        assert!(wildcard_ports(&json!({"HostConfig": null})).is_empty());
    }
}
