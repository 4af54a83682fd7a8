//! `GET /events`: the engine's events and the cluster's, one JSON object a line, as they happen.
//!
//! The stream ends when the engine's part of it does, mostly because the engine is started again: a client then looks at
//! everything anew, as it does with an engine alone. Of an engine that is away from the start on it hears once that is back.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, Uri, header};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;
use tokio::sync::{broadcast, mpsc};
use tokio_util::sync::CancellationToken;

use crate::api::endpoints::network_ids::name_networks;
use crate::api::endpoints::passthrough::AsWritten;
use crate::api::error::ApiError;
use crate::api::event_log::{self, Event};
use crate::api::read::filters::{Filters, Params};
use crate::api::show::rfc3339;
use crate::api::state::Api;

/// How many lines wait for a slow client before the readers wait too (and then lose the oldest).
const QUEUE: usize = 64;
/// The longest line of the engine's that is passed on; a longer one ends its part of the stream.
const MAX_LINE_BYTES: usize = 1024 * 1024;
/// Between two attempts to reach an engine that is away.
const RETRY_EVERY: Duration = Duration::from_secs(1);
/// What every event of a network has in it.
const OF_NETWORK: &[u8] = b"\"Type\":\"network\"";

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
/// Filters by an object of a kind that shoal has no events for.
const NOT_OURS: &[&str] = &["container", "daemon", "image", "plugin", "volume"];

