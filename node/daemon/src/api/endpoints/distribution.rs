//! `GET /distribution/NAME/json`: which content an image's name stands for. The docker command line asks it before it
//! creates or updates a service, and writes the answer into the service.
//!
//! A registry that knows the name wins, as with Swarm. Where none does, it stands for what this host has under it; where
//! this host has nothing, for what the members have, if they agree. An image that was pulled is only a
//! copy, which may be outdated: it stands in only if its registry says that it has no such name.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use node::images::meaning::{Meaning, agreed};
use serde_json::{Value, json};

use crate::api::endpoints::passthrough;
use crate::api::error::ApiError;
use crate::api::state::{Api, Shared};
use crate::images::was_pulled;

/// How long a registry may take where the image is here as well: without a way to any, engines wait for name servers.
const REGISTRY_TIME: Duration = Duration::from_secs(5);
/// What an engine of the classic kind would say of its manifests. Nobody reads it.
const MEDIA_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";

pub(crate) async fn inspect(
    State(api): State<Api>,
    Path(path): Path<String>,
    request: Request,
) -> Response {
    let asking = passthrough::forward_or_refuse(State(Api::clone(&api)), request);
    let Some(name) = path.strip_suffix("/json").filter(|name| is_name(name)) else {
        return asking.await;
    };
    let here = api.engine.get_json(&format!("/images/{name}/json")).await.ok();
    let said = match &here {
        Some(_) => tokio::time::timeout(REGISTRY_TIME, asking).await.unwrap_or_else(|_| {
            let text = format!("the registry of {name} did not respond within {REGISTRY_TIME:?}");
            ApiError::new(StatusCode::GATEWAY_TIMEOUT, text).into_response()
        }),
        None => asking.await,
    };
    if said.status().is_success() {
        return said;
    }
    let may_be_outdated = said.status() != StatusCode::NOT_FOUND && !name.contains('@');
    let substitute = match here {
        Some(image) if may_be_outdated && was_pulled(&image, name) => None,
        Some(image) => describe(&image).map(|answer| Json(answer).into_response()),
        None if may_be_outdated && api.backend.was_pulled_by_a_member(name).await => None,
        None => there(&api, name).await,
    };
    let response = substitute.unwrap_or(said);
    if !response.status().is_success() {
        api.failed_lookups.add(name);
    }
    response
}

/// Whether it may be the name of an image: it becomes part of a path.
fn is_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
    !name.is_empty() && name.chars().all(plain)
}

fn answer(content: &str, os: &str, architecture: &str, variant: &str) -> Value {
    let mut platform = json!({ "architecture": architecture, "os": os });
    if !variant.is_empty() {
        platform["variant"] = json!(variant);
    }
    // An engine may not know what an image runs on. Then any host may try.
    let known = !os.is_empty() && !architecture.is_empty();
    json!({
        "Descriptor": { "mediaType": MEDIA_TYPE, "digest": content, "size": 0 },
        "Platforms": if known { vec![platform] } else { Vec::new() },
    })
}

/// The answer for an image of this host's engine.
fn describe(found: &Value) -> Option<Value> {
    let text = |key: &str| found[key].as_str().unwrap_or_default();
    Some(answer(found["Id"].as_str()?, text("Os"), text("Architecture"), text("Variant")))
}

/// What is to be said of a service whose image has no content in its name: each host runs what it has under the name, and
/// that may not be the same.
pub(crate) async fn warning(api: &Shared, name: &str) -> Option<String> {
    if name.contains('@') || !is_name(name) {
        return None;
    }
    let found = api.engine.get_json(&format!("/images/{name}/json")).await.ok()?;
    let here = Meaning {
        host: "this host".to_owned(),
        content: found["Id"].as_str()?.parse().ok()?,
        built: found["Created"].as_str().unwrap_or_default().to_owned(),
    };
    let there = api.backend.images_there(name).await.into_iter().map(|one| one.meaning);
    let all: Vec<Meaning> = std::iter::once(here).chain(there).collect();
    agreed(name, &all).err().map(|why| format!("each host runs what it has: {why}"))
}

/// What the members have under it; `None` where none has anything.
async fn there(api: &Shared, name: &str) -> Option<Response> {
    let there = api.backend.images_there(name).await;
    let meanings: Vec<Meaning> = there.iter().map(|one| one.meaning.clone()).collect();
    match agreed(name, &meanings) {
        Ok(content) => {
            let (content, one) = (content?, there.first()?);
            let answer = answer(&content.to_string(), &one.os, &one.architecture, &one.variant);
            Some(Json(answer).into_response())
        }
        Err(why) => Some(ApiError::new(StatusCode::CONFLICT, why).into_response()),
    }
}
