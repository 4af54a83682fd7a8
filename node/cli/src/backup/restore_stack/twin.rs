//! Derives the twin of a stack: a copy under another name that shares nothing with the original. This module does no IO.
//!
//! Every network, volume, secret and config that a service uses gets a copy with the twin's prefix, even an external one. A host's
//! directory becomes a volume if it has a backup. Mounts and networks that cannot be copied are left out, as are jobs and
//! everything that attracts traffic.
//!
//! The twin has the original's credentials and its queued work, so all its networks are [isolated](shoal_model::spec::twin::is_isolated),
//! and no service is without one. They have other names than those of a deploy, because a network's settings cannot be changed.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_compose::{CONTAINER_NAME_LABEL, DIRECTORY_LABEL};
use shoal_model::spec::json::{name_of, with_replicas};
use shoal_model::spec::network_policy::allow_from;
use shoal_model::spec::networks::PROVIDER_LABEL;
use shoal_model::spec::scale::SCALE_LABEL;
use shoal_model::spec::schema::{STACK_LABEL, SubmittedSpec};
use shoal_model::spec::sharing::PRIORITY_LABEL;
use shoal_model::spec::twin::{HOLD_LABEL, LABEL};
use shoal_model::spec::volume_policy::WITH;
use shoal_model::spec::volume_size::SIZE;
use shoal_model::spec::volumes::{COPIES, PER_HOST};
use shoal_model::spec::written_data::PROJECT_DIRECTORIES;
use shoal_model::spec::{backup, deployment, private_ports, proxy_protocol, start_order};
use shoal_secrets::credentials;
use shoal_wire::v1::VERSION_OF_LABEL;

use super::definition::{
    CONTAINER, Definition, NETWORK_LISTS, ServiceDefinition, expand_source, items_mut,
    retain_labels,
};
use crate::exit::Failure;

const MAX_ASSET_NAME_BYTES: usize = 64;
const MAX_NETWORK_NAME_BYTES: usize = 63;
/// The key in a definition of the network for the services that would otherwise be on the engine's default bridge.
const FALLBACK_NETWORK: &str = "fallback";
/// Other drivers send the logs to a server.
const LOCAL_LOG_DRIVERS: [&str; 5] = ["", "json-file", "local", "journald", "none"];
/// The labels from which shoal's ingress and other proxies take routes.
const ROUTE_PREFIXES: [&str; 2] = ["traefik.", "caddy"];
/// The endings of shoal's container labels that give access to the host.
const HOST_ACCESS: [&str; 2] = [".devices", ".privileged"];

pub(super) struct Twin<'a> {
    pub(super) stack: &'a str,
    pub(super) name: &'a str,
    /// Whether it may have the label that excludes it from backups. Otherwise its volumes get their own series.
    pub(super) opts_out: bool,
    /// The value of the label that holds its services, if they are to be held.
    pub(super) hold: Option<&'a str>,
}

fn is_route(label: &str) -> bool {
    ROUTE_PREFIXES.iter().any(|prefix| label.to_ascii_lowercase().starts_with(prefix))
}

fn is_host_access(label: &str) -> bool {
    label.starts_with("shoal.")
        && !label.contains(".env.")
        && HOST_ACCESS.iter().any(|ending| label.ends_with(ending))
}

/// Replaces each entry of a label that is a list.
fn edit_list(object: &mut Value, label: &str, edit: impl Fn(&str) -> String) {
    if let Some(text) = object["Labels"][label].as_str() {
        let entries = text.split(|c: char| c == ',' || c.is_whitespace());
        let entries = Vec::from_iter(entries.filter(|entry| !entry.is_empty()).map(edit));
        object["Labels"][label] = json!(entries.join(","));
    }
}

fn shorten(name: String, max_bytes: usize) -> String {
    if name.len() <= max_bytes {
        return name;
    }
    let hash = credentials::hash(name.as_bytes()).0;
    format!("{name:.stem$}-{hash:.8}", stem = max_bytes - 9)
}

/// `value` must differ from that of an earlier hold.
pub(super) fn hold(spec: &mut Value, value: &str) {
    spec["Labels"][HOLD_LABEL] = json!(value);
}

fn derive_logging(spec: &mut Value) {
    let driver = spec["TaskTemplate"]["LogDriver"]["Name"].as_str().unwrap_or_default();
    if !LOCAL_LOG_DRIVERS.contains(&driver)
        && let Some(task) = spec["TaskTemplate"].as_object_mut()
    {
        task.remove("LogDriver");
    }
}

