//! The routes of `shoal run`: a client creates a [one-off container](shoal_model::spec::one_off), holds its lease, and attaches.

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Request};
use axum::http::StatusCode;
use axum::response::Response;
use http_body_util::BodyExt;
use membership::id::NodeId;
use serde_json::Value;
use shoal_compose::data::{is_remote_device, is_system_path, pinned_host, written_mounts};
use shoal_model::io::answers::{MemberInfo, ServiceInfo, TaskInfo};
use shoal_model::io::command::{Command, CommandError};
use shoal_model::slot::{Slot, TaskState};
use shoal_model::spec::one_off::{OneOff, Setting};
use shoal_model::spec::scale::SCALE_LABEL;
use shoal_model::spec::schema::{Mount, SubmittedSpec};
use tokio::time::timeout;

use crate::backend::TaskQuery;
use crate::docker_api::{containers, one_off_guard, passthrough};
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::requests::normalise::normalise;
use crate::requests::task_names;
use crate::requests::validate::validate;
use crate::state::{Api, ConnectionClosed, read_body, read_json, read_typed};
use crate::v1;

/// `POST /shoal/v1/services/{id}/run`, where the service may be followed by `.SLOT` or `.HOST`.
pub(crate) async fn create(
    api: Api,
    Path(reference): Path<String>,
    body: Bytes,
) -> Result<Json<v1::StartedOneOff>, ApiError> {
    let request: OneOff = read_typed(&body)?;
    let (name, replica) = reference.split_once('.').unwrap_or((&reference, ""));
    let origin = api.service(name).await?;
    api.claim(&origin.name)?;
    let (members, tasks) =
        tokio::join!(api.backend.members(), api.backend.tasks(TaskQuery::Service(origin.id)));
    check_support(&api, &origin)?;
    if request.entrypoint.is_some() && request.words().is_empty() {
        return Err(ApiError::bad_request("an empty entrypoint needs a command"));
    }
    let task = choose_task(&origin, replica, &tasks, &members);
    let slot = match task.map(TaskInfo::slot) {
        Some(Slot::Index(index)) => index,
        _ => replica.parse().unwrap_or(1),
    };
    let has_quota = api.access().namespaces.owner(&origin.name).is_some();
    let node = api.backend.cluster().await.me;
    let mut setting = Setting { random: rand::random(), node, slot, host: None, has_quota };
    let build = |setting| request.spec(&origin.spec, setting).map_err(CommandError::from);
    let draft = SubmittedSpec::of(&build(setting)?);
    if task.is_none() && !replica.is_empty() && !has_replica(&api, &origin, replica, &draft).await {
        return Err(ApiError::not_found("replica", &format!("{}.{replica}", origin.name)));
    }
    setting.host = choose_host(&api, &draft, task, !replica.is_empty()).await?;
    let is_exclusive = check_command(&api, &origin, &request, task).await?;
    let mut spec = build(setting)?;
    if is_exclusive {
        one_off_guard::mark_exclusive(&mut spec);
    }
    normalise(&mut spec);
    validate(&spec)?;
    api.command(Command::CreateService { spec, auth: None }).await?;
    Ok(Json(v1::StartedOneOff { name: draft.name }))
}

fn check_support(api: &Api, origin: &ServiceInfo) -> Result<(), ApiError> {
    if !api.engine.exists() {
        return Err(ApiError::unsupported(
            "a one-off container",
            "the process runtime has no containers",
        ));
    }
    if !matches!(origin.spec.fields().task_template.composition(), Ok(None)) {
        return Err(ApiError::unsupported(
            "a one-off container of a Kubernetes workload",
            "use `kubectl run` or `kubectl exec`",
        ));
    }
    Ok(())
}

