//! Writer terms: the writer of a replicated volume and the members that hold copies of it.
//!
//! A term is one node's period as the writer. Its record is on two disks before a task writes to the volume, and on a
//! majority unless the volume is `available`. Every node
//! therefore knows where the newest data is, even after a cluster-wide power loss, and no slot is claimed by a host
//! whose data is missing or stale.
//!
//! A member does not confirm a record that has lost against another writer's. After a membership change, a node that
//! has no record for an existing service first syncs its records with its peers, for up to 15 s, before it treats the
//! volume as new.
//!
//! A copy is identified by the term's epoch and a round number. Each process adds its own 16-bit pseudorandom offset to
//! a new epoch, so that two writers in a network partition are unlikely to choose the same one.

mod generations;

use std::collections::{BTreeMap, BTreeSet};

use membership::clock::Stamp;
use membership::id::NodeId;
use membership::record::{AUTOMATIC, Key, Kind, Record};
use membership::registers::Registers;
use membership::time::{Millis, Wall};
use serde::{Deserialize, Serialize};
use shoal_model::io::volumes::{History, Origin};
use shoal_model::record_keys;

/// The record of a writer term. It shares `Kind::Volume` with shared volume definitions and conflict copies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterTerm {
    pub v: u16,
    pub volume: String,
    pub writer: NodeId,
    /// The epoch of the slot claim under which the volume is written.
    pub epoch: u64,
    pub since_ms: u64,
    /// The hosts assigned to keep a standby copy.
    pub copies: BTreeSet<NodeId>,
    /// The standbys that have all writes of this term, except for the last few seconds.
    #[serde(rename = "whole")]
    pub in_sync: BTreeSet<NodeId>,
    /// The writes of other terms that are missing from this history, by epoch.
    #[serde(rename = "lacks", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gaps: BTreeMap<u64, HistoryGap>,
    /// The epochs of the latest terms known when this term began, including its own. 0 precedes the first term. Empty
    /// if they were not recorded.
    #[serde(rename = "knows", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub known_epochs: BTreeSet<u64>,
    /// The sorted names of the volumes that are replicated together with this one, including it. Empty for a single volume.
    #[serde(rename = "group", default, skip_serializing_if = "Vec::is_empty")]
    pub bundle: Vec<String>,
    /// The epoch in which each of the others last joined this volume. Their histories were separate before it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub joined: BTreeMap<String, u64>,
    /// The writer has lost the data and no host with a copy may run the task, so the standbys fetch it themselves.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub missing: bool,
    /// An operator has removed the volume, with all its copies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// The removal has only moved the writer's data out of the cluster, so writes that this data lacks become conflict copies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub moved: bool,
    /// Set if the term began with a failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<FailoverLoss>,
    /// A recent failover with which an earlier term began. Every start of a task begins a term, and must not hide that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_failover: Option<Failover>,
    /// How often an operator has given up the data of a group's member, or of an unfenced writer. The term of the highest generation counts.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub generation: u32,
    /// The member was replaced, and its next task starts on the writer with empty volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starts_empty: bool,
    /// The replaced member was the primary, and does not start until another member has taken that role over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_primary: bool,
    /// The data goes back to the empty volumes of a replaced member, and nothing has been restored or promoted since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_replacement: bool,
    /// A group's member has written in this term, and a standby may lack some of that. This outlasts the removal of the service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_member_writes: bool,
    /// Set if the term began while its host was writing, as when a bundle gets another owner: the epoch of the last promotion. Such a
    /// term is recorded before the volume is marked with it, and the host may stop in between.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promoted_epoch: Option<u64>,
    /// The hosts that may be writing this unfenced volume on the other side of a network partition.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub absent: BTreeSet<NodeId>,
    /// Whether the writer stops without a lease. `None` before protocol 23, where the policy of the services decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fenced: Option<bool>,
    /// The volumes of the bundle that were empty when they joined it, until the standbys have their first copy. The earlier copies
    /// of the other volumes, with these empty, are a state that the bundle has had.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub joined_empty: BTreeSet<String>,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// How long lost writes are shown, so that an operator who was asleep still sees them.
