//! The plans that the dashboard shows before an action: the core's preview of the change, and the what-if plan of its placement.
//!
//! A plan is checked against the namespace's policy, limits and quota, but the pod template of a Kubernetes workload
//! only when the action is confirmed. Other changes, such as a host's failure, can still make the placement differ from
//! the plan.

use axum::Json;
use axum::extract::Path;
use shoal_core::query::preview::{ActionPreview, ServiceAction};
use shoal_core::what_if::MoveKind;
use shoal_model::access::fields;
use shoal_model::access::role::Role;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::spec::deployment::PREDEPLOY_LABEL;
use shoal_model::spec::schema::{STACK_LABEL, SubmittedSpec};
use shoal_model::spec::{FailureAction, Mode, with_replicas};

use super::actions::parse_scale;
use crate::error::ApiError;
use crate::extensions::what_if;
use crate::incidents::image_name;
use crate::kubernetes::dashboard::{self as workloads, Patch};
use crate::requests::filters::Params;
use crate::state::Api;
use crate::v1::{ActionPlan, PlanRequest, ServicePlan};

/// The most steps, and the most warnings, that a plan lists.
const MAX_LINES: usize = 200;

pub(crate) async fn of_service(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
) -> Result<Json<ActionPlan>, ApiError> {
    let service = api.service(&reference).await?;
    api.claim(&service.name)?;
    let action = match params.get("action") {
        Some("scale") => parse_scale(&params)?,
        Some("restart") => ServiceAction::Restart,
        Some("rollback") => ServiceAction::Rollback,
        Some("promote") => ServiceAction::Promote,
        _ => {
            return Err(ApiError::bad_request(
                "action: expected scale, restart, rollback or promote",
            ));
        }
    };
    let mut plan = ActionPlan { version: service.version.to_string(), ..ActionPlan::default() };
    let workload = workloads::find(&api, &service).await?;
    let mut previewed = action;
    if let Some(workload) = &workload {
        plan.steps.extend(Patch::new(workload, action)?.description);
        // To the core, a return to an earlier revision is an ordinary update.
        if action == ServiceAction::Rollback {
            previewed = ServiceAction::Restart;
        }
    }
    let mut preview = api.backend.preview(&service, previewed).await?;
    plan.warnings.append(&mut preview.warnings);
    if !matches!(action, ServiceAction::Scale(_)) {
        describe_change(&mut plan, previewed, &preview);
        describe_rollout(&mut plan, &service, &preview);
    }
    let replicas = u64::from(preview.spec.replicas);
    if preview.spec.mode == Mode::Replicated && replicas != service.desired {
        describe_scaling(&api, &mut plan, &service, replicas).await?;
    }
    // Submitting the current spec again, even unchanged, resumes a paused rollout.
    let is_resubmitted = action == ServiceAction::Restart
        || matches!(action, ServiceAction::Scale(_)) && replicas == service.desired;
    if is_resubmitted
        && service.update_status.as_ref().is_some_and(|update| !update.state.ends_with("completed"))
    {
        plan.warnings.push(format!(
            "the unfinished rollout of {} continues, even if it was paused",
            image_name(&service.spec)
        ));
    }
    let has_source = workload.is_some() || service.spec.fields().label(STACK_LABEL).is_some();
    if plan.steps.is_empty() {
        plan.steps.push("the replica count stays the same".to_owned());
    } else if has_source && matches!(action, ServiceAction::Scale(_) | ServiceAction::Rollback) {
        plan.steps.push(
            "the next deploy can undo this, unless you also change the stack file or manifest"
                .to_owned(),
        );
    }
    Ok(truncate(plan))
}

pub(crate) async fn of_member(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
) -> Result<Json<ActionPlan>, ApiError> {
    let member = api.member(&reference).await?;
    let mut request = PlanRequest::default();
    match params.get("action") {
        Some("drain") => request.drain.push(member.id.to_string()),
        Some("activate") => request.activate.push(member.id.to_string()),
        _ => return Err(ApiError::bad_request("action: expected drain or activate")),
    }
    let placement = what_if::compute(&api, request).await?;
    let mut plan = ActionPlan {
        version: member.version.to_string(),
        steps: vec![placement.summary],
        warnings: placement.notes,
    };
    placement.services.iter().for_each(|service| describe_placement(&mut plan, service));
    Ok(truncate(plan))
}

/// Names the fields that change, but no value other than the image.
fn describe_change(plan: &mut ActionPlan, action: ServiceAction, preview: &ActionPreview) {
    if action == ServiceAction::Restart {
        if preview.spec.predeploy().is_some() {
            plan.warnings.push("the migration runs again first".to_owned());
        }
        // Admission warns about a canary that waits for an operator.
        if let Some(watch) = preview.spec.canary().and_then(|canary| canary.watch) {
            plan.steps.push(format!("a canary runs first, for at least {watch}"));
        }
        return;
    }
    let specs = [&preview.before, &preview.after].map(|spec| with_replicas(spec, 0));
    let [old, new] = specs.each_ref().map(|spec| SubmittedSpec::of(spec).container().image.clone());
    if old != new {
        let [old_name, new_name] =
            [&old, &new].map(|image| image.split('@').next().unwrap_or_default());
        let (old, new) = if old_name == new_name { (&*old, &*new) } else { (old_name, new_name) };
        plan.steps.push(format!("the image changes from {old} to {new}"));
    }
    let changed = fields::changed(&specs[0], &specs[1]);
    let names = changed.iter().filter_map(|path| {
        path.trim_start_matches("TaskTemplate.")
            .trim_start_matches("ContainerSpec.")
            .split('.')
            .next()
    });
    let mut names = Vec::from_iter(names.filter(|name| !matches!(*name, "Image" | "ForceUpdate")));
    names.dedup();
    if !names.is_empty() {
        plan.steps.push(format!("these settings change: {}", names.join(", ")));
    } else if old == new {
        plan.warnings
            .push("both versions have the same image and settings, as after a restart".to_owned());
    }
    if preview.has_canary {
        plan.steps.push("the canary is removed when the release has ended".to_owned());
    }
    if action == ServiceAction::Rollback
        && SubmittedSpec::of(&preview.before).label(PREDEPLOY_LABEL).is_some()
    {
        plan.warnings.push("a rollback does not undo a migration".to_owned());
    }
}

