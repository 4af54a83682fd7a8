//! Watches. A watch computes its list again after the core's state has changed, and sends the differences.
//!
//! The version of a list names a summary of its objects, which this process keeps for a while. A watch from any other version
//! gets a 410, after which clients list again.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde_json::{Value, json};
use shoal_kubernetes::Failure;
use shoal_kubernetes::json::{Json, hash};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::{Call, read};
use crate::recent_lists::Identity;

/// A watch rests this many times as long as it worked, so that it takes a bounded part of a core.
const REST_FACTOR: u32 = 9;
const MIN_REST: Duration = Duration::from_millis(50);
/// Some conditions change with the time alone.
const TICK: Duration = Duration::from_secs(2);
const MAX_DURATION: Duration = Duration::from_secs(3600);

fn identity(object: &Value) -> Identity {
    [object.namespace(), object.name(), object["metadata"]["uid"].text()].map(str::to_owned)
}

/// A summary serves only the same user and the same question.
fn query(call: &Call) -> String {
    let selectors = [call.param("labelSelector"), call.param("fieldSelector")];
    format!("{:?}", (call.api.caller.name(), call.head.uri.path(), selectors))
}

/// Returns the version of a list, from which a watch can start.
pub(super) fn remember<'a>(call: &Call, objects: impl IntoIterator<Item = &'a Value>) -> String {
    call.api.recent_lists.add(
        query(call),
        objects.into_iter().map(|object| (identity(object), hash(object))).collect(),
    )
}

/// The objects that the client knows, each with its hash.
type Known = BTreeMap<Identity, (u128, Value)>;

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
    let listed = match call.param("resourceVersion") {
        "" | "0" => Some(Vec::new()),
        version => call.api.recent_lists.find(&query(&call), version),
    };
    let stub = |(identity, hash): (Identity, u128)| {
        let [namespace, name, uid] = &identity;
        let metadata =
            json!({ "namespace": namespace, "name": name, "uid": uid, "resourceVersion": "1" });
        (
            identity,
            (
                hash,
                json!({ "apiVersion": resource.api_version(), "kind": resource.kind, "metadata": metadata }),
            ),
        )
    };
    let known = listed.map(|listed| Known::from_iter(listed.into_iter().map(stub)));
    // An invalid selector is an error of the request.
    let first = read::select(&call).await?;
    let (sender, mut lines) = mpsc::channel(1);
    tokio::spawn(async move {
        let expired = Failure::new(
            410,
            format!("too old resource version: {}", call.param("resourceVersion")),
        );
        let run = async { follow(&call, known.ok_or(expired)?, first, &sender).await };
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
    mut known: Known,
    mut objects: Vec<Value>,
    sender: &mpsc::Sender<String>,
) -> Result<String, Failure> {
    let seconds = call.param("timeoutSeconds").parse().ok().filter(|seconds| *seconds > 0);
    let deadline =
        Instant::now() + seconds.map_or(MAX_DURATION, Duration::from_secs).min(MAX_DURATION);
    let mut changes = call.api.node.changes();
    let mut started = Instant::now();
    loop {
        let events = update(&mut known, objects);
        let rest = MIN_REST.max(started.elapsed() * REST_FACTOR);
        super::audit::record_reads(call, events.iter().map(|(_, object)| object));
        for (kind, object) in events {
            let _ = sender.send(event(kind, &read::present(call, object))).await;
        }
        if Instant::now() >= deadline {
            break;
        }
        let _ = timeout(rest.max(TICK), changes.next(rest)).await;
        started = Instant::now();
        objects = read::select(call).await?;
    }
    if !call.params.flag("allowWatchBookmarks") {
        return Ok(String::new());
    }
    let version = remember(call, known.values().map(|(_, object)| object));
    let api_version = call.target.resource.api_version();
    let kind = call.target.resource.kind;
    let bookmark = json!({ "apiVersion": api_version, "kind": kind, "metadata": { "resourceVersion": version } });
    Ok(event("BOOKMARK", &read::present(call, bookmark)))
}

/// Returns the events, deletions first, because a new object may have the name of a deleted one.
fn update(known: &mut Known, objects: Vec<Value>) -> Vec<(&'static str, Value)> {
    let mut before = std::mem::take(known);
    let mut events = Vec::new();
    for object in objects {
        let identity = identity(&object);
        let hash = hash(&object);
        match before.remove(&identity) {
            Some((old, _)) if old == hash => {}
            Some(_) => events.push(("MODIFIED", object.clone())),
            None => events.push(("ADDED", object.clone())),
        }
        known.insert(identity, (hash, object));
    }
    before.into_values().map(|(_, object)| ("DELETED", object)).chain(events).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_object_is_deleted_before_its_successor_is_added() {
        let object =
            |name, uid, phase| json!({ "metadata": { "name": name, "uid": uid }, "status": phase });
        let mut known = Known::new();
        update(
            &mut known,
            vec![
                object("a", "1", "Running"),
                object("b", "2", "Pending"),
                object("c", "3", "Running"),
            ],
        );
        let events = update(
            &mut known,
            vec![
                object("a", "0", "Pending"),
                object("b", "2", "Running"),
                object("c", "3", "Running"),
            ],
        );
        let events = Vec::from_iter(
            events
                .iter()
                .map(|(kind, object)| format!("{kind} {}", object["metadata"]["uid"].text())),
        );
        assert_eq!(events, ["DELETED 1", "ADDED 0", "MODIFIED 2"]);
    }
}
