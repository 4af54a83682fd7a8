//! `--adopt`: replaces the containers that `docker compose` runs on the node's host with the services of a stack.
//!
//! An old container and a task never run at the same time. Until the stack works, its services with data stay on this host, so
//! that the old containers find the latest data if they have to be started again.

use std::time::{Duration, Instant};

use hyper::Method;
use serde_json::{Value, json};
use shoal_compose::{Service, Stack};
use shoal_model::stack_record::RestartPolicy;
use shoal_release::Verdict;
use shoal_wire::containers::{InspectedContainer, ListedContainer};
use shoal_wire::v1::ServiceChange;

use super::apply::{self, Options};
use super::builds::Builds;
use super::directories::moves::Moves;
use super::driver::Finished;
use super::environment::list_containers;
use super::old_project::{OldProject, describe_own_files, is_pinned};
use super::original_states::OriginalStates;
use super::plan::{Cluster, Plan, Purpose};
use super::release::{Release, describe_failure};
use super::successors::find_obstacle;
use super::{Project, refuse_any};
use crate::client::{Client, ClientError, Filters, Refusal, url_encode};
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::operation::{self, Ending, Operation, Tracker};
use crate::output::note;

/// The cluster releases a removed service's ports, and unblocks Compose's containers, within a few seconds, unless the host is overloaded.
const START_ATTEMPTS: usize = 60;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) async fn run(
    client: &Client,
    old: &OldProject,
    project: &Project<'_>,
    options: &Options,
    release: &Release,
) -> Outcome {
    let (name, host) = (&project.stack.name, &old.host.name);
    let operation = |remedy: String, is_outage: bool| Operation {
        name: operation_name(name),
        subject: name.clone(),
        description: format!("the adoption of project {name} on {host}"),
        remedy,
        is_outage,
        ..Operation::default()
    };
    let finish = format!("To finish it, run `shoal deploy --adopt` again on {host}");
    if !old.is_replaced {
        let remedy =
            format!("{finish}. To return to Compose, run {}", way_back(old, &project.stack));
        let tracker = Tracker::begin(client, operation(remedy, true)).await?;
        Box::pin(switch(client, old, project, options, release, tracker)).await?;
    }
    // From here on the data may move to another host, so the containers are no way back.
    let finished = async {
        let tracker = Tracker::begin(client, operation(finish.clone(), false)).await?;
        let outcome = Box::pin(finish_adoption(client, old, project, options, release)).await;
        tracker.end(if outcome.is_ok() { Ending::Finished } else { Ending::Unfinished }).await;
        outcome
    };
    finished.await.map_err(|failure| {
        Failure::new(failure.code, format!("{failure}\nThe stack has replaced Compose's containers, but may not fail over yet. {finish}"))
    })
}

fn moves_data(old: &OldProject, stack: &Stack) -> bool {
    !stack.directories.is_empty() || !old.name_image_volumes(stack).is_empty()
}

fn way_back(old: &OldProject, stack: &Stack) -> String {
    if moves_data(old, stack) {
        return "`shoal down --to-compose` once the adoption has been completed".to_owned();
    }
    old.original.way_back(&stack.name)
}

async fn roll_out(client: &Client, plan: &Plan, options: &Options, release: &Release) -> Outcome {
    match apply::run(client, plan, options, Some(release), &Builds::default()).await? {
        Finished { verdict: Verdict::Failed(mut failure), code } => {
            // The adoption says itself what becomes of these services.
            failure.updated.clear();
            Err(Failure::new(code, describe_failure(&failure)))
        }
        _ => Ok(()),
    }
}

pub(super) fn operation_name(stack: &str) -> String {
    format!("adopt:{stack}")
}

/// A plain deploy removes the pins of an interrupted adoption. The data may then move, so the status must stop offering the way back.
pub(super) async fn abandon(client: &Client, Plan { stack, cluster, .. }: &Plan) -> Outcome {
    let mut movable = stack.services.iter().filter(|service| service.can_move_data());
    if !movable.any(|service| is_pinned(cluster, service)) {
        return Ok(());
    }
    OriginalStates::forget(client, &stack.name).await?;
    // Usually there is none, because the user has removed a pin from the file.
    if operation::dismiss(client, &operation_name(&stack.name)).await.is_ok() {
        note(
            "this ends the interrupted adoption; Compose's stopped containers are left for you to remove",
        );
    }
    Ok(())
}

/// Refuses a service that could not start, such as one with a device on a node that allows none.
fn check_placement<'a>(
    changed: impl Iterator<Item = (&'a Service, &'a ServiceChange)>,
    host: &str,
) -> Outcome {
    let obstacles = Vec::from_iter(changed.filter_map(|(service, change)| {
        find_obstacle(service, change).map(|obstacle| format!("{}: {obstacle}", service.name))
    }));

    let summary = format!(
        "these services could not start. Those with data must suit {host}. For devices and privileges, set `allow_privileged = true` in shoal's configuration there, and restart shoal"
    );
    refuse_any(&summary, &obstacles)
}

