//! A mock Docker engine that stores networks and has no containers, images or volumes.
//!
//! Only a node with the Docker runtime allocates address blocks, and hundreds of real engines do not fit on one machine.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::runtime::Runtime;

const API_VERSION: &str = "1.41";

/// The networks by name, as they were requested.
#[derive(Clone, Default)]
pub(crate) struct MockEngine(Arc<Mutex<BTreeMap<String, Value>>>);

impl MockEngine {
    /// Serves `socket` until `runtime` is dropped.
    pub(crate) fn serve(runtime: &Runtime, socket: &Path) -> Result<Self> {
        let _entered = runtime.enter();
        let engine = Self::default();
        let router = Router::new().fallback(respond).with_state(engine.clone());
        runtime.spawn(axum::serve(UnixListener::bind(socket)?, router).into_future());
        Ok(engine)
    }

    /// Returns this host's address on a network.
    pub(crate) fn gateway(&self, network: &str) -> Option<String> {
        let networks = self.networks();
        networks.get(network)?["IPAM"]["Config"][0]["Gateway"].as_str().map(str::to_owned)
    }

    fn networks(&self) -> MutexGuard<'_, BTreeMap<String, Value>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn respond(engine: State<MockEngine>, method: Method, uri: Uri, body: Bytes) -> Response {
    let path = uri.path().trim_start_matches(&format!("/v{API_VERSION}"));
    let path: Vec<&str> = path.split('/').skip(1).collect();
    let mut networks = engine.networks();
    let found = match (method.as_str(), path.as_slice()) {
        ("GET", ["_ping"]) => return "OK".into_response(),
        ("GET", ["events"]) => {
            let events = futures_util::stream::pending::<Result<Bytes, Infallible>>();
            return Body::from_stream(events).into_response();
        }
        ("GET", ["version"]) => Some(json!({ "Version": "mock", "ApiVersion": API_VERSION })),
        ("GET", ["info"]) => Some(json!({
            "NCPU": 1,
            "MemTotal": 1 << 30,
            "Architecture": std::env::consts::ARCH,
            "ServerVersion": "mock",
            "DockerRootDir": "/nonexistent",
        })),
        ("GET", ["containers" | "images", "json"]) => Some(json!([])),
        ("GET", ["volumes"]) => Some(json!({ "Volumes": [] })),
        ("GET", ["networks"]) => {
            Some(networks.values().filter(|network| has_labels(network, &uri)).cloned().collect())
        }
        ("GET", ["networks", name]) => networks.get(*name).cloned(),
        ("DELETE", ["networks", name]) => networks.remove(*name),
        ("POST", ["networks", "create"]) => {
            let network: Value = serde_json::from_slice(&body).unwrap_or_default();
            let name = network["Name"].as_str().unwrap_or_default().to_owned();
            networks.insert(name.clone(), network);
            Some(json!({ "Id": name, "Warning": "" }))
        }
        _ => None,
    };
    match found {
        Some(value) => Json(value).into_response(),
        None => (StatusCode::NOT_FOUND, Json(json!({ "message": "not found" }))).into_response(),
    }
}

/// Returns whether a network passes the request's label filters, each `KEY` or `KEY=VALUE`.
fn has_labels(network: &Value, uri: &Uri) -> bool {
    let query = Query::<BTreeMap<String, String>>::try_from_uri(uri).unwrap_or_default();
    let filters = query.get("filters").and_then(|text| serde_json::from_str(text).ok());
    let (filters, labels): (Value, _) = (filters.unwrap_or_default(), &network["Labels"]);
    let mut required = filters["label"].as_array().into_iter().flatten().filter_map(Value::as_str);
    required.all(|label| match label.split_once('=') {
        Some((key, value)) => labels[key] == value,
        None => labels.get(label).is_some(),
    })
}
