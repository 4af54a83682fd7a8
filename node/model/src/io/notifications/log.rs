//! The log of the alerts that a target has received, which keeps other members from sending them again.
//!
//! Both sides of a partition write it. Logs are therefore merged entry by entry, so that each side's alerts get their recovery.

use std::cmp::Reverse;

use membership::time::{Millis, Wall};
use serde::{Deserialize, Serialize};

use super::AlertKey;

/// Resolved entries are kept to detect flapping, and to supersede the entries of an outdated log.
const MAX_RESOLVED: usize = 100;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredLog")]
pub struct DeliveryLog {
    pub v: u16,
    /// The number of the last delivered message.
    pub sequence: u64,
    /// The highest message number among the entries that were dropped.
    pub pruned: u64,
    /// Sorted by key.
    pub entries: Vec<LogEntry>,
    /// A failure since the last delivered message.
    pub failure: Option<DeliveryFailure>,
}

/// Up to 0.7.0, the entries of some kinds were stored under a key of their own.
#[derive(Deserialize)]
struct StoredLog {
    v: u16,
    sequence: u64,
    pruned: u64,
    entries: Vec<LogEntry>,
    failure: Option<DeliveryFailure>,
    #[serde(default)]
    recent_kinds: Vec<LogEntry>,
}

impl From<StoredLog> for DeliveryLog {
    fn from(stored: StoredLog) -> Self {
        let StoredLog { v, sequence, pruned, mut entries, failure, recent_kinds } = stored;
        entries.extend(recent_kinds);
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        Self { v, sequence, pruned, entries, failure }
    }
}

/// The last message about an alert. Of two entries with the same key, the greater wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogEntry {
    pub key: AlertKey,
    /// Later than the entry that it replaces, whatever the sender's clock shows.
    pub at: Wall,
    pub sequence: u64,
    pub is_firing: bool,
    /// How often the alert has fired in close succession.
    pub occurrences: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DeliveryFailure {
    pub at: Wall,
    pub host: String,
    /// Contains neither the URL nor the response's body.
    pub error: String,
    /// The pause that the receiver has asked for.
    pub retry_after: Millis,
}

impl DeliveryLog {
    pub fn get(&self, key: &AlertKey) -> Option<&LogEntry> {
        self.entries.get(self.entries.binary_search_by(|entry| entry.key.cmp(key)).ok()?)
    }

    pub fn firing(&self) -> impl Iterator<Item = &LogEntry> {
        self.entries.iter().filter(|entry| entry.is_firing)
    }

    /// Commutative and idempotent.
    pub fn merge(&mut self, other: &Self) {
        let added = other.entries.iter().filter(|entry| !self.has_pruned(entry));
        let added = Vec::from_iter(added.cloned());
        self.entries.retain(|entry| !other.has_pruned(entry));
        self.entries.extend(added);
        self.entries.sort_by(|a, b| a.key.cmp(&b.key).then_with(|| b.cmp(a)));
        self.entries.dedup_by(|a, b| a.key == b.key);
        if (other.sequence, &other.failure) > (self.sequence, &self.failure) {
            (self.sequence, self.failure) = (other.sequence, other.failure.clone());
        }
        self.v = self.v.max(other.v);
        self.pruned = self.pruned.max(other.pruned);
        self.prune();
    }

    fn has_pruned(&self, entry: &LogEntry) -> bool {
        entry.sequence <= self.pruned && self.get(&entry.key).is_none()
    }

    fn prune(&mut self) {
        let resolved = self.entries.iter().filter(|entry| !entry.is_firing);
        let mut sequences = Vec::from_iter(resolved.map(|entry| Reverse(entry.sequence)));
        sequences.sort_unstable();
        if let Some(&Reverse(last)) = sequences.get(MAX_RESOLVED) {
            self.entries.retain(|entry| entry.is_firing || entry.sequence > last);
            self.pruned = self.pruned.max(last);
        }
    }
}
