//! The routes with which a client uploads an image that it has built. The image belongs to the namespace of its stack.

use std::sync::Arc;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, Request};
use axum::http::StatusCode;
use shoal_core::images::ImageDigest;
use shoal_images::{Images, UploadError, UploadOwner, UploadProgress};
use shoal_model::access::limits::Limit;

use crate::docker_api::local_images::is_reference;
use crate::error::ApiError;
use crate::state::{Api, read_typed};
use crate::v1::{ImageOffer, ImageUpload};

/// `POST /shoal/v1/stacks/{name}/image-uploads`: stores an image, or lists its missing layers.
pub(crate) async fn offer(
    api: Api,
    Path(stack): Path<String>,
    body: Bytes,
) -> Result<Json<ImageUpload>, ApiError> {
    api.claim(&stack)?;
    let ImageOffer { name, config } = read_typed(&body)?;
    check_name(&api, &stack, &name)?;
    let (images, owner) = (images_of(&api)?, owner_of(&api, &stack));
    api.begin_change().await?;
    match images.receive_image(owner.clone(), name, config).await {
        Ok(UploadProgress::Missing(layers)) => {
            let missing = layers.iter().map(ImageDigest::to_string).collect();
            Ok(Json(ImageUpload { id: None, missing }))
        }
        Ok(UploadProgress::Complete(id)) => {
            Ok(Json(ImageUpload { id: Some(id.to_string()), missing: Vec::new() }))
        }
        Err(error) => Err(describe(&owner, error)),
    }
}

/// `POST /shoal/v1/stacks/{name}/image-layers/{digest}`: receives a layer in gzip format.
pub(crate) async fn add_layer(
    api: Api,
    Path((stack, digest)): Path<(String, String)>,
    request: Request,
) -> Result<StatusCode, ApiError> {
    api.claim(&stack)?;
    let diff_id =
        digest.parse::<ImageDigest>().map_err(|error| ApiError::bad_request(error.to_string()))?;
    let (images, owner) = (images_of(&api)?, owner_of(&api, &stack));
    api.begin_change().await?;
    let received = images.receive_layer(owner.clone(), diff_id, request.into_body()).await;
    received.map(|()| StatusCode::NO_CONTENT).map_err(|error| describe(&owner, error))
}

/// Refuses a deployer's image that is named after another namespace, such as `bank/web` or `bank-web`. An upload moves no tag, but
/// a spec with that name would pass for the other team's work.
pub(super) fn check_name(api: &Api, stack: &str, image: &str) -> Result<(), ApiError> {
    if !is_reference(image) {
        let text = format!("'{}' is not a valid name for an image", image.escape_debug());
        return Err(ApiError::bad_request(text));
    }
    let own = owner_of(api, stack).name;
    let first = image.split(['/', ':', '@']).next().unwrap_or_default();
    match api.caller.permissions.namespaces().owner(first) {
        Some(other) if other.name != own && !api.caller.is_admin() => {
            Err(ApiError::forbidden(format!(
                "the name of the image {image} belongs to namespace {}: name it {own}/NAME. Nothing was changed",
                other.name
            )))
        }
        _ => Ok(()),
    }
}

fn owner_of(api: &Api, stack: &str) -> UploadOwner {
    match api.caller.permissions.namespaces().owner(stack) {
        Some(namespace) => {
            UploadOwner { name: namespace.name.clone(), max_bytes: Limit::ImageBytes.of(namespace) }
        }
        None => UploadOwner { name: String::new(), max_bytes: u64::MAX },
    }
}

fn images_of(api: &Api) -> Result<Arc<Images>, ApiError> {
    api.node.images().cloned().ok_or_else(|| {
        ApiError::unsupported("an upload to a node without Docker", "connect to another node")
    })
}

fn describe(owner: &UploadOwner, error: UploadError) -> ApiError {
    match error {
        UploadError::Invalid(reason) => ApiError::bad_request(reason),
        UploadError::OverLimit => ApiError::forbidden(format!(
            "namespace {name} would have more than its limit of {} on this host. An upload counts for at least an hour, and while a service or a kept release needs it. An admin can run `shoal namespace update {name} --allow max-image-bytes=SIZE`",
            Limit::ImageBytes.describe(owner.max_bytes),
            name = owner.name
        )),
        UploadError::Failed(reason) => {
            ApiError::unavailable(format!("the node's host cannot store it: {reason}"))
        }
    }
}
