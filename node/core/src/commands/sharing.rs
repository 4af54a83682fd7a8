//! Validates the priority, the affinities and the reservations of a submitted spec, and the labels that share out a host.

use membership::id::ServiceId;
use membership::member::Resources;
use shoal_model::access::namespace::Namespace;
use shoal_model::io::command::{CommandError, forbidden, invalid};
use shoal_model::spec::sharing::{PRIORITY_LABEL, parse_priority};
use shoal_model::spec::{Mode, ServiceSpec};

use crate::commands::limits::peak_replicas;
use crate::desired::services::Service;
use crate::view::View;
use crate::view::drain_turns::{DRAIN_LABEL, DrainTurn, WINDOW_LABEL, Window};
use crate::view::members::{MemberEntry, NodeSettings};
use crate::view::ranks::{add_to, global_slots};
use crate::view::to_placement::request;

/// # Errors
/// The priority is invalid, or a service with a replicated volume is to follow another.
pub(super) fn check_sharing(spec: &ServiceSpec) -> Result<(), CommandError> {
    parse_priority(&spec.submitted)?;
    if let Some(affinity) =
        spec.affinities.iter().find(|affinity| affinity.is_equality() && spec.replication.is_some())
    {
        let text = format!(
            "constraint {affinity}: a service with a replicated volume runs where its data is. Let the other service follow it"
        );
        return Err(invalid(text));
    }
    Ok(())
}

/// # Errors
/// The spec would evade its namespace's quota or priority limit. A service that predates them can still be scaled down.
pub(super) fn check_share(
    view: &View,
    old: Option<&ServiceSpec>,
    spec: &ServiceSpec,
) -> Result<(), CommandError> {
    let Some(namespace) = view.access().namespaces.owner(&spec.name) else { return Ok(()) };
    let only_shrinks = |old: &ServiceSpec| {
        (old.template, old.reservation, old.priority)
            == (spec.template, spec.reservation, spec.priority)
            && spec.replicas < old.replicas
            && peak_replicas(view, spec) <= peak_replicas(view, old)
    };
    if old.is_some_and(only_shrinks) {
        return Ok(());
    }
    let (name, share) = (&namespace.name, namespace.share);
    let text = if let Some(priority) =
        spec.priority.filter(|priority| *priority > share.max_priority)
    {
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

/// Refuses a global service that the quota would keep off some of its hosts, unless it needs no more than before.
pub(super) fn check_global(
    view: &View,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
) -> Result<(), CommandError> {
    let Some(namespace) = view.access().namespaces.owner(&new.name) else { return Ok(()) };
    if new.mode != Mode::Global || !namespace.share.has_quota() {
        return Ok(());
    }
    let sum = |specs: &[&ServiceSpec]| total_reservation(view, namespace, specs);
    let mut all = with_siblings(view, namespace, new);
    all.retain(|spec| spec.mode == Mode::Global);
    let Some(kind) = exceeded_quota(namespace, sum(&all), sum(old.as_slice()), sum(&[new])) else {
        return Ok(());
    };
    Err(forbidden(format!(
        "with a task of {} on each of {} hosts, the global services of namespace {} would exceed its {kind} quota. Reserve less, select fewer hosts, or ask an admin to raise the quota",
        new.name,
        count_replicas(view, namespace, new),
        namespace.name
    )))
}

/// A spec and those of the namespace's other services, without jobs.
fn with_siblings<'a>(
    view: &'a View,
    namespace: &Namespace,
    spec: &'a ServiceSpec,
) -> Vec<&'a ServiceSpec> {
    let others = view
        .services()
        .iter()
        .filter(|other| other.name() != spec.name && other.namespace.as_deref() == Some(namespace));
    others.filter_map(Service::active).chain([spec]).filter(|spec| !spec.mode.is_job()).collect()
}

fn count_replicas(view: &View, namespace: &Namespace, spec: &ServiceSpec) -> u64 {
    if !spec.mode.is_global() {
        return spec.replicas.into();
    }
    // A submitted spec lacks the constraints that its namespace and the pools add.
    let mut request = request(ServiceId(0), spec);
    request.constraints.extend(namespace.constraint());
    let is_in_pool = |node| view.pool_of(node) == spec.submitted.pool();
    global_slots(view.cluster(), &request, is_in_pool, |_| false).len() as u64
}

fn total_reservation(view: &View, namespace: &Namespace, specs: &[&ServiceSpec]) -> Resources {
    let mut total = Resources::default();
    for spec in specs {
        add_to(&mut total, spec.reservation, count_replicas(view, namespace, spec));
    }
    total
}

/// The name of a resource whose `total` exceeds the quota, and of which `new` has more than `old`.
fn exceeded_quota(
    namespace: &Namespace,
    total: Resources,
    old: Resources,
    new: Resources,
) -> Option<&'static str> {
    // A quota of 0 means no limit, so the range begins at 1.
    let exceeds =
        |of: fn(Resources) -> u64, quota: u64| of(new) > of(old) && (1..of(total)).contains(&quota);
    if exceeds(|resources| resources.cpu_milli, namespace.share.max_cpu_milli) {
        return Some("CPU");
    }
    exceeds(|resources| resources.memory_bytes, namespace.share.max_memory_bytes)
        .then_some("memory")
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
    let total = total_reservation(view, namespace, &with_siblings(view, namespace, new));
    let Some(kind) = exceeded_quota(namespace, total, old.reservation, new.reservation) else {
        return Ok(());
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
/// A value is invalid.
pub(super) fn check_node_labels(
    member: &MemberEntry,
    new: &NodeSettings,
) -> Result<(), CommandError> {
    let changed = |name: &str| {
        new.labels.get(name).filter(|value| member.settings.labels.get(name) != Some(value))
    };
    let invalid_label = |name: &str, reason: &str| invalid(format!("label {name}: {reason}"));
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
