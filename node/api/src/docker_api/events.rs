//! `GET /events`: streams the engine's and the cluster's events, one JSON object per line.
//!
//! The stream ends when the engine's stream does, usually because the engine restarts. The client then resynchronises,
//! as it would with a plain engine. If the engine is down when the stream starts, its events are included once it is
//! back.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;
use shoal_model::access::role::Role;
use shoal_model::rfc3339;
use shoal_system::task::spawn_task;
use tokio::sync::{broadcast, mpsc};
use tokio_util::sync::CancellationToken;

use crate::docker_api::network_ids::name_networks;
use crate::docker_api::passthrough::OriginalRequestUri;
use crate::docker_events::{self, Event};
use crate::error::ApiError;
use crate::requests::filters::{Filters, Params};
use crate::state::Api;

/// Lines buffered for a slow client before the producers block (and then lose the oldest events).
const QUEUE: usize = 64;
/// Maximum length of an engine event line. A longer line ends the engine's stream.
const MAX_LINE_BYTES: usize = 1024 * 1024;
/// Retry interval while the engine is unreachable.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A substring of every network event.
const NETWORK_EVENT_MARKER: &[u8] = b"\"Type\":\"network\"";

const FILTERS: &[&str] = &[
    "config",
    "container",
    "daemon",
    "event",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "type",
    "volume",
];
/// Filters on object types for which shoal emits no events.
const ENGINE_ONLY_FILTERS: &[&str] = &["container", "daemon", "image", "plugin", "volume"];

