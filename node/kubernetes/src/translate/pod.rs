//! A pod template, as a task template. The first container is the main one, and the others are its sidecars.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_model::spec::composition::{self, Composition};
use shoal_model::spec::schema::StringMap;

use super::container::{self, Container, amount};
use super::volumes::Volumes;
use super::{Context, each, placement, port_number, probes, service};
use crate::failure::Findings;
use crate::json::{Json, plain, without_nulls};
use crate::names::{self, DOMAIN};

/// The container label that makes every change of a pod template replace the tasks.
const HASH_LABEL: &str = "kubernetes.template-hash";
/// The smallest reservation that a service may have.
const MIN_RESERVED_BYTES: i64 = 4 * 1024 * 1024;

pub(super) struct Pod<'a> {
    pub workload: &'a Value,
    pub template: &'a Value,
    pub hash: &'a str,
    /// Of the pod's spec.
    pub path: String,
    pub context: &'a Context,
}

/// The beginning of the names of a workload's pods. It leaves room for the slot in a hostname.
pub(crate) fn hostname_stem(kind: &str, name: &str, hash: &str) -> String {
    let cut = |length: usize| {
        format!("{:.length$}", name.replace('.', "-")).trim_end_matches('-').to_owned()
    };
    match kind {
        "Deployment" => format!("{}-{hash}", cut(44)),
        "Job" | "CronJob" => format!("{}-{hash:.5}", cut(50)),
        "DaemonSet" => cut(54),
        _ => cut(63),
    }
}

impl Pod<'_> {
    pub(super) fn spec(&self) -> &Value {
        &self.template["spec"]
    }

    pub(super) fn kind(&self) -> &str {
        self.workload["kind"].text()
    }

    /// Returns the task template, and the ports that it opens on its host.
    pub(super) fn task_template(&self, findings: &mut Findings) -> (Value, Vec<Value>) {
        let spec = self.spec();
        let (mut volumes, containers) = (Volumes::of(self, findings), Container::all(self));
        let mut composition = Composition {
            domain: self.domain(),
            shares_processes: spec["shareProcessNamespace"] == true,
            ..Composition::default()
        };
        let mut labels = StringMap::from([(HASH_LABEL.to_owned(), self.hash.to_owned())]);
        labels.extend(
            spec["securityContext"]["fsGroup"]
                .as_u64()
                .map(|it| ("shoal.group".to_owned(), it.to_string())),
        );
        let (mut task, mut seen) = (Value::Null, BTreeSet::new());
        for container in &containers {
            self.check(container, &mut seen, findings);
            let (mut template, mut composed) = container.translate(self, findings);
            template["ContainerSpec"]["Mounts"] =
                volumes.mount(container, &mut composed.mounts, findings).into();
            probes::add_labels(container, &mut labels, findings);
            match container.key() {
                Some(key) => {
                    labels.insert(
                        format!("{}image", container.label_prefix()),
                        plain(&template["ContainerSpec"]["Image"]),
                    );
                    composed.template = without_nulls(template);
                    composition.others.insert(key, composed);
                }
                None => (task, composition.main) = (template, composed),
            }
        }
        volumes.finish(&mut task["ContainerSpec"]["Mounts"], &mut composition);
        task.object_at(&["ContainerSpec", "Labels"])
            .extend(labels.into_iter().map(|(name, value)| (name, value.into())));
        task.object_at(&["ContainerSpec"]).append(self.shared_settings(findings).object_at(&[]));
        task["Resources"]["Reservations"] = reservations(&containers, findings);
        task["Placement"] = placement::placement(self, findings);
        let network = if spec["hostNetwork"] == true {
            "host".to_owned()
        } else {
            self.context.network.to_string()
        };
        task["Networks"] = json!([{ "Target": network }]);
        task[composition::FIELD] = json!(composition);
        (task, self.host_ports(&containers, findings))
    }

    fn check<'c>(
        &self,
        container: &Container<'c>,
        seen: &mut BTreeSet<&'c str>,
        findings: &mut Findings,
    ) {
        let (name, path) = (container.spec["name"].text(), &container.path);
        if !names::is_dns_label(name) || !seen.insert(name) {
            findings.invalid(&format!("{path}.name"), name, "must be a unique DNS label");
        }
        let ends =
            matches!(self.kind(), "Job" | "CronJob") || self.spec()["restartPolicy"] != "Always";
        if container.is_listed_as_init && container.role == container::Role::Sidecar {
            findings.note(
                &format!("{path}.restartPolicy"),
                "this sidecar starts after the first container, not before it",
            );
        } else if ends && container.role == container::Role::Sidecar {
            findings.note(
                path,
                "it is restarted when it exits, and stopped when the first container has finished",
            );
        }
    }

    fn hostname(&self) -> String {
        let stem = hostname_stem(self.kind(), self.workload.name(), self.hash);
        match (self.kind(), self.spec()["hostname"].as_str()) {
            ("StatefulSet", _) => format!("{stem}-{{{{.Task.Index}}}}"),
            (_, Some(hostname)) => hostname.to_owned(),
            ("Pod", None) => stem,
            ("DaemonSet", None) => format!("{stem}-{{{{printf \"%.8s\" .Task.Slot}}}}"),
            _ => format!("{stem}-{{{{.Task.Slot}}}}"),
        }
    }

    fn domain(&self) -> String {
        let subdomain = if self.kind() == "StatefulSet" {
            &self.workload["spec"]["serviceName"]
        } else {
            &self.spec()["subdomain"]
        };
        let subdomain = subdomain.as_str().filter(|it| names::is_dns_label(it));
        subdomain
            .map_or(String::new(), |it| format!("{it}.{}.svc.{DOMAIN}", self.workload.namespace()))
    }

    /// The fields of the main container's spec that hold for the whole pod.
    fn shared_settings(&self, findings: &mut Findings) -> Value {
        let spec = self.spec();
        for field in ["hostname", "subdomain"]
            .into_iter()
            .filter(|it| spec[it].as_str().is_some_and(|it| !names::is_dns_label(it)))
        {
            findings.invalid(
                &format!("{}.{field}", self.path),
                spec[field].clone(),
                "must be a DNS label",
            );
        }
        let aliases = spec["hostAliases"].items().iter().filter(|it| it["hostnames"].is_set());
        let hosts = aliases.map(|it| {
            Vec::from_iter([&it["ip"]].into_iter().chain(it["hostnames"].items()).map(Json::text))
                .join(" ")
        });
        let sysctls = spec["securityContext"]["sysctls"]
            .items()
            .iter()
            .map(|it| (plain(&it["name"]), json!(plain(&it["value"]))));
        json!({
            "Hostname": self.hostname(),
            "Hosts": Vec::from_iter(hosts),
            "Sysctls": serde_json::Map::from_iter(sysctls),
            "DNSConfig": self.dns(findings),
            "StopGracePeriod": spec["terminationGracePeriodSeconds"].as_i64().unwrap_or(0).clamp(0, 86_400) * 1_000_000_000,
        })
    }

    fn dns(&self, findings: &mut Findings) -> Value {
        let (config, uses_host) = (&self.spec()["dnsConfig"], self.spec()["hostNetwork"] == true);
        if uses_host {
            findings.note(
                &format!("{}.hostNetwork", self.path),
                "such a pod cannot resolve or reach Services, and no Service leads to it",
            );
        }
        let is_in_cluster =
            self.spec()["dnsPolicy"].text().starts_with("ClusterFirst") && !uses_host;
        let domains = [
            format!("{}.svc.{DOMAIN}", self.workload.namespace()),
            format!("svc.{DOMAIN}"),
            DOMAIN.to_owned(),
        ];
        let search = domains
            .into_iter()
            .filter(|_| is_in_cluster)
            .chain(config["searches"].items().iter().map(plain));
        let given = config["options"].items();
        let options = given.iter().map(|it| {
            format!("{}:{}", it["name"].text(), it["value"].text()).trim_end_matches(':').to_owned()
        });
        let dots = (is_in_cluster && !given.iter().any(|it| it["name"] == "ndots"))
            .then(|| "ndots:5".to_owned());
        json!({ "Nameservers": config["nameservers"], "Search": Vec::from_iter(search), "Options": Vec::from_iter(options.chain(dots)) })
    }

    fn host_ports(&self, containers: &[Container], findings: &mut Findings) -> Vec<Value> {
        let (mut ports, uses_host) = (Vec::new(), self.spec()["hostNetwork"] == true);
        for (path, port) in containers.iter().flat_map(|it| each(&it.path, it.spec, "ports")) {
            let target =
                port_number(&format!("{path}.containerPort"), &port["containerPort"], findings);
            let given = port["hostPort"]
                .is_set()
                .then(|| port_number(&format!("{path}.hostPort"), &port["hostPort"], findings));
            // On the host's network, the port keeps two such pods apart.
            ports.extend(given.or(uses_host.then_some(target)).map(|published| {
                json!({ "Protocol": service::protocol(port).name(), "TargetPort": target, "PublishedPort": published, "PublishMode": "host" })
            }));
        }
        ports
    }
}