/// The task whose data is meant: the running or else the latest one that had a container.
fn choose_task<'t>(
    origin: &ServiceInfo,
    replica: &str,
    tasks: &'t [TaskInfo],
    members: &[MemberInfo],
) -> Option<&'t TaskInfo> {
    let of =
        |replica: &str| task_names::by_slot(tasks, members, &format!("{}.{replica}", origin.name));
    if replica.is_empty() {
        let started = tasks.iter().filter(|task| task.status.container.is_some());
        let latest = started.max_by_key(|task| task.status.created);
        return of("1").or_else(|| task_names::by_service(tasks, &origin.name)).or(latest);
    }
    of(replica)
}

/// Whether the slot is desired, or has kept a replicated volume of its own after a scale-down. `job` has the slot's mounts.
async fn has_replica(api: &Api, origin: &ServiceInfo, replica: &str, job: &SubmittedSpec) -> bool {
    let Ok(slot) = replica.parse() else { return false };
    if (1..=origin.desired).contains(&slot) {
        return true;
    }
    let catalog = api.node.volume_catalog().await;
    let templates = &origin.spec.fields().container().mounts;
    job.container().mounts.iter().any(|mount| {
        catalog.writers.contains_key(&mount.source)
            && templates.iter().all(|template| template.source != mount.source)
    })
}

fn is_on_host(mount: &Mount) -> bool {
    let driver = &mount.volume_options.driver_config;
    let is_share = driver.options.get("device").is_some_and(|device| is_remote_device(device));
    !mount.source.is_empty()
        && !is_system_path(&mount.source)
        && matches!(driver.name.as_str(), "" | "local")
        && !is_share
}

/// Returns `None` if any host will do, or if placement finds the data.
async fn choose_host(
    api: &Api,
    job: &SubmittedSpec,
    task: Option<&TaskInfo>,
    is_named: bool,
) -> Result<Option<NodeId>, ApiError> {
    let catalog = api.node.volume_catalog().await;
    let mounts = &job.container().mounts;
    if mounts.iter().any(|mount| catalog.writers.contains_key(&mount.source)) {
        return Ok(None);
    }
    let host = task.and_then(|task| task.node);
    let is_shared = |mount: &Mount| catalog.shared.iter().any(|volume| volume.name == mount.source);
    match mounts.iter().find(|mount| is_on_host(mount) && !is_shared(mount)) {
        None if !is_named => Ok(None),
        Some(mount) if host.is_none() && pinned_host(job).is_none() => {
            Err(ApiError::conflict(format!(
                "cannot tell which host has the data of {}, because no task of the service has started. Pin the service to that host, or replicate the volume",
                mount.source
            )))
        }
        _ => Ok(host),
    }
}

/// Refuses a second instance of the service's own program on data that a task is writing, or may write at any moment. Returns
/// whether the command is that program, and must therefore remain its only instance.
async fn check_command(
    api: &Api,
    origin: &ServiceInfo,
    request: &OneOff,
    task: Option<&TaskInfo>,
) -> Result<bool, ApiError> {
    let spec = origin.spec.fields();
    let may_start = origin.desired > origin.completed || spec.label(SCALE_LABEL).is_some();
    let may_write = origin.running > 0 || may_start && !spec.mode.kind().is_job();
    let Some(mount) = written_mounts(spec).next() else { return Ok(false) };
    let mut programs = vec![(spec.container().command.clone(), spec.container().args.clone())];
    programs.extend(read_program(api, task).await);
    if !programs.iter().any(|(entrypoint, command)| request.repeats(entrypoint, command)) {
        return Ok(false);
    }
    if !may_write {
        one_off_guard::check_free(api, &origin.name).await?;
        return Ok(true);
    }
    Err(ApiError::conflict(format!(
        "{name} writes {}, which a second instance of its own command could corrupt. Give another command, or first run `shoal service scale {name}=0`",
        mount.source,
        name = origin.name
    )))
}

/// The entrypoint and the command of a task's container, which include the image's defaults.
async fn read_program(api: &Api, task: Option<&TaskInfo>) -> Option<(Vec<String>, Vec<String>)> {
    let response = send(api, task?, Request::default(), "json").await.ok()?;
    let container = read_json(&read_body(response.into_body()).await.ok()?).ok()?;
    let words = |list: &Value| serde_json::from_value(list.clone()).unwrap_or_default();
    Some((words(&container["Config"]["Entrypoint"]), words(&container["Config"]["Cmd"])))
}