const LOST_WRITES_WINDOW: Millis = Millis::from_secs(86_400);

/// A failover that may have lost writes, with the term that it began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    pub loss: FailoverLoss,
    pub successor: NodeId,
    pub epoch: u64,
    pub since_ms: u64,
}

impl Failover {
    pub(crate) fn is_recent(&self, now: Wall) -> bool {
        now.since(Wall(self.since_ms)) <= LOST_WRITES_WINDOW
    }
}

/// The writes that a failover has left on the previous writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverLoss {
    pub writer: NodeId,
    /// `None` if the age of the copy was unknown.
    pub at_most: Option<Millis>,
}

/// A gap in a volume's history: the writes of a term after round `after` did not reach later writers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryGap {
    /// The writer of that term, which keeps the missing writes.
    pub writer: NodeId,
    /// `u64::MAX`: the next term continued on the same disk.
    pub after: u64,
}

/// Maximum number of gaps, and of known epochs, in a record.
const MAX_HISTORY: usize = 16;

impl WriterTerm {
    /// The record of `writer`'s term `epoch`: `before` itself if it is that term already, or else a new one that follows it.
    pub(crate) fn begin(
        before: Option<&Self>,
        volume: &str,
        writer: NodeId,
        epoch: u64,
        wall: Wall,
    ) -> Self {
        // The task of a replaced member may get the epoch of the replacement, and must still end its order to start empty.
        let is_same =
            |term: &&Self| (term.writer, term.epoch) == (writer, epoch) && !term.starts_empty;
        if let Some(same) = before.filter(is_same) {
            return same.clone();
        }
        let mut term = Self {
            v: 1,
            volume: volume.to_owned(),
            writer,
            epoch,
            since_ms: wall.0,
            copies: before.map(|term| &term.copies | &term.in_sync).unwrap_or_default(),
            in_sync: before.map(|term| term.in_sync.clone()).unwrap_or_default(),
            gaps: before.map(|term| term.gaps.clone()).unwrap_or_default(),
            known_epochs: Self::known_after(before, epoch),
            bundle: before.map(|term| term.bundle.clone()).unwrap_or_default(),
            joined: before.map(|term| term.joined.clone()).unwrap_or_default(),
            missing: false,
            removed: false,
            moved: false,
            loss: None,
            earlier_failover: before
                .and_then(Self::last_failover)
                .filter(|last| last.is_recent(wall)),
            generation: before.map_or(0, |term| term.generation),
            starts_empty: false,
            awaits_primary: false,
            follows_replacement: before.is_some_and(Self::is_replacement),
            has_member_writes: false,
            promoted_epoch: None,
            absent: BTreeSet::new(),
            fenced: before.and_then(|term| term.fenced),
            joined_empty: before
                .filter(|term| term.writer == writer)
                .map(|term| term.joined_empty.clone())
                .unwrap_or_default(),
        };
        term.gaps.remove(&epoch);
        term.copies.remove(&writer);
        term.in_sync.remove(&writer);
        term
    }

    /// The term in which `writer` starts with an empty volume. Every existing copy becomes a conflict copy.
    pub(crate) fn replaced_on(&self, writer: NodeId, epoch: u64, wall: Wall) -> Self {
        let mut term = Self::begin(Some(self), &self.volume, writer, epoch, wall);
        term.continue_from(Some(self), Origin::default());
        Self {
            copies: BTreeSet::new(),
            in_sync: BTreeSet::new(),
            generation: self.generation.saturating_add(1),
            starts_empty: true,
            ..term
        }
    }

    /// Whether the volume's data was last given up by the replacement of its member.
    pub(crate) fn is_replacement(&self) -> bool {
        self.starts_empty || self.follows_replacement
    }

    pub(crate) fn last_failover(&self) -> Option<Failover> {
        let Self { writer: successor, epoch, since_ms, .. } = *self;
        let loss = self.loss.filter(|loss| loss.at_most != Some(Millis::ZERO));
        loss.map(|loss| Failover { loss, successor, epoch, since_ms }).or(self.earlier_failover)
    }

