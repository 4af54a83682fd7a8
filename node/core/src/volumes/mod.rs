//! Determines which host writes a replicated volume and which hosts keep standby copies.
//!
//! A slot with replicated volumes is taken only by a host that has their data ([`WriterTerm`]). Before each of its tasks starts, the
//! [replication state machine](shoal_replication) makes sure that the newest data is on the disk, and this node is recorded as
//! the writer. A previous writer that is alive has stopped by then and sent its final round, so a planned move loses nothing.
//!
//! ```text
//! claim -> lease -> promotion (fetch and verify) -> ready -> record on two disks -> task starts -> primary (rounds)
//! ```

mod absent_hosts;
mod assignments;
mod copies;
mod fencing;
pub(crate) mod idle;
mod joins;
mod leases;
pub(crate) mod lost_writes;
mod moves;
mod overwritten;
mod reports;
mod roles;
mod stale_removals;
mod stranded;
mod takeover;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, TaskId};
use membership::member::MemberState;
use membership::record::Key;
use membership::time::{Instant, Millis, Now, Wall};
use shoal_model::io::answers::WriterTermInfo;
use shoal_model::io::volumes::VolumeAssignments;
use shoal_model::reason::{Obstacle, Reason, Stop, Wait};
use shoal_model::slot::{Epoch, SlotId};
use shoal_model::spec::{Partition, ServiceSpec};

use crate::desired::bundles::Bundle;
use crate::desired::services::Service;
use crate::desired::writer_terms::{HistoryGap, WriterTerm};
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::tasks::Tasks;
use crate::tasks::edit::SlotEdit;
use crate::tasks::own_slot::TaskRun;
use crate::view::View;
use crate::volumes::leases::LeaseState;
use crate::volumes::reports::ReportedLoss;

pub(crate) use self::reports::{draft_terms, report_keys};

/// Minimum interval at which each of two concurrent writers overwrites the other's record.
const ASSERT_INTERVAL: Millis = Millis(2_000);
/// A planned move waits at most this long for the verification; the rest of it then happens after the stop.
const VERIFICATION_TIMEOUT: Millis = Millis(3_600_000);
/// A planned move that is not requested again within this time counts as cancelled.
const MOVE_EXPIRY: Millis = Millis(20_000);

/// State that is rebuilt after a restart.
#[derive(Debug, Default)]
pub(crate) struct Volumes {
    /// The assignments that were last sent to the state machine.
    assignments: Arc<VolumeAssignments>,
    derived_from: Option<roles::RoleInputs>,
    /// Whether an input of the assignments or leases may have changed. The leases are advanced first, and deriving the
    /// assignments then clears it.
    stale: bool,
    /// The membership change that the assignments were last derived for.
    derived_for: Option<Instant>,
    /// The volumes whose latest record this node has failed to store. Another host may have become their writer.
    outdated: BTreeSet<Key>,
    /// The tasks whose data was reported as ready, in a promotion that has not been interrupted since.
    ready: BTreeSet<TaskId>,
    /// By volume.
    confirmed_terms: BTreeMap<String, ConfirmedTerm>,
    /// The volumes whose term has been drafted here, and has not reached the majority that it needs.
    awaits_majority: BTreeSet<String>,
    /// The records of each slot's term, once a task has started in it.
    written_terms: BTreeMap<SlotId, Vec<WriterTerm>>,
    /// By volume: the latest record that named this node as the writer.
    own_terms: BTreeMap<String, WriterTerm>,
    /// By volume: the latest failover to this node.
    lost: BTreeMap<String, ReportedLoss>,
    /// When this node last overwrote another writer's record.
    asserted: BTreeMap<String, Instant>,
    /// By the bundle's first volume.
    takeovers: BTreeMap<String, takeover::PendingTakeover>,
    moves: BTreeMap<SlotId, PlannedMove>,
    /// The volumes of this node's slots, for the time after their service is removed.
    mounted: BTreeMap<SlotId, Vec<String>>,
    /// By the bundle's first volume: the standbys that have the final round.
    flushed: BTreeMap<String, BTreeSet<NodeId>>,
    /// The number of the latest recheck, and the first volumes of the bundles that have not completed it.
    last_recheck: u64,
    rechecking: BTreeSet<String>,
    /// By the bundle's first volume: the term whose data this host has lost.
    missing: BTreeMap<String, u64>,
    /// Members that had no space for a copy of a volume written here, and when they reported it.
    full: BTreeMap<(String, NodeId), Instant>,
    /// By the bundle's first volume: the term of this node in which it is known to be small.
    small: BTreeMap<String, u64>,
    leases: LeaseState,
    /// This process is a clone of the member, whose original may still be writing the member's volumes.
    is_clone: bool,
}

