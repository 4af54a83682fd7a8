//! `/shoal/v1/timeline`: the cluster's recent events, the same on every node.
//!
//! Nodes observe events at slightly different times, and a node that restarts loses its timeline. All nodes therefore
//! serve the timeline of the live member that has been running longest.

use axum::Json;
use membership::member::MemberState;
use serde_json::{Value, json};
use shoal_model::access::role::Role;
use shoal_model::io::answers::MemberInfo;
use shoal_model::rfc3339;

use crate::backend::TaskQuery;
use crate::own::peers;
use crate::state::Api;
use crate::timeline::Event;

/// The route of a node's own timeline. Other nodes may request it.
pub(crate) const LOCAL_PATH: &str = "/shoal/v1/timeline/local";

/// Falls back to this node's timeline if the source does not respond or runs a version without timelines.
pub(crate) async fn of_cluster(api: Api) -> Json<Value> {
    let members = api.backend.members().await;
    if let Some(source) = source(&members).filter(|source| !source.is_me)
        && let Some(timeline) = peers::get::<Value>(&api, source.id, LOCAL_PATH).await
        && timeline["events"].is_array()
    {
        return Json(timeline);
    }
    of_this_node(api).await
}

/// The events are free text about all namespaces, so a viewer of one namespace gets none.
pub(super) async fn if_allowed(api: &Api) -> Value {
    if api.caller.permissions.has_everywhere(Role::Viewer) {
        return of_cluster(api.clone()).await.0;
    }
    json!({ "source": null, "since": rfc3339::from_wall(api.timeline.started), "events": [] })
}

pub(crate) async fn of_this_node(api: Api) -> Json<Value> {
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
    let live = members
        .iter()
        .filter(|member| matches!(member.state, MemberState::Alive | MemberState::Draining));
    let started = live.filter_map(|member| Some((member.profile.as_ref()?.started, member)));
    started.min_by_key(|(started, member)| (*started, member.id)).map(|(_, member)| member)
}