    /// Records which earlier data this term starts from. Writes of earlier terms that this data lacks are recorded as
    /// gaps. A host that has them sets its data aside as a conflict copy.
    pub(crate) fn continue_from(&mut self, before: Option<&Self>, origin: Origin) {
        let writer = before.map(|term| term.writer).or(origin.source).unwrap_or(self.writer);
        // The base is the epoch and round of the copy that this term starts from. All writes of later terms are missing
        // from it.
        let base = origin.base.unwrap_or_default();
        let skipped: Vec<u64> = self
            .known_epochs
            .iter()
            .copied()
            .filter(|known| *known > base.epoch && *known != self.epoch)
            .collect();
        // The record of the base's term was overwritten, so it is unknown how much of the recorded term the base contains.
        let unrelated = before
            .map(|term| term.epoch)
            .filter(|earlier| *earlier < base.epoch && *earlier != self.epoch);
        for epoch in skipped.into_iter().chain(unrelated) {
            let writer = self.gaps.get(&epoch).map_or(writer, |gap| gap.writer);
            self.record_gap(epoch, HistoryGap { writer, after: 0 });
        }
        if let Some(base) = origin.base.filter(|base| base.epoch != self.epoch) {
            self.record_gap(base.epoch, HistoryGap { writer, after: base.round });
        }
        self.copies.extend(origin.source);
        self.in_sync.extend(origin.source);
        if origin.replaced {
            // The previous writer stays a standby, so that the data can reach a host that the service may run on.
            self.copies.extend(Some(writer).filter(|writer| *writer != self.writer));
            self.in_sync.clear();
            self.joined_empty.clear();
        }
    }

    /// No standby is in sync with a bundle that has grown, unless the new volumes were empty.
    pub(crate) fn set_bundle(&mut self, volumes: &[String]) {
        for added in
            volumes.iter().filter(|other| **other != self.volume && !self.bundle.contains(other))
        {
            if !self.joined_empty.contains(added) {
                self.in_sync.clear();
            }
            self.joined.insert(added.clone(), self.epoch);
        }
        self.joined.retain(|volume, _| volumes.contains(volume));
        self.joined_empty.retain(|volume| volumes.contains(volume));
        // The standbys' copies were those of the volumes that have left.
        if self.joined_empty.len() == volumes.len() {
            self.joined_empty.clear();
            self.in_sync.clear();
        }
        self.bundle = if volumes.len() > 1 { volumes.to_vec() } else { Vec::new() };
    }

    /// The standbys that are in sync for all of these volumes.
    pub(crate) fn in_sync_for_all<'a>(
        bundle: impl IntoIterator<Item = &'a Self>,
    ) -> BTreeSet<NodeId> {
        let all = bundle.into_iter().map(|term| term.in_sync.clone());
        all.reduce(|one, other| &one & &other).unwrap_or_default()
    }

    /// The latest epoch in which the record shows `node` as the writer.
    pub(crate) fn last_epoch_of(&self, node: NodeId) -> Option<u64> {
        let earlier = self.gaps.iter().filter(|(_, gap)| gap.writer == node);
        earlier.map(|(epoch, _)| *epoch).chain((self.writer == node).then_some(self.epoch)).max()
    }

    pub(crate) fn history(&self) -> History {
        let last_rounds: BTreeMap<_, _> =
            self.gaps.iter().map(|(epoch, gap)| (*epoch, gap.after)).collect();
        History {
            last_rounds,
            epochs: self.known_epochs.clone(),
            promoted_epoch: self.promoted_epoch,
            joined_empty: self.joined_empty.contains(&self.volume),
        }
    }

    pub(crate) fn record_gap(&mut self, epoch: u64, gap: HistoryGap) {
        self.gaps.insert(epoch, gap);
        while self.gaps.len() > MAX_HISTORY {
            self.gaps.pop_first();
        }
    }

    /// Returns the known epochs of a term that follows `current`.
    pub(crate) fn known_after(current: Option<&Self>, epoch: u64) -> BTreeSet<u64> {
        let mut known = current.map(|term| term.known_epochs.clone()).unwrap_or_default();
        known.extend([current.map_or(0, |term| term.epoch), epoch]);
        known.into_iter().rev().take(MAX_HISTORY).collect()
    }

    pub(crate) fn key(volume: &str) -> Key {
        record_keys::writer_term(volume)
    }

    fn of(record: &Record) -> Option<Self> {
        serde_json::from_slice(record.body.as_deref()?).ok()
    }

    /// Returns the stored form. Of two concurrent terms the later one wins, without a conflict record. The other term's
    /// host keeps its writes and reports them.
    pub(crate) fn stored(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).unwrap_or_default();
        bytes.push(AUTOMATIC);
        bytes
    }

    /// The keys and bodies of all records that store this term.
    pub(crate) fn records(&self) -> Vec<(Key, Vec<u8>)> {
        let mut records = vec![(Self::key(&self.volume), self.stored())];
        records.extend(generations::record_of(self));
        records
    }

    /// Whether the two volumes list each other, and have shared a term since they last joined. Volumes that are only
    /// joining a bundle have separate histories.
    fn is_replicated_with(&self, other: &Self) -> bool {
        let joined = self.joined.get(&other.volume).max(other.joined.get(&self.volume));
        let mut shared = self.known_epochs.intersection(&other.known_epochs);
        !self.removed
            && !other.removed
            && self.bundle.contains(&other.volume)
            && other.bundle.contains(&self.volume)
            && shared.any(|epoch| *epoch > 0 && Some(epoch) >= joined)
    }

    /// Whether `node` has the data, except possibly for the last few seconds, or must fetch it from a host that does.
    pub(crate) fn has_data_on(&self, node: NodeId) -> bool {
        self.writer == node
            || self.in_sync.contains(&node)
            || self.missing && self.copies.contains(&node)
    }
}

