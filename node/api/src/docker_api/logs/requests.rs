//! `/shoal/v1/services/{id}/requests`: the request log of a service, in the format of its other logs.
//!
//! A request is logged by the host that has accepted it, wherever the replica runs. Without `follow`, the hosts' lines are merged
//! by time. With it they are sent as they arrive, and a host that was lost is followed again when it returns.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Path;
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::Wall;
use shoal_model::io::answers::MemberInfo;
use shoal_model::rfc3339;
use shoal_model::spec::routes::{self, ENABLE_REQUEST_LOG, PORTS_LABEL};
use shoal_model::terminal::escape_line;
use shoal_system::clock::wall_now;
use shoal_system::task::spawn_task;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{LogRequest, QUEUE, encode, next_frame, parse_request, stream_response};
use crate::backend::{LogFrame, LogOptions, LogSource, LogStream, LogsUnavailable};
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::Api;
use crate::user_limits::{StreamKind, StreamPermit};

/// With `follow`: the interval at which new hosts are found, and lost ones are asked again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn respond(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let service = api.service(&reference).await?;
    api.log.iter().for_each(|log| log.set_object(&service.name));
    let request = parse_request(&params)?;
    if !routes::has_request_log(service.spec.fields()) {
        let text = format!("service {} has no request log: {ENABLE_REQUEST_LOG}", service.name);
        return Err(ApiError::conflict(text));
    }
    let (out, receiver) = mpsc::channel(QUEUE);
    let response = stream_response(receiver, false, &request);
    let pool = service.spec.fields().pool().map(str::to_owned);
    let collector = Arc::new(Collector { api, service: service.id, pool, request, out });
    let hosts = collector.hosts().await;
    if hosts.is_empty() {
        let text = "no host accepts HTTP requests, so none has a request log: give hosts the setting http or https";
        return Err(ApiError::conflict(text));
    }
    spawn_task(async move {
        let follows = collector.request.options.follow;
        tokio::select! {
            () = collector.out.closed() => {}
            () = Arc::clone(&collector).follow(), if follows => {}
            () = collector.merge(hosts), if !follows => {}
        }
    });
    Ok(response)
}

struct Collector {
    api: Api,
    service: ServiceId,
    pool: Option<String>,
    request: LogRequest,
    out: mpsc::Sender<Bytes>,
}

/// The open log of one host.
struct HostLog {
    host: MemberInfo,
    frames: LogStream,
    _permit: Option<StreamPermit>,
}

struct Line {
    time: Wall,
    text: String,
}

impl Collector {
    /// The hosts that may have accepted requests. A restricted host is asked only about the services of its pool.
    async fn hosts(&self) -> Vec<MemberInfo> {
        let mut hosts = self.api.backend.members().await;
        hosts.retain(|host| {
            host.state != MemberState::Left
                && !host.is_pending
                && (host.pool.is_none() || host.pool == self.pool)
                && host
                    .profile
                    .as_ref()
                    .is_none_or(|profile| profile.labels.contains_key(PORTS_LABEL))
        });
        hosts
    }

    async fn merge(&self, hosts: Vec<MemberInfo>) {
        let mut openings = Vec::new();
        for host in hosts {
            openings.push(self.open_at_first_line(host));
        }
        let mut logs = Vec::from_iter(join_all(openings).await.into_iter().flatten());
        while let Some((line, mut log)) = take_earliest(&mut logs) {
            self.send(log.host.id, LogSource::Stdout, line).await;
            if let Some(next) = self.next_or_report(&mut log).await {
                logs.push((next, log));
            }
        }
    }

    async fn open_at_first_line(&self, host: MemberInfo) -> Option<(Line, HostLog)> {
        let mut log = self.open(host, self.request.options.clone()).await;
        let line = self.next_or_report(&mut log).await?;
        Some((line, log))
    }

    /// Runs until it is cancelled.
    async fn follow(self: Arc<Self>) {
        let (mut followed, mut pumps) = (BTreeSet::new(), JoinSet::new());
        loop {
            for host in self.hosts().await {
                if followed.insert(host.id) {
                    pumps.spawn(Arc::clone(&self).follow_host(host));
                }
            }
            sleep(RETRY_INTERVAL).await;
            while let Some(Ok(node)) = pumps.try_join_next() {
                followed.remove(&node);
            }
        }
    }

