//! Peer RPCs that bypass the core: task and request logs, image availability, resource usage, volume state, host reports
//! and audit lines.

use futures_util::StreamExt;
use gossip::{CallReader, CallWriter, GossipHandle};
use membership::id::NodeId;
use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};
use shoal_api::audit::AuditLog;
use shoal_api::event_history::EventHistory;
use shoal_api::journal::Journal;
use shoal_engine::logs::{LogFrame, LogStream, LogsUnavailable, MAX_LOG_FRAME_BYTES};
use shoal_handle::peer_request::PeerRequest;
use shoal_handle::status::{HostReport, HostWarning};
use shoal_images::Images;
use shoal_metrics::{AccessLog, HostLoad, ServiceHour, UsageHistory};
use shoal_runtime::Runtime;
use shoal_settings::Profile;
use shoal_system::task::spawn_task;
use shoal_volumes::{Anchor, HostVolumes, SharedStatus};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

use super::previous;
use super::saved_logs::SavedLogs;

/// Timeout for a peer's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// One frame of a log response.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct LogResponse(Result<LogFrame, LogsUnavailable>);

impl Versioned for LogResponse {
    const TAG: u8 = b'l';
    const VERSION: u8 = 1;
    const LIMIT: usize = MAX_LOG_FRAME_BYTES + 4096;
}

/// The response to [`PeerRequest::OpenFileLimit`].
#[derive(Debug, Serialize, Deserialize)]
struct LimitResponse(Result<u64, String>);

impl Versioned for LimitResponse {
    const TAG: u8 = b'@';
    const VERSION: u8 = 1;
    const LIMIT: usize = 4096;
}

async fn call(
    gossip: &GossipHandle,
    node: NodeId,
    request: &PeerRequest,
) -> Result<CallReader, String> {
    let request = wire::encode(request).map_err(|error| error.to_string())?;
    gossip.call(node, &request).await.map_err(|error| error.to_string())
}

async fn read_frame<T: Versioned>(reader: &mut CallReader) -> Result<T, String> {
    let frame = reader.next().await.ok_or("it has closed the stream without a response")?;
    let frame = frame.map_err(|error| error.to_string())?;
    wire::decode(&frame).map_err(|error| error.to_string())
}

async fn read_in_time<T: Versioned>(reader: &mut CallReader) -> Result<T, String> {
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, read_frame(reader)).await;
    response.map_err(|_| format!("no response within {RESPONSE_TIMEOUT:?}"))?
}

/// Has a member measure the default limit of open files in its containers. The caller sets the timeout.
pub(super) async fn open_file_limit(gossip: &GossipHandle, node: NodeId) -> Result<u64, String> {
    let mut reader = call(gossip, node, &PeerRequest::OpenFileLimit).await?;
    read_frame::<LimitResponse>(&mut reader).await?.0
}

/// Fetches a member's resource usage.
pub(super) async fn load(
    gossip: &GossipHandle,
    node: NodeId,
    hour: bool,
) -> Result<HostLoad, String> {
    let mut reader = call(gossip, node, &PeerRequest::Load { hour }).await?;
    read_in_time(&mut reader).await
}

/// Fetches the state of a member's replicated volumes; `None` if it does not respond.
pub(super) async fn volumes(gossip: &GossipHandle, node: NodeId) -> Option<HostVolumes> {
    let request = wire::encode(&PeerRequest::Volumes).ok()?;
    let mut reader = gossip.call(node, &request).await.ok()?;
    let bytes = tokio::time::timeout(RESPONSE_TIMEOUT, reader.next()).await.ok()??.ok()?;
    let mut volumes: HostVolumes = wire::decode(&bytes).ok()?;
    if let Ok(Some(Ok(details))) = tokio::time::timeout(RESPONSE_TIMEOUT, reader.next()).await {
        volumes.add_details(wire::decode(&details).unwrap_or_default());
        if let Ok(Some(Ok(rounds))) = tokio::time::timeout(RESPONSE_TIMEOUT, reader.next()).await {
            volumes.add_rounds(&wire::decode(&rounds).unwrap_or_default());
        }
    }
    Some(volumes)
}

/// A member's report of its host; `None` if it does not respond. A warning is added if its timing profile
/// differs from this node's `profile`.
pub(super) async fn report(
    gossip: &GossipHandle,
    node: NodeId,
    profile: Profile,
) -> Option<HostReport> {
    let mut reader = call(gossip, node, &PeerRequest::Report).await.ok()?;
    let mut frames = Vec::new();
    while frames.len() <= previous::REPORT_FRAMES
        && let Some(frame) = tokio::time::timeout(RESPONSE_TIMEOUT, reader.next()).await.ok()?
    {
        frames.push(frame.ok()?);
    }
    let current = wire::decode::<HostReport>(frames.last()?).ok();
    let mut report = current.or_else(|| previous::decode_report(&frames))?;
    let (theirs, own) = (&report.timing_profile, profile.name());
    if theirs != own {
        let text = format!(
            "its timing profile is {theirs}, but this node's is {own}. Fenced services stop by the faster profile and fail over by the slower one until all members use the same --profile"
        );
        report.warnings.push(HostWarning { topic: "timing profile".to_owned(), text });
    }
    Some(report)
}

/// Fetches a service's usage on a member; `None` if it does not respond.
pub(super) async fn hour(
    gossip: &GossipHandle,
    node: NodeId,
    service: &str,
) -> Option<ServiceHour> {
    let request = PeerRequest::Hour { service: service.to_owned() };
    let mut reader = call(gossip, node, &request).await.ok()?;
    read_in_time(&mut reader).await.ok()
}

