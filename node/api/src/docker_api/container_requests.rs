//! The entry point for requests about containers, and for every other request without a route of its own.

use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use shoal_runtime::docker::Staged;

use crate::docker_api::containers::{self, Routed, Target};
use crate::docker_api::{compose_containers, exec, network_ids, passthrough, user_containers};
use crate::error::ApiError;
use crate::state::Api;

pub(crate) async fn serve(api: Api, request: Request) -> Result<Response, ApiError> {
    let request = if api.caller.is_admin() {
        request
    } else {
        user_containers::restrict(&api, request).await?
    };
    api.begin_change().await?;
    send(api, request).await
}

/// Sends a request to the engine that has its container, or else to the local engine.
pub(super) async fn send(api: Api, request: Request) -> Result<Response, ApiError> {
    let routed = if api.caller.is_peer() {
        Routed::Local(request)
    } else {
        containers::route(&api, request).await?
    };
    let request = match routed {
        Routed::Remote(response) => return Ok(response),
        Routed::Local(request) => request,
    };
    let target = Target::parse(request.uri().path());
    match target.as_ref().map(|target| (target.is_exec, target.operation.as_str(), &target.id)) {
        Some((false, "json", _)) if request.method() == Method::GET => {
            network_ids::containers(api, request).await
        }
        Some((true, "start", id)) if request.method() == Method::POST => {
            Ok(exec::start(api, id.clone(), request).await)
        }
        Some((false, "start" | "restart", id)) if request.method() == Method::POST => {
            compose_containers::check_start(&api, id).await?;
            Ok(passthrough::forward_or_refuse(api, request).await)
        }
        Some((false, "archive", id)) => {
            // The engine has made its own mounts by the time it responds.
            let _staged = Box::pin(stage_subpaths(&api, id)).await?;
            Ok(passthrough::forward_or_refuse(api, request).await)
        }
        _ => Ok(passthrough::forward_or_refuse(api, request).await),
    }
}

async fn stage_subpaths(api: &Api, container: &str) -> Result<Staged, ApiError> {
    let client = api.engine.client().map_err(|error| passthrough::to_api_error(&error))?;
    let found = api.engine.find(&format!("/containers/{container}/json")).await;
    let found = found.map_err(|error| passthrough::to_api_error(&error))?;
    let staged = Staged::for_archive(client, found.unwrap_or_default()).await;
    staged.map_err(|error| ApiError::unavailable(error.to_string()))
}
