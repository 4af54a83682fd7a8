//! `/shoal/v1/stacks/{name}/image-copies`: makes a second host fetch an image that only one has, before any spec names it.

use axum::body::{Body, Bytes};
use axum::extract::{Path, Request};
use axum::http::{HeaderMap, StatusCode};
use membership::member::MemberState;
use shoal_compose::data::pinned_host;
use shoal_core::images::ImageDigest;
use shoal_core::images::architecture::can_run_any;
use shoal_engine::http::send_over;
use shoal_model::io::answers::MemberInfo;
use shoal_model::spec::schema::SubmittedSpec;

use super::stacks::find_in_stack;
use crate::docker_api::{platforms, user_images};
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::{Api, read_body, read_json, read_typed};
use crate::v1::ImageCopyRequest;

pub(crate) const LOCAL_PATH: &str = "/shoal/v1/local-images";
/// The number of hosts that are tried, one after another.
const MAX_ATTEMPTS: usize = 3;

/// Responds when the main image of a spec is on two hosts, or needs no copy: a registry has it, or no other host could use it.
pub(crate) async fn ensure(
    api: Api,
    Path(stack): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    api.claim(&stack)?;
    let ImageCopyRequest { spec, is_built } = read_typed(&body)?;
    let spec = SubmittedSpec::of(&spec);
    let (current, image) =
        (find_in_stack(&api, &stack, &spec.name).await?, &spec.container().image);
    let (Some(images), Some(digest)) = (api.node.images(), ImageDigest::pinned(image)) else {
        return Ok(StatusCode::NO_CONTENT);
    };
    let mut hosts = api.node.members().await;
    hosts.retain(can_fetch);
    if hosts.iter().all(|host| host.is_me) {
        return Ok(StatusCode::NO_CONTENT);
    }
    let Some(holder) = Box::pin(images.find_only_holder(digest, image, is_built)).await else {
        return Ok(StatusCode::NO_CONTENT);
    };
    user_images::check_image(&api, &spec, image, current.as_ref(), &headers).await?;
    let pin = pinned_host(&spec);
    hosts.retain(|host| host.id != holder && pin.as_ref().is_none_or(|pin| host.name == *pin));
    let architectures = platforms::architectures_of(&spec);
    hosts.retain(|host| {
        host.profile.as_ref().is_some_and(|profile| can_run_any(&profile.arch, &architectures))
    });
    // A host that runs the service has the image's base, and will need the image.
    let runners = match &current {
        Some(service) => {
            api.backend.progress(vec![service.id]).await?.pop().unwrap_or_default().hosts
        }
        None => Vec::new(),
    };
    hosts.sort_by_key(|host| !runners.contains(&host.name));
    let mut errors = Vec::new();
    for host in hosts.iter().take(MAX_ATTEMPTS) {
        match Box::pin(fetch_on(&api, host, image)).await {
            Ok(()) => return Ok(StatusCode::NO_CONTENT),
            Err(reason) => errors.push(format!("{} cannot fetch it: {reason}", host.name)),
        }
    }
    if errors.is_empty() {
        Ok(StatusCode::NO_CONTENT)
    } else {
        Err(ApiError::unavailable(errors.join("; ")))
    }
}

/// Members serve no images to a restricted host.
fn can_fetch(host: &MemberInfo) -> bool {
    host.state == MemberState::Alive
        && host.pool.is_none()
        && host.profile.as_ref().is_some_and(|profile| profile.runtime == "docker")
}

pub(super) async fn fetch_on(api: &Api, host: &MemberInfo, image: &str) -> Result<(), String> {
    if host.is_me {
        return fetch(api, image).await;
    }
    let query = serde_urlencoded::to_string([("image", image)]).unwrap_or_default();
    let request = Request::post(format!("{LOCAL_PATH}?{query}")).header("Host", "shoal");
    let request = request.body(Body::empty()).map_err(|error| error.to_string())?;
    // The transfer has its own limit for the time without progress, and the session ends if the host is lost.
    let session = api.backend.open_session(host.id).await.map_err(|error| error.to_string())?;
    let response = send_over(session, request).await.map_err(|error| error.to_string())?;
    match response.status() {
        StatusCode::NO_CONTENT => Ok(()),
        StatusCode::SERVICE_UNAVAILABLE => {
            let body =
                read_body(Body::new(response.into_body())).await.and_then(|body| read_json(&body));
            let body = body.map_err(|error| error.to_string())?;
            Err(body["message"].as_str().unwrap_or_default().to_owned())
        }
        status => Err(format!("it responded with {status}")),
    }
}

pub(crate) async fn fetch_here(api: Api, params: Params) -> Result<StatusCode, ApiError> {
    let fetched = Box::pin(fetch(&api, params.get("image").unwrap_or_default())).await;
    fetched.map(|()| StatusCode::NO_CONTENT).map_err(ApiError::unavailable)
}

async fn fetch(api: &Api, image: &str) -> Result<(), String> {
    let images = api.node.images().ok_or("it has no engine")?;
    images.fetch_from_members(image).await
}
