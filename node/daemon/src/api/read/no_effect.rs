//! What Swarm takes and what has no effect here: it is taken as well, and said among the warnings. So is what no engine can
//! start, which Swarm leaves to the tasks to say.
//!
//! Only what is harmless to do without. What somebody relies on is refused instead (`unsupported`).

use serde_json::Value;

use crate::api::show::network_json::NUMBER;

/// Of a service's spec, as the client sent it.
pub(crate) fn of_service(spec: &Value) -> Vec<String> {
    let mut said = Vec::new();
    let lists = [&spec["Networks"], &spec["TaskTemplate"]["Networks"]];
    let mut networks = lists.into_iter().filter_map(Value::as_array).flatten();
    if networks.any(|network| is_given(&network["DriverOpts"])) {
        said.push(
            "options for the service's place on a network (driver-opt) have no effect".to_owned(),
        );
    }
    if spec["RollbackConfig"]["FailureAction"] == "rollback" {
        said.push("a rollback that fails cannot be rolled back: it pauses".to_owned());
    }
    let mounts = spec["TaskTemplate"]["ContainerSpec"]["Mounts"].as_array();
    for mount in mounts.into_iter().flatten().filter(|mount| mount["Type"] == "bind") {
        let source = mount["Source"].as_str().unwrap_or_default();
        // A template such as {{.Node.Hostname}} is expanded where the container starts.
        if !source.starts_with(['/', '{']) {
            let target = mount["Target"].as_str().unwrap_or_default();
            said.push(format!(
                "no task can start: the bind mount at {target} needs an absolute path as its source, not '{source}'"
            ));
        }
    }
    said
}

/// Of a network's spec.
pub(crate) fn of_network(spec: &Value) -> Vec<String> {
    let mut said = Vec::new();
    let configs = spec["IPAM"]["Config"].as_array().map(Vec::as_slice).unwrap_or_default();
    let any = |field: &str| configs.iter().any(|config| is_given(&config[field]));
    if any("Gateway") {
        said.push("each host goes on to use an address of its own as the gateway".to_owned());
    }
    if any("IPRange") || any("AuxiliaryAddresses") || any("AuxAddress") {
        said.push(
            "each host takes a block of the subnet by itself, whatever range and addresses are named"
                .to_owned(),
        );
    }
    if spec["EnableIPv6"] == true {
        said.push("containers get IPv4 addresses only".to_owned());
    }
    if configs.iter().filter(|config| is_given(&config["Subnet"])).count() > 1 {
        said.push("of several subnets the first one of IPv4 is used".to_owned());
    }
    if is_given(&spec["Options"][NUMBER]) {
        said.push("the cluster chooses by itself which number a network's packets have".to_owned());
    }
    if is_given(&spec["IPAM"]["Options"]) {
        said.push("options of the address driver have no effect".to_owned());
    }
    said
}

fn is_given(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Object(map) => !map.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Bool(_) | Value::Number(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_has_no_effect_is_said_and_the_rest_is_not() {
        let plain = json!({"Networks": [{"Target": "x", "DriverOpts": {}}], "RollbackConfig": {"FailureAction": "pause"}});
        assert_eq!(of_service(&plain), Vec::<String>::new());
        let bind = |source: &str| json!({"Type": "bind", "Source": source, "Target": "/x"});
        let mounts = json!({"Mounts": [bind("/a"), bind("{{.Node.Hostname}}"), bind("a")]});
        let odd = json!({
            "TaskTemplate": {"Networks": [{"Target": "x", "DriverOpts": {"a": "b"}}], "ContainerSpec": mounts},
            "RollbackConfig": {"FailureAction": "rollback"},
        });
        let said = of_service(&odd);
        assert!(said.len() == 3 && said[2].ends_with("not 'a'"), "{said:?}");
        let plain = json!({"IPAM": {"Driver": "default", "Options": null, "Config": [{"Subnet": "10.4.0.0/16", "Gateway": ""}]}});
        assert_eq!(of_network(&plain), Vec::<String>::new());
        let odd = json!({"EnableIPv6": true, "Options": {NUMBER: "257"}, "IPAM": {"Options": {"a": "b"}, "Config": [
            {"Subnet": "10.4.0.0/16", "Gateway": "10.4.0.1", "IPRange": "10.4.1.0/24"}, {"Subnet": "fd00::/64"},
        ]}});
        assert_eq!(of_network(&odd).len(), 6);
    }
}
