//! Chooses the host that builds a stack's images, and connects an admin's Docker client to that host.
//!
//! The connection is a session to the other node's API. That node accepts only the requests that a build needs.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, Request};
use axum::http::Method;
use axum::response::Response;
use futures_util::future::join_all;
use membership::id::NodeId;
use membership::member::{EngineState, MemberState};
use shoal_core::images::builder::{BuildCandidate, choose_builder};
use shoal_core::query::volumes::VolumeCatalog;
use shoal_model::images::tags::local_tag;
use shoal_model::io::answers::{Availability, MemberInfo};
use shoal_model::rfc3339;
use tokio::time::timeout;

use super::image_copies::fetch_on;
use super::image_uploads::check_name;
use crate::docker_api::local_images::is_reference;
use crate::docker_api::passthrough;
use crate::error::ApiError;
use crate::requests::lookup;
use crate::state::{Api, read_typed};
use crate::v1::{BaseImageRequest, BuildHost, BuilderChoice, BuilderRequest};

/// A host that takes longer counts as having no cache. This exceeds the wait for slow hosts after the first has responded.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// `POST /shoal/v1/stacks/{name}/image-builder`. It changes nothing.
pub(crate) async fn choose(
    api: Api,
    Path(stack): Path<String>,
    body: Bytes,
) -> Result<Json<BuilderChoice>, ApiError> {
    api.claim(&stack)?;
    let request: BuilderRequest = read_typed(&body)?;
    let is_admin = api.caller.is_admin();
    if request.host.is_some() && !is_admin {
        return Err(ApiError::forbidden(
            "a build on a host needs the role admin: add `--build-on local` to build on this machine. Nothing was changed",
        ));
    }
    if request.is_local || !is_admin {
        for image in &request.images {
            check_name(&api, &stack, image)?;
        }
    }
    if !is_admin {
        return Ok(Json(BuilderChoice { host: None, tagged: Vec::new(), may_tag: false }));
    }
    let members = api.node.members().await;
    let builds = Box::pin(find_builds(&api, &members, &request.images)).await;
    let chosen = match &request.host {
        // The uploads and their tags go to this node.
        _ if request.is_local => None,
        Some(name) => Some(find_named(&members, name)?.id),
        None => {
            let volumes = api.node.volume_catalog().await;
            choose_builder(&list_candidates(&members, &volumes, &builds))
        }
    };
    let mut choice = BuilderChoice { host: None, tagged: Vec::new(), may_tag: true };
    for member in members {
        let host = BuildHost { id: member.id.to_string(), name: member.name, is_me: member.is_me };
        if chosen.map_or(member.is_me, |chosen| chosen == member.id) {
            choice.host = Some(host);
        } else if builds.contains_key(&member.id) {
            choice.tagged.push(host);
        }
    }
    if choice.host.is_none() {
        return Err(ApiError::unavailable("this node is not a member of a cluster: use another"));
    }
    if request.is_local {
        choice.host = None;
    }
    Ok(Json(choice))
}

fn runs_docker(member: &MemberInfo) -> bool {
    member.profile.as_ref().is_some_and(|profile| profile.runtime == "docker")
}

fn find_named<'a>(members: &'a [MemberInfo], name: &str) -> Result<&'a MemberInfo, ApiError> {
    let reason = match lookup::member(members, name) {
        Err(error) => error.message,
        Ok(host) if !host.state.holds_claims() => "it is down".to_owned(),
        Ok(host) if host.pool.is_some() => "it is a restricted host".to_owned(),
        Ok(host) if !runs_docker(host) => "it has no Docker engine".to_owned(),
        Ok(host) => return Ok(host),
    };
    Err(ApiError::bad_request(format!(
        "cannot build on {}: {reason}. Name another host with --build-on, or `local` for this machine. Nothing was changed",
        name.escape_debug()
    )))
}

fn list_candidates(
    members: &[MemberInfo],
    volumes: &VolumeCatalog,
    builds: &BTreeMap<NodeId, i64>,
) -> Vec<BuildCandidate> {
    let mut writers = Vec::new();
    for (volume, writer) in &volumes.writers {
        if volumes.mounts.iter().any(|mount| mount.names(volume)) {
            writers.push(writer.id);
        }
    }
    let mut candidates = Vec::new();
    for member in members.iter().filter(|member| member.state.holds_claims()) {
        let Some(profile) = &member.profile else { continue };
        let has_engine = runs_docker(member)
            && member.health.as_ref().is_none_or(|health| health.engine == EngineState::Ok);
        candidates.push(BuildCandidate {
            id: member.id,
            is_me: member.is_me,
            is_available: has_engine
                && member.state == MemberState::Alive
                && member.availability == Availability::Active
                && member.pool.is_none(),
            architecture: profile.arch.clone(),
            memory_bytes: profile.capacity.memory_bytes,
            writes_volume: writers.contains(&member.id),
            last_build: builds.get(&member.id).copied(),
        });
    }
    candidates
}