/// A term (a period as a volume's writer) of this node whose record is on two disks.
#[derive(Debug)]
struct ConfirmedTerm {
    epoch: u64,
    /// The task that may start in it; `None` once that task needs another promotion.
    task: Option<TaskId>,
}

/// How far the task of a slot has come towards writing its volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriterStage {
    /// The slot has no task, or an earlier one is still stopping.
    Blocked,
    /// The task waits for its lease, its data or its term.
    Waiting(TaskId),
    /// The task may start.
    Confirmed,
    Started,
}

/// A move that waits for the standby copies to be verified.
#[derive(Debug)]
struct PlannedMove {
    /// The bundle's first volume.
    volume: String,
    since: Instant,
    requested_at: Instant,
    verified: bool,
}

impl PlannedMove {
    /// When the move counts as cancelled, unless it is requested again.
    fn expiry(&self) -> Instant {
        self.requested_at + MOVE_EXPIRY
    }
}

impl Volumes {
    pub(crate) fn at_start() -> Self {
        Self { stale: true, ..Self::default() }
    }

    /// Notes that an input of the assignments or leases may have changed.
    pub(crate) fn note_change(&mut self) {
        self.stale = true;
    }

    /// Requires another promotion before a task that has been waiting starts. Its volume may have changed meanwhile.
    pub(crate) fn repeat_promotion(&mut self, task: TaskId) {
        for term in self.confirmed_terms.values_mut() {
            self.stale |= term.task.take_if(|confirmed| *confirmed == task).is_some();
        }
    }

    /// Whether the volume's data is here and its term is on two disks, so that this task may start under this epoch.
    fn is_confirmed_for(&self, volume: &str, epoch: u64, task: TaskId) -> bool {
        let term = self.confirmed_terms.get(volume);
        term.is_some_and(|term| term.epoch == epoch && term.task == Some(task))
    }

    pub(crate) fn set_clone(&mut self, is_clone: bool) {
        self.stale |= self.is_clone != is_clone;
        self.is_clone = is_clone;
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.moves.values().map(PlannedMove::expiry).chain(self.leases.wake).min()
    }

    /// Forgets confirmed terms that are already superseded: a later record may arrive after the confirmation. Returns whether a record
    /// of one of the volumes is still waiting for the disk.
    fn forget_superseded_terms(&mut self, env: &Env, store: &Records, volumes: &[String]) -> bool {
        for volume in volumes {
            let term = env.view.writer_terms().get(volume).map(|term| (term.writer, term.epoch));
            if self
                .confirmed_terms
                .get(volume)
                .is_some_and(|confirmed| term != Some((env.me, confirmed.epoch)))
            {
                self.confirmed_terms.remove(volume);
            }
        }
        let mut keys = volumes.iter().map(|volume| WriterTerm::key(volume));
        keys.any(|key| store.has_pending(key.kind, &(key.id..=key.id)))
    }

    /// Whether companions, the slots that share another slot's volume, may use it on this host: the owning slot here is
    /// the recorded writer, and is not leaving.
    pub(crate) fn is_volume_open(&self, env: &Env, tasks: &Tasks, volume: &str) -> bool {
        let term = env.view.writer_terms().get(volume);
        let Some(term) = term.filter(|term| term.writer == env.me) else { return false };
        let Some(slot_id) = slot_of_term(&env.view, tasks, volume, term.epoch) else {
            return false;
        };
        let Some(own) = tasks.slots().get(&slot_id) else { return false };
        let spec = env.view.services().active_spec(slot_id.service);
        let leased = spec.is_some_and(|spec| self.may_write(&env.view, volume, spec, env.handled));
        let begun =
            self.confirmed_terms.get(volume).is_some_and(|confirmed| confirmed.epoch == term.epoch);
        let usable =
            (begun || own.is_taken()) && !self.is_used_by_removed_service(env, tasks, volume);
        leased && usable && !own.handing_over
    }

