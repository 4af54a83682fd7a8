//! Inspects specs and output independently of the node's own parser, so that the checks do not share its bugs.

use std::net::{Ipv4Addr, SocketAddrV4};

use membership::id::{AssetId, NetworkId};
use serde_json::Value;
use shoal_model::spec::schema::TaskTemplate;

/// The marker at the start of every simulated secret and config.
pub const MARK: &str = "CONTENT-";
/// The marker in base64 and as a list of byte values.
const ENCODED_MARKS: [&str; 2] = ["Q09OVEVOVC", "67, 79, 78, 84, 69, 78, 84, 45"];

/// Whether `text` leaks the content of a secret or config.
pub fn leaks_content(text: &str) -> bool {
    text.contains(MARK) || ENCODED_MARKS.iter().any(|mark| text.contains(mark))
}

/// The secrets and configs that a template names.
pub fn assets_in(template: &TaskTemplate) -> Vec<AssetId> {
    let secrets = template.container().secrets.iter().map(|secret| &secret.secret_id);
    let configs = template.container().configs.iter().map(|config| &config.config_id);
    secrets.chain(configs).filter_map(|id| id.parse().ok()).collect()
}

/// The networks that a template names.
pub fn networks_in(template: &TaskTemplate) -> Vec<NetworkId> {
    template.networks.iter().filter_map(|network| network.target.parse().ok()).collect()
}

/// Returns the ports that the spec publishes on every node, each with its address if it is private.
pub fn published_in(spec: &Value) -> Vec<(u16, Option<Ipv4Addr>)> {
    let all = spec["EndpointSpec"]["Ports"].as_array().into_iter().flatten();
    let public = all.filter_map(|port| u16::try_from(port["PublishedPort"].as_u64()?).ok());
    let label = spec["TaskTemplate"]["ContainerSpec"]["Labels"]["shoal.publish"].as_str();
    let private = label.and_then(|text| text.rsplit_once(':')?.0.parse::<SocketAddrV4>().ok());
    let private = private.map(|socket| (socket.port(), Some(*socket.ip())));
    public.map(|port| (port, None)).chain(private).collect()
}
