//! Creates, inspects and removes a task's init containers and sidecars.
//!
//! They are named after the main container and carry its labels, so that the same filters find their events. An init container
//! has the task's addresses while it runs. A sidecar joins the main container's network namespace.

use std::collections::HashMap;

use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, ContainerStateStatusEnum, HealthConfig,
    MountPoint, MountType,
};
use futures_util::future::try_join_all;
use membership::id::TaskId;
use shoal_core::lifecycle::containers::{AuxiliaryState, AuxiliaryStates};
use shoal_engine::CallError;
use shoal_model::io::runtime::{ContainerState, ObservedContainer, label};
use shoal_model::spec::composition::Composition;
use shoal_model::spec::lifecycle::{Auxiliary, Lifecycle, stored_label};

use super::{RuntimeState, interruption, observe, stop, volume_setup};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Init,
    Sidecar,
}

impl Role {
    pub(super) fn of(self, lifecycle: &Lifecycle) -> &[Auxiliary] {
        match self {
            Self::Init => &lifecycle.init,
            Self::Sidecar => &lifecycle.sidecars,
        }
    }

    /// The container's name, given the main container's.
    pub(super) fn name(self, main: &str, auxiliary: &Auxiliary) -> String {
        format!("{main}.{}.{}", if self == Self::Init { "init" } else { "sidecar" }, auxiliary.name)
    }
}

pub(super) fn name_at(
    found: &ObservedContainer,
    lifecycle: &Lifecycle,
    role: Role,
    index: usize,
) -> String {
    let main = format!("{}.{}.{}", found.service_name, found.slot, found.task);
    role.of(lifecycle).get(index).map(|container| role.name(&main, container)).unwrap_or_default()
}

/// The label whose value is the main container's id. Its name contains the task id, so that an image cannot set it.
fn marker(task: impl std::fmt::Display) -> String {
    format!("shoal.main-container.{task}")
}

/// Returns the id of the main container, if these are the labels of an init container or a sidecar.
pub(super) fn main_of(labels: Option<&HashMap<String, String>>) -> Option<&String> {
    labels?.get(&marker(labels?.get(label::SWARM_TASK_ID)?))
}

/// Derives a container's settings from the request of the main container. `mounted` are the main container's mounts, which
/// name its anonymous volumes.
pub(super) fn inherit(
    main: &ContainerCreateBody,
    mounted: &[MountPoint],
    auxiliary: &Auxiliary,
) -> ContainerCreateBody {
    let mut body = main.clone();
    if auxiliary.image.is_some() {
        (body.working_dir, body.stop_signal) = (None, None);
    }
    body.image = auxiliary.image.clone().or(body.image);
    body.user = auxiliary.user.clone().or(body.user);
    (body.entrypoint, body.cmd) = (auxiliary.command.clone(), None);
    let variable = |entry: &String| entry.split('=').next().map(str::to_owned);
    let env = body.env.get_or_insert_default();
    env.retain(|entry| !auxiliary.env.iter().any(|own| variable(own) == variable(entry)));
    env.extend(auxiliary.env.iter().cloned());
    (body.tty, body.open_stdin) = (None, None);
    let host = body.host_config.get_or_insert_default();
    for mount in
        host.mounts.iter_mut().flatten().filter(|mount| mount.typ == Some(MountType::VOLUME))
    {
        let same = volume_setup::mounted_at(mounted, mount.target.as_deref().unwrap_or_default());
        mount.source = mount.source.take().or_else(|| same?.name.clone());
        // Only the main container's image populates an empty volume.
        mount.volume_options.get_or_insert_default().no_copy = Some(true);
    }
    body
}

/// Makes a request that of an init container or a sidecar of the main container `id`.
pub(super) fn attach(
    body: &mut ContainerCreateBody,
    task: TaskId,
    id: &str,
    role: Role,
    composition: Option<&Composition>,
) {
    let labels = body.labels.get_or_insert_default();
    // A Traefik with the Docker provider would send requests to this container too.
    labels.retain(|name, _| *name != stored_label(task) && !name.starts_with("traefik."));
    labels.insert(marker(task), id.to_owned());
    body.healthcheck =
        Some(HealthConfig { test: Some(vec!["NONE".to_owned()]), ..HealthConfig::default() });
    let host = body.host_config.get_or_insert_default();
    (body.exposed_ports, host.port_bindings) = (None, None);
    if role == Role::Sidecar {
        host.ipc_mode = composition.map(|_| format!("container:{id}"));
        host.pid_mode = composition
            .filter(|composition| composition.shares_processes)
            .map(|_| format!("container:{id}"));
        // The engine refuses these settings for a container that joins another's network.
        host.network_mode = Some(format!("container:{id}"));
        (host.dns, host.dns_search, host.dns_options, host.extra_hosts, host.sysctls) =
            Default::default();
        (body.hostname, body.domainname, body.networking_config) = (None, None, None);
    }
}

