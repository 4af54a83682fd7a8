//! `GET /distribution/NAME/json`: resolves an image name to a digest. The docker CLI calls it before creating or
//! updating a service, and pins the digest in the spec.
//!
//! A registry that knows the name wins, as in Swarm. Otherwise the name resolves to this host's image or, failing that,
//! to the members' image if they all agree. A pulled image is only a copy and may be outdated, so it is used only if
//! its registry reports that the name does not exist. With the parameter `offline`, which `shoal deploy` sets for
//! `pull_policy: never`, no registry is asked.

use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Body;
use axum::extract::{FromRequestParts, Path, Request};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use shoal_core::images::resolve::{HostImage, resolve_digest};
use shoal_engine::is_registry_refusal;
use shoal_images::{has_unknown_origin, is_valid_name, was_pulled};
use shoal_model::access::role::Role;

use crate::docker_api::{local_images, passthrough, user_images};
use crate::engine::OPTIONAL_TIMEOUT;
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::requests::registry_auth;
use crate::state::{Api, read_body, read_json};

/// Registry timeout when the image also exists locally. An offline engine would otherwise wait for DNS.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The manifest media type that an engine with the classic image store reports. Clients ignore it.
const MEDIA_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";

pub(crate) async fn inspect(
    api: Api,
    Path(path): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let name = path.strip_suffix("/json").filter(|name| is_valid_name(name));
    let (mut head, body) = request.into_parts();
    let is_offline = Params::from_request_parts(&mut head, &()).await?.flag("offline");
    let mut request = Request::from_parts(head, body);
    let mut may_use_hosts = api.caller.is_admin();
    if !may_use_hosts {
        let name = name.unwrap_or_default();
        request = user_images::lookup_request(name, request.headers())?;
        let mut namespaces = api.caller.permissions.namespaces_with(Role::Deployer);
        may_use_hosts = !name.contains('@')
            && namespaces.any(|namespace| namespace.owns_image(local_images::repository(name)));
    }
    Ok(match name.filter(|_| may_use_hosts) {
        name if is_offline && api.engine.exists() => Box::pin(resolve_offline(&api, name)).await?,
        Some(name) => resolve(&api, name, request).await,
        None => Box::pin(ask_registry(&api, name.unwrap_or_default(), request)).await,
    })
}

/// Resolves a name as the caller's own request would.
pub(crate) async fn digest(api: &Api, image: &str, headers: &HeaderMap) -> Option<String> {
    let found = look_up(api, image, headers).await?;
    found["Descriptor"]["digest"].as_str().map(str::to_owned)
}

/// Returns the response to a lookup, and leaves no trace that a later update would take for its client's lookup.
pub(super) async fn look_up_privately(
    api: &Api,
    image: &str,
    headers: &HeaderMap,
) -> Option<Value> {
    let found = look_up(api, image, headers).await;
    api.failed_lookups.take(image);
    api.doubtful_lookups.take(image);
    found
}

async fn look_up(api: &Api, image: &str, headers: &HeaderMap) -> Option<Value> {
    let request = user_images::lookup_request(image, headers).ok()?;
    let mut api = api.clone();
    // A lookup is no change, and must not write the request's audit entry.
    api.log = None;
    let response = inspect(api, Path(format!("{image}/json")), request).await.ok()?;
    if !response.status().is_success() {
        return None;
    }
    read_json(&read_body(response.into_body()).await.ok()?).ok()
}

/// Sends `request`, a lookup of `name`, to the engine. If the registry refuses its credentials, the lookup is repeated without them,
/// because some registries refuse an expired token even for a public image. If that fails too, the first refusal is returned.
pub(super) async fn ask_registry(api: &Api, name: &str, request: Request) -> Response {
    let has_login = matches!(registry_auth::from_headers(request.headers()), Ok(Some(Some(_))));
    let response = passthrough::forward_or_refuse(api.clone(), request).await;
    if !has_login || response.status().is_success() {
        return response;
    }
    let (head, body) = response.into_parts();
    let body = match read_body(body).await {
        Ok(body) => body,
        Err(error) => return error.into_response(),
    };
    let is_refused = is_registry_refusal(&String::from_utf8_lossy(&body));
    let anonymous = user_images::lookup_request(name, &HeaderMap::new());
    if is_refused && let Ok(anonymous) = anonymous {
        let retried = passthrough::forward_or_refuse(api.clone(), anonymous).await;
        if retried.status().is_success() {
            return retried;
        }
    }
    Response::from_parts(head, Body::from(body))
}

