//! Rejects spec features that shoal does not support with a 501, instead of dropping them silently.
//!
//! A field that is stored but ignored would fail without anyone noticing. Each error contains "not supported" and
//! suggests an alternative.

use shoal_engine::predefined;
use shoal_model::spec::schema::{Port, SubmittedSpec, TaskTemplate};

use crate::error::ApiError;

/// Rejects the first unsupported feature in a spec.
pub(crate) fn refuse(template: &TaskTemplate) -> Result<(), ApiError> {
    let runtime = template.runtime.as_str();
    if !matches!(runtime, "" | "container") || template.plugin_spec.values().any(Option::is_some) {
        return Err(ApiError::unsupported(
            &format!("the task runtime '{}'", if runtime.is_empty() { "plugin" } else { runtime }),
            "install plugins on each host with docker plugin install",
        ));
    }
    if template.network_attachment_spec.values().any(Option::is_some) {
        return Err(ApiError::unsupported(
            "a network attachment task",
            "run the container as a service",
        ));
    }
    // Swarm rejects it too.
    if template.container().mounts.iter().any(|mount| mount.kind == "image") {
        return Err(ApiError::unsupported("a mount of type image", "use bind, volume or tmpfs"));
    }
    Ok(())
}

/// Rejects features that the process runtime lacks: ingress ports, and networks other than the predefined ones.
pub(crate) fn refuse_networks(spec: &SubmittedSpec) -> Result<(), ApiError> {
    for target in spec.all_networks().map(|network| &network.target) {
        if predefined::resolve(target).is_none() {
            return Err(ApiError::unsupported(
                &format!("attaching a service to the network '{target}'"),
                "this node runs its services as plain processes, which share the host's network; remove the network, or run nodes with Docker",
            ));
        }
    }
    for Port { publish_mode, target_port, published_port, .. } in spec.all_ports() {
        if publish_mode != "host" {
            return Err(ApiError::unsupported(
                "publishing a port in ingress mode",
                &format!(
                    "this node runs its services as plain processes, which have no routing mesh; publish the port on the hosts that run a replica: --publish mode=host,target={target_port},published={published_port}"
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
            let error = refuse(&SubmittedSpec::of(&spec).task_template).unwrap_err();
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
            let error = refuse_networks(&SubmittedSpec::of(&spec)).unwrap_err();
            assert_eq!(error.status, 501, "{spec}");
            assert!(error.message.contains(word), "{}", error.message);
        }
        let host = json!({"Networks": [{"Target": "host"}]});
        assert_eq!(refuse_networks(&SubmittedSpec::of(&host)), Ok(()));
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
        assert_eq!(refuse(&SubmittedSpec::of(&spec).task_template), Ok(()));
    }
}
