//! Watches. A watch filters the changes that a shared [feed](crate::watch_feeds) computes. It compares two states itself only
//! when it begins, has fallen behind, or the changes are too large to share.
//!
//! A watch from a [version](super::versions) that this process does not have gets a 410, after which clients list again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde_json::{Value, json};
use shoal_kubernetes::ApiFailure;
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::view::{Event, Selection, State, Steps};
use shoal_system::task::spawn_task;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::{Call, access, audit, read, store, versions};
use crate::watch_feeds::{REST_FACTOR, Subscription, Update};

/// Between two comparisons of a watch's own.
const MAX_REST: Duration = Duration::from_secs(30);
/// A client that reads nothing for this long loses its watch, which holds on to old states.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_DURATION: Duration = Duration::from_secs(3600);

pub(super) async fn serve(call: Call) -> Result<Response, ApiFailure> {
    let resource = call.target.resource;
    if call.params.get("sendInitialEvents").is_some() {
        return Err(ApiFailure::invalid(
            resource,
            "",
            "sendInitialEvents",
            "Forbidden: list first, and then watch",
        ));
    }
    let selection = read::selection(&call)?;
    let known = match call.param("resourceVersion") {
        "" | "0" => Some(None),
        version => versions::recall(&call, &selection, version).map(Some),
    };
    let (sender, mut lines) = mpsc::channel(1);
    spawn_task(async move {
        let expired = ApiFailure::new(
            410,
            format!("too old resource version: {}", call.param("resourceVersion")),
        );
        let run = async { follow(&call, &selection, known.ok_or(expired)?, &sender).await };
        let last = tokio::select! {
            () = sender.closed() => return,
            result = run => result.unwrap_or_else(|failure| event("ERROR", &failure.status())),
        };
        let _ = sender.send(last).await;
    });
    let body = Body::from_stream(stream::poll_fn(move |context| {
        lines.poll_recv(context).map(|line| line.map(Ok::<_, Infallible>))
    }));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

fn event(kind: &str, object: &Value) -> String {
    format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n")
}

/// Sends events until the timeout, and returns the bookmark from which the client can go on.
async fn follow(
    call: &Call,
    selection: &Selection,
    mut known: Option<Arc<State>>,
    sender: &mpsc::Sender<String>,
) -> Result<String, ApiFailure> {
    let seconds = call.param("timeoutSeconds").parse().ok().filter(|seconds| *seconds > 0);
    let deadline =
        Instant::now() + seconds.map_or(MAX_DURATION, Duration::from_secs).min(MAX_DURATION);
    let mut feed = subscribe(call, selection);
    let mut update = feed.next().await?;
    let mut rests_until = Instant::now();
    let last = loop {
        let is_shared = known.as_ref().is_some_and(|known| update.changes_since(known).is_some());
        if !is_shared {
            sleep_until(rests_until.min(deadline)).await;
            while feed.is_behind() {
                update = feed.next().await?;
            }
        }
        let worked = send_events(call, selection, known.as_ref(), &update, sender).await?;
        if !is_shared {
            rests_until = Instant::now() + (worked * REST_FACTOR).min(MAX_REST);
        }
        let state = Arc::clone(&update.state);
        match timeout_at(deadline, feed.next()).await {
            Ok(next) if Instant::now() < deadline => (known, update) = (Some(state), next?),
            _ => break state,
        }
    };
    if !call.params.flag("allowWatchBookmarks") {
        return Ok(String::new());
    }
    let version = versions::remember(call, &last);
    let api_version = call.target.resource.api_version();
    let kind = call.target.resource.kind;
    let bookmark = json!({ "apiVersion": api_version, "kind": kind, "metadata": { "resourceVersion": version } });
    Ok(event("BOOKMARK", &read::present(call, bookmark)))
}

/// A resource has a feed for the cluster and one for each namespace. A single object is much cheaper to read, and so gets
/// its own, unless the client is a pod, which could open hundreds. Endpoints need all workloads in any case.
fn subscribe(Call { api, target, .. }: &Call, selection: &Selection) -> Subscription {
    let shares_feed = api.caller.pod().is_some() || target.resource.kind.starts_with("Endpoint");
    let name = if shares_feed { "" } else { selection.name() };
    let target = Target::new(target.resource, &target.namespace, name);
    let source = (api.clone(), target.clone());
    api.feeds.subscribe(&target, api.node.changes(), move || {
        let (api, target) = source.clone();
        async move { store::load(&api, &target).await }
    })
}

/// Returns the time that it took, without the waits for the client.
async fn send_events(
    call: &Call,
    selection: &Selection,
    known: Option<&Arc<State>>,
    update: &Update,
    sender: &mpsc::Sender<String>,
) -> Result<Duration, ApiFailure> {
    let (started, mut blocked) = (Instant::now(), Duration::ZERO);
    audit::record_reads(call, || {
        events(call, selection, known, update).flatten().map(|(_, object)| object)
    });
    for found in events(call, selection, known, update) {
        if let Some((kind, object)) = found {
            let (line, sending) = (event(kind, &read::present(call, object)), Instant::now());
            if timeout(SEND_TIMEOUT, sender.send(line)).await.is_err() {
                return Err(ApiFailure::new(410, "the client has stopped reading this watch"));
            }
            blocked += sending.elapsed();
        }
        tokio::task::coop::consume_budget().await;
    }
    Ok(started.elapsed().saturating_sub(blocked))
}

/// The events that the caller may read. A feed has the objects of all callers.
fn events<'a>(
    call: &'a Call,
    selection: &'a Selection,
    known: Option<&'a Arc<State>>,
    update: &'a Update,
) -> Steps<'a, Option<Event>> {
    let all: Steps<'a, Option<Event>> = match known.and_then(|known| update.changes_since(known)) {
        Some(shared) => Box::new(shared.iter().flat_map(|change| selection.events(change))),
        None => {
            let is_visible = |namespace: &str| access::may_read(call, namespace);
            let own = selection.changes(known.map(Arc::as_ref), &update.state, &is_visible);
            Box::new(own.flat_map(|change| selection.events(&change.unwrap_or_default())))
        }
    };
    Box::new(all.map(|event| {
        let (kind, object) = event?;
        Some((kind, access::restrict(call, object)?))
    }))
}
