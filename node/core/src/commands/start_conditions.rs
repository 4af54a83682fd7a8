//! Start order and schedules in service commands, and the execution that a job's spec change begins.

use membership::time::Wall;
use shoal_model::io::command::{CommandError, invalid};
use shoal_model::spec::{ServiceSpec, schedule, start_order};

use crate::desired::services::{JobBody, Service};
use crate::desired::start_order::Dependencies;
use crate::view::View;

/// Validates the start order and the schedule of a submitted spec.
///
/// # Errors
/// A label is invalid, or the dependencies form a cycle.
pub(super) fn check_start_conditions(
    view: &View,
    spec: &ServiceSpec,
    wall: Wall,
) -> Result<(), CommandError> {
    start_order::parse(&spec.submitted)?;
    let dependencies = Dependencies { services: view.services(), draft: Some(spec) };
    if let Some(cycle) =
        spec.after.iter().find_map(|dependency| dependencies.find_cycle(spec, dependency, |_| true))
    {
        let text =
            format!("label {}: dependency cycle: {}", start_order::LABEL, cycle.join(" -> "));
        return Err(invalid(text));
    }
    let Some(schedule) = schedule::parse(&spec.submitted)? else { return Ok(()) };
    // A job from a manifest may be kept as a template for manual runs, with a date that never comes.
    if schedule.next_after(wall).is_none() && spec.submitted.task_template.composition()?.is_none()
    {
        let text = format!("label {}: no date in the next eight years matches", schedule::LABEL);
        return Err(invalid(text));
    }
    Ok(())
}

/// Returns the execution of a new job. A scheduled job waits for its first tick.
pub(super) fn first_execution(spec: &ServiceSpec, wall: Wall) -> Option<JobBody> {
    spec.mode.is_job().then(|| JobBody {
        iteration: 0,
        executed_ms: wall.0,
        scheduled_since_ms: spec.schedule.as_ref().map(|_| wall.0),
        is_idle: spec.schedule.is_some(),
        succeeded_ms: None,
        started_ms: None,
    })
}

/// Explains why a new job does not run. The Docker CLI waits for its completion unless it is detached.
pub(super) fn first_run_notice(spec: &ServiceSpec, wall: Wall) -> Option<String> {
    if spec.cron_rules().is_some_and(|rules| rules.is_suspended) {
        return None;
    }
    let schedule = spec.schedule.as_ref()?;
    let first = schedule.format(schedule.next_after(wall)?);
    Some(format!("job {} is scheduled, and does not run before {first}", spec.name))
}

/// Whether an update is a `docker service update --force`.
pub(super) fn is_forced(service: &Service, spec: &ServiceSpec) -> bool {
    spec.submitted.task_template.force_update > service.task_template.force_update
}

/// Returns a job's execution after a change to its spec. As in Swarm, every change reruns a job without a schedule,
/// unless it is a Kubernetes Job.
pub(super) fn next_execution(
    view: &View,
    service: &Service,
    spec: &ServiceSpec,
    is_forced: bool,
    wall: Wall,
) -> Option<JobBody> {
    // A Kubernetes Job keeps its iteration. Only a resume changes the time from which its deadline counts.
    if let (Some(_), None, Some(current)) = (spec.job_rules(), &spec.schedule, service.body.job) {
        // A Job without completions has not begun either.
        let was_suspended = service.job.as_ref().is_some_and(|job| job.is_suspended)
            || service.active().is_some_and(|old| old.replicas == 0);
        let started_ms = if was_suspended { Some(wall.0) } else { current.started_ms };
        return Some(JobBody { started_ms, ..current });
    }
    let iteration = service.job.as_ref().map_or(0, |job| job.iteration).saturating_add(1);
    let succeeded_ms = view.last_success(service).map(|at| at.0);
    let mut next = JobBody { iteration, succeeded_ms, ..first_execution(spec, wall)? };
    // A scheduled job is idle until its next scheduled time, but `--force` runs it at once.
    next.is_idle &= !is_forced;
    let scheduled = service.spec.as_ref().ok().zip(service.schedule());
    let Some((old, state)) = scheduled.filter(|_| spec.schedule.is_some()) else {
        return Some(next);
    };
    if old.schedule == spec.schedule {
        next.scheduled_since_ms = state.execution.scheduled_since_ms;
    }
    // The current execution continues unless the slots or the volumes change: new slots would run at once, and the
    // volumes of a running task are derived from the spec.
    let continues =
        !is_forced && old.replicas == spec.replicas && old.local_volumes == spec.local_volumes;
    let current = JobBody { scheduled_since_ms: next.scheduled_since_ms, ..state.execution };
    Some(if continues { current } else { next })
}