/// Resolves a name from the hosts' images only. It is `None` if the caller may not use those.
async fn resolve_offline(api: &Api, name: Option<&str>) -> Result<Response, ApiError> {
    let missing = || {
        let text =
            "no host has an image of this name that you may use, and `pull_policy` forbids a pull";
        ApiError::new(StatusCode::NOT_FOUND, text)
    };
    let name = name.ok_or_else(missing)?;
    let local = api.engine.find(&format!("/images/{name}/json")).await;
    let local = local.map_err(|error| passthrough::to_api_error(&error))?;
    match local.as_ref().and_then(describe) {
        Some(body) => Ok(Json(body).into_response()),
        None => resolve_from_peers(api, name).await.ok_or_else(missing),
    }
}

/// Resolves a name with `request` at its registry, or else from the hosts' images.
async fn resolve(api: &Api, name: &str, request: Request) -> Response {
    let registry_lookup = Box::pin(ask_registry(api, name, request));
    let started = Instant::now();
    let local = api.engine.find(&format!("/images/{name}/json")).await.ok().flatten();
    let from_registry = match &local {
        Some(_) => {
            // The lookup passes through the engine, so a slow engine must not count against the registry.
            let limit = REGISTRY_TIMEOUT + started.elapsed() * 2;
            tokio::time::timeout(limit, registry_lookup).await.unwrap_or_else(|_| {
                let text =
                    format!("the registry of {name} did not respond within {}s", limit.as_secs());
                ApiError::new(StatusCode::GATEWAY_TIMEOUT, text).into_response()
            })
        }
        None => registry_lookup.await,
    };
    if from_registry.status().is_success() {
        return from_registry;
    }
    let may_be_outdated = from_registry.status() != StatusCode::NOT_FOUND && !name.contains('@');
    let is_doubtful = may_be_outdated && local.as_ref().is_none_or(has_unknown_origin);
    let substitute = match local {
        Some(image) if may_be_outdated && was_pulled(&image, name) => None,
        Some(image) => describe(&image).map(|body| Json(body).into_response()),
        None if may_be_outdated && api.backend.was_pulled_by_a_member(name).await => None,
        None => resolve_from_peers(api, name).await,
    };
    let response = substitute.unwrap_or(from_registry);
    if !response.status().is_success() {
        api.failed_lookups.add(name);
    } else if is_doubtful {
        api.doubtful_lookups.add(name);
    }
    response
}

fn descriptor(content: &str, os: &str, architecture: &str, variant: &str) -> Value {
    let mut platform = json!({ "architecture": architecture, "os": os });
    if !variant.is_empty() {
        platform["variant"] = json!(variant);
    }
    // The engine may not know the image's platform. Then any host may try to run it.
    let known = !os.is_empty() && !architecture.is_empty();
    json!({
        "Descriptor": { "mediaType": MEDIA_TYPE, "digest": content, "size": 0 },
        "Platforms": if known { vec![platform] } else { Vec::new() },
    })
}

/// Builds the response for an image in the local engine.
fn describe(found: &Value) -> Option<Value> {
    let text = |key: &str| found[key].as_str().unwrap_or_default();
    Some(descriptor(found["Id"].as_str()?, text("Os"), text("Architecture"), text("Variant")))
}

/// Returns a warning if a service's image is not pinned to a digest and the hosts have different images under its name.
pub(crate) async fn warning(api: &Api, name: &str) -> Option<String> {
    if name.contains('@') || !is_valid_name(name) {
        return None;
    }
    let found = api.engine.try_get_json(&format!("/images/{name}/json")).await?;
    let local = HostImage {
        host: "this host".to_owned(),
        content: found["Id"].as_str()?.parse().ok()?,
        built: found["Created"].as_str().unwrap_or_default().to_owned(),
    };
    let remote =
        tokio::time::timeout(OPTIONAL_TIMEOUT, api.backend.peer_images(name)).await.ok()?;
    let remote = remote.into_iter().map(|image| image.meaning);
    let all: Vec<HostImage> = std::iter::once(local).chain(remote).collect();
    resolve_digest(name, &all)
        .err()
        .map(|reason| format!("each host will run its own local image: {reason}"))
}

/// Resolves the name from the other members' images; `None` if no member has it.
async fn resolve_from_peers(api: &Api, name: &str) -> Option<Response> {
    let remote = api.backend.peer_images(name).await;
    let resolutions: Vec<HostImage> = remote.iter().map(|image| image.meaning.clone()).collect();
    match resolve_digest(name, &resolutions) {
        Ok(content) => {
            let (content, image) = (content?, remote.first()?);
            let body =
                descriptor(&content.to_string(), &image.os, &image.architecture, &image.variant);
            Some(Json(body).into_response())
        }
        Err(reason) => Some(ApiError::conflict(reason).into_response()),
    }
}
