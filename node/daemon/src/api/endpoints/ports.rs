//! Ports of plain containers beside those that services have on every node.
//!
//! An engine knows nothing of the cluster's published ports. A container that is given one would take it from the service
//! on this host, so who asks by way of shoal is refused, as a Swarm's engine refuses it. Ports on one address only
//! (`-p 127.0.0.1:8080:80`) are a host's own business.

use axum::http::StatusCode;
use node::io::answers::ServiceInfo;
use serde_json::Value;

use crate::api::error::ApiError;
use crate::api::state::Api;

/// Refuses a container whose ports a service has.
pub(crate) async fn check(api: &Api, container: &Value) -> Result<(), ApiError> {
    let wanted = wanted(container);
    if wanted.is_empty() {
        return Ok(());
    }
    let services = api.backend.services().await;
    match taken(&wanted, &services) {
        None => Ok(()),
        Some((port, protocol, service)) => Err(ApiError::new(
            StatusCode::CONFLICT,
            format!(
                "port is already allocated: the cluster's service {service} has {port}/{protocol} on every node. Nothing \
                 was created; choose another port, or bind one address of this host (-p ADDRESS:{port}:...)"
            ),
        )),
    }
}

/// The ports that are to be open on all of the host's addresses, with their protocols.
fn wanted(container: &Value) -> Vec<(u16, String)> {
    let bindings = container["HostConfig"]["PortBindings"].as_object();
    let mut wanted = Vec::new();
    for (inside, on_host) in bindings.into_iter().flatten() {
        let protocol = inside.split_once('/').map_or("tcp", |(_, protocol)| protocol);
        for binding in on_host.as_array().into_iter().flatten() {
            let address = binding["HostIp"].as_str().unwrap_or_default();
            // Of a range, or where nothing is said, the engine takes one that is free.
            let port = binding["HostPort"].as_str().and_then(|port| port.parse().ok());
            if let Some(port) = port.filter(|port| *port != 0)
                && matches!(address, "" | "0.0.0.0" | "::")
            {
                wanted.push((port, protocol.to_ascii_lowercase()));
            }
        }
    }
    wanted
}

fn taken<'a>(
    wanted: &'a [(u16, String)],
    services: &'a [ServiceInfo],
) -> Option<(u16, &'a str, &'a str)> {
    let published = services
        .iter()
        .filter(|service| service.shadowed_by.is_none())
        .flat_map(|service| service.published.iter().map(move |port| (port, service)));
    published
        .filter_map(|(has, service)| {
            let (port, protocol) = wanted.iter().find(|(port, protocol)| {
                (*port, protocol.as_str()) == (has.published, has.protocol.name())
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
    fn only_ports_that_are_asked_for_on_all_addresses_count() {
        let bindings = json!({
            "80/tcp": [{"HostIp": "", "HostPort": "8080"}, {"HostIp": "127.0.0.1", "HostPort": "8081"}],
            "53/UDP": [{"HostIp": "0.0.0.0", "HostPort": "53"}],
            "81": [{"HostPort": "81"}],
            "82/tcp": [{"HostPort": ""}, {"HostPort": "9000-9010"}, {"HostPort": "0"}, 7],
            "83/tcp": null,
        });
        let mut found = wanted(&json!({ "HostConfig": { "PortBindings": bindings } }));
        found.sort();
        let all = [(53, "udp"), (81, "tcp"), (8080, "tcp")].map(|(p, n)| (p, n.to_owned()));
        assert_eq!(found, all);
        assert!(wanted(&json!({"HostConfig": null})).is_empty());
    }
}
