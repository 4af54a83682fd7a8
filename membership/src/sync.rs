//! Anti-entropy of desired state: two nodes compare roots, then buckets, then keys, and exchange only
//! what differs.
//!
//! ```text
//! A                              B
//! Root(a)              ->        equal: done
//!                      <-        Buckets: all of B's bucket digests
//! Keys: what A holds   ->
//! in differing buckets <-        Records: what A lacks;  Want: what B lacks
//! Records              ->
//! ```
//!
//! The protocol is stateless: each response depends only on the message and the local records. Any step may be lost,
//! duplicated or delayed, and the next round repairs the remaining differences. Each response is bounded by
//! [`MAX_ANSWER_BYTES`]; the rest waits for the next round.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::clock::Stamp;
use crate::id::NodeId;
use crate::message::Message;
use crate::record::{Digest, Key, Record};
use crate::registers::{BUCKETS, Registers};

/// Maximum size of one message of records, in bytes. A larger record is sent on its own.
pub const MAX_BATCH_BYTES: usize = 256 * 1024;
/// Maximum bytes of records in the response to one step. The rest waits for the next round.
pub const MAX_ANSWER_BYTES: usize = 4 * 1024 * 1024;
/// Maximum keys in one [`SyncMessage::Keys`] or [`SyncMessage::Want`]: about 30 KiB.
pub const MAX_KEYS: usize = 512;
/// Maximum ranges in one [`SyncMessage::Keys`], so that an empty node does not request everything in one step.
const MAX_RANGES: usize = 16;

/// One step of the anti-entropy protocol. Append only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncMessage {
    /// The sender's root. There is no response if the receiver's root is equal.
    Root(Digest),
    /// The digests of the sender's non-empty buckets.
    Buckets(Vec<(u8, Digest)>),
    /// The sender's record versions in some buckets, so that the receiver can send missing or newer records.
    Keys(Vec<KeyRange>),
    /// A request for these records.
    Want(Vec<Key>),
}

/// The sender's record versions in a key range of one bucket. Expired tombstones are listed, so that a node that was
/// offline for days learns of them, but are not sent to a node that lacks the deleted record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    pub bucket: u8,
    /// The exclusive lower bound, or `None` for the start of the bucket.
    pub after: Option<Key>,
    /// The inclusive upper bound, or `None` for the end of the bucket.
    pub until: Option<Key>,
    pub held: Vec<Holding>,
}

/// The version of the sender's record for one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    pub key: Key,
    pub stamp: Stamp,
    pub writer: NodeId,
    pub digest: Digest,
}

impl KeyRange {
    fn covers(&self, key: &Key) -> bool {
        self.after.is_none_or(|after| *key > after) && self.until.is_none_or(|until| *key <= until)
    }
}

/// Returns the message that starts a round. Send it periodically to some peer, and to any peer whose published root
/// keeps differing.
pub fn start(registers: &Registers) -> SyncMessage {
    SyncMessage::Root(registers.root())
}

/// Like [`start`], but any peer that has records responds, so that [`shows_same_records`] can confirm that it has ours.
pub fn start_check() -> SyncMessage {
    SyncMessage::Root(Digest::default())
}

/// Whether a peer's `step` shows that it has the same records as this node.
pub fn shows_same_records(registers: &Registers, step: &SyncMessage) -> bool {
    match step {
        SyncMessage::Buckets(theirs) => *theirs == digests(registers),
        SyncMessage::Root(_) | SyncMessage::Keys(_) | SyncMessage::Want(_) => false,
    }
}

/// Returns the responses to a peer's `step`. [`Message::Records`] are sent without `confirm`.
pub fn answer(registers: &Registers, step: &SyncMessage) -> Vec<Message> {
    match step {
        SyncMessage::Root(root) if *root == registers.root() => Vec::new(),
        SyncMessage::Root(_) => vec![Message::Sync(SyncMessage::Buckets(digests(registers)))],
        SyncMessage::Buckets(theirs) => differing_keys(registers, theirs),
        SyncMessage::Keys(ranges) => reconcile_ranges(registers, ranges),
        SyncMessage::Want(keys) => {
            let mut batches = Batches::default();
            for key in keys.iter().collect::<BTreeSet<_>>() {
                registers.get(key).into_iter().for_each(|record| batches.add(record));
            }
            batches.finish()
        }
    }
}

fn buckets() -> impl Iterator<Item = u8> {
    0..=u8::MAX
}

fn digests(registers: &Registers) -> Vec<(u8, Digest)> {
    let mut digests = Vec::with_capacity(BUCKETS);
    digests.extend(buckets().map(|bucket| (bucket, registers.bucket_digest(bucket))));
    digests.retain(|(_, digest)| *digest != Digest::default());
    digests
}