/// The first stage: stops the containers and starts the stack on their host, or returns to the containers.
async fn switch(
    client: &Client,
    old: &OldProject,
    project: &Project<'_>,
    options: &Options,
    release: &Release,
    tracker: Tracker,
) -> Outcome {
    let (name, mut held) = (&project.stack.name, project.stack.clone());
    held.services.iter_mut().for_each(|service| service.hold_on(&old.host.name));
    let prepared = async {
        // Another adoption may have finished during the prompt. An undo would then remove its services.
        let current = Cluster::read(client, &project.stack, &project.compose).await?;
        let mut services = current.services.keys().chain(project.cluster.services.keys());
        if services.any(|service| current.spec_of(service) != project.cluster.spec_of(service)) {
            return Err(Failure::failed(format!(
                "stack {name} has changed since the plan was made: run the command again. Nothing was changed"
            )));
        }
        let mut directories = old.list_image_volumes(client, &project.stack).await?;
        directories.extend(project.stack.mounted_directories().into_iter().cloned());
        let moves = Moves::prepare(client, &directories).await?;
        let plan = Plan::new(client, held, project.cluster.clone(), Purpose::Deploy).await?;
        check_placement(plan.changed(), &old.host.name)?;
        let new_objects = paths_of_new_objects(&plan);
        let plan = apply::prepare(client, plan).await?;
        let created = old.original.save(client, name, new_objects).await?;
        Ok::<_, Failure>((plan, Vec::from_iter(created), moves))
    };
    let (plan, created, moves) = match prepared.await {
        Ok(prepared) => prepared,
        Err(failure) => {
            tracker.end(Ending::Unchanged).await;
            return Err(failure);
        }
    };
    let way_back = way_back(old, &project.stack);
    note(format!(
        "if this command is killed, run it again. To return to Compose instead, run {way_back}"
    ));
    let switched = async {
        stop(client, old).await?;
        moves.enter(project)?;
        roll_out(client, &plan, options, release).await
    };
    let Err(failure) = switched.await else {
        tracker.end(Ending::Finished).await;
        return Ok(());
    };
    if !old.original.has_running() && !moves_data(old, &project.stack) {
        let message = format!(
            "{failure}\nCompose's containers were already stopped, and stay so. Run the command again, or run {way_back}"
        );
        tracker.end(Ending::Unfinished).await;
        return Err(Failure::failed(message));
    }
    if let Err(error) = interrupt::shield(undo(client, old, name, &created, &moves)).await {
        let remedy = if moves_data(old, &project.stack) { "the command again" } else { &way_back };
        let message = format!("{failure}\nThe adoption could not be undone: {error}. Run {remedy}");
        tracker.end(Ending::Unfinished).await;
        return Err(Failure::failed(message));
    }
    let message = format!(
        "{failure}\nThe adoption was undone: the services are removed, and Compose's containers are back as they were"
    );
    let is_repeat = tracker.is_repeat();
    tracker.end(Ending::Unchanged).await;
    // The steps of the earlier run have been undone too.
    if is_repeat
        && let Err(error) =
            interrupt::shield(operation::dismiss(client, &operation_name(name))).await
    {
        note(format!("warning: `shoal status` still lists the adoption: {error}"));
    }
    Err(Failure::failed(message))
}

/// The API paths of the networks, secrets and configs that the plan creates.
fn paths_of_new_objects(plan: &Plan) -> Vec<String> {
    let networks = plan.new_networks.keys().map(|name| ("network", name));
    let assets = plan.stack.assets.iter().zip(&plan.changes.assets);
    let assets = assets
        .filter(|(_, version)| version.id.is_none())
        .map(|(asset, version)| (asset.kind.name(), &version.name));
    networks.chain(assets).map(|(kind, name)| format!("/{kind}s/{}", url_encode(name))).collect()
}

