//! Compares what runs under Compose with what an adoption would start, before anything is stopped.

mod assets;
mod health;
pub(super) mod listeners;
mod settings;

use std::path::Path;

use serde_json::Value;
use shoal_compose::Service;
use shoal_wire::containers::InspectedContainer;

use self::settings::Pair;
use super::environment::list_containers;
use super::images::{self, familiar_image};
use super::old_project::{OldProject, belongs_to};
use super::paths::RealPath;
use super::sources::WORKING_DIRECTORY_LABEL;
use super::{Project, refuse_all, refuse_any};
use crate::client::Client;
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::output::print_wrapped;

const DIFFERENT: &str = "the stack would differ from what runs under Compose. Give this command the options and variables that Compose had; \
    sudo drops the shell's variables, so put them into .env. If the changes are intended, add --accept-changes";
const FAILING: &str = "these containers fail their checks, and their services would get no traffic here. Fix the cause, or set \
    `healthcheck: {disable: true}` for a check that is wrong. Then run `docker compose up -d`, and adopt the project again";

/// Refuses a container that could not become ready as a task, and differences that the user has not accepted.
pub(super) async fn check(
    client: &Client,
    project: &Project<'_>,
    old: &OldProject,
    accepts_changes: bool,
) -> Outcome {
    let mut differences = Vec::from_iter(project.sources.difference.clone());
    let mut failures = Vec::new();
    for service in &project.stack.services {
        let own = Vec::from_iter(old.containers.iter().filter(|one| belongs_to(one, service)));
        let mut found = Vec::from_iter(compare_count(service, own.len()));
        for container in own {
            let (inspected, image) = inspect(client, container).await?;
            let pair = Pair {
                project: &project.loaded,
                service: &project.loaded["services"][&service.key],
                container: &inspected,
                image: image.as_ref().unwrap_or(&Value::Null),
            };
            found.extend(compare_image(service, container, image.is_some()));
            found.extend(pair.compare(|old, new| is_same_path(project, container, old, new)));
            found.extend(assets::compare(client, container, &pair, &project.stack).await?);
            if is_left_stopped(old, container, &pair) {
                found.push(format!("{} is stopped, and would be started", container.name()));
            }
            if let Some(reason) = health::find_failure(client, container, &pair).await? {
                failures.push(format!("{}: {reason}", container.name()));
            }
        }
        for line in found.iter().map(|difference| format!("{}: {difference}", service.key)) {
            // Replicas usually have the same differences.
            if !differences.contains(&line) {
                differences.push(line);
            }
        }
    }
    differences.extend(list_omitted(client, project).await?);
    if accepts_changes {
        for difference in differences.drain(..) {
            print_wrapped("warning: ", &escape::line(&difference))?;
        }
    }
    refuse_all([refuse_any(FAILING, &failures), refuse_any(DIFFERENT, &differences)])
}

async fn inspect_raw(client: &Client, container: &InspectedContainer) -> Result<Value, Failure> {
    Ok(client.get(&format!("/containers/{}/json", container.id)).await?)
}

/// Returns the engine's description of a container, and the configuration of its image unless that has been deleted.
async fn inspect(
    client: &Client,
    container: &InspectedContainer,
) -> Result<(Value, Option<Value>), Failure> {
    let image = match images::inspect(client, &container.image).await {
        Ok(image) => Some(image.config),
        Err(error) if error.is_not_found() => None,
        Err(error) => return Err(error.into()),
    };
    Ok((inspect_raw(client, container).await?, image))
}

fn compare_count(service: &Service, containers: usize) -> Option<String> {
    match (containers as u64, service.fields().mode.count()) {
        (old, Some(new)) if old == new => None,
        (0, _) => Some("it has no container, and would be started".to_owned()),
        (old, new) => new.map(|new| format!("replicas: {old} -> {new}")),
    }
}

/// A service that names the container's image keeps its version, so only the names are compared.
fn compare_image(service: &Service, old: &InspectedContainer, exists: bool) -> Option<String> {
    let new = familiar_image(service.fields().label("com.docker.stack.image").unwrap_or_default());
    let old = familiar_image(&old.config.image);
    if old != new {
        return Some(format!("image: {old} -> {new}"));
    }
    (!exists).then(|| format!("the version of {old} that runs has been deleted from the host"))
}

/// `old` is the source of a container's mount, and `new` a path in the project as it is loaded now.
fn is_same_path(
    project: &Project<'_>,
    container: &InspectedContainer,
    old: &Path,
    new: &Path,
) -> bool {
    let started_in = container.config.labels.get(WORKING_DIRECTORY_LABEL);
    let in_project = started_in.and_then(|directory| old.strip_prefix(directory).ok());
    let new = RealPath::of(new);
    new.is(old) || in_project.is_some_and(|path| new.is(project.compose.directory.join(path)))
}

/// Whether the project runs without this container, although it is not one that has done its work and exited.
fn is_left_stopped(old: &OldProject, container: &InspectedContainer, pair: &Pair<'_>) -> bool {
    let Some(state) = old.original.of(container) else { return false };
    let has_finished = pair.container["State"]["ExitCode"] == 0
        && pair.service["ports"].is_null()
        && !["always", "unless-stopped"].contains(&state.restart_policy.name.as_str());
    old.original.has_running() && !state.is_running && !has_finished
}

/// Describes the project's running containers whose services the stack lacks.
async fn list_omitted(client: &Client, project: &Project<'_>) -> Result<Vec<String>, Failure> {
    let (stack, mut omitted) = (&project.stack, Vec::new());
    for listed in list_containers(client, "all=false").await? {
        if let Some(old) = listed.labels.compose_service()
            && old.project == stack.name
            && !old.is_one_off
            && !stack.services.iter().any(|service| service.key == old.key)
        {
            omitted.push(format!(
                "{}: the files have no such service, so {} would keep running without access to the stack",
                old.key,
                listed.name()
            ));
        }
    }
    Ok(omitted)
}
