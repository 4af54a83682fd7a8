//! Streams a task's logs as frames for the API. The lines of an init container or a sidecar begin with its name.

use std::sync::Arc;
use std::time::Duration;

use bollard::container::LogOutput;
use bollard::models::ContainerInspectResponse;
use bollard::query_parameters::LogsOptionsBuilder;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use membership::id::TaskId;
use shoal_engine::CallError;
use shoal_engine::logs::{LogOptions, LogSource, LogStream, LogsUnavailable};
use shoal_model::io::runtime::ObservedContainer;
use shoal_model::rfc3339;
use shoal_model::spec::logs::KEEP_LABEL;
use shoal_model::spec::pod::PREVIOUS_SUFFIX;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::pod::{Pod, start_time};
use super::{RuntimeState, observe};
use crate::archive::KILL_DELAY;
use crate::frames::{self, FrameSender};

const START_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn logs(shared: Arc<RuntimeState>, task: TaskId, options: LogOptions) -> LogStream {
    frames::stream(move |frames| async move {
        if let Err(reason) = Box::pin(read(&shared, task, &options, &frames)).await {
            frames.send(Err(reason)).await;
        }
    })
}

/// Saves the end of the log of a task's only container within `limit`. Returns the task that writes it, or `None` if it
/// is not to be kept. Fails if the container cannot be inspected.
pub(super) async fn save(
    shared: &RuntimeState,
    main: &str,
    limit: Duration,
) -> Result<Option<JoinHandle<()>>, LogsUnavailable> {
    let find = async { Ok(vec![(String::new(), observe::inspect_raw(shared, main).await?)]) };
    save_all(shared, find, limit).await
}

/// Like [`save`], for the last two runs of each container of a pod.
pub(super) async fn save_pod(
    shared: &RuntimeState,
    pod: &Pod,
    limit: Duration,
) -> Result<Option<JoinHandle<()>>, LogsUnavailable> {
    let find = async {
        let mut all = Vec::new();
        for (index, container) in pod.layout.containers.iter().enumerate() {
            let previous = pod.find(shared, &(pod.name(index) + PREVIOUS_SUFFIX)).await?;
            let current = pod.inspect(shared, index).await?;
            all.extend(previous.into_iter().chain(current).map(|run| (container.key.clone(), run)));
        }
        Ok(all)
    };
    Box::pin(save_all(shared, find, limit)).await
}

/// `find` returns the containers, each with the name for its log.
async fn save_all(
    shared: &RuntimeState,
    find: impl Future<Output = Result<Vec<(String, ContainerInspectResponse)>, CallError>>,
    limit: Duration,
) -> Result<Option<JoinHandle<()>>, LogsUnavailable> {
    let Some(archive) = shared.archive.get() else { return Ok(None) };
    // A container that still has to be killed does not wait for a slow engine.
    let extension =
        if limit > KILL_DELAY { shared.engine.client.calls().extension() } else { Duration::ZERO };
    let deadline = Instant::now() + limit + extension;
    let containers = timeout_at(deadline, find)
        .await
        .map_err(|_| LogsUnavailable("the engine did not respond in time".to_owned()))?
        .map_err(|error| LogsUnavailable(error.to_string()))?;
    let Some((_, inspected)) = containers.first().cloned() else { return Ok(None) };
    let driver =
        inspected.host_config.as_ref().and_then(|host| host.log_config.as_ref()?.typ.as_deref());
    let labels = inspected.config.as_ref().and_then(|config| config.labels.as_ref());
    if driver == Some("none") || labels.is_some_and(|labels| labels.contains_key(KEEP_LABEL)) {
        return Ok(None);
    }
    let (Some(found), Some(shared)) =
        (observe::parse_container(shared.owner, inspected), shared.this.upgrade())
    else {
        return Ok(None);
    };
    let (names, ids): (Vec<String>, Vec<String>) =
        containers.into_iter().map(|(name, run)| (name, run.id.unwrap_or_default())).unzip();
    let task = found.task;
    let open = |at: usize, options: LogOptions| {
        let (shared, id) = (Arc::clone(&shared), ids[at].clone());
        frames::stream(move |frames| async move {
            if let Err(reason) = read_container(&shared, task, (&id, ""), &options, &frames).await {
                frames.send(Err(reason)).await;
            }
        })
    };
    Ok(Some(archive.save(&found, names, deadline, &open).await))
}