    /// Whether the slot's task may be stopped for a planned move. The content of the standby copies is verified first,
    /// so that this does not add to the downtime. The caller must repeat the call at least every few seconds.
    pub(crate) fn prepare_move(
        &mut self,
        env: &Env,
        tasks: &Tasks,
        slot_id: SlotId,
        now: Now,
    ) -> bool {
        let own = tasks.slots().get(&slot_id).filter(|own| own.is_taken());
        let service = env.view.services().get(slot_id.service);
        let volumes = service.map(|service| service.volumes_of(slot_id.slot)).unwrap_or_default();
        let bundle =
            volumes.first().map(|volume| recorded_bundle(&env.view, volume)).unwrap_or_default();
        let writes =
            |term: &&WriterTerm| term.writer == env.me && own.is_some() && !term.in_sync.is_empty();
        // There is nothing to verify unless this host writes the volumes and has a standby in sync.
        let Some(first) = bundle.first().copied().filter(writes) else { return true };
        let (volume, at) = (first.volume.clone(), now.at);
        let new =
            PlannedMove { volume: volume.clone(), since: at, requested_at: at, verified: false };
        let planned = self.moves.entry(slot_id).or_insert(new);
        (planned.volume, planned.requested_at) = (volume, at);
        self.stale = true;
        planned.verified || at >= planned.since + VERIFICATION_TIMEOUT
    }

    /// The standbys that have everything written on this host. Empty while a container may be writing.
    pub(crate) fn standbys_with_final_changes(
        &self,
        view: &View,
        tasks: &Tasks,
        volume: &str,
    ) -> BTreeSet<NodeId> {
        let first = names(&recorded_bundle(view, volume)).into_iter().next();
        let flushed = first.and_then(|first| self.flushed.get(&first));
        flushed
            .filter(|_| !self.written_volumes(view, tasks).contains(volume))
            .cloned()
            .unwrap_or_default()
    }

    /// Whether this host has found that it lacks the data of its term, and so has no changes to send.
    pub(crate) fn is_missing(&self, term: &WriterTerm) -> bool {
        let mut volumes = term.bundle.iter().chain([&term.volume]);
        volumes.any(|volume| self.missing.get(volume) == Some(&term.epoch))
    }

    /// Requests a new inspection of the copies that [`Self::standbys_with_final_changes`] relies on.
    pub(crate) fn begin_recheck(&mut self) {
        self.last_recheck += 1;
        self.rechecking = self.flushed.keys().cloned().collect();
        self.stale = true;
    }

    pub(crate) fn is_rechecking(&self) -> bool {
        self.rechecking.iter().any(|volume| self.flushed.contains_key(volume))
    }

    /// Lists the replicated volumes.
    pub(crate) fn replicated_volumes(&self, view: &View) -> Vec<WriterTermInfo> {
        let is_restoring = |term: &WriterTerm| {
            let mut bundle = term.bundle.iter().chain([&term.volume]);
            bundle.any(|volume| self.takeovers.contains_key(volume))
        };
        let is_up = |id: &NodeId| view.members().holds_claims(*id);
        // The record keeps a removed standby until another copy is in sync.
        let is_member = |id: &&NodeId| view.members().state(**id) != Some(MemberState::Left);
        let info = |term: &WriterTerm| WriterTermInfo {
            writer: view.node_name(term.writer),
            since: Wall(term.since_ms),
            copies: term
                .copies
                .iter()
                .filter(is_member)
                .map(|id| (*id, view.node_name(*id)))
                .collect(),
            restoring: is_restoring(term),
            in_sync: term.in_sync.clone(),
            usable: term.in_sync.iter().copied().filter(is_up).collect(),
            desired_copies: view
                .services()
                .mounted_bundle(&term.volume)
                .filter(|bundle| !awaits_first_start(view, bundle))
                .map_or(0, |bundle| bundle.copies),
            awaits_second_host: false,
            policy: view
                .services()
                .mounted_bundle(&term.volume)
                .map(|bundle| bundle.policy)
                .unwrap_or_default(),
            volume: term.volume.clone(),
        };
        let mut all: Vec<WriterTermInfo> = view.writer_terms().iter().map(info).collect();
        all.sort_by(|one, other| one.volume.cmp(&other.volume));
        all
    }
}

