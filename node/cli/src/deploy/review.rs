//! Shows a plan, and finds the obstacles to it: a deploy is refused for them, and `shoal diff` warns of them.

use serde_json::json;
use shoal_model::spec::schema::SubmittedSpec;

use super::directories::{Directories, DirectoryFlags};
use super::old_project::OldProject;
use super::origin::Origins;
use super::plan::Plan;
use super::volumes::Survey;
use super::{
    DeployFlags, DiffFlags, Project, ProjectFlags, Target, anonymous, bundles, comparison, domains,
    ingress_ports, refuse, refuse_all, refuse_any, report, routes, successors,
};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::{self, Format, note};
use crate::project_ports;

pub(super) async fn show_difference(
    target: &Target,
    project: &Project<'_>,
    flags: &DiffFlags,
) -> Outcome {
    let plan = project.plan(&target.client, flags.project.prune).await?;
    let volumes = Survey::take(&target.client, &plan.stack).await?;
    let undecided = DirectoryFlags::default();
    let directories = Directories::plan(&target.client, project, &volumes, None, &undecided).await;
    let moved = directories.as_ref().map(Directories::moved).unwrap_or_default();
    let mut losses = plan.data_left_behind(&volumes, &moved);
    losses.extend(volumes.data_behind_pins(&plan.stack));
    if flags.format == Format::Json {
        let mut document = json!(plan.changes);
        document["cluster"] = json!(plan.cluster.name);
        document["orphans"] = json!(plan.cluster.orphans);
        document["data_left_behind"] = json!(losses);
        document["added_volumes"] = json!(volumes.added_volumes(&plan.stack));
        document["bundle"] = json!(plan.bundle.services);
        output::json(&document)?;
        let warnings = [volumes.warnings(&plan.stack), bundles::warnings(&plan.bundle)].concat();
        warnings.iter().for_each(|warning| note(format!("warning: {warning}")));
    } else {
        report::print(&plan, &volumes)?;
    }
    let origin = Origins::read(&target.client, project).await?.check(project);
    let writers = volumes.check_writers(&plan, project.directory(), None);
    let containers = OldProject::find(&target.client, &plan.stack, &plan.cluster, false).await;
    let data = check_data(&target.client, &plan, &losses, &flags.project, false).await;
    let routes =
        routes::check(&plan, &volumes.others).and(domains::check(&target.client, &plan).await);
    let renames = Box::pin(successors::check(&target.client, &plan)).await;
    let ports = ingress_ports::check(&target.client, &plan).await;
    if let (Ok(directories), false) = (&directories, flags.format == Format::Json) {
        directories.print()?;
    }
    let checks = [
        origin,
        containers.map(drop),
        writers,
        routes,
        ports,
        renames,
        data,
        directories.map(drop),
    ];
    for refusal in checks.into_iter().filter_map(Result::err) {
        note(format!("warning: a deploy would be refused: {refusal}"));
    }
    for name in plan.cluster.unready() {
        note(format!(
            "warning: {name} lacks replicas or has a paused update; see `shoal service ps {name}`"
        ));
    }
    if plan.is_empty() {
        Ok(())
    } else {
        Err(Failure::not_converged(format!("stack {} differs from the project", plan.stack.name)))
    }
}

/// Nobody reads the plan of a scheduled deploy, so it opens only the ports that its commit adds.
fn keep_only_new_ports(plan: &mut Plan) {
    let stored = plan.cluster.services.values().map(|service| SubmittedSpec::of(&service.spec));
    let published = Vec::from_iter(stored.flat_map(|spec| spec.public_ports()));
    for closed in &mut plan.changes.ports {
        closed.ports.retain(|port| !published.contains(port));
    }
    plan.changes.ports.retain(|closed| !closed.ports.is_empty());
}

/// Prints the plan, and refuses it with all its obstacles.
pub(super) async fn review(
    client: &Client,
    project: &Project<'_>,
    old: Option<&OldProject>,
    flags: &DeployFlags,
) -> Result<(Plan, Directories), Failure> {
    let mut plan = project.plan(client, flags.project.prune).await?;
    if flags.if_new {
        keep_only_new_ports(&mut plan);
        project_ports::warn_of_closed(client, Some(&plan.stack.name)).await;
    }
    let volumes = Survey::take(client, &plan.stack).await?;
    report::print(&plan, &volumes)?;
    if let Some(old) = old {
        old.print(client).await?;
        old.warn_of_neighbours(client).await?;
    }
    let unreplaced = old.filter(|old| !old.is_replaced);
    let directories =
        Directories::plan(client, project, &volumes, unreplaced, &flags.directories).await;
    let (directories, filling) = match directories {
        Ok(directories) => (directories, Ok(())),
        Err(failure) => (Directories::default(), Err(failure)),
    };
    directories.print()?;
    let mut losses = plan.data_left_behind(&volumes, &directories.moved());
    losses.extend(volumes.data_behind_pins(&plan.stack));
    losses.extend(unreplaced.iter().flat_map(|old| old.data_left_behind(&plan.stack)));
    let compared = match unreplaced {
        Some(old) => Box::pin(comparison::check(client, project, old, flags.accept_changes)).await,
        None => Ok(()),
    };
    refuse_all([
        compared,
        filling,
        unreplaced.map_or(Ok(()), |old| volumes.check_adoption(&plan.stack, old)),
        volumes.check_writers(&plan, project.directory(), old),
        routes::check(&plan, &volumes.others),
        domains::check(client, &plan).await,
        ingress_ports::check(client, &plan).await,
        Box::pin(successors::check(client, &plan)).await,
        check_data(client, &plan, &losses, &flags.project, flags.leave_data).await,
    ])?;
    Ok((plan, directories))
}

async fn check_data(
    client: &Client,
    plan: &Plan,
    losses: &[String],
    flags: &ProjectFlags,
    may_leave_data: bool,
) -> Outcome {
    anonymous::warn_of_unchanged(client, plan).await;
    for service in plan.stack.services.iter().filter(|service| !service.exposed_files.is_empty()) {
        note(crate::escape::line(&format!(
            "warning: {} is not restarted, so every user in its containers can still read {}. The next change of its tasks, such as a new variable, applies the owners and modes of the project's files",
            service.name,
            service.exposed_files.join(", ")
        )));
    }
    refuse_all([
        check_deletions(plan),
        check_host_paths(plan),
        check_losses(losses, may_leave_data),
        anonymous::check_images(client, plan, flags.with_registry_auth).await,
    ])
}

fn check_host_paths(plan: &Plan) -> Outcome {
    let paths = &plan.changes.refused_paths;
    refuse_any("after a failover, services would not find their data", paths)
}

fn check_deletions(plan: &Plan) -> Outcome {
    let deleted = plan.data_deleted();
    refuse_any(
        "restarts would delete these anonymous volumes. If their data is temporary, set `x-shoal: {anonymous_volumes: {SERVICE: discard}}`. Otherwise save it with `docker cp` or a dump, mount a named volume there, and restore it",
        &deleted,
    )
}

pub(super) fn check_losses(losses: &[String], may_leave_data: bool) -> Outcome {
    if !losses.is_empty() && !may_leave_data {
        return Err(refuse(
            "services would lose access to their data. If that is intended, add --leave-data",
            losses,
        ));
    }
    losses.iter().for_each(|loss| note(format!("warning: {loss}")));
    Ok(())
}
