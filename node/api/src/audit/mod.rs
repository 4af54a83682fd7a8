//! The audit log: one JSON line before each audited request, and one with its result.
//!
//! A line is appended to this host's files and copied to one other member, so the loss of a host erases no entry. A query
//! merges the files of all members by the entries' ids.

mod budget;
mod entry;
mod files;
mod limiter;
mod replication;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

pub(crate) use entry::MAX_FIELDS;
pub use entry::{AuditEntry, AuditQuery, MAX_ENTRIES};
pub use replication::replicate;

use budget::BudgetedWriter;
use limiter::Limiter;

/// Capacity of the queues to the disk and to the other member, in lines or batches.
const QUEUE: usize = 8192;
/// How long a request waits for its line to be stored.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

struct Write {
    lines: Vec<String>,
    /// Requests an fsync, and receives whether it succeeded.
    synced: Option<oneshot::Sender<bool>>,
}

#[derive(Debug)]
pub struct Outgoing {
    line: String,
    stored: Option<oneshot::Sender<bool>>,
}

/// A handle to this host's audit log. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AuditLog {
    node: Arc<str>,
    dir: PathBuf,
    disk: mpsc::Sender<Write>,
    outbox: mpsc::Sender<Outgoing>,
    limiter: Arc<Mutex<Limiter>>,
    gap: Arc<Mutex<Option<Gap>>>,
    /// The number of lines that will never be copied to another member.
    uncopied: Arc<AtomicUsize>,
}

/// The lines that this process could not write.
#[derive(Debug)]
struct Gap {
    lines: usize,
    since: String,
    reason: String,
}

/// Tells whether a line is on another member's disk, or on this host's if no other responds.
#[derive(Debug)]
pub(crate) struct Receipt(oneshot::Receiver<bool>);

impl Receipt {
    pub(crate) async fn wait_until_stored(self) -> bool {
        matches!(tokio::time::timeout(CONFIRM_TIMEOUT, self.0).await, Ok(Ok(true)))
    }
}

impl AuditLog {
    /// Starts the writer, which runs until all handles are dropped. The receiver is for [`replicate`].
    pub fn start(data_dir: &Path, node: &str) -> (Self, mpsc::Receiver<Outgoing>) {
        let ((disk, writes), (outbox, outgoing)) = (mpsc::channel(QUEUE), mpsc::channel(QUEUE));
        let (dir, gap) = (data_dir.join("audit"), Arc::default());
        tokio::spawn(write_all(BudgetedWriter::new(&dir), writes, Arc::clone(&gap)));
        (
            Self {
                node: node.into(),
                dir,
                disk,
                outbox,
                limiter: Arc::default(),
                gap,
                uncopied: Arc::default(),
            },
            outgoing,
        )
    }

    /// An entry of this node with the current time.
    pub(crate) fn new_entry(&self, action: &str) -> AuditEntry {
        AuditEntry {
            id: format!("{:016x}", rand::random::<u64>()),
            time: shoal_model::rfc3339::with_nanos(wall_now()),
            node: self.node.to_string(),
            action: action.to_owned(),
            ..AuditEntry::default()
        }
    }

    /// Appends an entry without waiting for a disk.
    pub(crate) fn append(&self, entry: &AuditEntry) {
        self.enqueue(entry, None);
    }

    pub(crate) fn append_confirmed(&self, entry: &AuditEntry) -> Receipt {
        let (stored, receipt) = oneshot::channel();
        self.enqueue(entry, Some(stored));
        Receipt(receipt)
    }

    /// Appends an entry unless `key` has had `limit` of them this minute. The next entry counts those that were skipped.
    pub(crate) fn append_limited(&self, mut entry: AuditEntry, key: &str, limit: u32) {
        let admitted = locked(&self.limiter).admit(key, limit, Instant::now());
        if let Some(skipped) = admitted {
            entry.skipped = skipped;
            self.append(&entry);
        }
    }

    fn enqueue(&self, entry: &AuditEntry, stored: Option<oneshot::Sender<bool>>) {
        let line = entry.to_line();
        if entry.status.is_some() {
            info!(target: "audit", "{line}");
        }
        if self.disk.try_send(Write { lines: vec![line.clone()], synced: None }).is_err() {
            note_gap(&self.gap, 1, "the disk is too slow");
        }
        // With a full queue the receipt reports a failure.
        if self.outbox.try_send(Outgoing { line, stored }).is_err() {
            self.note_uncopied(1);
        }
    }

    fn note_uncopied(&self, lines: usize) {
        self.uncopied.fetch_add(lines, Ordering::Relaxed);
    }

    /// Appends lines to this host's files only. Returns whether that succeeded.
    pub async fn store(&self, lines: Vec<String>, sync: bool) -> bool {
        if lines.iter().any(|line| line.contains('\n')) {
            return false;
        }
        let (synced, receipt) = oneshot::channel();
        let is_queued = self.disk.try_send(Write { lines, synced: sync.then_some(synced) }).is_ok();
        is_queued && (!sync || Receipt(receipt).wait_until_stored().await)
    }

    /// The latest matching entries in this host's files, oldest first.
    pub async fn read(&self, query: AuditQuery) -> std::io::Result<Vec<AuditEntry>> {
        // Wait for the queued lines.
        self.store(Vec::new(), true).await;
        let dir = self.dir.clone();
        tokio::task::spawn_blocking(move || budget::read(&dir, &query)).await?
    }

    pub fn warning(&self) -> Option<String> {
        let mut warnings = Vec::new();
        if let Some(Gap { lines, since, reason }) = &*locked(&self.gap) {
            warnings
                .push(format!("this host's audit log lacks {lines} lines since {since}: {reason}"));
        }
        let uncopied = self.uncopied.load(Ordering::Relaxed);
        if uncopied > 0 {
            warnings.push(format!(
                "{uncopied} lines of this host's audit log could not be copied to another member"
            ));
        }
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }
}

fn note_gap(gap: &Mutex<Option<Gap>>, lines: usize, reason: &str) {
    let mut gap = locked(gap);
    let gap = gap.get_or_insert_with(|| {
        warn!(%reason, "cannot write the audit log");
        Gap {
            lines: 0,
            since: shoal_model::rfc3339::from_wall(wall_now()),
            reason: reason.to_owned(),
        }
    });
    gap.lines += lines;
}

/// Writes the queued lines together, with at most one fsync (group commit).
async fn write_all(
    mut writer: BudgetedWriter,
    mut queue: mpsc::Receiver<Write>,
    gap: Arc<Mutex<Option<Gap>>>,
) {
    let mut writes = Vec::new();
    while queue.recv_many(&mut writes, QUEUE).await > 0 {
        let sync = writes.iter().any(|write| write.synced.is_some());
        let lines: Vec<String> =
            writes.iter_mut().flat_map(|write| write.lines.drain(..)).collect();
        let count = lines.len();
        let written = tokio::task::spawn_blocking(move || (writer.append(lines, sync), writer));
        let Ok((result, returned)) = written.await else { return };
        writer = returned;
        if let Some(error) = result.as_ref().err().filter(|_| count > 0) {
            note_gap(&gap, count, &error.to_string());
        }
        for synced in writes.drain(..).filter_map(|write| write.synced) {
            let _ = synced.send(result.is_ok());
        }
    }
}
