//! Logs of a service from all its hosts, or of one task, as Docker's multiplexed frames with one line each.
//!
//! One pump per task feeds a shared bounded queue. Lines are sent in arrival order, with no ordering between hosts. An
//! unreachable node produces one error line, and the other logs go on. A client that asks for it is also told in a trailer.
//! With `follow`, tasks that start later are
//! included. A task whose container is gone is read from its saved log.

mod ended;
pub(crate) mod requests;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Path;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use membership::id::{NodeId, ServiceId, TaskId};
use membership::time::{Millis, Wall};
use shoal_model::io::answers::TaskInfo;
use shoal_model::rfc3339;
use shoal_model::slot::TaskState;
use shoal_model::terminal::escape_line;
use shoal_runtime::archive::Output;
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use tokio::sync::{OnceCell, Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::backend::{LogFrame, LogOptions, LogSource, LogStream, LogsUnavailable, TaskQuery};
use crate::docker_api::tasks;
use crate::docker_events;
use crate::error::ApiError;
use crate::incidents::host_name;
use crate::node_view::saved_logs::LogCatalog;
use crate::requests::filters::Params;
use crate::state::Api;
use crate::user_limits::StreamKind;
use crate::v1::ERROR_TRAILER;

/// Lines buffered for a slow client before the pumps block.
const QUEUE: usize = 256;
/// Maximum number of logs read concurrently without `follow`.
const MAX_CONCURRENT_READS: usize = 16;
/// Maximum number of open logs per call. With `follow`, further tasks are picked up as logs end; without it, they are
/// skipped.
const MAX_FOLLOWED: usize = 2000;
/// Poll interval for new tasks with `follow`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Idle timeout for a log that is read without `follow`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A task that is stopped is listed as ended at once, and is taken to print for at most this long afterwards.
const MAX_SHUTDOWN: Millis = Millis(3_600_000);

#[derive(Clone, Debug)]
struct LogRequest {
    options: LogOptions,
    timestamps: bool,
    details: bool,
    error_trailer: bool,
    /// Nodes whose logs are incomplete.
    reported: Arc<ReportedNodes>,
}

#[derive(Clone, Copy, Debug)]
enum Scope {
    Service(ServiceId),
    Task(TaskId),
}

pub(crate) async fn of_service(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    if params.flag("ended") {
        return ended::respond(api, &reference, &params).await;
    }
    let view = api.service(&reference).await?;
    api.log.iter().for_each(|log| log.set_object(&view.name));
    let tty = view.spec.fields().container().tty;
    respond(api, Scope::Service(view.id), tty, parse_request(&params)?)
}

pub(crate) async fn of_task(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let view = tasks::find(&api, &reference).await?;
    api.log.iter().for_each(|log| log.set_object(&view.service_name));
    let tty = view.template.container().tty;
    respond(api, Scope::Task(view.id()), tty, parse_request(&params)?)
}

fn parse_request(params: &Params) -> Result<LogRequest, ApiError> {
    let (stdout, stderr) = (params.flag("stdout"), params.flag("stderr"));
    if !stdout && !stderr {
        return Err(ApiError::bad_request("Bad parameters: you must choose at least one stream"));
    }
    let time = |key: &str| match params.get(key).unwrap_or_default() {
        "" | "0" => Ok(None),
        text => match rfc3339::parse(text) {
            Some(nanos) => Ok(Some(Wall(u64::try_from(nanos / 1_000_000).unwrap_or_default()))),
            None => Err(ApiError::bad_request(format!("invalid value for \"{key}\": {text}"))),
        },
    };
    Ok(LogRequest {
        options: LogOptions {
            stdout,
            stderr,
            follow: params.flag("follow"),
            since: time("since")?,
            until: time("until")?,
            // As in dockerd, "all", an absent value and any non-number mean all lines.
            tail: params.get("tail").and_then(|tail| tail.parse().ok()),
        },
        timestamps: params.flag("timestamps"),
        details: params.flag("details"),
        error_trailer: params.flag("error_trailer"),
        reported: Arc::default(),
    })
}

fn respond(api: Api, scope: Scope, tty: bool, request: LogRequest) -> Result<Response, ApiError> {
    let (sender, receiver) = mpsc::channel::<Bytes>(QUEUE);
    let response = stream_response(receiver, tty, &request);
    spawn_task(collect(api, scope, Arc::new(request), sender));
    Ok(response)
}

fn stream_response(
    mut receiver: mpsc::Receiver<Bytes>,
    tty: bool,
    request: &LogRequest,
) -> Response {
    let lines = stream::poll_fn(move |context| receiver.poll_recv(context)).map(Frame::data);
    let reported = request.error_trailer.then(|| Arc::clone(&request.reported));
    let trailers = stream::iter(reported)
        .filter_map(|reported| std::future::ready(reported.trailers().map(Frame::trailers)));
    let body = Body::new(StreamBody::new(lines.chain(trailers).map(Ok::<_, Infallible>)));
    let kind = if tty {
        "application/vnd.docker.raw-stream"
    } else {
        "application/vnd.docker.multiplexed-stream"
    };
    let announced = request.error_trailer.then_some([(header::TRAILER, ERROR_TRAILER)]);
    ([(header::CONTENT_TYPE, kind)], announced, body).into_response()
}

/// Starts a pump for each task that may have logs. Runs until the client disconnects or, without `follow`, until all
/// pumps finish.
async fn collect(api: Api, scope: Scope, request: Arc<LogRequest>, out: mpsc::Sender<Bytes>) {
    let limit = Arc::new(Semaphore::new(if request.options.follow {
        MAX_FOLLOWED
    } else {
        MAX_CONCURRENT_READS
    }));
    let mut pumps = JoinSet::new();
    let mut seen = BTreeSet::new();
    loop {
        let query = match scope {
            Scope::Service(id) => TaskQuery::Service(id),
            Scope::Task(id) => TaskQuery::Task(id),
        };
        let mut tasks = api.backend.tasks(query).await;
        tasks.retain(may_have_logs);
        let listed: Vec<TaskId> = tasks.iter().map(TaskInfo::id).collect();
        let mut new = select_new(&mut seen, &listed, pumps.len());
        tasks.retain(|task| new.remove(&task.id()));
        tasks.sort_by_key(|task| (task.slot(), task.status.created));
        // The ended tasks of a slot are sent in their order.
        let runs = tasks.chunk_by(|earlier, later| {
            earlier.slot() == later.slot()
                && earlier.state().is_terminal()
                && later.state().is_terminal()
        });
        let catalog = Arc::new(OnceCell::new());
        for run in runs.map(<[TaskInfo]>::to_vec) {
            let catalog = Arc::clone(&catalog);
            let (api, request, out) = (api.clone(), Arc::clone(&request), out.clone());
            let limit = Arc::clone(&limit);
            pumps.spawn(async move {
                // The semaphore is never closed.
                let Ok(_permit) = limit.acquire_owned().await else { return };
                for view in &run {
                    pump(&api, view, &request, &catalog, &out).await;
                }
            });
        }
        if !request.options.follow {
            break;
        }
        while pumps.try_join_next().is_some() {}
        tokio::select! {
            () = out.closed() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
    while pumps.join_next().await.is_some() {}
}

/// Selects the tasks whose logs to open in addition to the `open` ones, and adds them to `seen`.
fn select_new(seen: &mut BTreeSet<TaskId>, listed: &[TaskId], open: usize) -> BTreeSet<TaskId> {
    // Forget tasks only to bound memory: a task that is missing from one listing would have its log sent twice.
    if seen.len() > listed.len() + MAX_FOLLOWED {
        *seen = listed.iter().copied().filter(|task| seen.contains(task)).collect();
    }
    let unseen = listed.iter().copied().filter(|task| seen.insert(*task));
    unseen.take(MAX_FOLLOWED.saturating_sub(open)).collect()
}

fn may_have_logs(view: &TaskInfo) -> bool {
    view.node.is_some() && (view.status.container.is_some() || view.state() == TaskState::Running)
}

/// Nodes for which an error line was already sent; each gets only one.
#[derive(Debug, Default)]
struct ReportedNodes(Mutex<BTreeSet<NodeId>>);

impl ReportedNodes {
    fn is_first(&self, node: NodeId) -> bool {
        locked(&self.0).insert(node)
    }

    fn trailers(&self) -> Option<HeaderMap> {
        if locked(&self.0).is_empty() {
            return None;
        }
        let mut trailers = HeaderMap::new();
        trailers.insert(ERROR_TRAILER, HeaderValue::from_static("some logs could not be read"));
        Some(trailers)
    }
}

async fn pump(
    api: &Api,
    view: &TaskInfo,
    request: &LogRequest,
    catalog: &OnceCell<LogCatalog>,
    out: &mpsc::Sender<Bytes>,
) {
    let Some(node) = view.node else { return };
    let origin = (node, view.service, Some(view.id()));
    let mut has_lines = false;
    let reading = async {
        let _permit = api.open_stream(node, StreamKind::Log).map_err(LogsUnavailable)?;
        let mut stream = match api.backend.logs(node, view.id(), request.options.clone()).await {
            Ok(stream) => stream,
            Err(error) => stream::iter([Err(error)]).boxed(),
        };
        let mut next = next_frame(&mut stream, request).await;
        // After a power cut, a container may have lost its log.
        let is_missing = next.as_ref().map_or(view.state().is_terminal(), Result::is_err);
        if is_missing
            && may_have_saved_lines(view, &request.options)
            && let Some(output) = saved_output(api, view, catalog).await
        {
            let frames = output.select(None, &request.options);
            stream = stream::iter(frames).map(Ok).boxed();
            next = stream.next().await;
        }
        while let Some(frame) = next.transpose()? {
            has_lines = true;
            if out.send(encode(&frame, origin, request)).await.is_err() {
                break;
            }
            next = next_frame(&mut stream, request).await;
        }
        Ok::<(), LogsUnavailable>(())
    };
    let ended = tokio::select! {
        () = out.closed() => return,
        ended = reading => ended,
    };
    // A finished task's log may have been empty or have expired, so that error is not reported.
    if let Err(error) = ended
        && (has_lines || !view.state().is_terminal())
        && request.reported.is_first(node)
    {
        let members = api.backend.members().await;
        let host = escape_line(host_name(view.node, &members));
        let text = format!("error: the logs from {host} are incomplete: {error}\n");
        let frame = LogFrame {
            source: LogSource::Stderr,
            timestamp: rfc3339::from_wall(docker_events::now_wall()),
            line: text.into_bytes(),
        };
        // A closed queue means that the client is gone.
        let _ = out.send(encode(&frame, origin, request)).await;
    }
}

async fn next_frame(
    stream: &mut LogStream,
    request: &LogRequest,
) -> Option<Result<LogFrame, LogsUnavailable>> {
    if request.options.follow {
        return stream.next().await;
    }
    tokio::time::timeout(IDLE_TIMEOUT, stream.next()).await.unwrap_or_else(|_| {
        Some(Err(LogsUnavailable(format!("it has sent nothing for {} s", IDLE_TIMEOUT.as_secs()))))
    })
}

/// A saved log is transferred whole, so it is not fetched if no line can match.
fn may_have_saved_lines(task: &TaskInfo, options: &LogOptions) -> bool {
    let is_too_old =
        options.since.is_some_and(|since| since.since(task.status.since) > MAX_SHUTDOWN);
    options.tail != Some(0) && !(task.state().is_terminal() && is_too_old)
}

/// Asks the task's host, and for a failed task then the member that has the copy.
async fn saved_output(
    api: &Api,
    task: &TaskInfo,
    catalog: &OnceCell<LogCatalog>,
) -> Option<Output> {
    let output = api.backend.saved_output(task.id(), task.node.as_slice()).await;
    if output.is_some() || task.state() != TaskState::Failed {
        return output;
    }
    let catalog = catalog.get_or_init(|| api.backend.log_catalog(&task.service_name)).await;
    api.backend.saved_output(task.id(), &catalog.tasks.get(&task.id())?.1).await
}

/// `[stream, 0, 0, 0, length]` and then `[timestamp ][details ]line`; a terminal's bytes as they are.
fn encode(
    frame: &LogFrame,
    (node, service, task): (NodeId, ServiceId, Option<TaskId>),
    request: &LogRequest,
) -> Bytes {
    let stream = match frame.source {
        LogSource::Console => return Bytes::from(frame.line.clone()),
        LogSource::Stdout => 1,
        LogSource::Stderr => 2,
    };
    let mut payload = BytesMut::with_capacity(frame.line.len() + 160);
    if request.timestamps {
        payload.put_slice(frame.timestamp.as_bytes());
        payload.put_u8(b' ');
    }
    if request.details {
        let task = task.map(|task| format!(",com.docker.swarm.task.id={task}")).unwrap_or_default();
        let details =
            format!("com.docker.swarm.node.id={node},com.docker.swarm.service.id={service}{task} ");
        payload.put_slice(details.as_bytes());
    }
    payload.put_slice(&frame.line);
    let mut out = BytesMut::with_capacity(payload.len() + 8);
    out.put_slice(&[stream, 0, 0, 0]);
    // A frame's line is at most 64 KiB.
    out.put_u32(u32::try_from(payload.len()).unwrap_or(u32::MAX));
    out.put(payload);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn following_continues_after_any_number_of_replaced_tasks() {
        let mut seen = BTreeSet::new();
        for id in (1..10_000).map(TaskId) {
            assert_eq!(select_new(&mut seen, &[TaskId(0), id], 1).last(), Some(&id));
            assert!(select_new(&mut seen, &[TaskId(0), id], 2).is_empty(), "no log is sent twice");
        }
        assert!(seen.len() <= MAX_FOLLOWED + 3);
    }

    #[test]
    fn task_over_the_limit_waits_until_a_log_ends() {
        let (mut seen, listed) = (BTreeSet::new(), [TaskId(1), TaskId(2)]);
        assert!(select_new(&mut seen, &listed, MAX_FOLLOWED).is_empty());
        assert_eq!(select_new(&mut seen, &listed, MAX_FOLLOWED - 1), [TaskId(1)].into());
        assert_eq!(select_new(&mut seen, &listed, MAX_FOLLOWED - 1), [TaskId(2)].into());
    }

    #[tokio::test(start_paused = true)]
    async fn a_log_that_stalls_does_not_count_as_complete() {
        let options = LogOptions {
            stdout: true,
            stderr: true,
            follow: false,
            since: None,
            until: None,
            tail: None,
        };
        let request = LogRequest {
            options,
            timestamps: false,
            details: false,
            error_trailer: false,
            reported: Arc::default(),
        };
        let mut stream = stream::pending().boxed();
        assert!(matches!(next_frame(&mut stream, &request).await, Some(Err(_))));
    }
}
