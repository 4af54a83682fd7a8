//! Write leases for the volumes of `fenced` services. A node may write a volume while a majority of the members grant
//! it the lease.
//!
//! A member grants a volume's lease to one node at a time, for `lease_term`. The holder counts from the time of its
//! request, and only for `lease_hold`. After that its containers are frozen until the lease is granted again. Two nodes
//! therefore never write at the same time, regardless of delays, suspensions or partitions. This does not depend on
//! failure detection, and clocks only have to run at about the same rate.
//!
//! Containers keep writing through an orderly restart of shoal, because their leases are [extended](extension) first.
//!
//! A member that has granted a lease refuses older claims for a minute after it expires, because the holder may have
//! begun a term that has not reached the member. The time is limited because that holder may be lost. By then
//! a majority has any term in which a task has started. A new voter only renews leases during its first lease term, in which earlier leases expire and the
//! writer records reach it.
//!
//! A clone shares a member's key but not its address. A grant therefore counts only if it comes from the address in the
//! member's admission record, and a node records a new address only while it is connected to a majority that has not
//! moved. A process at another address that has seen a second process with its key does not hand the member's volumes
//! over, because its data dates from the cloning.

mod extension;
mod grants;
mod own;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, TaskId};
use membership::message::{Message, VolumeLeaseRequest};
use membership::time::{Instant, Millis, Now};
use shoal_model::io::Effect;
use shoal_model::io::volumes::{Lease, Leases};
use shoal_model::slot::SlotId;
use shoal_model::spec::{Partition, ServiceSpec};

use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::tasks::Tasks;
use crate::tasks::own_slot::{OwnSlot, StoppingTask};
use crate::view::View;
use crate::view::members::MemberEntry;
use crate::volumes::fencing::{FencingGoal, is_unfenced_by_default, needs_lease};
use crate::volumes::leases::extension::LeaseExtension;
use crate::volumes::leases::grants::Grants;
use crate::volumes::leases::own::{NeededLeases, OwnLeases};
use crate::volumes::{VolumeReconciler, Volumes};

/// A node that is waiting for a lease requests it this many times as often as the holder.
const WAITING_RATE_FACTOR: u64 = 4;
/// A waiting node also requests a lease this long after its own grant to the previous holder has expired. The other members
/// received that holder's last request at about the same time.
const EXPIRY_SPREAD: Millis = Millis(10);
/// How long after its first lease a volume is recorded as fenced. That is retried at this interval.
const RECORDING_DELAY: Millis = Millis(200);
/// The name of the lease under which a minority's fenced tasks are killed if they do not stop in time. No volume can have it.
const STOP_DEADLINE: &str = "stop deadline";

/// Replicated volumes by name, each with whether it is fenced.
type Mounts = BTreeMap<String, bool>;

#[derive(Debug, Default)]
pub(crate) struct LeaseState {
    pub(super) goal: FencingGoal,
    grants: Grants,
    own: OwnLeases,
    /// As of the last request, a lease was missing although a majority had just responded.
    pub(super) waits_with_majority: bool,
    /// When to send the next request.
    pub(crate) wake: Option<Instant>,
    /// The leases that the driver is enforcing.
    last_reported: Arc<Leases>,
    /// The mounts of each local task that has any. A container needs its lease for as long as it exists, also after its
    /// service was removed or changed.
    mounts: BTreeMap<TaskId, Mounts>,
    extension: LeaseExtension,
    /// In a minority: when the tasks of fenced services must be gone.
    stop_deadline: Option<Instant>,
    /// By volume that has just become fenced: until when its containers run without their first grant.
    first_grant_deadlines: BTreeMap<String, Instant>,
}

/// A volume that local tasks write or are about to write.
#[derive(Debug, Default)]
struct VolumeUse {
    /// The epoch under which its lease is requested.
    epoch: u64,
    is_fenced: bool,
    tasks: BTreeSet<TaskId>,
    containers: BTreeSet<String>,
    /// Whether a slot of this node uses it. Otherwise only stopping tasks do.
    is_claimed: bool,
}

