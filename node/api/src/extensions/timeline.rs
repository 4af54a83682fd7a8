//! `/shoal/v1/timeline`: the cluster's recent events, the same on every node.
//!
//! Nodes observe events at slightly different times, and a node that is down misses them. All nodes therefore
//! serve the timeline of the live member that has been running longest, unless its version keeps no event history.

use axum::Json;
use membership::member::MemberState;
use serde_json::{Value, json};
use shoal_model::io::answers::MemberInfo;
use shoal_model::io::event::Event;
use shoal_model::rfc3339;
use shoal_system::clock::wall_now;

use crate::backend::TaskQuery;
use crate::event_history::{EventQuery, MAX_RECENT, latest};
use crate::extensions::{events, peers};
use crate::incidents::task_summaries;
use crate::state::Api;

/// The route of a node's own timeline. Other nodes may request it.
pub(crate) const LOCAL_PATH: &str = "/shoal/v1/timeline/local";

/// Falls back to this node's timeline if the source does not respond.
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

/// The timeline as far as the caller may see it.
pub(super) async fn if_allowed(api: &Api) -> Value {
    if events::scope(api).is_some() {
        return of_this_node(api.clone()).await.0;
    }
    of_cluster(api.clone()).await.0
}

pub(crate) async fn of_this_node(api: Api) -> Json<Value> {
    let (tasks, members, recent) = tokio::join!(
        api.backend.tasks(TaskQuery::All),
        api.backend.members(),
        api.history.recent()
    );
    let since = recent.first().map_or_else(wall_now, |event| event.time);
    let query = EventQuery { scope: events::scope(&api), ..EventQuery::default() };
    let visible = recent.into_iter().filter_map(|event| query.select(event));
    let mut events: Vec<Event> =
        latest(visible.chain(task_summaries(&tasks, &members)), MAX_RECENT);
    events.reverse();
    Json(json!({
        "source": members.iter().find(|member| member.is_me).map(|member| &member.name),
        "since": rfc3339::from_wall(since),
        "events": events,
    }))
}

fn source(members: &[MemberInfo]) -> Option<&MemberInfo> {
    let live = members
        .iter()
        .filter(|member| matches!(member.state, MemberState::Alive | MemberState::Draining));
    let profiles = live.filter_map(|member| Some((member.profile.as_ref()?, member)));
    profiles
        .filter(|(_, member)| member.pool.is_none())
        .min_by_key(|(profile, member)| (profile.started, member.id))
        .map(|(_, member)| member)
}
