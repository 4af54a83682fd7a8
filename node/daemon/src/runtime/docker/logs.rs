//! Streams a container's logs as frames for the API.

use std::sync::Arc;

use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::StreamExt;
use membership::id::TaskId;

use super::{RuntimeState, observe};
use crate::docker_client::CallError;
use crate::logs::{LogOptions, LogSource, LogStream, LogsUnavailable};
use crate::rfc3339;
use crate::runtime::frames::{self, FrameSender};

pub(super) fn logs(shared: Arc<RuntimeState>, task: TaskId, options: LogOptions) -> LogStream {
    frames::stream(move |frames| async move {
        if let Err(reason) = read(&shared, task, &options, &frames).await {
            frames.send(Err(reason)).await;
        }
    })
}

async fn read(
    shared: &RuntimeState,
    task: TaskId,
    options: &LogOptions,
    frames: &FrameSender,
) -> Result<(), LogsUnavailable> {
    let unavailable =
        |e: CallError| LogsUnavailable(format!("the logs of task {task} cannot be read: {e}"));
    let Some(container) = observe::of_task(shared, task).await.map_err(unavailable)? else {
        return Err(LogsUnavailable(format!(
            "the container of task {task} no longer exists: its logs were removed with it"
        )));
    };
    // The engine filters by whole seconds. Lines outside the exact window are dropped below.
    let seconds = |ms: u64| i32::try_from(ms / 1000).unwrap_or(i32::MAX);
    let mut query = LogsOptionsBuilder::default()
        .follow(options.follow)
        .stdout(options.stdout)
        .stderr(options.stderr)
        .timestamps(true)
        .tail(&options.tail.map_or_else(|| "all".to_owned(), |n| n.to_string()));
    if let Some(since) = options.since {
        query = query.since(seconds(since.0));
    }
    if let Some(until) = options.until {
        query = query.until(seconds(until.0.saturating_add(999)));
    }
    let docker = shared.engine.client.typed().map_err(unavailable)?;
    let mut lines = std::pin::pin!(docker.logs(&container, Some(query.build())));
    let mut lost = std::pin::pin!(shared.engine.lost());
    let window = Window {
        since: options.since.map(rfc3339::with_nanos),
        until: options.until.map(rfc3339::with_nanos),
    };
    loop {
        let output = tokio::select! {
            error = &mut lost => return Err(unavailable(error)),
            () = frames.closed() => return Ok(()),
            line = lines.next() => match line {
                None => return Ok(()),
                Some(line) => line.map_err(|e| unavailable(CallError::from_bollard(e)))?,
            },
        };
        let Some((source, timestamp, line)) = split(output) else { continue };
        if !window.contains(&timestamp) {
            continue;
        }
        if !frames.line(source, &timestamp, &line).await {
            return Ok(());
        }
    }
}

/// A time range as fixed-width timestamps, which sort chronologically.
struct Window {
    since: Option<String>,
    until: Option<String>,
}

impl Window {
    fn contains(&self, timestamp: &str) -> bool {
        self.since.as_deref().is_none_or(|since| timestamp >= since)
            && self.until.as_deref().is_none_or(|until| timestamp <= until)
    }
}

fn split(output: LogOutput) -> Option<(LogSource, String, bytes::Bytes)> {
    let (source, message) = match output {
        LogOutput::StdOut { message } => (LogSource::Stdout, message),
        LogOutput::StdErr { message } => (LogSource::Stderr, message),
        LogOutput::Console { message } => (LogSource::Console, message),
        LogOutput::StdIn { .. } => return None,
    };
    // The engine prefixes each line with a timestamp and a space.
    let end = message.iter().take(64).position(|byte| *byte == b' ')?;
    let timestamp = std::str::from_utf8(&message[..end]).ok()?.to_owned();
    Some((source, timestamp, message.slice(end + 1..)))
}
