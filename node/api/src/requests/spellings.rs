//! Converts undocumented values that Swarm accepts to their documented form, which members of every version can read.

use serde_json::{Value, json};

/// The enumerated fields of a port. Swarm treats an unknown value as the first one.
const PORT_ENUMS: [(&str, &[&str]); 2] =
    [("Protocol", &["tcp", "udp", "sctp"]), ("PublishMode", &["ingress", "host"])];

/// The lists of file references, with the base directory for relative targets. Swarm mounts them in this order.
pub(super) const FILES: [(&str, &str); 2] = [("Secrets", "/run/secrets"), ("Configs", "/")];
/// Replaces a negative grace period, for which an engine waits forever. In shoal every wait is bounded.
const DAY_NANOS: i64 = 24 * 3_600 * 1_000_000_000;

/// Canonicalizes the values in a service spec, with a warning wherever the meaning changes. Values of the wrong type
/// are left alone.
pub(super) fn canonicalize_values(spec: &mut Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for port in list(spec, "/EndpointSpec/Ports") {
        let subject = format!("port {}", port["TargetPort"]);
        for (field, allowed) in PORT_ENUMS {
            warnings.extend(port.get_mut(field).and_then(|word| one_of(word, allowed, &subject)));
        }
    }
    if let Some(container) = spec.pointer_mut("/TaskTemplate/ContainerSpec") {
        warnings.extend(fix_container(container));
    }
    if let Some(rollback) = spec.get_mut("RollbackConfig") {
        warnings.extend(fix_rollback(rollback));
    }
    warnings
}

fn fix_container(container: &mut Value) -> Vec<String> {
    let mut warnings = Vec::new();
    let isolations = ["default", "process", "hyperv"];
    warnings.extend(
        container.get_mut("Isolation").and_then(|word| one_of(word, &isolations, "isolation")),
    );
    if let Some(period) = container.get_mut("StopGracePeriod").filter(|period| is_negative(period))
    {
        *period = json!(DAY_NANOS);
        warnings.push("a negative stop grace period is treated as 24 hours".to_owned());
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
    for (kind, dir) in FILES {
        let references = list(container, &format!("/{kind}")).iter_mut();
        for file in references.filter_map(|reference| reference.get_mut("File")) {
            warnings.extend(fix_file(file, dir));
        }
    }
    warnings
}

fn fix_file(file: &mut Value, dir: &str) -> Vec<String> {
    if let Some(Value::String(target)) = file.get_mut("Name")
        && (target.split('/').any(|part| part == "..") || matches!(target.as_str(), "." | "./"))
    {
        *target = resolve_path(dir, target);
    }
    if let Some(mode) = file.get_mut("Mode")
        && let Some(bits @ 0o10000..) = mode.as_u64()
    {
        *mode = json!(bits & 0o777);
    }
    let mut warnings = Vec::new();
    for field in ["UID", "GID"] {
        if file[field].as_str().is_some_and(|id| !id.is_empty() && id.parse::<u32>().is_err()) {
            let id = std::mem::replace(&mut file[field], json!("0"));
            warnings.push(format!(
                "file {}: the {field} {id} is not a non-negative number and is treated as 0",
                file["Name"]
            ));
        }
    }
    warnings
}

/// Corrects a rollback config. Swarm validates the update config, but not this one.
fn fix_rollback(config: &mut Value) -> Vec<String> {
    let mut warnings = Vec::new();
    if config["FailureAction"] == "rollback" {
        config["FailureAction"] = json!("pause");
        warnings.push(
            "a failed rollback cannot be rolled back: its failure action is treated as pause"
                .to_owned(),
        );
    }
    for field in ["Delay", "Monitor"] {
        if is_negative(&config[field]) {
            config[field] = json!(0);
            warnings.push(format!("a negative rollback {field} is treated as 0"));
        }
    }
    if let Some(ratio) =
        config["MaxFailureRatio"].as_f64().filter(|ratio| !(0.0..=1.0).contains(ratio))
    {
        let nearest = u8::from(ratio > 1.0);
        config["MaxFailureRatio"] = json!(nearest);
        warnings.push(format!("the rollback MaxFailureRatio {ratio} is treated as {nearest}"));
    }
    warnings
}

fn is_negative(number: &Value) -> bool {
    number.as_i64().is_some_and(i64::is_negative)
}

/// Matches a value case-insensitively against the allowed ones. An unknown value becomes the first, with a warning.
fn one_of(word: &mut Value, allowed: &[&str], subject: &str) -> Option<String> {
    let given = word.as_str()?.to_owned();
    let known = given.is_empty() || allowed.iter().any(|known| known.eq_ignore_ascii_case(&given));
    *word = json!(if known { given.to_lowercase() } else { allowed[0].to_owned() });
    let (given, all) = (given.escape_debug(), allowed.join(", "));
    (!known).then(|| {
        format!("{subject}: '{given}' is not one of {all}, and is treated as {}", allowed[0])
    })
}

pub(super) fn list<'a>(spec: &'a mut Value, pointer: &str) -> &'a mut [Value] {
    spec.pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .map(Vec::as_mut_slice)
        .unwrap_or_default()
}

/// Resolves a target to an absolute path in the container. `..` cannot escape the root.
pub(super) fn resolve_path(dir: &str, target: &str) -> String {
    let dir = if target.starts_with('/') { "" } else { dir };
    let mut parts = Vec::new();
    for part in dir.split('/').chain(target.split('/')) {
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
    fn undocumented_values_are_canonicalized_once() {
        let spec = |protocol, mode, mount, targets: [&str; 3], bits| {
            let files = targets.map(|name| json!({ "File": { "Name": name, "Mode": bits } }));
            json!({
                "EndpointSpec": { "Ports": [{ "TargetPort": 53, "Protocol": protocol, "PublishMode": mode }, 7] },
                "TaskTemplate": { "ContainerSpec": { "Mounts": [{ "Type": mount }], "Secrets": files } },
            })
        };
        let mut odd = spec("UDP", "overlay", "Bind", ["../a", "/x/../../../b", "c..d"], 0o100_440);
        let warning = "port 53: 'overlay' is not one of ingress, host, and is treated as ingress";
        for expected in [&[warning][..], &[]] {
            assert_eq!(canonicalize_values(&mut odd), expected);
            assert_eq!(odd, spec("udp", "ingress", "bind", ["/run/a", "/b", "c..d"], 0o440));
        }
    }

    #[test]
    fn unchecked_values_become_the_nearest_valid_value() {
        let spec = |container, rollback| json!({ "TaskTemplate": { "ContainerSpec": container }, "RollbackConfig": rollback });
        let container = |isolation, grace, mount, owner| {
            json!({
                "Isolation": isolation, "StopGracePeriod": grace, "Mounts": [{ "Type": mount }],
                "Configs": [{ "File": { "Name": "a", "UID": owner, "GID": "33" } }],
            })
        };
        let rollback = |action, delay, ratio| json!({ "FailureAction": action, "Delay": delay, "MaxFailureRatio": ratio });
        let mut odd = spec(container("none", -1, "", "www-data"), rollback("rollback", -5, 20));
        assert_eq!(canonicalize_values(&mut odd).len(), 6);
        assert_eq!(
            odd,
            spec(container("default", DAY_NANOS, "bind", "0"), rollback("pause", 0, 1))
        );
        for mut garbage in [
            spec(json!(1), json!([])),
            spec(json!({ "Mounts": [1], "Configs": [{ "File": 1 }] }), json!("x")),
        ] {
            assert!(canonicalize_values(&mut garbage).is_empty());
        }
    }
}
