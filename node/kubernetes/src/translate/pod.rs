//! A pod template, as a task template. The first container is the main one, and the layout gives each its role.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_model::spec::RestartCondition;
use shoal_model::spec::composition::{self, Composition};
use shoal_model::spec::lifecycle::{Auxiliary, Lifecycle};
use shoal_model::spec::logs::KEEP_LABEL;
use shoal_model::spec::pod::{self, PodLayout, Role, Rules, SandboxStart};

use super::container::{self, Container};
use super::volumes::Volumes;
use super::{Context, each, placement, port_number, service};
use crate::failure::Findings;
use crate::json::{Json, without_nulls};
use crate::manifest::{Kind, Manifest, PodSpec, unsigned};
use crate::names::{self, DOMAIN};

/// The container label that makes every change of a pod template replace the tasks.
const HASH_LABEL: &str = "kubernetes.template-hash";
/// The smallest reservation that a service may have.
const MIN_RESERVED_BYTES: i64 = 4 * 1024 * 1024;

pub(super) struct Pod<'a> {
    pub workload: &'a Manifest,
    pub namespace: &'a str,
    pub spec: &'a PodSpec,
    pub hash: &'a str,
    /// Of the pod's spec.
    pub path: String,
    pub context: &'a Context,
}

/// The beginning of the names of a workload's pods. It leaves room for the slot in a hostname.
pub(crate) fn hostname_stem(kind: Kind, name: &str, hash: &str) -> String {
    let cut = |length: usize| {
        format!("{:.length$}", name.replace('.', "-")).trim_end_matches('-').to_owned()
    };
    match kind {
        Kind::Deployment => format!("{}-{hash}", cut(44)),
        Kind::Job | Kind::CronJob => format!("{}-{hash:.5}", cut(50)),
        Kind::DaemonSet => cut(54),
        _ => cut(63),
    }
}

