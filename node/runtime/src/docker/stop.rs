//! Stops and removes containers. Both inspect the container first and never touch one that this node does not own.

use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::{
    RemoveContainerOptionsBuilder, RenameContainerOptionsBuilder, StopContainerOptionsBuilder,
};
use membership::id::TaskId;
use membership::time::Millis;
use shoal_engine::{CallError, READ_TIMEOUT, WRITE_TIMEOUT};
use shoal_model::io::runtime::{ActionResult, ContainerState, ObservedContainer, STOPPING_SUFFIX};

use super::{RuntimeState, lifecycle, logs, observe, shared_network, stop_failed};
use crate::archive::{KILL_DELAY, REMOVAL_DELAY};

/// How long to wait for a concurrent removal of the same container.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
const REMOVAL_INTERVAL: Duration = Duration::from_millis(200);

/// Sends the container its stop signal, kills it after `grace`, and removes its files. Without `retain`, the
/// container is removed too.
pub(super) async fn stop(
    shared: &RuntimeState,
    task: TaskId,
    container: &str,
    grace: Millis,
    retain: bool,
) -> ActionResult {
    let result = match shared.pods.get(task) {
        Some(pod) => to_result(
            container,
            Box::pin(pod.stop(shared, Duration::from_millis(grace.0), retain)).await,
        ),
        None => stop_container(shared, task, container, grace, retain).await,
    };
    if result == ActionResult::Stopped {
        shared.remove_files(task).await;
    }
    result
}

async fn stop_container(
    shared: &RuntimeState,
    task: TaskId,
    container: &str,
    grace: Millis,
    mut retain: bool,
) -> ActionResult {
    // The start's response, and thus the container ID, was lost. Find the container by its labels.
    let by_label = if container.is_empty() {
        match observe::of_task(shared, task).await {
            Ok(Some(container)) => container,
            Ok(None) => return ActionResult::Stopped,
            Err(error) => return stop_failed(container, &error),
        }
    } else {
        container.to_owned()
    };
    let container = by_label.as_str();
    let found = match inspect_owned(shared, task, container).await {
        Ok(Some(found)) => found,
        Ok(None) => return ActionResult::Stopped,
        Err(failed) => return failed,
    };
    retain &= mark_stopping(shared, &found).await && found.state != ContainerState::Created;
    if found.state == ContainerState::Paused {
        unpause(shared, container).await;
    }
    let mut grace = Duration::from_millis(grace.0);
    let mut log_delay = REMOVAL_DELAY;
    if is_running(&found) {
        shared.eager_checks.forget(&found.container);
        // The stop hook of a provider may already remove its tunnel.
        grace = match shared_network::disconnect_provider(shared, &found.container).await {
            Ok(()) => lifecycle::prepare_stop(shared, &found, grace).await,
            Err(error) => {
                tracing::warn!(container, %error, "cannot detach a network provider; killing it");
                Duration::ZERO
            }
        };
        match signal_and_wait(shared, container, grace).await {
            Ok(()) => {}
            Err(error) if error.is_missing() => retain = false,
            // The removal kills the container.
            Err(error @ CallError::Refused { .. }) => {
                tracing::warn!(container, %error, "cannot stop a container; killing it");
                log_delay = KILL_DELAY;
                retain = false;
            }
            Err(error) => return stop_failed(container, &error),
        }
    }
    if retain {
        return ActionResult::Stopped;
    }
    save_and_delete(shared, &found, container, log_delay).await
}

fn to_result(container: &str, result: Result<(), CallError>) -> ActionResult {
    result.map_or_else(|error| stop_failed(container, &error), |()| ActionResult::Stopped)
}

async fn unpause(shared: &RuntimeState, container: &str) {
    // A frozen process does not handle signals. If unpausing fails, the removal still kills it.
    let name = container.to_owned();
    let thawed = shared.engine.call("unpause a container", WRITE_TIMEOUT, |docker| async move {
        docker.unpause_container(&name).await
    });
    if let Err(error) = thawed.await {
        tracing::warn!(container, %error, "a paused container could not be unpaused to stop it");
    }
}

/// Stops an inspected container of a pod.
pub(super) async fn stop_if_running(
    shared: &RuntimeState,
    inspected: Option<ContainerInspectResponse>,
    grace: Duration,
) -> Result<(), CallError> {
    let found = inspected.and_then(|inspected| observe::parse_container(shared.owner, inspected));
    let Some(found) = found.filter(is_running) else { return Ok(()) };
    if found.state == ContainerState::Paused {
        unpause(shared, &found.container).await;
    }
    match signal_and_wait(shared, &found.container, grace).await {
        Err(error) if error.is_missing() => Ok(()),
        other => other,
    }
}

fn is_running(found: &ObservedContainer) -> bool {
    matches!(found.state, ContainerState::Running { .. } | ContainerState::Paused)
}

