//! Restores this node's writer term after a delayed record of the previous writer has overwritten it.
//!
//! The record with the later stamp wins, and with wrong clocks that may be the earlier term's. A running task asserts its
//! term anyway. Between two tasks, the slot would instead fetch the previous writer's data and roll the volume back.

use membership::time::{Millis, Now};
use shoal_model::slot::SlotId;

use super::reports::draft_terms;
use super::{VolumeReconciler, Volumes, holds_best_claim};
use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::tasks::Tasks;
use crate::view::View;

const RETRY_INTERVAL: Millis = Millis(250);

fn is_recorded(view: &View, term: &WriterTerm) -> bool {
    let record = view.writer_terms().get(&term.volume);
    record.is_some_and(|recorded| (recorded.writer, recorded.epoch) == (term.writer, term.epoch))
}

/// Whether the record is that of a predecessor which has not heard of `term`.
fn is_overwritten(view: &View, term: &WriterTerm) -> bool {
    view.writer_terms().get(&term.volume).is_some_and(|record| {
        record.epoch < term.epoch
            && term.known_epochs.contains(&record.epoch)
            && record.known_epochs.last() == Some(&record.epoch)
    })
}

impl Volumes {
    /// Forgets the terms that have ended, or that this node may not restore.
    pub(super) fn forget_ended_terms(&mut self, env: &Env, tasks: &Tasks) {
        let mut terms = std::mem::take(&mut self.written_terms);
        terms.retain(|slot_id, bundle| self.is_in_force(env, tasks, *slot_id, bundle));
        self.written_terms = terms;
    }

    /// Whether the slot is still claimed under the epoch of these terms, and each is recorded or may be restored.
    fn is_in_force(
        &self,
        env: &Env,
        tasks: &Tasks,
        slot_id: SlotId,
        bundle: &[WriterTerm],
    ) -> bool {
        let epoch = tasks.slots().get(&slot_id).map(|own| own.epoch.0);
        let is_restorable = |term: &WriterTerm| {
            is_overwritten(&env.view, term)
                && holds_best_claim(env, slot_id)
                && self.has_lease(&env.view, &term.volume, env.handled) != Some(false)
        };
        bundle.iter().all(|term| {
            epoch == Some(term.epoch) && (is_recorded(&env.view, term) || is_restorable(term))
        })
    }

    /// Whether a task of the slot has written in a term that follows the recorded one.
    pub(crate) fn has_overwritten_term(&self, view: &View, slot_id: SlotId) -> bool {
        self.written_terms
            .get(&slot_id)
            .into_iter()
            .flatten()
            .any(|term| is_overwritten(view, term))
    }

    /// The volumes whose data must stay unchanged until their term is restored.
    pub(super) fn overwritten_volumes(&self, view: &View) -> Vec<String> {
        let terms = self.written_terms.values().flatten();
        terms.filter(|term| !is_recorded(view, term)).map(|term| term.volume.clone()).collect()
    }
}

impl VolumeReconciler<'_> {
    /// Remembers the records of a term in which a task has started.
    pub(super) fn note_written_term(&mut self, slot_id: SlotId, volumes: &[String], epoch: u64) {
        let own_term = |volume: &String| {
            let record = self.env.view.writer_terms().get(volume);
            record
                .filter(|recorded| (recorded.writer, recorded.epoch) == (self.env.me, epoch))
                .cloned()
        };
        if let Some(bundle) = volumes.iter().map(own_term).collect() {
            self.volumes.written_terms.insert(slot_id, bundle);
        }
    }

    /// Writes the records of the slot's last term again, if those of the previous writer have replaced them.
    pub(super) fn restore_overwritten_term(&mut self, slot_id: SlotId, now: Now) {
        let Some(bundle) = self.volumes.written_terms.get(&slot_id) else { return };
        if bundle.iter().all(|term| is_recorded(&self.env.view, term))
            || !self.volumes.is_in_force(self.env, self.tasks, slot_id, bundle)
        {
            return;
        }
        self.env.agenda.at(slot_id.service, now.at + RETRY_INTERVAL);
        if self.store.busy() {
            return;
        }
        let mut bundle = bundle.clone();
        // The standbys may have followed the previous writer in the meantime.
        bundle.iter_mut().for_each(|term| term.in_sync.clear());
        if let Ok(records) = draft_terms(self.env, self.peers, self.store, &bundle, now) {
            self.store.push_own(records);
        }
    }
}
