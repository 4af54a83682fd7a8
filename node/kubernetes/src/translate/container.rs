//! One container of a pod: its process, its limits, its privileges and its variables.

use serde_json::{Value, json};
use shoal_model::spec::lifecycle::{Reference, Source, TaskField, Variable};
use shoal_model::spec::pod::{PodContainer, Role};
use shoal_model::spec::{composition, process_limits};

use super::each;
use super::pod::Pod;
use crate::failure::Findings;
use crate::manifest::{
    self, DocumentSource, OrderedMap, Profile, ResourceRef, Resources, ValueSource, unsigned,
};
use crate::names;
use crate::quantity::Quantity;

/// The smallest limits that an engine accepts.
const MIN_NANO_CPUS: i64 = 10_000_000;
const MIN_MEMORY_BYTES: i64 = 6 * 1024 * 1024;

pub(super) struct Container<'a> {
    pub spec: &'a manifest::Container,
    pub path: String,
    pub role: Role,
    /// Its position among all containers of the pod.
    pub index: usize,
}

/// The name of a container in the core. It is part of the template, so a change would restart pods.
pub(crate) fn key(index: usize, name: &str) -> String {
    if index == 0 {
        return String::new();
    }
    format!("{index:02}-{name:.50}").trim_end_matches('-').to_owned()
}

/// A container's request or limit, in the engine's unit: billionths of a core for the CPU.
pub(super) fn amount(list: &OrderedMap, name: &str) -> Option<i64> {
    let quantity = Quantity::parse(&list[name])?;
    Some(if name == "cpu" {
        quantity.milli().cast_signed().saturating_mul(1_000_000)
    } else {
        quantity.whole().cast_signed()
    })
}

/// The reference that is set: to a ConfigMap, or to a Secret.
pub(super) fn reference<'a>(
    pod: &Pod,
    config_map: &'a Option<DocumentSource>,
    secret: &'a Option<DocumentSource>,
) -> Option<(Reference, &'a DocumentSource)> {
    let kind = if config_map.is_some() { "ConfigMap" } else { "Secret" };
    let source = config_map.as_ref().or(secret.as_ref())?;
    let name = source.secret_name.as_ref().unwrap_or(&source.name);
    let name = names::document_of(kind, pod.namespace, name);
    Some((Reference { name, is_optional: source.optional }, source))
}

impl<'a> Container<'a> {
    /// The main container comes first.
    pub(super) fn all(pod: &'a Pod) -> Vec<Self> {
        let mut listed = each(&pod.path, "containers", &pod.spec.containers);
        listed.extend(each(&pod.path, "initContainers", &pod.spec.init_containers));
        let containers = listed.into_iter().enumerate().map(|(index, (path, spec))| {
            let role = match spec.restart_policy.as_str() {
                _ if index < pod.spec.containers.len() => Role::Regular,
                "Always" => Role::Sidecar,
                _ => Role::Init,
            };
            Self { spec, path, role, index }
        });
        containers.collect()
    }

    /// The first container is the one in the task template, and has all of the pod's volumes.
    pub(super) fn is_main(&self) -> bool {
        self.index == 0
    }

    /// Its request for a resource, which defaults to its limit.
    pub(super) fn request(&self, name: &str) -> i64 {
        let Resources { requests, limits } = &self.spec.resources;
        amount(requests, name).or(amount(limits, name)).unwrap_or(0)
    }

    pub(super) fn in_layout(&self) -> PodContainer {
        PodContainer {
            key: key(self.index, &self.spec.name),
            name: self.spec.name.clone(),
            role: self.role,
            cpu_request: Some(self.request("cpu")),
        }
    }

    /// With its digest, if that has been looked up.
    pub(super) fn image(&self, pod: &Pod) -> String {
        let image = &self.spec.image;
        pod.context.digests.get(image).map_or(image.clone(), |digest| format!("{image}@{digest}"))
    }