/// Saves an empty log that says why the output is missing, unless the task already has a saved log.
pub(super) async fn record_loss(
    shared: &RuntimeState,
    found: &ObservedContainer,
    reason: LogsUnavailable,
) {
    let Some(archive) = shared.archive.get() else { return };
    let open = |_: usize, _: LogOptions| -> LogStream {
        futures_util::stream::iter([Err(reason.clone())]).boxed()
    };
    drop(archive.save(found, vec![String::new()], Instant::now(), &open).await);
}

fn unavailable(task: TaskId, error: &CallError) -> LogsUnavailable {
    LogsUnavailable(format!("the logs of task {task} cannot be read: {error}"))
}

async fn read(
    shared: &RuntimeState,
    task: TaskId,
    options: &LogOptions,
    frames: &FrameSender,
) -> Result<(), LogsUnavailable> {
    if let Some(pod) = shared.pods.get(task) {
        let indexes = 0..pod.layout.containers.len();
        let reads =
            Vec::from_iter(indexes.map(|index| read_runs(shared, &pod, index, options, frames)));
        if options.follow {
            return try_join_all(reads).await.map(drop);
        }
        for read in reads {
            read.await?;
        }
        return Ok(());
    }
    let unavailable = |error| unavailable(task, &error);
    let Some(container) = observe::of_task(shared, task).await.map_err(unavailable)? else {
        return Err(LogsUnavailable(format!(
            "the container of task {task} no longer exists: its logs were removed with it"
        )));
    };
    read_container(shared, task, (&container, ""), options, frames).await
}

/// Sends the logs of the last two runs of a pod's container, and follows those to come.
async fn read_runs(
    shared: &RuntimeState,
    pod: &Pod,
    index: usize,
    options: &LogOptions,
    frames: &FrameSender,
) -> Result<(), LogsUnavailable> {
    let (task, container) = (pod.identity().task, &pod.layout.containers[index]);
    let unavailable = |error| unavailable(task, &error);
    let prefix = if container.is_main() { String::new() } else { format!("[{}] ", container.key) };
    let mut last_read = None;
    let mut run =
        pod.find(shared, &(pod.name(index) + PREVIOUS_SUFFIX)).await.map_err(unavailable)?;
    let mut is_last = false;
    loop {
        // A container that has not started has no log to follow yet, and one that was pruned has none any more.
        let id = run.filter(|run| start_time(run).is_some()).and_then(|run| run.id);
        if let Some(id) = id.filter(|id| last_read.as_ref() != Some(id)) {
            read_container(shared, task, (&id, &prefix), options, frames).await?;
            last_read = Some(id);
        }
        if is_last {
            return Ok(());
        }
        is_last = !options.follow || !pod.may_start(index);
        run = pod.inspect(shared, index).await.map_err(unavailable)?;
        let is_new =
            run.as_ref().is_some_and(|run| start_time(run).is_some() && run.id != last_read);
        if !is_new
            && !is_last
            && tokio::time::timeout(START_POLL_INTERVAL, frames.closed()).await.is_ok()
        {
            return Ok(());
        }
    }
}

/// Sends the log of one container, with a prefix before each line.
async fn read_container(
    shared: &RuntimeState,
    task: TaskId,
    (container, prefix): (&str, &str),
    options: &LogOptions,
    frames: &FrameSender,
) -> Result<(), LogsUnavailable> {
    let unavailable = |error| unavailable(task, &error);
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
    let mut lines = std::pin::pin!(docker.logs(container, Some(query.build())));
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
        let line =
            if prefix.is_empty() { line } else { [prefix.as_bytes(), &line].concat().into() };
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
