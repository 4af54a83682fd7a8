//! A bounded, append-only log of JSON lines on this host's disk, whose lines can be copied to one other member. The audit
//! log and the event history are journals.

mod budget;
mod files;
mod replication;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use shoal_handle::peer_request::PeerRequest;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use shoal_system::task::{spawn_blocking, spawn_task};
use tokio::sync::{mpsc, oneshot};
use tracing::warn;

pub(crate) use files::Segment;
pub use replication::replicate;

use budget::BudgetedWriter;

/// Capacity of the queues to the disk and to the other member, in lines or batches.
const QUEUE: usize = 8192;
/// How long a request waits for its line to be stored.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the line that reports a gap is tried while nothing else is written.
const GAP_RETRY: Duration = Duration::from_secs(2);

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

/// The limits of one kind of journal, and how its lines are copied.
#[derive(Debug)]
pub(crate) struct Policy {
    /// Its name in warnings.
    pub(crate) name: &'static str,
    pub(crate) main_bytes: u64,
    pub(crate) overflow_bytes: u64,
    /// The budget of each account in the main series.
    pub(crate) daily_bytes: usize,
    /// The account that a line is charged to, if any.
    pub(crate) account: fn(&str) -> Option<String>,
    /// If set, every write is synced, and writes are at least this far apart.
    pub(crate) sync_interval: Option<Duration>,
    /// If set, lost lines are reported by this line as soon as it can be written, and then by no warning.
    pub(crate) gap_line: Option<fn(node: &str, lost: &str) -> String>,
    /// Builds the request that copies lines, optionally with an fsync.
    pub(crate) request: fn(Vec<String>, bool) -> PeerRequest,
}

/// A handle to a journal. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Journal {
    /// The name of this node.
    pub(crate) node: Arc<str>,
    policy: &'static Policy,
    dir: PathBuf,
    disk: mpsc::Sender<Write>,
    outbox: mpsc::Sender<Outgoing>,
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
pub(crate) struct Receipt(pub(crate) oneshot::Receiver<bool>);

impl Receipt {
    pub(crate) async fn wait_until_stored(self) -> bool {
        matches!(tokio::time::timeout(CONFIRM_TIMEOUT, self.0).await, Ok(Ok(true)))
    }
}

impl Journal {
    /// Starts the writer, which runs until all handles are dropped. The receiver is for [`replicate`].
    pub(crate) fn start(
        dir: PathBuf,
        node: &str,
        policy: &'static Policy,
    ) -> (Self, mpsc::Receiver<Outgoing>) {
        let ((disk, writes), (outbox, outgoing)) = (mpsc::channel(QUEUE), mpsc::channel(QUEUE));
        let gap = Arc::default();
        spawn_task(write_all(
            node.to_owned(),
            BudgetedWriter::new(&dir, policy),
            writes,
            Arc::clone(&gap),
        ));
        (
            Self { node: node.into(), policy, dir, disk, outbox, gap, uncopied: Arc::default() },
            outgoing,
        )
    }

    /// Queues a line for this host's files.
    pub(crate) fn append(&self, line: String) {
        if self.disk.try_send(Write { lines: vec![line], synced: None }).is_err() {
            note_gap(self.policy, &self.gap, 1, "the disk is too slow");
        }
    }

    /// Queues a line for this host and for another member. `stored` is the other end of a [`Receipt`].
    pub(crate) fn append_and_copy(&self, line: String, stored: Option<oneshot::Sender<bool>>) {
        self.append(line.clone());
        // With a full queue the receipt reports a failure.
        if self.outbox.try_send(Outgoing { line, stored }).is_err() {
            self.note_uncopied(1);
        }
    }

    fn note_uncopied(&self, lines: usize) {
        self.uncopied.fetch_add(lines, Ordering::Relaxed);
    }

    /// Replaces the warning about lines without a copy by a line, if the policy has one.
    fn record_uncopied(&self) {
        if let Some(gap_line) = self.policy.gap_line
            && let lines @ 1.. = self.uncopied.swap(0, Ordering::Relaxed)
        {
            self.append(gap_line(&self.node, &format!("a second copy of {lines} lines")));
        }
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

    /// Waits until the queued lines are on disk. Returns whether that succeeded.
    pub async fn flush(&self) -> bool {
        self.store(Vec::new(), true).await
    }

    /// Waits for the queued lines, and searches the segments on a blocking thread. The newest of each series come first.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        search: impl FnOnce(&[Segment]) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.flush().await;
        let dir = self.dir.clone();
        spawn_blocking(move || search(&budget::segments(&dir)?)).await?
    }

    pub fn warning(&self) -> Option<String> {
        let (name, mut warnings) = (self.policy.name, Vec::new());
        if let Some(Gap { lines, since, reason }) = &*locked(&self.gap) {
            warnings
                .push(format!("this host's {name} lacks {lines} lines since {since}: {reason}"));
        }
        let uncopied = self.uncopied.load(Ordering::Relaxed);
        if uncopied > 0 {
            warnings.push(format!(
                "{uncopied} lines of this host's {name} could not be copied to another member"
            ));
        }
        let remedy = match self.policy.gap_line {
            Some(_) => "",
            None => ". Once you have noted this, restart shoal on that host to end the warning",
        };
        (!warnings.is_empty()).then(|| warnings.join("; ") + remedy)
    }
}

fn note_gap(policy: &Policy, gap: &Mutex<Option<Gap>>, lines: usize, reason: &str) {
    let mut gap = locked(gap);
    let gap = gap.get_or_insert_with(|| {
        warn!(%reason, "cannot write the {}", policy.name);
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
    node: String,
    mut writer: BudgetedWriter,
    mut queue: mpsc::Receiver<Write>,
    gap: Arc<Mutex<Option<Gap>>>,
) {
    let (policy, mut writes) = (writer.policy, Vec::new());
    loop {
        let has_gap = policy.gap_line.is_some() && locked(&gap).is_some();
        tokio::select! {
            count = queue.recv_many(&mut writes, QUEUE) => if count == 0 { return },
            () = tokio::time::sleep(GAP_RETRY), if has_gap => {}
        }
        let sync =
            policy.sync_interval.is_some() || writes.iter().any(|write| write.synced.is_some());
        let mut lines: Vec<String> =
            writes.iter_mut().flat_map(|write| write.lines.drain(..)).collect();
        let count = lines.len();
        let mut reported = 0;
        if let (Some(gap_line), Some(Gap { lines: lost, since, reason })) =
            (policy.gap_line, &*locked(&gap))
        {
            lines.push(gap_line(&node, &format!("{lost} lines since {since}: {reason}")));
            reported = *lost;
        }
        let written = spawn_blocking(move || (writer.append(lines, sync), writer));
        let Ok((result, returned)) = written.await else { return };
        writer = returned;
        locked(&gap).take_if(|gap| result.is_ok() && gap.lines == reported);
        if count > 0
            && let Err(error) = &result
        {
            note_gap(policy, &gap, count, &error.to_string());
        }
        for synced in writes.drain(..).filter_map(|write| write.synced) {
            let _ = synced.send(result.is_ok());
        }
        if let Some(interval) = policy.sync_interval
            && count > 0
        {
            tokio::time::sleep(interval).await;
        }
    }
}
