//! Creates and starts a container. An earlier attempt may already have done either step.
//!
//! The container name is unique on the host and acts as a lock. If the same task already holds the name, this attempt
//! resumes from where the earlier attempt stopped. The engine completes a call that got no response, so the next attempt
//! begins by looking for the container.

use std::time::{Duration, Instant};

use bollard::models::ContainerCreateBody;
use bollard::query_parameters::CreateContainerOptionsBuilder;
use membership::id::TaskId;
use shoal_core::images::registry_of;
use shoal_engine::{CallError, WRITE_TIMEOUT};
use shoal_model::io::runtime::{
    ActionId, ActionResult, ContainerState, ObservedContainer, RuntimeEvent, StartFailure,
    StartTask,
};
use shoal_model::reason::{Fault, Reason, Wait};
use shoal_model::spec::lifecycle::Lifecycle;
use shoal_model::spec::registry_auth::RegistryAuth;
use shoal_model::spec::schema::TaskTemplate;
use shoal_system::lock::locked;
use tokio::sync::OwnedSemaphorePermit;

use super::composition::Composer;
use super::image::ImageError;
use super::networks::{self, EngineNetworkError};
use super::started::CreateParams;
use super::subpaths::Staged;
use super::{
    RuntimeState, create, eager_health, engine_local, host_paths, launch, observe, one_off, pod,
    resolver, second_writers, secret_driver, shared_network, stop,
};
use crate::{FilesError, ownership};

/// Interval between progress reports for an image fetch.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A fetch that shows no progress for this long reports what it is waiting for.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(5);

/// A failed start.
pub(super) struct StartError {
    pub reason: StartFailure,
    pub message: Reason,
}

impl StartError {
    pub(super) fn new(reason: StartFailure, message: impl Into<Reason>) -> Self {
        Self { reason, message: message.into() }
    }

    /// Whether the engine says that the container was removed.
    pub(super) fn is_container_removed(&self) -> bool {
        // Other errors quote the task's command or paths, so the position of the text matters.
        let Reason::Other(message) = &self.message else { return false };
        let cause = message.split_once(": ").map_or(message.as_str(), |(_step, cause)| cause);
        ["No such container", "container is marked for removal"]
            .iter()
            .any(|text| cause.starts_with(text))
    }

    /// Wraps an engine error from the step `step`. An error response or an unparsable response counts as `reason`; no
    /// response counts as `EngineUnavailable`.
    pub(super) fn from_call(step: &str, reason: StartFailure, error: CallError) -> Self {
        let reason = match &error {
            CallError::Refused { .. } | CallError::BadResponse(_) | CallError::CannotFence(_) => {
                reason
            }
            CallError::Unavailable(_) | CallError::Timeout { .. } | CallError::NoLease => {
                StartFailure::EngineUnavailable
            }
        };
        Self::new(reason, format!("{step}: {error}"))
    }
}

impl From<FilesError> for StartError {
    fn from(error: FilesError) -> Self {
        Self::new(error.start_failure(), error.to_string())
    }
}

/// Handles [`shoal_model::io::runtime::RuntimeAction::Start`]. `permit` is this start's concurrency permit, which is released
/// while an image is fetched.
pub(super) async fn start(
    shared: &RuntimeState,
    id: ActionId,
    task: &StartTask,
    permit: Option<OwnedSemaphorePermit>,
) {
    shared.starting().insert(task.task, false);
    let mut started = Box::pin(run(shared, task, permit)).await;
    if let Err(error) = &mut started {
        Box::pin(shared_network::excuse(shared, task, error)).await;
    }
    let result = match &started {
        Ok(started) => {
            let _order = shared.order.lock(&started.container, task.task).await;
            let result = match started.inferred_state(shared, task).await {
                Some(found) => ActionResult::Started(Box::new(found)),
                None => inspect_started(shared, task.task, &started.container).await,
            };
            report(shared, id, task.task, result).await;
            Some(started.container.as_str())
        }
        Err(StartError { reason, message }) => {
            if !matches!(
                reason,
                StartFailure::EngineUnavailable
                    | StartFailure::NotMounted
                    | StartFailure::SecondWriter
                    | StartFailure::NoNetworkProvider
            ) {
                shared.remove_files(task.task).await;
            }
            let failed = ActionResult::StartFailed { reason: *reason, message: message.clone() };
            report(shared, id, task.task, failed).await;
            None
        }
    };
    // Events received during the start may be newer than the reported state.
    let needs_inspect = shared.starting().remove(&task.task).unwrap_or_default();
    if let (Some(container), true) = (result, needs_inspect) {
        observe::observe(shared, container, task.task).await;
    }
}