/// Sends the method and the upgrade of `request` to the engine that has a task's container.
async fn send(
    api: &Api,
    task: &TaskInfo,
    request: Request,
    operation: &str,
) -> Result<Response, ApiError> {
    let path = format!("/containers/{}/{operation}", task_names::container_name(task));
    let request = passthrough::rebuild(request.into_parts().0, &path, None)?;
    match api.node.members().await.iter().find(|member| Some(member.id) == task.node) {
        Some(host) if host.is_me => Ok(passthrough::forward_or_refuse(api.clone(), request).await),
        Some(host) => containers::forward(api, host, request).await,
        None => Err(ApiError::not_found("the container of", &task.service_name)),
    }
}

async fn find(api: &Api, name: &str) -> Result<ServiceInfo, ApiError> {
    let job = api.backend.find_service(name).await;
    let job = job.filter(|job| job.spec.fields().one_off_node().is_some());
    let job = job.ok_or_else(|| ApiError::not_found("one-off container", name))?;
    api.claim(&job.name)?;
    Ok(job)
}

async fn find_task(api: &Api, name: &str) -> Result<TaskInfo, ApiError> {
    let tasks = api.backend.tasks(TaskQuery::Service(find(api, name).await?.id)).await;
    let latest = tasks.into_iter().max_by_key(|task| task.status.created);
    latest.ok_or_else(|| ApiError::not_found("the container of", name))
}

/// Responds with 404 until the container exists. The container starts when this request has succeeded.
pub(crate) async fn attach(
    api: Api,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let task = find_task(&api, &name).await?;
    attach_to(&api, &task, request).await
}

/// Attaches again after a lost connection. Unlike [`attach`], it cannot start the replacement of a task that was lost.
pub(crate) async fn reattach(
    api: Api,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let task = find_task(&api, &name).await?;
    if task.state() != TaskState::Running {
        return Err(ApiError::conflict(format!("{name} is not running")));
    }
    attach_to(&api, &task, request).await
}

async fn attach_to(api: &Api, task: &TaskInfo, mut request: Request) -> Result<Response, ApiError> {
    let ConnectionClosed(closed) = request.extensions_mut().remove().unwrap_or_default();
    let attachment = closed.child_token();
    api.one_offs.replace_attachment(&task.service_name, attachment.clone());
    request.extensions_mut().insert(ConnectionClosed(attachment));
    send(api, task, request, "attach?stream=1&stdin=1&stdout=1&stderr=1").await
}

pub(crate) async fn resize(
    api: Api,
    Path(name): Path<String>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    let task = find_task(&api, &name).await?;
    let number = |key| params.get(key).and_then(|text| text.parse::<u16>().ok()).unwrap_or(0);
    send(&api, &task, request, &format!("resize?h={}&w={}", number("h"), number("w"))).await
}

pub(crate) async fn renew(api: Api, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    api.one_offs.renew(&find(&api, &name).await?.name);
    Ok(StatusCode::NO_CONTENT)
}

/// Shortens a lease when its request ends, which includes being dropped with its connection.
struct Holder(Api, String);

impl Drop for Holder {
    fn drop(&mut self) {
        self.0.one_offs.hang_up(&self.1);
    }
}

/// Tells the node when the client's process ends. Each chunk of the request's body also renews the lease.
pub(crate) async fn hold(
    api: Api,
    Path(name): Path<String>,
    mut body: Body,
) -> Result<StatusCode, ApiError> {
    let holder = Holder(api.clone(), find(&api, &name).await?.name);
    while let Ok(Some(Ok(_))) = timeout(v1::RECONNECT_TIMEOUT, body.frame()).await {
        api.one_offs.renew(&holder.1);
    }
    Ok(StatusCode::NO_CONTENT)
}