/// Lists this node's record versions in the buckets that differ from `theirs`.
fn differing_keys(registers: &Registers, theirs: &[(u8, Digest)]) -> Vec<Message> {
    let theirs: BTreeMap<u8, Digest> = theirs.iter().copied().collect();
    let mut messages = Vec::new();
    let mut ranges: Vec<KeyRange> = Vec::new();
    let mut key_count = 0;
    let mut flush = |ranges: &mut Vec<KeyRange>| {
        if !ranges.is_empty() {
            messages.push(Message::Sync(SyncMessage::Keys(std::mem::take(ranges))));
        }
    };
    for bucket in buckets() {
        let their = theirs.get(&bucket).copied().unwrap_or_default();
        if their == registers.bucket_digest(bucket) {
            continue;
        }
        for range in split(bucket, &registers.versions_in(bucket).collect::<Vec<_>>()) {
            if key_count + range.held.len() > MAX_KEYS || ranges.len() == MAX_RANGES {
                flush(&mut ranges);
                key_count = 0;
            }
            key_count += range.held.len();
            ranges.push(range);
        }
    }
    flush(&mut ranges);
    messages
}

/// Splits a bucket into ranges of at most [`MAX_KEYS`] keys that together cover all of it.
fn split(bucket: u8, held: &[Holding]) -> Vec<KeyRange> {
    let mut ranges: Vec<KeyRange> = held
        .chunks(MAX_KEYS)
        .map(|chunk| KeyRange {
            bucket,
            after: None,
            until: chunk.last().map(|held| held.key),
            held: chunk.to_vec(),
        })
        .collect();
    if ranges.is_empty() {
        ranges.push(KeyRange { bucket, after: None, until: None, held: Vec::new() });
    }
    let mut before = None;
    for range in &mut ranges {
        range.after = before;
        before = range.until;
    }
    if let Some(last) = ranges.last_mut() {
        last.until = None;
    }
    ranges
}

/// Sends the records in the ranges that the peer lacks, and requests those that are newer on the peer.
fn reconcile_ranges(registers: &Registers, ranges: &[KeyRange]) -> Vec<Message> {
    let mut batches = Batches::default();
    let mut requested = BTreeSet::new();
    for range in ranges {
        let theirs: BTreeMap<Key, &Holding> = range.held.iter().map(|h| (h.key, h)).collect();
        for their in theirs.values() {
            let Some(ours) = registers.version_of(&their.key) else {
                requested.insert(their.key);
                continue;
            };
            if ours.digest == their.digest {
                continue;
            }
            // If a writer reused a stamp, both send and request; the digest breaks the tie during the merge.
            if (ours.stamp, ours.writer) >= (their.stamp, their.writer) {
                registers.get(&their.key).into_iter().for_each(|record| batches.add(record));
            }
            if (ours.stamp, ours.writer) <= (their.stamp, their.writer) {
                requested.insert(their.key);
            }
        }
        registers
            .counted_in(range.bucket)
            .filter(|key| range.covers(key) && !theirs.contains_key(key))
            .filter_map(|key| registers.get(&key))
            .for_each(|record| batches.add(record));
    }
    let mut messages = batches.finish();
    let requested: Vec<Key> = requested.into_iter().collect();
    messages
        .extend(requested.chunks(MAX_KEYS).map(|c| Message::Sync(SyncMessage::Want(c.to_vec()))));
    messages
}

/// Splits records into messages, up to the size limit of one response.
#[derive(Default)]
struct Batches {
    messages: Vec<Message>,
    batch: Vec<Record>,
    batch_bytes: usize,
    total_bytes: usize,
}

impl Batches {
    fn add(&mut self, record: &Record) {
        // An upper bound of the encoded size: ids and digests take up to 17 bytes each.
        let bytes = 128 + 17 * record.ancestors.len() + record.body.as_ref().map_or(0, Vec::len);
        // Always include the first record, however large, or it would never be sent.
        if self.total_bytes > 0 && self.total_bytes + bytes > MAX_ANSWER_BYTES {
            return;
        }
        if self.batch_bytes + bytes > MAX_BATCH_BYTES {
            self.flush();
        }
        self.batch.push(record.clone());
        self.batch_bytes += bytes;
        self.total_bytes += bytes;
    }

    fn flush(&mut self) {
        if !self.batch.is_empty() {
            let records = std::mem::take(&mut self.batch);
            self.messages.push(Message::Records { records, confirm: false });
        }
        self.batch_bytes = 0;
    }

    fn finish(mut self) -> Vec<Message> {
        self.flush();
        self.messages
    }
}
