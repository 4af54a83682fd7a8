//! Writer term records that were acknowledged from this node's disk alone, because no other member was alive.
//!
//! The task may start some time later. If a member has come back by then, the record must first reach a second disk,
//! just as if the member had been alive when it was written.

use membership::id::ServiceId;
use membership::record::Record;
use membership::time::Instant;
use shoal_model::io::command::Reply;
use shoal_model::record_keys::volume_generation;

use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::records::queue::{RESEND_INTERVAL, RecordName, Unconfirmed, name_of};

#[derive(Debug, Default)]
pub(super) struct SingleDiskRecords {
    records: Vec<Record>,
    resend_at: Instant,
}

impl SingleDiskRecords {
    pub(super) fn note(&mut self, acknowledged: &[Unconfirmed]) {
        let terms =
            acknowledged.iter().filter(|pending| matches!(pending.reply, Reply::WriterTerm { .. }));
        for record in terms.flat_map(|pending| &pending.records) {
            self.records.retain(|old| old.key != record.key);
            self.records.push(record.clone());
        }
    }

    pub(super) fn confirmed(&mut self, names: &[RecordName]) {
        self.records.retain(|record| !names.contains(&name_of(record)));
    }
}

impl Records {
    /// The services that must not start tasks, because a member is alive but none has confirmed their record yet.
    pub(crate) fn services_awaiting_second_disk(&self, env: &Env) -> Vec<ServiceId> {
        let solo = &self.solo.records;
        if solo.is_empty() || env.view.members().other_live(env.me).next().is_none() {
            return Vec::new();
        }
        let is_solo = |term: &WriterTerm| {
            let keys =
                [WriterTerm::key(&term.volume), volume_generation(&term.volume, term.generation)];
            solo.iter().any(|record| keys.contains(&record.key))
        };
        let waiting = env
            .view
            .services()
            .volume_users()
            .filter(|service| service.writer_terms.values().any(is_solo));
        waiting.map(|service| service.id).collect()
    }

    /// Resends the current version of each unconfirmed record until a member confirms it. A term that has lost is dropped: no
    /// member confirms it, and no task starts in it.
    pub(super) fn resend_single_disk_records(&mut self, env: &mut Env, peers: &Peers, at: Instant) {
        let is_due = !self.solo.records.is_empty() && self.solo.resend_at <= at;
        if !is_due || env.view.members().other_live(env.me).next().is_none() {
            return;
        }
        self.solo.resend_at = at + RESEND_INTERVAL;
        let present =
            self.solo.records.iter().filter_map(|record| env.view.registers().get(&record.key));
        let mut records: Vec<Record> = present.cloned().collect();
        records.retain(|record| !env.view.writer_terms().is_superseded(record));
        if records.len() < self.solo.records.len() {
            let waiting = self.services_awaiting_second_disk(env);
            env.agenda.mark_dirty(waiting);
        }
        if !records.is_empty() {
            peers.push_records(env, &records, true, None);
        }
        self.solo.records = records;
    }
}
