//! Admission: the rules that a service spec must pass before it is stored.
//!
//! Create, update, rollback, restore and the Kubernetes API all call [`admit`], and no command has rules of its own. The
//! services that a spec [derives](crate::desired::derived) are checked along with it.

use membership::feature::Feature;
use membership::id::ServiceId;
use membership::time::Wall;
use serde_json::Value;
use shoal_model::io::command::{CommandError, CommandErrorKind, conflict, invalid, refused};
use shoal_model::spec::networks::{self, EndpointAllocation};
use shoal_model::spec::routes::protection;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{Partition, ServiceSpec, labels, private_ports, rebalance, scale, timeout};

use crate::commands::allow_from::check_allow_from;
use crate::commands::autoscaled::{accept_count, check_autoscaling, keep_count};
use crate::commands::backups::check_backup_labels;
use crate::commands::bundles::{accept_volumes, check_sizes};
use crate::commands::controllers::check_controller;
use crate::commands::gates::check_deployment;
use crate::commands::lifecycle::check_lifecycle;
use crate::commands::limits::{check_replicas, peak_replicas};
use crate::commands::member_groups::{check_member_group, scale_down_warning};
use crate::commands::namespaces::enforce_service_policy;
use crate::commands::networks::allocate_endpoint;
use crate::commands::pools::accept_pool;
use crate::commands::predeploy::{check_predeploy_volumes, job_spec, runs_predeploy};
use crate::commands::require_feature;
use crate::commands::routes::check_routes;
use crate::commands::sharing::{
    check_global, check_raised_reservation, check_share, check_sharing,
};
use crate::commands::start_conditions::check_start_conditions;
use crate::desired::derived::Derived;
use crate::desired::edits::canary_spec;
use crate::desired::services::Service;
use crate::network::routed::route_warnings;
use crate::network::zones::missing_zone_warning;
use crate::slots::misplaced::unsatisfiable_constraints_warning;
use crate::tasks::placeholders::check_templates;
use crate::view::View;

/// The operation that would store a spec.
#[derive(Clone, Copy)]
pub(crate) enum Operation<'a> {
    Create(ServiceId),
    Update(&'a Service),
    /// A rollback starts neither a predeploy job nor a canary. `is_abandoned`: the update has not passed those gates.
    Rollback {
        service: &'a Service,
        is_abandoned: bool,
    },
}

/// An accepted spec, with the choices that are stored beside it.
pub(crate) struct Admitted {
    /// Has the replica count to store.
    pub parsed: ServiceSpec,
    /// The virtual IPs and published ports that were allocated to the service.
    pub chosen: EndpointAllocation,
    /// The policy for network partitions, if it was chosen automatically because no label sets it.
    pub partition: Option<String>,
    pub warnings: Vec<String>,
}

/// # Errors
/// Names the first rule that the spec breaks.
pub(super) fn admit(
    view: &mut View,
    operation: Operation,
    spec: &Value,
    wall: Wall,
) -> Result<Admitted, CommandError> {
    view.refresh_attached();
    check(view, operation, spec, wall)
}

/// The rules of [`admit`], for a preview. The addresses and ports that it chooses must not be stored.
pub(crate) fn check(
    view: &View,
    operation: Operation,
    spec: &Value,
    wall: Wall,
) -> Result<Admitted, CommandError> {
    let (id, old) = match operation {
        Operation::Create(id) => (id, None),
        Operation::Update(service) | Operation::Rollback { service, .. } => {
            (service.id, Some(service))
        }
    };
    let mut parsed = parse(spec)?;
    // A service may keep breaking a recent rule that its stored spec breaks. A rollback's own spec counts as stored.
    enforce_service_policy(view, spec, || match operation {
        Operation::Create(_) => None,
        Operation::Update(service) => Some(service.api_spec.parse()),
        Operation::Rollback { .. } => Some(spec.clone()),
    })?;
    check_identity(view, old, &parsed)?;
    check_references(view, &parsed, wall)?;
    let group_warnings = check_member_group(view, old, &parsed)?;
    let allocated = old.map(|old| old.body.chosen.clone()).unwrap_or_default();
    let chosen = allocate_endpoint(view, id, &mut parsed, &allocated)?;

    let mut warnings = route_warnings(view, id, &parsed);
    warnings.extend(group_warnings);
    if let Operation::Update(service) = operation {
        warnings.extend(scale_down_warning(service, &parsed));
    }
    warnings.extend(check_allow_from(view, &parsed)?);
    warnings.extend(missing_zone_warning(view, &parsed));
    check_controller(old, &parsed)?;
    check_autoscaling(&parsed)?;
    if let Operation::Rollback { service, is_abandoned } = operation {
        check_deployment(view, None, &parsed)?;
        keep_count(&mut parsed, service, is_abandoned);
        warnings.extend(protection::describe_lost(&service.submitted, &parsed.submitted));
    } else {
        warnings.extend(check_deployment(view, old, &parsed)?);
        warnings.extend(accept_count(&mut parsed, old));
        check_global(view, old.and_then(Service::active), &parsed)?;
    }
    parsed.check_single_writer()?;
    check_share(view, old.and_then(Service::active), &parsed)?;
    // Only growth is checked, so that a namespace that is beyond its replica limit can still update its services.
    let peak = peak_replicas(view, &parsed);
    if peak > old.and_then(Service::active).map_or(0, |old| peak_replicas(view, old)) {
        check_replicas(view, &parsed.name, peak)?;
    }
    if let Some(old) = old {
        check_raised_reservation(view, old, &parsed)?;
        warnings.extend(unsatisfiable_constraints_warning(
            view,
            id,
            old.spec.as_ref().ok(),
            &parsed,
        ));
    }
    warnings.extend(accept_pool(view, old, &parsed)?);
    check_joined(view, old, &parsed)?;
    let volumes = accept_volumes(view, id, &parsed, spec)?;
    // A rollback returns to a spec that was accepted before, and starts neither a predeploy job nor a canary.
    if !matches!(operation, Operation::Rollback { .. }) {
        check_routes(view, old.map(|old| &old.submitted.labels), &parsed.submitted.labels)?;
        shoal_model::spec::logs::check(&parsed.submitted)?;
        labels::refuse_ineffective(&parsed.submitted, old.map(|old| &*old.submitted))?;
        warnings.extend(check_sizes(old, &parsed, &volumes.replicated)?);
        check_backup_labels(view, old, &parsed, &volumes.replicated)?;
        if runs_predeploy(old, &parsed) {
            check_predeploy_volumes(view, old, &parsed, &volumes.replicated)?;
            check_derived(view, Derived::Predeploy, &job_spec(view, &parsed, spec), &parsed, wall)?;
        }
        if parsed.canary().is_some() {
            let canary = canary_spec(spec, &parsed);
            check_derived(view, Derived::Canary, &canary, &parsed, wall)?;
        }
    }
    warnings.extend(volumes.warnings);
    warnings.extend(labels::warnings(&parsed.submitted));
    warnings.extend(scale::warning(&parsed.submitted));
    Ok(Admitted { parsed, chosen, partition: volumes.partition, warnings })
}

