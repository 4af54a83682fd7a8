//! Keeps a volume replicated while no task uses it: its service is scaled down, has finished or was removed.
//!
//! Hosts are replaced over time, and the last one with the data would take it away. The writer therefore replaces
//! standbys that have left, and a standby succeeds a writer that has left. A host that is only down is waited for, because
//! it may have begun a later term. The copy of a group's member never succeeds its writer, because it may lack the last writes.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::{Millis, Now};
use placement::misplaced;
use shoal_model::slot::{Phase, Slot, SlotId};

use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::tasks::Tasks;
use crate::view::View;
use crate::volumes::reports::draft_terms;
use crate::volumes::takeover::slots_using;
use crate::volumes::{VolumeReconciler, Volumes, may_expand_to, recorded_bundle};

/// How long the member states must have been unchanged, so that the records of a returning member have arrived.
const MIN_STABLE_TIME: Millis = Millis(5_000);

impl VolumeReconciler<'_> {
    /// Replaces the standbys and writers that have left, for the volumes that this host has and no local task writes.
    pub(crate) fn maintain_idle_volumes(&mut self, now: Now) {
        let (view, me) = (&self.env.view, self.env.me);
        // The records are rewritten below, which would overwrite a later writer's record that this node has not seen
        // yet.
        if now.at < view.member_state_changed_at() + MIN_STABLE_TIME
            || !view.members().has_majority()
            || self.peers.may_lack_records(now.at)
            || self.store.busy()
            || self.volumes.is_clone
        {
            return;
        }
        let written = self.volumes.written_volumes(view, self.tasks);
        let held = bundles_on(view, me).filter(|term| !written.contains(&term.volume));
        for term in Vec::from_iter(held) {
            let view = &self.env.view;
            // A standby that is unreachable but still a member may have become the writer.
            if !term.copies.iter().all(|id| is_reachable(view, *id) || has_left(view, *id)) {
                continue;
            }
            if term.writer == me && self.has_sent_member_writes(&term) {
                self.record_sent_member_writes(&term, now);
            } else if term.writer == me {
                self.replace_standbys(&term, now);
            } else if has_left(view, term.writer)
                && term.in_sync.iter().find(|id| is_reachable(view, **id)) == Some(&me)
                && is_idle(view, &term.volume)
                && !belongs_to_member(view, &term)
            {
                self.fail_over_without_task(&term, now);
            }
        }
        self.undo_stale_removals(now);
    }

    /// Whether the standbys have everything that the member of a removed group has written. One that is not in sync yet may
    /// still confirm an earlier round.
    fn has_sent_member_writes(&self, term: &WriterTerm) -> bool {
        let (view, volume) = (&self.env.view, &term.volume);
        if !term.has_member_writes || view.services().member_group_with(volume).is_some() {
            return false;
        }
        let complete = self.volumes.standbys_with_final_changes(view, self.tasks, volume);
        term.copies.union(&term.in_sync).all(|id| complete.contains(id) || has_left(view, *id))
    }

    fn record_sent_member_writes(&mut self, first: &WriterTerm, now: Now) {
        let bundle = recorded_bundle(&self.env.view, &first.volume).into_iter();
        let terms = Vec::from_iter(
            bundle.map(|term| WriterTerm { has_member_writes: false, ..term.clone() }),
        );
        if self.is_term_current(&first.volume, now)
            && let Ok(records) = draft_terms(self.env, self.peers, self.store, &terms, now)
        {
            self.store.push_own(records);
        }
    }

    fn replace_standbys(&mut self, first: &WriterTerm, now: Now) {
        let view = &self.env.view;
        let mut copies = first.copies.clone();
        copies.retain(|id| !has_left(view, *id));
        // One more standby is needed if none is left, or if no host with the data is alive and undrained.
        let is_at_risk = copies.is_empty()
            || !copies.iter().chain([&first.writer]).any(|id| is_staying(view, *id));
        let needed = (first.copies.len() - copies.len()).max(usize::from(is_at_risk));
        if needed == 0 || !is_idle(view, &first.volume) {
            return;
        }
        let mut free = Vec::from_iter(&eligible_standbys(view, first) - &copies);
        // Both ids are hashes, so this spreads the volumes over the hosts.
        let key = WriterTerm::key(&first.volume).id;
        free.sort_by_key(|id| id.0 ^ key);
        copies.extend(free.into_iter().take(needed));
        if copies == first.copies || !self.is_term_current(&first.volume, now) {
            return;
        }
        let terms = Vec::from_iter(recorded_bundle(view, &first.volume).into_iter().map(|term| {
            WriterTerm { in_sync: &first.in_sync & &copies, copies: copies.clone(), ..term.clone() }
        }));
        if let Ok(records) = draft_terms(self.env, self.peers, self.store, &terms, now) {
            self.store.push_own(records);
        }
    }
}

