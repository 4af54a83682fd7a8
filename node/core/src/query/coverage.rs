//! What is not protected: the volumes that no backup target covers, and the hint about missing targets.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::spec::backup::{BackupPolicy, TARGETS, VOLUMES};
use shoal_model::spec::volumes::{COPIES, is_writable};

use crate::backups::series::selected_services;
use crate::desired::operations::hint_key;
use crate::desired::services::Service;
use crate::node::Node;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UncoveredVolume {
    pub name: String,
    /// The services that mount it.
    pub services: BTreeSet<String>,
    pub reason: String,
}

impl Node {
    /// Sorted by name. A paused or failing target still covers its volumes, and is an outage instead.
    pub fn uncovered_volumes(&self) -> Vec<UncoveredVolume> {
        let (view, targets) = (&self.env.view, self.backup_targets());
        let selected = targets.iter().flat_map(|target| selected_services(view, target));
        let covered: BTreeSet<&String> = selected
            .filter(|(_, policy)| !policy.skips_volumes)
            .flat_map(|(service, _)| service.groups.values().flat_map(|group| &group.volumes))
            .collect();
        let mut uncovered = BTreeMap::new();
        let mut add = |name: String, service: Option<&str>, reason| {
            if !covered.contains(&name) {
                let services = BTreeSet::new();
                let volume = UncoveredVolume { name: name.clone(), services, reason };
                uncovered.entry(name).or_insert(volume).services.extend(service.map(str::to_owned));
            }
        };
        for service in view.services().iter().filter(|service| service.origin.is_none()) {
            for (name, reason) in reasons_if_uncovered(service, !targets.is_empty()) {
                add(name, Some(service.name()), reason);
            }
        }
        for term in view.writer_terms().iter() {
            add(term.volume.clone(), None, "no service mounts it".to_owned());
        }
        uncovered.into_values().collect()
    }

    /// Says which kinds of target a cluster with replicated volumes lacks, unless an operator has dismissed the hint.
    pub fn protection_hint(&self) -> Option<String> {
        let view = &self.env.view;
        let is_dismissed =
            view.registers().get(&hint_key()).is_some_and(|record| !record.is_tombstone());
        if is_dismissed || view.writer_terms().iter().next().is_none() {
            return None;
        }
        let mut gaps = Vec::new();
        if self.backup_targets().is_empty() {
            gaps.push("the replicated volumes have no backups (`shoal backup target add`)");
        }
        if self.notification_targets().is_empty() {
            gaps.push("nobody is notified of outages and lost writes (`shoal notify add`)");
        }
        if gaps.is_empty() {
            return None;
        }
        Some(format!(
            "{}. To hide this hint, run `shoal status --dismiss hint`",
            gaps.join(", and ")
        ))
    }
}

/// The named volumes in which a service keeps data, each with the reason that applies if no target covers it.
fn reasons_if_uncovered(service: &Service, has_targets: bool) -> Vec<(String, String)> {
    let policy = BackupPolicy::parse(&service.submitted).unwrap_or_default();
    let unselected = if !has_targets {
        "there is no backup target".to_owned()
    } else if policy.skips_volumes {
        format!("its service has the label {VOLUMES}=false")
    } else {
        format!("no target applies to its service; name one in the label {TARGETS}")
    };
    let replicated = service.groups.values().flat_map(|group| &group.volumes);
    let mut reasons = Vec::from_iter(replicated.map(|name| (name.clone(), unselected.clone())));
    let Ok(spec) = &service.spec else { return reasons };
    let (task, plain) = (&service.submitted.task_template, spec.plain_volumes());
    for name in spec.persistent_volumes() {
        if plain.contains(&name.as_str()) && is_writable(task, name) {
            let reason = format!("it is local to its host; replicate it with the label {COPIES}=1");
            reasons.push((name.clone(), reason));
        }
    }
    for name in task.volume_names().filter(|name| is_writable(task, name)) {
        if spec.local_volumes.iter().all(|local| local != name) {
            let reason = "it is on a share, a plugin's storage or a tmpfs".to_owned();
            reasons.push((name.to_owned(), reason));
        }
    }
    reasons
}