/// The latest term of each volume, decoded once per change. Keyed by the id of its register.
///
/// The records of a bundle are written together, but may arrive one by one. The latest of them therefore stands for the whole
/// bundle. Its volumes could otherwise be promoted separately, from different points in time.
#[derive(Debug, Default)]
pub(crate) struct WriterTerms {
    /// Each volume's own term, with the stamp of its record.
    stored: BTreeMap<u128, (Stamp, WriterTerm)>,
    /// The term that counts for each volume, which may be a later one of another volume in its bundle.
    effective: BTreeMap<u128, WriterTerm>,
    version: u64,
}

impl WriterTerms {
    /// A number that increases whenever a term may have changed.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn read(registers: &Registers) -> Self {
        let mut terms = Self::default();
        registers.live(Kind::Volume).for_each(|(id, _)| terms.refresh(id, registers));
        terms
    }

    /// Reads only the terms in these registers.
    pub(super) fn read_subset(ids: &BTreeSet<u128>, registers: &Registers) -> Self {
        let mut terms = Self::default();
        ids.iter().for_each(|id| terms.refresh(*id, registers));
        let bundles = terms.stored.values().flat_map(|(_, term)| &term.bundle);
        let partners: BTreeSet<u128> = bundles.map(|volume| WriterTerm::key(volume).id).collect();
        partners.difference(ids).for_each(|id| terms.refresh(*id, registers));
        terms.effective.retain(|id, _| ids.contains(id));
        terms
    }

    /// The registers whose effective term may depend on this one, including itself. `None` if it holds no term.
    pub(crate) fn dependents(&self, id: u128) -> Option<Vec<u128>> {
        let volume = &self.stored.get(&id)?.1.volume;
        let partners = self.stored.iter().filter(|(_, (_, term))| term.bundle.contains(volume));
        Some(partners.map(|(partner, _)| *partner).chain([id]).collect())
    }

    /// Decodes a `Kind::Volume` register again after it changed.
    pub(crate) fn refresh(&mut self, id: u128, registers: &Registers) {
        let record = registers.get(&Key { kind: Kind::Volume, id });
        // The record of a generation belongs to the register of its volume's term.
        let key = record.and_then(generations::decode).map(|term| WriterTerm::key(&term.volume));
        let (id, record) = key.map_or((id, record), |key| (key.id, registers.get(&key)));
        let stored = record.and_then(|record| Some((record.stamp, WriterTerm::of(record)?)));
        self.set(id, stored.map(|stored| generations::latest(stored, registers)));
    }

    fn set(&mut self, id: u128, stored: Option<(Stamp, WriterTerm)>) {
        self.version += 1;
        let before = self.stored.remove(&id);
        let bundles = before.iter().chain(&stored).flat_map(|(_, term)| &term.bundle);
        let affected: BTreeSet<u128> =
            bundles.map(|volume| WriterTerm::key(volume).id).chain([id]).collect();
        self.stored.extend(stored.map(|entry| (id, entry)));
        for id in affected {
            match self.effective_term(id) {
                Some(term) => self.effective.insert(id, term),
                None => self.effective.remove(&id),
            };
        }
    }

    /// The volume's own term, unless a volume that is replicated with it has a later one with another writer or epoch.
    /// The generation, which counts replacements of a group's member, is compared before the stamp.
    fn effective_term(&self, id: u128) -> Option<WriterTerm> {
        let (stamp, own) = self.stored.get(&id)?;
        let bundle =
            own.bundle.iter().filter_map(|volume| self.stored.get(&WriterTerm::key(volume).id));
        let later = bundle.filter(|(other, term)| {
            (term.generation, other) > (own.generation, stamp) && own.is_replicated_with(term)
        });
        let latest =
            later.max_by_key(|(stamp, term)| (term.generation, *stamp)).map(|(_, term)| term);
        let other_term = latest.filter(|term| (term.writer, term.epoch) != (own.writer, own.epoch));
        Some(WriterTerm { volume: own.volume.clone(), ..other_term.unwrap_or(own).clone() })
    }

    pub(crate) fn get(&self, volume: &str) -> Option<&WriterTerm> {
        self.by_id(WriterTerm::key(volume).id)
    }

    /// The term in the volume's own record, even if a later one of its bundle counts instead.
    pub(crate) fn get_stored(&self, volume: &str) -> Option<&WriterTerm> {
        self.stored.get(&WriterTerm::key(volume).id).map(|(_, term)| term)
    }

    pub(crate) fn by_id(&self, id: u128) -> Option<&WriterTerm> {
        self.latest(id).filter(|term| !term.removed)
    }

    /// The latest term, even if the volume has been removed since.
    pub(crate) fn latest(&self, id: u128) -> Option<&WriterTerm> {
        self.effective.get(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &WriterTerm> {
        self.with_removed().filter(|term| !term.removed)
    }

    pub(crate) fn with_removed(&self) -> impl Iterator<Item = &WriterTerm> {
        self.effective.values()
    }

    /// Whether the record is a term that has lost against another term of its volume.
    pub(crate) fn is_superseded(&self, record: &Record) -> bool {
        let current =
            if record.key.kind == Kind::Volume { self.effective.get(&record.key.id) } else { None };
        let Some((current, term)) =
            current.and_then(|current| Some((current, WriterTerm::of(record)?)))
        else {
            return false;
        };
        !term.removed && (term.writer, term.epoch) != (current.writer, current.epoch)
    }

    /// The terms of a volume's bundle that agree with `term`, sorted by name. They disagree while volumes join or leave.
    pub(crate) fn bundle_of<'a>(&'a self, term: &'a WriterTerm) -> Vec<&'a WriterTerm> {
        if !term.bundle.contains(&term.volume) {
            return vec![term];
        }
        let terms = term.bundle.iter().filter_map(|volume| self.get(volume));
        let key = (term.writer, term.epoch, &term.bundle);
        terms.filter(|other| (other.writer, other.epoch, &other.bundle) == key).collect()
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::io::volumes::Position;

    use super::*;
    use crate::desired::conflict_copies::ConflictCopyRecord;
    use crate::desired::volumes;

    #[test]
    fn volume_record_types_are_not_confused() {
        let term = WriterTerm {
            v: 1,
            volume: "db".to_owned(),
            writer: NodeId(1),
            epoch: 7,
            since_ms: 9,
            copies: [NodeId(u128::MAX)].into(),
            in_sync: BTreeSet::new(),
            gaps: [(5, HistoryGap { writer: NodeId(2), after: 3 })].into(),
            known_epochs: [0, 7].into(),
            bundle: vec!["db".to_owned(), "logs".to_owned()],
            joined: [("logs".to_owned(), 7)].into(),
            missing: false,
            removed: false,
            moved: false,
            earlier_failover: None,
            loss: None,
            generation: 0,
            starts_empty: false,
            awaits_primary: false,
            follows_replacement: false,
            has_member_writes: false,
            promoted_epoch: None,
            absent: BTreeSet::new(),
            fenced: None,
            joined_empty: BTreeSet::new(),
        };
        let stored = term.stored();
        assert_eq!(serde_json::from_slice::<WriterTerm>(&stored).unwrap(), term);
        assert!(serde_json::from_slice::<volumes::SharedVolumeBody>(&stored).is_err());
        assert!(serde_json::from_slice::<ConflictCopyRecord>(&stored).is_err());
        let shared = volumes::SharedVolumeBody { v: 1, spec: serde_json::json!({ "Name": "a" }) };
        assert!(
            serde_json::from_slice::<WriterTerm>(&serde_json::to_vec(&shared).unwrap()).is_err()
        );
        assert!(term.has_data_on(NodeId(1)) && !term.has_data_on(NodeId(u128::MAX)));
    }

    /// Without the gap, the recorded writer would take its data for an outdated copy and delete it.
    #[test]
    fn recorded_term_is_a_gap_if_the_base_is_from_an_unrecorded_one() {
        let recorded = WriterTerm::begin(None, "db", NodeId(1), 10, Wall(0));
        let mut term = WriterTerm::begin(Some(&recorded), "db", NodeId(3), 30, Wall(0));
        let base = Some(Position { epoch: 20, round: 5 });
        term.continue_from(Some(&recorded), Origin { base, ..Origin::default() });
        assert!(term.history().excludes(Position { epoch: 10, round: 7 }, true, 30));
    }

    #[test]
    fn latest_record_of_a_bundle_stands_for_all_its_volumes() {
        let both = ["db".to_owned(), "log".to_owned()];
        let term = |volume, before: Option<&WriterTerm>, epoch: u64| {
            let mut term = WriterTerm::begin(before, volume, NodeId(epoch.into()), epoch, Wall(0));
            term.set_bundle(&both);
            term
        };
        let bundle_of_db = |records: [WriterTerm; 2]| {
            let mut terms = WriterTerms::default();
            for term in records {
                let stamp = Stamp { ms: term.epoch, counter: 0 };
                terms.set(WriterTerm::key(&term.volume).id, Some((stamp, term)));
            }
            let bundle = terms.bundle_of(terms.get("db").unwrap());
            Vec::from_iter(bundle.iter().map(|term| (term.volume.clone(), term.epoch)))
        };
        let (db, log) = (term("db", None, 10), term("log", None, 10));
        let next_log = term("log", Some(&log), 20);
        let whole = both.clone().map(|volume| (volume, 20));
        assert_eq!(bundle_of_db([db.clone(), next_log.clone()]), whole);
        assert_eq!(bundle_of_db([next_log, db.clone()]), whole);
        let mut alone = term("log", Some(&log), 20);
        alone.set_bundle(&both[1..]);
        let rejoining = term("log", Some(&alone), 30);
        assert_eq!(bundle_of_db([db.clone(), rejoining]), [("db".to_owned(), 10)]);
        let joining = term("log", None, 20);
        assert_eq!(bundle_of_db([db, joining]), [("db".to_owned(), 10)]);
    }

    #[test]
    fn term_remembers_the_latest_preceding_epochs() {
        let released = r#"{"v":1,"volume":"db","writer":WRITER,"epoch":10,"since_ms":9,"copies":[],"whole":[]}"#;
        let released = released.replace("WRITER", &serde_json::to_string(&NodeId(1)).unwrap());
        let old: WriterTerm = serde_json::from_str(&released).unwrap();
        let next = |term: WriterTerm, epoch| WriterTerm {
            epoch,
            known_epochs: WriterTerm::known_after(Some(&term), epoch),
            ..term
        };
        assert_eq!(next(old.clone(), 20).known_epochs, [10, 20].into());
        assert_eq!((100..120).fold(old, next).known_epochs, (104..120).collect());
        assert_eq!(WriterTerm::known_after(None, 10), [0, 10].into());
    }
}
