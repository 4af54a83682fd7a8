//! Which volumes of a bundle the labels of one service select for backups.
//!
//! Joining a bundle by its label changes no volume's targets, so a service that has opted out stays out. Volumes that are joined by
//! the services that mount them are always backed up together.

use std::collections::BTreeSet;

use crate::desired::bundles::Bundle;
use crate::desired::services::Service;
use crate::view::View;

/// The volumes of `bundle` that the service mounts, and those that other services mount together with these.
pub(crate) fn select_in_bundle(
    view: &View,
    service: &Service,
    bundle: &Bundle,
) -> BTreeSet<String> {
    let mounted_by = |service: &Service| {
        let names = bundle.volumes.iter().filter(|name| service.bundles.contains_key(*name));
        BTreeSet::from_iter(names.cloned())
    };
    let mut selected = mounted_by(service);
    let users = bundle.services.iter().filter_map(|id| view.services().get(*id));
    let mut others = Vec::from_iter(users.map(mounted_by));
    while let Some(index) = others.iter().position(|names| !names.is_disjoint(&selected)) {
        selected.extend(others.swap_remove(index));
    }
    selected
}

/// The replicated volumes that are backed up to the service's targets.
pub(crate) fn select_volumes(view: &View, service: &Service) -> BTreeSet<String> {
    service.bundles.values().flat_map(|bundle| select_in_bundle(view, service, bundle)).collect()
}
