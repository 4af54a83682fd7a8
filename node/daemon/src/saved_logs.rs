//! Saves the logs of tasks that exit, copies the tails of failed ones to another member, and exchanges saved logs with peers.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use gossip::CallWriter;
use gossip::calls::MAX_REQUEST_BYTES;
use membership::id::{NodeId, TaskId};
use membership::member::MemberState;
use membership::wire;
use shoal_handle::peer_request::{ArchiveRequest, PeerRequest};
use shoal_model::io::event::{Event, EventKind, Level};
use shoal_runtime::archive::{LogArchive, SavedLog};
use shoal_system::task::spawn_task;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::LocalNode;

/// Capacity of the queues of tasks to save and to copy.
const QUEUE: usize = 256;
const PART_BYTES: usize = 64 * 1024;
const MAX_RESPONSE_BYTES: usize = 8 * 1024 * 1024;
/// Leaves room for the request's own fields.
const MAX_TAIL_BYTES: usize = MAX_REQUEST_BYTES - 64;
/// How long a peer may send nothing. A whole log can take much longer on a slow link.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
/// How many members are asked to take a copy in one attempt.
const MAX_CANDIDATES: usize = 3;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct SavedLogs {
    archive: Arc<LogArchive>,
    exited: mpsc::Sender<(TaskId, EventKind)>,
}

impl SavedLogs {
    /// The receiver is for [`run`].
    pub(super) fn new(archive: Arc<LogArchive>) -> (Self, mpsc::Receiver<(TaskId, EventKind)>) {
        let (exited, queue) = mpsc::channel(QUEUE);
        (Self { archive, exited }, queue)
    }

    pub(super) fn note(&self, event: &Event) {
        let Some(task) = event.task.as_ref().and_then(|task| task.parse().ok()) else { return };
        if event.kind != EventKind::TaskStarted {
            self.archive.note_end(task, event);
        }
        // An orderly stop ends with the removal of the container, which saves its log.
        if event.level != Level::Info && self.exited.try_send((task, event.kind)).is_err() {
            tracing::warn!(%task, "too many tasks have ended: this log is saved only when its container is removed");
        }
    }

    pub(super) fn serve(&self, request: ArchiveRequest, from: NodeId, mut writer: CallWriter) {
        let this = self.clone();
        spawn_task(async move {
            let Some(frames) = this.execute(request, from).await else { return };
            for frame in frames.into_iter().chain([Vec::new()]) {
                if writer.send(&frame).await.is_err() {
                    return;
                }
            }
        });
    }

    async fn execute(&self, request: ArchiveRequest, from: NodeId) -> Option<Vec<Vec<u8>>> {
        let warn = |error: &io::Error| tracing::warn!(%error, "cannot read a saved log");
        match request {
            ArchiveRequest::List { service } => {
                let tasks = self.archive.list(service).await.inspect_err(warn).ok()?;
                tasks.iter().map(|task| wire::encode(task).ok()).collect()
            }
            ArchiveRequest::Read(task) => {
                let log = self.archive.read(task).await.inspect_err(warn).ok()?;
                let bytes = log.as_ref().map(wire::encode).transpose().ok()?.unwrap_or_default();
                Some(bytes.chunks(PART_BYTES).map(<[u8]>::to_vec).collect())
            }
            ArchiveRequest::Store(bytes) => {
                let log = wire::decode::<SavedLog>(&bytes).ok()?;
                (log.task.node == from && self.archive.store(log).await).then(Vec::new)
            }
        }
    }
}

/// Returns the frames of a complete response from this node or a peer.
pub(super) async fn call(
    local: &LocalNode,
    node: NodeId,
    request: ArchiveRequest,
) -> Option<Vec<Vec<u8>>> {
    if node == local.gossip.node() {
        return local.saved_logs.execute(request, node).await;
    }
    let request = wire::encode(&PeerRequest::Archive(request)).ok()?;
    let mut reader = local.gossip.call(node, &request).await.ok()?;
    let (mut frames, mut bytes) = (Vec::new(), 0);
    while bytes <= MAX_RESPONSE_BYTES {
        let frame = timeout(IDLE_TIMEOUT, reader.next()).await.ok()??.ok()?;
        if frame.is_empty() {
            return Some(frames);
        }
        bytes += frame.len() + size_of::<Vec<u8>>();
        frames.push(frame.to_vec());
    }
    None
}

/// Runs until the node stops.
pub(super) async fn run(local: LocalNode, mut exited: mpsc::Receiver<(TaskId, EventKind)>) {
    let (failed, uncopied) = mpsc::channel(QUEUE);
    let saving = async {
        while let Some((task, kind)) = exited.recv().await {
            local.runtime.save_log(task).await;
            // Members take no copies from a restricted host.
            if kind == EventKind::TaskFailed
                && local.pool.is_none()
                && failed.try_send(task).is_err()
            {
                tracing::warn!(%task, "too many tasks have failed: this log stays on this host only");
            }
        }
    };
    tokio::join!(saving, copy_and_prune(&local, uncopied));
}

async fn copy_and_prune(local: &LocalNode, mut failed: mpsc::Receiver<TaskId>) {
    let (mut backlog, mut pruning) = (VecDeque::new(), interval(PRUNE_INTERVAL));
    pruning.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(task) = failed.recv() => backlog.push_front(task),
            () = tokio::time::sleep(RETRY_INTERVAL), if !backlog.is_empty() => {}
            _ = pruning.tick() => local.saved_logs.archive.prune().await,
        }
        backlog.truncate(QUEUE);
        while let Some(task) = backlog.front()
            && copy_tail(local, *task).await
        {
            backlog.pop_front();
        }
    }
}

/// Returns false if the copy has to be tried again.
async fn copy_tail(local: &LocalNode, task: TaskId) -> bool {
    let mut members = local.core.members().await;
    members.retain(|member| {
        !member.is_me && member.pool.is_none() && member.state != MemberState::Left
    });
    if members.is_empty() {
        return true;
    }
    let Ok(Some(log)) = local.saved_logs.archive.read(task).await else { return true };
    let Ok(tail) = log.encode_tail(MAX_TAIL_BYTES) else { return true };
    members.retain(|member| member.state.holds_claims());
    // Task ids are random, so this spreads the copies.
    members.sort_by_key(|member| member.id.0 ^ task.0);
    for member in members.iter().take(MAX_CANDIDATES) {
        if call(local, member.id, ArchiveRequest::Store(tail.clone())).await.is_some() {
            return true;
        }
    }
    false
}
