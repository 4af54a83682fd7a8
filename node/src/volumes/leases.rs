//! Who may write a volume of a `fenced` service: the node to which more than half of the members have lent it.
//!
//! A member lends a volume to one node at a time, for `lease_term`. The borrower counts from when it asked, and only `lease_hold`.
//! After that its containers stand still until it is lent the volume again. So two never write at once, whatever is late,
//! suspended or cut off. Nobody has to be right about who is alive for that, and clocks only have to run about as fast as each
//! other.
//!
//! Containers keep writing through an orderly restart of shoal, because their leases are [extended](extension) first.

mod extension;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::sync::Arc;

use membership::id::{NodeId, TaskId};
use membership::message::{Message, Wish};
use membership::time::{Instant, Millis, Now};

use crate::desired::tenures::Tenure;
use crate::io::Effect;
use crate::io::volumes::{Lease, Leases};
use crate::node::Node;
use crate::slot::Place;
use crate::spec::{Partition, ServiceSpec};
use crate::volumes::SINCE_PROTOCOL;
use crate::volumes::leases::extension::{Extension, SINCE_EXTENSIONS};

/// Who waits for a volume asks so many times as often as who has it.
const EAGER: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct Lending {
    /// To whom this node has lent each volume last, and until when.
    lent: BTreeMap<u128, (NodeId, Instant)>,
    /// Until when a grant holds, by the number of the request.
    asked: BTreeMap<u64, Instant>,
    last: u64,
    /// Until when this node may count on each member, by volume.
    had: BTreeMap<u128, BTreeMap<NodeId, Instant>>,
    /// When to ask again.
    pub(crate) wake: Option<Instant>,
    told: Arc<Leases>,
    /// The replicated volumes of each local task, and whether they are fenced. A container needs its lease for as long as it
    /// exists, also after its service was removed or changed.
    mounts: BTreeMap<TaskId, BTreeMap<String, bool>>,
    extension: Extension,
}

/// A volume that tasks here write or are to write.
#[derive(Debug, Default)]
struct Use {
    epoch: u64,
    is_fenced: bool,
    containers: BTreeSet<String>,
    is_held: bool,
}

impl Node {
    /// Answers a member that wants to write volumes, or no longer does.
    pub(crate) fn lend(
        &mut self,
        to: NodeId,
        wishes: &[Wish],
        back: &[u128],
        at: Instant,
    ) -> Vec<u128> {
        let given_back = |id: &u128, node: &NodeId| *node == to && back.contains(id);
        self.volumes.lending.lent.retain(|id, (node, _)| !given_back(id, node));
        self.note_ordinary_request(to, wishes, back, at);
        self.grant(to, wishes, self.settings.lease_term, at)
    }

    /// Lends those volumes that it may. A grant is never shortened.
    fn grant(&mut self, to: NodeId, wishes: &[Wish], term: Millis, at: Instant) -> Vec<u128> {
        self.volumes.lending.lent.retain(|_, (_, until)| *until > at);
        let volumes = wishes.iter().filter(|wish| self.may_lend(to, wish, at));
        let volumes: Vec<u128> = volumes.map(|wish| wish.volume).collect();
        for volume in &volumes {
            let (_, until) = self.volumes.lending.lent.entry(*volume).or_insert((to, at));
            *until = (at + term).max(*until);
        }
        self.announce_unused(to, wishes, &volumes);
        volumes
    }

    fn may_lend(&self, to: NodeId, wish: &Wish, at: Instant) -> bool {
        if let Some((node, _)) = self.volumes.lending.lent.get(&wish.volume)
            && *node != to
        {
            return false;
        }
        // An earlier process of this node may have lent it to somebody else, but not if this one has it.
        let is_new = at < self.started.at + self.settings.lease_term;
        if is_new && !wish.has_it && self.view.members().count() > 1 {
            return false;
        }
        // Who was cut off and has not heard yet that others went on is not to go on for a moment.
        let tenure = Tenure::by_id(self.view.registers(), wish.volume);
        tenure.is_none_or(|tenure| {
            tenure.writer == to
                || tenure.epoch <= wish.epoch && !self.may_be_extended(wish, tenure.writer, at)
        })
    }