async fn report(shared: &RuntimeState, id: ActionId, task: TaskId, result: ActionResult) {
    match &result {
        // An engine that did not respond may still be starting the container.
        ActionResult::StartFailed { reason: StartFailure::EngineUnavailable, .. } => {
            locked(&shared.unanswered).insert(task, Instant::now());
        }
        // The engine was not asked to start it, so an earlier attempt may still be open.
        ActionResult::StartFailed {
            reason:
                StartFailure::NotMounted | StartFailure::SecondWriter | StartFailure::NoNetworkProvider,
            ..
        } => {}
        _ => _ = locked(&shared.unanswered).remove(&task),
    }
    shared.reports.done(id, result).await;
}

/// A container that was started.
struct StartedContainer {
    container: String,
    /// The parameters that it was created with; `None` if they do not show its state.
    params: Option<CreateParams>,
}

impl StartedContainer {
    async fn inferred_state(
        &self,
        shared: &RuntimeState,
        task: &StartTask,
    ) -> Option<ObservedContainer> {
        let params = self.params.as_ref()?;
        params.container(&self.container, task, &shared.health_checks, &shared.engine).await
    }
}

async fn inspect_started(shared: &RuntimeState, task: TaskId, container: &str) -> ActionResult {
    match observe::current_state(shared, container, task).await {
        Ok(Some(found)) => ActionResult::Started(Box::new(found)),
        Ok(None) => ActionResult::StartFailed {
            reason: StartFailure::DidNotStart,
            message: format!("the container {container} no longer belongs to this node").into(),
        },
        Err(error) if error.is_missing() => ActionResult::StartFailed {
            reason: StartFailure::DidNotStart,
            message: format!("the container {container} was removed while it started").into(),
        },
        Err(error) => ActionResult::StartFailed {
            reason: StartFailure::EngineUnavailable,
            message: format!("{container} was started but cannot be inspected: {error}").into(),
        },
    }
}

/// Fetches the secrets that come from driver plugins, once per task.
async fn fetch_driver_secrets(shared: &RuntimeState, task: &StartTask) -> Result<(), StartError> {
    for file in &task.files.files {
        let Some(driver) = &file.driver else { continue };
        if shared.files.is_provided(task.task, file) {
            continue;
        }
        let request = secret_driver::build_request(
            &file.name,
            driver,
            &task.files,
            task.task_template.container(),
        );
        let result = secret_driver::fetch_secret(&shared.engine.client, driver, &request).await;
        let bytes = result.map_err(|error| {
            let reason = match error {
                secret_driver::Error::Engine(_) => StartFailure::EngineUnavailable,
                _ => StartFailure::DidNotStart,
            };
            StartError::new(
                reason,
                format!("secret {}: the plugin {} {error}", file.name, driver.plugin),
            )
        })?;
        shared.files.provide(task.task, file, bytes).await?;
    }
    Ok(())
}