async fn save_and_delete(
    shared: &RuntimeState,
    found: &ObservedContainer,
    container: &str,
    log_delay: Duration,
) -> ActionResult {
    if let Err(reason) = logs::save(shared, container, log_delay).await {
        logs::record_loss(shared, found, reason).await;
    }
    to_result(container, delete(shared, container).await)
}

/// Sends a container its stop signal, and kills it after `grace`.
pub(super) async fn signal_and_wait(
    shared: &RuntimeState,
    container: &str,
    grace: Duration,
) -> Result<(), CallError> {
    let secs = i32::try_from(grace.as_millis().div_ceil(1000)).unwrap_or(i32::MAX);
    let options = StopContainerOptionsBuilder::default().t(secs).build();
    let limit = grace.saturating_add(WRITE_TIMEOUT);
    let client = &shared.engine.client;
    let docker = client.typed()?;
    let stop = docker.stop_container(container, Some(options));
    let call = client.calls().run_unqueued("stop a container", limit, stop);
    shared.engine.unless_lost(call).await.map(drop)
}

pub(super) async fn rename(
    shared: &RuntimeState,
    container: &str,
    name: &str,
) -> Result<(), CallError> {
    let options = RenameContainerOptionsBuilder::default().name(name).build();
    shared
        .engine
        .call("rename a container", READ_TIMEOUT, |docker| async move {
            docker.rename_container(container, options).await
        })
        .await
}

/// Marks the container as stopping, so that a restarted shoal does not count it as serving. The mark goes into the name
/// because labels are immutable. Returns whether the container has the mark.
async fn mark_stopping(shared: &RuntimeState, found: &ObservedContainer) -> bool {
    if found.stopping || !is_running(found) {
        return found.stopping;
    }
    let name = format!("{}.{}.{}{STOPPING_SUFFIX}", found.service_name, found.slot, found.task);
    let renamed = rename(shared, &found.container, &name).await;
    if let Err(error) = &renamed {
        tracing::debug!(container = %found.container, %error, "cannot mark a container as stopping");
    }
    renamed.is_ok()
}

/// Removes a task's container and files, killing the container if it is still running.
pub(super) async fn remove(shared: &RuntimeState, task: TaskId, container: &str) -> ActionResult {
    let result = if let Some(pod) = shared.pods.get(task) {
        to_result(container, pod.remove(shared, REMOVAL_DELAY).await)
    } else {
        match inspect_owned(shared, task, container).await {
            Ok(Some(found)) => {
                let log_delay = if is_running(&found) { KILL_DELAY } else { REMOVAL_DELAY };
                save_and_delete(shared, &found, container, log_delay).await
            }
            Ok(None) => ActionResult::Stopped,
            Err(failed) => failed,
        }
    };
    if result == ActionResult::Stopped {
        shared.remove_files(task).await;
    }
    result
}

/// Inspects the container. Returns `None` if it does not exist, and fails if it is not this task's.
async fn inspect_owned(
    shared: &RuntimeState,
    task: TaskId,
    container: &str,
) -> Result<Option<ObservedContainer>, ActionResult> {
    match observe::inspect(shared, container).await {
        Ok(Some(found)) if found.task == task => Ok(Some(found)),
        Ok(_) => Err(ActionResult::StopFailed {
            message: format!(
                "{container} is not the container of task {task} of this node: it was not touched"
            ),
        }),
        Err(error) if error.is_missing() => Ok(None),
        Err(error) => Err(stop_failed(container, &error)),
    }
}

/// Removes a container even if it is running. The caller must know that this node owns it.
pub(super) async fn force_remove(shared: &RuntimeState, container: &str) -> Result<(), CallError> {
    // `v` removes anonymous volumes and keeps named volumes, as Swarm does.
    let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
    let name = container.to_owned();
    shared
        .engine
        .call("remove a container", WRITE_TIMEOUT, |docker| async move {
            docker.remove_container(&name, Some(options)).await
        })
        .await
}

pub(super) async fn delete(shared: &RuntimeState, container: &str) -> Result<(), CallError> {
    let _permit = shared.limiter.acquire_removal().await;
    match force_remove(shared, container).await {
        Err(error) if error.is_missing() => Ok(()),
        // An operator or an earlier attempt is already removing it.
        Err(error) if error.is_conflict() => {
            let removed =
                tokio::time::timeout(REMOVAL_TIMEOUT, wait_until_removed(shared, container));
            removed.await.unwrap_or(Err(error))
        }
        other => other,
    }
}

async fn wait_until_removed(shared: &RuntimeState, container: &str) -> Result<(), CallError> {
    loop {
        match observe::inspect_raw(shared, container).await {
            Err(error) if error.is_missing() => return Ok(()),
            Err(error) => return Err(error),
            Ok(_) => tokio::time::sleep(REMOVAL_INTERVAL).await,
        }
    }
}
