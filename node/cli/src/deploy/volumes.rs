//! Finds out which hosts have data in the project's volumes, and who else writes it.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use shoal_compose::data::{is_replicated, pinned_host, written_mounts};
use shoal_compose::writers::{contested_volumes, describe_contested};
use shoal_compose::{Service, Stack};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::volumes::check_name;
use shoal_wire::v1::{self, HostVolumeUsage, LocalVolume};

use super::old_project::OldProject;
use super::plan::Plan;
use super::refuse_any;
use crate::client::{Client, docker};
use crate::exit::{Failure, Outcome};

#[derive(Default)]
pub(super) struct Survey {
    /// The current or last writer of each replicated volume.
    writers: BTreeMap<String, String>,
    /// The bytes in each replicated volume whose writer has reported them.
    pub(super) sizes: BTreeMap<String, u64>,
    hosts: Vec<HostVolumeUsage>,
    /// The services of all other stacks.
    pub(super) others: Vec<SubmittedSpec>,
    /// The stack's services before the deploy.
    stored: Vec<SubmittedSpec>,
}

/// A volume that the stack mounts for the first time.
#[derive(Serialize)]
pub(super) struct AddedVolume {
    pub(super) name: String,
    pub(super) data_on: Vec<String>,
    /// The hosts that might have data too.
    pub(super) not_checked: Vec<String>,
}

/// The volumes that the stack keeps on the disks of hosts, apart from those with a template for a name.
fn local_volumes(stack: &Stack) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for service in &stack.services {
        names.extend(service.fields().task_template.volume_names().map(str::to_owned));
    }
    names.retain(|name| check_name(name).is_ok() && !stack.shared_sources.contains(name));
    names
}

fn writes(spec: &SubmittedSpec, source: &str) -> bool {
    written_mounts(spec).any(|mount| mount.source == source)
}

impl Survey {
    pub(super) async fn take(client: &Client, stack: &Stack) -> Result<Self, Failure> {
        let names = Vec::from_iter(local_volumes(stack)).join(",");
        let has_data = |service: &Service| written_mounts(&service.fields()).next().is_some();
        let mut hosts = Vec::new();
        if !names.is_empty() || stack.services.iter().any(has_data) {
            hosts = client.get_as(&format!("/shoal/v1/volume-usage?names={names}")).await?;
        }
        let replicated: Vec<v1::Volume> = client.get_as("/shoal/v1/volumes").await?;
        let sizes =
            replicated.iter().filter_map(|volume| Some((volume.name.clone(), volume.bytes?)));
        let sizes = sizes.collect();
        let writers = replicated.into_iter().map(|volume| (volume.name, volume.host)).collect();
        let services = client.services().await?;
        let (stored, others) = services
            .iter()
            .map(docker::Service::fields)
            .partition(|spec| spec.stack() == Some(stack.name.as_str()));
        Ok(Self { writers, sizes, hosts, others, stored })
    }