pub(crate) async fn stream(
    State(api): State<Api>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    let filters = params.filters(FILTERS)?;
    let time = |key: &str| match params.get(key).unwrap_or_default() {
        "" => Ok(None),
        text => rfc3339::parse(text)
            .map(Some)
            .ok_or_else(|| ApiError::bad(format!("invalid value for \"{key}\": {text}"))),
    };
    let (since, until) = (time("since")?, time("until")?);
    if let (Some(since), Some(until)) = (since, until)
        && since > until
    {
        let said = |key: &str| params.get(key).unwrap_or_default();
        return Err(ApiError::bad(format!(
            "`since` time ({}) cannot be after `until` time ({})",
            said("since"),
            said("until")
        )));
    }
    let (sender, mut receiver) = mpsc::channel::<Bytes>(QUEUE);
    let over = CancellationToken::new();
    let part = ours(Arc::clone(&api), filters.clone(), since, until, sender.clone());
    let (part, ended) = (over.clone().run_until_cancelled_owned(part), over.clone());
    tokio::spawn(async move {
        part.await;
        // With an end of its own the engine's part comes to it by itself, and may still have much to tell of the past.
        if until.is_none() {
            ended.cancel();
        }
    });
    if api.engine.exists() {
        let (head, _) = request.into_parts();
        let written = head.extensions.get::<AsWritten>().map(|AsWritten(uri)| uri.clone());
        let written = written.unwrap_or_else(|| Uri::from_static("/events"));
        tokio::spawn(async move {
            let ended = engines(&api, written, &filters, &sender, &over).await;
            // With an end of its own the rest is on its way, too.
            if ended && until.is_none() {
                over.cancel();
            }
        });
    }
    let lines = futures_util::stream::poll_fn(move |cx| {
        receiver.poll_recv(cx).map(|line| line.map(Ok::<_, Infallible>))
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response())
}

async fn ours(
    api: Api,
    filters: Filters,
    since: Option<i64>,
    until: Option<i64>,
    out: mpsc::Sender<Bytes>,
) {
    let (recent, mut news) = api.events.replay_and_follow();
    let wanted = |event: &Event| {
        until.is_none_or(|until| event.at <= until) && matches(&filters, &event.body)
    };
    for event in recent {
        if since.is_some_and(|since| event.at >= since)
            && wanted(&event)
            && out.send(line(&event.body)).await.is_err()
        {
            return;
        }
    }
    let left = until.map(|until| {
        Duration::from_nanos(u64::try_from(until - event_log::now_nanos()).unwrap_or_default())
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
            event = news.recv() => match event {
                Ok(event) if wanted(&event) => {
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
        filters.any(key, |wanted| kind == key && (id.starts_with(wanted) || name == wanted))
    };
    filters.any("type", |wanted| wanted == kind)
        && filters.any("event", |wanted| wanted == action)
        && filters.any("scope", |wanted| wanted == "swarm")
        && ["service", "node", "secret", "config"].into_iter().all(is)
        && is_of_network(filters, event)
        && filters.labels("label", |name| attributes[name].as_str())
        && !NOT_OURS.iter().any(|key| filters.has(key))
}

/// With a filter for a network there are events of networks only, and of that one.
fn is_of_network(filters: &Filters, event: &Value) -> bool {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (id, name) = (text(&event["Actor"]["ID"]), &event["Actor"]["Attributes"]["name"]);
    filters.any("network", |wanted| {
        event["Type"] == "network" && (id.starts_with(wanted) || name == wanted)
    })
}

/// The engine's events, a whole line at a time, so that the two never mix within one. Returns whether there were any to
/// be had, and there are none any more.
async fn engines(
    api: &Api,
    written: Uri,
    filters: &Filters,
    out: &mpsc::Sender<Bytes>,
    over: &CancellationToken,
) -> bool {
    let body = tokio::select! {
        () = out.closed() => return false,
        () = over.cancelled() => return false,
        body = follow(api, written) => body,
    };
    let Some(body) = body else { return false };
    // So that the last event of a network that is removed meanwhile can be told for the cluster's.
    let _ = api.network_ids.learn(&api.engine).await;
    tokio::select! {
        () = out.closed() => false,
        () = pass_on(api, body, filters, out) => true,
    }
}

/// Waits for an engine that answers; `None` if it refuses.
async fn follow(api: &Api, written: Uri) -> Option<Incoming> {
    // It knows the cluster's networks by name only.
    let asked = name_networks(api, &written).await.ok()?.unwrap_or(written);
    let path = asked.path_and_query().map_or("/events", |path| path.as_str());
    loop {
        let request = axum::http::Request::builder()
            .method(Method::GET)
            .uri(path)
            .header(header::HOST, "docker")
            .body(Body::empty());
        match api.engine.send(request.ok()?).await {
            Ok(response) if response.status().is_success() => return Some(response.into_body()),
            Ok(response) => {
                tracing::debug!(status = %response.status(), "the engine refused to show events");
                return None;
            }
            Err(error) => tracing::debug!(%error, "events are shown without the engine's"),
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

async fn pass_on(api: &Api, mut body: Incoming, filters: &Filters, out: &mpsc::Sender<Bytes>) {
    let mut rest = BytesMut::new();
    while let Some(Ok(frame)) = body.frame().await {
        let Some(data) = frame.data_ref() else { continue };
        rest.extend_from_slice(data);
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let line = rest.split_to(end + 1).freeze();
            if let Some(line) = in_our_words(api, line, filters).await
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

/// An event of what stands for a network of the cluster is that network's. `None` if it was not asked for.
async fn in_our_words(api: &Api, line: Bytes, filters: &Filters) -> Option<Bytes> {
    if !line.windows(OF_NETWORK.len()).any(|part| part == OF_NETWORK) {
        return (!filters.has("network")).then_some(line);
    }
    let Ok(mut event) = serde_json::from_slice::<Value>(&line) else { return Some(line) };
    let theirs = event["Actor"]["ID"].as_str().unwrap_or_default();
    let ours = api.network_ids.ours(&api.engine, theirs).await;
    let Some(ours) = ours else {
        return is_of_network(filters, &event).then_some(line);
    };
    event["Actor"]["ID"] = Value::from(ours);
    event["Actor"]["Attributes"]["type"] = Value::from("overlay");
    is_of_network(filters, &event).then(|| self::line(&event))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn filters_choose_among_our_events() {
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
