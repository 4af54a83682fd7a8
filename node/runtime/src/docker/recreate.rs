//! Creates a task's containers again after a prune, which removes those that wait for an init container or for their restart.
//!
//! The requests are kept in memory only. Without them, or without the results of its init containers, a task starts from
//! the beginning.

use std::collections::HashMap;
use std::time::Duration;

use bollard::models::{ContainerCreateBody, MountPoint, MountType};
use bollard::query_parameters::RemoveVolumeOptions;
use membership::id::TaskId;
use shoal_core::lifecycle::containers::AuxiliaryState;
use shoal_engine::{READ_TIMEOUT, WRITE_TIMEOUT};
use shoal_model::io::runtime::{ContainerState, ObservedContainer, StartFailure, StartTask};
use shoal_model::spec::lifecycle::{Auxiliary, Lifecycle};

use super::auxiliary::{self, Role};
use super::launch::{self, failed};
use super::start::{self, StartError};
use super::{RuntimeState, observe, stop, subpaths, volume_setup};

/// The prune may still be running, and remove an image or a container between two calls.
const RETRIES: usize = 2;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The requests from which a task's containers were created.
pub(super) struct CreateRequests {
    task: StartTask,
    main: ContainerCreateBody,
    /// The anonymous volumes of the first main container, which its replacement mounts by name.
    scratch: Vec<String>,
    /// The init containers in their order, then the sidecars.
    pub others: Vec<(Role, Auxiliary, ContainerCreateBody)>,
}

// The variables may contain secrets.
impl std::fmt::Debug for CreateRequests {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CreateRequests").finish_non_exhaustive()
    }
}

impl CreateRequests {
    pub(super) fn new(
        task: &StartTask,
        main: &ContainerCreateBody,
        mounted: &[MountPoint],
    ) -> Self {
        let (mut main, mut scratch) = (main.clone(), Vec::new());
        let mounts = subpaths::mounts(&mut main).iter_mut();
        for mount in mounts.filter(|mount| mount.typ == Some(MountType::VOLUME)) {
            mount.volume_options.get_or_insert_default().no_copy = Some(true);
            if mount.source.is_none() {
                let same =
                    volume_setup::mounted_at(mounted, mount.target.as_deref().unwrap_or_default());
                mount.source = same.and_then(|same| same.name.clone());
                scratch.extend(mount.source.clone());
            }
        }
        main.labels.get_or_insert_default().insert(scratch_label(task.task), scratch.join(","));
        Self { task: task.clone(), main, scratch, others: Vec::new() }
    }
}

/// The name contains the task id, so that an image cannot set it.
fn scratch_label(task: TaskId) -> String {
    format!("shoal.scratch-volumes.{task}")
}

/// The volumes that a main container has inherited. `None` if it is the task's first.
pub(super) fn inherited_volumes(
    task: TaskId,
    labels: Option<&HashMap<String, String>>,
) -> Option<Vec<String>> {
    Some(labels?.get(&scratch_label(task))?.split_terminator(',').map(str::to_owned).collect())
}

/// The engine removes an anonymous volume only with the container that it was created for.
pub(super) async fn remove_volumes(shared: &RuntimeState, volumes: &[String]) {
    for volume in volumes {
        let removed = shared.engine.call("remove a volume", WRITE_TIMEOUT, |docker| async move {
            docker.remove_volume(volume, None::<RemoveVolumeOptions>).await
        });
        if let Err(error) = removed.await
            && !error.is_missing()
        {
            tracing::warn!(volume, %error, "cannot remove the scratch volume of an ended task");
        }
    }
}

