//! Decides which of the volumes on all hosts may be deleted. This module does no IO.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use shoal_model::units::format_size;
use shoal_wire::v1::{ConflictCopy, HostLeftovers, Volume};

use crate::client::docker::Service;

pub(crate) struct FoundVolume {
    pub(crate) name: String,
    pub(super) replicated: Option<Volume>,
    /// The id and the name of each host that has it.
    pub(super) hosts: Vec<(String, String)>,
    /// Why it must stay, such as `service web uses it`.
    pub(super) claims: Vec<String>,
}

pub(crate) struct FoundVolumes {
    pub(crate) list: Vec<FoundVolume>,
    /// The hosts that did not respond, if they may have a volume that is not replicated.
    pub(super) silent: Vec<String>,
    /// They outlast their volumes.
    conflict_copies: Vec<ConflictCopy>,
}

impl FoundVolumes {
    /// `hosts` have reported their volumes that have one of the `names`, or the label of the stack.
    pub(crate) fn new(
        stack: &str,
        names: &BTreeSet<String>,
        hosts: &[HostLeftovers],
        replicated: &[Volume],
        mut conflict_copies: Vec<ConflictCopy>,
    ) -> Self {
        let mut all = names.clone();
        all.extend(
            hosts.iter().flat_map(|host| &host.found).flat_map(|found| found.volumes.clone()),
        );
        let describe = |name: String| {
            let holders = hosts.iter().filter(|host| {
                host.found.as_ref().is_some_and(|found| found.volumes.contains(&name))
            });
            let found = hosts.iter().flat_map(|host| &host.found);
            let creators = BTreeSet::from_iter(found.filter_map(|found| found.creators.get(&name)));
            let is_foreign = |creator: &&String| !stack.is_empty() && *creator != stack;
            let others = creators.into_iter().filter(is_foreign);
            FoundVolume {
                replicated: replicated.iter().find(|volume| volume.name == name).cloned(),
                hosts: holders.map(|host| (host.id.clone(), host.host.clone())).collect(),
                claims: others.map(|other| format!("stack {other} has created it")).collect(),
                name,
            }
        };
        let mut list = Vec::from_iter(all.into_iter().map(describe));
        conflict_copies.retain(|copy| list.iter().any(|volume| volume.name == copy.volume));
        let mut silent = Vec::new();
        if list.iter().any(|volume| volume.replicated.is_none()) {
            silent.extend(
                hosts.iter().filter(|host| host.found.is_none()).map(|host| host.host.clone()),
            );
        }
        list.retain(|volume| volume.replicated.is_some() || !volume.hosts.is_empty());
        Self { list, silent, conflict_copies }
    }

    /// Protects the volumes that these services mount.
    pub(crate) fn mark_users(&mut self, services: &[Service]) {
        for spec in services.iter().map(Service::fields) {
            for volume in &mut self.list {
                let is_in_bundle = volume
                    .replicated
                    .as_ref()
                    .is_some_and(|replicated| replicated.services.contains(&spec.name));
                if is_in_bundle || spec.task_template.volume_names().any(|name| name == volume.name)
                {
                    volume.claims.push(format!("service {} uses it", spec.name));
                }
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty() && self.silent.is_empty()
    }

    /// Keeps these volumes from being deleted.
    pub(crate) fn protect(&mut self, names: &BTreeSet<String>, reason: &str) {
        for volume in self.list.iter_mut().filter(|volume| names.contains(&volume.name)) {
            volume.claims.push(reason.to_owned());
        }
    }

    /// Returns the reasons of each volume that must stay.
    pub(crate) fn list_claims(&self) -> BTreeMap<String, String> {
        let claimed = self.list.iter().filter(|volume| !volume.claims.is_empty());
        claimed.map(|volume| (volume.name.clone(), volume.claims.join(", "))).collect()
    }

    /// The volumes that may be deleted.
    pub(crate) fn unclaimed(&self) -> impl Iterator<Item = &FoundVolume> {
        self.list.iter().filter(|volume| volume.claims.is_empty())
    }

    /// Returns a line for each volume and conflict copy, which says whether it stays.
    pub(crate) fn describe(&self, are_deleted: bool) -> Vec<String> {
        let volumes = self.list.iter().map(|volume| {
            let verb = if are_deleted && volume.claims.is_empty() { "DELETE" } else { "keep" };
            format!("{verb} volume {}", volume.describe())
        });
        let copies = self.conflict_copies.iter().map(|ConflictCopy { name, host, .. }| {
            format!("keep conflict copy {name} (on {host}), which `shoal volume rm` deletes")
        });
        volumes.chain(copies).collect()
    }
}

impl fmt::Display for FoundVolume {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "volume {}", self.name)
    }
}

impl FoundVolume {
    fn describe(&self) -> String {
        let place = match &self.replicated {
            Some(volume) => {
                let size =
                    volume.bytes.map(|bytes| format!("{} at the last round, ", format_size(bytes)));
                let copies = volume.copies.iter().map(|copy| format!(", copy on {}", copy.host));
                format!(
                    "{}on {}{}",
                    size.unwrap_or_default(),
                    volume.host,
                    String::from_iter(copies)
                )
            }
            None => {
                format!(
                    "on {}",
                    Vec::from_iter(self.hosts.iter().map(|(_, name)| name.as_str())).join(", ")
                )
            }
        };
        match self.claims.join(", ").as_str() {
            "" => format!("{} ({place})", self.name),
            claims => format!("{} ({place}): {claims}", self.name),
        }
    }
}
