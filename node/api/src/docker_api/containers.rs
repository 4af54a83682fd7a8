//! Container requests for tasks on other hosts: `exec`, `attach`, `logs`, `cp`, `stats`, `top`, `inspect` and a few more.
//!
//! The local engine has precedence. If it does not have the container and a task does, the request is sent as HTTP over a
//! [`gossip::Session`] to the task's node, which checks it with [`authorize`] and passes it to its engine.
//!
//! The id of a remote exec is the node's id in hexadecimal followed by the engine's id, so no node has to remember it.

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Request};
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use http_body_util::{BodyExt, Limited};
use membership::id::NodeId;
use serde_json::{Value, json};
use shoal_engine::http::send_over;
use shoal_model::io::answers::{MemberInfo, TaskInfo};
use shoal_model::io::runtime::label;
use shoal_wire::containers::PLACEHOLDER_LABEL;
use tokio_util::io::InspectReader;

use crate::backend::TaskQuery;
use crate::docker_api::passthrough::{self, OriginalRequestUri};
use crate::engine::EngineError;
use crate::error::ApiError;
use crate::requests::{task_names, version};
use crate::state::{Api, MAX_BODY_BYTES, read_body, read_json};
use crate::user_limits::StreamKind;

const NODE_HEX_CHARS: usize = 32;
const EXEC_HEX_CHARS: usize = 64;

/// A request about one container or one exec.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) is_exec: bool,
    pub(super) id: String,
    pub(super) operation: String,
}

impl Target {
    /// Parses a path without a version prefix.
    pub(super) fn parse(path: &str) -> Option<Self> {
        let mut parts = path.strip_prefix('/')?.split('/');
        let is_exec = match parts.next()? {
            "containers" => false,
            "exec" => true,
            _ => return None,
        };
        let (id, operation) = (parts.next()?, parts.next().unwrap_or_default());
        let is_name = id.starts_with(|c: char| c.is_ascii_alphanumeric())
            && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
        let is_collection = operation.is_empty() && matches!(id, "json" | "create" | "prune");
        (is_name && !is_collection && parts.next().is_none()).then(|| Self {
            is_exec,
            id: id.to_owned(),
            operation: operation.to_owned(),
        })
    }

    /// Operations that change a container's life cycle are not forwarded: those belong to the service.
    fn is_forwarded(&self, method: &Method) -> bool {
        matches!(
            (self.is_exec, method.as_str(), self.operation.as_str()),
            (true, "GET", "json")
                | (true, "POST", "start" | "resize")
                | (false, "GET", "json" | "logs" | "stats" | "top" | "changes" | "export")
                | (false, "GET" | "HEAD" | "PUT", "archive")
                | (false, "POST", "exec" | "attach" | "resize" | "wait")
        )
    }

    pub(super) fn path(&self, id: &str) -> String {
        let kind = if self.is_exec { "exec" } else { "containers" };
        format!("/{kind}/{id}/{}", self.operation).trim_end_matches('/').to_owned()
    }
}

pub(crate) enum Routed {
    /// The local engine handles this request.
    Local(Request),
    Remote(Response),
}

/// Decides which host handles a request, and forwards it if that host is remote.
pub(crate) async fn route(api: &Api, mut request: Request) -> Result<Routed, ApiError> {
    let Some(target) = Target::parse(request.uri().path()) else {
        return Ok(Routed::Local(request));
    };
    let found = if target.is_exec { split_exec(&target.id) } else { locate(api, &target.id).await };
    let Some((node, id)) = found else { return Ok(Routed::Local(request)) };
    let members = api.backend.members().await;
    let Some(host) = members.iter().find(|member| member.id == node) else {
        return Ok(Routed::Local(request));
    };
    if !target.is_forwarded(request.method()) {
        if host.is_me {
            return Ok(Routed::Local(request));
        }
        let message = format!(
            "No such container: {} on this host. It belongs to a task on host {}: run this command there, or use docker service",
            target.id, host.name
        );
        return Err(ApiError::new(StatusCode::NOT_FOUND, message));
    }
    set_path(&mut request, &target.path(&id));
    if host.is_me {
        return Ok(Routed::Local(request));
    }
    let response = forward(api, host, request).await?;
    if target.operation == "exec" && response.status().is_success() {
        return with_remote_exec_id(response, host).await.map(Routed::Remote);
    }
    Ok(Routed::Remote(response))
}

