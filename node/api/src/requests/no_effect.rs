//! Warnings for options that Swarm accepts but that have no effect in shoal, and for specs that no engine can start,
//! which Swarm reports only through failing tasks.
//!
//! This covers only options that are harmless to ignore. Options that a user may depend on are rejected in
//! `unsupported`.

use shoal_model::spec::objects::{IpamConfig, NetworkSpec};
use shoal_model::spec::schema::{Mount, SubmittedSpec, TaskTemplate};
use shoal_runtime::spec::Template;

use crate::responses::network_json::VXLAN_ID_OPTION;

/// Returns the warnings for a stored service spec.
pub(crate) fn of_service(spec: &SubmittedSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    if spec.all_networks().any(|network| !network.driver_opts.is_empty()) {
        warnings.push("network attachment options (driver-opt) have no effect".to_owned());
    }
    let check = spec.container().healthcheck.as_ref();
    if check.is_some_and(|check| check.test.len() > 2 && check.test[0] == "CMD-SHELL") {
        warnings.push("the health check runs only the first string after CMD-SHELL, and the others have no effect: use a single string, or CMD".to_owned());
    }
    let errors = start_errors(&spec.task_template);
    warnings.extend(errors.iter().map(|reason| format!("no task can start: {reason}")));
    warnings
}

fn start_errors(task: &TaskTemplate) -> Vec<String> {
    let container = task.container();
    let mut reasons: Vec<String> = container.mounts.iter().filter_map(mount_error).collect();
    if container.privileges.credential_spec != Default::default() {
        reasons.push("a credential spec requires a Windows host".to_owned());
    }
    if let isolation @ ("process" | "hyperv") = container.isolation.as_str() {
        reasons.push(format!("the isolation '{isolation}' requires a Windows host"));
    }
    let mut generic = task.resources.reservations.generic_resources.iter();
    if generic.any(|resource| resource.named_resource_spec.is_some()) {
        reasons.push(
            "a generic resource must be reserved by count, as in gpu=1, not by name".to_owned(),
        );
    }
    if container.env.iter().any(|entry| entry.contains('\0')) {
        reasons.push("an environment variable contains a zero byte".to_owned());
    }
    if reasons.is_empty() {
        // Any other error that the runtime would report for every task.
        reasons.extend(Template::check(task).err().map(|bad| bad.to_string()));
    }
    reasons
}

fn mount_error(Mount { kind, source, target, .. }: &Mount) -> Option<String> {
    // A template such as {{.Node.Hostname}} is expanded where the container starts.
    let relative = |path: &str| !path.starts_with(['/', '{']);
    let reason = match kind.as_str() {
        "npipe" => "requires a Windows host".to_owned(),
        "cluster" => {
            "needs a CSI plugin; a volume with the label shoal.copies=1 is replicated without one"
                .to_owned()
        }
        "bind" if relative(source) => {
            format!("needs an absolute path as its source, not '{source}'")
        }
        "tmpfs" if !source.is_empty() => "cannot have a source".to_owned(),
        _ if relative(target) => "needs an absolute path as its target".to_owned(),
        _ => return None,
    };
    Some(format!("the {kind} mount at {target} {reason}"))
}

/// Returns the warnings for a network spec.
pub(crate) fn of_network(spec: &NetworkSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    let configs = &spec.ipam.config;
    if configs.iter().any(|config| !config.gateway.is_empty()) {
        warnings.push(
            "the gateway is ignored: each host uses its own address as the gateway".to_owned(),
        );
    }
    let has_addresses = |config: &IpamConfig| {
        !config.auxiliary_addresses.is_empty() || !config.aux_address.is_empty()
    };
    if configs.iter().any(|config| !config.ip_range.is_empty() || has_addresses(config)) {
        warnings.push(
            "the IP range and auxiliary addresses are ignored: each host allocates its own block of the subnet"
                .to_owned(),
        );
    }
    if spec.enable_ipv6 {
        warnings.push("containers get IPv4 addresses only".to_owned());
    }
    if configs.iter().filter(|config| !config.subnet.is_empty()).count() > 1 {
        warnings.push("only the first IPv4 subnet is used".to_owned());
    }
    if spec.options.get(VXLAN_ID_OPTION).is_some_and(|id| !id.is_empty()) {
        warnings.push("the VXLAN id is ignored: the cluster assigns one automatically".to_owned());
    }
    if !spec.ipam.options.is_empty() {
        warnings.push("IPAM driver options have no effect".to_owned());
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_ineffective_options_cause_warnings() {
        let on = |options| json!([{"Target": "host", "DriverOpts": options}]);
        let plain = json!({"TaskTemplate": {"Networks": on(json!({})), "ContainerSpec": {}}});
        assert_eq!(of_service(&SubmittedSpec::of(&plain)), Vec::<String>::new());
        let bind = |source: &str| json!({"Type": "bind", "Source": source, "Target": "/x"});
        let container = json!({
            "Mounts": [bind("/a"), bind("{{.Node.Hostname}}"), bind("a")],
            "Healthcheck": {"Test": ["CMD-SHELL", "pg_isready", "-U", "shop"]},
        });
        let odd = json!({"TaskTemplate": {"Networks": on(json!({"a": "b"})), "ContainerSpec": container}});
        let warnings = of_service(&SubmittedSpec::of(&odd));
        assert!(warnings.len() == 3 && warnings[2].ends_with("not 'a'"), "{warnings:?}");
        let plain = json!({"IPAM": {"Driver": "default", "Options": null, "Config": [{"Subnet": "10.4.0.0/16", "Gateway": ""}]}});
        assert_eq!(of_network(&NetworkSpec::from(&plain)), Vec::<String>::new());
        let odd = json!({"EnableIPv6": true, "Options": {VXLAN_ID_OPTION: "257"}, "IPAM": {"Options": {"a": "b"}, "Config": [
            {"Subnet": "10.4.0.0/16", "Gateway": "10.4.0.1", "IPRange": "10.4.1.0/24"}, {"Subnet": "fd00::/64"},
        ]}});
        assert_eq!(of_network(&NetworkSpec::from(&odd)).len(), 6);
    }

    #[test]
    fn unstartable_specs_cause_an_immediate_warning() {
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
            let warnings = of_service(&SubmittedSpec::of(
                &json!({"TaskTemplate": {"ContainerSpec": container}}),
            ));
            assert!(warnings.len() == 1 && warnings[0].contains(words), "{warnings:?}");
        }
    }
}
