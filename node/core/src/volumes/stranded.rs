//! Replicates a volume whose data is only on hosts that may not run its task.
//!
//! Standby hosts are normally chosen while a task writes. An operator may, however, restore a volume on a host that the
//! service's constraints exclude, or change the constraints while no task runs. The slot would then be pending for ever,
//! so the recorded writer chooses eligible standbys without a task. If the writer is lost, and the only standbys left are
//! on excluded hosts, one of them first becomes the writer.

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::{Millis, Now};
use placement::misplaced;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::ServiceSpec;

use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;
use crate::view::View;
use crate::volumes::VolumeReconciler;
use crate::volumes::reports::draft_terms;

/// How long a slot must have been open. A planned move leaves it open briefly.
const MIN_OPEN_TIME: Millis = Millis(5_000);
/// The same for a slot whose writer is lost. A writer that only reboots still has the last changes.
const MIN_ORPHANED_TIME: Millis = Millis(30_000);

impl VolumeReconciler<'_> {
    /// For each slot that no host runs, gets the data to a host that may run its task, if none of those has it.
    pub(super) fn replicate_stranded(&mut self, service: &Service, spec: &ServiceSpec, now: Now) {
        let Some(occupancy) = self.env.view.occupancy(service.id) else { return };
        for open in Vec::from_iter(occupancy.open()) {
            let slot = Slot::Index(open.index);
            let bundle = service.bundle_of(slot).filter(|_| !service.is_companion_slot(slot));
            let before = bundle.map(|bundle| bundle.terms.clone()).unwrap_or_default();
            let Some(mut first) = before.first().cloned() else { continue };
            first.in_sync = WriterTerm::in_sync_for_all(&before);
            if is_rescuer(&self.env.view, self.env.me, service, spec, &first) {
                if now.at < open.since + MIN_ORPHANED_TIME || self.peers.in_initial_sync() {
                    self.env.agenda.at(service.id, now.at + Millis(1_000));
                } else {
                    self.fail_over_without_task(&first, now);
                }
                continue;
            }
            let is_writer = before.iter().all(|term| term.writer == self.env.me);
            let is_missing = self.volumes.missing.get(&first.volume) == Some(&first.epoch);
            if !is_writer || !is_stranded(&self.env.view, service, spec, &first, is_missing) {
                continue;
            }
            let is_current = self.is_term_current(&first.volume, now) && !self.store.busy();
            if !is_current || now.at < open.since + MIN_OPEN_TIME {
                self.env.agenda.at(service.id, now.at + Millis(1_000));
                continue;
            }
            let slot_id = SlotId { service: service.id, slot };
            let copies = self.standbys_for(slot_id, service, &first, now);
            let mut terms = before.clone();
            for term in &mut terms {
                term.missing = is_missing;
                (term.in_sync, term.copies) = (&first.in_sync & &copies, copies.clone());
            }
            // The record is written only to add a standby, or to say that the writer has lost the data.
            if (!copies.is_subset(&first.copies) || is_missing && !first.missing)
                && let Ok(records) = draft_terms(self.env, self.peers, self.store, &terms, now)
            {
                self.store.push_own(records);
            }
        }
    }
}

/// Whether neither the writer nor a standby may run the task. A standby that is out of reach may have become the writer
/// meanwhile, so its record must not be overwritten. If the writer's data `is_missing`, no further standby gets in sync.
fn is_stranded(
    view: &View,
    service: &Service,
    spec: &ServiceSpec,
    term: &WriterTerm,
    is_missing: bool,
) -> bool {
    let (members, request) =
        (view.members(), view.without_closed_hosts(view.request_for_data(service.id, spec)));
    let is_excluded = |id: &NodeId| match members.state(*id) {
        Some(MemberState::Alive | MemberState::Draining) => {
            misplaced(view.cluster(), &request, *id).is_some()
        }
        Some(MemberState::Left) => true,
        Some(MemberState::Unstable | MemberState::Down) | None => false,
    };
    let standbys = if is_missing { &term.in_sync } else { &term.copies };
    members.has_majority() && standbys.iter().chain([&term.writer]).all(is_excluded)
}

/// Whether the writer is lost, no live host with the data may run the task although another host may, and `me` is the
/// first of those with the data.
fn is_rescuer(
    view: &View,
    me: NodeId,
    service: &Service,
    spec: &ServiceSpec,
    term: &WriterTerm,
) -> bool {
    let members = view.members();
    let live = || term.in_sync.iter().copied().filter(|id| members.holds_claims(*id));
    if members.holds_claims(term.writer) || live().next() != Some(me) || !members.has_majority() {
        return false;
    }
    let request = view.without_closed_hosts(view.request_for_data(service.id, spec));
    let may_run = |id| misplaced(view.cluster(), &request, id).is_none();
    !live().any(may_run) && members.other_live(me).any(may_run)
}