/// Whether the bundle belongs to a StatefulSet's pod that waits for its turn. Its standbys are chosen when it starts.
fn awaits_first_start(view: &View, bundle: &Bundle) -> bool {
    let Some(owner) = bundle.owner else { return false };
    let mut errors =
        view.claims().on(owner).iter().filter_map(|(_, claim)| claim.task.error.as_ref());
    view.services().active_spec(owner.service).is_some_and(ServiceSpec::is_stateful_set)
        && bundle.terms.iter().all(|term| term.copies.is_empty())
        && errors.any(|error| matches!(error, Reason::Waiting(Wait::Predecessor { .. })))
}

fn names(bundle: &[&WriterTerm]) -> Vec<String> {
    bundle.iter().map(|term| term.volume.clone()).collect()
}

/// Whether a mount's source, which may be a template, can expand to the volume's name.
pub(crate) fn may_expand_to(source: &str, volume: &str) -> bool {
    match source.split_once("{{").zip(source.rsplit_once("}}")) {
        Some(((prefix, _), (_, suffix))) => volume.starts_with(prefix) && volume.ends_with(suffix),
        None => source == volume,
    }
}

fn may_mount(run: &TaskRun, volume: &str) -> bool {
    run.task_spec.task_template.volume_names().any(|source| may_expand_to(source, volume))
}

/// Whether the task writes the volume as far as replication is concerned: it mounts it, or another volume that this host replicates
/// together with it. Such a volume follows the task into a new term without a promotion.
fn is_written_with(env: &Env, run: &TaskRun, volume: &str) -> bool {
    let is_mounted = |term: &&WriterTerm| term.writer == env.me && may_mount(run, &term.volume);
    may_mount(run, volume) || recorded_bundle(&env.view, volume).iter().any(is_mounted)
}

/// The volume state with the lower components that recording a writer term needs.
pub(crate) struct VolumeReconciler<'a> {
    pub env: &'a mut Env,
    pub tasks: &'a mut Tasks,
    pub peers: &'a Peers,
    pub store: &'a mut Records,
    pub volumes: &'a mut Volumes,
}

