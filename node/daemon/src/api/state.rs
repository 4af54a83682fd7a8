//! State and helpers shared by all endpoints.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use membership::id::ServiceId;
use node::io::answers::{MemberInfo, ServiceInfo};
use serde_json::Value;
use tokio::sync::OwnedSemaphorePermit;

use crate::api::backend::Backend;
use crate::api::engine::Engine;
use crate::api::engine_networks::NetworkIds;
use crate::api::error::ApiError;
use crate::api::event_log::EventLog;
use crate::api::failed_lookups::FailedLookups;
use crate::api::read::lookup;
use crate::api::timeline::Timeline;

/// Maximum request body for shoal's own endpoints, in bytes. A spec is a few KB. Proxied bodies (images, build
/// contexts) are streamed and have no limit.
pub(crate) const MAX_BODY_BYTES: usize = 4 * 1024 * 1024;
/// Timeout for receiving such a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Shared by all requests of one API socket.
pub(crate) struct ApiState {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) engine: Engine,
    pub(crate) events: EventLog,
    pub(crate) timeline: Timeline,
    pub(crate) network_ids: NetworkIds,
    pub(crate) failed_lookups: FailedLookups,
    /// Names that resolved to a possibly outdated image of a host, because the registry failed.
    pub(crate) doubtful_lookups: FailedLookups,
}

pub(crate) type Api = Arc<ApiState>;

impl ApiState {
    pub(crate) async fn service(&self, reference: &str) -> Result<ServiceInfo, ApiError> {
        if let Some(service) = self.backend.find_service(reference).await {
            return Ok(service);
        }
        let services = self.backend.services().await;
        lookup::find(&services, reference).cloned()
    }

    pub(crate) async fn member(&self, reference: &str) -> Result<MemberInfo, ApiError> {
        lookup::member(&self.backend.members().await, reference).cloned()
    }

    /// The ids of all services that a filter's values name; an unknown one is a 404.
    pub(crate) async fn services_named<'a>(
        &self,
        references: impl Iterator<Item = &'a str>,
    ) -> Result<Vec<ServiceId>, ApiError> {
        let mut ids = Vec::new();
        for reference in references {
            ids.push(self.service(reference).await?.id);
        }
        Ok(ids)
    }
}

/// Middleware that reads the complete request body, within the limits, before the handler runs. If a handler responded
/// without reading the body, the server would close the connection while the client is still sending, and the client
/// would report a broken pipe instead of the response.
pub(crate) async fn buffer_body(request: Request, next: Next) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    Ok(next.run(Request::from_parts(head, Body::from(read_body(body).await?))).await)
}

/// Reads a request body within the size and time limits.
pub(crate) async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let too_large = || {
        let text = format!("the request body is larger than {MAX_BODY_BYTES} bytes");
        ApiError::new(axum::http::StatusCode::PAYLOAD_TOO_LARGE, text)
    };
    // A client that is only slightly over the limit can finish sending and then read the response.
    if hyper::body::Body::size_hint(&body).lower() > 2 * MAX_BODY_BYTES as u64 {
        return Err(too_large());
    }
    let collected =
        tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, MAX_BODY_BYTES).collect())
            .await
            .map_err(|_| ApiError::bad_request("the request body did not arrive within 30 s"))?
            .map_err(|error| {
                if error.is::<LengthLimitError>() {
                    too_large()
                } else {
                    ApiError::bad_request("the request body was truncated")
                }
            })?;
    Ok(collected.to_bytes())
}

/// Parses a JSON body regardless of its `Content-Type`, which curl users often omit.
pub(crate) fn read_json(bytes: &Bytes) -> Result<Value, ApiError> {
    if bytes.is_empty() {
        return Err(ApiError::bad_request("got EOF while reading request body"));
    }
    serde_json::from_slice(bytes).map_err(|error| {
        ApiError::bad_request(format!("cannot read the request body as JSON: {error}"))
    })
}

/// Held while a connection counts against the connection limit.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionPermit(
    #[allow(dead_code, reason = "held, not read")] pub(crate) Arc<OwnedSemaphorePermit>,
);
