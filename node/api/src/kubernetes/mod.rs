//! The Kubernetes API, below the path `/kubernetes` of every listener. The crate `shoal-kubernetes` makes the decisions, and this
//! module does the IO.
//!
//! A request is authorised once, for its namespace, and then uses the node without restrictions.
//!
//! The node that takes a write translates the object once, so an upgrade of shoal restarts nothing. A list builds one
//! object at a time while it is sent, and a node without clients does no work. Each write of a workload completes the
//! deletions of claims in its namespace, so a node that fails during a deletion leaves a claim that is `Terminating`.

mod access;
mod accounts;
mod audit;
mod claims;
pub(crate) mod dashboard;
mod delete;
mod exec;
mod health;
mod logs;
pub(crate) mod pod_host;
mod port_forward;
mod read;
mod reviews;
mod routes;
mod spdy;
mod store;
mod versions;
mod watch;
mod websocket;
mod workloads;
mod write;

use axum::body::Body;
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde_json::Value;
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::{ApiFailure, admit, body, discovery};
use shoal_model::access::role::Role;

use crate::caller::Identity;
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::{Api, MAX_BODY_BYTES, read_up_to};
use crate::v1::KUBERNETES_PATH;
use routes::{Handler, Route};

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
    own_path(request).is_some()
}

/// The path within this API. `kubectl get --raw` omits the prefix, so it is optional where Docker's API has no such path.
fn own_path(request: &Request) -> Option<&str> {
    let path = request.uri().path();
    match path.split('/').nth(1)? {
        "api" | "apis" | "openapi" | "healthz" | "livez" | "readyz" => Some(path),
        _ => path.strip_prefix(KUBERNETES_PATH).filter(|rest| rest.starts_with('/')),
    }
}

pub(super) async fn serve(mut api: Api, request: Request) -> Response {
    if api.caller.is_peer() {
        return pod_host::serve_peer(api, request).await.into_response();
    }
    api.scope(Role::Viewer);
    let path = own_path(&request).unwrap_or(request.uri().path()).to_owned();
    let path = Vec::from_iter(path.split('/').filter(|part| !part.is_empty()));
    let target = Target::parse(&path);
    let route = target.as_ref().and_then(|target| Route::find(request.method(), target));
    api.log = audit::open(&api, route.unwrap_or(Route::OTHER), target.as_ref());
    let (head, body) = request.into_parts();
    let result = match api.caller.check_browser(&head) {
        Ok(()) => respond(&mut api, route, &path, target, Request::from_parts(head, body)).await,
        Err(refusal) => Err(refusal.into()),
    };
    if let Some(log) = &api.log {
        let status = result.as_ref().map(Response::status);
        if status.is_ok() && log.awaits_change() {
            log.set_fields(vec!["(unchanged)".to_owned()]);
        }
        audit::finish(log, status).await;
    }
    result.unwrap_or_else(|failure| json(failure.code, &failure.status()))
}

async fn respond(
    api: &mut Api,
    route: Option<Route>,
    path: &[&str],
    target: Option<Target>,
    request: Request,
) -> Result<Response, ApiFailure> {
    if matches!(api.caller.identity, Identity::Anonymous | Identity::Invited { .. }) {
        return Err(api.caller.lacks("viewer", "this request").into());
    }
    let (mut head, body) = request.into_parts();
    let pod = api.caller.pod().cloned();
    let limit = if pod.is_some() { accounts::MAX_BODY_BYTES } else { MAX_BODY_BYTES };
    let bytes = read_up_to(body, limit).await?;
    let Some(mut target) = target else {
        if let Some(pod) = &pod {
            accounts::authenticate(api, pod).await?;
        }
        if let [check @ ("healthz" | "livez" | "readyz")] = path {
            return health::serve(api, check).await;
        }
        // Clients accept an empty document of version 2, and then validate with version 3.
        if matches!(path, ["openapi", "v2"]) {
            return Ok(().into_response());
        }
        return Ok(json(
            200,
            &discovery::document(path).ok_or_else(|| ApiFailure::unserved(path))?,
        ));
    };
    if let Some(pool) = api.node.pool() {
        return Err(ApiFailure::new(
            403,
            format!("this is a restricted host of pool {pool}: use the address of a member"),
        ));
    }
    let content_type = head.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let body = body::decode(content_type.unwrap_or_default(), &bytes)?;
    let route = route.ok_or_else(|| ApiFailure::wrong_method(&target.subresource))?;
    if route.handler == Handler::Write && target.name.is_empty() {
        target.name = admit::new_name(target.resource, &body, rand::random())?;
        api.log.iter().for_each(|log| log.set_object(&target.core_name()));
    }
    // Ignoring the header would run the request with more rights than its sender expects.
    if head.headers.contains_key(reviews::IMPERSONATE) && route.handler != Handler::Review {
        return Err(reviews::refuse_impersonation());
    }
    let params = Params::from_request_parts(&mut head, &()).await?;
    let mut call = Call { api: api.clone(), target, params, head, body };
    if let Some(pod) = &pod {
        let response = Box::pin(accounts::serve(call, route, pod)).await?;
        // Discarded events would crowd the real changes out of the audit log.
        if route.is_change() {
            api.log = None;
        }
        return Ok(response);
    }
    access::authorize(&api.caller, &call.target, route)?;
    if route.is_change() && api.access().is_removed {
        return Err(ApiFailure::new(
            503,
            "this node was removed from the cluster: use the address of a member",
        ));
    }
    if route.has_dry_runs() && call.is_dry_run() {
        api.log = audit::open_dry_run(&call, route);
        call.api.log.clone_from(&api.log);
    }
    dispatch(call, route).await
}

/// Runs a request that has been authorised.
async fn dispatch(call: Call, route: Route) -> Result<Response, ApiFailure> {
    match route.handler {
        Handler::Review => reviews::serve(&call).await,
        Handler::Read if call.params.flag("watch") => watch::serve(call).await,
        Handler::Read => read::serve(call).await,
        Handler::Write => write::serve(&call).await,
        Handler::Delete => delete::serve(&call).await,
        Handler::Scale => write::scale(&call).await,
        Handler::Logs => logs::serve(&call).await,
        Handler::Exec => exec::serve(call).await,
        Handler::PortForward => port_forward::serve(call).await,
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

impl From<ApiError> for ApiFailure {
    fn from(error: ApiError) -> Self {
        Self::new(error.status.as_u16(), error.message)
    }
}