/// Returns the hosts that have an image under one of these names, each with the time of its latest. A deploy leaves the names on
/// the host that has built them.
async fn find_builds(api: &Api, members: &[MemberInfo], names: &[String]) -> BTreeMap<NodeId, i64> {
    let mut lookups = Vec::new();
    for name in names {
        if is_reference(name) {
            lookups.push(find_tag(api, members, name));
        }
    }
    let mut latest: BTreeMap<NodeId, i64> = BTreeMap::new();
    for (host, built) in join_all(lookups).await.into_iter().flatten() {
        let built = rfc3339::parse(&built).unwrap_or_default();
        let known = latest.entry(host).or_insert(built);
        *known = built.max(*known);
    }
    latest
}

/// Returns each host that has an image of this name, with the image's time as the engine formats it.
async fn find_tag(api: &Api, members: &[MemberInfo], name: &str) -> Vec<(NodeId, String)> {
    let path = format!("/images/{name}/json");
    let (own, others) = tokio::join!(
        Box::pin(api.engine.try_get_json(&path)),
        timeout(LOOKUP_TIMEOUT, api.node.peer_images(name))
    );
    let mut found = Vec::new();
    if let (Some(image), Ok(me)) = (own, lookup::member(members, "self")) {
        found.push((me.id, image["Created"].as_str().unwrap_or_default().to_owned()));
    }
    for image in others.unwrap_or_default() {
        if let Ok(host) = lookup::member(members, &image.meaning.host) {
            found.push((host.id, image.meaning.built));
        }
    }
    found
}

/// `POST /shoal/v1/members/{id}/base-images`: makes the member fetch a base image that only other hosts have. Responds with its
/// tag there, or with null if the member needs no copy. The name itself does not move, so it never hides a newer image.
pub(crate) async fn copy_base(
    api: Api,
    Path(member): Path<String>,
    body: Bytes,
) -> Result<Json<Option<String>>, ApiError> {
    let BaseImageRequest { name, prefers_builder, has_login } = read_typed(&body)?;
    let host = api.member(&member).await?;
    let Some(images) = api.node.images() else { return Ok(Json(None)) };
    // A digest is only found in a registry.
    if !is_reference(&name) || name.contains('@') {
        return Ok(Json(None));
    }
    let found = Box::pin(images.find_base(&name, &host.name, prefers_builder, has_login)).await;
    let Some(digest) = found.map_err(ApiError::unavailable)? else { return Ok(Json(None)) };
    let fetched = Box::pin(fetch_on(&api, &host, &format!("{name}@{digest}"))).await;
    fetched.map_err(ApiError::unavailable)?;
    Ok(Json(Some(local_tag(&name, digest))))
}

/// `POST /shoal/v1/members/{id}/builder`: turns the request's connection into one to another member's API.
pub(crate) async fn connect(
    api: Api,
    Path(member): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let host = api.member(&member).await?;
    let session = api.backend.open_session(host.id).await.map_err(|error| {
        ApiError::unavailable(format!("the node has no connection to {}: {error}", host.name))
    })?;
    Ok(passthrough::upgrade_to(request, session))
}

/// Whether Compose, BuildKit or `shoal deploy` sends this request for a build. `path` has no version prefix.
pub(crate) fn is_build_request(method: &Method, path: &str) -> bool {
    let is_about_image = |operation: &str| {
        let name = path.strip_prefix("/images/").and_then(|rest| rest.strip_suffix(operation));
        name.is_some_and(is_reference)
    };
    match method.as_str() {
        "HEAD" => path == "/_ping",
        "GET" => matches!(path, "/_ping" | "/version" | "/info") || is_about_image("/json"),
        // A builder of buildx in a container loads its result.
        "POST" => {
            matches!(path, "/build" | "/build/cancel" | "/session" | "/grpc" | "/images/load")
                || is_about_image("/tag")
        }
        "DELETE" => is_about_image(""),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_nodes_reach_only_the_parts_of_the_engine_that_build_and_tag() {
        for (method, path, is_accepted) in [
            (Method::HEAD, "/_ping", true),
            (Method::POST, "/grpc", true),
            (Method::GET, "/images/shoal.invalid/build:1f-0/json", true),
            (Method::POST, "/images/sha256:1d/tag", true),
            (Method::DELETE, "/images/shop/web:latest", true),
            (Method::GET, "/images/json", false),
            (Method::POST, "/images/prune", false),
            (Method::POST, "/containers/create", false),
            (Method::DELETE, "/images/../volumes/data", false),
            (Method::GET, "/images/%2E%2E/containers/a/json", false),
            (Method::GET, "/shoal/v1/token", false),
        ] {
            assert_eq!(is_build_request(&method, path), is_accepted, "{method} {path}");
        }
    }
}