/// A node that has not reached its cluster would run a second instance of a service that exists there, and its empty volume
/// would later replace the cluster's.
fn check_joined(view: &View, old: Option<&Service>, new: &ServiceSpec) -> Result<(), CommandError> {
    let is_exclusive =
        |spec: &ServiceSpec| spec.replication.is_some() || spec.partition != Partition::Available;
    if !is_exclusive(new)
        || old.and_then(Service::active).is_some_and(is_exclusive)
        || !view.is_joining()
    {
        return Ok(());
    }
    Err(conflict(format!(
        "this node has not joined its cluster yet, so it cannot tell whether {} or its volumes exist there. Run the command on a member, or see `shoal status` for why the join fails. To run this node alone, remove the `join` setting, or undo `shoal join` with `shoal leave`",
        new.name
    )))
}

fn parse(spec: &Value) -> Result<ServiceSpec, CommandError> {
    let submitted = SubmittedSpec::of(spec);
    check_templates(&submitted).map_err(|error| invalid(error.to_string()))?;
    Ok(ServiceSpec::interpret(submitted.into(), spec)?)
}

/// A new service needs a free name, and an existing one keeps its name and its mode.
fn check_identity(
    view: &View,
    old: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<(), CommandError> {
    match (old, view.services().named(&spec.name)) {
        (None, Some(other)) => {
            let text = format!(
                "name conflicts with an existing object: service {} already exists ({})",
                spec.name, other.id
            );
            Err(conflict(text))
        }
        (Some(old), _) if old.name() != spec.name => {
            Err(refused(CommandErrorKind::NotSupported, "renaming services is not supported"))
        }
        (Some(old), _) if old.spec.as_ref().is_ok_and(|old| old.mode != spec.mode) => {
            Err(invalid("service mode change is not allowed"))
        }
        _ => Ok(()),
    }
}

/// Checks the labels that parsing reads leniently, and the objects and features that they refer to.
fn check_references(view: &View, spec: &ServiceSpec, wall: Wall) -> Result<(), CommandError> {
    view.assets().check(spec)?;
    check_start_conditions(view, spec, wall)?;
    check_lifecycle(view, spec)?;
    rebalance::parse(&spec.submitted)?;
    timeout::parse(&spec.submitted)?;
    private_ports::parse(&spec.submitted)?;
    if networks::provider(&spec.name, &spec.submitted.task_template)?.is_some() {
        require_feature(view, Feature::SafeDefaults, "network_mode: service:NAME")?;
    }
    check_sharing(spec)
}

/// Checks the predeploy job or the canary that is derived from the service `origin`. It has no ports, addresses or
/// replica count of its own, so only the rules for its tasks apply. The namespace's policy has judged those through the
/// origin, and would refuse the derived name.
fn check_derived(
    view: &View,
    kind: Derived,
    spec: &Value,
    origin: &ServiceSpec,
    wall: Wall,
) -> Result<(), CommandError> {
    let checked = parse(spec).and_then(|mut parsed| {
        kind.inherit(&mut parsed, origin);
        check_references(view, &parsed, wall)
    });
    checked.map_err(|error| refused(error.kind, format!("{}: {error}", kind.name(&origin.name))))
}