impl Pod<'_> {
    /// Returns the task template, and the ports that it opens on its host.
    pub(super) fn task_template(&self, findings: &mut Findings) -> (Value, Vec<Value>) {
        let mut volumes = Volumes::of(self, findings);
        let containers = Container::all(self);
        let mut composition = Composition {
            domain: self.domain(),
            shares_processes: self.spec.share_process_namespace,
            joins_host_processes: self.joins_host_processes(findings),
            ..Composition::default()
        };
        let mut lifecycle = Lifecycle::default();
        let mut main = None;
        let mut seen = BTreeSet::new();
        for container in &containers {
            self.check(container, &mut seen, findings);
            let mut spec = container.docker_spec(self, findings);
            let limits = container.limits(findings);
            let mut composed = container.compose(self, findings);
            let mounts = volumes.mount(container, &mut composed.mounts, findings);
            let probes = container.probes_and_hooks(findings);
            let auxiliaries = match container.role {
                _ if container.is_main() => {
                    lifecycle = Lifecycle { group: self.group(), ..probes };
                    composition.main = composed;
                    main = Some((spec, limits, mounts));
                    continue;
                }
                Role::Init => &mut lifecycle.init,
                Role::Sidecar | Role::Regular => &mut lifecycle.sidecars,
            };
            let name = container::key(container.index, &container.spec.name);
            spec.append(json!({ "Mounts": mounts }));
            let template = json!({ "ContainerSpec": spec, "Resources": { "Limits": limits } });
            composed.template = without_nulls(template);
            composition.others.insert(name.clone(), composed);
            let image = Some(container.image(self));
            let probes = Some(probes.into());
            auxiliaries.push(Auxiliary { name, image, probes, ..Auxiliary::default() });
        }
        let (mut spec, limits, mut mounts) = main.unwrap_or_default();
        let layout = self.layout(&containers, &volumes);
        volumes.finish(&mut mounts, &mut composition);
        let mut labels = lifecycle.to_labels();
        labels.insert(pod::LABEL.to_owned(), layout.to_label());
        labels.insert(HASH_LABEL.to_owned(), self.hash.to_owned());
        labels.extend(self.attach_account(&mut composition, findings));
        let keep = settings(self.workload).filter(|(key, _)| *key == KEEP_LABEL);
        labels.extend(keep.map(|(key, value)| (key.clone(), value.text().to_owned())));
        spec["Labels"].append(json!(labels));
        spec.append(json!({ "Mounts": mounts }));
        spec.append(self.shared_settings(findings));
        let network =
            if self.spec.host_network { "host" } else { &self.context.network.to_string() };
        let task = json!({
            "ContainerSpec": spec,
            "Resources": { "Limits": limits, "Reservations": reservations(&containers, findings) },
            "Placement": placement::placement(self, findings),
            "Networks": [{ "Target": network }],
            composition::FIELD: composition,
        });
        (task, self.host_ports(&containers, findings))
    }

    fn joins_host_processes(&self, findings: &mut Findings) -> bool {
        let path = format!("{}.hostPID", self.path);
        match (self.spec.host_pid, self.spec.share_process_namespace) {
            (true, true) => {
                findings.invalid(&path, true, "cannot be combined with shareProcessNamespace")
            }
            (true, false) => {
                findings.note(&path, "the pod starts only on nodes with --allow-privileged")
            }
            (false, _) => {}
        }
        self.spec.host_pid
    }

    /// The group that owns the volumes. The core refuses one that is too large.
    pub(super) fn group(&self) -> Option<u32> {
        Some(unsigned(self.spec.security_context.fs_group)?.try_into().unwrap_or(u32::MAX))
    }

    fn check<'c>(
        &self,
        container: &Container<'c>,
        seen: &mut BTreeSet<&'c str>,
        findings: &mut Findings,
    ) {
        let name = container.spec.name.as_str();
        let path = &container.path;
        if !names::is_dns_label(name) || !seen.insert(name) {
            findings.invalid(&format!("{path}.name"), name, "must be a unique DNS label");
        }
    }

    fn layout(&self, containers: &[Container], volumes: &Volumes) -> PodLayout {
        let mut ordered = Vec::from_iter(containers.iter().map(Container::in_layout));
        ordered.rotate_left(self.spec.containers.len());
        let restart = match self.spec.restart_policy.as_str() {
            "Never" => RestartCondition::Never,
            "OnFailure" => RestartCondition::OnFailure,
            _ => RestartCondition::Any,
        };
        PodLayout {
            containers: ordered,
            restart,
            rules: Rules::Kubelet,
            memory_volumes: volumes.memory_volumes(),
            sandbox: SandboxStart::default(),
        }
    }

    /// The template of a hostname that Kubernetes does not take from the pod's name.
    pub(super) fn other_hostname(&self) -> Option<String> {
        match self.workload.kind {
            _ if self.spec.host_network => Some("{{.Node.Hostname}}".to_owned()),
            Kind::StatefulSet => None,
            Kind::Job if self.workload.job.completion_mode == "Indexed" => {
                let stem = self.workload.metadata.name.replace('.', "-");
                Some(format!("{stem:.56}-{{{{.Task.Slot}}}}"))
            }
            _ => self.spec.hostname.clone(),
        }
    }

    fn hostname(&self) -> String {
        let stem = hostname_stem(self.workload.kind, &self.workload.metadata.name, self.hash);
        self.other_hostname().unwrap_or(match self.workload.kind {
            Kind::StatefulSet => format!("{stem}-{{{{.Task.Index}}}}"),
            Kind::Pod => stem,
            Kind::DaemonSet => format!("{stem}-{{{{printf \"%.8s\" .Task.Slot}}}}"),
            _ => format!("{stem}-{{{{.Task.Slot}}}}"),
        })
    }

    fn domain(&self) -> String {
        let subdomain = match self.workload.kind {
            Kind::StatefulSet => Some(&self.workload.spec.service_name),
            _ => self.spec.subdomain.as_ref(),
        };
        let subdomain = subdomain.filter(|name| names::is_dns_label(name));
        subdomain.map_or(String::new(), |name| format!("{name}.{}.svc.{DOMAIN}", self.namespace))
    }

    /// The fields of the main container's spec that hold for the whole pod.
    fn shared_settings(&self, findings: &mut Findings) -> Value {
        let Self { spec, path, .. } = self;
        for (field, name) in [("hostname", &spec.hostname), ("subdomain", &spec.subdomain)] {
            if let Some(name) = name.as_deref().filter(|name| !names::is_dns_label(name)) {
                findings.invalid(&format!("{path}.{field}"), name, "must be a DNS label");
            }
        }
        let aliases = spec.host_aliases.iter().filter(|alias| !alias.hostnames.is_empty());
        let hosts = aliases.map(|alias| format!("{} {}", alias.ip, alias.hostnames.join(" ")));
        let sysctls = spec.security_context.sysctls.iter();
        json!({
            "Hostname": self.hostname(),
            "Hosts": Vec::from_iter(hosts),
            "Sysctls": Value::from_iter(sysctls.map(|sysctl| (&sysctl.name, sysctl.value.as_str()))),
            "DNSConfig": self.dns(findings),
            "StopGracePeriod": spec.termination_grace_period_seconds.clamp(0, 86_400) * 1_000_000_000,
        })
    }

    fn dns(&self, findings: &mut Findings) -> Value {
        let config = &self.spec.dns_config;
        let mut options = Vec::from_iter(config.options.iter().map(|option| {
            format!("{}:{}", option.name, option.value).trim_end_matches(':').to_owned()
        }));
        let mut search = Vec::new();
        if self.spec.host_network {
            findings.note(
                &format!("{}.hostNetwork", self.path),
                "such a pod cannot resolve or reach Services, and no Service leads to it",
            );
        } else if self.spec.dns_policy.starts_with("ClusterFirst") {
            let services = format!("svc.{DOMAIN}");
            search = vec![format!("{}.{services}", self.namespace), services, DOMAIN.to_owned()];
            if !config.options.iter().any(|option| option.name == "ndots") {
                options.push("ndots:5".to_owned());
            }
        }
        search.extend_from_slice(&config.searches);
        json!({ "Nameservers": config.nameservers, "Search": search, "Options": options })
    }

    fn host_ports(&self, containers: &[Container], findings: &mut Findings) -> Vec<Value> {
        let mut ports = Vec::new();
        let declared =
            containers.iter().flat_map(|owner| each(&owner.path, "ports", &owner.spec.ports));
        for (path, port) in declared {
            let target =
                port_number(&format!("{path}.containerPort"), port.container_port, findings);
            let published = match port.host_port {
                Some(number) => port_number(&format!("{path}.hostPort"), number, findings),
                // On the host's network, the port keeps two such pods apart.
                None if self.spec.host_network => target,
                None => continue,
            };
            let protocol = service::protocol(&port.protocol).name();
            ports.push(json!({ "Protocol": protocol, "TargetPort": target, "PublishedPort": published, "PublishMode": "host" }));
        }
        ports
    }
}