/// Opens the log of a task, or a request log, on another node.
pub(super) async fn open(
    gossip: &GossipHandle,
    node: NodeId,
    request: PeerRequest,
) -> Result<LogStream, LogsUnavailable> {
    let request = wire::encode(&request).map_err(|e| LogsUnavailable(e.to_string()))?;
    let reader = gossip
        .call(node, &request)
        .await
        .map_err(|e| LogsUnavailable(format!("cannot request the log: {e}")))?;
    Ok(Box::pin(futures_util::stream::unfold(Some(reader), read)))
}

async fn read(
    reader: Option<CallReader>,
) -> Option<(Result<LogFrame, LogsUnavailable>, Option<CallReader>)> {
    let mut reader = reader?;
    let broken = |error: &dyn std::fmt::Display| {
        Err(LogsUnavailable(format!("the log was interrupted: {error}")))
    };
    Some(match reader.next().await? {
        Ok(bytes) => match wire::decode::<LogResponse>(&bytes) {
            Ok(LogResponse(frame)) => (frame, Some(reader)),
            Err(error) => (broken(&error), None),
        },
        Err(error) => (broken(&error), None),
    })
}

#[expect(clippy::too_many_arguments, reason = "one argument per data source")]
/// Serves a peer's request in a new task, until the response is complete or the peer disconnects. `load` measures this
/// host's usage.
pub(super) fn serve<
    L: Future<Output = HostLoad> + Send + 'static,
    R: Future<Output = HostReport> + Send + 'static,
>(
    runtime: &Arc<dyn Runtime>,
    images: Option<&Arc<Images>>,
    load: impl FnOnce(bool) -> L,
    report: impl FnOnce() -> R,
    hour: &Arc<UsageHistory>,
    access_log: &Arc<AccessLog>,
    volumes: &SharedStatus,
    anchor: Option<&Anchor>,
    audit: &AuditLog,
    history: &EventHistory,
    saved_logs: &SavedLogs,
    from: NodeId,
    request: &[u8],
    mut writer: CallWriter,
) {
    let mut log = match wire::decode(request) {
        Ok(PeerRequest::Logs { task, options }) => runtime.logs(task, options),
        Ok(PeerRequest::RequestLog { service, options }) => access_log.read(service, options),
        Ok(PeerRequest::Image(query)) => {
            let Some(images) = images.cloned() else { return };
            return respond(writer, async move { images.availability(&query, from).await });
        }
        Ok(PeerRequest::Load { hour }) => return respond(writer, load(hour)),
        Ok(PeerRequest::Report) => {
            let report = report();
            spawn_task(async move {
                let report = report.await;
                let current = wire::encode(&report);
                let frames = previous::encode_report(report).into_iter().chain([current]);
                for frame in frames.map_while(Result::ok) {
                    let _ = writer.send(&frame).await;
                }
            });
            return;
        }
        Ok(PeerRequest::Hour { service }) => return respond(writer, ready(hour.of(&service))),
        Ok(PeerRequest::Volumes) => {
            let volumes = volumes.all();
            spawn_task(async move {
                for frame in [
                    wire::encode(&volumes),
                    wire::encode(&volumes.details()),
                    wire::encode(&volumes.rounds()),
                ] {
                    let Ok(frame) = frame else { return };
                    let _ = writer.send(&frame).await;
                }
            });
            return;
        }
        Ok(PeerRequest::OpenFileLimit) => {
            let Some(limit) = anchor.map(Anchor::measure_open_file_limit) else { return };
            return respond(writer, async move { LimitResponse(limit.await) });
        }
        Ok(PeerRequest::Audit { lines, sync }) => {
            return store(&audit.journal, lines, sync, writer);
        }
        Ok(PeerRequest::Archive(request)) => return saved_logs.serve(request, from, writer),
        Ok(PeerRequest::Events { lines }) => return store(&history.journal, lines, false, writer),
        Err(error) => {
            debug!(%from, %error, "cannot decode a peer request");
            return;
        }
    };
    spawn_task(async move {
        loop {
            let frame = tokio::select! {
                frame = log.next() => frame,
                () = writer.abandoned() => return,
            };
            let Some(frame) = frame else { return };
            let Ok(bytes) = wire::encode(&LogResponse(frame)) else { return };
            if writer.send(&bytes).await.is_err() {
                return;
            }
        }
    });
}

/// Sends a response of one frame, in a new task.
fn respond<T: Versioned>(
    mut writer: CallWriter,
    response: impl Future<Output = T> + Send + 'static,
) {
    spawn_task(async move {
        let Ok(frame) = wire::encode(&response.await) else { return };
        // Fails only if the peer is gone.
        let _ = writer.send(&frame).await;
    });
}

/// Appends a peer's lines, and confirms them with an empty frame.
fn store(journal: &Journal, lines: Vec<String>, sync: bool, mut writer: CallWriter) {
    let journal = journal.clone();
    spawn_task(async move {
        if journal.store(lines, sync).await {
            let _ = writer.send(&[]).await;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_of_a_limit_is_fixed() {
        assert_eq!(wire::encode(&PeerRequest::OpenFileLimit).unwrap(), b"q\x01\x0a");
        assert_eq!(wire::encode(&LimitResponse(Ok(1_024))).unwrap(), b"@\x01\x00\xfb\x00\x04");
        assert_eq!(wire::encode(&LimitResponse(Err("a".into()))).unwrap(), b"@\x01\x01\x01a");
    }
}