impl Twin<'_> {
    /// # Errors
    /// Two objects would get the same name, or one would get the name of an object of the original.
    pub(super) fn derive(&self, mut original: Definition) -> Result<Definition, Failure> {
        let mut twin = Definition { dumped: original.dumped.clone(), ..Definition::default() };
        let is_job = |service: &mut ServiceDefinition| service.fields().mode.kind().is_job();
        for job in original.services.extract_if(.., is_job) {
            twin.notes.push(format!("job {} is left out", job.name()));
        }
        for (id, spec) in &original.networks {
            twin.networks.insert(id.clone(), self.derive_network(spec));
        }
        let mut fallback = self.derive_network(&Value::Null);
        fallback["Name"] =
            json!(shorten(format!("{}_isolated", self.name), MAX_NETWORK_NAME_BYTES));
        twin.networks.insert(FALLBACK_NETWORK.to_owned(), fallback);
        for (id, (kind, spec)) in &original.assets {
            twin.assets.insert(id.clone(), (*kind, self.derive_asset(spec)));
        }
        // The new name of each object, by its kind and its old name.
        let mut names = BTreeMap::new();
        for service in &original.services {
            let mut spec = service.spec.clone();
            spec["Name"] = json!(self.rename(service.name()));
            self.derive_labels(&mut spec, &original);
            self.derive_container(&mut spec, &original, &mut twin.notes);
            derive_logging(&mut spec);
            self.derive_neighbors(&mut spec, &original);
            self.derive_attachments(&mut spec, service.name(), &original, &mut twin.notes);
            let volumes = self.derive_mounts(&mut spec, service, &original, &mut twin.notes);
            for (old, new) in volumes {
                twin.sources.extend(original.sources.get(&old).map(|it| (new.clone(), it.clone())));
                names.insert(("volume", old), new);
            }
            names.insert(("service", service.name().to_owned()), self.rename(service.name()));
            twin.services.push(ServiceDefinition { spec, ..service.clone() });
        }
        let name = |spec: &Value| name_of(spec).unwrap_or_default().to_owned();
        for (id, spec) in &original.networks {
            names.insert(("network", name(spec)), name(&twin.networks[id]));
        }
        for (id, (kind, spec)) in &original.assets {
            names.insert((kind.name(), name(spec)), name(&twin.assets[id].1));
        }
        check_distinct(&names)?;
        if !self.opts_out {
            twin.notes.push(
                "its namespace may not opt out of backups, so its volumes get their own".into(),
            );
        }
        Ok(twin)
    }

    /// Gives the name that `shoal deploy` would give to the same object of the twin.
    fn rename(&self, name: &str) -> String {
        let own = name.strip_prefix(self.stack).and_then(|rest| rest.strip_prefix('_'));
        format!("{}_{}", self.name, own.unwrap_or(name))
    }

    fn rename_asset(&self, name: &str) -> String {
        shorten(self.rename(name), MAX_ASSET_NAME_BYTES)
    }

    fn mark(&self, object: &mut Value) {
        object["Labels"][STACK_LABEL] = json!(self.name);
        object["Labels"][LABEL] = json!(self.stack);
    }

    /// It is always an overlay with its own subnet, because another driver could lead to the hosts' network.
    fn derive_network(&self, old: &Value) -> Value {
        let name = format!("{}-isolated", self.rename(name_of(old).unwrap_or_default()));
        let name = shorten(name, MAX_NETWORK_NAME_BYTES);
        let mut spec = json!({"Name": name, "Driver": "overlay", "Internal": true});
        if old["Attachable"] == true {
            spec["Attachable"] = json!(true);
        }
        if let Some(encrypted) = old["Options"].get("encrypted") {
            spec["Options"] = json!({"encrypted": encrypted});
        }
        self.mark(&mut spec);
        spec
    }

    fn derive_asset(&self, old: &Value) -> Value {
        let mut spec = old.clone();
        spec["Name"] = json!(self.rename_asset(name_of(old).unwrap_or_default()));
        edit_list(&mut spec, VERSION_OF_LABEL, |name| self.rename_asset(name));
        self.mark(&mut spec);
        spec
    }

    fn derive_labels(&self, spec: &mut Value, original: &Definition) {
        let fields = SubmittedSpec::of(spec);
        if fields.label(SCALE_LABEL).is_some() {
            *spec = with_replicas(spec, 1);
        }
        // With a higher priority, it could preempt the tasks of production.
        let is_low = fields.label(PRIORITY_LABEL).is_some_and(|text| text.trim().starts_with('-'));
        retain_labels(spec, |label| {
            !is_route(label)
                && !label.starts_with(SCALE_LABEL)
                && !label.starts_with(deployment::CANARY_LABEL)
                && !backup::LABELS.contains(&label)
                && ![proxy_protocol::LABEL, PER_HOST, CONTAINER_NAME_LABEL].contains(&label)
                && ![HOLD_LABEL, PROJECT_DIRECTORIES].contains(&label)
                && (label != PRIORITY_LABEL || is_low)
        });
        if let Some(endpoint) = spec.get_mut("EndpointSpec").and_then(Value::as_object_mut) {
            endpoint.remove("Ports");
        }
        self.mark(spec);
        if self.opts_out {
            spec["Labels"][backup::TARGETS] = json!("none");
        }
        if let Some(value) = self.hold {
            hold(spec, value);
        }
        edit_list(spec, WITH, |key| {
            if key == self.stack { self.name.to_owned() } else { self.rename(key) }
        });
        let rename_service = |entry: &str| {
            let name = entry.split(':').next().unwrap_or_default();
            let is_own = original.services.iter().any(|service| service.name() == name);
            if is_own { self.rename(entry) } else { entry.to_owned() }
        };
        edit_list(spec, start_order::LABEL, rename_service);
        edit_list(spec, allow_from::LABEL, rename_service);
    }

    fn derive_container(&self, spec: &mut Value, original: &Definition, notes: &mut Vec<String>) {
        let fields = SubmittedSpec::of(spec);
        let Some(container) = spec.pointer_mut(CONTAINER) else { return };
        let labels = &fields.container().labels;
        for label in labels.keys().filter(|label| is_host_access(label)) {
            notes.push(format!("{} does not get the label {label}", fields.name));
        }
        // A variable may name its secret or config.
        let rename_source = |entry: &str| {
            let Some((noun, rest)) = entry.split_once(':') else { return entry.to_owned() };
            let (name, key) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let mut assets = original.assets.values();
            if assets.any(|(kind, spec)| kind.name() == noun && name_of(spec) == Some(name)) {
                format!("{noun}:{}{key}", self.rename_asset(name))
            } else {
                entry.to_owned()
            }
        };
        for (label, value) in labels.iter().filter(|(label, _)| label.starts_with("shoal.")) {
            let entries = Vec::from_iter(value.split(',').map(|entry| {
                let renamed = rename_source(entry.trim());
                if renamed == entry.trim() { entry.to_owned() } else { renamed }
            }));
            container["Labels"][label] = json!(entries.join(","));
        }
        retain_labels(container, |label| {
            !is_route(label) && !is_host_access(label) && label != private_ports::LABEL
        });
        container["Labels"][STACK_LABEL] = json!(self.name);
    }

    /// Makes a service follow the twin's services, and use their networks, instead of the original's.
    fn derive_neighbors(&self, spec: &mut Value, original: &Definition) {
        for constraint in items_mut(spec, "/TaskTemplate/Placement/Constraints") {
            let text = constraint.as_str().unwrap_or_default();
            if let Some((key, name)) = text.split_once("==")
                && key.trim() == "service.name"
                && original.services.iter().any(|service| service.name() == name.trim())
            {
                *constraint = json!(format!("service.name=={}", self.rename(name.trim())));
            }
        }
        if let Some(Value::String(provider)) =
            spec.pointer_mut(&format!("{CONTAINER}/Labels/{PROVIDER_LABEL}"))
        {
            *provider = self.rename(provider);
        }
    }

    /// All its networks are its own, so the aliases stay. The old name becomes one too, because variables may have it.
    fn derive_attachments(
        &self,
        spec: &mut Value,
        old_name: &str,
        original: &Definition,
        notes: &mut Vec<String>,
    ) {
        // It keeps the network `none`, and is as isolated as the service whose network it uses.
        if SubmittedSpec::of(spec).container().labels.contains_key(PROVIDER_LABEL) {
            return;
        }
        let is_copied = |attachment: &Value| {
            attachment["Target"].as_str().is_some_and(|id| original.networks.contains_key(id))
        };
        for list in NETWORK_LISTS {
            let Some(Value::Array(attachments)) = spec.pointer_mut(list) else { continue };
            if !attachments.iter().all(is_copied) {
                notes.push(format!("{} is not on its host's network", self.rename(old_name)));
            }
            attachments.retain(is_copied);
            for attachment in attachments {
                let mut aliases = attachment["Aliases"].as_array().cloned().unwrap_or_default();
                aliases.push(json!(old_name));
                attachment["Aliases"] = json!(aliases);
            }
        }
        if SubmittedSpec::of(spec).all_networks().next().is_none() {
            spec["TaskTemplate"]["Networks"] = json!([{"Target": FALLBACK_NETWORK}]);
        }
    }

    /// Returns the new name of each volume, and of each directory that becomes a volume.
    fn derive_mounts(
        &self,
        spec: &mut Value,
        old: &ServiceDefinition,
        original: &Definition,
        notes: &mut Vec<String>,
    ) -> Vec<(String, String)> {
        let (name, pointer) = (self.rename(old.name()), format!("{CONTAINER}/Mounts"));
        let mut sources = BTreeMap::new();
        for mount in items_mut(spec, &pointer) {
            let source = mount["Source"].as_str().unwrap_or_default().to_owned();
            let path = source.trim_end_matches('/');
            match mount["Type"].as_str().unwrap_or_default() {
                "tmpfs" | "image" => {}
                "volume" => {
                    self.isolate_volume(mount, &source);
                    sources.insert(source.clone(), self.rename(&source));
                }
                _ if original.sources.contains_key(path) => {
                    let words = path.split(|c: char| !c.is_ascii_alphanumeric());
                    let volume =
                        format!("{}_{}", self.name, Vec::from_iter(words.skip(1)).join("-"));
                    notes.push(format!("{name} gets volume {volume} instead of directory {path}"));
                    let is_read_only = mount["ReadOnly"] == true;
                    *mount = json!({"Type": "volume", "Source": volume, "Target": mount["Target"], "ReadOnly": is_read_only});
                    mount["VolumeOptions"]["Labels"] = json!({STACK_LABEL: self.name});
                    sources.insert(path.to_owned(), volume);
                }
                _ => {
                    notes.push(format!("{name} does not mount {source}, which has no backup"));
                    mount.take();
                }
            }
        }
        if let Some(Value::Array(mounts)) = spec.pointer_mut(&pointer) {
            mounts.retain(|mount| !mount.is_null());
        }
        sources.remove("");
        let old = old.fields();
        for (source, new) in &sources {
            let label = format!("{COPIES}.{source}");
            let copies = old.label(&label).or(source.starts_with('/').then_some("0"));
            retain_labels(spec, |other| other != label);
            if let Some(copies) = copies {
                spec["Labels"][format!("{COPIES}.{new}")] = json!(copies);
            }
        }
        if let Some(sizes) = old.label(SIZE).filter(|text| text.contains('=')) {
            let sizes = sizes.split(',').map(|entry| self.rename(entry.trim()));
            spec["Labels"][SIZE] = json!(Vec::from_iter(sizes).join(","));
        }
        let new = SubmittedSpec::of(spec);
        let expand = |(source, renamed): (&String, &String)| {
            expand_source(&old, source).into_iter().zip(expand_source(&new, renamed))
        };
        sources.iter().flat_map(expand).collect()
    }

    /// A driver or its options would lead to the original's data under any name.
    fn isolate_volume(&self, mount: &mut Value, source: &str) {
        if let Some(options) = mount.get_mut("VolumeOptions").and_then(Value::as_object_mut) {
            options.remove("DriverConfig");
        }
        if !source.is_empty() {
            mount["Source"] = json!(self.rename(source));
            let options = &mut mount["VolumeOptions"];
            retain_labels(options, |label| ![DIRECTORY_LABEL, "shoal.shared"].contains(&label));
            options["Labels"][STACK_LABEL] = json!(self.name);
        }
    }
}

fn check_distinct(names: &BTreeMap<(&str, String), String>) -> Result<(), Failure> {
    let mut taken = BTreeSet::from_iter(names.keys().cloned());
    match names.iter().find(|((kind, _), new)| !taken.insert((*kind, (*new).clone()))) {
        None => Ok(()),
        Some(((kind, old), new)) => Err(Failure::failed(format!(
            "the copy of {kind} {old} would be named {new}, like another {kind} of the stack or of its twin. Nothing was changed. Choose another name, or get the data with `shoal backup fetch`"
        ))),
    }
}
