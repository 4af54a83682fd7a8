//! The predeploy job in service commands: when it runs, and which volumes it gets.
//!
//! A migration that succeeds on an empty directory releases a version whose real data was never migrated. The job therefore
//! mounts the service's own volumes, and a spec is refused if the job could not be placed where their data is.

use membership::time::Wall;
use placement::Constraint;
use serde_json::Value;
use shoal_model::io::command::{CommandError, invalid};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::deployment::{PREDEPLOY_LABEL, PREDEPLOY_VOLUMES_LABEL};
use shoal_model::spec::volumes::COPIES;

use crate::commands::gates::{has_failed_predeploy, local_volumes, next_execution};
use crate::desired::edits::{copy_template, predeploy_spec};
use crate::desired::service_records::PredeployJob;
use crate::desired::services::Service;
use crate::view::View;

/// Whether storing `spec` starts an execution of its predeploy job.
pub(crate) fn runs_predeploy(old: Option<&Service>, spec: &ServiceSpec) -> bool {
    let has_same_work = |old: &ServiceSpec| {
        old.template == spec.template
            && old.predeploy() == spec.predeploy()
            && old.has_empty_predeploy_volumes() == spec.has_empty_predeploy_volumes()
    };
    // The last execution still counts if the job's work is the same and it has not failed.
    let continues = old.is_some_and(|old| {
        old.body.predeploy().is_some()
            && old.active().is_some_and(has_same_work)
            && !has_failed_predeploy(old)
    });
    spec.predeploy().is_some() && !continues
}

pub(super) fn job_spec(view: &View, spec: &ServiceSpec, json: &Value) -> Value {
    let emptied =
        if spec.has_empty_predeploy_volumes() { local_volumes(view, spec) } else { Vec::new() };
    predeploy_spec(json, spec, &emptied)
}

/// Returns the predeploy job of a new or updated service.
pub(super) fn next_job(
    view: &View,
    old: Option<&Service>,
    spec: &ServiceSpec,
    json: &Value,
    wall: Wall,
) -> Option<PredeployJob> {
    spec.predeploy()?;
    let mut job = job_spec(view, spec, json);
    match old.and_then(|old| old.body.predeploy()) {
        Some(last) if !runs_predeploy(old, spec) => {
            // Only the labels may change. Another template would run the job again.
            copy_template(&mut job, &last.spec.parse());
            Some(PredeployJob { spec: (&job).into(), ..last.clone() })
        }
        last => Some(PredeployJob {
            spec: (&job).into(),
            execution: next_execution(last, wall),
            is_required: true,
        }),
    }
}

/// `replicated` lists the mount sources of the spec that are replicated, by its own labels or by those of other services.
///
/// # Errors
/// The job might not find the data of a volume.
pub(super) fn check_predeploy_volumes(
    view: &View,
    old: Option<&Service>,
    spec: &ServiceSpec,
    replicated: &[String],
) -> Result<(), CommandError> {
    if spec.has_empty_predeploy_volumes() {
        return Ok(());
    }
    let has_one_host =
        !replicated.is_empty() || spec.constraints.iter().any(Constraint::names_one_host);
    let old = old.and_then(Service::active);
    for name in local_volumes(view, spec) {
        let problem = if name.contains("{{") {
            "its name is a template. Migrate in an init container".to_owned()
        } else if !has_one_host {
            format!(
                "its data may be on any host. Replicate it with {COPIES}=1, pin the service to a host, or migrate in an init container"
            )
        } else if replicated.contains(name)
            && old.is_some_and(|old| !old.local_volumes.contains(name))
        {
            // The volume gets its writer when the new task starts, and that task waits for the job.
            "the running version does not mount it. Add the volume in an update without a migration first".to_owned()
        } else {
            continue;
        };
        let text = format!(
            "label {PREDEPLOY_LABEL}: the command cannot be given volume {name}, because {problem}. If the command needs no volume, set {PREDEPLOY_VOLUMES_LABEL}=empty"
        );
        return Err(invalid(text));
    }
    Ok(())
}