impl VolumeReconciler<'_> {
    /// Blocks tasks whose data is not here yet, and maintains the records of the volumes that running tasks write.
    pub(crate) fn reconcile_volumes(&mut self, service: &Service, spec: &ServiceSpec, now: Now) {
        if spec.replication.is_none() {
            return;
        }
        self.volumes.stale = true;
        for slot_id in self.tasks.slot_ids(service.id) {
            let volumes = service.volumes_of(slot_id.slot);
            self.volumes.mounted.insert(slot_id, volumes.clone());
            // A companion shares the volumes of another slot, which maintains their records.
            if volumes.is_empty() || service.is_companion_slot(slot_id.slot) {
                continue;
            }
            self.follow_later_term(slot_id, spec, &volumes, now);
            let Some(epoch) = self.tasks.slots().get(&slot_id).map(|own| own.epoch.0) else {
                continue;
            };
            let stage = self.gate_task(slot_id, epoch, spec, &volumes, now);
            let waiting = if let WriterStage::Waiting(task) = stage { Some(task) } else { None };
            let contested = volumes.iter().find(|volume| {
                !self.volumes.may_write(&self.env.view, volume, spec, now.at)
                    || self.volumes.is_used_by_removed_service(self.env, self.tasks, volume)
            });
            if let Some((task, volume)) = waiting.zip(contested) {
                let reason = Obstacle::PossibleWriter { volume: volume.clone() };
                self.tasks.wait_for(slot_id, task, Wait::Data, reason.into(), now);
            }
            let writes = match stage {
                WriterStage::Blocked | WriterStage::Waiting(_) => false,
                WriterStage::Confirmed => self.is_written_by_companion(&volumes, epoch),
                WriterStage::Started => true,
            };
            if writes {
                self.note_written_term(slot_id, &volumes, epoch);
            } else {
                self.restore_overwritten_term(slot_id, now);
            }
            if writes && holds_best_claim(self.env, slot_id) {
                self.maintain_writer_term(slot_id, service, spec, &volumes, now);
            }
        }
        self.replicate_stranded(service, spec, now);
    }

    /// Keeps a slot from starting a task until that task is confirmed as the writer of all its volumes under `epoch`, and
    /// nothing that could change them is under way.
    fn gate_task(
        &mut self,
        slot_id: SlotId,
        epoch: u64,
        spec: &ServiceSpec,
        volumes: &[String],
        now: Now,
    ) -> WriterStage {
        let is_record_pending = self.volumes.forget_superseded_terms(self.env, self.store, volumes);
        if is_record_pending {
            self.env.agenda.at(slot_id.service, now.at + Millis(100));
        }
        let run = self.tasks.run(slot_id);
        let is_leased =
            |volume: &String| self.volumes.may_write(&self.env.view, volume, spec, now.at);
        if run.is_some_and(|run| !run.may_have_container()) && !volumes.iter().all(is_leased) {
            // Another host may write before the lease is granted again, so the promotion is repeated.
            self.volumes.confirmed_terms.retain(|volume, _| !volumes.contains(volume));
        }
        let is_usable = |volume: &String| {
            run.is_some_and(|run| self.volumes.is_confirmed_for(volume, epoch, run.id()))
                && !self.volumes.takeovers.contains_key(volume)
        };
        let is_stopping = self.tasks.is_stopping(slot_id);
        let may_start = !is_stopping && !is_record_pending && volumes.iter().all(is_usable);
        let stage = match run {
            Some(run) if !run.is_unstarted() => WriterStage::Started,
            Some(_) if may_start => WriterStage::Confirmed,
            Some(run) if !is_stopping => WriterStage::Waiting(run.id()),
            _ => WriterStage::Blocked,
        };
        let remark = run.and_then(|run| self.volumes.loss_remark(volumes, epoch, run));
        self.tasks.edit(slot_id, SlotEdit::Volume { pending: !may_start, remark });
        stage
    }

    /// Whether another local task uses the volumes in this node's term. It needs standbys even if the owner's task never
    /// starts, for example because its network was removed.
    fn is_written_by_companion(&self, volumes: &[String], epoch: u64) -> bool {
        let view = &self.env.view;
        let is_mine = |term: &WriterTerm| (term.writer, term.epoch) == (self.env.me, epoch);
        let mut users = volumes.iter().flat_map(|volume| own_slots_using(view, self.tasks, volume));
        volumes.iter().all(|volume| view.writer_terms().get(volume).is_some_and(is_mine))
            && users.any(|slot_id| self.tasks.run(slot_id).is_some_and(|run| !run.is_unstarted()))
    }

    /// Handles a recorded term that is later than this slot's claim and has no matching claim: an operator took the
    /// volume over, or the other writer's slot is gone. Epochs must not decrease, so the claim's epoch is raised.
    fn follow_later_term(
        &mut self,
        slot_id: SlotId,
        spec: &ServiceSpec,
        volumes: &[String],
        now: Now,
    ) {
        let terms = self.env.view.writer_terms();
        let records = volumes.iter().filter_map(|volume| terms.latest(WriterTerm::key(volume).id));
        let Some(latest) = records.max_by_key(|term| term.epoch) else { return };
        let Some(own) = self.tasks.slots().get(&slot_id) else { return };
        if latest.epoch <= own.epoch.0 || !holds_best_claim(self.env, slot_id) {
            return;
        }
        if !own.is_taken() {
            let epoch = Epoch(self.store.next_term_epoch(self.env, self.peers, latest.epoch, now));
            self.tasks.claim(slot_id, epoch, now.at, None);
        } else if spec.partition == Partition::Fenced && latest.writer != self.env.me {
            // No member will grant the lease again, so the task would stay frozen.
            self.tasks.stop(slot_id, now, &Stop::VolumeTakenOver, spec.stop_grace);
        }
    }

    /// Records this node as the writer, along with the standby hosts, while a local task writes the volumes and has the
    /// best claim. This overwrites any term recorded on the other side of a network partition.
    fn maintain_writer_term(
        &mut self,
        slot_id: SlotId,
        service: &Service,
        spec: &ServiceSpec,
        volumes: &[String],
        now: Now,
    ) {
        let Some(own) = self.tasks.slots().get(&slot_id) else { return };
        let (epoch, Some(run)) = (own.epoch.0, own.run.as_ref()) else { return };
        // The volumes' records as they are, and as they should be.
        let (mut before, mut bundle) = (Vec::new(), Vec::new());
        // Whether a volume's record is missing, or names another term than this one.
        let mut asserts = false;
        for volume in volumes {
            let record = self.env.view.writer_terms().get(volume);
            let is_mine =
                record.is_some_and(|term| (term.writer, term.epoch) == (self.env.me, epoch));
            // Any other volume joins the bundle by a promotion.
            if !is_mine && !is_written_with(self.env, run, volume) {
                continue;
            }
            let mut term = WriterTerm::begin(record, volume, self.env.me, epoch, now.wall);
            if !is_mine && let Some(replaced) = record {
                note_replaced_term(&mut term, replaced, self.env.me);
            }
            joins::rebundle(&self.env.view, &mut term, volumes);
            asserts |= !is_mine;
            // A term that only a partner's record has would be lost when that volume is removed.
            before.extend(self.env.view.writer_terms().get_stored(volume).cloned());
            bundle.push(term);
        }
        let Some(mut first) = bundle.first().cloned() else { return };
        // A partitioned host cannot know whether another host has started writing.
        let leased = bundle
            .iter()
            .all(|term| self.volumes.may_write(&self.env.view, &term.volume, spec, now.at));
        // The other writer asserts its term too, until each has received the other's claim.
        let asserted = self.volumes.asserted.get(&first.volume);
        let too_soon = asserts && asserted.is_some_and(|at| now.at < *at + ASSERT_INTERVAL);
        if self.peers.in_initial_sync() || self.store.busy() || !leased || too_soon {
            self.env.agenda.at(slot_id.service, now.at + Millis(1_000));
            return;
        }
        // The volumes fail over together, so a standby counts as in sync only if it is so for all of them.
        first.in_sync = WriterTerm::in_sync_for_all(&bundle);
        let copies = self.standbys_for(slot_id, service, &first, now);
        for term in &mut bundle {
            (term.in_sync, term.copies) = (&first.in_sync & &copies, copies.clone());
            term.absent = absent_hosts::find(self.env, &term.volume, now.at);
            term.fenced = self.volumes.fencing_to_record(self.env, &term.volume, false, now.at);
        }
        if bundle == before {
            return;
        }
        if asserts {
            self.volumes.asserted.insert(first.volume, now.at);
        }
        let continues = asserts && bundle.iter().any(|term| term.promoted_epoch.is_some());
        match draft_terms(self.env, self.peers, self.store, &bundle, now) {
            Ok(records) if continues => self.store.push_term(records),
            Ok(records) => self.store.push_own(records),
            Err(error) => {
                self.env.warn(format!("the writer of a volume was not recorded: {error}"))
            }
        }
    }
}