impl Volumes {
    /// Whether this node can be sure that, if it grants the request, it has no part in a majority for another writer.
    fn may_grant(
        &self,
        env: &Env,
        tasks: &Tasks,
        to: NodeId,
        request: &VolumeLeaseRequest,
        at: Instant,
    ) -> bool {
        if self.leases.grants.excludes(to, request) {
            return false;
        }
        // Unless the requester holds the lease, another node may: from an earlier process of this node, or from a majority
        // of the voters before this node became one. A new voter may also lack the latest writer term.
        let voter_since = env.view.members().get(env.me).and_then(|me| me.voter_since);
        let is_new =
            voter_since.is_none_or(|since| at < since + env.view.longest_timeouts().lease_term);
        if is_new && !request.has_it && env.view.members().count() > 1 {
            return false;
        }
        // A formerly partitioned node that has missed a later writer term must not get the lease, even briefly.
        let writer_term = env.view.writer_terms().latest(request.volume);
        // A node that asks for the lease of an unfenced writer has missed that record. The lease would not stop the writer.
        if writer_term.is_some_and(|term| {
            term.writer != to
                && term.fenced == Some(false)
                && is_unfenced_by_default(&env.view, &term.volume)
        }) {
            return false;
        }
        // Another node than the recorded writer also has to wait while that writer may hold an extended lease.
        writer_term.is_none_or(|writer_term| {
            writer_term.writer == to
                || writer_term.epoch <= request.epoch
                    && (writer_term.removed
                        || !self.may_be_extended(env, tasks, request, writer_term.writer, at))
        })
    }

    /// Records the leases that a member has granted to this node in response to the request `seq`.
    pub(crate) fn on_leases_granted(
        &mut self,
        env: &Env,
        peers: &Peers,
        from: NodeId,
        seq: u64,
        volumes: &[u128],
    ) {
        let Some(until) = self.leases.own.request_expiry(seq) else { return };
        // A clone has the key of a member but another address. The two must not both count towards a majority.
        let is_original = |member: &MemberEntry| match from == env.me {
            true => peers.is_recorded_host(env),
            false => member.is_at_admitted_addr(),
        };
        if !env.view.members().get(from).is_none_or(is_original) {
            return;
        }
        self.leases.own.note_response(from, env.handled);
        for volume in volumes {
            if !self.leases.own.is_needed(*volume) {
                continue;
            }
            let before = self.lease_expiry(&env.view, *volume);
            self.leases.own.add_grant(*volume, from, until);
            // Of all grants for one request, only the one that completes the majority changes the lease.
            let is_expired = from == env.me && before <= env.handled;
            self.stale |= is_expired || self.lease_expiry(&env.view, *volume) != before;
        }
    }

    /// The expiry of this node's lease. No other node writes the volume until then.
    fn lease_expiry(&self, view: &View, volume: u128) -> Instant {
        self.leases.own.expiry(volume, view.members())
    }

    /// Whether this node holds the volume's lease; `None` if no local task needs it.
    pub(super) fn has_lease(&self, view: &View, volume: &str, at: Instant) -> Option<bool> {
        let id = WriterTerm::key(volume).id;
        self.leases.own.is_needed(id).then(|| self.lease_expiry(view, id) > at)
    }

    /// Whether a local task may start writing the volume.
    pub(super) fn may_write(
        &self,
        view: &View,
        volume: &str,
        spec: &ServiceSpec,
        at: Instant,
    ) -> bool {
        !needs_lease(view, volume, spec) || self.lease_expiry(view, WriterTerm::key(volume).id) > at
    }

    /// Sets the time of the next request, and notes whether this node is waiting for a lease although it reaches a majority.
    fn schedule_next_request(&mut self, env: &Env, needed: &NeededLeases, at: Instant) {
        let is_waiting = needed.keys().any(|id| self.lease_expiry(&env.view, *id) <= at);
        let mut interval = env.view.shortest_timeouts().lease_renew_interval;
        if is_waiting || self.is_preparing_restart(env, at) {
            interval = Millis(interval.0 / WAITING_RATE_FACTOR);
        }
        let leases = &mut self.leases;
        // A request may succeed as soon as another node's lease has expired.
        let ends = needed.keys().filter_map(|id| leases.grants.end_for_other(env.me, *id));
        let releases = ends.map(|end| end + EXPIRY_SPREAD).filter(|release| *release > at);
        let wake = releases.fold(at + interval, Ord::min);
        leases.wake = (!needed.is_empty()).then_some(wake);
        let waits = is_waiting && leases.own.has_majority_contact(env.view.members());
        self.stale |= std::mem::replace(&mut leases.waits_with_majority, waits) != waits;
    }

