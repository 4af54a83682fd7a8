//! A network of the cluster as Docker's API shows it, and what services and tasks show of theirs.

use node::io::answers::{ServiceInfo, TaskInfo};
use node::network::kernel::wireguard::Way;
use node::query::networks::NetworkInfo;
use serde_json::{Map, Value, json};

use crate::api::show::rfc3339;

/// The option that tells how packets travel between the hosts.
const WAY_OPTION: &str = "shoal.network.way";

fn way(view: &NetworkInfo) -> &'static str {
    match view.way {
        Way::Plain => "vxlan",
        Way::Quic => "vxlan over tun and quic",
        Way::Wireguard => "vxlan over wireguard",
        Way::Both => "vxlan over wireguard, to some hosts over tun and quic",
    }
}

/// Swarm's option for the number that a network's packets have.
pub(crate) const NUMBER: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// Echoed as asked for, also what has no effect: clients compare it with what they want, and would make the network anew
/// each time.
fn address_config(view: &NetworkInfo) -> Vec<Value> {
    let subnet = view.subnet.to_string();
    let asked = view.spec["IPAM"]["Config"].as_array().cloned().unwrap_or_default();
    let mut configs: Vec<Value> = asked.into_iter().filter(Value::is_object).collect();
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
    if view.is_apart() { view.spec["Driver"].as_str().unwrap_or_default() } else { "overlay" }
}

pub(crate) fn network(view: &NetworkInfo) -> Value {
    let spec = &view.spec;
    let mut options = spec["Options"].as_object().cloned().unwrap_or_default();
    if view.is_apart() {
        return shown(view, &spec["IPAM"]["Config"], options);
    }
    // As with addresses: one that somebody asked for is shown, whatever packets have.
    options.entry(NUMBER).or_insert_with(|| json!(view.vni.to_string()));
    if view.encrypted {
        // Also where nobody asked for it: as what was asked for is shown.
        options.entry("encrypted").or_insert_with(|| json!(""));
    }
    options.insert(WAY_OPTION.to_owned(), json!(way(view)));
    shown(view, &json!(address_config(view)), options)
}

fn shown(view: &NetworkInfo, config: &Value, options: Map<String, Value>) -> Value {
    let spec = &view.spec;
    let flag = |name: &str| spec[name].as_bool().unwrap_or(false);
    json!({
        "Name": view.name,
        "Id": view.id.to_string(),
        "Created": rfc3339::from_wall(view.created),
        "Scope": "swarm",
        "Driver": driver(view),
        "EnableIPv4": true,
        "EnableIPv6": flag("EnableIPv6"),
        "IPAM": { "Driver": "default", "Options": null, "Config": config },
        "Internal": flag("Internal"),
        "Attachable": flag("Attachable"),
        "Ingress": flag("Ingress"),
        "ConfigFrom": { "Network": spec["ConfigFrom"]["Network"].as_str().unwrap_or_default() },
        "ConfigOnly": false,
        "Containers": null,
        "Options": options,
        // As a Swarm shows it: none is null.
        "Labels": spec["Labels"].as_object().filter(|labels| !labels.is_empty()),
    })
}

/// `verbose=true`: who is on it.
pub(crate) fn services(
    view: &NetworkInfo,
    services: &[ServiceInfo],
    tasks: &[TaskInfo],
) -> Map<String, Value> {
    let on = services.iter().filter(|service| {
        let own = tasks.iter().filter(|task| task.service == service.id);
        view.services.contains_key(&service.id)
            || own.into_iter().any(|task| view.tasks.contains_key(&task.id()))
    });
    let shown = on.map(|service| {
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
        let shown = json!({
            "VIP": address.map(ToString::to_string).unwrap_or_default(),
            "Ports": [],
            "LocalLBIndex": 0,
            "Tasks": tasks,
        });
        (service.name.clone(), shown)
    });
    shown.collect()
}

/// A service's `Endpoint.VirtualIPs`.
pub(crate) fn virtual_addresses(view: &ServiceInfo, networks: &[NetworkInfo]) -> Vec<Value> {
    let own = networks.iter().filter_map(|network| {
        let address = network.services.get(&view.id)?;
        let addr = format!("{address}/{}", network.subnet.prefix);
        Some(json!({ "NetworkID": network.id.to_string(), "Addr": addr }))
    });
    own.collect()
}

/// A task's `NetworksAttachments`.
pub(crate) fn attachments(view: &TaskInfo, networks: &[NetworkInfo]) -> Vec<Value> {
    let own = networks.iter().filter_map(|network| {
        let (_, address) = network.tasks.get(&view.id())?;
        let mut spec = json!({
            "Name": network.name,
            "Labels": network.spec["Labels"],
            "DriverConfiguration": { "Name": "overlay" },
            "Scope": "swarm",
        });
        if network.spec["Ingress"] == true {
            spec["Ingress"] = json!(true);
        }
        Some(json!({
            "Network": {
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
            },
            "Addresses": [format!("{address}/{}", network.subnet.prefix)],
        }))
    });
    own.collect()
}
