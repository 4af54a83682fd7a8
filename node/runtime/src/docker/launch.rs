//! Completes a created main container with its volumes, its networks and the task's other containers, and starts the first.

use bollard::models::{ContainerCreateBody, MountPoint};
use membership::id::TaskId;
use shoal_engine::{CallError, WRITE_TIMEOUT};
use shoal_model::io::runtime::{StartFailure, StartTask};
use shoal_model::spec::lifecycle::{Auxiliary, Lifecycle};

use super::auxiliary::{self, Role};
use super::composition::{Composer, is_root};
use super::recreate::CreateRequests;
use super::start::{self, StartError, bad_spec};
use super::{
    RuntimeState, confinement, create, engine_local, networks, observe, priority, subpaths,
    volume_setup,
};
use crate::spec::Template;

/// The first minor API version with sub-paths. An older engine would mount the whole volume.
const SUBPATHS: u32 = 45;

pub(super) fn failed(step: &str) -> impl Fn(CallError) -> StartError + Copy {
    move |error| StartError::from_call(step, StartFailure::DidNotStart, error)
}

/// Applies this host's settings and its engine's limits to the request of a container.
pub(super) fn adapt_to_host(
    shared: &RuntimeState,
    task: &StartTask,
    body: &mut ContainerCreateBody,
) -> Result<(), StartError> {
    create::check_hardware(body, shared.allow_privileged).map_err(bad_spec)?;
    let features = shared.engine.features();
    if let Some(reason) = features.refusal {
        return Err(StartError::new(StartFailure::DidNotStart, reason.to_owned()));
    }
    let config = body.host_config.get_or_insert_default();
    let mut cpu_request = None;
    // As in Kubernetes, a pod's CPU request sets its weight, and its memory limit allows no swap.
    if task.files.composition.is_some() {
        cpu_request = Some(
            Template::check(&task.task_template)
                .map_err(bad_spec)?
                .resources
                .reservations
                .nano_cpus,
        );
        config.memory_swap = config.memory_swap.or(config.memory);
    }
    priority::apply(config, task.priority, cpu_request, features.share_conversion);
    if let Some(api) = shared.api_socket.get() {
        create::redirect_socket(body, shared.engine.client.socket(), api);
    }
    if shared.engine.client.is_older_than(SUBPATHS) {
        subpaths::emulate(task.task, body).map_err(bad_spec)?;
    }
    subpaths::hide(body);
    Ok(())
}

pub(super) async fn launch(
    shared: &RuntimeState,
    task: &StartTask,
    main: (&str, &ContainerCreateBody),
    lifecycle: Option<&Lifecycle>,
    composer: Option<&Composer<'_>>,
) -> Result<(), StartError> {
    let requested =
        main.1.host_config.as_ref().and_then(|host| host.mounts.clone()).unwrap_or_default();
    let (none, mut mounted) = (Lifecycle::default(), Vec::new());
    let lifecycle = lifecycle.unwrap_or(&none);
    let is_staged = main
        .1
        .labels
        .as_ref()
        .is_some_and(|labels| labels.contains_key(&subpaths::label(task.task)));
    let has_subpaths = requested.iter().any(|mount| volume_setup::subpath(mount).is_some());
    // Nothing is copied into the volumes of a composition, so no image can give them an owner.
    let opens_volumes =
        composer.is_some() && requested.iter().any(|mount| mount.volume_options.is_some());
    if lifecycle.has_auxiliaries() || lifecycle.group.is_some() || has_subpaths || opens_volumes {
        let inspected = observe::inspect_raw(shared, main.0)
            .await
            .map_err(failed("inspecting container failed"))?;
        shared.lifecycles.note(task.task, &inspected);
        mounted = inspected.mounts.unwrap_or_default();
        let (volumes, group) = (mounted.clone(), lifecycle.group);
        let prepared = tokio::task::spawn_blocking(move || {
            volume_setup::prepare(&requested, &volumes, group, opens_volumes)
        })
        .await;
        prepared
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(|text| StartError::new(StartFailure::DidNotStart, text))?;
    }
    confinement::wait_for_rules(shared, task).await?;
    complete(shared, task, main.0, None).await?;
    if lifecycle.has_auxiliaries() {
        let mut requests = CreateRequests::new(task, main.1, &mounted);
        for role in [Role::Init, Role::Sidecar] {
            for other in role.of(lifecycle) {
                let body =
                    create_other(shared, task, main, &mounted, (role, other), composer).await?;
                requests.others.push((role, other.clone(), body));
            }
        }
        shared.lifecycles.set_requests(task.task, requests);
    }
    let Some(first) = lifecycle.init.first() else {
        let started = match is_staged {
            true => start_with_subpaths(shared, task.task, main.0).await,
            false => start_container(shared, task.task, main.0).await,
        };
        return started.map_err(failed("starting container failed"));
    };
    let (name, failed) =
        (Role::Init.name(&task.name, first), failed("starting its first init container failed"));
    if !auxiliary::has_started(shared, &name).await.map_err(failed)? {
        start_with_subpaths(shared, task.task, &name).await.map_err(failed)?;
    }
    Ok(())
}

