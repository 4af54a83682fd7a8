//! Turns a plan into the steps of a rollout.

use std::collections::BTreeSet;

use shoal_compose::Service;
use shoal_compose::data::{is_replicated, needs_place_of, share_port};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_release::{Change, DeployStep, Work, wait_for_migrations};

use super::plan::{Plan, Purpose};

/// The dependencies that cannot run before the service is stored: the jobs that prepare one of its replicated volumes, and those that
/// wait for such a job. Only one that is not available yet qualifies, because the cluster's start order accepts any version.
fn find_circular_dependencies(plan: &Plan, service: &Service) -> BTreeSet<String> {
    let (spec, unready) = (service.fields(), plan.cluster.unready());
    let pending = Vec::from_iter(plan.stack.services.iter().filter(|other| {
        service.dependencies.contains(&other.key)
            && (plan.cluster.spec_of(&other.name).is_null()
                || unready.contains(&other.name.as_str()))
    }));
    let prepares = |other: &Service| {
        let job = other.fields();
        let is_shared = |volume| spec.task_template.volume_names().any(|own| own == volume);
        job.mode.kind().is_job()
            && job
                .task_template
                .volume_names()
                .any(|volume| is_replicated(&job, volume) && is_shared(volume))
    };
    let jobs = Vec::from_iter(pending.iter().filter(|other| prepares(other)).map(|job| &job.key));
    let circular = pending.iter().filter(|other| {
        jobs.iter().any(|job| **job == other.key || other.dependencies.contains(*job))
    });
    circular.map(|other| other.name.clone()).collect()
}

pub(super) fn steps_of(plan: &Plan) -> Vec<DeployStep> {
    let stored = |name: &str| SubmittedSpec::of(plan.cluster.spec_of(name));
    let mut steps: Vec<DeployStep> = Vec::new();
    for (service, change) in plan.stack.services.iter().zip(&plan.changes.services) {
        let kind = match change.version {
            None => Change::Create,
            Some(_) if change.is_changed => Change::Update,
            Some(_) => Change::Keep,
        };
        let spec = service.fields();
        let mut step = DeployStep::new(&spec, kind, change.starts_tasks, change.runs_predeploy);
        // An interrupted deploy has left its predeploy job running, and the services with that image must still wait for it.
        if step.work != Work::Migration
            && plan.purpose != Purpose::Rollback
            && plan.cluster.is_migrating(&service.name)
        {
            step.work = Work::Predeploy;
        }
        let dependencies =
            plan.stack.services.iter().filter(|other| service.dependencies.contains(&other.key));
        step.after.extend(dependencies.map(|other| other.name.clone()));
        step.left_to_cluster = find_circular_dependencies(plan, service);
        if !spec.all_ports().is_empty() {
            // The plan has counted on an earlier service to give up the port.
            let holders = steps.iter().filter(|other| share_port(&stored(&other.name), &spec));
            for holder in holders {
                step.after.insert(holder.name.clone());
                step.left_to_cluster.remove(&holder.name);
            }
        }
        steps.push(step);
    }
    let find = |name: &str| plan.stack.services.iter().find(|service| service.name == name);
    wait_for_migrations(&mut steps, |service, migration| {
        find(service).zip(find(migration)).is_some_and(|(service, migration)| {
            service.shares_image_with(migration) && !migration.is_client_of(service)
        })
    });
    for name in &plan.removals {
        let (old, mut successors) = (stored(name), BTreeSet::new());
        for (service, _) in plan.changed() {
            if needs_place_of(&old, &stored(&service.name), &service.fields()) {
                successors.insert(service.name.clone());
            }
        }
        let change = if successors.is_empty() { Change::Remove } else { Change::RemoveFirst };
        steps.push(DeployStep { successors, ..DeployStep::new(&old, change, false, false) });
    }
    steps
}