/// Notes which rounds of a term are in the history of `term`, which overwrites it without a promotion.
fn note_replaced_term(term: &mut WriterTerm, replaced: &WriterTerm, me: NodeId) {
    if replaced.writer == me {
        // The task continues on the same data, so it has all of them.
        term.record_gap(replaced.epoch, HistoryGap { writer: me, after: u64::MAX });
        term.promoted_epoch = replaced.promoted_epoch.or(Some(replaced.epoch));
    } else {
        // It has none of them, and the standbys may have followed the other writer.
        term.record_gap(replaced.epoch, HistoryGap { writer: replaced.writer, after: 0 });
        term.in_sync.clear();
    }
}

/// Whether this node's claim to run the slot wins against those of all other nodes.
fn holds_best_claim(env: &Env, slot_id: SlotId) -> bool {
    let occupancy = env.view.occupancy(slot_id.service);
    occupancy.and_then(|occupancy| occupancy.best(slot_id.slot)) == Some(env.me)
}

/// The records of the volumes that are replicated together with this one; empty if it has no record.
fn recorded_bundle<'a>(view: &'a View, volume: &str) -> Vec<&'a WriterTerm> {
    let terms = view.writer_terms();
    terms.get(volume).map(|term| terms.bundle_of(term)).unwrap_or_default()
}

/// This node's slots whose bundle has the volume.
fn own_slots_using<'a>(
    view: &'a View,
    tasks: &'a Tasks,
    volume: &'a str,
) -> impl Iterator<Item = SlotId> + 'a {
    tasks.slots().keys().copied().filter(move |slot_id| {
        let service = view.services().get(slot_id.service);
        service.is_some_and(|service| {
            service.volumes_of(slot_id.slot).iter().any(|name| name == volume)
        })
    })
}

/// This node's slot that owns the volume under this epoch.
fn slot_of_term(view: &View, tasks: &Tasks, volume: &str, epoch: u64) -> Option<SlotId> {
    own_slots_using(view, tasks, volume).find(|slot_id| {
        let service = view.services().get(slot_id.service);
        tasks.slots().get(slot_id).is_some_and(|own| own.epoch.0 == epoch)
            && service.is_some_and(|service| !service.is_companion_slot(slot_id.slot))
    })
}
