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
//! begun a term that has not reached the member. The time is limited because that holder may be lost, which leaves a
//! gap in fencing. A new voter only renews leases during its first lease term, in which earlier leases expire and the
//! writer records reach it.
//!
//! A clone shares a member's key but not its address. A grant therefore counts only if it comes from the address in the
//! member's admission record, and a node records a new address only while it is connected to a majority that has not
//! moved. A process at another address that has seen a second process with its key does not hand the member's volumes
//! over, because its data dates from the cloning.

mod extension;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::sync::Arc;

use membership::feature::Feature;
use membership::id::{NodeId, TaskId};
use membership::message::{Message, VolumeLeaseRequest};
use membership::time::{Instant, Millis, Now};
use shoal_model::collections::CollectMap;
use shoal_model::io::Effect;
use shoal_model::io::volumes::{Lease, Leases};
use shoal_model::slot::SlotId;
use shoal_model::spec::{Partition, ServiceSpec};

use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::tasks::Tasks;
use crate::view::View;
use crate::view::members::MemberEntry;
use crate::volumes::leases::extension::LeaseExtension;
use crate::volumes::{VolumeReconciler, Volumes};

/// A node that is waiting for a lease requests it this many times as often as the holder.
const WAITING_RATE_FACTOR: u64 = 4;
/// A waiting node also requests a lease this long after its own grant to the previous holder has expired. The other members
/// received that holder's last request at about the same time.
const EXPIRY_SPREAD: Millis = Millis(10);
/// How long a response to a request shows that its sender can be reached.
const CONTACT_TIME: Millis = Millis(500);
/// How long a grant excludes older claims after it has expired. Its holder may have begun a term that has not reached
/// this node. The time is limited, because the holder may also be lost, and the older claim the only one left.
const PROMISE_TIME: Millis = Millis(60_000);
/// The name of the lease under which a minority's fenced tasks are killed if they do not stop in time. No volume can have it.
const STOP_DEADLINE: &str = "stop deadline";

