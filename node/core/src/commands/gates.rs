//! Predeploy jobs and canaries in service commands, and the stable version that an update or a rollback refers to.

use membership::record::Kind;
use membership::time::{Now, Wall};
use serde_json::Value;
use shoal_model::io::command::{CommandError, Outcome, conflict, done, invalid};
use shoal_model::slot::{Claim, Phase};
use shoal_model::spec::deployment::{CANARY_LABEL, Deployment, PREDEPLOY_LABEL};
use shoal_model::spec::volume_size::find_move_constraint;
use shoal_model::spec::{Mode, RestartCondition, ServiceSpec};

use crate::commands::bundle_label::keep_bundle;
use crate::commands::drafter::Drafter;
use crate::commands::predeploy::next_job;
use crate::desired::derived::{Derived, PredeployState};
use crate::desired::rollout::{Rollout, RolloutState, UPDATING};
use crate::desired::service_records::{Gates, PredeployJob, StableSpec};
use crate::desired::services::{JobBody, Service, ServiceBody};
use crate::desired::volumes;
use crate::records::json_body;
use crate::view::View;
use crate::view::occupancy::is_desired;

/// Docker's limit for the name of a service.
const MAX_NAME_BYTES: usize = 63;

/// The named volumes of a spec whose data is on one host at a time, which are those without a cluster-wide shared
/// definition.
pub(super) fn local_volumes<'s>(view: &View, spec: &'s ServiceSpec) -> Vec<&'s String> {
    spec.local_volumes
        .iter()
        .filter(|name| volumes::read(view.registers(), name).is_none())
        .collect()
}

