//! Requests to the API of other members.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use futures_util::{StreamExt, stream};
use membership::id::NodeId;
use serde::de::DeserializeOwned;
use shoal_engine::http::send_over;
use shoal_model::io::answers::MemberInfo;

use crate::state::{Api, MAX_BODY_BYTES, read_up_to};

const TIMEOUT: Duration = Duration::from_secs(3);
/// For a request that a member answers by asking its engine, which may be slow. It is shorter than a client's own timeout.
pub(super) const ENGINE_TIMEOUT: Duration = Duration::from_secs(50);
/// Each request needs a handshake.
pub(super) const MAX_CONCURRENT: usize = 32;

/// Returns `None` if the member does not respond in time.
pub(super) async fn get<T: DeserializeOwned>(api: &Api, node: NodeId, path: &str) -> Option<T> {
    get_within(api, node, path, TIMEOUT).await
}

pub(super) async fn get_within<T: DeserializeOwned>(
    api: &Api,
    node: NodeId,
    path: &str,
    limit: Duration,
) -> Option<T> {
    let exchange = async {
        let opening = api.backend.open_session(node);
        let session = tokio::time::timeout(TIMEOUT.max(limit / 5), opening).await.ok()?.ok()?;
        let request = Request::get(path).header("Host", "shoal").body(Body::empty()).ok()?;
        let response = send_over(session, request).await.ok()?;
        let body = response.status().is_success().then(|| Body::new(response.into_body()))?;
        serde_json::from_slice(&read_up_to(body, MAX_BODY_BYTES).await.ok()?).ok()
    };
    tokio::time::timeout(limit, exchange).await.ok()?
}

/// Asks all other members. Those that are down have no response.
pub(super) async fn get_from_all<T: DeserializeOwned + Send>(
    api: &Api,
    path: &str,
) -> Vec<(MemberInfo, Option<T>)> {
    get_from_all_within(api, path, TIMEOUT).await
}

pub(super) async fn get_from_all_within<T: DeserializeOwned + Send>(
    api: &Api,
    path: &str,
    limit: Duration,
) -> Vec<(MemberInfo, Option<T>)> {
    let mut members = api.backend.members().await;
    members.retain(|member| {
        !member.is_me
            && member.pool.is_none()
            && member.state != membership::member::MemberState::Left
    });
    let ask = |member: MemberInfo| async move {
        let is_up = member.state.holds_claims();
        let response = if is_up { get_within(api, member.id, path, limit).await } else { None };
        (member, response)
    };
    stream::iter(members).map(ask).buffered(MAX_CONCURRENT).collect().await
}