/// The larger of what the running containers request together, and of what any init container does with the sidecars
/// before it.
fn reservations(containers: &[Container], findings: &mut Findings) -> Value {
    let mut names = BTreeSet::new();
    for container in containers {
        let requests =
            container.spec.resources.requests.entries().map(|(name, _)| ("requests", name));
        let limits = container.spec.resources.limits.entries().map(|(name, _)| ("limits", name));
        for (list, name) in requests.chain(limits) {
            let path = format!("{}.resources.{list}[{name}]", container.path);
            match name.split_once('/') {
                Some(_) => drop(names.insert(name.as_str())),
                None if name == "cpu" || name == "memory" => {}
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
        let [mut regular, mut sidecars, mut init] = [0_i64; 3];
        for container in containers {
            let request = container.request(name);
            match container.role {
                Role::Regular => regular = regular.saturating_add(request),
                Role::Sidecar => sidecars = sidecars.saturating_add(request),
                Role::Init => init = init.max(sidecars.saturating_add(request)),
            }
        }
        init.max(regular.saturating_add(sidecars))
    };
    let generic = names.into_iter().filter(|name| total(name) > 0);
    let generic = generic.map(|name| json!({ "DiscreteResourceSpec": { "Kind": name.rsplit('/').next(), "Value": total(name) } }));
    let memory = if total("memory") > 0 { total("memory").max(MIN_RESERVED_BYTES) } else { 0 };
    json!({ "NanoCPUs": total("cpu"), "MemoryBytes": memory, "GenericResources": Vec::from_iter(generic) })
}

/// The `shoal.*` labels and annotations of a workload and of its pods.
pub(super) fn settings(workload: &Manifest) -> impl Iterator<Item = (&String, &Value)> {
    let metadata = [&workload.template.metadata, &workload.metadata].into_iter();
    let maps = metadata.flat_map(|of| [&of.labels, &of.annotations]);
    maps.flat_map(Json::entries).filter(|(key, _)| key.starts_with("shoal."))
}
