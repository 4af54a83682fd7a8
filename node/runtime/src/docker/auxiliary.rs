//! The settings that set the other containers of a [pod](super::pod) apart from its main one.

use std::collections::HashMap;

use bollard::models::{ContainerCreateBody, HealthConfig, MountType};
use shoal_model::io::runtime::{StartTask, label};
use shoal_model::spec::lifecycle::Auxiliary;

/// Internal label `shoal.main-container.TASK`: On init containers, sidecars and sandboxes: the main container's name or
/// id.
///
/// The name contains the task id, so that an image cannot set it.
fn marker(task: impl std::fmt::Display) -> String {
    format!("shoal.main-container.{task}")
}

/// Returns the main container, if these are the labels of another container of its pod.
pub(super) fn main_of(labels: Option<&HashMap<String, String>>) -> Option<&String> {
    labels?.get(&marker(labels?.get(label::SWARM_TASK_ID)?))
}

/// Derives a container's settings from the request of the main container.
pub(super) fn inherit(main: &ContainerCreateBody, auxiliary: &Auxiliary) -> ContainerCreateBody {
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
        // Only the main container's image populates an empty volume.
        mount.volume_options.get_or_insert_default().no_copy = Some(true);
    }
    body
}

/// Makes a request that of another container than the task's main one.
pub(super) fn mark(body: &mut ContainerCreateBody, task: &StartTask) {
    let labels = body.labels.get_or_insert_default();
    // A Traefik with the Docker provider would send requests to this container too.
    labels.retain(|name, _| !name.starts_with("traefik."));
    labels.insert(marker(task.task), task.name.clone());
    body.healthcheck =
        Some(HealthConfig { test: Some(vec!["NONE".to_owned()]), ..HealthConfig::default() });
}