/// Creates and starts the container, skipping steps that an earlier attempt completed.
async fn run(
    shared: &RuntimeState,
    task: &StartTask,
    permit: Option<OwnedSemaphorePermit>,
) -> Result<StartedContainer, StartError> {
    host_paths::check_task(task).await?;
    if shared.engine.features().has_selinux {
        shared.files.label_for_containers().await;
    }
    let mut permit = if task.files.files.iter().any(|file| file.driver.is_some()) {
        // Release the permit so that a slow plugin does not block other starts.
        drop(permit);
        fetch_driver_secrets(shared, task).await?;
        shared.limiter.acquire_start().await
    } else {
        permit
    };
    let files = shared.files.write(task.task, &task.files).await?;
    let mut body = create::request(shared.owner, task, &files).map_err(bad_spec)?;
    eager_health::save_timing(&shared.files, task);
    let composer = match &task.files.composition {
        Some(composition) => {
            let documents = shared.files.write_directories(task.task, &task.files).await?;
            Some(Composer { shared, task, composition, documents })
        }
        None => None,
    };
    composer.iter().try_for_each(|composer| composer.main(&mut body)).map_err(bad_spec)?;
    let layout = pod::stored_layout(task.task, |name| task.labels.get(name));
    let cpu_request =
        layout.as_ref().and_then(|layout| layout.containers[layout.main()].cpu_request);
    launch::adapt_to_host(shared, task, cpu_request, &mut body)?;
    resolver::bypass_engine(shared, task, &mut body).await?;
    let has_provider = Box::pin(shared_network::join(shared, task, &mut body)).await?;
    let lifecycle = ownership::lifecycle(task.task, |name| task.labels.get(name));
    if let Some(lifecycle) = &lifecycle {
        apply_lifecycle(shared, task, lifecycle, &mut body)?;
    }
    if layout.is_some() {
        drop(permit);
        return Box::pin(run_pod(shared, task, body, composer.as_ref())).await;
    }
    let _pin = shared.networks.pin(&task.networks);
    ensure_networks(shared, task).await?;
    let container = match Box::pin(create_or_find(shared, task, &mut body, &mut permit)).await? {
        Progress::Created(container) => container,
        Progress::Started(container) => return Ok(StartedContainer { container, params: None }),
    };
    if one_off::needs_client(&body) {
        drop(permit.take());
        if let Err(error) = Box::pin(one_off::wait_for_client(shared, &container)).await {
            return Err(discard(shared, task, &container, error).await);
        }
    }
    let group = lifecycle.as_ref().and_then(|lifecycle| lifecycle.group);
    if let Err(error) = Box::pin(launch::launch(shared, task, &container, &body, group)).await {
        return Err(discard(shared, task, &container, error).await);
    }
    let is_plain = lifecycle.is_none() && !has_provider;
    Ok(StartedContainer { container, params: is_plain.then(|| CreateParams::of(&body, task)) })
}

/// Creates the task's container unless an earlier attempt has done so. If the image must be fetched, `permit` is released
/// meanwhile, and `body` gets the name under which it has arrived.
async fn create_or_find(
    shared: &RuntimeState,
    task: &StartTask,
    body: &mut ContainerCreateBody,
    permit: &mut Option<OwnedSemaphorePermit>,
) -> Result<Progress, StartError> {
    second_writers::check(shared, task.task).await?;
    let was_unanswered = locked(&shared.unanswered).contains_key(&task.task);
    if was_unanswered && let Some(progress) = find_earlier_attempt(shared, task).await? {
        return Ok(progress);
    }
    let mut created = create(shared, task.task, &task.name, body.clone()).await;
    if created.as_ref().is_err_and(CallError::is_network_missing) {
        // The network was removed externally.
        shared.networks.clear_cache().await;
        ensure_networks(shared, task).await?;
        created = create(shared, task.task, &task.name, body.clone()).await;
    }
    if created.as_ref().is_err_and(CallError::is_image_missing) {
        *permit = None;
        let image = body.image.as_deref().unwrap_or_default();
        let fetched = fetch(shared, task.task, image, task.registry_auth.as_ref()).await;
        body.image = Some(fetched.map_err(not_fetched)?);
        *permit = shared.limiter.acquire_start().await;
        second_writers::check(shared, task.task).await?;
        created = create(shared, task.task, &task.name, body.clone()).await;
    }
    match created {
        Ok(container) => Ok(Progress::Created(container)),
        Err(error) if error.is_name_taken() => {
            let found = find_earlier_attempt(shared, task).await?;
            found.ok_or_else(|| not_created(still_creating(&task.name)))
        }
        Err(error) => Err(not_created(error)),
    }
}

/// Fetches all images first, because the containers of a pod are created together.
async fn run_pod(
    shared: &RuntimeState,
    task: &StartTask,
    main: ContainerCreateBody,
    composer: Option<&Composer<'_>>,
) -> Result<StartedContainer, StartError> {
    fetch_all(shared, task.task, &task.task_template, task.registry_auth.as_ref())
        .await
        .map_err(not_fetched)?;
    let _permit = shared.limiter.acquire_start().await;
    second_writers::check(shared, task.task).await?;
    let _pin = shared.networks.pin(&task.networks);
    ensure_networks(shared, task).await?;
    match Box::pin(pod::launch(shared, task, main, composer)).await {
        Ok(()) => Ok(StartedContainer { container: task.name.clone(), params: None }),
        Err(error) if shared.pods.get(task.task).is_none() => Err(error),
        Err(error) => Err(discard(shared, task, &task.name, error).await),
    }
}

