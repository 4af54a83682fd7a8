//! The DNS name of the Kubernetes API. It resolves to a pod's own host, because only that one accepts the pod's token.

use shoal_model::io::network::config::{AttachedEndpoint, DesiredNetworkConfig, MappedPort};
use shoal_model::slot::Protocol;
use shoal_model::spec::account::{API_NAME, API_PORT};

/// The endpoint has no backends, so that the rules forward none of the gateway's other ports.
pub(super) fn add_names(config: &mut DesiredNetworkConfig) {
    for network in config.networks.values_mut() {
        let Some(domain) = &network.domain else { continue };
        let port = MappedPort {
            name: "https".to_owned(),
            protocol: Protocol::Tcp,
            port: API_PORT,
            target: API_PORT,
            backends: Vec::new(),
        };
        let endpoint = AttachedEndpoint {
            name: format!("{API_NAME}.{domain}"),
            address: Some(network.gateway),
            ports: vec![port],
            backends: Vec::new(),
            members: Default::default(),
            alias_of: None,
            primary_of: None,
        };
        network.endpoints.push(endpoint);
    }
}
