//! Records from peers that this node failed to write to disk.
//!
//! A node acts only on records that are on its disk. Its peers do act on these records and release slots, which this
//! node would then see as orphans and start. It therefore remembers which slots the unstored records remove. It still
//! takes over all other slots, because a host with a full disk may be the last one left.

use std::collections::BTreeMap;

use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::Instant;

use crate::desired::services::ScaleBody;
use crate::records::catch_up::REOFFER_WINDOW;
use crate::slot::{Slot, SlotId};

/// Service removals and replica counts, each with the time it was last received.
#[derive(Debug, Default)]
pub(super) struct UnstoredRecords(BTreeMap<Key, (Record, Instant)>);

impl UnstoredRecords {
    pub(super) fn note(&mut self, records: Vec<Record>, at: Instant) {
        self.0.retain(|_, (_, offered)| at.since(*offered) < REOFFER_WINDOW);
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

    /// Whether an unstored record removes the slot's service or scales the slot away.
    pub(super) fn removes_slot(&self, slot_id: SlotId, registers: &Registers, at: Instant) -> bool {
        let newer = |kind| {
            let (record, offered) = self.0.get(&Key { kind, id: slot_id.service.0 })?;
            let later =
                registers.get(&record.key).is_none_or(|stored| stored.order() < record.order());
            (later && at.since(*offered) < REOFFER_WINDOW).then_some(record)
        };
        let scale = newer(Kind::Scale)
            .and_then(|record| serde_json::from_slice::<ScaleBody>(record.body.as_ref()?).ok());
        newer(Kind::Service).is_some()
            || matches!((slot_id.slot, scale), (Slot::Index(index), Some(scale)) if !scale.gaps.has_slot(scale.replicas, index))
    }
}
