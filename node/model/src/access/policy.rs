//! The policy of a namespace: the settings that could reach a host or another namespace, and the allowance that each needs.
//!
//! The policy belongs to the namespace and not to the user, as in Kubernetes' Pod Security: a deployer who may change the
//! image of a privileged service is root. It is checked on the complete resulting spec.

use std::fmt;

use membership::id::{AssetId, NetworkId};
use serde_json::Value;

use super::allowance::{Allowance, AllowanceKind, capability, is_default_capability};
use super::fields::{self, Class, Fields};
use super::namespace::{Namespace, Namespaces};
use super::routing;
use crate::spec::backup;
use crate::spec::composition::Composition;
use crate::spec::document::{Definition, EndpointPort};
use crate::spec::files::{AssetKind, SecretDriver};
use crate::spec::logs::KEEP_LABEL;
use crate::spec::objects::{AssetSpec, NetworkSpec};
use crate::spec::schema::{
    ContainerSpec, Driver, Mount, STACK_LABEL, StringMap, SubmittedSpec, TaskTemplate,
};
use crate::spec::volumes::COPIES;
use crate::spec::{endpoints, lifecycle, routes, volume_policy};
use crate::spec::{one_off, private_ports};
use crate::terminal::escape_line;

/// How many violations an error message lists.
const MAX_LISTED: usize = 5;
/// The placeholders whose values a deployer cannot choose.
const TRUSTED_PLACEHOLDERS: [&str; 6] =
    [".Task.Slot", ".Task.Index", ".Task.ID", ".Service.ID", ".Node.ID", ".Node.Hostname"];

/// A setting that the policy refuses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub setting: String,
    pub remedy: Remedy,
    /// Protocol 16 lacked the rule, so a stored service may break it.
    pub is_recent_rule: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    Allow(Allowance),
    /// No allowance covers the setting. The text says how to change it.
    Change(String),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match &self.remedy {
            Remedy::Allow(allowance) => format!("{} needs --allow {allowance}", self.setting),
            Remedy::Change(advice) => format!("{}: {advice}", self.setting),
        };
        f.write_str(&crate::slot::truncate_middle(&escape_line(&text), 300))
    }
}

/// The error message for the violations of one object, such as `service shop_web`.
pub fn refusal(namespace: &Namespace, object: &str, violations: &[Violation]) -> String {
    let listed: Vec<String> = violations.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    let mut text = format!("namespace {} refuses {object}: {}", namespace.name, listed.join("; "));
    if violations.len() > MAX_LISTED {
        text += &format!("; and {} more", violations.len() - MAX_LISTED);
    }
    if violations.iter().any(|violation| matches!(violation.remedy, Remedy::Allow(_))) {
        let name = &namespace.name;
        text += &format!(". An admin adds allowances with `shoal namespace update {name}`");
    }
    text + ". Nothing was changed"
}

/// Resolves the ids in a spec. The names that a client sends beside them are not trusted.
pub trait Names {
    fn network(&self, id: NetworkId) -> Option<&str>;
    fn asset(&self, kind: AssetKind, id: AssetId) -> Option<&str>;
}

/// Collects the violations of one object.
#[derive(Debug)]
pub struct Checker<'a> {
    namespaces: &'a Namespaces,
    namespace: &'a Namespace,
    violations: Vec<Violation>,
}

impl<'a> Checker<'a> {
    pub fn new(namespaces: &'a Namespaces, namespace: &'a Namespace) -> Self {
        Self { namespaces, namespace, violations: Vec::new() }
    }

    pub fn service(mut self, json: &Value, names: &impl Names) -> Vec<Violation> {
        self.fields(fields::SERVICE, json);
        let spec = SubmittedSpec::of(json);
        let task = &spec.task_template;
        let container = spec.container();
        if spec.name.contains('.') {
            self.refuse("the name", "remove the dots, or it could shadow a DNS name");
        }
        self.stack_label(spec.label(STACK_LABEL));
        routing::check(&mut self, &spec.labels);
        for label in backup::LABELS.into_iter().filter(|label| spec.label(label).is_some()) {
            self.need(format!("the label {label}"), AllowanceKind::Backup, "");
        }
        if let Some(pool) = spec.pool() {
            self.need("a pool of restricted hosts", AllowanceKind::Pool, pool);
        }
        self.container(container);
        self.log_driver(&task.log_driver);
        container.mounts.iter().for_each(|mount| self.mount(mount));
        task.composition()
            .unwrap_or_default()
            .iter()
            .for_each(|composition| self.composition(composition));
        for file in task.files().unwrap_or_default() {
            let needed = match file.kind {
                AssetKind::Secret => AllowanceKind::Secret,
                AssetKind::Config => AllowanceKind::Config,
            };
            if let Some(name) = names.asset(file.kind, file.id) {
                self.use_object(file.kind.name(), needed, name);
            }
        }
        for attachment in spec.all_networks() {
            self.attachment(&attachment.target, &spec, names);
        }
        let ports = spec.all_ports();
        let has_mesh_port = ports.iter().any(|port| port.publish_mode != "host");
        if has_mesh_port || !routes::of_spec(&spec).0.is_empty() {
            self.recent_rule(|checker| {
                checker.shared_hostname(&spec, "of published ports and HTTP routes")
            });
        }
        for port in ports {
            match port.published_port {
                ..=0 => self.refuse("a port without a published number", "choose an allowed one"),
                port => self.need(format!("port {port}"), AllowanceKind::Ports, &port.to_string()),
            }
        }
        self.violations
    }

