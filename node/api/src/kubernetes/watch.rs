//! Watches. A watch reads the core's state again after it has changed, and sends the differences.
//!
//! The version of a list names the state that it showed, which this process keeps for a while. A watch from any other version
//! gets a 410, after which clients list again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde_json::{Value, json};
use shoal_kubernetes::Failure;
use shoal_kubernetes::view::{Selection, State};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::{Call, access, audit, read};

/// A watch rests this many times as long as it worked, so that it takes a bounded part of a core.
const REST_FACTOR: u32 = 9;
const MIN_REST: Duration = Duration::from_millis(50);
const MAX_REST: Duration = Duration::from_secs(30);
/// Some conditions change with the time alone.
const TICK: Duration = Duration::from_secs(2);
const MAX_DURATION: Duration = Duration::from_secs(3600);

pub(super) async fn serve(call: Call) -> Result<Response, Failure> {
    let resource = call.target.resource;
    if call.params.get("sendInitialEvents").is_some() {
        return Err(Failure::invalid(
            resource,
            "",
            "sendInitialEvents",
            "Forbidden: list first, and then watch",
        ));
    }
    let known = match call.param("resourceVersion") {
        "" | "0" => Some(None),
        version => read::recall(&call, version).map(Some),
    };
    let selection = read::selection(&call)?;
    let (sender, mut lines) = mpsc::channel(1);
    tokio::spawn(async move {
        let expired = Failure::new(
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
) -> Result<String, Failure> {
    let seconds = call.param("timeoutSeconds").parse().ok().filter(|seconds| *seconds > 0);
    let deadline =
        Instant::now() + seconds.map_or(MAX_DURATION, Duration::from_secs).min(MAX_DURATION);
    let mut changes = call.api.node.changes();
    let last = loop {
        let started = Instant::now();
        let mut blocked = Duration::ZERO;
        let state = read::load(call, selection).await?;
        audit::record_reads(call, || {
            let events = selection.changes(known.as_deref(), &state).flatten();
            events.filter_map(|(_, object)| access::restrict(call, object))
        });
        for change in selection.changes(known.as_deref(), &state) {
            if let Some((kind, object)) = change
                && let Some(object) = access::restrict(call, object)
            {
                let line = event(kind, &read::present(call, object));
                let sending = Instant::now();
                let _ = sender.send(line).await;
                blocked += sending.elapsed();
            }
            tokio::task::coop::consume_budget().await;
        }
        if Instant::now() >= deadline {
            break state;
        }
        known = Some(state);
        let rest =
            (started.elapsed().saturating_sub(blocked) * REST_FACTOR).clamp(MIN_REST, MAX_REST);
        let _ = timeout(rest.max(TICK), changes.next(rest)).await;
    };
    if !call.params.flag("allowWatchBookmarks") {
        return Ok(String::new());
    }
    let version = read::remember(call, &last);
    let api_version = call.target.resource.api_version();
    let kind = call.target.resource.kind;
    let bookmark = json!({ "apiVersion": api_version, "kind": kind, "metadata": { "resourceVersion": version } });
    Ok(event("BOOKMARK", &read::present(call, bookmark)))
}
