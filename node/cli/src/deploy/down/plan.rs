//! Decides what the removal of a stack removes and what it keeps. This module does no IO.

use std::collections::{BTreeMap, BTreeSet};

use shoal_compose::{DIRECTORY_LABEL, IMAGE_VOLUME_LABEL};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::spec::volumes::VolumeReplication;
use shoal_model::stack_record::{ImageMount, Ownership, Returning, StackRecord};

use crate::client::docker::{Asset, Document, Network, Service};
use crate::volumes::found::FoundVolumes;

/// What happens to the volumes of a stack.
pub(super) enum Fate {
    Kept,
    Deleted,
    /// Compose gets their data.
    Returned(Returning),
}

/// Adds the volumes that the services mount to those that an earlier command has stored.
pub(super) fn add_mounts(ownership: &mut Ownership, stack: &str, services: &[Service]) {
    let (mut own, mut external) = (BTreeSet::new(), BTreeSet::new());
    for service in services {
        let spec = service.fields();
        let names = VolumeReplication::new(&spec, Vec::new(), 0);
        let replicas = service.counts.desired_tasks;
        for mount in spec
            .container()
            .mounts
            .iter()
            .filter(|mount| mount.kind == "volume" && !mount.source.is_empty())
        {
            let is_own =
                mount.volume_options.labels.get(STACK_LABEL).is_some_and(|its| its == stack);
            if mount.volume_options.labels.contains_key(DIRECTORY_LABEL) {
                ownership.directories.insert(mount.source.clone());
            }
            let slots = 1..=u32::try_from(replicas).unwrap_or(0).max(1);
            for slot in slots {
                let Ok(name) = names.expand(&mount.source, slot) else { continue };
                if mount.volume_options.labels.contains_key(IMAGE_VOLUME_LABEL) {
                    let (service, target) = (spec.name.clone(), mount.target.clone());
                    ownership.images.insert(name.clone(), ImageMount { service, slot, target });
                }
                if is_own {
                    own.insert(name)
                } else {
                    external.insert(name)
                };
            }
        }
    }
    ownership.external.retain(|name| !own.contains(name));
    ownership.external.extend(external);
    ownership.own.extend(own);
    ownership.own.retain(|name| !ownership.external.contains(name));
}

/// The objects of a stack, and the others that may need its volumes.
pub(super) struct Inventory {
    /// Includes the one-off containers.
    pub(super) services: Vec<Service>,
    /// The services outside the stack.
    pub(super) others: Vec<Service>,
    pub(super) networks: Vec<Document<Network>>,
    pub(super) assets: Vec<(AssetKind, Asset)>,
    /// By stack. Includes the other stacks that were removed without their volumes.
    pub(super) recorded: BTreeMap<String, Ownership>,
    pub(super) volumes: FoundVolumes,
    pub(super) ownership: Ownership,
}

/// The objects to remove, in the order of the fields.
pub(super) struct Plan {
    pub(super) services: Vec<Service>,
    pub(super) networks: Vec<Document<Network>>,
    /// Those that must stay have a claim.
    pub(super) volumes: FoundVolumes,
    pub(super) deletes_volumes: bool,
    assets: Vec<(AssetKind, Asset)>,
    pub(super) ownership: Ownership,
}

impl Plan {
    pub(super) fn new(stack: &str, inventory: Inventory, fate: &Fate) -> Self {
        let Inventory {
            services,
            others,
            mut networks,
            assets,
            recorded,
            mut volumes,
            mut ownership,
        } = inventory;
        if !matches!(fate, Fate::Returned(_)) {
            volumes.protect(&(&ownership.external - &ownership.directories), "it is external");
            volumes.protect(
                &ownership.directories,
                "it replaces a directory, so only `shoal volume rm --data` deletes it",
            );
        }
        volumes.mark_users(&others);
        for (other, kept) in recorded {
            if other != stack {
                volumes.protect(&(&kept.own | &kept.external), &format!("stack {other} keeps it"));
            }
        }
        let (known, found) = (ownership.list_all(), volumes.list.iter().map(|volume| &volume.name));
        ownership.own.extend(found.filter(|name| !known.contains(*name)).cloned());
        networks.retain(|network| network.scope == "swarm");
        let deletes_volumes = matches!(fate, Fate::Deleted);
        Self { services, networks, volumes, deletes_volumes, assets, ownership }
    }

    /// Whether the command would change nothing.
    pub(super) fn is_empty(&self) -> bool {
        let has_rest = !self.assets.is_empty() || !self.volumes.is_empty();
        self.services.is_empty() && self.networks.is_empty() && !(has_rest && self.removes_assets())
    }

    /// What to store before the services are removed, if there are any volumes.
    pub(super) fn ownership_to_store(&self) -> Option<&Ownership> {
        (self.ownership != Ownership::default()).then_some(&self.ownership)
    }

    /// Secrets and configs stay for as long as volumes do, because one may be their key.
    pub(super) fn removes_assets(&self) -> bool {
        self.deletes_volumes || self.volumes.is_empty()
    }

    /// The parts of the stack's record that outlast its other configs. An external volume may still have the stack's label, and
    /// only the record protects it from a repeated command.
    pub(super) fn reduce(&self, record: &StackRecord) -> StackRecord {
        let has_any = |names: &BTreeSet<String>| {
            self.volumes.list.iter().any(|volume| names.contains(&volume.name))
        };
        let mut rest = StackRecord::default();
        if has_any(&self.ownership.external) {
            rest.volumes.clone_from(&record.volumes);
        }
        if has_any(&self.ownership.directories) {
            rest.directories.clone_from(&record.directories);
        }
        rest
    }

