//! The images that a deployer may run: those that the namespace names or has uploaded, and those that a registry gives to the
//! deployer's credentials.
//!
//! Hosts share their images, and start a task from any image that they have. Without this check a deployer could run, and
//! so read, another team's private image.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, Method};
use shoal_core::images::ImageDigest;
use shoal_model::access::allowance::AllowanceKind;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_wire::v1::Refusal;

use crate::docker_api::distribution;
use crate::docker_api::local_images::{is_reference, pull, registry_request, repository};
use crate::error::ApiError;
use crate::state::Api;

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(30);

/// A request for the engine to look an image up in its registry, with only the caller's credentials.
pub(crate) fn lookup_request(image: &str, headers: &HeaderMap) -> Result<Request, ApiError> {
    if !is_reference(image) {
        return Err(ApiError::bad_request("invalid reference format"));
    }
    registry_request(Method::GET, &format!("/distribution/{image}/json"), headers)
}

/// Checks the images of all containers of a new spec.
pub(crate) async fn check(
    api: &Api,
    spec: &SubmittedSpec,
    current: Option<&ServiceInfo>,
    headers: &HeaderMap,
) -> Result<(), ApiError> {
    for image in spec.task_template.images().collect::<BTreeSet<_>>() {
        check_image(api, spec, image, current, headers).await?;
    }
    Ok(())
}

/// Accepts an image that `current` has, or had before its last update, or that a kept release of its stack has.
pub(crate) async fn check_image(
    api: &Api,
    spec: &SubmittedSpec,
    image: &str,
    current: Option<&ServiceInfo>,
    headers: &HeaderMap,
) -> Result<(), ApiError> {
    let is_known = current.is_some_and(|service| images_of(service).any(|known| known == image));
    if api.caller.is_admin() || is_known {
        return Ok(());
    }
    if let Some(stack) = spec.stack() {
        // The caller may be denied that stack, since anyone can set the label.
        let releases = api.backend.releases(stack).await.unwrap_or_default();
        let mut kept = releases.iter().filter_map(|release| release.contents.as_ref());
        if kept.any(|contents| contents.images.contains(image)) {
            return Ok(());
        }
    }
    let owner = api.caller.permissions.namespaces().owner(&spec.name);
    let namespace = owner.ok_or_else(|| api.caller.lacks("admin", "this service"))?;
    if let (Some(images), Some(digest)) = (api.node.images(), ImageDigest::pinned(image))
        && images.was_uploaded_by(&namespace.name, digest).await
    {
        return Ok(());
    }
    let is_own = namespace.owns_image(repository(image));
    // A plain process has no image, and can read all of its host.
    if !api.engine.exists() && namespace.allows(AllowanceKind::Process, "") {
        return Ok(());
    }
    let is_allowed = match image.split_once('@') {
        None => is_own || is_in_registry(api, image, headers).await?,
        Some((tagged, digest)) => {
            is_own && ids_on_hosts(api, tagged).await.iter().any(|id| id == digest)
                || is_in_registry(api, image, headers).await?
                    && verify_digest(api, spec, image, headers).await?
        }
    };
    if is_allowed {
        return Ok(());
    }
    let (namespace, repository) = (&namespace.name, repository(image));
    let text = format!(
        "namespace {namespace} refuses the image {image}: its registry did not confirm that you can pull it. For a private image, pass --with-registry-auth. An image that only the hosts have must be named {namespace}/NAME, or an admin must run `shoal namespace update {namespace} --allow image={repository}`. Nothing was changed"
    );
    Err(refuse(text))
}

fn refuse(message: String) -> ApiError {
    ApiError::forbidden(message).with_code(Refusal::ImageForbidden)
}

/// The images of a service's current and previous spec.
fn images_of(service: &ServiceInfo) -> impl Iterator<Item = &str> {
    let specs = service.previous_spec.iter().chain([&service.spec]);
    specs.flat_map(|spec| spec.fields().task_template.images())
}

async fn is_in_registry(api: &Api, image: &str, headers: &HeaderMap) -> Result<bool, ApiError> {
    let lookup = Box::pin(distribution::ask_registry(api, image, lookup_request(image, headers)?));
    Ok(tokio::time::timeout(REGISTRY_TIMEOUT, lookup)
        .await
        .is_ok_and(|response| response.status().is_success()))
}

/// The ids of the images that the hosts' engines have under exactly this name.
async fn ids_on_hosts(api: &Api, name: &str) -> Vec<String> {
    if !is_reference(name) {
        return Vec::new();
    }
    let path = format!("/images/{name}/json");
    let (local, remote) = tokio::join!(api.engine.find(&path), api.node.peer_images(name));
    let local = local.ok().flatten().and_then(|image| Some(image["Id"].as_str()?.to_owned()));
    remote.iter().map(|image| image.meaning.content.to_string()).chain(local).collect()
}

/// Hosts find a pinned image by its digest under any name, and an engine's lookup believes a registry that claims a digest.
/// The image is therefore pulled, which checks its content, unless the cluster has the digest from this repository. It is not
/// enough that no host reports the image: a host may fail to respond, or get the image later.
async fn verify_digest(
    api: &Api,
    spec: &SubmittedSpec,
    image: &str,
    headers: &HeaderMap,
) -> Result<bool, ApiError> {
    let Some(digest) = ImageDigest::pinned(image) else { return Ok(false) };
    let name = repository(image);
    let services = api.node.services().await;
    let is_in_use = services
        .iter()
        .flat_map(images_of)
        .any(|other| ImageDigest::pinned(other) == Some(digest) && repository(other) == name);
    if is_in_use || !ids_on_hosts(api, &format!("{name}@{digest}")).await.is_empty() {
        return Ok(true);
    }
    match Box::pin(pull(api, image, spec, headers)).await {
        Ok(_) => Ok(true),
        Err(reason) => Err(refuse(format!(
            "the namespace refuses the image {image}, because the pull that verifies its digest has failed: {reason}. Nothing was changed"
        ))),
    }
}
