//! Finds the anonymous volumes of images and of running tasks. Compose passes them on to a new container, but a task's are deleted
//! with it, also after a crash. The file must therefore name them or give them up before the first task writes there.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use hyper::Method;
use shoal_compose::Service;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_wire::containers::InspectedContainer;

use super::environment::list_volumes;
use super::images::look_up_each;
use super::plan::Plan;
use super::{refuse_all, refuse_any, registry};
use crate::client::docker;
use crate::client::{Client, Filters, decode, url_encode};
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::output::note;

/// A longer wait for an image is explained to the user.
const SILENT_WAIT: Duration = Duration::from_secs(2);

/// Whether the spec mounts something other than an anonymous volume at this path.
pub(super) fn is_covered(spec: &SubmittedSpec, path: &str) -> bool {
    let mut mounts = spec.container().mounts.iter();
    mounts.any(|mount| {
        Path::new(&mount.target) == Path::new(path)
            && (mount.kind != "volume" || !mount.source.is_empty())
    })
}

/// Refuses to create or change a service whose image has a `VOLUME` that the file neither mounts nor gives up.
pub(super) async fn check_images(
    client: &Client,
    plan: &Plan,
    with_registry_auth: bool,
) -> Outcome {
    let changed = plan.changed().map(|(service, _)| service);
    let (undecided, errors) =
        find_undecided(client, &plan.stack.name, changed, with_registry_auth).await;
    let checked = refuse_any("some images cannot be checked", &errors);
    refuse_all([refuse_undecided(&undecided), checked])
}

fn refuse_undecided(volumes: &[(String, String)]) -> Outcome {
    refuse_any(
        "these images keep data in anonymous volumes, which every restart would delete. Mount a named volume at each path or, if the data is temporary, add the top-level setting `x-shoal: {anonymous_volumes: {SERVICE: discard}}`",
        &Vec::from_iter(volumes.iter().map(|(key, path)| format!("{key}: {path}"))),
    )
}

/// Returns the service and the path of each volume that the file does not decide on, and the errors of the images that cannot be checked.
pub(super) async fn find_undecided(
    client: &Client,
    stack: &str,
    services: impl Iterator<Item = &Service>,
    with_registry_auth: bool,
) -> (Vec<(String, String)>, Vec<String>) {
    let route = format!("/shoal/v1/stacks/{}/image-volumes", url_encode(stack));
    let mut checked = Vec::new();
    let mut first_users = BTreeMap::new();
    for service in services {
        let spec = service.fields();
        if !service.discards_anonymous_volumes && !spec.mode.kind().is_job() {
            first_users.entry(spec.container().image.clone()).or_insert(service);
            checked.push((service, spec));
        }
    }
    let look_up = async |image: &str| {
        find_image_volumes(client, &route, first_users[image], with_registry_auth).await
    };
    let volumes = look_up_each(first_users.keys().cloned(), look_up).await;
    let mut obstacles = Vec::new();
    for (service, spec) in &checked {
        let Some(Ok(paths)) = volumes.get(&spec.container().image) else { continue };
        let undecided = paths.iter().filter(|path| !is_covered(spec, path));
        obstacles.extend(undecided.map(|path| (service.key.clone(), path.clone())));
    }
    (obstacles, volumes.into_values().filter_map(Result::err).collect())
}

/// Returns the paths of the `VOLUME`s of a service's image, which the node fetches if necessary.
async fn find_image_volumes(
    client: &Client,
    route: &str,
    service: &Service,
    with_registry_auth: bool,
) -> Result<Vec<String>, String> {
    let image = service.fields().container().image.clone();
    let auth = if with_registry_auth { registry::credentials(&image) } else { Ok(None) };
    let auth = auth.map_err(|failure| failure.to_string())?;
    let mut request = Box::pin(client.send_with_registry_auth(
        Method::POST,
        route,
        Some(&service.spec),
        auth.as_deref(),
    ));
    let response = if let Ok(response) = tokio::time::timeout(SILENT_WAIT, &mut request).await {
        response
    } else {
        note(format!("fetching the image of {}", service.name));
        request.await
    };
    response
        .and_then(decode)
        .map_err(|error| format!("cannot check the image of {} for volumes: {error}", service.name))
}

/// Warns of the anonymous volumes of the services that the deploy leaves running as they are.
pub(super) async fn warn_of_unchanged(client: &Client, plan: &Plan) {
    for (service, change) in plan.stack.services.iter().zip(&plan.changes.services) {
        if change.is_changed || service.discards_anonymous_volumes {
            continue;
        }
        let Some(stored) = plan.cluster.services.get(&service.name) else { continue };
        match find_paths(client, stored).await {
            Ok(paths) if paths.is_empty() => {}
            Ok(paths) => note(format!(
                "warning: the next restart of {} deletes its data in {}. Save it and mount a named volume there, or set `x-shoal: {{anonymous_volumes: {{{}: discard}}}}`",
                service.name,
                escape::line(&paths.join(", ")),
                service.key
            )),
            Err(failure) => note(format!("warning: {failure}")),
        }
    }
}

/// Returns the paths of the anonymous volumes of one of the service's running containers.
pub(super) async fn find_paths(
    client: &Client,
    service: &docker::Service,
) -> Result<Vec<String>, Failure> {
    let spec = service.fields();
    if spec.mode.kind().is_job() || list_volumes(client).await?.is_none() {
        return Ok(Vec::new());
    }
    let filters = Filters::by("service", [&service.id]).and("desired-state", ["running"]);
    let tasks = client.tasks(&filters).await?;
    let mut unreachable = None;
    for task in tasks.iter().filter(|task| task.is_running()) {
        let id = task.status.container.id.as_deref().unwrap_or_default();
        match client.get_as::<InspectedContainer>(&format!("/containers/{id}/json")).await {
            Ok(container) => {
                let anonymous = container
                    .mounts
                    .into_iter()
                    .filter(|mount| mount.is_writable && mount.is_anonymous());
                let paths = anonymous.map(|mount| mount.target);
                return Ok(paths.filter(|path| !is_covered(&spec, path)).collect());
            }
            // The task has just ended.
            Err(error) if error.is_not_found() => {}
            Err(error) => unreachable = Some(error),
        }
    }
    let Some(error) = unreachable else { return Ok(Vec::new()) };
    // A deploy may be the way off a host that has failed. The image and the spec say which volumes its container has.
    let route =
        format!("/shoal/v1/stacks/{}/image-volumes", url_encode(spec.stack().unwrap_or_default()));
    let declared =
        client.post_and_wait(&route, &service.spec).await.and_then(decode::<Vec<String>>);
    let mut paths = declared.map_err(|_| {
        Failure::failed(format!(
            "cannot check {} for anonymous volumes: {error}. Try again",
            spec.name
        ))
    })?;
    paths.extend(
        spec.container()
            .mounts
            .iter()
            .filter(|mount| !mount.read_only)
            .map(|mount| mount.target.clone()),
    );
    paths.retain(|path| !is_covered(&spec, path));
    Ok(paths)
}
