//! Who writes a volume whose data follows its replica, and which members have copies of it.
//!
//! A tenure is one node's time as the writer. Its record is on two disks before a task writes there. So every node knows where
//! the newest data is, also after all of them were without power, and no slot is taken by a host that has nothing, or something
//! old.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::record::{AUTOMATIC, Digest, Key, Kind};
use membership::registers::Registers;
use membership::time::Wall;
use serde::{Deserialize, Serialize};

use crate::io::volumes::{History, Origin};

/// The body of a record of `Kind::Volume`, beside the definitions of shared volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    pub v: u16,
    pub volume: String,
    pub writer: NodeId,
    /// The claim on the slot under which it is written.
    pub epoch: u64,
    pub since_ms: u64,
    /// Who is to keep a copy.
    pub copies: BTreeSet<NodeId>,
    /// Who has all that was written in this tenure, but for the last seconds.
    pub whole: BTreeSet<NodeId>,
    /// What this history lacks of other tenures, by their epochs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lacks: BTreeMap<u64, Lack>,
    /// The epochs of the latest tenures that were known when this one began, its own too; 0 stands before the first. Empty where an
    /// older program wrote the record.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub knows: BTreeSet<u64>,
    /// The sorted names of the volumes that are replicated together with this one, including it. Empty for a single volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub group: Vec<String>,
    /// An operator has removed the volume, with all its copies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

/// What was written in a tenure after some round is in the history of nobody who goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lack {
    /// Whose tenure it was: that host keeps it.
    pub writer: NodeId,
    /// `u64::MAX`: the next term continued on the same disk.
    pub after: u64,
}

/// So many of them are remembered.
const LACKS: usize = 16;

impl Tenure {
    /// The record of `writer`'s term `epoch`: `before` itself if it is that term already, or else a new one that follows it.
    pub(crate) fn begin(
        before: Option<&Self>,
        volume: &str,
        writer: NodeId,
        epoch: u64,
        wall: Wall,
    ) -> Self {
        if let Some(same) = before.filter(|it| (it.writer, it.epoch) == (writer, epoch)) {
            return same.clone();
        }
        let mut tenure = Self {
            v: 1,
            volume: volume.to_owned(),
            writer,
            epoch,
            since_ms: wall.0,
            copies: before.map(|it| &it.copies | &it.whole).unwrap_or_default(),
            whole: before.map(|it| it.whole.clone()).unwrap_or_default(),
            lacks: before.map(|it| it.lacks.clone()).unwrap_or_default(),
            knows: Self::known_after(before, epoch),
            group: before.map(|it| it.group.clone()).unwrap_or_default(),
            removed: false,
        };
        tenure.lacks.remove(&epoch);
        tenure.copies.remove(&writer);
        tenure.whole.remove(&writer);
        tenure
    }

    /// Records which earlier data this term starts from. A host that has more keeps it as a conflict copy.
    pub(crate) fn continue_from(&mut self, before: Option<&Self>, origin: Origin) {
        let writer = before.map(|it| it.writer).or(origin.giver).unwrap_or(self.writer);
        let base = origin.base.unwrap_or_default();
        let skipped: Vec<u64> =
            self.knows.iter().copied().filter(|it| *it > base.epoch && *it != self.epoch).collect();
        for epoch in skipped {
            let writer = self.lacks.get(&epoch).map_or(writer, |lack| lack.writer);
            self.lacks(epoch, Lack { writer, after: 0 });
        }
        if let Some(base) = origin.base.filter(|base| base.epoch != self.epoch) {
            self.lacks(base.epoch, Lack { writer, after: base.round });
        }
        self.copies.extend(origin.giver);
        self.whole.extend(origin.giver);
        if origin.replaced {
            // The previous writer stays a standby, so that the data can reach a host that the service may run on.
            self.copies.extend(Some(writer).filter(|writer| *writer != self.writer));
            self.whole.clear();
        }
    }

    /// No standby is in sync with a group that has grown.
    pub(crate) fn set_group(&mut self, volumes: &[String]) {
        if volumes.iter().any(|volume| *volume != self.volume && !self.group.contains(volume)) {
            self.whole.clear();
        }
        self.group = if volumes.len() > 1 { volumes.to_vec() } else { Vec::new() };
    }

    /// The records of this volume's group that agree with this one, sorted by name. They disagree while volumes join or leave.
    pub(crate) fn group_records(&self, registers: &Registers) -> Vec<Self> {
        if !self.group.contains(&self.volume) {
            return vec![self.clone()];
        }
        let records = self.group.iter().filter_map(|volume| Self::read(registers, volume));
        let key = (self.writer, self.epoch, &self.group);
        records.filter(|other| (other.writer, other.epoch, &other.group) == key).collect()
    }

