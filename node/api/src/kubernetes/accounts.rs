//! The requests of pods: checks that a token is still valid and that its account's roles allow the request, also for as
//! long as the response is streamed.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::http::Method;
use axum::response::Response;
use http_body_util::BodyExt as _;
use serde_json::json;
use shoal_kubernetes::rbac::{self, Policy, Request};
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::{ApiFailure, names};
use shoal_system::task::spawn_task;
use tokio_util::task::AbortOnDropHandle;

use super::routes::{Handler, Route};
use super::{Call, access, dispatch, json, read, store};
use crate::caller::Pod;
use crate::state::{Api, ConnectionClosed};

/// The only bodies that pods send are reviews and events.
pub(super) const MAX_BODY_BYTES: usize = 64 * 1024;
/// How often an open stream is authorised again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The current accounts, roles and bindings. They are parsed again only after one of them has changed.
pub(super) async fn load_policy(api: &Api) -> Result<Arc<Policy>, ApiFailure> {
    let root = api.node.records_digest().await.ok_or_else(store::stopping)?;
    let mut cache = api.policy.lock().await;
    if cache.root != Some(root) {
        let filter = |name: &str| {
            names::split_document(name)
                .is_some_and(|(_, plural, _)| rbac::PLURALS.contains(&plural))
        };
        let found = api.node.documents(String::new(), Box::new(filter)).await;
        let found = found.ok_or_else(store::stopping)?;
        if found != cache.documents {
            cache.policy = Arc::new(Policy::new(store::open(api, found.clone())?));
            cache.documents = found;
        }
        cache.root = Some(root);
    }
    Ok(Arc::clone(&cache.policy))
}

/// Checks that the token's task and account still exist.
pub(super) async fn authenticate(api: &Api, pod: &Pod) -> Result<Arc<Policy>, ApiFailure> {
    if !api.node.runs_task(pod.task).await.ok_or_else(store::stopping)? {
        return Err(ApiFailure::new(401, "the pod of this token has ended"));
    }
    let policy = load_policy(api).await?;
    if !policy.has_account(&pod.account) {
        return Err(ApiFailure::new(
            401,
            format!("the ServiceAccount {} was deleted", pod.account),
        ));
    }
    Ok(policy)
}

pub(super) async fn serve(call: Call, route: Route, pod: &Pod) -> Result<Response, ApiFailure> {
    if route.handler == Handler::Review {
        authenticate(&call.api, pod).await?;
        return dispatch(call, route).await;
    }
    let (verb, mut target) = (verb_of(&call, route), call.target.clone());
    if route.handler == Handler::Read {
        // A rule with `resourceNames` allows a list that selects one of them.
        read::selection(&call)?.name().clone_into(&mut target.name);
    }
    authorize(&call.api, pod, verb, &target).await?;
    access::authorize(&call.api.caller, &call.target, route)?;
    if route.is_change() {
        return Ok(discard_event(&call));
    }
    let closed = call.head.extensions.get::<ConnectionClosed>().cloned().unwrap_or_default();
    let (api, pod) = (call.api.clone(), pod.clone());
    let response = dispatch(call, route).await?;
    if response.body().size_hint().exact().is_some() {
        return Ok(response);
    }
    let recheck = AbortOnDropHandle::new(spawn_task(async move {
        loop {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            if authorize(&api, &pod, verb, &target).await.is_err() {
                return closed.0.cancel();
            }
        }
    }));
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _lives_with_the_body = &recheck;
            frame
        }))
    }))
}

fn verb_of(call: &Call, route: Route) -> &'static str {
    match call.head.method {
        Method::GET if route.handler != Handler::Read => "get",
        Method::GET if call.params.flag("watch") => "watch",
        Method::GET if call.target.name.is_empty() => "list",
        Method::GET => "get",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        _ => "delete",
    }
}

async fn authorize(api: &Api, pod: &Pod, verb: &str, target: &Target) -> Result<(), ApiFailure> {
    let request = Request::new(verb, target);
    if authenticate(api, pod).await?.allows(&pod.account, &request) {
        return Ok(());
    }
    let place = match request.namespace {
        "" => "at the cluster scope".to_owned(),
        namespace => format!("in the namespace {namespace:?}"),
    };
    let reason = if request.is_open_to_pods() {
        "no active binding allows it"
    } else {
        "pods can only read the API of shoal, whatever their roles allow"
    };
    let (resource, user, path, group) = (target.resource, &pod.user, request.path(), request.group);
    let text = format!(
        "{resource} is forbidden: User {user:?} cannot {verb} resource {path:?} in API group {group:?} {place}: {reason}"
    );
    Err(ApiFailure::new(403, text))
}

/// Events are computed from tasks, and not stored. A refusal would make programs log errors, or fail.
fn discard_event(Call { target, head, .. }: &Call) -> Response {
    let metadata = json!({ "name": target.name, "namespace": target.namespace });
    let event = json!({
        "apiVersion": target.resource.api_version(), "kind": target.resource.kind, "metadata": metadata, "involvedObject": {},
    });
    json(if head.method == Method::POST { 201 } else { 200 }, &event)
}
