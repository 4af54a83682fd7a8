//! What nodes ask each other over the peer connection and the core knows nothing of: logs of tasks, answered by the
//! runtime there, what there is of an image, and what its host uses.

use futures_util::StreamExt;
use gossip::{CallReader, CallWriter, GossipHandle};
use membership::id::{NodeId, TaskId};
use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

use crate::api::backend::{
    HostReport, LogFrame, LogOptions, LogStream, LogsUnavailable, MAX_LOG_FRAME_BYTES,
};
use crate::images::{Images, Wanted};
use crate::metrics::{HostLoad, Hour, ServiceHour};
use crate::runtime::Runtime;
use crate::volumes::{HostVolumes, Shown};

/// How long a member has to say what its host uses.
const LOAD_TIME: Duration = Duration::from_secs(2);

/// What one daemon asks of another. Append only.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Question {
    Logs {
        task: TaskId,
        options: LogOptions,
    },
    Image(Wanted),
    /// What the host and its tasks use, with the last hour or without.
    Load {
        hour: bool,
    },
    /// What a service used there in each minute of the last hour.
    Hour {
        service: String,
    },
    /// How far the host is with volumes whose data follows a replica.
    Volumes,
    /// The problems that only the host itself can see. Since protocol 10.
    Report,
}

impl Versioned for Question {
    const TAG: u8 = b'q';
    const VERSION: u8 = 1;
    const LIMIT: usize = gossip::calls::MAX_REQUEST_BYTES;
}

/// One frame of the answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Answer(Result<LogFrame, LogsUnavailable>);

impl Versioned for Answer {
    const TAG: u8 = b'l';
    const VERSION: u8 = 1;
    const LIMIT: usize = MAX_LOG_FRAME_BYTES + 4096;
}

/// The question what a member has of an image, as it is sent.
pub(crate) fn about_an_image(wanted: &Wanted) -> Option<Vec<u8>> {
    wire::encode(&Question::Image(wanted.clone())).ok()
}

/// What a member's host uses.
pub(super) async fn load(
    gossip: &GossipHandle,
    node: NodeId,
    hour: bool,
) -> Result<HostLoad, String> {
    let question = wire::encode(&Question::Load { hour }).map_err(|error| error.to_string())?;
    let mut reader = gossip.call(node, &question).await.map_err(|error| error.to_string())?;
    let answer = tokio::time::timeout(LOAD_TIME, reader.next()).await;
    let bytes = answer.map_err(|_| format!("it does not answer within {LOAD_TIME:?}"))?;
    // One of an older version does not know the question and ends without an answer.
    let bytes = bytes.ok_or("its version of shoal cannot say it")?.map_err(|e| e.to_string())?;
    wire::decode(&bytes).map_err(|error| error.to_string())
}

/// How far a member is with volumes; `None` where it does not say.
pub(super) async fn volumes(gossip: &GossipHandle, node: NodeId) -> Option<HostVolumes> {
    let question = wire::encode(&Question::Volumes).ok()?;
    let mut reader = gossip.call(node, &question).await.ok()?;
    let bytes = tokio::time::timeout(LOAD_TIME, reader.next()).await.ok()??.ok()?;
    let mut volumes: HostVolumes = wire::decode(&bytes).ok()?;
    if let Ok(Some(Ok(details))) = tokio::time::timeout(LOAD_TIME, reader.next()).await {
        volumes.add_details(wire::decode(&details).unwrap_or_default());
    }
    Some(volumes)
}

/// A member's report of its host; `None` if it does not respond or is too old.
pub(super) async fn report(gossip: &GossipHandle, node: NodeId) -> Option<HostReport> {
    let mut reader = gossip.call(node, &wire::encode(&Question::Report).ok()?).await.ok()?;
    let bytes = tokio::time::timeout(LOAD_TIME, reader.next()).await.ok()??.ok()?;
    wire::decode(&bytes).ok()
}

/// What a service used on a member's host; `None` where it does not say.
pub(super) async fn hour(
    gossip: &GossipHandle,
    node: NodeId,
    service: &str,
) -> Option<ServiceHour> {
    let question = wire::encode(&Question::Hour { service: service.to_owned() }).ok()?;
    let mut reader = gossip.call(node, &question).await.ok()?;
    let bytes = tokio::time::timeout(LOAD_TIME, reader.next()).await.ok()??.ok()?;
    wire::decode(&bytes).ok()
}

