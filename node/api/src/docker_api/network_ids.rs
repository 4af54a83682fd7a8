//! Gives each cluster network the same id in every response.
//!
//! A cluster network is backed by a network in the local engine, which has its own id. The engine shows that id in
//! containers and events, and clients look it up under `/networks` or compare it with that list. Responses therefore
//! carry the cluster's id instead, and requests may use either.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Uri, header};
use axum::response::Response;
use http_body_util::BodyExt;
use serde_json::Value;
use shoal_core::query::networks::NetworkInfo;

use crate::docker_api::passthrough::{self, OriginalRequestUri};
use crate::engine::EngineError;
use crate::engine_networks::list_local;
use crate::error::ApiError;
use crate::requests::lookup::{self, Named};
use crate::state::Api;

/// The prefix of a network id in the engine's container JSON, and the id's length.
const FIELD: &str = "\"NetworkID\":\"";
const ID_BYTES: usize = 64;

/// Resolves a reference to a cluster network, if it is one. Exact names and ids, of the cluster and then of the engine,
/// take precedence over id prefixes.
pub(crate) async fn find(api: &Api, reference: &str) -> Result<Option<NetworkInfo>, ApiError> {
    let networks = api.backend.networks().await;
    if let Some(view) = lookup::find_exact(NetworkInfo::KIND, &networks, reference)? {
        return Ok(Some(view.clone()));
    }
    if reference.is_empty() {
        return Ok(None);
    }
    let by_prefix = networks.iter().map(Named::id_text).filter(|id| id.starts_with(reference));
    let mut candidates: BTreeSet<String> = by_prefix.collect();
    // Most names cannot be an id prefix, so the engine need not be queried.
    if candidates.is_empty() && !reference.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(None);
    }
    let local_networks = match list_local(&api.engine).await {
        Ok(local_networks) => local_networks,
        Err(EngineError::None) => Vec::new(),
        Err(_) if candidates.is_empty() => return Ok(None),
        // A network local to this host may have exactly that name.
        Err(error) => return Err(ApiError::unavailable(error.to_string())),
    };
    let of_cluster = |id: &str| networks.iter().find(|view| view.id_text() == id).cloned();
    if let Some(exact) =
        local_networks.iter().find(|network| network.id == reference || network.name == reference)
    {
        return Ok(exact.cluster_id.as_deref().and_then(of_cluster));
    }
    let local_by_prefix =
        local_networks.into_iter().filter(|network| network.id.starts_with(reference));
    candidates.extend(local_by_prefix.map(|network| network.cluster_id.unwrap_or(network.id)));
    match candidates.len() {
        0 | 1 => Ok(candidates.first().and_then(|id| of_cluster(id))),
        several => Err(lookup::ambiguous(NetworkInfo::KIND, reference, several)),
    }
}

/// `GET /containers/json` and `GET /containers/{id}/json`: the engine's response, with cluster network ids substituted.
pub(crate) async fn containers(api: Api, mut request: Request) -> Result<Response, ApiError> {
    if let Some(OriginalRequestUri(uri)) = request.extensions_mut().remove::<OriginalRequestUri>() {
        let uri = name_networks(&api, &uri).await?.unwrap_or(uri);
        request.extensions_mut().insert(OriginalRequestUri(uri));
    }
    let response = passthrough::forward_or_refuse(api.clone(), request).await;
    if !response.status().is_success() {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let bytes = body.collect().await.map_err(|error| {
        ApiError::unavailable(format!("the Docker engine's response was truncated: {error}"))
    })?;
    let bytes = bytes.to_bytes();
    let changed = match std::str::from_utf8(&bytes) {
        Ok(text) => with_cluster_ids(&api, text).await,
        Err(_) => None,
    };
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::TRANSFER_ENCODING);
    Ok(Response::from_parts(head, changed.map_or_else(|| Body::from(bytes), Body::from)))
}

/// Replaces the network ids in the engine's response and preserves all other bytes. `None` if nothing changes.
async fn with_cluster_ids(api: &Api, text: &str) -> Option<String> {
    let mut out = String::new();
    let mut copied = 0;
    for (at, _) in text.match_indices(FIELD) {
        let from = at + FIELD.len();
        let Some(engine_id) = text.get(from..from + ID_BYTES) else { continue };
        if let Some(cluster_id) = api.network_ids.cluster_id(&api.engine, engine_id).await {
            out.push_str(&text[copied..from]);
            out.push_str(&cluster_id);
            copied = from + ID_BYTES;
        }
    }
    (copied > 0).then(|| out + &text[copied..])
}

/// Replaces cluster network ids in the `network` filter with names, because the engine does not know those ids. `None`
/// if nothing changes.
pub(crate) async fn name_networks(api: &Api, uri: &Uri) -> Result<Option<Uri>, ApiError> {
    let query = uri.query().filter(|query| query.contains("network")).unwrap_or_default();
    let Ok(mut pairs) = serde_urlencoded::from_str::<Vec<(String, String)>>(query) else {
        return Ok(None);
    };
    let Some((_, text)) = pairs.iter_mut().find(|(key, _)| key == "filters") else {
        return Ok(None);
    };
    // Let the engine report the parse error.
    let Ok(mut filters) = serde_json::from_str::<Value>(text) else { return Ok(None) };
    // Keep the filter's shape: the engine rejects a mix of lists and maps.
    match filters.get_mut("network") {
        Some(Value::Array(list)) => {
            for reference in list.iter_mut() {
                if let Some(view) = find(api, reference.as_str().unwrap_or_default()).await? {
                    *reference = Value::from(view.name);
                }
            }
        }
        Some(Value::Object(map)) => {
            for (reference, value) in std::mem::take(map) {
                let name = find(api, &reference).await?.map_or(reference, |view| view.name);
                map.insert(name, value);
            }
        }
        _ => return Ok(None),
    }
    *text = filters.to_string();
    let query = serde_urlencoded::to_string(&pairs).unwrap_or_default();
    Ok(format!("{}?{query}", uri.path()).parse().ok())
}