/// The newest claim to which this node has granted a lease.
#[derive(Clone, Copy, Debug)]
struct Promise {
    holder: NodeId,
    epoch: u64,
    until: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct LeaseState {
    /// The latest grant by this node for each volume: its holder and expiry.
    granted: BTreeMap<u128, (NodeId, Instant)>,
    promises: BTreeMap<u128, Promise>,
    /// The expiry of the grants for each request, by sequence number.
    requests: BTreeMap<u64, Instant>,
    last_seq: u64,
    /// The grants that this node has received: the expiry for each volume and member.
    received: BTreeMap<u128, BTreeMap<NodeId, Instant>>,
    /// The last expiry of each lease that a majority had granted. A host that joins can invalidate that majority, and
    /// grants only renewals at first, so a request counts as a renewal until this time.
    held_until: BTreeMap<u128, Instant>,
    /// When each member last responded to a request, with or without a grant.
    responded: BTreeMap<NodeId, Instant>,
    /// As of the last request, a lease was missing although a majority had just responded.
    pub(super) waits_with_majority: bool,
    /// When to send the next request.
    pub(crate) wake: Option<Instant>,
    last_reported: Arc<Leases>,
    /// The replicated volumes of each local task, and whether they are fenced. A container needs its lease for as long as it
    /// exists, also after its service was removed or changed.
    mounts: BTreeMap<TaskId, BTreeMap<String, bool>>,
    extension: LeaseExtension,
    /// In a minority: when the tasks of fenced services must be gone.
    stop_deadline: Option<Instant>,
}

/// A volume that local tasks write or are about to write.
#[derive(Debug, Default)]
struct VolumeUse {
    epoch: u64,
    is_fenced: bool,
    tasks: BTreeSet<TaskId>,
    containers: BTreeSet<String>,
    is_claimed: bool,
}

impl Volumes {
    fn may_grant(
        &self,
        env: &Env,
        tasks: &Tasks,
        to: NodeId,
        request: &VolumeLeaseRequest,
        at: Instant,
    ) -> bool {
        if let Some((node, _)) = self.leases.granted.get(&request.volume)
            && *node != to
        {
            return false;
        }
        let promise = self.leases.promises.get(&request.volume);
        if promise.is_some_and(|promise| promise.holder != to && promise.epoch > request.epoch) {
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
        writer_term.is_none_or(|writer_term| {
            writer_term.writer == to
                || writer_term.epoch <= request.epoch
                    && (writer_term.removed
                        || !self.may_be_extended(env, tasks, request, writer_term.writer, at))
        })
    }

    /// Records the leases that a member has granted to this node.
    pub(crate) fn on_leases_granted(
        &mut self,
        env: &Env,
        peers: &Peers,
        from: NodeId,
        seq: u64,
        volumes: &[u128],
    ) {
        let Some(until) = self.leases.requests.get(&seq).copied() else { return };
        // A clone has the key of a member but another address. The two must not both count towards a majority.
        let is_original = |member: &MemberEntry| match from == env.me {
            true => peers.is_recorded_host(env),
            false => member.is_at_admitted_addr(),
        };
        if !env.view.members().get(from).is_none_or(is_original) {
            return;
        }
        self.leases.responded.insert(from, env.handled);
        for volume in volumes {
            let before = self.lease_expiry(&env.view, *volume);
            if let Some(received) = self.leases.received.get_mut(volume) {
                let expiry = received.entry(from).or_default();
                *expiry = until.max(*expiry);
                // Of all grants for one request, only the one that completes the majority changes the lease.
                let is_expired = from == env.me && before <= env.handled;
                self.stale |= is_expired || self.lease_expiry(&env.view, *volume) != before;
            }
        }
    }

    /// The expiry of this node's lease. No other node writes the volume until then.
    fn lease_expiry(&self, view: &View, volume: u128) -> Instant {
        let Some(received) = self.leases.received.get(&volume) else {
            return Instant::default();
        };
        let mut ends: Vec<Instant> = received.values().copied().collect();
        ends.sort_unstable();
        let has_majority = |end: &Instant| {
            let grants = received.iter().filter(|(_, until)| *until >= end);
            view.members().is_majority(grants.map(|(member, _)| *member))
        };
        ends[..ends.partition_point(has_majority)].last().copied().unwrap_or_default()
    }

    /// Whether this node holds the volume's lease; `None` if no local task needs it.
    pub(super) fn has_lease(&self, view: &View, volume: &str, at: Instant) -> Option<bool> {
        let id = WriterTerm::key(volume).id;
        self.leases.received.contains_key(&id).then(|| self.lease_expiry(view, id) > at)
    }

    /// Whether a local task may start writing the volume.
    pub(super) fn may_write(
        &self,
        view: &View,
        volume: &str,
        spec: &ServiceSpec,
        at: Instant,
    ) -> bool {
        spec.partition != Partition::Fenced
            || self.lease_expiry(view, WriterTerm::key(volume).id) > at
    }

    /// Registers a request whose grants are valid until `until`, and returns its sequence number.
    fn register_request(&mut self, until: Instant) -> u64 {
        let leases = &mut self.leases;
        leases.last_seq += 1;
        leases.requests.insert(leases.last_seq, until);
        leases.last_seq
    }

    /// The next time at which another node's lease on one of the volumes has just expired.
    fn next_release(
        &self,
        me: NodeId,
        desired: &BTreeMap<u128, u64>,
        at: Instant,
    ) -> Option<Instant> {
        let grants = desired.keys().filter_map(|id| self.leases.granted.get(id));
        let ends =
            grants.filter(|(holder, _)| *holder != me).map(|(_, until)| *until + EXPIRY_SPREAD);
        ends.filter(|end| *end > at).min()
    }

    fn update_majority_contact(&mut self, view: &View, is_waiting: bool, at: Instant) {
        let leases = &mut self.leases;
        leases.responded.retain(|_, responded| at.since(*responded) < CONTACT_TIME);
        let waits = is_waiting && view.members().is_majority(leases.responded.keys().copied());
        self.stale |= std::mem::replace(&mut leases.waits_with_majority, waits) != waits;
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
            if spec.is_some_and(|spec| spec.partition == Partition::Fenced)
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

    fn volume_uses(&mut self, env: &Env, tasks: &Tasks) -> BTreeMap<String, VolumeUse> {
        let mut before = std::mem::take(&mut self.leases.mounts);
        let mut mounts = BTreeMap::new();
        let mut uses: BTreeMap<String, VolumeUse> = BTreeMap::new();
        for (slot_id, own) in tasks.slots() {
            let named = named_volumes(&env.view, *slot_id);
            let service = env.view.services().get(slot_id.service);
            let current = service.and_then(|service| service.active()).map(|spec| spec.template);
            let mut all = named.clone();
            for run in own.runs() {
                let is_outdated = Some(run.task_spec.template) != current;
                let earlier = before.remove(&run.id()).filter(|_| is_outdated);
                let mut volumes = earlier.unwrap_or_default();
                volumes.extend(named.clone());
                all.extend(volumes.clone());
                mounts.insert(run.id(), volumes);
            }
            for (volume, is_fenced) in all {
                let entry = uses.entry(volume).or_default();
                entry.is_fenced |= is_fenced;
                entry.is_claimed = true;
                entry.epoch = entry.epoch.max(own.epoch.0);
                entry.tasks.extend(own.runs().map(|run| run.id()));
                entry.containers.extend(own.runs().filter_map(|run| run.status.container.clone()));
            }
        }
        // A container that is being stopped may still write. It has the data of this node's last term, so the lease is
        // requested under that epoch and not a new claim's. Otherwise it could be thawed after another host has written.
        for (task, stopping) in tasks.stopping() {
            let writer_term = |volume: &str| env.view.writer_terms().get(volume);
            // It is unknown whether a leftover container of a removed service was fenced, so assume that it was.
            let found = stopping.volumes.iter().filter(|volume| writer_term(volume).is_some());
            let found =
                found.filter(|_| env.view.services().get(stopping.slot_id.service).is_none());
            let mut volumes: BTreeMap<String, bool> =
                found.map(|volume| (volume.clone(), true)).collect_map();
            volumes.extend(before.remove(task).unwrap_or_default());
            volumes.extend(named_volumes(&env.view, stopping.slot_id));
            for (volume, is_fenced) in &volumes {
                let epoch = writer_term(volume)
                    .filter(|term| term.writer == env.me)
                    .map_or(0, |term| term.epoch);
                let entry = uses.entry(volume.clone()).or_default();
                entry.is_fenced |= is_fenced;
                entry.epoch = epoch;
                entry.tasks.insert(*task);
                entry.containers.extend(stopping.status.container.clone());
            }
            mounts.insert(*task, volumes);
        }
        mounts.retain(|_, volumes| !volumes.is_empty());
        self.leases.mounts = mounts;
        uses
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
        let is_released = |id: &u128, node: &NodeId| *node == to && released.contains(id);
        self.volumes.leases.granted.retain(|id, (node, _)| !is_released(id, node));
        self.volumes.leases.promises.retain(|id, promise| !is_released(id, &promise.holder));
        self.volumes.note_ordinary_request(self.env, to, requests, released, at);
        self.grant(to, requests, self.env.view.longest_timeouts().lease_term, at)
    }

    /// Grants the requested leases that may be granted. A grant is never shortened.
    fn grant(
        &mut self,
        to: NodeId,
        requests: &[VolumeLeaseRequest],
        term: Millis,
        at: Instant,
    ) -> Vec<u128> {
        self.volumes.leases.granted.retain(|_, (_, until)| *until > at);
        self.volumes.leases.promises.retain(|_, promise| promise.until > at);
        let mut volumes = Vec::new();
        for request in requests {
            if !self.volumes.may_grant(self.env, self.tasks, to, request, at) {
                continue;
            }
            let leases = &mut self.volumes.leases;
            let (_, until) = leases.granted.entry(request.volume).or_insert((to, at));
            *until = (at + term).max(*until);
            let promise =
                Promise { holder: to, epoch: request.epoch, until: *until + PROMISE_TIME };
            leases.promises.insert(request.volume, promise);
            volumes.push(request.volume);
        }
        self.announce_unused(to, requests, &volumes);
        volumes
    }

    /// Requests and renews leases, and sends their expiry times to the driver.
    pub(crate) fn advance_leases(&mut self, now: Now) {
        let is_due = self.volumes.leases.wake.is_some_and(|wake| wake <= now.at);
        let deadline = self.volumes.stop_deadline_lease(&self.env.view, self.tasks);
        self.volumes.stale |=
            deadline.as_ref() != self.volumes.leases.last_reported.get(STOP_DEADLINE);
        if self.env.view.is_shared() || !self.volumes.stale && !is_due {
            return;
        }
        // The lease keeper thaws all containers that are not listed, so send nothing until all containers are known.
        if !self.tasks.has_listed() {
            self.volumes.leases.wake = None;
            return;
        }
        let uses = self.volumes.volume_uses(self.env, self.tasks);
        let fenced = uses.iter().filter(|(_, used)| used.is_fenced);
        let desired: BTreeMap<u128, u64> =
            fenced.map(|(volume, used)| (WriterTerm::key(volume).id, used.epoch)).collect_map();
        let received = &mut self.volumes.leases.received;
        let released: Vec<u128> =
            received.keys().copied().filter(|id| !desired.contains_key(id)).collect();
        received.retain(|id, _| desired.contains_key(id));
        let is_new = desired.keys().any(|id| !received.contains_key(id));
        desired.keys().for_each(|id| _ = received.entry(*id).or_default());
        self.volumes
            .leases
            .held_until
            .retain(|id, until| desired.contains_key(id) && *until > now.at);
        for id in desired.keys() {
            let expiry = self.volumes.lease_expiry(&self.env.view, *id);
            if expiry > now.at {
                self.volumes.leases.held_until.insert(*id, expiry);
            }
        }
        if is_due || is_new || !released.is_empty() {
            self.request_leases(&desired, &released, now.at);
        }
        let lease = |(volume, used): (String, VolumeUse)| {
            let until = if used.is_fenced {
                self.volumes.lease_expiry(&self.env.view, WriterTerm::key(&volume).id)
            } else {
                Instant(u64::MAX)
            };
            (
                volume,
                Lease {
                    until,
                    tasks: used.tasks,
                    containers: used.containers,
                    stopping: !used.is_claimed,
                },
            )
        };
        let mut leases: Leases = uses.into_iter().map(lease).collect_map();
        leases.extend(deadline.map(|lease| (STOP_DEADLINE.to_owned(), lease)));
        if leases != *self.volumes.leases.last_reported {
            self.volumes.leases.last_reported = Arc::new(leases);
            self.env.out.push(Effect::Leases(Arc::clone(&self.volumes.leases.last_reported)));
        }
    }

    fn request_leases(&mut self, desired: &BTreeMap<u128, u64>, released: &[u128], at: Instant) {
        let request = |(volume, epoch): (&u128, &u64)| VolumeLeaseRequest {
            volume: *volume,
            epoch: *epoch,
            has_it: self.volumes.leases.held_until.contains_key(volume),
        };
        let requests: Vec<VolumeLeaseRequest> = desired.iter().map(request).collect();
        let every = self.env.view.shortest_timeouts().lease_renew_interval;
        let waits = desired.keys().any(|id| self.volumes.lease_expiry(&self.env.view, *id) <= at);
        let is_eager = waits || self.volumes.is_preparing_restart(self.env, at);
        let pause = if is_eager { Millis(every.0 / WAITING_RATE_FACTOR) } else { every };
        let release = self.volumes.next_release(self.env.me, desired, at);
        let wake = release.map_or(at + pause, |release| release.min(at + pause));
        self.volumes.leases.wake = (!requests.is_empty()).then_some(wake);
        self.volumes.update_majority_contact(&self.env.view, waits, at);
        self.volumes.leases.requests.retain(|_, until| *until > at);
        let seq = self.volumes.register_request(at + self.env.view.shortest_timeouts().lease_hold);
        for peer in peers_with(
            &self.env.view,
            self.peers,
            Feature::Volumes.since()..Feature::LeaseExtensions.since(),
        ) {
            let (requests, released) = (requests.clone(), released.to_vec());
            self.env.send(peer, Message::Borrow { seq, wishes: requests, back: released });
        }
        let requests = self.request_extensions(requests, at);
        let own = self.on_lease_request(self.env.me, &requests, released, at);
        self.volumes.on_leases_granted(self.env, self.peers, self.env.me, seq, &own);
        if requests.is_empty() && released.is_empty() {
            return;
        }
        for peer in peers_with(&self.env.view, self.peers, Feature::LeaseExtensions.since()..) {
            let (requests, released) = (requests.clone(), released.to_vec());
            self.env.send(peer, Message::Borrow { seq, wishes: requests, back: released });
        }
    }
}

/// The connected members whose protocol version is in the range.
fn peers_with(view: &View, peers: &Peers, protocols: impl RangeBounds<u16>) -> Vec<NodeId> {
    let speaks = |peer: &&NodeId| {
        let profile = view.members().profile(**peer);
        profile.is_some_and(|profile| protocols.contains(&profile.protocol_version))
    };
    peers.connected().iter().filter(speaks).copied().collect()
}

/// The replicated volumes that the slot's service currently mounts, and whether they are fenced.
fn named_volumes(view: &View, slot_id: SlotId) -> BTreeMap<String, bool> {
    let Some(service) = view.services().get(slot_id.service) else {
        return BTreeMap::new();
    };
    let is_fenced = service.active().is_some_and(|spec| spec.partition == Partition::Fenced);
    service.volumes_of(slot_id.slot).into_iter().map(|volume| (volume, is_fenced)).collect_map()
}
