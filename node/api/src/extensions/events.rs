//! `/shoal/v1/events`: the merged event histories of all members.

use std::time::Duration;

use axum::Json;
use axum::extract::RawQuery;
use futures_util::{StreamExt, stream};
use membership::member::MemberState;
use shoal_model::access::role::Role;
use shoal_model::io::answers::MemberInfo;
use shoal_model::io::event::Event;
use shoal_model::rfc3339;
use shoal_model::spec::pool::POOL_LABEL;
use shoal_system::clock::wall_now;

use crate::error::ApiError;
use crate::event_history::{EventQuery, latest};
use crate::extensions::peers;
use crate::state::Api;
use crate::v1;

/// The route of a node's own files. Other nodes may request it.
pub(crate) const LOCAL_PATH: &str = "/shoal/v1/events/local";
/// A member may have to search all its files.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

fn parse(query: Option<String>) -> Result<EventQuery, ApiError> {
    serde_urlencoded::from_str(&query.unwrap_or_default())
        .map_err(|error| ApiError::bad_request(format!("cannot read the query: {error}")))
}

/// The caller's [`EventQuery::scope`].
pub(super) fn scope(api: &Api) -> Option<String> {
    let permissions = &api.caller.permissions;
    let names = permissions.namespaces_with(Role::Viewer).map(|namespace| namespace.name.as_str());
    (!permissions.has_everywhere(Role::Viewer)).then(|| Vec::from_iter(names).join(","))
}

pub(crate) async fn of_this_node(
    api: Api,
    RawQuery(query): RawQuery,
) -> Result<Json<Vec<Event>>, ApiError> {
    let read = api.history.read(parse(query)?).await;
    read.map(Json)
        .map_err(|error| ApiError::unavailable(format!("cannot read the event history: {error}")))
}

pub(crate) async fn of_cluster(
    api: Api,
    RawQuery(query): RawQuery,
) -> Result<Json<v1::Events>, ApiError> {
    let query = EventQuery { scope: scope(&api), ..parse(query)? };
    let mut page = v1::Events { now: rfc3339::from_wall(wall_now()), ..v1::Events::default() };
    let mut members = api.backend.members().await;
    members.retain(|member| member.is_me || member.state != MemberState::Left);
    let (api, query) = (&api, &query);
    let searches = stream::iter(members)
        .map(|member: MemberInfo| async move { (search(api, &member, query).await, member.name) });
    let mut responses = searches.buffered(peers::MAX_CONCURRENT);
    while let Some((events, name)) = responses.next().await {
        match events {
            Some(events) => {
                page.events = latest(page.events.into_iter().chain(events), query.page_size())
            }
            None => page.unresponsive.push(name),
        }
        page.truncated |= page.events.len() == query.page_size();
    }
    Ok(Json(page))
}

async fn search(api: &Api, member: &MemberInfo, query: &EventQuery) -> Option<Vec<Event>> {
    if member.is_me {
        let read =
            tokio::time::timeout(SEARCH_TIMEOUT, api.history.read(query.clone())).await.ok()?;
        return read
            .inspect_err(|error| tracing::warn!(%error, "cannot read the event history"))
            .ok();
    }
    if !member.state.holds_claims() {
        return None;
    }
    let Some(pool) = member.pool.as_deref() else { return ask(api, member, query).await };
    // A restricted host learns no names from the query, and is believed only about its tasks of the pool's services.
    let events = ask(
        api,
        member,
        &EventQuery { service: None, namespace: None, scope: None, ..query.clone() },
    )
    .await?;
    let mut services = api.backend.services().await;
    services.retain(|service| service.spec.fields().label(POOL_LABEL) == Some(pool));
    let access = api.access();
    let accept = |event: Event| {
        let service = services.iter().find(|service| service.name == event.subject)?;
        let source = format!("{} {}", member.id, event.id);
        query.select(Event {
            level: event.level,
            observer: member.name.clone(),
            service: Some(service.name.clone()),
            node: Some(member.name.clone()),
            namespace: access.namespaces.owner(&service.name).map(|owner| owner.name.clone()),
            task: Some(event.task?),
            ..Event::new(source, event.time.min(wall_now()), event.kind, &service.name, &event.text)
        })
    };
    Some(events.into_iter().filter(|event| event.kind.is_of_task()).filter_map(accept).collect())
}

async fn ask(api: &Api, member: &MemberInfo, query: &EventQuery) -> Option<Vec<Event>> {
    let path = format!("{LOCAL_PATH}?{}", serde_urlencoded::to_string(query).ok()?);
    peers::get_within(api, member.id, &path, SEARCH_TIMEOUT).await
}