/// Validates the [deployment](Deployment) of a submitted spec, and returns warnings.
///
/// # Errors
/// A label is invalid or does not suit the service.
pub(super) fn check_deployment(
    view: &View,
    old: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<Vec<String>, CommandError> {
    if Deployment::parse(&spec.submitted)?.is_none() {
        return Ok(Vec::new());
    }
    let used = [
        (Derived::Predeploy, PREDEPLOY_LABEL, spec.predeploy().is_some()),
        (Derived::Canary, CANARY_LABEL, spec.canary().is_some()),
    ];
    for (kind, label, _) in used.into_iter().filter(|(.., is_used)| *is_used) {
        let name = kind.name(&spec.name);
        let problem = if spec.submitted.pool().is_some() {
            "a service in a pool cannot use it".to_owned()
        } else if name.len() > MAX_NAME_BYTES {
            format!("it needs the name {name}, which is longer than {MAX_NAME_BYTES} characters")
        } else if view.services().named(&name).is_some_and(|other| other.origin.is_none()) {
            format!("it needs the name {name}, which another service has")
        } else {
            continue;
        };
        return Err(invalid(format!("label {label}: {problem}")));
    }
    let warnings = Vec::from_iter(check_canary(view, old, spec)?);
    for endpoint in spec.endpoints() {
        if !spec.networks.iter().any(|attachment| view.networks().get(attachment.network).is_some())
        {
            return Err(invalid(format!(
                "endpoint {} needs an overlay network: attach the service to one",
                endpoint.name
            )));
        }
        let mut aliases =
            spec.networks.iter().flat_map(|attachment| &attachment.aliases).chain([&spec.name]);
        if aliases.any(|name| name.eq_ignore_ascii_case(&endpoint.name)) {
            return Err(invalid(format!(
                "endpoint {} has a name of the service itself: choose another",
                endpoint.name
            )));
        }
    }
    Ok(warnings)
}

fn check_canary(
    view: &View,
    old: Option<&Service>,
    spec: &ServiceSpec,
) -> Result<Option<String>, CommandError> {
    let Some(canary) = spec.canary() else { return Ok(None) };
    let old = old.and_then(Service::active).filter(|old| old.template != spec.template);
    // Both versions are checked. If the old one cannot keep running beside the new one, the update would go ahead
    // without a canary.
    for version in old.into_iter().chain([spec]) {
        if let Some(name) = local_volumes(view, version).first() {
            return Err(invalid(format!(
                "label {CANARY_LABEL}: two versions cannot share volume {name}, whose data is on one host"
            )));
        }
        if version.restart.condition == RestartCondition::Never {
            return Err(invalid(format!(
                "label {CANARY_LABEL}: a service whose tasks run once has no canary"
            )));
        }
    }
    Ok((old.is_some() && canary.watch.is_none()).then(|| promotion_warning(&spec.name)))
}

/// The warning that an update waits for its canary to be promoted. It does not apply to an update that returns to an
/// earlier release.
pub fn promotion_warning(service: &str) -> String {
    format!("the update starts a canary, and then waits for `shoal service promote {service}`")
}

/// Whether the service's current spec is a version that replicas can return to. It is not while it waits at a gate,
/// that is, for its predeploy job or the promotion of its canary.
fn is_stable(view: &View, service: &Service) -> bool {
    // A replica that was updated may have converted its data, which an older version must not open.
    let has_written = |rollout: &Rollout| {
        !rollout.permitted.is_empty() && service.task_template.has_writable_mounts()
    };
    view.closed_gate(service).is_none()
        && service
            .rollout
            .as_ref()
            .is_none_or(|rollout| !rollout.is_pending_update() || has_written(rollout))
}

/// Whether the current spec has reached all replicas. The period for which an update is monitored may still be running,
/// unless the update is watched, in which case it keeps its last old task for that period.
fn has_converged(view: &View, service: &Service, wall: Wall) -> bool {
    let Some(spec) = service.active() else { return true };
    match &service.rollout {
        Some(rollout) if !rollout.is_running() => return rollout.state.is_completed(),
        None if service.paused.is_none() => return true,
        _ if service.is_being_watched() => return false,
        _ => {}
    }
    // Otherwise the claims decide, in which hosts report the tasks that they run. A lingering one is for a removed
    // slot.
    let slots = view.claims().slots(service.id).filter(|(slot, _)| is_desired(spec, *slot));
    let mut claims = slots
        .flat_map(|(_, holders)| holders)
        .filter(|(node, claim)| view.members().holds_claims(*node) && !claim.is_lingering())
        .peekable();
    (claims.peek().is_some() || spec.replicas == 0)
        && claims.all(|(_, claim)| {
            let Claim { task, phase, failures, .. } = &**claim;
            // A task that keeps crashing is ready for a moment after each restart.
            let stays_up = *failures == 0 || wall.since(task.since) >= spec.update.monitor;
            task.template == spec.template && *phase != Phase::Starting && stays_up
        })
}

/// Sets the rollback target and the stable version in the body that replaces a service's current spec. A spec that has not
/// converged does not replace the rollback target. Kubernetes has its own revisions, which are derived from the previous spec.
pub(super) fn keep_versions(view: &View, service: &Service, body: &mut ServiceBody, wall: Wall) {
    let current = &service.body;
    let is_target = current.previous.is_none()
        || current.document.is_some()
        // A rollback must not bring back the temporary constraint of a conversion.
        || has_converged(view, service, wall) && find_move_constraint(&service.submitted).is_none();
    if is_target {
        body.previous = Some(service.api_spec.clone());
        body.previous_registry_auth.clone_from(&current.registry_auth);
    }
    // `stable` is the version that replicas restart with during the update. `None` means the same as `previous`.
    (body.stable, body.stable_registry_auth) = (None, None);
    if !is_stable(view, service) {
        let (spec, auth) = current.stable_spec().unzip();
        body.stable = Some(StableSpec { spec: spec.cloned() });
        body.stable_registry_auth = auth.cloned().flatten();
    } else if !is_target {
        body.stable = Some(StableSpec { spec: Some(service.api_spec.clone()) });
        body.stable_registry_auth.clone_from(&current.registry_auth);
    }
}

/// Lets the replicas of a service that was scaled to 0 start with the new version. No old task has to be spared, and its data may have
/// been converted meanwhile.
pub(super) fn forget_stopped_version(service: &Service, body: &mut ServiceBody) {
    let is_stopped = service.active().is_some_and(|spec| {
        spec.mode == Mode::Replicated && spec.replicas == 0 && spec.scale.is_none()
    });
    if is_stopped && body.gates.is_none() && body.document.is_none() {
        (body.stable, body.stable_registry_auth) = (Some(StableSpec { spec: None }), None);
    }
}

/// Whether an update that changes nothing else runs the predeploy job again.
pub(crate) fn has_failed_predeploy(service: &Service) -> bool {
    matches!(service.predeploy, Some(PredeployState::Failed(_)))
}

/// Returns the gates of a new or updated service: the predeploy job and the canary that its update must pass. Returns
/// `None` if it has neither.
pub(super) fn gates(
    view: &View,
    old: Option<&Service>,
    spec: &ServiceSpec,
    json: &Value,
    wall: Wall,
) -> Option<Gates> {
    let predeploy = next_job(view, old, spec, json, wall);
    (predeploy.is_some() || spec.canary().is_some()).then_some(Gates { predeploy })
}

pub(super) fn next_execution(last: Option<&PredeployJob>, wall: Wall) -> JobBody {
    let iteration = last.map_or(0, |last| last.execution.iteration.saturating_add(1));
    JobBody { iteration, executed_ms: wall.0, ..JobBody::default() }
}

/// Whether a rollback would end a gated update that has not completed.
pub(crate) fn is_abandoned(view: &View, service: &Service) -> bool {
    service.body.gates.is_some() && !is_stable(view, service)
}

/// The body after a rollback, apart from its allocations and its job. A gated update that has not completed returns to the
/// stable version. It is forgotten, like any update that has not converged, so that no second rollback returns to it.
///
/// # Errors
/// There is no version to return to.
pub(crate) fn rolled_back(
    view: &View,
    service: &Service,
    wall: Wall,
) -> Result<ServiceBody, CommandError> {
    let (current, is_abandoned) = (&service.body, is_abandoned(view, service));
    let target = match is_abandoned {
        true => current.stable_spec(),
        false => current.previous.as_ref().map(|spec| (spec, &current.previous_registry_auth)),
    };
    let (spec, auth) = target.ok_or_else(|| {
        invalid(format!("service {} does not have a previous spec", service.name()))
    })?;
    let mut spec = spec.parse();
    keep_bundle(&mut spec, service);
    let mut body = ServiceBody {
        registry_auth: auth.clone(),
        hold: current.hold.clone(),
        ..ServiceBody::new(service.created, (&spec).into())
    };
    if !is_abandoned && has_converged(view, service, wall) {
        body.previous = Some(service.api_spec.clone());
        body.previous_registry_auth.clone_from(&current.registry_auth);
    }
    open_gates(service, &mut body);
    Ok(body)
}

/// Lets the body of a rollback start without a predeploy job. The last job is kept for its logs. It starts no task any more,
/// but one that has started runs to its end. The iteration stays, because another would replace that task.
pub(super) fn open_gates(service: &Service, body: &mut ServiceBody) {
    let Some(gates) = &service.body.gates else { return };
    let keep_job = |job: &PredeployJob| {
        let cancelled = JobBody { is_idle: true, ..job.execution };
        let execution = if service.predeploy == Some(PredeployState::Pending) {
            cancelled
        } else {
            job.execution
        };
        PredeployJob { spec: job.spec.clone(), execution, is_required: false }
    };
    (body.stable, body.stable_registry_auth) = (Some(StableSpec { spec: None }), None);
    body.gates = Some(Gates { predeploy: gates.predeploy.as_ref().map(keep_job) });
}

/// The rollout with which a gated update continues after a change that replaces no task. Clearing it would lose its promotion,
/// or open its gate. A watched update that has paused at its last task also begins again, which no outdated task would cause.
pub(super) fn continued_rollout(view: &View, service: &Service, wall: Wall) -> Option<Rollout> {
    let (spec, template) = service.active().map(|spec| (spec, spec.template))?;
    if service.body.gates.is_none() {
        // Without a predeploy job or a canary, only a paused watched update with no outdated task needs a new rollout.
        let is_replaced = view.occupancy(service.id).is_some_and(|slots| !slots.has_outdated());
        let is_repeated = spec.update.is_watched && service.paused.is_some() && is_replaced;
        return is_repeated.then(|| Rollout::begin(template, false, UPDATING, wall));
    }
    match &service.rollout {
        Some(rollout) => (rollout.state == RolloutState::Paused).then(|| rollout.resumed(wall)),
        None => (service.fallback.is_some() && view.closed_gate(service).is_some())
            .then(|| Rollout::begin(template, false, UPDATING, wall)),
    }
}

/// # Errors
/// The service is derived from another, and so has no records to change.
pub(crate) fn require_original(view: &View, service: &Service) -> Result<(), CommandError> {
    let origin = service.origin.and_then(|(id, _)| view.services().get(id));
    origin.map_or(Ok(()), |origin| {
        Err(invalid(format!(
            "service {} is part of service {}: update, roll back or remove that one",
            service.name(),
            origin.name()
        )))
    })
}

/// Returns the rollout of a service whose canary may be promoted.
pub(crate) fn check_promotion<'s>(
    view: &View,
    service: &'s Service,
    force: bool,
) -> Result<&'s Rollout, CommandError> {
    let name = service.name();
    if view.closed_gate(service) == Some(Derived::Predeploy) {
        return Err(conflict(format!(
            "service {name} cannot be promoted before {} has succeeded",
            Derived::Predeploy.name(name)
        )));
    }
    let Some((rollout, (ready, desired))) =
        service.rollout.as_ref().zip(view.canary_replicas(service))
    else {
        return Err(conflict(format!("service {name} has no canary to promote")));
    };
    if ready < desired && !force && !rollout.is_promoted {
        return Err(conflict(format!(
            "only {ready} of {desired} canary replicas are ready: see `shoal service ps {}`, or promote with --force",
            Derived::Canary.name(name)
        )));
    }
    Ok(rollout)
}

impl Drafter<'_> {
    /// Lets a canary's template replace the replicas. Unless `force` is set, all canary replicas must be ready.
    pub(super) fn promote(&mut self, service: &Service, force: bool, now: Now) -> Outcome {
        let rollout = check_promotion(&self.env.view, service, force)?;
        if rollout.is_promoted {
            return Ok((Vec::new(), done()));
        }
        let running =
            if rollout.is_running() { rollout.clone() } else { rollout.resumed(now.wall) };
        let body = json_body(&Rollout { is_promoted: true, ..running })?;
        Ok((Vec::from_iter(self.draft(Kind::Rollout, service.id.0, body, now)?), done()))
    }
}