    /// The hosts that have a volume of this name.
    fn holders<'s>(&'s self, name: &'s str) -> impl Iterator<Item = (&'s str, &'s LocalVolume)> {
        self.hosts.iter().filter_map(move |host| {
            Some((host.host.as_str(), host.usage.as_ref()?.volumes.get(name)?))
        })
    }

    /// The writer of each replicated volume, and the hosts that have files in each other volume of the stack.
    pub(super) fn data_hosts(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut all: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for HostVolumeUsage { host, usage } in &self.hosts {
            let volumes = usage.iter().flat_map(|usage| &usage.volumes);
            // Marked files without a writer belong to a volume that has been removed.
            for (name, _) in volumes.filter(|(_, volume)| volume.has_files && !volume.is_marked) {
                all.entry(name.clone()).or_default().insert(host.clone());
            }
        }
        all.extend(self.writers.iter().map(|(name, host)| (name.clone(), [host.clone()].into())));
        all
    }

    /// Whether the cluster replicates a volume. Unlike the other methods, it knows the volumes that the stack does not mount.
    pub(super) fn is_replicated(&self, name: &str) -> bool {
        self.writers.contains_key(name)
    }

    /// Whether a volume is replicated, has files on a host, or is mounted by the stack's present services.
    pub(super) fn may_have_data(&self, name: &str) -> bool {
        let mounts =
            |spec: &SubmittedSpec| spec.task_template.volume_names().any(|its| its == name);
        self.is_replicated(name)
            || self.holders(name).any(|(_, volume)| volume.has_files)
            || self.stored.iter().any(mounts)
    }

    pub(super) fn added_volumes(&self, stack: &Stack) -> Vec<AddedVolume> {
        let mut names = local_volumes(stack);
        for spec in &self.stored {
            spec.task_template.volume_names().for_each(|name| _ = names.remove(name));
        }
        let describe = |name: String| {
            if let Some(writer) = self.writers.get(&name) {
                return AddedVolume {
                    name,
                    data_on: vec![writer.clone()],
                    not_checked: Vec::new(),
                };
            }
            let holders = self.holders(&name).filter(|(_, volume)| volume.has_files);
            let data_on = holders.map(|(host, _)| host.to_owned()).collect();
            let silent = self.hosts.iter().filter(|host| host.usage.is_none());
            AddedVolume {
                name,
                data_on,
                not_checked: silent.map(|host| host.host.clone()).collect(),
            }
        };
        names.into_iter().map(describe).collect()
    }

    /// Describes the second writers that exist already.
    pub(super) fn warnings(&self, stack: &Stack) -> Vec<String> {
        let specs = Vec::from_iter(stack.services.iter().map(Service::fields));
        let mut warnings = Vec::new();
        let before = contested_volumes(self.others.iter().chain(&self.stored));
        for (volume, stacks) in contested_volumes(self.others.iter().chain(&specs)) {
            if before.get(volume).is_some_and(|stacks| stacks.contains(stack.name.as_str()))
                && stacks.contains(stack.name.as_str())
            {
                warnings.push(describe_contested(volume, &stacks));
            }
        }
        for HostVolumeUsage { host, usage } in &self.hosts {
            let writers = usage.iter().flat_map(|usage| &usage.second_writers);
            let own =
                writers.filter(|writer| specs.iter().any(|spec| writes(spec, &writer.source)));
            warnings.extend(own.map(|writer| format!("on {host}: {}", writer.warning)));
        }
        warnings
    }

    /// Describes the existing data that a new service would not find, because it is pinned to another host.
    pub(super) fn data_behind_pins(&self, stack: &Stack) -> Vec<String> {
        let specs = Vec::from_iter(stack.services.iter().map(Service::fields));
        let mut losses = Vec::new();
        for AddedVolume { name, data_on, .. } in self.added_volumes(stack) {
            let users =
                specs.iter().filter(|spec| writes(spec, &name) && !is_replicated(spec, &name));
            if let Some(pin) = users
                .filter_map(pinned_host)
                .find(|pin| self.hosts.iter().any(|host| host.host == *pin))
                && !data_on.is_empty()
                && !data_on.contains(&pin)
                && !self.writers.contains_key(&name)
            {
                losses.push(format!("volume {name} would start empty on {pin}, to which its service is pinned, although {} has its data", data_on.join(", ")));
            }
        }
        losses
    }

    /// Refuses a deploy that makes the stack the second writer of some data. `directory` is the project's.
    pub(super) fn check_writers(
        &self,
        plan: &Plan,
        directory: &str,
        old: Option<&OldProject>,
    ) -> Outcome {
        let stack = &plan.stack;
        let specs = Vec::from_iter(stack.services.iter().map(Service::fields));
        let is_new = |source: &str| !self.stored.iter().any(|spec| writes(spec, source));
        let before = contested_volumes(self.others.iter().chain(&self.stored));
        let mut reasons = Vec::new();
        for (volume, mut stacks) in contested_volumes(self.others.iter().chain(&specs)) {
            let was_shared =
                before.get(volume).is_some_and(|stacks| stacks.contains(stack.name.as_str()));
            if stacks.remove(stack.name.as_str()) && !was_shared {
                reasons.push(format!(
                    "stack {} writes volume {volume}. For separate data, give the volume another `name`. To share it, declare it `external: true`",
                    Vec::from_iter(stacks).join(" and ")
                ));
            }
        }
        let paths = stack.contested_paths(directory, &self.others).into_iter();
        reasons.extend(paths.filter(|(path, _)| is_new(path)).map(|(path, service)| {
            format!("service {service} writes {path}. A second stack needs its own copy of the project's directory")
        }));
        for name in local_volumes(stack).iter().filter(|name| is_new(name)) {
            let users = Vec::from_iter(specs.iter().filter(|spec| writes(spec, name)));
            let uses = |host: &str| {
                users.iter().any(|spec| {
                    is_replicated(spec, name) || pinned_host(spec).as_deref() == Some(host)
                })
            };
            // The containers on the host of an adoption have been checked, and are about to be stopped.
            let is_adopted = |host: &str| old.is_some_and(|old| old.host.name == host);
            for (host, volume) in
                self.holders(name).filter(|(host, _)| uses(host) && !is_adopted(host))
            {
                reasons.extend(volume.containers.iter().map(|container| {
                    format!("container {container} on {host} writes volume {name}. Stop it first or, if Compose runs this project there, use --adopt on that host")
                }));
            }
        }
        refuse_any("data would get a second writer", &reasons)
    }

    /// Refuses an adoption if a task could start on other data than that of the containers.
    pub(super) fn check_adoption(&self, stack: &Stack, old: &OldProject) -> Outcome {
        let host = &old.host.name;
        let names = local_volumes(stack).into_iter().chain(old.name_image_volumes(stack));
        let reasons = Vec::from_iter(names.filter_map(|name| {
            let is_replicated =
                stack.services.iter().any(|service| is_replicated(&service.fields(), &name));
            self.describe_rival(&name, host, is_replicated)
        }));
        refuse_any(
            &format!(
                "the cluster has other data under the names of the project's volumes, for example from an earlier deploy. If the containers on {host} have the data that you want, leave them running and do as follows. If not, remove them and deploy without --adopt"
            ),
            &reasons,
        )
    }

    fn describe_rival(&self, name: &str, host: &str, is_replicated: bool) -> Option<String> {
        let save_and_remove = |place: &str| {
            format!(
                "save it with `shoal volume export {name} -o FILE`, and then run `docker volume rm {name}`, both through the node on {place}"
            )
        };
        match self.writers.get(name) {
            Some(writer) if writer != host => Some(format!(
                "{name} is a replicated volume on {writer}: {}",
                save_and_remove(writer)
            )),
            // The volume was deleted and created again behind the cluster's back, so a standby copy would replace it.
            Some(_)
                if self
                    .holders(name)
                    .any(|(holder, volume)| holder == host && !volume.is_marked) =>
            {
                Some(format!(
                    "{name} is a replicated volume whose data is no longer that on {host}: save a standby copy with `shoal volume export {name} --node HOST -o FILE`, and then run `docker volume rm {name}` through the node on another host"
                ))
            }
            None if is_replicated => {
                // Marked files belong to a volume that has been removed, and are about to be deleted.
                let mut holders =
                    self.holders(name).filter(|(_, volume)| volume.has_files && !volume.is_marked);
                let (other, _) = holders.find(|(holder, _)| *holder != host)?;
                Some(format!("{name} also has files on {other}: {}", save_and_remove(other)))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_wire::v1::VolumeUsage;

    use super::*;

    #[test]
    fn an_adoption_is_refused_unless_the_local_data_is_the_one_that_a_task_gets() {
        let host = |name: &str, is_marked: bool| {
            let volume = LocalVolume { has_files: true, is_marked, ..LocalVolume::default() };
            let usage = VolumeUsage {
                volumes: [("db".to_owned(), volume)].into(),
                ..VolumeUsage::default()
            };
            HostVolumeUsage { host: name.to_owned(), usage: Some(usage) }
        };
        for (writer, hosts, is_replicated, expected) in [
            (None, vec![host("here", false)], true, None),
            (None, vec![host("here", false), host("h2", true)], true, None),
            (None, vec![host("here", false), host("h2", false)], false, None),
            (
                None,
                vec![host("here", false), host("h2", false)],
                true,
                Some("also has files on h2"),
            ),
            (Some("here"), vec![host("here", true), host("h2", true)], true, None),
            (Some("here"), vec![host("here", false), host("h2", true)], true, Some("no longer")),
            (Some("h2"), vec![host("here", true), host("h2", true)], true, Some("volume on h2")),
            (Some("h2"), Vec::new(), false, Some("volume on h2")),
        ] {
            let writers =
                writer.map(|host: &str| ("db".to_owned(), host.to_owned())).into_iter().collect();
            let survey = Survey { writers, hosts, ..Survey::default() };
            let found = survey.describe_rival("db", "here", is_replicated);
            assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()));
        }
    }
}
