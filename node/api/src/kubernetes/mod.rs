//! The Kubernetes API, below the path `/kubernetes` of every listener. The crate `shoal-kubernetes` makes the decisions, and this
//! module does the IO.
//!
//! A request is authorised once, for its namespace, and then uses the node without restrictions.

mod access;
mod claims;
mod delete;
mod exec;
mod logs;
mod pod_host;
mod port_forward;
mod read;
mod spdy;
mod store;
mod watch;
mod websocket;
mod workloads;
mod write;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use shoal_kubernetes::resources::{Storage, Target};
use shoal_kubernetes::{Failure, admit, body, discovery};
use shoal_model::access::role::Role;

use crate::caller::Identity;
use crate::error::ApiError;
use crate::read::filters::Params;
use crate::request_log::{Audit, RequestLog};
use crate::state::{Api, read_body};
use crate::v1::KUBERNETES_PATH;

/// A request about one object or one collection.
struct Call {
    api: Api,
    target: Target,
    params: Params,
    head: Parts,
    body: Value,
}

impl Call {
    fn header(&self, name: header::HeaderName) -> &str {
        self.head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    fn param(&self, name: &str) -> &str {
        self.params.get(name).unwrap_or_default()
    }

    fn is_dry_run(&self) -> bool {
        let in_body = [&self.body["dryRun"], &self.body["deleteOptions"]["dryRun"]];
        let is_deletion =
            self.head.method == Method::DELETE || self.target.subresource == "eviction";
        !self.param("dryRun").is_empty()
            || is_deletion && in_body.iter().any(|list| list.get(0).is_some())
    }
}

pub(super) fn is_requested(request: &Request) -> bool {
    request.uri().path().strip_prefix(KUBERNETES_PATH).is_some_and(|rest| rest.starts_with('/'))
}

pub(super) async fn serve(mut api: Api, request: Request) -> Response {
    if api.caller.is_peer() {
        return pod_host::serve_peer(api, request).await.into_response();
    }
    api.scope(Role::Viewer);
    let path = request.uri().path()[KUBERNETES_PATH.len()..].to_owned();
    let path = Vec::from_iter(path.split('/').filter(|part| !part.is_empty()));
    let target = Target::parse(&path);
    api.log = open_log(&api, request.method(), target.as_ref());
    let log = api.log.clone();
    let (response, error) = match route(api, &path, target, request).await {
        Ok(response) => (response, None),
        Err(failure) => {
            let response = json(failure.code, &failure.status());
            let error = ApiError::new(response.status(), failure.message);
            (response, Some(error))
        }
    };
    if let Some(log) = log {
        log.finish(response.status(), error.as_ref()).await;
    }
    response
}

fn open_log(api: &Api, method: &Method, target: Option<&Target>) -> Option<Arc<RequestLog>> {
    let (kind, subresource) =
        target.map_or(("", ""), |target| (target.resource.kind, &target.subresource));
    let verb = match *method {
        _ if !subresource.is_empty() => subresource,
        Method::GET => "read",
        Method::POST => "create",
        Method::DELETE => "remove",
        _ => "update",
    };
    let audit = match target {
        Some(target) if access::is_change(method, target) => Audit::NamedChange,
        _ if kind == "Secret" || subresource == "log" => Audit::Read,
        _ => Audit::Never,
    };
    let action = ["kubernetes", &kind.to_lowercase(), verb].join(" ").replace("  ", " ");
    let log = RequestLog::new(api.node.audit()?, &api.caller, audit, &action);
    target.iter().for_each(|target| log.set_object(&target.core_name()));
    Some(Arc::new(log))
}

async fn route(
    api: Api,
    path: &[&str],
    target: Option<Target>,
    request: Request,
) -> Result<Response, Failure> {
    if matches!(api.caller.identity, Identity::Anonymous | Identity::Invited { .. }) {
        return Err(api.caller.lacks("viewer", "this request").into());
    }
    let (mut head, body) = request.into_parts();
    let bytes = read_body(body).await?;
    let Some(mut target) = target else {
        // Clients accept an empty document of version 2, and then validate with version 3.
        if matches!(path, ["openapi", "v2"]) {
            return Ok(().into_response());
        }
        return Ok(json(200, &discovery::document(path).ok_or_else(Failure::no_such_path)?));
    };
    if let Some(pool) = api.node.pool() {
        return Err(Failure::new(
            403,
            format!("this is a restricted host of pool {pool}: use the address of a member"),
        ));
    }
    let content_type = head.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let body = body::decode(content_type.unwrap_or_default(), &bytes)?;
    let is_collection = target.name.is_empty();
    if head.method == Method::POST && is_collection && target.resource.storage != Storage::Review {
        target.name = admit::new_name(target.resource, &body, rand::random())?;
        api.log.iter().for_each(|log| log.set_object(&target.core_name()));
    }
    let is_change = access::is_change(&head.method, &target);
    access::authorize(&api.caller, &target, is_change)?;
    if is_change && api.access().is_removed {
        return Err(Failure::new(
            503,
            "this node was removed from the cluster: use the address of a member",
        ));
    }
    let params = Params::from_request_parts(&mut head, &()).await?;
    let method = head.method.clone();
    let subresource = target.subresource.clone();
    let call = Call { api, target, params, head, body };
    match (method.as_str(), subresource.as_str(), is_collection) {
        ("POST", "", true) if call.target.resource.storage == Storage::Review => {
            Ok(json(201, &access::review(&call)))
        }
        ("GET", "", _) if call.params.flag("watch") => watch::serve(call).await,
        ("GET", "", _) => read::serve(&call).await,
        ("POST", "", true) | ("PUT" | "PATCH", "", false) => write::serve(&call).await,
        ("DELETE", "", _) | ("POST", "eviction", _) => delete::serve(&call).await,
        ("GET" | "PUT" | "PATCH", "scale", _) => write::scale(&call).await,
        ("GET", "log", _) => logs::serve(&call).await,
        ("GET" | "POST", "exec" | "attach", _) => exec::serve(call).await,
        ("GET" | "POST", "portforward", _) => port_forward::serve(call).await,
        _ => Err(Failure::new(
            405,
            "the server does not allow this method on the requested resource",
        )),
    }
}

fn json(code: u16, body: &Value) -> Response {
    let status = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let body = Body::from(serde_json::to_vec(body).unwrap_or_default());
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Adds `Warning` headers, which clients print.
fn with_warnings(mut response: Response, warnings: &[String]) -> Response {
    for warning in warnings {
        let text =
            warning.replace(char::is_control, " ").replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{text}\"").as_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
    response
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::new(error.status.as_u16(), error.message)
    }
}