/// Returns the request that the container was created from.
async fn create_other(
    shared: &RuntimeState,
    task: &StartTask,
    (id, main): (&str, &ContainerCreateBody),
    mounted: &[MountPoint],
    (role, other): (Role, &Auxiliary),
    composer: Option<&Composer<'_>>,
) -> Result<ContainerCreateBody, StartError> {
    let composed = composer
        .and_then(|composer| Some((composer, composer.composition.others.get(&other.name)?)));
    let mut body = match composed {
        Some((composer, container)) => {
            let mut body =
                composer.other(&other.name, container, main, mounted).map_err(bad_spec)?;
            adapt_to_host(shared, task, &mut body)?;
            body
        }
        None => auxiliary::inherit(main, mounted, other),
    };
    let composition = composer.map(|composer| composer.composition);
    auxiliary::attach(&mut body, task.task, id, role, composition);
    // The policy has checked only the images in the labels. The engine may have one under another name.
    body.image = match &other.image {
        Some(image) => {
            Some(start::fetch(shared, task.task, image, None).await.map_err(start::not_fetched)?)
        }
        None => main.image.clone(),
    };
    let name = role.name(&task.name, other);
    match start::create(shared, task.task, &name, body.clone()).await {
        Err(error) if !start::is_name_taken(&error) => Err(start::not_created(error)),
        _ => complete(shared, task, &name, Some((role, other))).await.map(|()| body),
    }
}

/// Checks the user of a created container, and attaches it to the task's other networks. `other` is `None` for the main one.
pub(super) async fn complete(
    shared: &RuntimeState,
    task: &StartTask,
    container: &str,
    other: Option<(Role, &Auxiliary)>,
) -> Result<(), StartError> {
    let composed = task.files.composition.as_ref().and_then(|composition| match other {
        Some((_, other)) => composition.others.get(&other.name),
        None => Some(&composition.main),
    });
    if composed.is_some_and(|composed| composed.refuses_root) {
        let description = other.map(|(_, other)| format!("container {}", other.name));
        refuse_root(shared, container, description.as_deref().unwrap_or("the main container"))
            .await?;
    }
    if other.is_none_or(|(role, _)| role == Role::Init) {
        connect(shared, task, container).await?;
    }
    Ok(())
}

/// The user may come from the image, so it is known only once the container exists.
async fn refuse_root(
    shared: &RuntimeState,
    container: &str,
    description: &str,
) -> Result<(), StartError> {
    let inspected = observe::inspect_raw(shared, container)
        .await
        .map_err(failed("inspecting container failed"))?;
    if is_root(inspected.config.and_then(|config| config.user).as_deref()) {
        return Err(bad_spec(format!("{description} must not run as root, but its image does")));
    }
    Ok(())
}

async fn connect(
    shared: &RuntimeState,
    task: &StartTask,
    container: &str,
) -> Result<(), StartError> {
    let failed = failed("attaching container failed");
    networks::connect_others(shared, container, &task.networks).await.map_err(failed)?;
    engine_local::connect_others(shared, container, task).await.map_err(failed)
}

pub(super) async fn start_with_subpaths(
    shared: &RuntimeState,
    task: TaskId,
    container: &str,
) -> Result<(), CallError> {
    subpaths::while_staged(shared, task, container, start_container(shared, task, container)).await
}

async fn start_container(
    shared: &RuntimeState,
    task: TaskId,
    container: &str,
) -> Result<(), CallError> {
    if let Some(fence) = shared.fence.get().filter(|fence| fence.needs_lease(task)) {
        // `container` may be a name, and the response to its creation may have been lost.
        let id = observe::inspect_raw(shared, container).await?.id;
        let id = id.ok_or_else(|| CallError::BadResponse("the container has no id".to_owned()))?;
        fence.register(task, &id);
        fence.wait_until_enforced(&id).await?;
    }
    shared
        .engine
        .call("start a container", WRITE_TIMEOUT, |docker| async move {
            docker.start_container(container, None).await
        })
        .await
}
