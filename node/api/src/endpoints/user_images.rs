//! The images that a deployer may run: those of the namespace, and those that a registry gives to the deployer's credentials.
//!
//! Hosts share their images, and start a task from any image that they have. Without this check a deployer could run, and
//! so read, another team's private image.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::response::Response;
use serde_json::Value;
use shoal_images::is_valid_name;
use shoal_model::access::allowance::AllowanceKind;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::spec::schema::SubmittedSpec;

use crate::endpoints::{distribution, passthrough};
use crate::error::ApiError;
use crate::state::{Api, read_body};

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(30);

/// An image reference without its tag and digest.
pub(super) fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default();
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name)
}

/// A request for the engine to look an image up in its registry, with only the caller's credentials.
pub(crate) fn lookup_request(image: &str, headers: &HeaderMap) -> Result<Request, ApiError> {
    if !is_valid_name(image) || image.split('/').any(|part| matches!(part, "" | "." | "..")) {
        return Err(ApiError::bad_request("invalid reference format"));
    }
    let head = Request::new(()).into_parts().0;
    let mut request = passthrough::rebuild(head, &format!("/distribution/{image}/json"), None)?;
    if let Some(credentials) = headers.get("x-registry-auth") {
        request.headers_mut().insert("x-registry-auth", credentials.clone());
    }
    Ok(request)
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

/// Accepts an image that `current` has, or had before its last update.
async fn check_image(
    api: &Api,
    spec: &SubmittedSpec,
    image: &str,
    current: Option<&ServiceInfo>,
    headers: &HeaderMap,
) -> Result<(), ApiError> {
    let is_known = current.is_some_and(|service| {
        let mut specs = service.previous_spec.iter().chain([&service.spec]);
        specs.any(|spec| spec.fields().task_template.images().any(|known| known == image))
    });
    if api.caller.is_admin() || is_known {
        return Ok(());
    }
    let owner = api.caller.permissions.namespaces().owner(&spec.name);
    let namespace = owner.ok_or_else(|| api.caller.lacks("admin", "this service"))?;
    let is_own = namespace.owns_image(repository(image));
    // A plain process has no image, and can read all of its host.
    if !api.engine.exists() && namespace.allows(AllowanceKind::Process, "") {
        return Ok(());
    }
    // A host finds an image by its digest under any name, so the name must resolve to it.
    let is_allowed = match image.split_once('@') {
        None if is_own => true,
        Some((tagged, digest)) if is_own && resolves_to(api, tagged, digest, headers).await? => {
            true
        }
        _ => ask_registry(api, image, headers)
            .await?
            .is_some_and(|response| response.status().is_success()),
    };
    if is_allowed {
        return Ok(());
    }
    let (namespace, repository) = (&namespace.name, repository(image));
    let text = format!(
        "namespace {namespace} refuses the image {image}: its registry did not confirm that you can pull it. For a private image, pass --with-registry-auth. An image that only the hosts have must be named {namespace}/NAME, or an admin must run `shoal namespace update {namespace} --allow image={repository}`. Nothing was changed"
    );
    Err(ApiError::forbidden(text))
}

async fn ask_registry(
    api: &Api,
    image: &str,
    headers: &HeaderMap,
) -> Result<Option<Response>, ApiError> {
    let lookup = passthrough::forward_or_refuse(api.clone(), lookup_request(image, headers)?);
    Ok(tokio::time::timeout(REGISTRY_TIMEOUT, lookup).await.ok())
}

async fn resolves_to(
    api: &Api,
    name: &str,
    digest: &str,
    headers: &HeaderMap,
) -> Result<bool, ApiError> {
    let request = lookup_request(name, headers)?;
    let local = api.engine.find(&format!("/images/{name}/json")).await;
    if local.ok().flatten().is_some_and(|image| image["Id"] == digest) {
        return Ok(true);
    }
    let resolved =
        tokio::time::timeout(REGISTRY_TIMEOUT, distribution::resolve(api, name, request)).await;
    let Ok(response) = resolved else { return Ok(false) };
    let body = serde_json::from_slice::<Value>(&read_body(response.into_body()).await?);
    Ok(body.is_ok_and(|body| body["Descriptor"]["digest"] == digest))
}
