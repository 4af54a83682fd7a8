//! What Swarm takes and what has no effect here: it is taken as well, and said among the warnings. So is what no engine can
//! start, which Swarm leaves to the tasks to say.
//!
//! Only what is harmless to do without. What somebody relies on is refused instead (`unsupported`).

use serde_json::Value;

use crate::api::show::network_json::NUMBER;
use crate::runtime::spec::Template;

/// Of a service's spec, as it is stored.
pub(crate) fn of_service(spec: &Value) -> Vec<String> {
    let mut said = Vec::new();
    let lists = [&spec["Networks"], &spec["TaskTemplate"]["Networks"]];
    let mut networks = lists.into_iter().filter_map(Value::as_array).flatten();
    if networks.any(|network| is_given(&network["DriverOpts"])) {
        said.push(
            "options for the service's place on a network (driver-opt) have no effect".to_owned(),
        );
    }
    let test = spec["TaskTemplate"]["ContainerSpec"]["Healthcheck"]["Test"].as_array();
    if test.is_some_and(|test| test.len() > 2 && test[0] == "CMD-SHELL") {
        said.push("the health check runs only the first text after CMD-SHELL, and the others have no effect: write one line, or CMD".to_owned());
    }
    said.extend(
        cannot_start(&spec["TaskTemplate"])
            .into_iter()
            .map(|why| format!("no task can start: {why}")),
    );
    said
}

fn cannot_start(task: &Value) -> Vec<String> {
    let container = &task["ContainerSpec"];
    let mounts = container["Mounts"].as_array().into_iter().flatten();
    let mut whys: Vec<String> = mounts.filter_map(cannot_mount).collect();
    let credentials = container["Privileges"]["CredentialSpec"].as_object();
    if credentials.is_some_and(|spec| spec.values().any(is_given)) {
        whys.push("a credential spec is for Windows hosts".to_owned());
    }
    if let Some(isolation @ ("process" | "hyperv")) = container["Isolation"].as_str() {
        whys.push(format!("the isolation '{isolation}' is for Windows hosts"));
    }
    let mut generic =
        task["Resources"]["Reservations"]["GenericResources"].as_array().into_iter().flatten();
    if generic.any(|one| is_given(&one["NamedResourceSpec"])) {
        whys.push(
            "a generic resource is reserved by number, as in gpu=1, and not by name".to_owned(),
        );
    }
    let variables = container["Env"].as_array().into_iter().flatten();
    if variables.filter_map(Value::as_str).any(|entry| entry.contains('\0')) {
        whys.push("an environment variable has a zero byte in it".to_owned());
    }
    if whys.is_empty() {
        // Whatever else a runtime would say to each task.
        whys.extend(Template::parse(task).err().map(|bad| bad.to_string()));
    }
    whys
}

fn cannot_mount(mount: &Value) -> Option<String> {
    let text = |field: &str| mount[field].as_str().unwrap_or_default();
    let (kind, source, target) = (text("Type"), text("Source"), text("Target"));
    // A template such as {{.Node.Hostname}} is expanded where the container starts.
    let relative = |path: &str| !path.starts_with(['/', '{']);
    let why = match kind {
        "npipe" => "is for Windows hosts".to_owned(),
        "cluster" => "needs a CSI plugin; a volume with the label shoal.copies=1 follows its replica without one".to_owned(),
        "bind" if relative(source) => {
            format!("needs an absolute path as its source, not '{source}'")
        }
        "tmpfs" if !source.is_empty() => "cannot have a source".to_owned(),
        _ if relative(target) => "needs an absolute path as its target".to_owned(),
        _ => return None,
    };
    Some(format!("the {kind} mount at {target} {why}"))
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
        let on = |options| json!([{"Target": "host", "DriverOpts": options}]);
        let plain = json!({"TaskTemplate": {"Networks": on(json!({})), "ContainerSpec": {}}});
        assert_eq!(of_service(&plain), Vec::<String>::new());
        let bind = |source: &str| json!({"Type": "bind", "Source": source, "Target": "/x"});
        let container = json!({
            "Mounts": [bind("/a"), bind("{{.Node.Hostname}}"), bind("a")],
            "Healthcheck": {"Test": ["CMD-SHELL", "pg_isready", "-U", "shop"]},
        });
        let odd = json!({"TaskTemplate": {"Networks": on(json!({"a": "b"})), "ContainerSpec": container}});
        let said = of_service(&odd);
        assert!(said.len() == 3 && said[2].ends_with("not 'a'"), "{said:?}");
        let plain = json!({"IPAM": {"Driver": "default", "Options": null, "Config": [{"Subnet": "10.4.0.0/16", "Gateway": ""}]}});
        assert_eq!(of_network(&plain), Vec::<String>::new());
        let odd = json!({"EnableIPv6": true, "Options": {NUMBER: "257"}, "IPAM": {"Options": {"a": "b"}, "Config": [
            {"Subnet": "10.4.0.0/16", "Gateway": "10.4.0.1", "IPRange": "10.4.1.0/24"}, {"Subnet": "fd00::/64"},
        ]}});
        assert_eq!(of_network(&odd).len(), 6);
    }

    #[test]
    fn what_swarm_leaves_to_its_tasks_to_refuse_is_said_at_once() {
        for (container, words) in [
            (
                json!({"Mounts": [{"Type": "tmpfs", "Source": "a", "Target": "/a"}]}),
                "cannot have a source",
            ),
            (json!({"Mounts": [{"Type": "volume", "Target": "a"}]}), "as its target"),
            (json!({"Mounts": [{"Type": "cluster", "Target": "/a"}]}), "CSI"),
            (json!({"Mounts": [{"Type": "npipe", "Target": "a"}]}), "Windows"),
            (json!({"Isolation": "hyperv"}), "hyperv"),
            (json!({"Mounts": [{"Type": "volume"}]}), "as its target"),
            (json!({"Env": ["A=\0"]}), "zero byte"),
            (json!({"Healthcheck": {"Test": ["curl", "localhost"]}}), "Healthcheck.Test"),
            (json!({"Privileges": {"CredentialSpec": {"File": "x"}}}), "credential"),
        ] {
            let said = of_service(&json!({"TaskTemplate": {"ContainerSpec": container}}));
            assert!(said.len() == 1 && said[0].contains(words), "{said:?}");
        }
    }
}
