//! What Swarm understands though its API does not name it: put into the spelling that the API names, which members of every
//! version can read.

use serde_json::{Value, json};

/// The fields of a port that are one of a few words. For any other word Swarm takes the first.
const PORT_WORDS: [(&str, &[&str]); 2] =
    [("Protocol", &["tcp", "udp", "sctp"]), ("PublishMode", &["ingress", "host"])];

/// Respells a service's spec. What has the wrong type is left alone.
pub(super) fn respell(spec: &mut Value) {
    for port in list(spec, "/EndpointSpec/Ports") {
        for (field, words) in PORT_WORDS {
            if let Some(Value::String(word)) = port.get_mut(field) {
                *word = if is_one_of(word, words) { word.to_lowercase() } else { words[0].into() };
            }
        }
    }
    for mount in list(spec, "/TaskTemplate/ContainerSpec/Mounts") {
        for field in ["/Type", "/BindOptions/Propagation"] {
            if let Some(Value::String(word)) = mount.pointer_mut(field) {
                word.make_ascii_lowercase();
            }
        }
    }
    for (kind, folder) in [("Secrets", "/run/secrets"), ("Configs", "/")] {
        for reference in list(spec, &format!("/TaskTemplate/ContainerSpec/{kind}")) {
            if let Some(Value::String(target)) = reference.pointer_mut("/File/Name")
                && target.split('/').any(|part| part == "..")
            {
                *target = resolved(folder, target);
            }
            if let Some(mode) = reference.pointer_mut("/File/Mode")
                && let Some(bits @ 0o10000..) = mode.as_u64()
            {
                *mode = json!(bits & 0o777);
            }
        }
    }
}

/// Warnings for words of ports that [`respell`] replaces with others.
pub(super) fn unknown_words(spec: &Value) -> Vec<String> {
    let mut said = Vec::new();
    for port in spec["EndpointSpec"]["Ports"].as_array().into_iter().flatten() {
        for (field, words) in PORT_WORDS {
            if let Some(word) = port[field].as_str().filter(|word| !is_one_of(word, words)) {
                said.push(format!(
                    "port {}: '{}' is not one of {}, and is taken as {}",
                    port["TargetPort"],
                    word.escape_debug(),
                    words.join(", "),
                    words[0]
                ));
            }
        }
    }
    said
}

fn is_one_of(word: &str, words: &[&str]) -> bool {
    word.is_empty() || words.iter().any(|known| known.eq_ignore_ascii_case(word))
}

fn list<'a>(spec: &'a mut Value, pointer: &str) -> &'a mut [Value] {
    spec.pointer_mut(pointer)
        .and_then(Value::as_array_mut)
        .map(Vec::as_mut_slice)
        .unwrap_or_default()
}

/// The absolute path in the container. Above its root is its root.
fn resolved(folder: &str, target: &str) -> String {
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
        assert_eq!(unknown_words(&odd), [said]);
        for _ in 0..2 {
            respell(&mut odd);
            assert_eq!(odd, spec("udp", "ingress", "bind", ["/run/a", "/b", "c..d"], 0o440));
        }
    }
}
