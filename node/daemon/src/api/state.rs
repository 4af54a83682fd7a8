//! What the endpoints share, and the few things that each of them does.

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

/// The largest request body that shoal's own endpoints read, in bytes. A spec is a few KB; what is
/// passed through to the engine (images, build contexts) is streamed and has no limit.
pub(crate) const MAX_BODY_BYTES: usize = 4 * 1024 * 1024;
/// How long a client may take to send such a body.
const BODY_TIME: Duration = Duration::from_secs(30);

/// Shared by all requests of one API socket.
pub(crate) struct Shared {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) engine: Engine,
    pub(crate) events: EventLog,
    pub(crate) network_ids: NetworkIds,
    pub(crate) failed_lookups: FailedLookups,
}

pub(crate) type Api = Arc<Shared>;

impl Shared {
    pub(crate) async fn service(&self, wanted: &str) -> Result<ServiceInfo, ApiError> {
        let services = self.backend.services().await;
        lookup::find(&services, wanted).cloned()
    }

    /// `self` is this node, as the CLI lets people write it.
    pub(crate) async fn member(&self, wanted: &str) -> Result<MemberInfo, ApiError> {
        let members = self.backend.members().await;
        if wanted == "self"
            && let Some(me) = members.iter().find(|member| member.is_me)
        {
            return Ok(me.clone());
        }
        lookup::find(&members, wanted).cloned()
    }

    /// The ids of all services that a filter's values name; an unknown one is a 404.
    pub(crate) async fn services_named<'a>(
        &self,
        wanted: impl Iterator<Item = &'a str>,
    ) -> Result<Vec<ServiceId>, ApiError> {
        let services = self.backend.services().await;
        wanted.map(|name| lookup::find(&services, name).map(|service| service.id)).collect()
    }
}

/// Reads a request's whole body before its endpoint runs, within the limits. An endpoint that answers
/// without having read the body would make the server close the connection under a client that still
/// sends, and the client would report a broken pipe instead of the answer.
pub(crate) async fn body_first(request: Request, next: Next) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    Ok(next.run(Request::from_parts(head, Body::from(whole_body(body).await?))).await)
}

/// Reads a request's body within the limits of size and time.
pub(crate) async fn whole_body(body: Body) -> Result<Bytes, ApiError> {
    let too_large = || {
        let text = format!("the request body is larger than {MAX_BODY_BYTES} bytes");
        ApiError::new(axum::http::StatusCode::PAYLOAD_TOO_LARGE, text)
    };
    // A client that is only slightly over the limit can finish sending, and then reads the answer.
    if hyper::body::Body::size_hint(&body).lower() > 2 * MAX_BODY_BYTES as u64 {
        return Err(too_large());
    }
    let collected = tokio::time::timeout(BODY_TIME, Limited::new(body, MAX_BODY_BYTES).collect())
        .await
        .map_err(|_| ApiError::bad("the request body did not arrive within 30 s"))?
        .map_err(|error| {
            if error.is::<LengthLimitError>() {
                too_large()
            } else {
                ApiError::bad("the request body was cut off")
            }
        })?;
    Ok(collected.to_bytes())
}

/// Parses a JSON body, whatever its `Content-Type`: people use curl without one.
pub(crate) fn read_json(bytes: &Bytes) -> Result<Value, ApiError> {
    if bytes.is_empty() {
        return Err(ApiError::bad("got EOF while reading request body"));
    }
    serde_json::from_slice(bytes)
        .map_err(|error| ApiError::bad(format!("cannot read the request body as JSON: {error}")))
}

/// Held for as long as a connection counts against the most that are taken.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionPermit(
    #[allow(dead_code, reason = "held, not read")] pub(crate) Arc<OwnedSemaphorePermit>,
);
