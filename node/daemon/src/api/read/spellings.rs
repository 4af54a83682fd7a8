//! What Swarm understands though its API does not name it: put into the spelling that the API names, which members of every
//! version can read.

use serde_json::{Value, json};

/// The fields of a port that are one of a few words. For any other word Swarm takes the first.
const PORT_WORDS: [(&str, &[&str]); 2] =
    [("Protocol", &["tcp", "udp", "sctp"]), ("PublishMode", &["ingress", "host"])];

/// The lists of files, with the folder that a relative target lies in. Swarm mounts them in this order.
pub(super) const FILES: [(&str, &str); 2] = [("Secrets", "/run/secrets"), ("Configs", "/")];
/// An engine waits without end for a negative grace period. Here every wait has one.
const DAY_NANOS: i64 = 24 * 3_600 * 1_000_000_000;

/// Respells a service's spec, and says where that makes a difference. What has the wrong type is left alone.
pub(super) fn respell(spec: &mut Value) -> Vec<String> {
    let mut said = Vec::new();
    for port in list(spec, "/EndpointSpec/Ports") {
        let what = format!("port {}", port["TargetPort"]);
        for (field, words) in PORT_WORDS {
            said.extend(port.get_mut(field).and_then(|word| one_of(word, words, &what)));
        }
    }
    if let Some(container) = spec.pointer_mut("/TaskTemplate/ContainerSpec") {
        said.extend(of_container(container));
    }
    if let Some(rollback) = spec.get_mut("RollbackConfig") {
        said.extend(of_rollback(rollback));
    }
    said
}

fn of_container(container: &mut Value) -> Vec<String> {
    let mut said = Vec::new();
    let isolations = ["default", "process", "hyperv"];
    said.extend(container.get_mut("Isolation").and_then(|it| one_of(it, &isolations, "isolation")));
    if let Some(period) = container.get_mut("StopGracePeriod").filter(|period| is_negative(period))
    {
        *period = json!(DAY_NANOS);
        said.push("a negative grace period for stopping is taken as 24 hours".to_owned());
    }
    for mount in list(container, "/Mounts").iter_mut().filter(|mount| mount.is_object()) {
        if mount["Type"].is_null() || mount["Type"] == "" {
            mount["Type"] = json!("bind");
        }
        for field in ["/Type", "/BindOptions/Propagation"] {
            if let Some(Value::String(word)) = mount.pointer_mut(field) {
                word.make_ascii_lowercase();
            }
        }
    }
    for (kind, folder) in FILES {
        let references = list(container, &format!("/{kind}")).iter_mut();
        for file in references.filter_map(|reference| reference.get_mut("File")) {
            said.extend(of_file(file, folder));
        }
    }
    said
}

fn of_file(file: &mut Value, folder: &str) -> Vec<String> {
    if let Some(Value::String(target)) = file.get_mut("Name")
        && (target.split('/').any(|part| part == "..") || matches!(target.as_str(), "." | "./"))
    {
        *target = resolved(folder, target);
    }
    if let Some(mode) = file.get_mut("Mode")
        && let Some(bits @ 0o10000..) = mode.as_u64()
    {
        *mode = json!(bits & 0o777);
    }
    let mut said = Vec::new();
    for field in ["UID", "GID"] {
        if file[field].as_str().is_some_and(|id| !id.is_empty() && id.parse::<u32>().is_err()) {
            let id = std::mem::replace(&mut file[field], json!("0"));
            said.push(format!(
                "file {}: the {field} {id} is no number from 0 on, and is taken as 0",
                file["Name"]
            ));
        }
    }
    said
}

