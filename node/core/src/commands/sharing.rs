//! Validates the priority, the affinities and the reservations of a submitted spec, and the labels that share out a host.

use membership::feature::Feature;
use membership::member::Resources;
use placement::host::DEDICATED;
use shoal_model::io::command::{CommandError, forbidden, invalid};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::sharing::{PRIORITY_LABEL, parse_priority};

use crate::commands::require_feature;
use crate::desired::services::Service;
use crate::view::View;
use crate::view::drain_turns::{DRAIN_LABEL, DrainTurn, WINDOW_LABEL, Window};
use crate::view::members::{MemberEntry, NodeSettings};
use crate::view::ranks::add_to;

/// # Errors
/// The priority is invalid, the spec would evade its namespace's limits, or an older member would ignore it.
pub(super) fn check_sharing(view: &View, spec: &ServiceSpec) -> Result<(), CommandError> {
    let priority = parse_priority(&spec.submitted)?;
    if priority.is_some() || !spec.affinities.is_empty() {
        require_feature(view, Feature::Sharing, "a priority, or a constraint on other services,")?;
    }
    if let Some(affinity) =
        spec.affinities.iter().find(|affinity| affinity.is_equality() && spec.replication.is_some())
    {
        let text = format!(
            "constraint {affinity}: a service with a replicated volume runs where its data is. Let the other service follow it"
        );
        return Err(invalid(text));
    }
    let Some(namespace) = view.access().namespaces.owner(&spec.name) else { return Ok(()) };
    let (name, share) = (&namespace.name, namespace.share);
    let text = if let Some(priority) = priority.filter(|priority| *priority > share.max_priority) {
        format!(
            "label {PRIORITY_LABEL}: namespace {name} allows at most {}. An admin can raise that with `shoal namespace share {name} --max-priority {priority}`",
            share.max_priority
        )
    } else if share.max_cpu_milli > 0 && spec.reservation.cpu_milli == 0 {
        format!("namespace {name} has a CPU quota, so service {} must reserve CPU", spec.name)
    } else if share.max_memory_bytes > 0 && spec.reservation.memory_bytes == 0 {
        format!("namespace {name} has a memory quota, so service {} must reserve memory", spec.name)
    } else {
        return Ok(());
    };
    Err(forbidden(text))
}

/// The replicas that run count towards a quota with their service's new reservation, so those beyond it would stop before any
/// replacement starts.
///
/// # Errors
/// The update raises a reservation, and the namespace's services would then exceed its quota.
pub(super) fn check_raised_reservation(
    view: &View,
    service: &Service,
    new: &ServiceSpec,
) -> Result<(), CommandError> {
    let Some((namespace, old)) = service.namespace.as_ref().zip(service.active()) else {
        return Ok(());
    };
    if new.mode.is_job() || namespace.share.is_unset() {
        return Ok(());
    }
    let others = view
        .services()
        .iter()
        .filter(|other| other.id != service.id && other.namespace == service.namespace);
    let mut total = Resources::default();
    for spec in
        others.filter_map(|other| other.active()).chain([new]).filter(|spec| !spec.mode.is_job())
    {
        let count = if spec.mode.is_global() {
            view.cluster().hosts().count() as u64
        } else {
            spec.replicas.into()
        };
        add_to(&mut total, spec.reservation, count);
    }
    let quota = Resources {
        cpu_milli: namespace.share.max_cpu_milli,
        memory_bytes: namespace.share.max_memory_bytes,
    };
    let exceeds = |of: fn(Resources) -> u64| {
        of(new.reservation) > of(old.reservation) && (1..of(total)).contains(&of(quota))
    };
    let kind = match (
        exceeds(|resources| resources.cpu_milli),
        exceeds(|resources| resources.memory_bytes),
    ) {
        (true, _) => "CPU",
        (_, true) => "memory",
        _ => return Ok(()),
    };
    let text = format!(
        "with the larger reservation, the services of namespace {} would exceed its {kind} quota, and running replicas would stop. Scale down in the same update, or ask an admin to raise the quota",
        namespace.name
    );
    Err(forbidden(text))
}

/// Checks the labels that an update of a node adds or changes.
///
/// # Errors
/// A value is invalid, or an older member would ignore it.
pub(super) fn check_node_labels(
    view: &View,
    member: &MemberEntry,
    new: &NodeSettings,
) -> Result<(), CommandError> {
    let changed = |name: &str| {
        new.labels.get(name).filter(|value| member.settings.labels.get(name) != Some(value))
    };
    let invalid_label = |name: &str, reason: &str| invalid(format!("label {name}: {reason}"));
    if changed(DEDICATED).or(changed(DRAIN_LABEL)).is_some() {
        require_feature(view, Feature::Sharing, "a dedicated host, or a drain in turn,")?;
    }
    if let Some(text) = changed(WINDOW_LABEL) {
        Window::parse(text).map_err(|reason| invalid_label(WINDOW_LABEL, &reason))?;
    }
    match changed(DRAIN_LABEL) {
        Some(_) if member.pool.is_some() => {
            Err(invalid_label(DRAIN_LABEL, "a restricted host cannot drain itself"))
        }
        Some(_) if DrainTurn::of(new) != Some(DrainTurn::Queued) => {
            Err(invalid_label(DRAIN_LABEL, "expected queued"))
        }
        _ => Ok(()),
    }
}