    /// Gives the running writer of a volume that a label fences the time of one lease to obtain its first. It would otherwise be frozen
    /// at once, and thawed only after a check of all its files.
    fn note_new_fencing(&mut self, env: &Env, uses: &BTreeMap<String, VolumeUse>, at: Instant) {
        let LeaseState { last_reported, first_grant_deadlines, .. } = &mut self.leases;
        first_grant_deadlines.retain(|_, deadline| at < *deadline);
        for (volume, used) in uses {
            if used.is_fenced
                && last_reported.get(volume).is_some_and(|lease| !lease.can_expire())
                && !used.containers.is_empty()
                && env
                    .view
                    .writer_terms()
                    .get(volume)
                    .is_some_and(|term| term.writer == env.me && term.fenced != Some(true))
            {
                let deadline = at + env.view.shortest_timeouts().lease_hold;
                first_grant_deadlines.insert(volume.clone(), deadline);
            }
        }
    }

    /// The lease that the driver must enforce for a volume. One that is not fenced never expires.
    fn lease_for(&self, view: &View, volume: &str, used: VolumeUse) -> Lease {
        let until = if used.is_fenced {
            let deadline = self.leases.first_grant_deadlines.get(volume).copied();
            self.lease_expiry(view, WriterTerm::key(volume).id).max(deadline.unwrap_or_default())
        } else {
            Instant(u64::MAX)
        };
        Lease { until, tasks: used.tasks, containers: used.containers, stopping: !used.is_claimed }
    }

    pub(crate) fn set_stop_deadline(&mut self, deadline: Option<Instant>) {
        self.leases.stop_deadline = deadline;
    }

    /// The lease of the stopping tasks that are fenced, but have no volume whose lease would stop them.
    fn stop_deadline_lease(&self, view: &View, tasks: &Tasks) -> Option<Lease> {
        let until = self.leases.stop_deadline?;
        let mut lease =
            Lease { until, tasks: BTreeSet::new(), containers: BTreeSet::new(), stopping: true };
        for (task, stopping) in tasks.stopping() {
            let spec = view.services().active_spec(stopping.slot_id.service);
            let wins_tie = |spec: &ServiceSpec| spec.has_tie_breaker && view.members().wins_tie();
            if spec.is_some_and(|spec| spec.partition == Partition::Fenced && !wins_tie(spec))
                && !self.has_replicated_volume(*task)
            {
                lease.tasks.insert(*task);
                lease.containers.extend(stopping.status.container.clone());
            }
        }
        (!lease.tasks.is_empty()).then_some(lease)
    }

    /// Whether a container that is being stopped has a replicated volume.
    pub(crate) fn has_replicated_volume(&self, task: TaskId) -> bool {
        self.leases.mounts.contains_key(&task)
    }

    /// Finds the volumes that local tasks write or are about to write, and remembers each task's mounts.
    fn volume_uses(&mut self, env: &Env, tasks: &Tasks) -> BTreeMap<String, VolumeUse> {
        let mut collector = UseCollector {
            earlier_mounts: std::mem::take(&mut self.leases.mounts),
            ..UseCollector::default()
        };
        for (slot_id, own) in tasks.slots() {
            collector.add_slot(&env.view, *slot_id, own);
        }
        // These come last, because their epoch replaces that of a new claim on the same volume.
        for (task, stopping) in tasks.stopping() {
            collector.add_stopping_task(env, *task, stopping);
        }
        collector.mounts.retain(|_, mounts| !mounts.is_empty());
        self.leases.mounts = collector.mounts;
        collector.uses
    }
}

/// Collects the volumes of local tasks. A task's mounts are those of its service's current spec, together with any that it is
/// known to have from an earlier one.
#[derive(Default)]
struct UseCollector {
    /// The mounts that were collected last time.
    earlier_mounts: BTreeMap<TaskId, Mounts>,
    mounts: BTreeMap<TaskId, Mounts>,
    uses: BTreeMap<String, VolumeUse>,
}

