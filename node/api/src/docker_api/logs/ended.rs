//! `/services/{name}/logs?ended=1`: the saved logs of a service, oldest first, each after a line that says how its task ended.
//!
//! This includes tasks that are no longer listed. Docker's CLI fails on those, so they are never a part of the plain log.

use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use membership::id::NodeId;
use shoal_model::rfc3339;
use shoal_model::terminal::escape_line;
use shoal_runtime::archive::EndedTask;
use shoal_system::task::spawn_task;
use tokio::sync::mpsc;

use super::{LogRequest, QUEUE, encode, parse_request, stream_response};
use crate::backend::{LogFrame, LogSource};
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::Api;
use crate::user_limits::StreamKind;

pub(super) async fn respond(
    api: Api,
    reference: &str,
    params: &Params,
) -> Result<Response, ApiError> {
    let request = parse_request(params)?;
    let current = api.backend.find_service(reference).await;
    let exists = current.is_some();
    let name = current.map_or(reference.to_owned(), |service| service.name);
    api.log.iter().for_each(|log| log.set_object(&name));
    let permit = api
        .open_stream(api.backend.cluster().await.me, StreamKind::Log)
        .map_err(ApiError::unavailable)?;
    let catalog = api.backend.log_catalog(&name).await;
    let mut tasks = Vec::from_iter(catalog.tasks.into_values().filter(|(task, _)| {
        (task.has_failed || !params.flag("failed"))
            && params.get("task").is_none_or(|prefix| task.id.to_string().starts_with(prefix))
            && request.options.since.is_none_or(|since| task.ended >= since)
            && request.options.until.is_none_or(|until| task.created <= until)
    }));
    tasks.sort_by_key(|(task, _)| task.created);
    let mut warning = (!catalog.gaps.is_empty())
        .then(|| format!("logs may be missing, because {}", catalog.gaps.join(", ")));
    if tasks.is_empty() {
        let mut text = format!("no saved log of service {name} matches");
        if !exists {
            text.push_str(", and no current service has this name");
        }
        text.extend(warning.map(|warning| format!("; {warning}")));
        return Err(ApiError::new(StatusCode::NOT_FOUND, text));
    }
    let (out, receiver) = mpsc::channel(QUEUE);
    let response = stream_response(receiver, false, &request);
    spawn_task(async move {
        let _permit = permit;
        for (task, holders) in tasks {
            for line in render(&api, &task, &holders, warning.take(), &request).await {
                if out.send(line).await.is_err() {
                    return;
                }
            }
        }
    });
    Ok(response)
}

async fn render(
    api: &Api,
    task: &EndedTask,
    holders: &[NodeId],
    warning: Option<String>,
    request: &LogRequest,
) -> Vec<Bytes> {
    let output = api.backend.saved_output(task.id, holders).await;
    let remark = match &output {
        None => {
            request.reported.is_first(task.node);
            " (its log cannot be read)"
        }
        Some(output) if output.0.iter().any(|log| log.is_truncated) => " (only the last lines)",
        Some(_) => "",
    };
    let title = format!("{} {}{remark}", rfc3339::with_seconds(task.ended), task.outcome);
    let notes = warning.into_iter().chain([title]).map(|text| LogFrame {
        source: LogSource::Stderr,
        timestamp: rfc3339::with_nanos(task.created),
        line: format!("--- {}\n", escape_line(&text)).into_bytes(),
    });
    let mut frames = output.unwrap_or_default().select(None, &request.options);
    if let Some(last) = frames.last_mut().filter(|last| !last.line.ends_with(b"\n")) {
        last.line.push(b'\n');
    }
    // Only some of the tasks may have had a terminal, so all output is framed.
    for frame in frames.iter_mut().filter(|frame| frame.source == LogSource::Console) {
        frame.source = LogSource::Stdout;
    }
    notes
        .chain(frames)
        .map(|frame| encode(&frame, (task.node, task.service, Some(task.id)), request))
        .collect()
}
