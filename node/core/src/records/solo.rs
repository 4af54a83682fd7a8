//! Writer term records that may be on this node's disk alone. No task starts in such a term while another member is alive.
//!
//! A term is acknowledged from one disk if no other member is alive. Its task may start some time later, and if a member has come
//! back by then, the record must first reach a second disk. A term can also begin while its owner's task is running, and the other
//! services of the bundle then wait for the second disk.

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
    /// Notes the terms of commands that no longer wait for a confirmation, although none has arrived.
    pub(super) fn note(&mut self, commands: &[Unconfirmed]) {
        self.insert(term_records(commands));
    }

    fn insert<'r>(&mut self, records: impl IntoIterator<Item = &'r Record>) {
        for record in records {
            self.records.retain(|old| old.key != record.key);
            self.records.push(record.clone());
        }
    }

    pub(super) fn confirmed(&mut self, names: &[RecordName]) {
        self.records.retain(|record| !names.contains(&name_of(record)));
    }
}

fn term_records(commands: &[Unconfirmed]) -> impl Iterator<Item = &Record> {
    let terms = commands.iter().filter(|command| matches!(command.reply, Reply::WriterTerm { .. }));
    terms.flat_map(|command| &command.records)
}

impl Records {
    /// Queues the records of a term that has begun without a promotion.
    pub(crate) fn push_term(&mut self, records: Vec<Record>) {
        self.solo.insert(&records);
        self.push_own(records);
    }

    /// The services that must not start tasks, because a member is alive but none has confirmed their record yet.
    pub(crate) fn services_awaiting_second_disk(&self, env: &Env) -> Vec<ServiceId> {
        let solo =
            Vec::from_iter(self.solo.records.iter().chain(term_records(&self.writes.unconfirmed)));
        if solo.is_empty() || env.view.members().other_live(env.me).next().is_none() {
            return Vec::new();
        }
        let is_solo = |term: &WriterTerm| {
            let keys =
                [WriterTerm::key(&term.volume), volume_generation(&term.volume, term.generation)];
            solo.iter().any(|record| keys.contains(&record.key))
        };
        let waiting = env.view.services().volume_users().filter(|service| {
            service.slots_with_bundles().any(|(_, bundle)| bundle.terms.iter().any(is_solo))
        });
        waiting.map(|service| service.id).collect()
    }

    /// Resends the current version of each unconfirmed record until a member confirms it. A term that has lost is dropped: no
    /// member confirms it, and no task starts in it.
    pub(super) fn resend_single_disk_records(&mut self, env: &mut Env, peers: &Peers, at: Instant) {
        let is_due = !self.solo.records.is_empty() && self.solo.resend_at <= at;
        let is_queued = |record: &Record| {
            self.writes.has_pending(record.key.kind, &(record.key.id..=record.key.id))
        };
        if !is_due
            || env.view.members().other_live(env.me).next().is_none()
            || self.solo.records.iter().any(is_queued)
        {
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
