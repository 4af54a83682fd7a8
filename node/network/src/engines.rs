//! Queries the engine for the bridges of its networks.
//!
//! This is only needed when a bridge is missing. If the engine has not created it yet or has removed it with its
//! network, shoal leaves it alone. Otherwise it was deleted externally, which the engine does not notice until it
//! restarts.

use std::collections::BTreeSet;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::StatusCode;
use serde_json::Value;
use shoal_engine::DockerClient;

use super::NetworkError;

/// The engine's option that names a network's bridge.
const BRIDGE_NAME: &str = "com.docker.network.bridge.name";
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of the network list, in bytes.
const MAX_LIST: usize = 16 << 20;

/// Returns the bridge names of the engine's networks that set one explicitly.
pub(super) async fn bridges(engine: &DockerClient) -> Result<BTreeSet<String>, NetworkError> {
    let failed =
        |reason: String| NetworkError::Engine { socket: engine.socket().to_owned(), reason };
    let call = async {
        let response = engine.get("/networks").await?;
        if response.status() != StatusCode::OK {
            return Err(format!("it responded with {}", response.status()));
        }
        let body = Limited::new(response.into_body(), MAX_LIST).collect().await;
        Ok(body.map_err(|error| error.to_string())?.to_bytes())
    };
    let bytes = tokio::time::timeout(TIMEOUT, call)
        .await
        .map_err(|_| failed(format!("no response within {} s", TIMEOUT.as_secs())))?
        .map_err(failed)?;
    let networks: Vec<Value> =
        serde_json::from_slice(&bytes).map_err(|error| failed(error.to_string()))?;
    let name =
        |network: &Value| network.get("Options")?.get(BRIDGE_NAME)?.as_str().map(str::to_owned);
    Ok(networks.iter().filter_map(name).collect())
}