/// Adds the variables and the group to the request.
fn apply_lifecycle(
    shared: &RuntimeState,
    task: &StartTask,
    lifecycle: &Lifecycle,
    body: &mut ContainerCreateBody,
) -> Result<(), StartError> {
    let env = body.env.take().unwrap_or_default();
    body.env = Some(shared.files.environment(task.task, &task.files, lifecycle, &env)?);
    let groups = &mut body.host_config.get_or_insert_default().group_add;
    groups.get_or_insert_default().extend(lifecycle.group.map(|group| group.to_string()));
    Ok(())
}

pub(super) async fn create(
    shared: &RuntimeState,
    task: TaskId,
    name: &str,
    mut body: ContainerCreateBody,
) -> Result<String, CallError> {
    if let Some(rotation) = shared.log_rotation.get() {
        Box::pin(rotation.apply(shared, &mut body)).await?;
    }
    shared.current_run.label(&mut body);
    let _placeholders = Staged::placeholders(task, &body).await?;
    let options = CreateContainerOptionsBuilder::default().name(name).build();
    let created = shared
        .engine
        .call("create a container", WRITE_TIMEOUT, |docker| async move {
            docker.create_container(Some(options), body).await
        })
        .await;
    // The engine reserves a name when a creation begins, but shows the container only when it is complete.
    if created.as_ref().is_err_and(CallError::is_name_taken) {
        match observe::inspect_raw(shared, name).await {
            Ok(_) => {}
            Err(error) if error.is_missing() => return Err(still_creating(name)),
            Err(error) => return Err(error),
        }
    }
    let created = created?;
    for warning in &created.warnings {
        tracing::warn!(container = name, warning, "warning from the engine");
    }
    if let Some(fence) = shared.fence.get() {
        fence.register(task, &created.id);
    }
    Ok(created.id)
}

fn still_creating(name: &str) -> CallError {
    CallError::Unavailable(format!("it has not finished an earlier request to create {name}"))
}

pub(super) fn bad_spec(reason: impl ToString) -> StartError {
    StartError::new(StartFailure::BadSpec, reason.to_string())
}

pub(super) fn not_created(error: CallError) -> StartError {
    // A server error (status 500) may be transient, but an invalid request will fail again.
    match error {
        CallError::Refused { status: ..500, message } => {
            StartError::new(StartFailure::BadSpec, message)
        }
        error => {
            StartError::from_call("creating container failed", StartFailure::DidNotStart, error)
        }
    }
}

/// Ensures that the task's cluster networks exist on the engine.
pub(super) async fn ensure_networks(
    shared: &RuntimeState,
    task: &StartTask,
) -> Result<(), StartError> {
    let failed = |error| match error {
        // The network was absent just before, so an abandoned request has created it since. The next attempt finds it.
        EngineNetworkError::Engine(error) if error.is_network_name_taken() => {
            StartError::new(StartFailure::EngineUnavailable, error.to_string())
        }
        EngineNetworkError::Engine(error) => {
            StartError::from_call("creating its network failed", StartFailure::DidNotStart, error)
        }
        other => StartError::new(StartFailure::DidNotStart, other.to_string()),
    };
    for on in &task.networks {
        networks::ensure(shared, &on.network).await.map_err(failed)?;
    }
    engine_local::ensure(shared, task).await.map_err(failed)
}

/// Accepts that an earlier attempt has created the container.
pub(super) fn unless_name_taken(created: Result<String, CallError>) -> Result<(), StartError> {
    match created {
        Err(error) if !error.is_name_taken() => Err(not_created(error)),
        _ => Ok(()),
    }
}

/// Handles [`shoal_model::io::runtime::RuntimeAction::Prepare`] by fetching the image if it is missing.
pub(super) async fn prepare(
    shared: &RuntimeState,
    task: TaskId,
    task_template: &TaskTemplate,
    auth: Option<&RegistryAuth>,
) -> ActionResult {
    let failed = match fetch_all(shared, task, task_template, auth).await {
        Ok(()) => return ActionResult::Prepared,
        Err(error) => not_fetched(error),
    };
    ActionResult::StartFailed { reason: failed.reason, message: failed.message }
}