    /// Checks the definition of a document.
    pub fn definition(mut self, definition: &Definition, names: &impl Names) -> Vec<Violation> {
        match definition {
            Definition::Binding => {}
            Definition::Endpoint(endpoint) => {
                let network = names.network(endpoint.network).unwrap_or_default();
                if !self.owns(network) {
                    self.refuse(
                        format!("the network {network}"),
                        "an endpoint's name could shadow others there",
                    );
                }
                for port in endpoint.ports.iter().flat_map(EndpointPort::node_ports) {
                    self.need(format!("port {port}"), AllowanceKind::Ports, &port.to_string());
                }
            }
            // It applies only to the pods in the namespace of its document.
            Definition::NetworkPolicy(_) => {}
            Definition::Budget(budget) => self.document(&budget.prefix),
            Definition::Routes(routes) => {
                routing::check(&mut self, &routes.labels);
                // The author of a document has never seen the labels that it was translated to.
                for violation in &mut self.violations {
                    if violation.remedy == Remedy::Change(routing::NEEDS_HOST.to_owned()) {
                        violation.setting =
                            "a default backend, or a rule without a host".to_owned();
                        violation.remedy = Remedy::Change("give every rule a host".to_owned());
                    }
                }
                self.violations.dedup();
                routes.targets.values().for_each(|target| self.document(&target.endpoint));
                for (host, document) in &routes.certificates {
                    self.need(format!("a certificate for {host}"), AllowanceKind::Domain, host);
                    self.document(document);
                }
            }
            Definition::Autoscaler(autoscaler) => self.document(&autoscaler.service),
        }
        self.violations
    }

    fn composition(&mut self, composition: &Composition) {
        composition.documents().for_each(|(name, _)| self.document(name));
        if composition.joins_host_processes {
            self.need("hostPID", AllowanceKind::Privileged, "");
        }
        for other in composition.others.values() {
            self.fields(fields::TASK_TEMPLATE, &other.template);
            let template = TaskTemplate::of(&other.template);
            self.container(template.container());
            template.container().mounts.iter().for_each(|mount| self.mount(mount));
        }
    }

    fn document(&mut self, name: &str) {
        if !self.owns(name) {
            self.refuse_name(format!("the reference to {name}"));
        }
    }

    /// Checks a secret or a config.
    pub fn asset(mut self, kind: AssetKind, spec: &Value) -> Vec<Violation> {
        self.fields(fields::ASSET, spec);
        let spec = AssetSpec::from(spec);
        self.stack_label(spec.labels.get(STACK_LABEL).map(String::as_str));
        if let Some(SecretDriver { plugin, .. }) = SecretDriver::of(kind, &spec) {
            self.need("a secret driver", AllowanceKind::SecretDriver, &plugin);
        }
        self.violations
    }

    pub fn network(mut self, spec: &Value) -> Vec<Violation> {
        self.fields(NetworkSpec::FIELDS, spec);
        let spec = NetworkSpec::from(spec);
        self.stack_label(spec.labels.get(STACK_LABEL).map(String::as_str));
        if spec.ingress {
            self.refuse("an ingress network", "it serves all namespaces");
        }
        if spec.name.contains('.') {
            self.refuse("the name", "remove the dots, or it could shadow a DNS name");
        }
        let has_ipam = !matches!(spec.ipam.driver.as_str(), "" | "default")
            || !spec.ipam.config.is_empty()
            || spec.ipam.options.values().any(|value| !value.is_empty());
        let settings = [
            ("a driver other than overlay", !matches!(spec.driver.as_str(), "" | "overlay")),
            ("an option other than encrypted", spec.options.keys().any(|name| name != "encrypted")),
            ("a subnet or IPAM setting", has_ipam),
            ("a config network", spec.config_only || spec.config_name().is_some()),
        ];
        for (setting, _) in settings.into_iter().filter(|(_, is_set)| *is_set) {
            self.need(setting, AllowanceKind::NetworkOptions, "");
        }
        self.violations
    }

