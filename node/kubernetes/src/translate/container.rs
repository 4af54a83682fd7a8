//! One container of a pod: its process, its limits, its privileges and its variables.

use serde_json::{Value, json};
use shoal_model::spec::composition;
use shoal_model::spec::lifecycle::{Reference, Source, TaskField, Variable};

use super::each;
use super::pod::Pod;
use crate::failure::Findings;
use crate::json::{Json, plain};
use crate::names;
use crate::quantity::Quantity;

/// The smallest limits that an engine accepts.
const MIN_NANO_CPUS: i64 = 10_000_000;
const MIN_MEMORY_BYTES: i64 = 6 * 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Main,
    Init,
    Sidecar,
}

pub(super) struct Container<'a> {
    pub spec: &'a Value,
    pub path: String,
    pub role: Role,
    pub is_listed_as_init: bool,
    /// Its position among all containers of the pod.
    index: usize,
}

/// The name of an init container or a sidecar in the core, which starts init containers in the order of their names.
pub(crate) fn key(index: usize, name: &str) -> String {
    format!("{index:02}-{name:.50}").trim_end_matches('-').to_owned()
}

/// A container's request or limit, in the engine's unit: billionths of a core for the CPU.
pub(super) fn amount(container: &Value, list: &str, name: &str) -> Option<i64> {
    let quantity = Quantity::parse(&container["resources"][list][name])?;
    Some(if name == "cpu" {
        quantity.milli().cast_signed().saturating_mul(1_000_000)
    } else {
        quantity.whole().cast_signed()
    })
}

pub(super) fn reference(kind: &str, namespace: &str, name: &Value, holder: &Value) -> Reference {
    Reference {
        name: names::document_of(kind, namespace, name.text()),
        is_optional: holder["optional"] == true,
    }
}