    /// A member has lent this node volumes.
    pub(crate) fn borrowed(&mut self, from: NodeId, seq: u64, volumes: &[u128]) {
        let Some(until) = self.volumes.lending.asked.get(&seq).copied() else { return };
        for volume in volumes {
            let before = self.lent_until(*volume);
            if let Some(had) = self.volumes.lending.had.get_mut(volume) {
                let known = had.entry(from).or_default();
                *known = until.max(*known);
                // Of all grants for one request, only the one that completes the majority changes the lease.
                let is_expired = from == self.me && before <= self.handled;
                self.volumes.stale |= is_expired || self.lent_until(*volume) != before;
            }
        }
    }

    /// Until when nobody but this node writes the volume.
    fn lent_until(&self, volume: u128) -> Instant {
        let Some(had) = self.volumes.lending.had.get(&volume) else { return Instant::default() };
        let mut ends: Vec<Instant> = had.values().copied().collect();
        ends.sort_unstable();
        let has_majority = |end: &Instant| {
            let grants = had.iter().filter(|(_, until)| *until >= end);
            self.view.members().is_majority(grants.map(|(member, _)| *member))
        };
        ends[..ends.partition_point(has_majority)].last().copied().unwrap_or_default()
    }

    /// Whether a task here may begin to write it.
    pub(super) fn may_write(&self, volume: &str, spec: &ServiceSpec, at: Instant) -> bool {
        spec.partition != Partition::Fenced || self.lent_until(Tenure::key(volume).id) > at
    }

    /// Asks for volumes in time, and tells the driver until when they may be written.
    pub(crate) fn advance_leases(&mut self, now: Now) {
        let is_due = self.volumes.lending.wake.is_some_and(|wake| wake <= now.at);
        if self.view.is_shared() || !self.volumes.stale && !is_due {
            return;
        }
        // The keeper thaws the containers that it is not told of, so it is told nothing before all are known.
        if !self.tasks.has_listed() {
            self.volumes.lending.wake = None;
            return;
        }
        let uses = self.uses();
        let fenced = uses.iter().filter(|(_, used)| used.is_fenced);
        let wanted: BTreeMap<u128, u64> =
            fenced.map(|(volume, used)| (Tenure::key(volume).id, used.epoch)).collect();
        let had = &mut self.volumes.lending.had;
        let back: Vec<u128> = had.keys().copied().filter(|id| !wanted.contains_key(id)).collect();
        had.retain(|id, _| wanted.contains_key(id));
        let is_new = wanted.keys().any(|id| !had.contains_key(id));
        wanted.keys().for_each(|id| _ = had.entry(*id).or_default());
        if is_due || is_new || !back.is_empty() {
            self.borrow_volumes(&wanted, &back, now.at);
        }
        let lease = |(volume, used): (String, Use)| {
            let until = if used.is_fenced {
                self.lent_until(Tenure::key(&volume).id)
            } else {
                Instant(u64::MAX)
            };
            (volume, Lease { until, containers: used.containers, ends: !used.is_held })
        };
        let leases: Leases = uses.into_iter().map(lease).collect();
        if leases != *self.volumes.lending.told {
            self.volumes.lending.told = Arc::new(leases);
            self.out.push(Effect::Leases(Arc::clone(&self.volumes.lending.told)));
        }
    }

    fn borrow_volumes(&mut self, wanted: &BTreeMap<u128, u64>, back: &[u128], at: Instant) {
        let wish = |(volume, epoch): (&u128, &u64)| Wish {
            volume: *volume,
            epoch: *epoch,
            has_it: self.lent_until(*volume) > at,
        };
        let wishes: Vec<Wish> = wanted.iter().map(wish).collect();
        let every = self.settings.lease_ask;
        let waits = wishes.iter().any(|wish| !wish.has_it);
        let is_eager = waits || self.is_preparing_restart(at);
        let pause = if is_eager { Millis(every.0 / EAGER) } else { every };
        self.volumes.lending.wake = (!wishes.is_empty()).then(|| at + pause);
        self.volumes.lending.asked.retain(|_, until| *until > at);
        let seq = self.number_request(at + self.settings.lease_hold);
        for peer in self.peers_with(SINCE_PROTOCOL..SINCE_EXTENSIONS) {
            let (wishes, back) = (wishes.clone(), back.to_vec());
            self.send(peer, Message::Borrow { seq, wishes, back });
        }
        let wishes = self.request_extensions(wishes, at);
        let own = self.lend(self.me, &wishes, back, at);
        self.borrowed(self.me, seq, &own);
        if wishes.is_empty() && back.is_empty() {
            return;
        }
        for peer in self.peers_with(SINCE_EXTENSIONS..) {
            let (wishes, back) = (wishes.clone(), back.to_vec());
            self.send(peer, Message::Borrow { seq, wishes, back });
        }
    }

