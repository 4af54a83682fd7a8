//! One id for a network, wherever it is shown.
//!
//! What stands for a network of the cluster in the local engine has an id of the engine's own, and the engine shows that
//! one in its containers and events. Clients look it up under `/networks`, or compare it with what they found there. So
//! the cluster's id takes its place on the way out, and on the way in both are understood.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Uri, header};
use axum::response::Response;
use http_body_util::BodyExt;
use node::query::networks::NetworkInfo;
use serde_json::Value;

use crate::api::endpoints::passthrough::{self, AsWritten};
use crate::api::engine::EngineError;
use crate::api::engine_networks::local;
use crate::api::error::ApiError;
use crate::api::read::lookup::{self, Named};
use crate::api::state::Api;

/// How the engine writes a network's id in what it says of a container, and how long such an id is.
const FIELD: &str = "\"NetworkID\":\"";
const ID_BYTES: usize = 64;

/// The cluster's network that is meant, if it is one: whole names and ids first, of the cluster and of the engine, then
/// the beginnings of ids.
pub(crate) async fn find(api: &Api, wanted: &str) -> Result<Option<NetworkInfo>, ApiError> {
    let networks = api.backend.networks().await;
    if let Some(view) = lookup::whole(NetworkInfo::KIND, &networks, wanted)? {
        return Ok(Some(view.clone()));
    }
    if wanted.is_empty() {
        return Ok(None);
    }
    let begin = networks.iter().map(Named::id_text).filter(|id| id.starts_with(wanted));
    let mut meant: BTreeSet<String> = begin.collect();
    // Most names are no beginning of any id, and nobody has to be asked.
    if meant.is_empty() && !wanted.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(None);
    }
    let there = match local(&api.engine).await {
        Ok(there) => there,
        Err(EngineError::None) => Vec::new(),
        Err(_) if meant.is_empty() => return Ok(None),
        // A network of this host alone may have that very name.
        Err(error) => return Err(ApiError::unavailable(error.to_string())),
    };
    let of_cluster = |id: &str| networks.iter().find(|view| view.id_text() == id).cloned();
    if let Some(whole) = there.iter().find(|one| one.id == wanted || one.name == wanted) {
        return Ok(whole.stands_for.as_deref().and_then(of_cluster));
    }
    let begun = there.into_iter().filter(|one| one.id.starts_with(wanted));
    meant.extend(begun.map(|one| one.stands_for.unwrap_or(one.id)));
    match meant.len() {
        0 | 1 => Ok(meant.first().and_then(|id| of_cluster(id))),
        several => Err(lookup::ambiguous(NetworkInfo::KIND, wanted, several)),
    }
}

/// `GET /containers/json` and `GET /containers/{id}/json`: the engine's answer, with the cluster's ids of networks.
pub(crate) async fn containers(
    State(api): State<Api>,
    mut request: Request,
) -> Result<Response, ApiError> {
    if let Some(AsWritten(uri)) = request.extensions_mut().remove::<AsWritten>() {
        let uri = name_networks(&api, &uri).await?.unwrap_or(uri);
        request.extensions_mut().insert(AsWritten(uri));
    }
    let response = passthrough::forward_or_refuse(State(api.clone()), request).await;
    if !response.status().is_success() {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let bytes = body.collect().await.map_err(|error| {
        ApiError::unavailable(format!("the Docker engine's answer was cut off: {error}"))
    })?;
    let bytes = bytes.to_bytes();
    let changed = match std::str::from_utf8(&bytes) {
        Ok(text) => with_our_ids(&api, text).await,
        Err(_) => None,
    };
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::TRANSFER_ENCODING);
    Ok(Response::from_parts(head, changed.map_or_else(|| Body::from(bytes), Body::from)))
}

/// What the engine said, byte for byte but for the ids; `None` where there is nothing to change.
async fn with_our_ids(api: &Api, text: &str) -> Option<String> {
    let mut out = String::new();
    let mut copied = 0;
    for (at, _) in text.match_indices(FIELD) {
        let from = at + FIELD.len();
        let Some(theirs) = text.get(from..from + ID_BYTES) else { continue };
        if let Some(ours) = api.network_ids.ours(&api.engine, theirs).await {
            out.push_str(&text[copied..from]);
            out.push_str(&ours);
            copied = from + ID_BYTES;
        }
    }
    (copied > 0).then(|| out + &text[copied..])
}

/// The same request with names where its filter `network` has ids of the cluster's: the engine does not know those.
/// `None` where there is nothing to change.
pub(crate) async fn name_networks(api: &Api, uri: &Uri) -> Result<Option<Uri>, ApiError> {
    let query = uri.query().filter(|query| query.contains("network")).unwrap_or_default();
    let Ok(mut pairs) = serde_urlencoded::from_str::<Vec<(String, String)>>(query) else {
        return Ok(None);
    };
    let Some((_, text)) = pairs.iter_mut().find(|(key, _)| key == "filters") else {
        return Ok(None);
    };
    // The engine says best what is wrong with it.
    let Ok(mut filters) = serde_json::from_str::<Value>(text) else { return Ok(None) };
    // In the shape that it has, for the engine takes no mixture.
    match filters.get_mut("network") {
        Some(Value::Array(list)) => {
            for wanted in list.iter_mut() {
                if let Some(view) = find(api, wanted.as_str().unwrap_or_default()).await? {
                    *wanted = Value::from(view.name);
                }
            }
        }
        Some(Value::Object(map)) => {
            for (wanted, value) in std::mem::take(map) {
                let name = find(api, &wanted).await?.map_or(wanted, |view| view.name);
                map.insert(name, value);
            }
        }
        _ => return Ok(None),
    }
    *text = filters.to_string();
    let query = serde_urlencoded::to_string(&pairs).unwrap_or_default();
    Ok(format!("{}?{query}", uri.path()).parse().ok())
}