impl UseCollector {
    fn add_slot(&mut self, view: &View, slot_id: SlotId, own: &OwnSlot) {
        let current_mounts = named_volumes(view, slot_id);
        let service = view.services().get(slot_id.service);
        let current_template =
            service.and_then(|service| service.active()).map(|spec| spec.template);
        let mut slot_mounts = current_mounts.clone();
        for run in own.runs() {
            // A task of an earlier spec may still mount volumes that the current spec no longer names.
            let is_outdated = Some(run.task_spec.template) != current_template;
            let earlier_mounts = self.earlier_mounts.remove(&run.id()).unwrap_or_default();
            let mut mounts = if is_outdated { earlier_mounts } else { Mounts::new() };
            mounts.extend(current_mounts.clone());
            slot_mounts.extend(mounts.clone());
            self.mounts.insert(run.id(), mounts);
        }
        for (volume, is_fenced) in slot_mounts {
            let used = self.uses.entry(volume).or_default();
            used.is_fenced |= is_fenced;
            used.is_claimed = true;
            used.epoch = used.epoch.max(own.epoch.0);
            used.tasks.extend(own.runs().map(|run| run.id()));
            used.containers.extend(own.runs().filter_map(|run| run.status.container.clone()));
        }
    }

    /// A container that is being stopped may still write. It has the data of this node's last term, so the lease is
    /// requested under that epoch and not a new claim's. Otherwise it could be thawed after another host has written.
    fn add_stopping_task(&mut self, env: &Env, task: TaskId, stopping: &StoppingTask) {
        let writer_term = |volume: &str| env.view.writer_terms().get(volume);
        let mut mounts = Mounts::new();
        if env.view.services().get(stopping.slot_id.service).is_none() {
            // It is unknown whether a leftover container of a removed service was fenced, so assume that it was.
            let replicated = stopping.volumes.iter().filter(|volume| writer_term(volume).is_some());
            mounts.extend(replicated.map(|volume| (volume.clone(), true)));
        }
        mounts.extend(self.earlier_mounts.remove(&task).unwrap_or_default());
        mounts.extend(named_volumes(&env.view, stopping.slot_id));
        for (volume, is_fenced) in &mounts {
            let own_term = writer_term(volume).filter(|term| term.writer == env.me);
            let used = self.uses.entry(volume.clone()).or_default();
            used.is_fenced |= is_fenced;
            used.epoch = own_term.map_or(0, |term| term.epoch);
            used.tasks.insert(task);
            used.containers.extend(stopping.status.container.clone());
        }
        self.mounts.insert(task, mounts);
    }
}