/// Executes [`shoal_core::lifecycle::containers::Step::Recreate`]. It starts nothing.
pub(super) async fn recreate(
    shared: &RuntimeState,
    found: &ObservedContainer,
    lifecycle: &Lifecycle,
) -> Result<(), StartError> {
    for _ in 0..RETRIES {
        if create_missing(shared, found, lifecycle).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    create_missing(shared, found, lifecycle).await
}

async fn create_missing(
    shared: &RuntimeState,
    found: &ObservedContainer,
    lifecycle: &Lifecycle,
) -> Result<(), StartError> {
    let Some(requests) = shared.lifecycles.requests(found.task) else { return Ok(()) };
    let (task, failed) = (&requests.task, failed("inspecting the task failed"));
    let initializing = ObservedContainer { state: ContainerState::Created, ..found.clone() };
    let states = auxiliary::states(shared, &initializing, lifecycle).await.map_err(failed)?;
    let finished = states.current_init().map_or(states.init.len(), |current| current + 1);
    let existing = observe::of_task(shared, task.task).await.map_err(failed)?;
    // While an init container runs or is still to come, the main container cannot have run.
    let is_initializing =
        finished < states.init.len() || states.init.contains(&AuxiliaryState::Running);
    if existing.is_none() && !is_initializing {
        return Err(StartError::new(
            StartFailure::DidNotStart,
            "the results of its init containers are unknown",
        ));
    }
    start::fetch_all(shared, task.task, &task.task_template, task.registry_auth.as_ref())
        .await
        .map_err(start::not_fetched)?;
    let _pin = shared.networks.pin(&task.networks);
    start::ensure_networks(shared, task).await?;
    let main = match existing {
        Some(main) => main,
        None => {
            prepare_new_main(shared, &requests).await?;
            Box::pin(create(shared, task, None, requests.main.clone())).await?
        }
    };
    for (role, other, body) in requests.others.iter().skip(finished) {
        let mut body = body.clone();
        auxiliary::attach(&mut body, task.task, &main, *role, task.files.composition.as_ref());
        Box::pin(create(shared, task, Some((*role, other)), body)).await?;
    }
    Ok(())
}

async fn prepare_new_main(
    shared: &RuntimeState,
    requests: &CreateRequests,
) -> Result<(), StartError> {
    // The engine would replace a pruned volume with an empty one, which lacks the files of earlier init containers.
    for volume in &requests.scratch {
        let inspected = shared.engine.call("inspect a volume", READ_TIMEOUT, |docker| async move {
            docker.inspect_volume(volume).await
        });
        inspected.await.map_err(failed("finding its scratch volume failed"))?;
    }
    // A remaining sidecar would join the network of the removed container.
    for (role, sidecar, _) in requests.others.iter().filter(|(role, ..)| *role == Role::Sidecar) {
        let name = role.name(&requests.task.name, sidecar);
        stop::delete(shared, &name).await.map_err(failed("removing a sidecar failed"))?;
    }
    Ok(())
}

/// Creates the main container or another one unless it exists, and returns its id.
async fn create(
    shared: &RuntimeState,
    task: &StartTask,
    other: Option<(Role, &Auxiliary)>,
    mut body: ContainerCreateBody,
) -> Result<String, StartError> {
    let name = other.map_or(task.name.clone(), |(role, other)| role.name(&task.name, other));
    let failed = failed("inspecting container failed");
    match observe::inspect_raw(shared, &name).await {
        Err(error) if error.is_missing() => {}
        Ok(inspected) if inspected.state.as_ref().is_some_and(observe::is_removed_unstarted) => {
            stop::delete(shared, &name).await.map_err(failed)?;
        }
        inspected => return Ok(inspected.map_err(failed)?.id.unwrap_or(name)),
    }
    let image = other
        .and_then(|(_, other)| other.image.as_ref())
        .unwrap_or(&task.task_template.container().image);
    body.image =
        Some(start::fetch(shared, task.task, image, None).await.map_err(start::not_fetched)?);
    let id = start::create(shared, task.task, &name, body).await.map_err(start::not_created)?;
    let completed = async {
        launch::complete(shared, task, &id, other).await?;
        // A stop that begins after this inspection knows the container. An earlier one has dropped the requests.
        observe::inspect(shared, &id).await.map_err(failed)?;
        let stopped = || StartError::new(StartFailure::DidNotStart, "the task was stopped");
        shared.lifecycles.requests(task.task).ok_or_else(stopped)
    };
    if let Err(error) = completed.await {
        stop::delete(shared, &id).await.map_err(failed)?;
        return Err(error);
    }
    Ok(id)
}