impl<'a> Container<'a> {
    /// The main container comes first.
    pub(super) fn all(pod: &'a Pod) -> Vec<Self> {
        let regular = each(&pod.path, pod.spec(), "containers").map(|it| (it, false));
        let all = regular.chain(each(&pod.path, pod.spec(), "initContainers").map(|it| (it, true)));
        let describe =
            |(index, ((path, spec), is_listed_as_init)): (usize, ((String, &'a Value), bool))| {
                let role = match index {
                    0 => Role::Main,
                    _ if is_listed_as_init && spec["restartPolicy"] != "Always" => Role::Init,
                    _ => Role::Sidecar,
                };
                Self { spec, path, role, is_listed_as_init, index }
            };
        all.enumerate().map(describe).collect()
    }

    /// `None` for the main container.
    pub(super) fn key(&self) -> Option<String> {
        (self.role != Role::Main).then(|| key(self.index, self.spec["name"].text()))
    }

    pub(super) fn label_prefix(&self) -> String {
        let role = if self.role == Role::Init { "init" } else { "sidecar" };
        self.key().map_or("shoal.".to_owned(), |key| format!("shoal.{role}.{key}."))
    }

    /// Returns a task template with its `ContainerSpec` and limits, and its part of the composition, both without mounts.
    pub(super) fn translate(
        &self,
        pod: &Pod,
        findings: &mut Findings,
    ) -> (Value, composition::Container) {
        let (spec, image) = (self.spec, self.spec["image"].text());
        if image.contains(char::is_whitespace) {
            findings.invalid(
                &format!("{}.image", self.path),
                image,
                "must not contain white space",
            );
        }
        let mut container = json!({
            "Image": pod.context.digests.get(image).map_or(image.to_owned(), |digest| format!("{image}@{digest}")),
            "Command": spec["command"], "Args": spec["args"], "Dir": spec["workingDir"],
            "TTY": spec["tty"], "OpenStdin": spec["stdin"], "StopSignal": spec["lifecycle"]["stopSignal"],
            // Only probes decide the health of a pod.
            "Healthcheck": { "Test": ["NONE"] },
        });
        let refuses_root = self.add_privileges(pod, &mut container, findings);
        let limit = |name, min: i64| {
            amount(spec, "limits", name).filter(|it| *it > 0).map(|it| it.max(min))
        };
        for name in ["cpu", "memory"].into_iter().filter(|it| {
            limit(it, 0).is_some_and(|limit| amount(spec, "requests", it) > Some(limit))
        }) {
            findings.invalid(
                &format!("{}.resources.requests", self.path),
                spec["resources"]["requests"][name].clone(),
                &format!("must be less than or equal to the {name} limit"),
            );
        }
        let limits = json!({ "NanoCPUs": limit("cpu", MIN_NANO_CPUS), "MemoryBytes": limit("memory", MIN_MEMORY_BYTES) });
        let composed = composition::Container {
            variables: self.variables(pod, findings),
            refuses_root,
            closes_stdin: spec["stdinOnce"] == true,
            ..Default::default()
        };
        (json!({ "ContainerSpec": container, "Resources": { "Limits": limits } }), composed)
    }

    /// Returns whether the runtime must check that the image's user is not root.
    fn add_privileges(&self, pod: &Pod, container: &mut Value, findings: &mut Findings) -> bool {
        let (own, of_pod) = (&self.spec["securityContext"], &pod.spec()["securityContext"]);
        let get = |field: &str| if own[field].is_set() { &own[field] } else { &of_pod[field] };
        let (user, group, path) =
            (get("runAsUser"), get("runAsGroup"), format!("{}.securityContext", self.path));
        let mut groups = Vec::from_iter(of_pod["supplementalGroups"].items().iter().map(plain));
        groups.extend(
            Some(&of_pod["fsGroup"]).filter(|it| it.is_set() && self.role != Role::Main).map(plain),
        );
        match (user.is_set(), group.is_set()) {
            (true, true) => container["User"] = format!("{user}:{group}").into(),
            (true, false) => container["User"] = plain(user).into(),
            // The engine would replace the image's user with root.
            (false, true) => {
                groups.push(plain(group));
                findings.note(
                    &format!("{path}.runAsGroup"),
                    "without runAsUser, it is only a supplementary group",
                );
            }
            (false, false) => {}
        }
        let is_unconfined = |field: &str| get(field)["type"] == "Unconfined";
        let selinux = get("seLinuxOptions");
        container["Groups"] = groups.into();
        container["ReadOnly"] = own["readOnlyRootFilesystem"].clone();
        container["CapabilityAdd"] = own["capabilities"]["add"].clone();
        container["CapabilityDrop"] = own["capabilities"]["drop"].clone();
        container["Labels"] =
            json!({ "shoal.privileged": (own["privileged"] == true).then_some("true") });
        container["Privileges"] = json!({
            "NoNewPrivileges": own["allowPrivilegeEscalation"] == false,
            "Seccomp": is_unconfined("seccompProfile").then(|| json!({ "Mode": "unconfined" })),
            "AppArmor": is_unconfined("appArmorProfile").then(|| json!({ "Mode": "disabled" })),
            "SELinuxContext": { "User": selinux["user"], "Role": selinux["role"], "Type": selinux["type"], "Level": selinux["level"] },
        });
        if own["privileged"] == true {
            findings.note(
                &format!("{path}.privileged"),
                "the pod starts only on nodes with --allow-privileged",
            );
        }
        *get("runAsNonRoot") == true && user.as_u64().is_none_or(|it| it == 0)
    }

    fn variables(&self, pod: &Pod, findings: &mut Findings) -> Vec<Variable> {
        let (mut variables, namespace) = (Vec::new(), pod.workload.namespace());
        if pod.workload.pointer("/spec/jobTemplate").unwrap_or(pod.workload)["spec"]["completionMode"]
            == "Indexed"
        {
            variables.push(Variable::One {
                name: "JOB_COMPLETION_INDEX".to_owned(),
                source: Source::Task(TaskField::Slot),
            });
        }
        for (path, from) in each(&self.path, self.spec, "envFrom") {
            let Some((kind, holder)) = one_of(from, ["configMapRef", "secretRef"]) else {
                findings.require(&format!("{path}.configMapRef"));
                continue;
            };
            variables.push(Variable::All {
                document: reference(kind, namespace, &holder["name"], holder),
                prefix: plain(&from["prefix"]),
            });
        }
        for (path, variable) in each(&self.path, self.spec, "env") {
            let (from, name) = (&variable["valueFrom"], variable["name"].text());
            if name.contains('=') || name.contains(char::is_control) {
                findings.invalid(
                    &format!("{path}.name"),
                    name,
                    "must consist of printable characters other than '='",
                );
            } else if from.is_set() && variable["value"].is_set() {
                findings.refuse(
                    &format!("{path}.valueFrom"),
                    "may not be specified when `value` is not empty",
                );
            }
            let source = match one_of(from, ["configMapKeyRef", "secretKeyRef"]) {
                Some((kind, holder)) => Source::Key {
                    document: reference(kind, namespace, &holder["name"], holder),
                    key: plain(&holder["key"]),
                },
                None if from.is_set() => {
                    downward(pod, &format!("{path}.valueFrom"), from, self.spec, findings)
                }
                None => Source::Expanded(plain(&variable["value"])),
            };
            variables.push(Variable::One { name: name.to_owned(), source });
        }
        variables
    }
}

/// The kind and the value of the field that is set: a ConfigMap's, or a Secret's.
pub(super) fn one_of<'a>(
    object: &'a Value,
    fields: [&str; 2],
) -> Option<(&'static str, &'a Value)> {
    ["ConfigMap", "Secret"]
        .into_iter()
        .zip(fields.map(|it| &object[it]))
        .find(|(_, it)| it.is_set())
}

/// The value of a `fieldRef` or a `resourceFieldRef`. `container` is the one that the latter means by default.
pub(super) fn downward(
    pod: &Pod,
    path: &str,
    from: &Value,
    container: &Value,
    findings: &mut Findings,
) -> Source {
    let (field, resource) = (&from["fieldRef"]["fieldPath"], &from["resourceFieldRef"]);
    if resource.is_set() {
        return Source::Literal(resource_value(
            pod,
            &format!("{path}.resourceFieldRef"),
            resource,
            container,
            findings,
        ));
    }
    let metadata = &pod.template["metadata"];
    let lines = |map: &Value| {
        Vec::from_iter(map.entries().map(|(key, value)| format!("{key}={value}"))).join("\n")
    };
    let subscript = field.text().strip_suffix("']").and_then(|it| it.split_once("['"));
    Source::Literal(match subscript.unwrap_or((field.text(), "")) {
        ("metadata.name", "") | ("metadata.labels", "statefulset.kubernetes.io/pod-name") => {
            return Source::Task(TaskField::Hostname);
        }
        ("metadata.labels", "apps.kubernetes.io/pod-index") => {
            return Source::Task(TaskField::Index);
        }
        (
            "metadata.labels" | "metadata.annotations",
            "batch.kubernetes.io/job-completion-index",
        ) => return Source::Task(TaskField::Slot),
        ("metadata.uid", "") => return Source::Task(TaskField::Id),
        ("spec.nodeName", "") => return Source::Task(TaskField::Node),
        ("status.podIP" | "status.podIPs", "") => return Source::Task(TaskField::Address),
        ("status.hostIP" | "status.hostIPs", "") => return Source::Task(TaskField::NodeAddress),
        ("metadata.namespace", "") => pod.workload.namespace().to_owned(),
        ("spec.serviceAccountName", "") => {
            pod.spec()["serviceAccountName"].as_str().unwrap_or("default").to_owned()
        }
        ("metadata.labels", "") => lines(&metadata["labels"]),
        ("metadata.annotations", "") => lines(&metadata["annotations"]),
        ("metadata.labels", key) => plain(&metadata["labels"][key]),
        ("metadata.annotations", key) => plain(&metadata["annotations"][key]),
        _ => {
            findings.invalid(
                &format!("{path}.fieldRef.fieldPath"),
                field.clone(),
                "this is not a field of a pod",
            );
            String::new()
        }
    })
}

fn resource_value(
    pod: &Pod,
    path: &str,
    selector: &Value,
    container: &Value,
    findings: &mut Findings,
) -> String {
    let mut all =
        ["containers", "initContainers"].into_iter().flat_map(|field| pod.spec()[field].items());
    let container = all.find(|it| it["name"] == selector["containerName"]).unwrap_or(container);
    let Some((list @ ("limits" | "requests"), name)) = selector["resource"].text().split_once('.')
    else {
        findings.invalid(
            &format!("{path}.resource"),
            selector["resource"].clone(),
            "must be a limit or a request, such as limits.cpu",
        );
        return String::new();
    };
    let of = |list: &str| Quantity::parse(&container["resources"][list][name]);
    let Some(quantity) = of(list).or_else(|| of("limits")) else {
        if list == "limits" {
            findings.note(path, "the container has no such limit, so the value is empty instead of the node's capacity");
        }
        return if list == "limits" { "" } else { "0" }.to_owned();
    };
    let divisor = Quantity::parse(&selector["divisor"]).map(Quantity::milli).filter(|it| *it > 0);
    quantity.milli().div_ceil(divisor.unwrap_or(1_000)).to_string()
}
