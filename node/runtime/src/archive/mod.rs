//! The logs of ended tasks, which outlive their containers. They are encrypted with a key of this node.
//!
//! A log is saved when its task exits, because an engine does not sync its logs and a prune removes them. It is saved again
//! before the container is removed. A removal waits for the engine for a limited time, but not for the write.
//!
//! That limit is 10 s, or 2 s if the container could not be stopped. The log then says "output is missing" with the
//! reason. While more than eight logs are being saved, each is limited to 64 KiB.

mod files;
mod format;

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use membership::id::{NodeId, TaskId};
use shoal_engine::logs::{LogOptions, LogStream, LogsUnavailable};
use shoal_model::access::Access;
use shoal_model::io::event::{Event, EventKind};
use shoal_model::io::runtime::ObservedContainer;
use shoal_secrets::vault::Vault;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use shoal_system::problems::Problems;
use shoal_system::task::{spawn_blocking, spawn_task};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout, timeout_at};

use files::Directory;
pub use format::{ContainerLog, EndedTask, Output, SavedLog};
use format::{MAX_OUTPUT_BYTES, frame_size};

/// How long the removal of a stopped container waits for its log. The task's replacement may be waiting for the removal.
pub(crate) const REMOVAL_DELAY: Duration = Duration::from_secs(10);
/// The same for a container that may still be running, which the removal has to kill.
pub(crate) const KILL_DELAY: Duration = Duration::from_secs(2);
/// How long the log of a container that stays may take.
pub(crate) const SAVE_TIMEOUT: Duration = Duration::from_secs(20);
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits the output that is in memory while it waits for the disk.
const MAX_UNWRITTEN: usize = 32;
/// While more logs than this are being saved, each gets a smaller share, so that the engine can send all in time.
const MAX_FULL_SAVES: usize = 8;
const BUSY_OUTPUT_BYTES: usize = 64 * 1024;
/// Number of tasks whose end is remembered until their log is saved.
const MAX_OUTCOMES: usize = 512;
/// An engine selects by lines. The first read gets this many, from which the number that fits is estimated.
const SAMPLE_LINES: usize = 200;
const MAX_LINES: usize = 10_000;

#[derive(Debug)]
pub struct LogArchive {
    node: NodeId,
    /// The lock is fair, so a read sees the writes that were requested before it.
    directory: Arc<tokio::sync::Mutex<Directory>>,
    access: watch::Receiver<Arc<Access>>,
    problems: Problems,
    outcomes: Mutex<VecDeque<(TaskId, Event)>>,
    unwritten: Arc<Semaphore>,
}

impl LogArchive {
    pub fn new(
        path: PathBuf,
        node: NodeId,
        key: &[u8; 32],
        access: watch::Receiver<Arc<Access>>,
        problems: Problems,
    ) -> Arc<Self> {
        let directory = Arc::new(Directory { path, vault: Vault::new(key) }.into());
        let unwritten = Arc::new(Semaphore::new(MAX_UNWRITTEN));
        Arc::new(Self { node, directory, access, problems, outcomes: Mutex::default(), unwritten })
    }

