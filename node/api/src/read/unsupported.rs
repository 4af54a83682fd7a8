//! Rejects spec features that shoal does not support with a 501, instead of dropping them silently.
//!
//! A field that is stored but ignored would fail without anyone noticing. Each error contains "not supported" and
//! suggests an alternative.

use serde_json::Value;
use shoal_engine::predefined;

use crate::error::ApiError;

/// Rejects the first unsupported feature in a spec.
pub(crate) fn refuse(spec: &Value) -> Result<(), ApiError> {
    let template = &spec["TaskTemplate"];
    runtime(template)?;
    mounts(&template["ContainerSpec"]["Mounts"])
}

/// Rejects features that the process runtime lacks: cluster networks and ingress ports.
pub(crate) fn refuse_networks(spec: &Value) -> Result<(), ApiError> {
    networks(spec)?;
    ports(&spec["EndpointSpec"])
}

fn is_filled(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => map.values().any(|inner| !inner.is_null()),
        Value::String(text) => !text.is_empty(),
        Value::Bool(_) | Value::Number(_) => true,
    }
}

fn runtime(template: &Value) -> Result<(), ApiError> {
    let runtime = template["Runtime"].as_str().unwrap_or_default();
    if !matches!(runtime, "" | "container") || is_filled(&template["PluginSpec"]) {
        return Err(ApiError::unsupported(
            &format!("the task runtime '{}'", if runtime.is_empty() { "plugin" } else { runtime }),
            "install plugins on each host with docker plugin install",
        ));
    }
    if is_filled(&template["NetworkAttachmentSpec"]) {
        return Err(ApiError::unsupported(
            "a network attachment task",
            "run the container as a service",
        ));
    }
    Ok(())
}

/// Allows only the predefined networks, which exist on every host. A process can use no others.
fn networks(spec: &Value) -> Result<(), ApiError> {
    let lists = [&spec["Networks"], &spec["TaskTemplate"]["Networks"]];
    for network in lists.into_iter().filter_map(Value::as_array).flatten() {
        let target = network["Target"].as_str().unwrap_or_default();
        if predefined::resolve(target).is_none() {
            return Err(ApiError::unsupported(
                &format!("attaching a service to the network '{target}'"),
                "this node runs its services as plain processes, which share the host's network; remove the network, or run nodes with Docker",
            ));
        }
    }
    Ok(())
}

fn mounts(mounts: &Value) -> Result<(), ApiError> {
    for mount in mounts.as_array().into_iter().flatten() {
        // Swarm rejects it too.
        if mount["Type"] == "image" {
            return Err(ApiError::unsupported(
                "a mount of type image",
                "use bind, volume or tmpfs",
            ));
        }
    }
    Ok(())
}

fn ports(endpoint: &Value) -> Result<(), ApiError> {
    for port in endpoint["Ports"].as_array().into_iter().flatten() {
        if port["PublishMode"].as_str().unwrap_or("ingress") != "host" {
            let target = &port["TargetPort"];
            let published = port["PublishedPort"].as_u64().unwrap_or_default();
            return Err(ApiError::unsupported(
                "publishing a port in ingress mode",
                &format!(
                    "this node runs its services as plain processes, which have no routing mesh; publish the port on the hosts that run a replica: --publish mode=host,target={target},published={published}"
                ),
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn errors_name_the_unsupported_feature() {
        for (spec, word) in [
            (json!({"TaskTemplate": {"Runtime": "plugin"}}), "plugin"),
            (
                json!({"TaskTemplate": {"NetworkAttachmentSpec": {"ContainerID": "x"}}}),
                "attachment",
            ),
            (json!({"TaskTemplate": {"ContainerSpec": {"Mounts": [{"Type": "image"}]}}}), "image"),
        ] {
            let error = refuse(&spec).unwrap_err();
            assert_eq!(error.status, 501, "{spec}");
            assert!(error.message.contains("not supported"), "{}", error.message);
            assert!(error.message.contains(word), "{}", error.message);
        }
    }

    #[test]
    fn process_runtime_rejects_cluster_networks() {
        for (spec, word) in [
            (json!({"TaskTemplate": {"Networks": [{"Target": "x"}]}}), "network 'x'"),
            (json!({"Networks": [{"Target": "x"}]}), "network 'x'"),
            (json!({"EndpointSpec": {"Ports": [{"TargetPort": 80}]}}), "mode=host,target=80"),
        ] {
            let error = refuse_networks(&spec).unwrap_err();
            assert_eq!(error.status, 501, "{spec}");
            assert!(error.message.contains(word), "{}", error.message);
        }
        let host = json!({"Networks": [{"Target": "host"}]});
        assert_eq!(refuse_networks(&host), Ok(()));
    }

    #[test]
    fn empty_fields_are_accepted() {
        let spec = json!({
            "Mode": {"Replicated": {"Replicas": 1}},
            "Networks": [{"Target": "host"}],
            "TaskTemplate": {
                "Runtime": "container", "Networks": null,
                "ContainerSpec": {"Secrets": [], "Privileges": {"CredentialSpec": null, "SELinuxContext": null}},
            },
            "EndpointSpec": {"Mode": "vip", "Ports": [{"PublishMode": "host", "TargetPort": 80}]},
        });
        assert_eq!(refuse(&spec), Ok(()));
    }
}