    /// The standbys that are in sync for all of these volumes.
    pub(crate) fn in_sync(group: &[Self]) -> BTreeSet<NodeId> {
        let all = group.iter().map(|tenure| tenure.whole.clone());
        all.reduce(|one, other| &one & &other).unwrap_or_default()
    }

    pub(crate) fn history(&self) -> History {
        let last_rounds = self.lacks.iter().map(|(epoch, lack)| (*epoch, lack.after)).collect();
        History { last_rounds, epochs: self.knows.clone() }
    }

    pub(crate) fn lacks(&mut self, epoch: u64, lack: Lack) {
        self.lacks.insert(epoch, lack);
        while self.lacks.len() > LACKS {
            self.lacks.pop_first();
        }
    }

    /// What a tenure knows that begins where `present` stands.
    pub(crate) fn known_after(present: Option<&Self>, epoch: u64) -> BTreeSet<u64> {
        let mut known = present.map(|tenure| tenure.knows.clone()).unwrap_or_default();
        known.extend([present.map_or(0, |tenure| tenure.epoch), epoch]);
        known.into_iter().rev().take(LACKS).collect()
    }

    pub(crate) fn key(volume: &str) -> Key {
        Key { kind: Kind::Volume, id: Digest::of_bytes(format!("tenure {volume}").as_bytes()).0 }
    }

    pub(crate) fn read(registers: &Registers, volume: &str) -> Option<Self> {
        Self::by_id(registers, Self::key(volume).id)
    }

    /// By the id of its key.
    pub(crate) fn by_id(registers: &Registers, id: u128) -> Option<Self> {
        let body = registers.get(&Key { kind: Kind::Volume, id })?.body.as_deref()?;
        serde_json::from_slice::<Self>(body).ok().filter(|tenure| !tenure.removed)
    }

    /// With those of volumes that were removed.
    pub(crate) fn all(registers: &Registers) -> impl Iterator<Item = Self> + '_ {
        let records = registers.live(Kind::Volume).filter_map(|(_, record)| record.body.as_deref());
        records.filter_map(|body| serde_json::from_slice(body).ok())
    }

    /// The stored form. Of two tenures begun at once the later one stands; what the other wrote is kept by its host, which tells.
    pub(crate) fn stored(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec(self).unwrap_or_default();
        bytes.push(AUTOMATIC);
        bytes
    }

    /// The data is there, or all but the last seconds of it.
    pub(crate) fn is_at(&self, node: NodeId) -> bool {
        self.writer == node || self.whole.contains(&node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::conflict_copies::Aside;
    use crate::desired::volumes;

    #[test]
    fn each_record_of_volumes_is_read_as_what_it_is() {
        let tenure = Tenure {
            v: 1,
            volume: "db".to_owned(),
            writer: NodeId(1),
            epoch: 7,
            since_ms: 9,
            copies: [NodeId(u128::MAX)].into(),
            whole: BTreeSet::new(),
            lacks: [(5, Lack { writer: NodeId(2), after: 3 })].into(),
            knows: [0, 7].into(),
            group: vec!["db".to_owned(), "logs".to_owned()],
            removed: false,
        };
        let stored = tenure.stored();
        assert_eq!(serde_json::from_slice::<Tenure>(&stored).unwrap(), tenure);
        assert!(serde_json::from_slice::<volumes::Body>(&stored).is_err());
        assert!(serde_json::from_slice::<Aside>(&stored).is_err());
        let shared = volumes::Body { v: 1, spec: serde_json::json!({ "Name": "a" }) };
        assert!(serde_json::from_slice::<Tenure>(&serde_json::to_vec(&shared).unwrap()).is_err());
        assert!(tenure.is_at(NodeId(1)) && !tenure.is_at(NodeId(u128::MAX)));
    }

    #[test]
    fn a_tenure_knows_the_latest_ones_before_it() {
        let released = r#"{"v":1,"volume":"db","writer":WRITER,"epoch":10,"since_ms":9,"copies":[],"whole":[]}"#;
        let released = released.replace("WRITER", &serde_json::to_string(&NodeId(1)).unwrap());
        let old: Tenure = serde_json::from_str(&released).unwrap();
        let next = |tenure: Tenure, epoch| Tenure {
            epoch,
            knows: Tenure::known_after(Some(&tenure), epoch),
            ..tenure
        };
        assert_eq!(next(old.clone(), 20).knows, [10, 20].into());
        assert_eq!((100..120).fold(old, next).knows, (104..120).collect());
        assert_eq!(Tenure::known_after(None, 10), [0, 10].into());
    }
}