    fn fields(&mut self, fields: Fields, spec: &Value) {
        fields::walk(fields, "", spec, &mut |path, class, value| match class {
            None => self.refuse(format!("the field {path}"), "this version does not know it"),
            Some(Class::Privileged) if value != "default" => {
                self.need(path, AllowanceKind::Privileged, "");
            }
            // Admins list these fields with clients that print them as they are.
            Some(Class::Open | Class::Checked)
                if has_control_characters(value, path.ends_with("Labels")) =>
            {
                self.refuse_control_characters(&format!("the field {path}"));
            }
            Some(_) => {}
        });
    }

    fn container(&mut self, container: &ContainerSpec) {
        for name in container.capability_add.iter().map(|name| capability(name)) {
            if !is_default_capability(&name) {
                self.need("an added capability", AllowanceKind::Capability, &name);
            }
        }
        for name in container.sysctls.keys() {
            self.need("a sysctl", AllowanceKind::Sysctl, name);
        }
        if container.oom_score_adj < 0 {
            self.need("a negative OomScoreAdj", AllowanceKind::Privileged, "");
        }
        for (name, value) in &container.labels {
            match (name.as_str(), value.as_str()) {
                ("shoal.privileged", "false") | ("shoal.devices", "") | (KEEP_LABEL, _) => {}
                ("shoal.privileged" | "shoal.devices", _) => {
                    self.need(format!("the label {name}"), AllowanceKind::Privileged, "");
                }
                // The ports are checked with the others, and a container that waits for a client gains nothing.
                (private_ports::LABEL | one_off::CONTAINER_LABEL, _) => {}
                // Probes reach only the task, and its other containers get no more than its main one.
                _ if lifecycle::is_label(name) => {}
                _ => self.engine_label(name, value),
            }
        }
        // A Traefik with the Docker provider reads these.
        routing::check(self, &container.labels);
    }

    fn mount(&mut self, mount: &Mount) {
        let source = mount.source.as_str();
        match mount.kind.as_str() {
            "tmpfs" => {}
            "bind" if source.ends_with(":ro") => {
                self.refuse(format!("the path {source}"), "rename it")
            }
            "bind" => {
                // Only exact paths are allowed, because a tenant can create symbolic links below one.
                let mode = if mount.read_only { ":ro" } else { "" };
                self.need("a bind mount", AllowanceKind::Bind, &format!("{source}{mode}"));
                if mount.bind_options.propagation.ends_with("shared") {
                    self.need("shared propagation", AllowanceKind::Privileged, "");
                }
            }
            "" | "volume" => {
                if source.contains("{{") && !self.owns_template(source) {
                    self.refuse_name(format!("the volume {source}"));
                } else if !source.contains("{{") && !source.is_empty() {
                    self.use_object("volume", AllowanceKind::Volume, source);
                }
                self.volume_options(
                    &mount.volume_options.driver_config,
                    &mount.volume_options.labels,
                );
            }
            other => self.refuse(format!("the mount type {other}"), "use volume or tmpfs"),
        }
    }

    fn volume_options(&mut self, driver: &Driver, labels: &StringMap) {
        // With options, the local driver mounts any device or path of the host.
        let name = if driver.name.is_empty() { "local" } else { &driver.name };
        if name != "local" || !driver.options.is_empty() {
            self.need("a volume driver or option", AllowanceKind::VolumeDriver, name);
        }
        let is_replication = |name: &str| name == COPIES || volume_policy::LABELS.contains(&name);
        for (name, value) in labels.iter().filter(|(name, _)| !is_replication(name)) {
            self.engine_label(name, value);
        }
    }

    /// Log drivers run in the engine, with the host's network and files.
    fn log_driver(&mut self, driver: &Driver) {
        let is_local = matches!(driver.name.as_str(), "json-file" | "local" | "none");
        let mut options = driver.options.keys();
        if driver.name.is_empty()
            && options.any(|option| !matches!(&**option, "max-size" | "max-file"))
        {
            self.refuse("a log option without a driver", "name the driver");
        } else if !driver.name.is_empty() && !is_local {
            self.need("a log driver", AllowanceKind::LogDriver, &driver.name);
        }
    }

    fn attachment(&mut self, target: &str, spec: &SubmittedSpec, names: &impl Names) {
        let known = target.parse().ok().and_then(|id| names.network(id));
        // The id of a predefined network is its name, padded with zeros.
        let name = known.unwrap_or(target.trim_end_matches('0'));
        if name == "none" || known.is_some_and(|name| self.owns(name)) {
            return;
        }
        self.need(format!("the network {name}"), AllowanceKind::Network, name);
        // No names are resolved on the host's network.
        if name == "host" {
            return;
        }
        self.shared_hostname(spec, name);
        let defined = spec
            .labels
            .keys()
            .filter_map(|label| label.strip_prefix(endpoints::PREFIX)?.split('.').next());
        for endpoint in defined {
            if !self.owns(&endpoint.to_ascii_lowercase()) {
                self.refuse_name(format!("the endpoint {endpoint} on the shared network {name}"));
            }
        }
    }

