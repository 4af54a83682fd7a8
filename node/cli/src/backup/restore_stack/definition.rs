//! The objects of a stack as a restore would create them, and the data of their volumes. This module does no IO.
//!
//! Services refer to networks, secrets and configs by the ids that those have in the backup, until they are
//! [bound](Definition::bind) to the objects of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_model::io::restore::SavedStack;
use shoal_model::spec::backup::{BackupPolicy, is_directory};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::json::name_of;
use shoal_model::spec::registry_auth::RegistryAuth;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::written_data;

pub(super) const CONTAINER: &str = "/TaskTemplate/ContainerSpec";
/// The second list is deprecated.
pub(super) const NETWORK_LISTS: [&str; 2] = ["/TaskTemplate/Networks", "/Networks"];
/// The list of a container's references, and the fields of each with the id and the name.
const REFERENCES: [[&str; 3]; 2] =
    [["Secrets", "SecretID", "SecretName"], ["Configs", "ConfigID", "ConfigName"]];

#[derive(Default)]
pub(super) struct Definition {
    /// Sorted by name.
    pub(super) services: Vec<ServiceDefinition>,
    pub(super) networks: BTreeMap<String, Value>,
    pub(super) assets: BTreeMap<String, (AssetKind, Value)>,
    /// For each volume or directory that was backed up, the name of its data in the backups.
    pub(super) sources: BTreeMap<String, String>,
    /// The services that have dumps, with their volumes. All names are those in the backups, also for a twin.
    pub(super) dumped: BTreeMap<String, BTreeSet<String>>,
    pub(super) notes: Vec<String>,
}

#[derive(Clone)]
pub(super) struct ServiceDefinition {
    pub(super) spec: Value,
    pub(super) registry_auth: Option<RegistryAuth>,
}

/// The elements of the list at a JSON pointer.
pub(super) fn items_mut<'v>(
    spec: &'v mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'v mut Value> + use<'v> {
    spec.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Keeps the labels of a service, a container or another object whose names pass the test.
pub(super) fn retain_labels(object: &mut Value, is_kept: impl Fn(&str) -> bool) {
    if let Some(labels) = object.get_mut("Labels").and_then(Value::as_object_mut) {
        labels.retain(|name, _| is_kept(name));
    }
}

/// The volumes that the source of a mount names, one for each slot unless the source has an unknown placeholder.
pub(super) fn expand_source(spec: &SubmittedSpec, source: &str) -> Vec<String> {
    written_data::expand_source(spec, source, spec.mode.count().unwrap_or(1))
}

pub(super) fn list_volumes(spec: &SubmittedSpec) -> BTreeSet<String> {
    spec.task_template.volume_names().flat_map(|source| expand_source(spec, source)).collect()
}

pub(super) fn list_dumped(services: &[ServiceDefinition]) -> BTreeMap<String, BTreeSet<String>> {
    let has_dump = |service: &&ServiceDefinition| {
        BackupPolicy::parse(&service.fields()).is_ok_and(|policy| policy.dump.is_some())
    };
    let dumped = services.iter().filter(has_dump);
    dumped.map(|service| (service.name().to_owned(), service.volumes())).collect()
}

impl ServiceDefinition {
    pub(super) fn name(&self) -> &str {
        name_of(&self.spec).unwrap_or_default()
    }

    pub(super) fn fields(&self) -> SubmittedSpec {
        SubmittedSpec::of(&self.spec)
    }

    pub(super) fn volumes(&self) -> BTreeSet<String> {
        list_volumes(&self.fields())
    }

    pub(super) fn network_ids(&self) -> Vec<String> {
        self.fields().all_networks().map(|network| network.target.clone()).collect()
    }

    pub(super) fn asset_ids(&self) -> Vec<String> {
        let fields = self.fields();
        let secrets = fields.container().secrets.iter().map(|secret| &secret.secret_id);
        let configs = fields.container().configs.iter().map(|config| &config.config_id);
        secrets.chain(configs).cloned().collect()
    }
}

impl Definition {
    pub(super) fn of(saved: &SavedStack) -> Self {
        let mut services = Vec::from_iter(saved.services.iter().map(|service| ServiceDefinition {
            spec: service.spec.clone(),
            registry_auth: service.registry_auth.clone(),
        }));
        services.sort_by(|one, other| one.name().cmp(other.name()));
        let assets = saved.assets.iter();
        Self {
            dumped: list_dumped(&services),
            services,
            networks: saved.networks.clone(),
            assets: assets.map(|(id, one)| (id.clone(), (one.kind, one.spec.clone()))).collect(),
            sources: saved.backed_up.iter().map(|name| (name.clone(), name.clone())).collect(),
            notes: Vec::new(),
        }
    }

    pub(super) fn directories(&self) -> impl Iterator<Item = &String> {
        self.sources.keys().filter(|name| is_directory(name))
    }

    /// Returns the spec with references to the cluster's objects. `asset_ids` has their ids by their kinds and names.
    pub(super) fn bind(
        &self,
        service: &ServiceDefinition,
        asset_ids: &BTreeMap<(AssetKind, String), String>,
    ) -> Value {
        let mut spec = service.spec.clone();
        for list in NETWORK_LISTS {
            for attachment in items_mut(&mut spec, list) {
                let network = attachment["Target"].as_str().and_then(|id| self.networks.get(id));
                if let Some(name) = network.and_then(name_of) {
                    attachment["Target"] = json!(name);
                }
            }
        }
        for [list, id_field, name_field] in REFERENCES {
            for reference in items_mut(&mut spec, &format!("{CONTAINER}/{list}")) {
                let asset = reference[id_field].as_str().and_then(|id| self.assets.get(id));
                let key = asset.and_then(|(kind, spec)| Some((*kind, name_of(spec)?.to_owned())));
                // The node refuses a reference without an id, whereas the old id could be that of the original's secret.
                reference[id_field] = json!(key.as_ref().and_then(|key| asset_ids.get(key)));
                if let Some((_, name)) = key {
                    reference[name_field] = json!(name);
                }
            }
        }
        spec
    }
}
