//! Checks a new or updated service against the [bundles](crate::desired::bundles) that it would be part of.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::clock::Stamp;
use membership::id::ServiceId;
use serde_json::Value;
use shoal_model::io::command::{CommandError, invalid};
use shoal_model::spec::volume_policy::VolumePolicy;
use shoal_model::spec::volume_size::{SIZE, VolumeSizes};
use shoal_model::spec::{PARTITION_LABEL, Partition, ServiceSpec, bundle};

use crate::commands::bundle_label::{check_bundle, check_key, describe_lack_of_volumes};
use crate::commands::member_groups::check_member_volumes;
use crate::desired::bundles::Bundle;
use crate::desired::services::{Service, ServiceBody, Services};
use crate::view::View;

/// The result of accepting the volumes of a spec.
#[derive(Default)]
pub(super) struct Accepted {
    /// The partition policy to store, where the spec has no label for it. No later update of the service changes it.
    pub partition: Option<String>,
    /// The mount sources that are replicated.
    pub replicated: Vec<String>,
    pub warnings: Vec<String>,
}

/// # Errors
/// Fails if the volumes cannot be replicated as specified.
pub(super) fn accept_volumes(
    view: &View,
    id: ServiceId,
    parsed: &ServiceSpec,
    spec: &Value,
) -> Result<Accepted, CommandError> {
    let old = view.services().get(id);
    let stored = old.and_then(|old| old.body.partition.clone());
    let mut accepted = Accepted { partition: stored, ..Accepted::default() };
    let has_new_key = check_key(old, parsed)?;
    if parsed.local_volumes.is_empty() {
        accepted.warnings.extend(has_new_key.then(describe_lack_of_volumes));
        return Ok(accepted);
    }
    if let Err(error) = parsed.check_volume_names().and_then(|()| parsed.check_mount_options()) {
        // A service that an older release accepted can still be scaled.
        let same = |old: &ServiceSpec| old.template == parsed.template && old.replication.is_some();
        if !old.and_then(|old| old.declared.as_deref()).is_some_and(same) {
            return Err(error.into());
        }
        accepted.warnings.push(error.to_string());
    }
    let interval = VolumePolicy::check_interval(&parsed.submitted);
    if old.is_none_or(|old| VolumePolicy::check_interval(&old.submitted) != interval) {
        interval?;
    }
    let policy = VolumePolicy::parse(&parsed.submitted);
    if old.is_none_or(|old| VolumePolicy::parse(&old.submitted) != policy) {
        policy?;
    }
    // Volumes that a slot mounts together are replicated as one bundle, which other services may share. The remaining
    // checks therefore look at those services too, as they would be after the change.
    let after = services_with(view, id, parsed, spec, accepted.partition.clone());
    let Some(new) = after.get(id) else { return Ok(accepted) };
    check_global_mounts(view.services(), &after)?;
    check_member_volumes(&after, new)?;
    accepted.warnings.extend(check_bundle(view, &after, new, has_new_key)?);
    let is_replicated =
        |service: &Service| service.active().is_some_and(|spec| spec.replication.is_some());
    accepted.warnings.extend(new.active().and_then(ServiceSpec::ended_replication_warning));
    if old.is_none_or(|old| is_replicated(old) && !is_replicated(new)) {
        accepted.warnings.extend(new.active().and_then(ServiceSpec::volume_warning));
    }
    let Some(follows) = new.active().and_then(|spec| spec.replication.as_ref()) else {
        return Ok(accepted);
    };
    accepted.replicated.clone_from(&follows.names);
    let volumes = follows.names.join(", ");
    if parsed.update.start_first || parsed.rollback.start_first {
        accepted.warnings.push(format!(
            "the order start-first is applied as stop-first: otherwise two tasks would use replicated volume {volumes} at the same time"
        ));
    }
    // Only a newly shared volume draws a warning, so the services that shared one before are compared.
    let known = old.map(|old| partners(view.services(), old)).unwrap_or_default();
    let partners = partners(&after, new);
    for (volume, names) in &partners {
        if !names.iter().all(|name| known.values().any(|others| others.contains(name))) {
            accepted.warnings.push(format!(
                "replicated volume {volume} is shared with {}: these services run on one host and move together",
                Vec::from_iter(names.iter().copied()).join(", ")
            ));
        }
    }
    if accepted.partition.is_none() && parsed.submitted.label(PARTITION_LABEL).is_none() {
        accepted.partition = decide_partition(view, new).map(str::to_owned);
    }
    Ok(accepted)
}