    /// Returns Docker's `ContainerSpec`, without mounts.
    pub(super) fn docker_spec(&self, pod: &Pod, findings: &mut Findings) -> Value {
        let spec = self.spec;
        if spec.image.contains(char::is_whitespace) {
            let path = format!("{}.image", self.path);
            findings.invalid(&path, spec.image.as_str(), "must not contain white space");
        }
        let (user, groups) = self.user_and_groups(pod, findings);
        let own = &spec.security_context;
        let of_pod = &pod.spec.security_context;
        if own.privileged {
            let path = format!("{}.securityContext.privileged", self.path);
            findings.note(&path, "the pod starts only on nodes with --allow-privileged");
        }
        let is_unconfined = |profile: &&Profile| profile.r#type == "Unconfined";
        let seccomp = own.seccomp_profile.as_ref().or(of_pod.seccomp_profile.as_ref());
        let app_armor = own.app_armor_profile.as_ref().or(of_pod.app_armor_profile.as_ref());
        let selinux =
            own.se_linux_options.clone().or(of_pod.se_linux_options.clone()).unwrap_or_default();
        json!({
            "Image": self.image(pod), "Command": spec.command, "Args": spec.args, "Dir": spec.working_dir,
            "TTY": spec.tty, "OpenStdin": spec.stdin, "StopSignal": spec.lifecycle.stop_signal,
            // Only probes decide the health of a pod.
            "Healthcheck": { "Test": ["NONE"] },
            "User": user, "Groups": groups, "ReadOnly": own.read_only_root_filesystem,
            "CapabilityAdd": own.capabilities.add, "CapabilityDrop": own.capabilities.drop,
            "Labels": { "shoal.privileged": own.privileged.then_some("true") },
            "Privileges": {
                "NoNewPrivileges": own.allow_privilege_escalation == Some(false),
                "Seccomp": seccomp.filter(is_unconfined).map(|_| json!({ "Mode": "unconfined" })),
                "AppArmor": app_armor.filter(is_unconfined).map(|_| json!({ "Mode": "disabled" })),
                "SELinuxContext": { "User": selinux.user, "Role": selinux.role, "Type": selinux.r#type, "Level": selinux.level },
            },
        })
    }

    fn user_and_groups(&self, pod: &Pod, findings: &mut Findings) -> (Option<String>, Vec<String>) {
        let own = &self.spec.security_context;
        let of_pod = &pod.spec.security_context;
        let mut groups = of_pod.supplemental_groups.clone();
        if !self.is_main() {
            groups.extend(of_pod.fs_group);
        }
        let group = own.run_as_group.or(of_pod.run_as_group);
        let user = match (own.run_as_user.or(of_pod.run_as_user), group) {
            (Some(user), Some(group)) => Some(format!("{user}:{group}")),
            (user, None) => user.as_ref().map(i64::to_string),
            // The engine would replace the image's user with root.
            (None, Some(group)) => {
                groups.push(group);
                let path = format!("{}.securityContext.runAsGroup", self.path);
                findings.note(&path, "without runAsUser, it is only a supplementary group");
                None
            }
        };
        (user, groups.iter().map(i64::to_string).collect())
    }

    pub(super) fn limits(&self, findings: &mut Findings) -> Value {
        let Resources { requests, limits } = &self.spec.resources;
        let mut limit = |name: &str, min: i64| {
            let limit = amount(limits, name).filter(|limit| *limit > 0)?;
            if amount(requests, name) > Some(limit) {
                let path = format!("{}.resources.requests", self.path);
                let reason = format!("must be less than or equal to the {name} limit");
                findings.invalid(&path, requests[name].clone(), &reason);
            }
            Some(limit.max(min))
        };
        json!({ "NanoCPUs": limit("cpu", MIN_NANO_CPUS), "MemoryBytes": limit("memory", MIN_MEMORY_BYTES) })
    }

    /// Returns its part of the composition, without the template and the mounts.
    pub(super) fn compose(&self, pod: &Pod, findings: &mut Findings) -> composition::Container {
        let own = &self.spec.security_context;
        let of_pod = &pod.spec.security_context;
        let may_be_root = unsigned(own.run_as_user.or(of_pod.run_as_user)).unwrap_or(0) == 0;
        composition::Container {
            variables: self.variables(pod, findings),
            refuses_root: may_be_root
                && own.run_as_non_root.or(of_pod.run_as_non_root) == Some(true),
            closes_stdin: self.spec.stdin_once,
            ..Default::default()
        }
    }

    fn variables(&self, pod: &Pod, findings: &mut Findings) -> Vec<Variable> {
        let mut variables = Vec::new();
        if pod.workload.job.completion_mode == "Indexed" {
            let name = "JOB_COMPLETION_INDEX".to_owned();
            variables.push(Variable::One { name, source: Source::Task(TaskField::Slot) });
        }
        for (path, from) in each(&self.path, "envFrom", &self.spec.env_from) {
            let prefix = from.prefix.clone();
            match reference(pod, &from.config_map_ref, &from.secret_ref) {
                Some((document, _)) => variables.push(Variable::All { document, prefix }),
                None => findings.require(&format!("{path}.configMapRef")),
            }
        }
        for (path, variable) in each(&self.path, "env", &self.spec.env) {
            let name = variable.name.as_str();
            let source_path = format!("{path}.valueFrom");
            if name.contains('=') || name.contains(char::is_control) {
                let reason = "must consist of printable characters other than '='";
                findings.invalid(&format!("{path}.name"), name, reason);
            } else if variable.value_from.is_some() && !variable.value.is_empty() {
                findings.refuse(&source_path, "may not be specified when `value` is not empty");
            }
            let bytes = name.len() + "=".len() + variable.value.len();
            if let Err(reason) = process_limits::check_length("the variable", bytes) {
                findings.refuse(&format!("{path}.value"), &reason);
            }
            let source = match &variable.value_from {
                Some(from) => source(pod, &source_path, from, &self.spec.resources, findings),
                None => Source::Expanded(variable.value.clone()),
            };
            variables.push(Variable::One { name: name.to_owned(), source });
        }
        variables
    }
}

/// The source of a variable or a file. A `resourceFieldRef` that names no container refers to `resources`.
pub(super) fn source(
    pod: &Pod,
    path: &str,
    from: &ValueSource,
    resources: &Resources,
    findings: &mut Findings,
) -> Source {
    if let Some((document, from)) = reference(pod, &from.config_map_key_ref, &from.secret_key_ref) {
        return Source::Key { document, key: from.key.clone() };
    }
    if let Some(selector) = &from.resource_field_ref {
        let named = pod.spec.all_containers().find(|other| other.name == selector.container_name);
        let resources = named.map_or(resources, |container| &container.resources);
        let path = format!("{path}.resourceFieldRef");
        return Source::Literal(resource_value(&path, selector, resources, findings));
    }
    let field = from.field_ref.field_path.as_deref();
    pod.field(field.unwrap_or_default()).unwrap_or_else(|| {
        findings.invalid(
            &format!("{path}.fieldRef.fieldPath"),
            field,
            "this is not a field of a pod",
        );
        Source::Literal(String::new())
    })
}

fn resource_value(
    path: &str,
    selector: &ResourceRef,
    resources: &Resources,
    findings: &mut Findings,
) -> String {
    let resource = selector.resource.as_deref();
    let (is_limit, name) = match resource.and_then(|text| text.split_once('.')) {
        Some(("limits", name)) => (true, name),
        Some(("requests", name)) => (false, name),
        _ => {
            let reason = "must be a limit or a request, such as limits.cpu";
            findings.invalid(&format!("{path}.resource"), resource, reason);
            return String::new();
        }
    };
    let limit = Quantity::parse(&resources.limits[name]);
    if is_limit && limit.is_none() {
        findings.note(
            path,
            "the container has no such limit, so the value is empty instead of the node's capacity",
        );
        return String::new();
    }
    let quantity =
        if is_limit { limit } else { Quantity::parse(&resources.requests[name]).or(limit) };
    let divisor =
        Quantity::parse(&selector.divisor).map(Quantity::milli).filter(|milli| *milli > 0);
    quantity.map_or(0, Quantity::milli).div_ceil(divisor.unwrap_or(1_000)).to_string()
}
