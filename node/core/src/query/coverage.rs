//! Lists the volumes that no backup target covers, and gives the hint about the safeguards that a new cluster lacks.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::spec::backup::{BackupPolicy, EXCLUDE, TARGETS, VOLUMES};

use crate::backups::local_data::{LocalData, list_written};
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
        let (mut covered, mut gaps) = (BTreeSet::new(), Vec::new());
        for target in &targets {
            let selected = selected_services(view, target);
            let local = LocalData::of(view, &selected);
            covered.extend(local.sources().cloned());
            gaps.extend(local.gaps);
            for (service, policy) in selected.iter().filter(|(_, policy)| !policy.skips_volumes) {
                covered.extend(select_volumes(view, service));
                let mut written = list_written(view, service);
                written.retain(|data| !policy.excluded.contains(&data.target));
                covered.extend(written.into_iter().map(|data| data.source));
            }
        }
        covered.retain(|source| gaps.iter().all(|gap| gap.source != *source));
        let mut uncovered = BTreeMap::new();
        let mut add = |name: String, service: Option<&str>, reason| {
            if !covered.contains(&name) {
                let services = BTreeSet::new();
                let volume = UncoveredVolume { name: name.clone(), services, reason };
                uncovered.entry(name).or_insert(volume).services.extend(service.map(str::to_owned));
            }
        };
        for gap in gaps {
            add(gap.source, Some(gap.service.name()), gap.reason);
        }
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

    /// Says what a cluster with data lacks to protect them, unless an operator has dismissed the hint.
    pub fn protection_hint(&self) -> Option<String> {
        let view = &self.env.view;
        let is_dismissed = hint_key().exists(view.registers());
        let has_data = || {
            view.writer_terms().iter().next().is_some()
                || !LocalData::of_cluster(view).sets.is_empty()
        };
        if is_dismissed || !has_data() {
            return None;
        }
        let mut gaps = Vec::new();
        if self.replicated_volumes().iter().any(|volume| volume.awaits_second_host) {
            gaps.push("the volumes have no standby copies until there is a second host (`shoal node add`)");
        }
        if self.backup_targets().is_empty() {
            gaps.push("the volumes have no backups (`shoal backup target add`)");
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

/// The volumes and directories in which a service keeps data, each with the reason that applies if no target covers it.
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
    let mut reasons = Vec::new();
    for data in list_written(view, service) {
        if policy.excluded.contains(&data.target) {
            reasons.push((data.source, format!("it is in its service's label {EXCLUDE}")));
        } else {
            reasons.push((data.source, unselected.clone()));
        }
    }
    let selectable =
        select_volumes(view, service).into_iter().chain(policy.pinned_sources().cloned());
    reasons.extend(selectable.map(|name| (name, unselected.clone())));
    reasons
}
