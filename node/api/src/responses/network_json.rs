//! Renders cluster networks, and the network attachments of services and tasks, in Docker's format.

use std::collections::BTreeMap;

use membership::id::{ServiceId, TaskId};
use serde::Serialize;
use serde_json::{Map, Value, json};
use shoal_core::query::networks::NetworkInfo;
use shoal_model::io::answers::{ServiceInfo, TaskInfo};
use shoal_model::io::network::encryption::OverlayTransport;
use shoal_model::rfc3339;
use shoal_model::spec::json::JsonText;

/// The option that reports the transport between hosts.
const TRANSPORT_OPTION: &str = "shoal.network.transport";

fn transport_name(view: &NetworkInfo) -> &'static str {
    match view.transport {
        OverlayTransport::Plain => "vxlan",
        OverlayTransport::PlainAndQuic => "vxlan, across nat or the internet over tun and quic",
        OverlayTransport::Quic => "vxlan over tun and quic",
        OverlayTransport::Wireguard => "vxlan over wireguard",
        OverlayTransport::Both => "vxlan over wireguard, to some hosts over tun and quic",
    }
}

/// Swarm's option for a network's VXLAN id.
pub(crate) const VXLAN_ID_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// Echoes the requested IPAM config, including ignored fields. Clients compare it with their desired config and would
/// otherwise recreate the network every time.
fn address_config(view: &NetworkInfo) -> Vec<Value> {
    let subnet = view.subnet.to_string();
    let requested = view.spec["IPAM"]["Config"].as_array().cloned().unwrap_or_default();
    let mut configs: Vec<Value> = requested.into_iter().filter(Value::is_object).collect();
    let is_used = |config: &Value| {
        let text = config["Subnet"].as_str().unwrap_or_default();
        text.is_empty() || text.parse().ok() == Some(view.subnet)
    };
    let used = configs.iter().position(is_used).unwrap_or_else(|| {
        configs.insert(0, json!({}));
        0
    });
    let config = &mut configs[used];
    config["Subnet"] = json!(subnet);
    if config["Gateway"].as_str().unwrap_or_default().is_empty()
        && let Some(gateway) = view.gateway
    {
        config["Gateway"] = json!(gateway.to_string());
    }
    configs
}

pub(crate) fn driver(view: &NetworkInfo) -> &str {
    if view.is_engine_local() { &view.spec.fields().driver } else { "overlay" }
}

pub(crate) fn network(view: &NetworkInfo) -> Value {
    let spec = &view.spec;
    let mut options = spec["Options"].as_object().cloned().unwrap_or_default();
    if view.is_engine_local() {
        return render(view, &spec["IPAM"]["Config"], options);
    }
    // As with addresses, a requested VXLAN id is echoed even if a different one is in use.
    options.entry(VXLAN_ID_OPTION).or_insert_with(|| json!(view.vni.to_string()));
    if view.encrypted {
        // Shown in the same form whether or not encryption was requested explicitly.
        options.entry("encrypted").or_insert_with(|| json!(""));
    }
    options.insert(TRANSPORT_OPTION.to_owned(), json!(transport_name(view)));
    render(view, &json!(address_config(view)), options)
}

fn render(view: &NetworkInfo, config: &Value, options: Map<String, Value>) -> Value {
    let spec = &view.spec;
    let fields = spec.fields();
    json!({
        "Name": view.name,
        "Id": view.id.to_string(),
        "Created": rfc3339::from_wall(view.created),
        "Scope": "swarm",
        "Driver": driver(view),
        "EnableIPv4": true,
        "EnableIPv6": fields.enable_ipv6,
        "IPAM": { "Driver": "default", "Options": null, "Config": config },
        "Internal": fields.internal,
        "Attachable": fields.attachable,
        "Ingress": fields.ingress,
        "ConfigFrom": { "Network": fields.config_from.network },
        "ConfigOnly": false,
        "Containers": null,
        "Options": options,
        // Swarm returns null if there are no labels.
        "Labels": spec["Labels"].as_object().filter(|labels| !labels.is_empty()),
    })
}

/// The services and tasks on a network, for `verbose=true`.
pub(crate) fn services(
    view: &NetworkInfo,
    services: &[ServiceInfo],
    tasks: &[TaskInfo],
) -> Map<String, Value> {
    let attached = services.iter().filter(|service| {
        let own = tasks.iter().filter(|task| task.service == service.id);
        view.services.contains_key(&service.id)
            || own.into_iter().any(|task| view.tasks.contains_key(&task.id()))
    });
    let entries = attached.map(|service| {
        let address = view.services.get(&service.id);
        let own = tasks.iter().filter(|task| task.service == service.id);
        let tasks: Vec<Value> = own
            .filter_map(|task| {
                let (node, address) = view.tasks.get(&task.id())?;
                Some(json!({
                    "Name": format!("{}.{}.{}", service.name, task.slot(), task.id()),
                    "EndpointID": "",
                    "EndpointIP": address.to_string(),
                    "Info": { "Host": node.to_string() },
                }))
            })
            .collect();
        let entry = json!({
            "VIP": address.map(ToString::to_string).unwrap_or_default(),
            "Ports": [],
            "LocalLBIndex": 0,
            "Tasks": tasks,
        });
        (service.name.clone(), entry)
    });
    entries.collect()
}

/// The `Endpoint.VirtualIPs` of each service that has any.
pub(crate) type VirtualIps = BTreeMap<ServiceId, Vec<VirtualIp>>;

#[derive(Serialize)]
pub(crate) struct VirtualIp {
    #[serde(rename = "NetworkID")]
    network: String,
    #[serde(rename = "Addr")]
    address: String,
}

pub(crate) fn virtual_ips(networks: &[NetworkInfo]) -> VirtualIps {
    let mut all = VirtualIps::new();
    for network in networks {
        for (service, address) in &network.services {
            all.entry(*service).or_default().push(VirtualIp {
                network: network.id.to_string(),
                address: format!("{address}/{}", network.subnet.prefix),
            });
        }
    }
    all
}

/// The `NetworksAttachments` of each task that has any.
pub(crate) type Attachments = BTreeMap<TaskId, Vec<Attachment>>;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Attachment {
    network: JsonText,
    addresses: [String; 1],
}

pub(crate) fn attachments(networks: &[NetworkInfo]) -> Attachments {
    let mut all = Attachments::new();
    for network in networks {
        let text = JsonText::from(&attached_network(network));
        for (task, (_, address)) in &network.tasks {
            let addresses = [format!("{address}/{}", network.subnet.prefix)];
            all.entry(*task).or_default().push(Attachment { network: text.clone(), addresses });
        }
    }
    all
}

fn attached_network(network: &NetworkInfo) -> Value {
    let mut spec = json!({
        "Name": network.name,
        "Labels": network.spec["Labels"],
        "DriverConfiguration": { "Name": "overlay" },
        "Scope": "swarm",
    });
    if network.spec.fields().ingress {
        spec["Ingress"] = json!(true);
    }
    json!({
        "ID": network.id.to_string(),
        "Version": { "Index": network.version },
        "CreatedAt": rfc3339::from_wall(network.created),
        "UpdatedAt": rfc3339::from_wall(network.updated),
        "Spec": spec,
        "DriverState": { "Name": "overlay" },
        "IPAMOptions": {
            "Driver": { "Name": "default" },
            "Configs": [{ "Subnet": network.subnet.to_string() }],
        },
    })
}