fn describe_rollout(plan: &mut ActionPlan, service: &ServiceInfo, preview: &ActionPreview) {
    let ActionPreview { replaced, rollout, .. } = *preview;
    if preview.spec.mode.is_job() {
        if preview.runs_job {
            plan.steps.push("the job runs now, from the beginning".to_owned());
            if service.running > 0 {
                plan.warnings.push("the run in progress is stopped".to_owned());
            }
        }
        return;
    }
    if replaced == 0 {
        return plan.steps.push("no replica is replaced".to_owned());
    }
    let batch = if rollout.parallelism == 0 { replaced } else { rollout.parallelism.min(replaced) };
    plan.steps.push(match replaced {
        1 => "1 replica is replaced".to_owned(),
        _ if batch == replaced => format!("{replaced} replicas are replaced at once"),
        _ if rollout.delay.0 == 0 => format!("{replaced} replicas are replaced, {batch} at a time"),
        _ => format!(
            "{replaced} replicas are replaced, {batch} at a time and {} apart",
            rollout.delay
        ),
    });
    let order = if rollout.start_first {
        "when its replacement is ready"
    } else {
        "before its replacement starts"
    };
    plan.steps.push(format!("an old task stops {order}"));
    let reaction = match rollout.action {
        FailureAction::Pause => "pauses",
        FailureAction::Continue => "continues",
        FailureAction::Rollback => "is rolled back",
        FailureAction::Wait => "waits for them",
    };
    plan.steps.push(format!("if the new tasks fail, the rollout {reaction}"));
    if !rollout.start_first && !preview.has_canary && (1..=batch).contains(&service.running) {
        plan.warnings.push("the service is unavailable until a new task is ready".to_owned());
    }
}

async fn describe_scaling(
    api: &Api,
    plan: &mut ActionPlan,
    service: &ServiceInfo,
    replicas: u64,
) -> Result<(), ApiError> {
    plan.steps.push(format!("the replica count changes from {} to {replicas}", service.desired));
    if replicas == 0 {
        plan.warnings.push("the service is unavailable until it is scaled up again".to_owned());
    }
    let id = service.id.to_string();
    let request = PlanRequest { scale: [(id.clone(), replicas)].into(), ..PlanRequest::default() };
    let mut hidden_stops = 0;
    for other in what_if::compute(api, request).await?.services {
        if other.id == id {
            describe_placement(plan, &other);
        } else if api.caller.permissions.has_for(Role::Viewer, &other.name) {
            plan.warnings.extend(describe_stops(&other));
        } else {
            hidden_stops += other.stops.len();
        }
    }
    if hidden_stops > 0 {
        plan.warnings.push(format!("replicas of other namespaces that stop: {hidden_stops}"));
    }
    Ok(())
}

fn describe_stops(service: &ServicePlan) -> impl Iterator<Item = String> {
    service
        .stops
        .iter()
        .map(|stop| format!("{} stops on {}: {}", stop.replica, stop.node.name, stop.reason))
}

fn describe_placement(plan: &mut ActionPlan, service: &ServicePlan) {
    for moved in &service.moves {
        let (replica, to) = (&moved.replica, &moved.to.name);
        match moved.from.as_ref().map(|from| &from.name) {
            Some(from) if moved.kind == MoveKind::StopFirst.name() => {
                plan.warnings
                    .push(format!("{replica} is unavailable while it moves from {from} to {to}"));
            }
            Some(from) => plan.steps.push(format!("{replica} moves from {from} to {to}")),
            None => plan.steps.push(format!("{replica} starts on {to}")),
        }
    }
    plan.steps.extend(describe_stops(service));
    let pending = Vec::from_iter(service.pending.iter().filter(|replica| !replica.already));
    for alike in pending.chunk_by(|one, next| one.reason == next.reason) {
        let others =
            if alike.len() > 1 { format!(" and {} more", alike.len() - 1) } else { String::new() };
        plan.warnings
            .push(format!("no host can take {}{others}: {}", alike[0].replica, alike[0].reason));
    }
    if service.moves.iter().any(|moved| moved.from.is_some()) {
        plan.warnings
            .extend(service.remarks.iter().map(|remark| format!("{}: {remark}", service.name)));
    }
}

fn truncate(mut plan: ActionPlan) -> Json<ActionPlan> {
    for lines in [&mut plan.steps, &mut plan.warnings] {
        if lines.len() > MAX_LINES {
            let omitted = lines.drain(MAX_LINES..).count();
            lines.push(format!("and {omitted} more"));
        }
    }
    Json(plan)
}