/// Opens the log of a task on another node.
pub(super) async fn open(
    gossip: &GossipHandle,
    node: NodeId,
    task: TaskId,
    options: LogOptions,
) -> Result<LogStream, LogsUnavailable> {
    let question = wire::encode(&Question::Logs { task, options })
        .map_err(|e| LogsUnavailable(e.to_string()))?;
    let reader = gossip
        .call(node, &question)
        .await
        .map_err(|e| LogsUnavailable(format!("node {node} cannot be asked for the log: {e}")))?;
    Ok(Box::pin(futures_util::stream::unfold(Some(reader), move |reader| read(reader, node))))
}

async fn read(
    reader: Option<CallReader>,
    node: NodeId,
) -> Option<(Result<LogFrame, LogsUnavailable>, Option<CallReader>)> {
    let mut reader = reader?;
    let broken = |error: &dyn std::fmt::Display| {
        Err(LogsUnavailable(format!("the log from node {node} broke off: {error}")))
    };
    Some(match reader.next().await? {
        Ok(bytes) => match wire::decode::<Answer>(&bytes) {
            Ok(Answer(frame)) => (frame, Some(reader)),
            Err(error) => (broken(&error), None),
        },
        Err(error) => (broken(&error), None),
    })
}

#[expect(clippy::too_many_arguments, reason = "what a node can be asked about, each once")]
/// Answers a peer's question in a task of its own, until the log or the asker ends. `load` is asked for what this host uses.
pub(super) fn answer<
    L: Future<Output = HostLoad> + Send + 'static,
    R: Future<Output = HostReport> + Send + 'static,
>(
    runtime: &Arc<dyn Runtime>,
    images: Option<&Arc<Images>>,
    load: impl FnOnce(bool) -> L,
    report: impl FnOnce() -> R,
    hour: &Arc<Hour>,
    volumes: &Shown,
    from: NodeId,
    request: &[u8],
    mut writer: CallWriter,
) {
    let (task, options) = match wire::decode(request) {
        Ok(Question::Logs { task, options }) => (task, options),
        Ok(Question::Image(wanted)) => {
            let Some(images) = images.cloned() else { return };
            tokio::spawn(async move {
                if let Ok(stock) = wire::encode(&images.stock(&wanted, from).await) {
                    // Fails only when the asker has gone away.
                    let _ = writer.send(&stock).await;
                }
            });
            return;
        }
        Ok(Question::Load { hour }) => {
            let load = load(hour);
            tokio::spawn(async move {
                if let Ok(load) = wire::encode(&load.await) {
                    let _ = writer.send(&load).await;
                }
            });
            return;
        }
        Ok(Question::Report) => {
            let report = report();
            tokio::spawn(async move {
                if let Ok(report) = wire::encode(&report.await) {
                    let _ = writer.send(&report).await;
                }
            });
            return;
        }
        Ok(Question::Hour { service }) => {
            let hour = hour.of(&service);
            tokio::spawn(async move {
                if let Ok(hour) = wire::encode(&hour) {
                    let _ = writer.send(&hour).await;
                }
            });
            return;
        }
        Ok(Question::Volumes) => {
            let volumes = volumes.all();
            tokio::spawn(async move {
                for frame in [wire::encode(&volumes), wire::encode(&volumes.details())] {
                    let Ok(frame) = frame else { return };
                    let _ = writer.send(&frame).await;
                }
            });
            return;
        }
        Err(error) => {
            debug!(%from, %error, "a question that cannot be read");
            return;
        }
    };
    let mut log = runtime.logs(task, options);
    tokio::spawn(async move {
        loop {
            let frame = tokio::select! {
                frame = log.next() => frame,
                () = writer.abandoned() => return,
            };
            let Some(frame) = frame else { return };
            let Ok(bytes) = wire::encode(&Answer(frame)) else { return };
            if writer.send(&bytes).await.is_err() {
                return;
            }
        }
    });
}