    /// The number of a new request, whose grants hold until `until`.
    fn number_request(&mut self, until: Instant) -> u64 {
        let lending = &mut self.volumes.lending;
        lending.last += 1;
        lending.asked.insert(lending.last, until);
        lending.last
    }

    /// The connected members that speak one of these protocol versions.
    fn peers_with(&self, protocols: impl RangeBounds<u16>) -> Vec<NodeId> {
        let speaks = |peer: &&NodeId| {
            let profile = self.view.members().get(**peer).and_then(|known| known.profile.as_ref());
            profile.is_some_and(|profile| protocols.contains(&profile.protocol_version))
        };
        self.peers.connected().iter().filter(speaks).copied().collect()
    }

    /// The replicated volumes that the slot's service names now, and whether they are fenced.
    fn named_volumes(&self, place: Place) -> BTreeMap<String, bool> {
        let Some(service) = self.view.services().get(place.service) else { return BTreeMap::new() };
        let is_fenced = service.active().is_some_and(|spec| spec.partition == Partition::Fenced);
        service.volumes_of(place.slot).into_iter().map(|volume| (volume, is_fenced)).collect()
    }

    /// The local tasks that are frozen because a lease has expired, as `SERVICE.SLOT`.
    pub fn tasks_without_lease(&self, at: Instant) -> Vec<String> {
        let expired = self.volumes.lending.told.values().filter(|lease| lease.until <= at);
        let frozen: BTreeSet<&String> = expired.flat_map(|lease| &lease.containers).collect();
        let slots = self.tasks.slots().iter().filter(|(_, held)| {
            held.runs()
                .any(|run| run.status.container.as_ref().is_some_and(|it| frozen.contains(it)))
        });
        let name = |place: &Place| {
            Some(format!("{}.{}", self.view.services().get(place.service)?.name(), place.slot))
        };
        slots.filter_map(|(place, _)| name(place)).collect()
    }

    /// Whether a container that is being stopped has a replicated volume.
    pub(crate) fn has_replicated_volume(&self, task: TaskId) -> bool {
        self.volumes.lending.mounts.contains_key(&task)
    }

    fn uses(&mut self) -> BTreeMap<String, Use> {
        let mut before = std::mem::take(&mut self.volumes.lending.mounts);
        let mut mounts = BTreeMap::new();
        let mut uses: BTreeMap<String, Use> = BTreeMap::new();
        for (place, held) in self.tasks.slots() {
            let named = self.named_volumes(*place);
            let service = self.view.services().get(place.service);
            let current = service.and_then(|service| service.active()).map(|spec| spec.template);
            let mut all = named.clone();
            for run in held.runs() {
                let is_outdated = Some(run.recipe.template) != current;
                let earlier = before.remove(&run.id()).filter(|_| is_outdated);
                let mut volumes = earlier.unwrap_or_default();
                volumes.extend(named.clone());
                all.extend(volumes.clone());
                mounts.insert(run.id(), volumes);
            }
            for (volume, is_fenced) in all {
                let entry = uses.entry(volume).or_default();
                entry.is_fenced |= is_fenced;
                entry.is_held = true;
                entry.epoch = entry.epoch.max(held.epoch.0);
                entry.containers.extend(held.runs().filter_map(|run| run.status.container.clone()));
            }
        }
        // A container that is being stopped may still write.
        for (task, leaving) in self.tasks.stopping() {
            let tenure = |volume: &str| Tenure::read(self.view.registers(), volume);
            // Nothing says whether a left-over container of a removed service was fenced, so it is taken to be.
            let found = leaving.volumes.iter().filter(|volume| tenure(volume).is_some());
            let found = found.filter(|_| self.view.services().get(leaving.place.service).is_none());
            let mut volumes: BTreeMap<String, bool> = found.map(|it| (it.clone(), true)).collect();
            volumes.extend(before.remove(task).unwrap_or_default());
            volumes.extend(self.named_volumes(leaving.place));
            for (volume, is_fenced) in &volumes {
                let epoch =
                    tenure(volume).filter(|it| it.writer == self.me).map_or(0, |it| it.epoch);
                let entry = uses.entry(volume.clone()).or_default();
                entry.is_fenced |= is_fenced;
                entry.epoch = entry.epoch.max(epoch);
                entry.containers.extend(leaving.status.container.clone());
            }
            mounts.insert(*task, volumes);
        }
        mounts.retain(|_, volumes| !volumes.is_empty());
        self.volumes.lending.mounts = mounts;
        uses
    }
}