/// The node and container of the task that `reference` names, unless the local engine has such a container.
async fn locate(api: &Api, reference: &str) -> Option<(NodeId, String)> {
    let is_absent = match api.engine.find(&format!("/containers/{reference}/json")).await {
        // A placeholder has the `container_name` of a service.
        Ok(Some(found)) if found["Config"]["Labels"][PLACEHOLDER_LABEL].is_null() => return None,
        Ok(_) | Err(EngineError::None) => true,
        Err(EngineError::Unresponsive { .. }) => false,
    };
    let (tasks, members) = tokio::join!(api.backend.tasks(TaskQuery::All), api.backend.members());
    // A local container could be named like a slot, but not like a task's container.
    let by_slot = || task_names::by_slot(&tasks, &members, reference).filter(|_| is_absent);
    let task = match task_names::by_container(&tasks, reference).or_else(by_slot) {
        None if is_absent => {
            task_names::by_compose_name(&tasks, &api.backend.services().await, reference)?
        }
        found => found?,
    };
    Some((task.node?, task.status.container.clone()?))
}

fn split_exec(id: &str) -> Option<(NodeId, String)> {
    let (node, exec) = id.split_at_checked(NODE_HEX_CHARS)?;
    let node = u128::from_str_radix(node, 16).ok().filter(|_| exec.len() == EXEC_HEX_CHARS)?;
    Some((NodeId(node), exec.to_owned()))
}

/// Replaces the path, and keeps the query and the client's version prefix.
fn set_path(request: &mut Request, path: &str) {
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let written = request.extensions().get::<OriginalRequestUri>();
    let version = written.and_then(|OriginalRequestUri(uri)| version::split(uri.path()).0);
    let prefix = version.map(|version| format!("/v{version}")).unwrap_or_default();
    let uris = (format!("{path}{query}").parse(), format!("{prefix}{path}{query}").parse::<Uri>());
    if let (Ok(stripped), Ok(written)) = uris {
        *request.uri_mut() = stripped;
        request.extensions_mut().insert(OriginalRequestUri(written));
    }
}

pub(crate) async fn forward(
    api: &Api,
    host: &MemberInfo,
    request: Request,
) -> Result<Response, ApiError> {
    let failed = |reason: &str| {
        ApiError::unavailable(format!("the container is on host {}, {reason}", host.name))
    };
    if !host.state.holds_claims() {
        return Err(failed("which is down"));
    }
    let permit = api
        .open_stream(host.id, StreamKind::Session)
        .map_err(|reason| failed(&format!("but {reason}")))?;
    let send = |request| async move {
        let session = api.backend.open_session(host.id).await.map_err(|error| error.to_string())?;
        // The session outlives this request if it is upgraded, so it must own the permit.
        let session = InspectReader::new(session, move |_| {
            let _held = &permit;
        });
        send_over(session, request).await
    };
    let response = passthrough::relay(request, send).await;
    response.map_err(|error| failed(&format!("which cannot be reached: {error}")))
}

async fn with_remote_exec_id(response: Response, host: &MemberInfo) -> Result<Response, ApiError> {
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_BODY_BYTES).collect().await.ok();
    let created = body.and_then(|body| serde_json::from_slice::<Value>(&body.to_bytes()).ok());
    let id = created.as_ref().and_then(|created| created["Id"].as_str()).ok_or_else(|| {
        ApiError::unavailable(format!("host {} returned no id for the exec", host.name))
    })?;
    let id = format!("{:0NODE_HEX_CHARS$x}{id}", host.id.0);
    Ok((status, Json(json!({ "Id": id }))).into_response())
}

/// Checks a container request from another node. Peers reach only the containers of this node's tasks, and get no more privileges
/// than a service could.
pub(crate) async fn authorize(api: &Api, request: Request) -> Result<Request, ApiError> {
    let target = Target::parse(request.uri().path())
        .filter(|target| target.is_forwarded(request.method()))
        .ok_or_else(|| ApiError::forbidden("this request is not accepted from other nodes"))?;
    let mut container = target.id.clone();
    if target.is_exec {
        let exec = inspect(api, "exec", &target.id).await?;
        exec["ContainerID"].as_str().unwrap_or_default().clone_into(&mut container);
    }
    let details = inspect(api, "containers", &container).await?;
    let (labels, cluster) = (&details["Config"]["Labels"], api.backend.cluster().await);
    if labels[label::NODE] != cluster.me.to_string()
        || labels[label::CLUSTER] != cluster.id.to_string()
    {
        return Err(ApiError::forbidden(
            "only the containers of tasks can be reached from other nodes",
        ));
    }
    if target.operation != "exec" {
        return Ok(request);
    }
    let (mut head, body) = request.into_parts();
    let exec = read_json(&read_body(body).await?)?;
    if asks_for_privileges(&exec) && !api.backend.allows_privileged() {
        return Err(ApiError::forbidden(
            "a privileged exec from another host needs --allow-privileged on the container's node: run this command on that host",
        ));
    }
    // The engine gets the document that was checked, without any duplicate keys.
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::TRANSFER_ENCODING);
    Ok(Request::from_parts(head, Body::from(exec.to_string())))
}