    /// Returns a line for each service, network and secret.
    pub(super) fn describe(&self) -> Vec<String> {
        let services =
            self.services.iter().map(|service| format!("remove service {}", service.name()));
        let networks =
            self.networks.iter().map(|network| format!("remove network {}", network.name));
        let verb = if self.removes_assets() { "remove" } else { "keep" };
        let secrets = self.assets.iter().filter(|(kind, _)| *kind == AssetKind::Secret);
        let secrets = secrets.map(|(_, secret)| format!("{verb} secret {}", secret.name()));
        services.chain(networks).chain(secrets).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use shoal_wire::v1::{HostLeftovers, Leftovers};

    use super::*;
    use crate::client::docker::parse;

    #[test]
    fn a_volume_that_has_become_external_is_no_longer_owned() {
        let service = |mounts: &[(&str, bool)]| {
            let mount = |(source, is_own): &(&str, bool)| {
                let labels = if *is_own { json!({STACK_LABEL: "shop"}) } else { json!({}) };
                json!({"Type": "volume", "Source": source, "VolumeOptions": {"Labels": labels}})
            };
            let mounts = Value::from_iter(mounts.iter().map(mount));
            parse(
                &json!({"Spec": {"TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}}, "ServiceStatus": {"DesiredTasks": 2}}),
            )
        };
        let mut ownership = Ownership::default();
        add_mounts(
            &mut ownership,
            "shop",
            &[service(&[("a", true), ("b", false), ("c{{.Task.Slot}}", true), ("", true)])],
        );
        assert_eq!(json!(ownership), json!({"own": ["a", "c1", "c2"], "external": ["b"]}));
        add_mounts(&mut ownership, "shop", &[service(&[("a", false), ("b", true)])]);
        add_mounts(&mut ownership, "shop", &[]);
        assert_eq!(json!(ownership), json!({"own": ["b", "c1", "c2"], "external": ["a"]}));
    }

    fn named<T: serde::de::DeserializeOwned + Default>(name: &str, labels: Value) -> T {
        parse(&json!({"Spec": {"Name": name, "Labels": labels}}))
    }

    /// Stack shop has no services left, but a secret and the volumes `names`, which are on one host.
    fn inventory(names: &[&str]) -> Inventory {
        let volumes = names.iter().map(ToString::to_string).collect();
        let found = Some(Leftovers { volumes, ..Leftovers::default() });
        let hosts = [HostLeftovers { id: "h1".into(), host: "h1".into(), found }];
        Inventory {
            services: Vec::new(),
            others: Vec::new(),
            networks: Vec::new(),
            assets: vec![(AssetKind::Secret, named("key", json!({})))],
            recorded: BTreeMap::new(),
            volumes: FoundVolumes::new("shop", &BTreeSet::new(), &hosts, &[], Vec::new()),
            ownership: Ownership::default(),
        }
    }

    #[test]
    fn secrets_stay_for_as_long_as_volumes_do() {
        for (volumes, fate, line, is_empty) in [
            (&["data"][..], Fate::Kept, "keep secret key", true),
            (&["data"], Fate::Deleted, "remove secret key", false),
            (&[], Fate::Kept, "remove secret key", false),
        ] {
            let plan = Plan::new("shop", inventory(volumes), &fate);
            assert_eq!((plan.describe(), plan.is_empty()), (vec![line.to_owned()], is_empty));
        }
    }

    #[test]
    fn a_volume_stays_if_it_is_external_or_another_service_or_stack_needs_it() {
        let mut inventory = inventory(&["external", "kept", "own", "used"]);
        inventory.ownership.external.insert("external".to_owned());
        let container = json!({"Mounts": [{"Type": "volume", "Source": "used"}]});
        inventory.others = vec![parse(
            &json!({"Spec": {"Name": "web", "TaskTemplate": {"ContainerSpec": container}}}),
        )];
        let owning =
            |volume: &str| Ownership { own: [volume.to_owned()].into(), ..Ownership::default() };
        inventory.recorded =
            [("blog".into(), owning("kept")), ("shop".into(), owning("own"))].into();
        let plan = Plan::new("shop", inventory, &Fate::Deleted);
        assert_eq!(
            plan.volumes.describe(true),
            [
                "keep volume external (on h1): it is external",
                "keep volume kept (on h1): stack blog keeps it",
                "DELETE volume own (on h1)",
                "keep volume used (on h1): service web uses it",
            ]
        );
        let kept = StackRecord { volumes: Some(plan.ownership.clone()), ..StackRecord::default() };
        assert_eq!(
            plan.reduce(&StackRecord { origins: vec!["pc:/shop".into()], ..kept.clone() }),
            kept
        );
    }

    #[test]
    fn the_record_lists_the_volumes_that_only_have_the_label_of_the_stack() {
        assert_eq!(Plan::new("shop", inventory(&[]), &Fate::Kept).ownership_to_store(), None);
        let plan = Plan::new("shop", inventory(&["data"]), &Fate::Kept);
        assert_eq!(json!(plan.ownership_to_store()), json!({"own": ["data"], "external": []}));
    }

    #[test]
    fn a_network_of_the_engine_stays() {
        let networks =
            parse(&json!([{"Name": "a", "Scope": "local"}, {"Name": "b", "Scope": "swarm"}]));
        let plan = Plan::new(
            "shop",
            Inventory { networks, assets: Vec::new(), ..inventory(&[]) },
            &Fate::Kept,
        );
        assert_eq!(plan.describe(), ["remove network b"]);
    }
}
