//! Records that peers sent and that this node's disk did not take.
//!
//! A node goes by no record that is not on its disk. But the others do, and let go of slots for it: this node would see orphans and
//! start them. So it remembers which slots such records say that nobody is to run. It still takes over all others, for a host with a
//! full disk may be the last one.

use std::collections::BTreeMap;

use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::Instant;

use crate::desired::services::ScaleBody;
use crate::records::doubt::OFFERED;
use crate::slot::{Place, Slot};

/// Removals and counts, each with when it was offered last.
#[derive(Debug, Default)]
pub(super) struct Unstored(BTreeMap<Key, (Record, Instant)>);

impl Unstored {
    pub(super) fn note(&mut self, records: Vec<Record>, at: Instant) {
        self.0.retain(|_, (_, offered)| at.since(*offered) < OFFERED);
        for record in records {
            if self.0.get(&record.key).is_some_and(|(known, _)| known.order() > record.order()) {
                continue;
            }
            if record.key.kind == Kind::Scale
                || record.key.kind == Kind::Service && record.is_tombstone()
            {
                self.0.insert(record.key, (record, at));
            } else {
                self.0.remove(&record.key);
            }
        }
    }

    /// The slot's service was removed, or wants fewer replicas.
    pub(super) fn dismiss(&self, place: Place, registers: &Registers, at: Instant) -> bool {
        let news = |kind| {
            let (record, offered) = self.0.get(&Key { kind, id: place.service.0 })?;
            let later =
                registers.get(&record.key).is_none_or(|stored| stored.order() < record.order());
            (later && at.since(*offered) < OFFERED).then_some(record)
        };
        let scale = news(Kind::Scale)
            .and_then(|record| serde_json::from_slice::<ScaleBody>(record.body.as_ref()?).ok());
        news(Kind::Service).is_some()
            || matches!((place.slot, scale), (Slot::Index(index), Some(scale)) if index > scale.replicas)
    }
}
