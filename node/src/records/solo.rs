//! Writer records that were acknowledged from this node's disk alone, because no other member was alive.
//!
//! A task may start some time after that. If a member has come back by then, the record must reach a second disk first, as it
//! would have had to a moment earlier.

use membership::id::ServiceId;
use membership::record::Record;
use membership::time::Instant;

use crate::desired::tenures::Tenure;
use crate::io::command::Reply;
use crate::node::Node;
use crate::records::queue::{OFFER_AGAIN, RecordName, Unconfirmed, name_of};

#[derive(Debug, Default)]
pub(super) struct Solo {
    records: Vec<Record>,
    offer_at: Instant,
}

impl Solo {
    pub(super) fn note(&mut self, acknowledged: &[Unconfirmed]) {
        let tenures = acknowledged.iter().filter(|it| matches!(it.reply, Reply::Tenure { .. }));
        for record in tenures.flat_map(|it| &it.records) {
            self.records.retain(|old| old.key != record.key);
            self.records.push(record.clone());
        }
    }

    pub(super) fn confirmed(&mut self, names: &[RecordName]) {
        self.records.retain(|record| !names.contains(&name_of(record)));
    }
}

impl Node {
    /// The services that start nothing, because a member is alive that has yet to confirm such a record.
    pub(crate) fn services_awaiting_second_disk(&self) -> Vec<ServiceId> {
        let solo = &self.records.solo.records;
        if solo.is_empty() || self.view.members().other_live(self.me).next().is_none() {
            return Vec::new();
        }
        let is_solo = |tenure: &Tenure| solo.iter().any(|it| it.key == Tenure::key(&tenure.volume));
        let waiting = self.view.services().iter().filter(|it| it.tenures.values().any(is_solo));
        waiting.map(|service| service.id).collect()
    }

    /// Offers the present version of each such record to the members, until one confirms it.
    pub(super) fn offer_solo_records(&mut self, at: Instant) {
        let solo = &mut self.records.solo;
        let is_due = !solo.records.is_empty() && solo.offer_at <= at;
        if !is_due || self.view.members().other_live(self.me).next().is_none() {
            return;
        }
        solo.offer_at = at + OFFER_AGAIN;
        let present = solo.records.iter().filter_map(|it| self.view.registers().get(&it.key));
        let records: Vec<Record> = present.cloned().collect();
        solo.records.clone_from(&records);
        self.spread_records(&records, true, None);
    }
}