/// The engine matches field names without regard to case.
fn asks_for_privileges(exec: &Value) -> bool {
    let mut fields = exec.as_object().into_iter().flatten();
    fields.any(|(name, value)| name.eq_ignore_ascii_case("Privileged") && *value == true)
}

async fn inspect(api: &Api, kind: &str, id: &str) -> Result<Value, ApiError> {
    match api.engine.find(&format!("/{kind}/{id}/json")).await {
        Ok(Some(found)) => Ok(found),
        Ok(None) => {
            let noun = if kind == "exec" { "exec instance" } else { "container" };
            Err(ApiError::new(StatusCode::NOT_FOUND, format!("No such {noun}: {id}")))
        }
        Err(error @ EngineError::None) => Err(passthrough::to_api_error(&error)),
        Err(error) => {
            let host = api.backend.status().await.name;
            Err(ApiError::unavailable(format!("on host {host}, {error}")))
        }
    }
}

/// `GET /shoal/v1/containers/{name}`: the running container of `SERVICE`, `SERVICE.SLOT` or `SERVICE.HOST`.
pub(crate) async fn resolve(
    api: Api,
    Path(reference): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let task = find_running(&api, &reference).await?;
    Ok(Json(container(&task, &api.backend.members().await)))
}

pub(crate) async fn find_running(api: &Api, reference: &str) -> Result<TaskInfo, ApiError> {
    let (tasks, members) = tokio::join!(api.backend.tasks(TaskQuery::All), api.backend.members());
    let task = task_names::by_service(&tasks, reference)
        .or_else(|| task_names::by_slot(&tasks, &members, reference))
        .or_else(|| task_names::by_container(&tasks, reference));
    let Some(task) = task.filter(|task| task_names::is_running(task)) else {
        let service = api.service(reference.split('.').next().unwrap_or_default()).await?;
        let message = format!(
            "{reference} has no running task; `shoal service ps {}` lists the service's tasks, and `shoal run` starts a separate container",
            service.name
        );
        return Err(ApiError::new(StatusCode::NOT_FOUND, message));
    };
    Ok(task.clone())
}

fn container(task: &TaskInfo, members: &[MemberInfo]) -> Value {
    let host = members.iter().find(|member| Some(member.id) == task.node);
    json!({
        "id": task.status.container,
        "name": task_names::container_name(task),
        "host": host.map(|host| &host.name),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_operations_on_plain_names_are_forwarded() {
        let forwarded = |method: Method, path| {
            Target::parse(path).is_some_and(|target| target.is_forwarded(&method))
        };
        assert!(forwarded(Method::PUT, "/containers/web.1.abc/archive"));
        assert!(forwarded(Method::POST, "/exec/abc/start"));
        for (method, path) in [
            (Method::POST, "/containers/create"),
            (Method::GET, "/containers/json"),
            (Method::DELETE, "/containers/web"),
            (Method::POST, "/containers/web/update"),
            (Method::GET, "/containers/../json"),
            (Method::GET, "/containers/a%2F..%2Fb/json"),
            (Method::GET, "/containers/a/json/../../b/json"),
            (Method::GET, "/images/a/json"),
        ] {
            assert!(!forwarded(method, path), "{path}");
        }
    }

    #[test]
    fn local_exec_id_has_no_node_prefix() {
        let exec = "e".repeat(64);
        assert_eq!(split_exec(&exec), None);
        assert_eq!(split_exec(&format!("{:032x}{exec}", 7)), Some((NodeId(7), exec)));
    }

    #[test]
    fn privileges_are_found_in_any_spelling() {
        assert!(asks_for_privileges(&json!({"Privileged": false, "privileged": true})));
        assert!(!asks_for_privileges(&json!({"Privileged": false, "Tty": true})));
    }
}