/// Fetches the images of all of a task's containers. The credentials are sent only to the main image's registry.
pub(super) async fn fetch_all(
    shared: &RuntimeState,
    task: TaskId,
    task_template: &TaskTemplate,
    auth: Option<&RegistryAuth>,
) -> Result<(), ImageError> {
    let images: Vec<&str> = task_template.images().collect();
    for image in &images {
        let is_same_registry =
            images.first().map(|main| registry_of(main)) == Some(registry_of(image));
        fetch(shared, task, image, if is_same_registry { auth } else { None }).await?;
    }
    Ok(())
}

pub(super) fn not_fetched(error: ImageError) -> StartError {
    match error {
        ImageError::Missing(detail) => {
            StartError::new(StartFailure::NoSuchImage, Fault::NoSuchImage { detail })
        }
        ImageError::Engine(error) => {
            StartError::from_call("fetching the image failed", StartFailure::NoSuchImage, error)
        }
    }
}

/// Fetches an image and reports the progress.
pub(super) async fn fetch(
    shared: &RuntimeState,
    task: TaskId,
    image: &str,
    auth: Option<&RegistryAuth>,
) -> Result<String, ImageError> {
    let mut fetching = std::pin::pin!(shared.pulls.fetch(shared, image, auth));
    let name = image.split('@').next().unwrap_or(image);
    let (began, mut last_reported) = (tokio::time::Instant::now(), None);
    let mut has_progressed = false;
    loop {
        tokio::select! {
            fetched = &mut fetching => return fetched,
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
        }
        let progress = shared.images.get().and_then(|images| images.progress(image));
        let progress = progress.or_else(|| shared.pulls.registry_progress(image));
        has_progressed |= progress.is_some();
        let wait_for = |subject| Some(Reason::Waiting(Wait::Other { subject }));
        let progress = match progress {
            Some(text) => Some(Reason::Other(format!("{name} from {text}"))),
            None if has_progressed || began.elapsed() < WAIT_NOTICE_DELAY => None,
            None if shared.pulls.is_missing(image) => wait_for(format!(
                "{name}: a registry pull is running, or the hosts that have it are busy"
            )),
            None => wait_for(format!("the container engine to look up the image {name}")),
        };
        if progress != last_reported
            && let Some(progress) = progress
        {
            last_reported = Some(progress.clone());
            shared.reports.event(RuntimeEvent::Fetching { task, progress }).await;
        }
    }
}

/// How far the start of a task has come, with the id of its container.
enum Progress {
    Created(String),
    Started(String),
}

/// Looks for the container of an earlier attempt of the same task.
async fn find_earlier_attempt(
    shared: &RuntimeState,
    task: &StartTask,
) -> Result<Option<Progress>, StartError> {
    let name = &task.name;
    match observe::inspect(shared, name).await {
        Ok(Some(found)) if found.task == task.task => {
            if let Some(fence) = shared.fence.get() {
                fence.register(task.task, &found.container);
            }
            Ok(Some(match found.state {
                ContainerState::Created => Progress::Created(found.container),
                _ => Progress::Started(found.container),
            }))
        }
        Err(error) if error.is_missing() => Ok(None),
        Ok(_) => Err(StartError::new(
            StartFailure::DidNotStart,
            format!(
                "a container named {name} already exists on this host and does not belong to this task: shoal does not touch it. Remove it with 'docker rm {name}'"
            ),
        )),
        Err(error) => Err(StartError::from_call(
            "inspecting an earlier attempt failed",
            StartFailure::DidNotStart,
            error,
        )),
    }
}

/// Cleans up after a failed start, and returns the error for the core.
async fn discard(
    shared: &RuntimeState,
    task: &StartTask,
    container: &str,
    mut error: StartError,
) -> StartError {
    // After an error response the task will never start, so remove it. Without a response it may still be starting, and the
    // next listing finds it.
    if error.reason == StartFailure::EngineUnavailable {
        return error;
    }
    let removed = match shared.pods.get(task.task) {
        Some(pod) => pod.delete(shared).await,
        None => stop::delete(shared, container).await,
    };
    if let Err(error) = removed {
        tracing::warn!(container, %error, "cannot remove a container that failed to start");
    }
    let lacks_network = task.networks.iter().any(|on| {
        error.message.to_string().ends_with(&format!("network {} not found", on.network.name))
    });
    if lacks_network {
        shared.networks.clear_cache().await;
    }
    // A prune is not the task's fault, so the core repeats the request.
    if lacks_network || error.is_container_removed() {
        error.reason = StartFailure::EngineUnavailable;
    }
    error
}