    /// An engine resolves the hostnames of its containers for all their neighbours, before shoal is asked.
    fn shared_hostname(&mut self, spec: &SubmittedSpec, network: &str) {
        let hostname = &spec.container().hostname;
        let example = hostname.replace(' ', "").replace("{{.Service.Name}}", &spec.name);
        let example = TRUSTED_PLACEHOLDERS
            .iter()
            .fold(example, |text, name| text.replace(&format!("{{{{{name}}}}}"), "?"));
        let setting = format!("the hostname {hostname} on the shared network {network}");
        if !hostname.is_empty() && !self.owns(&example) {
            self.refuse_name(setting);
        } else if example.contains(['.', '{']) {
            self.refuse(setting, "remove the dots, and placeholders that could expand to dots");
        }
    }

    /// Checks a label that the engine stores. shoal recognises its own containers and volumes by such labels.
    fn engine_label(&mut self, name: &str, value: &str) {
        if name.starts_with("shoal.") || name.starts_with("com.docker.swarm.") {
            self.refuse(format!("the label {name}"), "it is reserved, or in the wrong place");
        }
        if name == STACK_LABEL {
            self.stack_label(Some(value));
        }
    }

    /// `docker stack rm` and `docker stack deploy --prune` remove objects by this label.
    fn stack_label(&mut self, stack: Option<&str>) {
        if let Some(stack) = stack.filter(|stack| !self.owns(stack)) {
            self.refuse_name(format!("the stack {stack}"));
        } else if stack.is_some_and(|stack| stack.contains(['\n', '\t'])) {
            self.refuse_control_characters("the stack's name");
        }
    }

    fn use_object(&mut self, noun: &str, kind: AllowanceKind, name: &str) {
        if !self.owns(name) {
            self.need(format!("a {noun} outside the namespace"), kind, name);
        }
    }

    pub(super) fn owns(&self, name: &str) -> bool {
        self.namespaces.owner(name).is_some_and(|owner| owner.name == self.namespace.name)
    }

    /// Whether the namespace owns every name that a template can expand to.
    fn owns_template(&self, text: &str) -> bool {
        // A placeholder may trim the text before it, but only white space.
        text.split_once("{{").map_or(self.owns(text), |(start, _)| self.owns(&format!("{start}.")))
    }

    pub(super) fn need(&mut self, setting: impl Into<String>, kind: AllowanceKind, value: &str) {
        if !self.namespace.allows(kind, value) {
            self.add(setting.into(), Remedy::Allow(Allowance::new(kind, value)));
        }
    }

    pub(super) fn refuse(&mut self, setting: impl Into<String>, advice: &str) {
        self.add(setting.into(), Remedy::Change(advice.to_owned()));
    }

    pub(super) fn refuse_name(&mut self, setting: String) {
        let advice = format!("begin the name with {0}_ or {0}-", self.namespace.name);
        self.add(setting, Remedy::Change(advice));
    }

    fn refuse_control_characters(&mut self, setting: &str) {
        self.recent_rule(|checker| checker.refuse(setting, "remove its control characters"));
    }

    fn recent_rule(&mut self, check: impl FnOnce(&mut Self)) {
        let known = self.violations.len();
        check(self);
        self.violations[known..].iter_mut().for_each(|violation| violation.is_recent_rule = true);
    }

    fn add(&mut self, setting: String, remedy: Remedy) {
        let violation = Violation { setting, remedy, is_recent_rule: false };
        if !self.violations.iter().take(MAX_LISTED).any(|known| *known == violation) {
            self.violations.push(violation);
        }
    }
}

/// Whether any key or string has a control character. With `is_multiline`, strings may have line breaks and tabs.
fn has_control_characters(value: &Value, is_multiline: bool) -> bool {
    match value {
        Value::String(text) if is_multiline => text
            .lines()
            .flat_map(|line| line.split('\t'))
            .any(|part| part.contains(char::is_control)),
        Value::String(text) => text.contains(char::is_control),
        Value::Array(items) => items.iter().any(|item| has_control_characters(item, is_multiline)),
        Value::Object(entries) => entries.iter().any(|(key, entry)| {
            key.contains(char::is_control) || has_control_characters(entry, is_multiline)
        }),
        _ => false,
    }
}

/// Drops `NET_RAW` from a task template, unless the namespace allows it. With it a task could forge packets on a shared
/// network.
pub fn drop_raw_sockets(namespace: &Namespace, template: &mut TaskTemplate) {
    if let Some(container) = &mut template.container_spec
        && !namespace.allows(AllowanceKind::Capability, "NET_RAW")
    {
        container.capability_drop.push("CAP_NET_RAW".to_owned());
    }
}
