//! Lists the volumes that no backup target covers, and gives the hint about the safeguards that a new cluster lacks.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::spec::backup::{BackupPolicy, PATHS, TARGETS, VOLUMES};
use shoal_model::spec::volumes::{COPIES, is_writable};

use crate::backups::selection::select_volumes;
use crate::backups::series::selected_services;
use crate::desired::operations::hint_key;
use crate::desired::services::Service;
use crate::node::Node;
use crate::view::View;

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
        let mut covered = BTreeSet::new();
        for (service, policy) in selected {
            covered.extend(policy.pinned_sources().cloned());
            if !policy.skips_volumes {
                covered.extend(select_volumes(view, service));
            }
        }
        let mut uncovered = BTreeMap::new();
        let mut add = |name: String, service: Option<&str>, reason| {
            if !covered.contains(&name) {
                let services = BTreeSet::new();
                let volume = UncoveredVolume { name: name.clone(), services, reason };
                uncovered.entry(name).or_insert(volume).services.extend(service.map(str::to_owned));
            }
        };
        for service in view.services().iter().filter(|service| service.origin.is_none()) {
            for (name, reason) in reasons_if_uncovered(view, service, !targets.is_empty()) {
                add(name, Some(service.name()), reason);
            }
        }
        // Every replicated volume has a record of its writer. One that was added above keeps its reason.
        for term in view.writer_terms().iter() {
            add(term.volume.clone(), None, "no service mounts it".to_owned());
        }
        uncovered.into_values().collect()
    }

    /// Says what a cluster with replicated volumes lacks to protect them, unless an operator has dismissed the hint.
    pub fn protection_hint(&self) -> Option<String> {
        let view = &self.env.view;
        let is_dismissed = hint_key().exists(view.registers());
        if is_dismissed || view.writer_terms().iter().next().is_none() {
            return None;
        }
        let mut gaps = Vec::new();
        if self.replicated_volumes().iter().any(|volume| volume.awaits_second_host) {
            gaps.push("the volumes have no standby copies until there is a second host (`shoal node add`)");
        }
        if self.backup_targets().is_empty() {
            gaps.push("the replicated volumes have no backups (`shoal backup target add`)");
        }
        if self.notification_targets().is_empty() {
            gaps.push("nobody is notified of outages and lost writes (`shoal notify add`)");
        }
        let list = match gaps.split_last()? {
            (only, []) => (*only).to_owned(),
            (last, others) => format!("{}, and {last}", others.join(", ")),
        };
        Some(format!("{list}. To hide this hint, run `shoal status --dismiss hint`"))
    }
}

/// The named volumes and pinned directories in which a service keeps data, each with the reason that applies if no target covers it.
fn reasons_if_uncovered(
    view: &View,
    service: &Service,
    has_targets: bool,
) -> Vec<(String, String)> {
    let policy = BackupPolicy::parse(&service.submitted).unwrap_or_default();
    let unselected = if !has_targets {
        "there is no backup target".to_owned()
    } else if policy.skips_volumes {
        format!("its service has the label {VOLUMES}=false")
    } else {
        format!("no target applies to its service; name one in the label {TARGETS}")
    };
    let replicated = select_volumes(view, service);
    let selectable = replicated.iter().chain(policy.pinned_sources());
    let mut reasons = Vec::from_iter(selectable.map(|name| (name.clone(), unselected.clone())));
    let Ok(spec) = &service.spec else { return reasons };
    let (task, plain) = (&service.submitted.task_template, spec.plain_volumes());
    for mount in task.container().mounts.iter().filter(|mount| !mount.read_only) {
        let (source, target) = (mount.source.trim_end_matches('/'), &mount.target);
        let is_local =
            plain.contains(&source) && spec.persistent_volumes().any(|name| name == source);
        let is_bound = mount.kind == "bind" && !source.contains(".sock");
        // Only a service that is pinned to one host can have its local data backed up in place.
        let remedy = if spec.pin().is_some() && (is_local || is_bound) {
            format!("add {target} to the label {PATHS}")
        } else if is_local {
            format!("replicate it with the label {COPIES}=1")
        } else {
            continue;
        };
        reasons.push((source.to_owned(), format!("it is local to its host; {remedy}")));
    }
    for name in task.volume_names().filter(|name| is_writable(task, name)) {
        if spec.local_volumes.iter().all(|local| local != name) {
            let reason = "it is on a share, a plugin's storage or a tmpfs".to_owned();
            reasons.push((name.to_owned(), reason));
        }
    }
    reasons
}
