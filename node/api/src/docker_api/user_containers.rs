//! Container requests of deployers: `ps`, `inspect`, `logs`, `top`, `stats` and `exec`, for the tasks of their namespaces.
//!
//! No request is forwarded as it came. Each is rebuilt from parsed values, so the engine cannot see anything that was not
//! checked. Docker's authorisation plugins were bypassed through such a difference (CVE-2024-41110).

use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequestParts, Request};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shoal_model::access::role::Role;
use shoal_model::io::answers::TaskInfo;

use crate::backend::TaskQuery;
use crate::docker_api::containers::Target;
use crate::docker_api::{container_requests, network_ids, passthrough};
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::requests::task_names;
use crate::state::{Api, read_body, read_json};

/// The engine's list of all containers of a large host.
const MAX_LIST_BYTES: usize = 64 * 1024 * 1024;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExecRequest {
    cmd: Option<Vec<String>>,
    env: Option<Vec<String>>,
    user: Option<String>,
    working_dir: Option<String>,
    detach_keys: Option<String>,
    console_size: Option<[u16; 2]>,
    tty: Option<bool>,
    attach_stdin: Option<bool>,
    attach_stdout: Option<bool>,
    attach_stderr: Option<bool>,
    #[serde(skip_serializing)]
    privileged: Option<bool>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct StartRequest {
    detach: Option<bool>,
    tty: Option<bool>,
    console_size: Option<[u16; 2]>,
}

/// `GET /containers/json`.
pub(crate) async fn list(api: Api, params: Params, request: Request) -> Result<Response, ApiError> {
    if api.caller.is_admin() {
        return network_ids::containers(api, request).await;
    }
    let path = with_query("/containers/json", &params, &["all", "filters"]);
    let request = passthrough::rebuild(request.into_parts().0, &path, None)?;
    let response = network_ids::containers(api.clone(), request).await?;
    if !response.status().is_success() {
        return Ok(response);
    }
    let tasks = api.backend.tasks(TaskQuery::Node(api.backend.cluster().await.me)).await;
    let own = tasks
        .iter()
        .filter(|task| api.caller.permissions.has_for(Role::Deployer, &task.service_name));
    let own: std::collections::BTreeSet<&str> =
        own.filter_map(|task| task.status.container.as_deref()).collect();
    let mut containers: Vec<Value> = parse_response(response).await?;
    containers.retain(|container| container["Id"].as_str().is_some_and(|id| own.contains(id)));
    Ok(Json(containers).into_response())
}

/// Checks that a request concerns a task of the caller, and rebuilds it.
pub(super) async fn restrict(api: &Api, request: Request) -> Result<Request, ApiError> {
    let (mut head, body) = request.into_parts();
    let target = Target::parse(head.uri.path()).ok_or_else(ApiError::no_such_page)?;
    let id = if target.is_exec {
        check_exec(api, &target.id).await?;
        target.id.clone()
    } else {
        own_task(api, &target.id).await?.status.container.unwrap_or_default()
    };
    let (keys, body): (&[&str], _) = match target.operation.as_str() {
        "json" | "top" => (&[], None),
        "stats" => (&["stream", "one-shot"], None),
        "logs" => (&["stdout", "stderr", "follow", "since", "until", "timestamps", "tail"], None),
        "archive" if head.method == Method::HEAD => (&["path"], None),
        "resize" => (&["h", "w"], None),
        "start" => (&[], Some(json!(parse_request::<StartRequest>(body).await?))),
        "exec" => {
            let exec: ExecRequest = parse_request(body).await?;
            if exec.privileged == Some(true) {
                return Err(api.caller.lacks("admin", "a privileged exec"));
            }
            (&[], Some(json!(exec)))
        }
        _ => return Err(api.caller.lacks("admin", "this request")),
    };
    let params = Params::from_request_parts(&mut head, &()).await?;
    passthrough::rebuild(head, &with_query(&target.path(&id), &params, keys), body)
}

async fn own_task(api: &Api, reference: &str) -> Result<TaskInfo, ApiError> {
    let (tasks, members) = tokio::join!(api.backend.tasks(TaskQuery::All), api.backend.members());
    let services = api.backend.services().await;
    let find = |tasks: &[TaskInfo]| {
        let task = task_names::by_container(tasks, reference);
        let task = task.or_else(|| task_names::by_slot(tasks, &members, reference));
        task.or_else(|| task_names::by_compose_name(tasks, &services, reference)).cloned()
    };
    let Some(task) = find(&tasks) else {
        // `docker exec` ends at its first lookup, which is then the only trace of the attempt.
        if find(&api.node.tasks(TaskQuery::All).await).is_some() {
            api.log.iter().for_each(|log| log.set_foreign());
        }
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!("No such container: {reference}"),
        ));
    };
    api.claim(&task.service_name)?;
    Ok(task)
}

/// The id of an exec is not a secret, so its engine is asked for its container.
async fn check_exec(api: &Api, id: &str) -> Result<(), ApiError> {
    let missing = || ApiError::new(StatusCode::NOT_FOUND, format!("No such exec instance: {id}"));
    let mut head = Request::new(()).into_parts().0;
    head.method = Method::GET;
    let request = passthrough::rebuild(head, &format!("/exec/{id}/json"), None)?;
    let response = container_requests::send(api.clone(), request).await?;
    if response.status().is_client_error() {
        return Err(missing());
    }
    let exec: Value = parse_response(response).await?;
    let container =
        exec["ContainerID"].as_str().filter(|_| exec["ProcessConfig"]["privileged"] != true);
    own_task(api, container.ok_or_else(missing)?).await.map(drop).map_err(|_| missing())
}

fn with_query(path: &str, params: &Params, keys: &[&str]) -> String {
    let pairs: Vec<_> = keys.iter().filter_map(|key| Some((*key, params.get(key)?))).collect();
    let query = serde_urlencoded::to_string(pairs).unwrap_or_default();
    if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
}

async fn parse_request<T: DeserializeOwned>(body: Body) -> Result<T, ApiError> {
    serde_json::from_value(read_json(&read_body(body).await?)?)
        .map_err(|error| ApiError::bad_request(format!("invalid exec request: {error}")))
}

async fn parse_response<T: DeserializeOwned>(response: Response) -> Result<T, ApiError> {
    let (status, bytes) =
        (response.status(), axum::body::to_bytes(response.into_body(), MAX_LIST_BYTES).await);
    let parsed = bytes
        .ok()
        .filter(|_| status.is_success())
        .and_then(|bytes| serde_json::from_slice(&bytes).ok());
    parsed.ok_or_else(|| {
        ApiError::unavailable(format!("the engine's response ({status}) cannot be read"))
    })
}