pub(crate) async fn stream(
    api: Api,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    let filters = params.filters(FILTERS)?;
    let time = |key: &str| match params.get(key).unwrap_or_default() {
        "" => Ok(None),
        text => rfc3339::parse(text)
            .map(Some)
            .ok_or_else(|| ApiError::bad_request(format!("invalid value for \"{key}\": {text}"))),
    };
    let (since, until) = (time("since")?, time("until")?);
    if let (Some(since), Some(until)) = (since, until)
        && since > until
    {
        let param = |key: &str| params.get(key).unwrap_or_default();
        return Err(ApiError::bad_request(format!(
            "`since` time ({}) cannot be after `until` time ({})",
            param("since"),
            param("until")
        )));
    }
    let (sender, mut receiver) = mpsc::channel::<Bytes>(QUEUE);
    let cancel = CancellationToken::new();
    let part = stream_cluster_events(api.clone(), filters.clone(), since, until, sender.clone());
    let (part, ended) = (cancel.clone().run_until_cancelled_owned(part), cancel.clone());
    spawn_task(async move {
        part.await;
        // With `until`, the engine's stream ends by itself and may still have past events to replay.
        if until.is_none() {
            ended.cancel();
        }
    });
    // The engine's events have the command lines of all containers.
    if api.engine.exists() && api.caller.is_admin() {
        let (head, _) = request.into_parts();
        let original_uri =
            head.extensions.get::<OriginalRequestUri>().map(|OriginalRequestUri(uri)| uri.clone());
        let original_uri = original_uri.unwrap_or_else(|| Uri::from_static("/events"));
        spawn_task(async move {
            let ended = stream_engine_events(&api, original_uri, &filters, &sender, &cancel).await;
            // With `until`, the cluster's stream ends by itself too.
            if ended && until.is_none() {
                cancel.cancel();
            }
        });
    }
    let lines = futures_util::stream::poll_fn(move |cx| {
        receiver.poll_recv(cx).map(|line| line.map(Ok::<_, Infallible>))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response())
}

async fn stream_cluster_events(
    api: Api,
    filters: Filters,
    since: Option<i64>,
    until: Option<i64>,
    out: mpsc::Sender<Bytes>,
) {
    let (recent, mut live) = api.events.replay_and_follow();
    let is_selected = |event: &Event| {
        let name = event.body["Actor"]["Attributes"]["name"].as_str().unwrap_or_default();
        (event.body["Type"] == "node" || api.caller.permissions.has_for(Role::Viewer, name))
            && until.is_none_or(|until| event.at <= until)
            && matches(&filters, &event.body)
    };
    for event in recent {
        if since.is_some_and(|since| event.at >= since)
            && is_selected(&event)
            && out.send(line(&event.body)).await.is_err()
        {
            return;
        }
    }
    let left = until.map(|until| {
        Duration::from_nanos(u64::try_from(until - docker_events::now_nanos()).unwrap_or_default())
    });
    let end = async {
        match left {
            Some(left) => tokio::time::sleep(left).await,
            None => std::future::pending().await,
        }
    };
    tokio::pin!(end);
    loop {
        tokio::select! {
            () = &mut end => return,
            () = out.closed() => return,
            event = live.recv() => match event {
                Ok(event) if is_selected(&event) => {
                    if out.send(line(&event.body)).await.is_err() {
                        return;
                    }
                }
                Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return,
            },
        }
    }
}

fn line(body: &Value) -> Bytes {
    Bytes::from(format!("{body}\n"))
}

fn matches(filters: &Filters, event: &Value) -> bool {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (kind, action) = (text(&event["Type"]), text(&event["Action"]));
    let (id, attributes) = (text(&event["Actor"]["ID"]), &event["Actor"]["Attributes"]);
    let name = text(&attributes["name"]);
    let is = |key: &str| {
        filters.any(key, |value| kind == key && (id.starts_with(value) || name == value))
    };
    filters.any("type", |value| value == kind)
        && filters.any("event", |value| value == action)
        && filters.any("scope", |value| value == "swarm")
        && ["service", "node", "secret", "config"].into_iter().all(is)
        && is_of_network(filters, event)
        && filters.labels("label", |name| attributes[name].as_str())
        && !ENGINE_ONLY_FILTERS.iter().any(|key| filters.has(key))
}

/// A network filter matches only the events of that network.
fn is_of_network(filters: &Filters, event: &Value) -> bool {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (id, name) = (text(&event["Actor"]["ID"]), &event["Actor"]["Attributes"]["name"]);
    filters.any("network", |value| {
        event["Type"] == "network" && (id.starts_with(value) || name == value)
    })
}

/// Forwards the engine's events in complete lines, so that the two sources never interleave within a line. Returns true
/// if the engine's stream was opened and has ended.
async fn stream_engine_events(
    api: &Api,
    original_uri: Uri,
    filters: &Filters,
    out: &mpsc::Sender<Bytes>,
    cancel: &CancellationToken,
) -> bool {
    let body = tokio::select! {
        () = out.closed() => return false,
        () = cancel.cancelled() => return false,
        body = open_engine_stream(api, original_uri) => body,
    };
    let Some(body) = body else { return false };
    // Load the id mapping now, so that the last event of a network that is removed later can still be translated.
    let _ = api.network_ids.refresh(&api.engine).await;
    tokio::select! {
        () = out.closed() => false,
        () = forward_lines(api, body, filters, out) => true,
    }
}

/// Opens the engine's event stream, retrying until it responds. `None` if it rejects the request.
async fn open_engine_stream(api: &Api, original_uri: Uri) -> Option<Incoming> {
    // The engine knows cluster networks only by name.
    let uri = name_networks(api, &original_uri).await.ok()?.unwrap_or(original_uri);
    let path = uri.path_and_query().map_or("/events", |path| path.as_str());
    loop {
        let request = axum::http::Request::builder()
            .method(Method::GET)
            .uri(path)
            .header(header::HOST, "docker")
            .body(Body::empty());
        match api.engine.send(request.ok()?).await {
            Ok(response) if response.status().is_success() => return Some(response.into_body()),
            Ok(response) => {
                tracing::debug!(status = %response.status(), "the engine rejected the events request");
                return None;
            }
            Err(error) => {
                tracing::debug!(%error, "engine unreachable; streaming cluster events only")
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn forward_lines(
    api: &Api,
    mut body: Incoming,
    filters: &Filters,
    out: &mpsc::Sender<Bytes>,
) {
    let mut rest = BytesMut::new();
    while let Some(Ok(frame)) = body.frame().await {
        let Some(data) = frame.data_ref() else { continue };
        rest.extend_from_slice(data);
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line = rest.split_to(end + 1).freeze();
            if let Some(line) = translate_event(api, line, filters).await
                && out.send(line).await.is_err()
            {
                return;
            }
        }
        if rest.len() > MAX_LINE_BYTES {
            return;
        }
    }
}

/// Rewrites an event of a backing network into an event of its cluster network. `None` if the filters exclude it.
async fn translate_event(api: &Api, line: Bytes, filters: &Filters) -> Option<Bytes> {
    if !line.windows(NETWORK_EVENT_MARKER.len()).any(|part| part == NETWORK_EVENT_MARKER) {
        return (!filters.has("network")).then_some(line);
    }
    let Ok(mut event) = serde_json::from_slice::<Value>(&line) else { return Some(line) };
    let engine_id = event["Actor"]["ID"].as_str().unwrap_or_default();
    let cluster_id = api.network_ids.cluster_id(&api.engine, engine_id).await;
    let Some(cluster_id) = cluster_id else {
        return is_of_network(filters, &event).then_some(line);
    };
    event["Actor"]["ID"] = Value::from(cluster_id);
    event["Actor"]["Attributes"]["type"] = Value::from("overlay");
    is_of_network(filters, &event).then(|| self::line(&event))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn filters_select_cluster_events() {
        let event = json!({
            "Type": "service", "Action": "update",
            "Actor": {"ID": "abc", "Attributes": {"name": "web", "replicas.new": "3"}},
        });
        let chosen = |text: &str| matches(&Filters::parse(text, FILTERS).unwrap(), &event);
        for yes in [
            "",
            r#"{"type":["service","node"]}"#,
            r#"{"service":["web"]}"#,
            r#"{"service":["ab"]}"#,
            r#"{"event":["update"],"scope":["swarm"]}"#,
            r#"{"label":["replicas.new=3"]}"#,
        ] {
            assert!(chosen(yes), "{yes}");
        }
        for no in [
            r#"{"type":["container"]}"#,
            r#"{"container":["abc"]}"#,
            r#"{"node":["web"]}"#,
            r#"{"service":["db"]}"#,
            r#"{"scope":["local"]}"#,
            r#"{"network":["web"]}"#,
        ] {
            assert!(!chosen(no), "{no}");
        }
    }
}