impl Volumes {
    /// A volume whose latest data the cluster would lose if this host left now.
    pub(crate) fn volume_needed_here(&self, env: &Env, tasks: &Tasks) -> Option<String> {
        let view = &env.view;
        let is_needed = |term: &WriterTerm| {
            if term.writer != env.me {
                return !has_safe_holder(view, term, other_holders(term, env.me));
            }
            // A member starts from a standby copy only while its writer confirms that the copy is complete.
            if belongs_to_member(view, term) {
                return true;
            }
            let flushed = self.standbys_with_final_changes(view, tasks, &term.volume);
            // Without an engine no final round can be sent.
            let holders =
                if tasks.engine_ok() { &flushed & &term.in_sync } else { term.in_sync.clone() };
            self.missing.get(&term.volume) != Some(&term.epoch)
                && !has_safe_holder(view, term, holders)
        };
        bundles_on(view, env.me).find(is_needed).map(|term| term.volume)
    }
}

/// Whether the volume is that of a group's member, or was so until the group was removed.
fn belongs_to_member(view: &View, term: &WriterTerm) -> bool {
    view.services().member_group_with(&term.volume).is_some()
        || term.has_member_writes && slots_using(view, &term.volume).next().is_none()
}

/// The bundles whose data the cluster would lose with this host.
pub(crate) fn last_copies_on(view: &View, host: NodeId) -> impl Iterator<Item = WriterTerm> {
    bundles_on(view, host)
        .filter(move |term| !has_safe_holder(view, term, other_holders(term, host)))
}

/// The hosts that may get a new standby copy. The constraints of the volume's services apply even without replicas.
pub(crate) fn eligible_standbys(view: &View, term: &WriterTerm) -> BTreeSet<NodeId> {
    let members = view.members().iter().filter(|(id, member)| {
        let has_engine = member.profile.as_ref().is_some_and(|profile| profile.runtime == "docker");
        *id != term.writer && has_engine && member.is_member() && is_staying(view, *id)
    });
    let mut hosts: BTreeSet<NodeId> = members.map(|(id, _)| id).collect();
    let mut copies = None;
    for service in view.services().volume_users() {
        let Some(spec) = service.active() else { continue };
        let Some(replication) = &spec.replication else { continue };
        if replication.names.iter().any(|name| may_expand_to(name, &term.volume)) {
            let request = view.request_for_data(service.id, spec);
            hosts.retain(|id| misplaced(view.cluster(), &request, *id).is_none());
            copies = copies.max(Some(replication.copies));
        }
    }
    if copies == Some(0) { BTreeSet::new() } else { hosts }
}

/// Whether no task runs on the volume, or is waiting to.
pub(crate) fn is_idle(view: &View, volume: &str) -> bool {
    !slots_using(view, volume).any(|(service, slot)| {
        let mut open =
            view.occupancy(service.id).into_iter().flat_map(|occupancy| occupancy.open());
        let mut claims = view.claims().on(SlotId { service: service.id, slot }).iter();
        open.any(|open| Slot::Index(open.index) == slot)
            || claims.any(|(id, claim)| {
                claim.phase != Phase::Complete && view.members().holds_claims(*id)
            })
    })
}

/// The first term of each bundle that the host has data of, with the standbys that are in sync for the whole bundle.
fn bundles_on(view: &View, host: NodeId) -> impl Iterator<Item = WriterTerm> {
    let terms = view.writer_terms();
    terms.iter().filter(move |term| term.has_data_on(host)).filter_map(|term| {
        let bundle = terms.bundle_of(term);
        let is_first = bundle.first()?.volume == term.volume;
        is_first
            .then(|| WriterTerm { in_sync: WriterTerm::in_sync_for_all(bundle), ..term.clone() })
    })
}

fn other_holders(term: &WriterTerm, host: NodeId) -> BTreeSet<NodeId> {
    term.in_sync.iter().copied().chain([term.writer]).filter(|id| *id != host).collect()
}

/// A drained host may be about to go too, so it counts only if no other host can keep a copy.
fn has_safe_holder(view: &View, term: &WriterTerm, holders: BTreeSet<NodeId>) -> bool {
    holders.iter().any(|id| is_staying(view, *id))
        || holders.iter().any(|id| is_reachable(view, *id))
            && eligible_standbys(view, term).is_empty()
}

fn is_staying(view: &View, id: NodeId) -> bool {
    view.members().state(id) == Some(MemberState::Alive)
}

fn is_reachable(view: &View, id: NodeId) -> bool {
    matches!(view.members().state(id), Some(MemberState::Alive | MemberState::Draining))
}

fn has_left(view: &View, id: NodeId) -> bool {
    view.members().state(id) == Some(MemberState::Left)
}