/// Swarm checks how a service is updated, and not how it is rolled back.
fn of_rollback(config: &mut Value) -> Vec<String> {
    let mut said = Vec::new();
    if config["FailureAction"] == "rollback" {
        config["FailureAction"] = json!("pause");
        said.push("a rollback that fails cannot be rolled back: it pauses".to_owned());
    }
    for field in ["Delay", "Monitor"] {
        if is_negative(&config[field]) {
            config[field] = json!(0);
            said.push(format!("a negative {field} of a rollback is taken as none"));
        }
    }
    if let Some(ratio) = config["MaxFailureRatio"].as_f64().filter(|it| !(0.0..=1.0).contains(it)) {
        let nearest = u8::from(ratio > 1.0);
        config["MaxFailureRatio"] = json!(nearest);
        said.push(format!("the MaxFailureRatio {ratio} of a rollback is taken as {nearest}"));
    }
    said
}

fn is_negative(number: &Value) -> bool {
    number.as_i64().is_some_and(i64::is_negative)
}

/// Makes a word one of these, whatever its case. Any other becomes the first, with a warning.
fn one_of(word: &mut Value, words: &[&str], what: &str) -> Option<String> {
    let given = word.as_str()?.to_owned();
    let known = given.is_empty() || words.iter().any(|known| known.eq_ignore_ascii_case(&given));
    *word = json!(if known { given.to_lowercase() } else { words[0].to_owned() });
    let (given, all) = (given.escape_debug(), words.join(", "));
    (!known).then(|| format!("{what}: '{given}' is not one of {all}, and is taken as {}", words[0]))
}

fn list<'a>(spec: &'a mut Value, pointer: &str) -> &'a mut [Value] {
    spec.pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .map(Vec::as_mut_slice)
        .unwrap_or_default()
}

/// The absolute path in the container. Above its root is its root.
pub(super) fn resolved(folder: &str, target: &str) -> String {
    let folder = if target.starts_with('/') { "" } else { folder };
    let mut parts = Vec::new();
    for part in folder.split('/').chain(target.split('/')) {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop(),
            name => parts.push(name),
        }
    }
    format!("/{}", parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_swarm_understands_is_respelt_once() {
        let spec = |protocol, mode, mount, targets: [&str; 3], bits| {
            let files = targets.map(|name| json!({ "File": { "Name": name, "Mode": bits } }));
            json!({
                "EndpointSpec": { "Ports": [{ "TargetPort": 53, "Protocol": protocol, "PublishMode": mode }, 7] },
                "TaskTemplate": { "ContainerSpec": { "Mounts": [{ "Type": mount }], "Secrets": files } },
            })
        };
        let mut odd = spec("UDP", "overlay", "Bind", ["../a", "/x/../../../b", "c..d"], 0o100_440);
        let said = "port 53: 'overlay' is not one of ingress, host, and is taken as ingress";
        for said in [&[said][..], &[]] {
            assert_eq!(respell(&mut odd), said);
            assert_eq!(odd, spec("udp", "ingress", "bind", ["/run/a", "/b", "c..d"], 0o440));
        }
    }

    #[test]
    fn what_swarm_does_not_check_becomes_the_nearest_that_works() {
        let spec = |container, rollback| json!({ "TaskTemplate": { "ContainerSpec": container }, "RollbackConfig": rollback });
        let container = |isolation, grace, mount, owner| {
            json!({
                "Isolation": isolation, "StopGracePeriod": grace, "Mounts": [{ "Type": mount }],
                "Configs": [{ "File": { "Name": "a", "UID": owner, "GID": "33" } }],
            })
        };
        let rollback = |action, delay, ratio| json!({ "FailureAction": action, "Delay": delay, "MaxFailureRatio": ratio });
        let mut odd = spec(container("none", -1, "", "www-data"), rollback("rollback", -5, 20));
        assert_eq!(respell(&mut odd).len(), 6);
        assert_eq!(
            odd,
            spec(container("default", DAY_NANOS, "bind", "0"), rollback("pause", 0, 1))
        );
        for mut garbage in [
            spec(json!(1), json!([])),
            spec(json!({ "Mounts": [1], "Configs": [{ "File": 1 }] }), json!("x")),
        ] {
            assert!(respell(&mut garbage).is_empty());
        }
    }
}