impl VolumeReconciler<'_> {
    /// Handles a member's request to acquire or release leases. Returns the volumes granted.
    pub(crate) fn on_lease_request(
        &mut self,
        to: NodeId,
        requests: &[VolumeLeaseRequest],
        released: &[u128],
        at: Instant,
    ) -> Vec<u128> {
        self.volumes.leases.grants.release(to, released);
        self.volumes.note_ordinary_request(self.env, to, requests, released, at);
        self.grant(to, requests, self.env.view.longest_timeouts().lease_term, at)
    }

    /// Grants the requested leases that may be granted, and returns their volumes.
    fn grant(
        &mut self,
        to: NodeId,
        requests: &[VolumeLeaseRequest],
        term: Millis,
        at: Instant,
    ) -> Vec<u128> {
        self.volumes.leases.grants.forget_expired(at);
        let mut volumes = Vec::new();
        for request in requests {
            if self.volumes.may_grant(self.env, self.tasks, to, request, at) {
                self.volumes.leases.grants.grant(to, request, at + term);
                volumes.push(request.volume);
            }
        }
        self.announce_unused(to, requests, &volumes);
        volumes
    }

    /// Requests and renews leases, and sends their expiry times to the driver.
    pub(crate) fn advance_leases(&mut self, now: Now) {
        if !self.env.view.is_shared_in_simulation() {
            self.volumes.update_fencing_goal(self.env, self.tasks);
        }
        let is_due = self.volumes.leases.wake.is_some_and(|wake| wake <= now.at);
        let deadline = self.volumes.stop_deadline_lease(&self.env.view, self.tasks);
        self.volumes.stale |=
            deadline.as_ref() != self.volumes.leases.last_reported.get(STOP_DEADLINE);
        if self.env.view.is_shared_in_simulation() || !self.volumes.stale && !is_due {
            return;
        }
        // The lease keeper thaws all containers that are not listed, so send nothing until all containers are known.
        if !self.tasks.has_listed() {
            self.volumes.leases.wake = None;
            return;
        }
        let uses = self.volumes.volume_uses(self.env, self.tasks);
        let fenced = uses.iter().filter(|(volume, used)| {
            used.is_fenced || used.is_claimed && self.volumes.is_about_to_fence(self.env, volume)
        });
        let needed: NeededLeases =
            fenced.map(|(volume, used)| (WriterTerm::key(volume).id, used.epoch)).collect();
        let change = self.volumes.leases.own.set_needed(&needed, self.env.view.members(), now.at);
        if is_due || change.has_new || !change.released.is_empty() {
            self.request_leases(&needed, &change.released, now.at);
        }
        self.volumes.note_new_fencing(self.env, &uses, now.at);
        self.record_new_fencing(uses.keys(), now.at);
        self.report_leases(uses, deadline);
    }

    /// Wakes the owners of the volumes that have got their first lease, so that they record it.
    fn record_new_fencing<'v>(&mut self, volumes: impl Iterator<Item = &'v String>, at: Instant) {
        let view = &self.env.view;
        for volume in volumes {
            let term = view.writer_terms().get(volume);
            if term.is_some_and(|term| term.writer == self.env.me && term.fenced != Some(true))
                && self.volumes.has_lease(view, volume, at) == Some(true)
                && let Some(owner) =
                    view.services().mounted_bundle(volume).and_then(|bundle| bundle.owner)
            {
                self.env.agenda.at(owner.service, at + RECORDING_DELAY);
            }
        }
    }

    /// Sends the leases to the driver if they have changed.
    fn report_leases(&mut self, uses: BTreeMap<String, VolumeUse>, stop_deadline: Option<Lease>) {
        let lease = |(volume, used): (String, VolumeUse)| {
            let lease = self.volumes.lease_for(&self.env.view, &volume, used);
            (volume, lease)
        };
        let mut leases: Leases = uses.into_iter().map(lease).collect();
        leases.extend(stop_deadline.map(|lease| (STOP_DEADLINE.to_owned(), lease)));
        if leases != *self.volumes.leases.last_reported {
            self.volumes.leases.last_reported = Arc::new(leases);
            self.env.out.push(Effect::Leases(Arc::clone(&self.volumes.leases.last_reported)));
        }
    }

    /// Asks this node and every connected member to grant the needed leases and to drop the released ones.
    fn request_leases(&mut self, needed: &NeededLeases, released: &[u128], at: Instant) {
        self.volumes.leases.own.forget_expired(at);
        self.volumes.schedule_next_request(self.env, needed, at);
        let own = &mut self.volumes.leases.own;
        let seq = own.register_request(at + self.env.view.shortest_timeouts().lease_hold);
        let requests = Vec::from_iter(needed.iter().map(|(volume, epoch)| VolumeLeaseRequest {
            volume: *volume,
            epoch: *epoch,
            has_it: own.is_renewal(*volume),
        }));
        let ordinary_requests = self.request_extensions(requests, at);
        let granted = self.on_lease_request(self.env.me, &ordinary_requests, released, at);
        self.volumes.on_leases_granted(self.env, self.peers, self.env.me, seq, &granted);
        if !ordinary_requests.is_empty() || !released.is_empty() {
            self.send_request(seq, &ordinary_requests, released);
        }
    }

    fn send_request(&mut self, seq: u64, requests: &[VolumeLeaseRequest], released: &[u128]) {
        for peer in known_peers(&self.env.view, self.peers) {
            // The message calls the requested leases `wishes`, and the released ones `back`.
            let (wishes, back) = (requests.to_vec(), released.to_vec());
            self.env.send(peer, Message::Borrow { seq, wishes, back });
        }
    }
}

/// The connected members whose profile has arrived.
fn known_peers(view: &View, peers: &Peers) -> Vec<NodeId> {
    let is_known = |peer: &NodeId| view.members().profile(*peer).is_some();
    peers.connected().iter().copied().filter(is_known).collect()
}

/// The replicated volumes that the slot's service currently mounts.
fn named_volumes(view: &View, slot_id: SlotId) -> Mounts {
    let Some(service) = view.services().get(slot_id.service) else {
        return BTreeMap::new();
    };
    let mount = |volume: String| {
        let is_fenced = service.active().is_some_and(|spec| needs_lease(view, &volume, spec));
        (volume, is_fenced)
    };
    service.volumes_of(slot_id.slot).into_iter().map(mount).collect()
}