/// The larger of what the running containers request together, and of what any init container does.
fn reservations(containers: &[Container], findings: &mut Findings) -> Value {
    let mut names = BTreeSet::new();
    for (container, list) in containers.iter().flat_map(|it| [(it, "requests"), (it, "limits")]) {
        for (name, _) in container.spec["resources"][list]
            .entries()
            .filter(|(name, _)| *name != "cpu" && *name != "memory")
        {
            let path = format!("{}.resources.{list}[{name}]", container.path);
            match name.split_once('/') {
                Some(_) => drop(names.insert(name.as_str())),
                None if name == "ephemeral-storage" => findings
                    .ignore(&path, "the disk space of a container is neither reserved nor limited"),
                None => findings.refuse(
                    &path,
                    "the resources are cpu, memory, and generic ones such as nvidia.com/gpu",
                ),
            }
        }
    }
    let total = |name: &str| {
        let requested = |it: &Container| {
            amount(it.spec, "requests", name).or(amount(it.spec, "limits", name)).unwrap_or(0)
        };
        let (init, running): (Vec<_>, Vec<_>) =
            containers.iter().partition(|it| it.role == container::Role::Init);
        let sum = running.into_iter().map(requested).fold(0, i64::saturating_add);
        init.into_iter().map(requested).fold(sum, i64::max)
    };
    let generic = names.into_iter().filter(|name| total(name) > 0);
    let generic = generic.map(|name| json!({ "DiscreteResourceSpec": { "Kind": name.rsplit('/').next(), "Value": total(name) } }));
    let memory =
        Some(total("memory")).filter(|it| *it > 0).map_or(0, |it| it.max(MIN_RESERVED_BYTES));
    json!({ "NanoCPUs": total("cpu"), "MemoryBytes": memory, "GenericResources": Vec::from_iter(generic) })
}