/// The engine's reason for not starting a container.
pub(super) fn start_error(inspected: &ContainerInspectResponse) -> Option<String> {
    inspected.state.as_ref()?.error.clone().filter(|error| !error.is_empty())
}

fn status(inspected: &ContainerInspectResponse) -> Option<ContainerStateStatusEnum> {
    inspected.state.as_ref()?.status
}

pub(super) async fn has_started(shared: &RuntimeState, container: &str) -> Result<bool, CallError> {
    Ok(status(&observe::inspect_raw(shared, container).await?)
        != Some(ContainerStateStatusEnum::CREATED))
}

/// Inspects the containers that matter in the main container's current state.
pub(super) async fn states(
    shared: &RuntimeState,
    found: &ObservedContainer,
    lifecycle: &Lifecycle,
) -> Result<AuxiliaryStates, CallError> {
    let role = if found.state == ContainerState::Created { Role::Init } else { Role::Sidecar };
    let mut states = Vec::new();
    for index in 0..role.of(lifecycle).len() {
        states.push(state(shared, found, &name_at(found, lifecycle, role, index), role).await?);
    }
    Ok(match role {
        Role::Init => AuxiliaryStates { init: states, ..AuxiliaryStates::default() },
        Role::Sidecar => AuxiliaryStates { sidecars: states, ..AuxiliaryStates::default() },
    })
}

async fn state(
    shared: &RuntimeState,
    main: &ObservedContainer,
    name: &str,
    role: Role,
) -> Result<AuxiliaryState, CallError> {
    use ContainerStateStatusEnum::{CREATED, PAUSED, RESTARTING, RUNNING};
    let inspected = match observe::inspect_raw(shared, name).await {
        Err(error) if error.is_missing() => return Ok(AuxiliaryState::Missing),
        other => other?,
    };
    let labels = inspected.config.as_ref().and_then(|config| config.labels.as_ref());
    // An init container that has outlived a prune names the first main container.
    let is_recreated = shared.lifecycles.inherited_volumes(main.task).is_some();
    let created_for = labels.and_then(|labels| labels.get(&marker(main.task)));
    if !created_for.is_some_and(|id| *id == main.container || is_recreated)
        || inspected.state.as_ref().is_some_and(observe::is_removed_unstarted)
    {
        return Ok(AuxiliaryState::Missing);
    }
    Ok(match status(&inspected) {
        Some(RUNNING | PAUSED | RESTARTING) => AuxiliaryState::Running,
        Some(CREATED) => {
            start_error(&inspected).map_or(AuxiliaryState::Created, AuxiliaryState::Refused)
        }
        _ => AuxiliaryState::Exited {
            code: inspected
                .state
                .as_ref()
                .and_then(|state| i32::try_from(state.exit_code?).ok())
                .unwrap_or(-1),
            interrupted: role == Role::Init
                && interruption::was_interrupted(shared, &inspected).await?,
        },
    })
}

/// The ids of a task's init containers and sidecars.
pub(super) async fn list(shared: &RuntimeState, task: TaskId) -> Result<Vec<String>, CallError> {
    let mut labels = observe::owner_filter(shared.owner);
    labels.push(marker(task));
    let filters = HashMap::from([("label", labels)]);
    let listed = shared.engine.list_containers("find containers", &filters);
    Ok(listed.await?.into_iter().filter_map(|summary| summary.id).collect())
}

/// Removes all of a task's init containers and sidecars.
pub(super) async fn remove_all(shared: &RuntimeState, task: TaskId) -> Result<(), CallError> {
    let ids = list(shared, task).await?;
    try_join_all(ids.iter().map(|id| stop::delete(shared, id))).await.map(drop)
}
