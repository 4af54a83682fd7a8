//! The audit log: one JSON line before each audited request, and one with its result.
//!
//! A line is appended to this host's files and copied to one other member, so the loss of a host erases no entry. A query
//! merges the files of all members by the entries' ids.
//!
//! Results, reads and refusals are copied asynchronously, and the entries of a locked node are not copied. Days without
//! entries do not count towards the retention, so a clock that jumps ahead does not expire the log.

mod limiter;

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use shoal_handle::peer_request::PeerRequest;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use tokio::sync::{mpsc, oneshot};
use tracing::info;

use shoal_wire::v1::MAX_AUDIT_ENTRIES;
pub use shoal_wire::v1::{AuditEntry, AuditQuery};

use crate::journal::{Journal, Outgoing, Policy, Receipt, Segment};
use limiter::Limiter;

static POLICY: Policy = Policy {
    name: "audit log",
    main_bytes: 256 * 1024 * 1024,
    overflow_bytes: 128 * 1024 * 1024,
    // About 2,000 changes. In 90 days one user then fills about a third of the main series.
    daily_bytes: 1024 * 1024,
    account: |line| {
        let AuditEntry { user, .. } = serde_json::from_str(line).unwrap_or_default();
        // All pods share one budget, because deployers can create any number of ServiceAccounts.
        if user.starts_with("system:serviceaccount:") {
            return Some("(pods)".to_owned());
        }
        // A client of the socket could delete the files anyway.
        (user != "(socket)").then_some(user)
    },
    sync_interval: None,
    gap_line: None,
    request: |lines, sync| PeerRequest::Audit { lines, sync },
};

/// A handle to this host's audit log. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AuditLog {
    pub journal: Journal,
    limiter: Arc<Mutex<Limiter>>,
}

impl AuditLog {
    /// Starts the writer, which runs until all handles are dropped. The receiver is for [`crate::journal::replicate`].
    pub fn start(data_dir: &Path, node: &str) -> (Self, mpsc::Receiver<Outgoing>) {
        let (journal, outgoing) = Journal::start(data_dir.join("audit"), node, &POLICY);
        (Self { journal, limiter: Arc::default() }, outgoing)
    }

    /// An entry of this node with the current time.
    pub(crate) fn new_entry(&self, action: &str) -> AuditEntry {
        AuditEntry {
            id: format!("{:016x}", rand::random::<u64>()),
            time: shoal_model::rfc3339::with_nanos(wall_now()),
            node: self.journal.node.to_string(),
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
        self.journal.append_and_copy(line, stored);
    }

    /// The latest matching entries in this host's files, oldest first.
    pub async fn read(&self, query: AuditQuery) -> io::Result<Vec<AuditEntry>> {
        self.journal.read(move |segments| search(segments, &query)).await
    }
}

/// Skips lines that are damaged.
fn search(segments: &[Segment], query: &AuditQuery) -> io::Result<Vec<AuditEntry>> {
    let mut found: Vec<AuditEntry> = Vec::new();
    for segment in segments {
        let oldest = if found.len() < MAX_AUDIT_ENTRIES {
            query.since
        } else {
            found.first().map(AuditQuery::millis)
        };
        if oldest.is_some_and(|oldest| segment.ends_before(oldest)) {
            continue;
        }
        segment.for_each_line(|line| {
            if query.may_match(line) {
                found.extend(serde_json::from_str(line).ok().filter(|entry| query.matches(entry)));
            }
        })?;
        found = AuditQuery::merge(found);
    }
    Ok(found)
}
