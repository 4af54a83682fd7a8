//! The health checks `/livez`, `/readyz` and `/healthz`. They describe this node's API, not the cluster.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use shoal_kubernetes::ApiFailure;

use crate::state::Api;

const CORE_TIMEOUT: Duration = Duration::from_secs(10);

/// A node is live while its core responds, and ready if it also serves objects.
pub(super) async fn serve(api: &Api, check: &str) -> Result<Response, ApiFailure> {
    let members = tokio::time::timeout(CORE_TIMEOUT, api.node.members()).await;
    let problem = match members {
        Err(_) => "does not respond to queries",
        Ok(members) if members.is_empty() => "is stopping",
        Ok(_) if check != "livez" && api.access().is_removed => "was removed from the cluster",
        Ok(_) if check != "livez" && api.node.pool().is_some() => "is a restricted host",
        Ok(_) => return Ok("ok".into_response()),
    };
    Err(ApiFailure::new(503, format!("this node {problem}: use another member")))
}