/// Checks the sizes of a spec whose mount sources `replicated` are replicated. A rollback is not checked: it may return to
/// a smaller size, which leaves the images as they are. Returns warnings.
pub(super) fn check_sizes(
    old: Option<&Service>,
    parsed: &ServiceSpec,
    replicated: &[String],
) -> Result<Vec<String>, CommandError> {
    let sizes = VolumeSizes::parse(&parsed.submitted);
    let before = old.map(|old| VolumeSizes::parse(&old.submitted));
    if before.as_ref() == Some(&sizes) {
        return Ok(Vec::new());
    }
    let (sizes, before) = (sizes?, before.and_then(Result::ok).unwrap_or_default());
    let warnings = sizes.warn_of_removals(&before, &parsed.submitted);
    let Some(first) = sizes.0.keys().next() else { return Ok(warnings) };
    if !sizes.0.keys().any(|source| replicated.contains(source)) {
        return Err(invalid(format!(
            "label {SIZE}: volume {first} is not replicated. Give it the label shoal.copies=1"
        )));
    }
    sizes.refuse_shrinking(&before)?;
    Ok(warnings)
}

/// The service with this spec, and the services that share volumes with it, as they would be once the spec is stored.
fn services_with(
    view: &View,
    id: ServiceId,
    parsed: &ServiceSpec,
    spec: &Value,
    partition: Option<String>,
) -> Services {
    let services = view.services();
    let newest = Stamp { ms: u64::MAX, counter: 0 };
    let created = services.get(id).map_or(newest, |old| old.created);
    let body = ServiceBody { partition, ..ServiceBody::new(created, spec.into()) };
    services.with_draft(id, body, parsed.replicas, view.registers())
}

/// Chooses the policy with which a service without the label begins. Once its volumes have a writer, [that host](crate::volumes)
/// decides. A service that joins a fenced bundle is fenced too.
fn decide_partition(view: &View, new: &Service) -> Option<&'static str> {
    let replicated = Vec::from_iter(new.bundles.values().filter(|bundle| bundle.copies > 0));
    if replicated.is_empty() {
        return None;
    }
    let is_fenced = |bundle: &&Arc<Bundle>| {
        let is_new = bundle.has_default_partition && bundle.terms.is_empty();
        bundle.partition == Partition::Fenced || is_new && view.members().count() >= 3
    };
    Some(if replicated.iter().any(is_fenced) { "fenced" } else { "available" })
}

/// The names of the other services that mount each replicated volume of a service, except those that it has asked for by the label.
fn partners<'s>(services: &'s Services, service: &Service) -> BTreeMap<String, BTreeSet<&'s str>> {
    let key = bundle::parse(&service.submitted).ok().flatten();
    let is_chosen = |other: &Service| {
        key.is_some() && (other.origin.is_some() || bundle::label(&other.submitted) == key)
    };
    let mut partners = BTreeMap::new();
    for (volume, bundle) in service.bundles.iter() {
        let ids = bundle.services.iter().filter(|id| **id != service.id);
        let sharing = ids
            .filter_map(|id| services.get(*id))
            .filter(|other| other.bundles.contains_key(volume) && !is_chosen(other));
        partners.insert(volume.clone(), sharing.map(Service::name).collect());
    }
    partners
}

/// Refuses a change after which a global service mounts a replicated volume that it did not mount as such before.
fn check_global_mounts(before: &Services, after: &Services) -> Result<(), CommandError> {
    let known = LazyCell::new(|| before.global_mounts());
    let Some((service, volume)) =
        after.global_mounts().into_iter().find(|mount| !known.contains(mount))
    else {
        return Ok(());
    };
    let text = format!(
        "global service {service} cannot mount replicated volume {volume}: on all hosts but the writer's it would find an empty directory or a standby copy. Use mode replicated or replicated-job, which runs on the writer's host. Nothing was changed"
    );
    Err(invalid(text))
}
