//! Who writes a volume whose data follows its replica, and which members have copies of it.
//!
//! A tenure is one node's time as the writer. Its record is on two disks before a task writes there. So every node knows where
//! the newest data is, also after all of them were without power, and no slot is taken by a host that has nothing, or something
//! old.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::record::{AUTOMATIC, Digest, Key, Kind};
use membership::registers::Registers;
use serde::{Deserialize, Serialize};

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
    /// An operator has removed the volume, with all its copies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

/// What was written in a tenure after some round is in the history of nobody who goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lack {
    /// Whose tenure it was: that host keeps it.
    pub writer: NodeId,
    pub after: u64,
}

/// So many of them are remembered.
const LACKS: usize = 16;

impl Tenure {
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