/// The second stage: deploys the stack as the file describes it, and removes the containers that have no data of their own.
async fn finish_adoption(
    client: &Client,
    old: &OldProject,
    project: &Project<'_>,
    options: &Options,
    release: &Release,
) -> Outcome {
    OriginalStates::forget(client, &project.stack.name).await?;
    let cluster = Cluster::read(client, &project.stack, &project.compose).await?;
    let plan = Plan::new(client, project.stack.clone(), cluster, Purpose::Deploy).await?;
    roll_out(client, &apply::prepare(client, plan).await?, options, release).await?;
    let mut removed = Vec::new();
    for container in &old.containers {
        if let Some(data) = describe_own_data(client, old, container, &project.stack).await {
            // The node may have renamed it.
            let current: InspectedContainer =
                client.get_as(&format!("/containers/{}/json", container.id)).await?;
            let name = current.name();
            // `docker cp` mounts the container's directories, and fails on the marker of a moved one.
            let command = if moves_data(old, &project.stack) { "export" } else { "cp" };
            note(escape::line(&format!(
                "warning: kept the stopped container {name}, because it has files that the stack lacks: {data}. Save what you need with `docker {command}`, and then run `docker rm {name}`"
            )));
        } else {
            client.delete(&format!("/containers/{}", container.id)).await?;
            removed.push(container.name());
        }
    }
    if !removed.is_empty() {
        note(format!("removed Compose's containers {}", removed.join(", ")));
    }
    note(format!("the services may now leave {}", old.host.name));
    Ok(())
}

/// The files are listed again, because the container may have written more until it stopped.
async fn describe_own_data(
    client: &Client,
    old: &OldProject,
    container: &InspectedContainer,
    stack: &Stack,
) -> Option<String> {
    // Without its container, a volume that no service mounts would be deleted by the next prune.
    let has_other_data = !old.losses_of(container, stack).is_empty();
    let mounts = has_other_data.then(|| "the mounts that were left behind".to_owned());
    describe_own_files(client, container).await.or(mounts)
}

async fn stop(client: &Client, old: &OldProject) -> Outcome {
    for container in old.containers.iter().rev() {
        note(format!("stopping {}", container.name()));
        // With `restart: always`, a reboot would start it beside the task.
        let never = RestartPolicy { name: "no".to_owned(), maximum_retry_count: 0 };
        set_restart_policy(client, container, &never).await?;
        post(client, container, "stop", None).await?;
    }
    Ok(())
}

/// `created` has the paths of the objects that the adoption has added for the services.
async fn undo(
    client: &Client,
    old: &OldProject,
    stack: &str,
    created: &[String],
    moves: &Moves,
) -> Outcome {
    let services = client.services_of(stack).await?;
    for service in &services {
        client.remove_service(&service.id).await?;
        note(format!("removed {}", service.name()));
    }
    // The cluster forgets a removed service's tasks at once, so only the engine knows when they have stopped.
    let (query, started) = (format!("all=true&{}", Filters::by_stack(stack)), Instant::now());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if list_containers(client, &query).await?.iter().all(ListedContainer::has_exited) {
            break;
        }
        if started.elapsed() > STOP_TIMEOUT {
            return Err(Failure::failed("a task of the stack is still running"));
        }
    }
    moves.undo()?;
    let states = old
        .containers
        .iter()
        .filter_map(|container| Some((container, old.original.of(container)?)));
    for (container, state) in states.clone() {
        set_restart_policy(client, container, &state.restart_policy).await?;
    }
    for (container, _) in states.filter(|(_, state)| state.is_running) {
        note(format!("starting {}", container.name()));
        let mut attempts = 1;
        while let Err(error) = post(client, container, "start", None).await {
            if attempts == START_ATTEMPTS {
                return Err(error.into());
            }
            attempts += 1;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    for path in created {
        if let Err(error) = client.delete(path).await {
            note(format!(
                "warning: {error}. `docker stack rm {stack}` removes the rest of the stack"
            ));
        }
    }
    OriginalStates::forget(client, stack).await
}

async fn set_restart_policy(
    client: &Client,
    container: &InspectedContainer,
    policy: &RestartPolicy,
) -> Result<(), ClientError> {
    post(client, container, "update", Some(json!({"RestartPolicy": policy}))).await
}

async fn post(
    client: &Client,
    container: &InspectedContainer,
    action: &str,
    body: Option<Value>,
) -> Result<(), ClientError> {
    let path = format!("/containers/{}/{action}", container.id);
    // A stop takes up to the container's grace period.
    match client.exchange(Method::POST, &path, body.as_ref()).await {
        Err(ClientError::Refused { reason: Refusal::NotModified, .. }) => Ok(()),
        response => response.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_service_without_any_placed_replica_is_refused() {
        let service = Service { name: "shop_vpn".into(), spec: json!({}), ..Service::default() };
        let pending = [("no host allows devices".to_owned(), vec!["shop_vpn.2".to_owned()])].into();
        let mut change = ServiceChange { starts_tasks: true, pending, ..ServiceChange::default() };
        let failure = check_placement([(&service, &change)].into_iter(), "h1").unwrap_err();
        for part in ["must suit h1", "Nothing was changed", "shop_vpn: no host allows devices"] {
            assert!(failure.message.contains(part), "{failure}");
        }
        change.starts.push("shop_vpn.1".to_owned());
        assert_eq!(check_placement([(&service, &change)].into_iter(), "h1"), Ok(()));
    }
}