    /// Remembers how a task has ended, for the header of its log.
    pub fn note_end(&self, task: TaskId, event: &Event) {
        let mut outcomes = locked(&self.outcomes);
        if outcomes.len() == MAX_OUTCOMES {
            outcomes.pop_front();
        }
        outcomes.push_back((task, event.clone()));
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Directory) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let working = async {
            let directory = Arc::clone(&self.directory).lock_owned().await;
            spawn_blocking(move || work(&directory)).await
        };
        timeout(DISK_TIMEOUT, working)
            .await
            .map_err(|_| io::Error::other("the disk is too slow"))??
    }

    /// The tasks of the services with this name whose logs are here, including copies.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub async fn list(&self, service: String) -> io::Result<Vec<EndedTask>> {
        self.on_disk(move |directory| directory.list(&service)).await
    }

    /// # Errors
    /// The log exists, but cannot be read.
    pub async fn read(&self, task: TaskId) -> io::Result<Option<SavedLog>> {
        self.on_disk(move |directory| directory.read(task)).await
    }

    /// Writes a log durably. Returns whether that succeeded; `shoal status` shows the reason.
    pub async fn store(&self, log: SavedLog) -> bool {
        self.report(self.on_disk(move |directory| directory.write(&log)).await)
    }

    /// Removes the logs that have expired, or that a filling disk has no room for.
    pub async fn prune(&self) {
        self.report(self.on_disk(|directory| directory.prune(0)).await);
    }

    fn report(&self, result: io::Result<()>) -> bool {
        let problem = result
            .as_ref()
            .err()
            .map(|error| format!("cannot save the logs of ended tasks: {error}"));
        self.problems.set("saved logs", problem);
        result.is_ok()
    }

    fn header(&self, found: &ObservedContainer) -> EndedTask {
        let outcomes = locked(&self.outcomes);
        let event = outcomes.iter().find(|(task, _)| *task == found.task).map(|(_, event)| event);
        let unknown = || format!("{}.{} has ended", found.service_name, found.slot);
        let access = Arc::clone(&self.access.borrow());
        EndedTask {
            id: found.task,
            service: found.service,
            service_name: found.service_name.clone(),
            namespace: access.namespaces.owner(&found.service_name).map(|owner| owner.name.clone()),
            slot: found.slot,
            node: self.node,
            created: found.created,
            ended: wall_now(),
            has_failed: event.is_some_and(|event| event.kind == EventKind::TaskFailed),
            outcome: event.map_or_else(unknown, |event| event.text.clone()),
        }
    }

    /// Reads the end of each container's log until `deadline`, and returns the task that writes them. `open` gets a
    /// position in `names`, whose elements are as in [`ContainerLog::name`].
    pub(crate) async fn save(
        self: &Arc<Self>,
        found: &ObservedContainer,
        names: Vec<String>,
        deadline: Instant,
        open: &(dyn Fn(usize, LogOptions) -> LogStream + Sync),
    ) -> tokio::task::JoinHandle<()> {
        let (mut task, mut output) = (self.header(found), Output::default());
        let permit = timeout_at(deadline, Arc::clone(&self.unwritten).acquire_owned()).await;
        let mut problem =
            permit.is_err().then(|| LogsUnavailable("too many tasks ended at once".to_owned()));
        if problem.is_none() {
            let is_busy = MAX_UNWRITTEN - self.unwritten.available_permits() > MAX_FULL_SAVES;
            let share =
                if is_busy { BUSY_OUTPUT_BYTES } else { MAX_OUTPUT_BYTES } / names.len().max(1);
            let reads = (0..names.len())
                .map(|at| read_end(move |options| open(at, options), share, deadline));
            for (log, name) in join_all(reads).await.into_iter().zip(names) {
                match log {
                    Ok(log) => output.0.push(ContainerLog { name, ..log }),
                    Err(error) => problem = Some(error),
                }
            }
        }
        if let Some(LogsUnavailable(reason)) = &problem {
            tracing::warn!(service = %found.service_name, task = %found.task, %reason, "cannot save the log of a task");
            task.outcome +=
                &format!(" (output is missing: {})", shoal_model::slot::short_text(reason));
        }
        let archive = Arc::clone(self);
        spawn_task(async move {
            if output.end().is_some() || task.has_failed || problem.is_some() {
                archive.report(
                    archive.on_disk(move |directory| update(directory, task, &output)).await,
                );
            }
            drop(permit);
        })
    }
}

/// Keeps an earlier version unless the output has grown. After a power cut, the engine may have less than was saved.
fn update(directory: &Directory, mut task: EndedTask, output: &Output) -> io::Result<()> {
    if let Ok(Some(earlier)) = directory.read(task.id) {
        if earlier.output().is_ok_and(|earlier| earlier.end() >= output.end()) {
            return Ok(());
        }
        // This process may no longer know how the task has ended.
        if earlier.task.has_failed != task.has_failed {
            task = EndedTask { ended: task.ended, ..earlier.task };
        }
    }
    directory.write(&SavedLog::new(task, output)?)
}

/// Reads about the last `max_bytes` of a log. A read that is cut short would lack the last lines, which matter most.
async fn read_end(
    open: impl Fn(LogOptions) -> LogStream,
    max_bytes: usize,
    deadline: Instant,
) -> Result<ContainerLog, LogsUnavailable> {
    let read = |lines: usize| {
        let tail = Some(lines as u64);
        let options = LogOptions {
            stdout: true,
            stderr: true,
            follow: false,
            since: None,
            until: None,
            tail,
        };
        timeout_at(deadline, collect(open(options), lines, max_bytes))
    };
    let late = |_| LogsUnavailable("the engine did not send it in time".to_owned());
    let sample = read(SAMPLE_LINES).await.map_err(late)??;
    let bytes: usize = sample.frames.iter().map(frame_size).sum();
    let lines = (max_bytes * sample.frames.len() / bytes.max(1)).min(MAX_LINES);
    if sample.is_truncated
        && lines > SAMPLE_LINES
        && let Ok(Ok(more)) = read(lines).await
    {
        return Ok(more);
    }
    Ok(sample)
}

async fn collect(
    mut stream: LogStream,
    lines: usize,
    max_bytes: usize,
) -> Result<ContainerLog, LogsUnavailable> {
    let (mut log, mut added) = (ContainerLog::default(), 0);
    while let Some(frame) = stream.next().await.transpose()? {
        added += frame_size(&frame);
        log.frames.push(frame);
        if added > max_bytes / 4 {
            log.truncate(max_bytes);
            added = 0;
        }
    }
    log.truncate(max_bytes);
    log.is_truncated |= log.frames.len() >= lines;
    Ok(log)
}

#[cfg(test)]
mod tests;