    /// Reports each interruption once, and resumes after the last line. Returns when the host no longer accepts requests.
    async fn follow_host(self: Arc<Self>, mut host: MemberInfo) -> NodeId {
        let (node, mut options, mut is_reported) = (host.id, self.request.options.clone(), false);
        loop {
            let mut log = self.open(host, options.clone()).await;
            let reason = loop {
                match self.next_line(&mut log).await {
                    Ok(Some(line)) => {
                        (options.since, options.tail) = (Some(Wall(line.time.0 + 1)), None);
                        is_reported = false;
                        self.send(node, LogSource::Stdout, line).await;
                    }
                    Ok(None) => break "the host has closed the stream".to_owned(),
                    Err(LogsUnavailable(reason)) => break reason,
                }
            };
            if !std::mem::replace(&mut is_reported, true) {
                self.report(&log.host, &reason).await;
            }
            sleep(RETRY_INTERVAL).await;
            let hosts = self.hosts().await;
            let Some(current) = hosts.into_iter().find(|other| other.id == node) else {
                return node;
            };
            host = current;
        }
    }

    /// A log that cannot be opened has the error as its only frame.
    async fn open(&self, host: MemberInfo, options: LogOptions) -> HostLog {
        let (frames, permit) = match self.try_open(&host, options).await {
            Ok((frames, permit)) => (frames, Some(permit)),
            Err(error) => (stream::iter([Err(error)]).boxed(), None),
        };
        HostLog { host, frames, _permit: permit }
    }

    async fn try_open(
        &self,
        host: &MemberInfo,
        options: LogOptions,
    ) -> Result<(LogStream, StreamPermit), LogsUnavailable> {
        let is_up = host.is_me || host.state.holds_claims();
        if !is_up || host.profile.is_none() {
            return Err(LogsUnavailable("it is down".to_owned()));
        }
        let permit = self.api.open_stream(host.id, StreamKind::Log).map_err(LogsUnavailable)?;
        Ok((self.api.backend.request_log(host.id, self.service, options).await?, permit))
    }

    /// Returns the next request, and reports any that the host says were missed. A restricted host could send any bytes, so its
    /// lines are escaped again.
    async fn next_line(&self, log: &mut HostLog) -> Result<Option<Line>, LogsUnavailable> {
        loop {
            let Some(frame) = next_frame(&mut log.frames, &self.request).await else {
                return Ok(None);
            };
            let LogFrame { source, timestamp, line } = frame?;
            let text = escape_line(String::from_utf8_lossy(&line).trim_end());
            if source == LogSource::Stdout {
                return Ok(Some(Line {
                    time: rfc3339::to_wall(&timestamp).unwrap_or_default(),
                    text,
                }));
            }
            self.report(&log.host, &text).await;
        }
    }

    async fn next_or_report(&self, log: &mut HostLog) -> Option<Line> {
        match self.next_line(log).await {
            Ok(line) => line,
            Err(LogsUnavailable(reason)) => {
                self.report(&log.host, &reason).await;
                None
            }
        }
    }

    async fn report(&self, host: &MemberInfo, reason: &str) {
        self.request.reported.is_first(host.id);
        let text =
            escape_line(&format!("error: the logs from {} are incomplete: {reason}", host.name));
        self.send(host.id, LogSource::Stderr, Line { time: wall_now(), text }).await;
    }

    async fn send(&self, node: NodeId, source: LogSource, line: Line) {
        let timestamp = rfc3339::with_nanos(line.time);
        let frame = LogFrame { source, timestamp, line: (line.text + "\n").into_bytes() };
        // If the client is gone, the collector is about to be cancelled.
        let _ = self.out.send(encode(&frame, (node, self.service, None), &self.request)).await;
    }
}

/// Removes the log whose next line is the oldest.
fn take_earliest(logs: &mut Vec<(Line, HostLog)>) -> Option<(Line, HostLog)> {
    let index = (0..logs.len()).min_by_key(|index| logs[*index].0.time)?;
    Some(logs.swap_remove(index))
}
