//! `/shoal/v1/timeline`: the cluster's recent events, the same on every node.
//!
//! Nodes observe events at slightly different times, and a node that restarts loses its timeline. All nodes therefore
//! serve the timeline of the live member that has been running longest.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use membership::id::NodeId;
use membership::member::MemberState;
use node::io::answers::MemberInfo;
use serde_json::{Value, json};

use crate::api::backend::TaskQuery;
use crate::api::state::{Api, read_body};
use crate::api::timeline::Event;
use crate::docker_client::http::send_over;
use crate::rfc3339;

/// The route of a node's own timeline. Other nodes may request it.
pub(crate) const LOCAL_PATH: &str = "/shoal/v1/timeline/local";
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Falls back to this node's timeline if the source does not respond or runs a version without timelines.
pub(crate) async fn of_cluster(State(api): State<Api>) -> Json<Value> {
    let members = api.backend.members().await;
    if let Some(source) = source(&members).filter(|source| !source.is_me)
        && let Ok(Some(timeline)) = tokio::time::timeout(PEER_TIMEOUT, fetch(&api, source.id)).await
    {
        return Json(timeline);
    }
    of_this_node(State(api)).await
}

pub(crate) async fn of_this_node(State(api): State<Api>) -> Json<Value> {
    let (tasks, members) = tokio::join!(api.backend.tasks(TaskQuery::All), api.backend.members());
    let event = |event: &Event| {
        let time = rfc3339::from_wall(event.at);
        json!({ "time": time, "level": event.level, "subject": event.subject, "text": event.text() })
    };
    Json(json!({
        "source": members.iter().find(|member| member.is_me).map(|member| &member.name),
        "since": rfc3339::from_wall(api.timeline.started),
        "events": api.timeline.events(&tasks, &members).iter().map(event).collect::<Vec<_>>(),
    }))
}

fn source(members: &[MemberInfo]) -> Option<&MemberInfo> {
    let live =
        members.iter().filter(|it| matches!(it.state, MemberState::Alive | MemberState::Draining));
    let started = live.filter_map(|member| Some((member.profile.as_ref()?.started, member)));
    started.min_by_key(|(started, member)| (*started, member.id)).map(|(_, member)| member)
}

async fn fetch(api: &Api, node: NodeId) -> Option<Value> {
    let session = api.backend.open_session(node).await.ok()?;
    let request = Request::get(LOCAL_PATH).header("Host", "shoal").body(Body::empty()).ok()?;
    let response = send_over(session, request).await.ok()?;
    let body = response.status().is_success().then(|| Body::new(response.into_body()))?;
    let timeline: Value = serde_json::from_slice(&read_body(body).await.ok()?).ok()?;
    timeline["events"].is_array().then_some(timeline)
}
