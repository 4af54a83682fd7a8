//! Who may write a volume of a `fenced` service: the node to which more than half of the members have lent it.
//!
//! A member lends a volume to one node at a time, for `lease_term`. The borrower counts from when it asked, and only `lease_hold`.
//! After that its containers stand still until it is lent the volume again. So two never write at once, whatever is late,
//! suspended or cut off. Nobody has to be right about who is alive for that, and clocks only have to run about as fast as each
//! other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::NodeId;
use membership::message::{Message, Wish};
use membership::time::{Instant, Millis, Now};

use crate::desired::tenures::Tenure;
use crate::io::Effect;
use crate::io::volumes::{Lease, Leases};
use crate::node::Node;
use crate::slot::Place;
use crate::spec::{Partition, ServiceSpec};
use crate::volumes::SINCE_PROTOCOL;

/// Who waits for a volume asks so many times as often as who has it.
const EAGER: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct Lending {
    /// To whom this node has lent each volume last, and until when.
    lent: BTreeMap<u128, (NodeId, Instant)>,
    /// When the latest questions were asked.
    asked: BTreeMap<u64, Instant>,
    last: u64,
    /// Until when this node may count on each member, by volume.
    had: BTreeMap<u128, BTreeMap<NodeId, Instant>>,
    /// When to ask again.
    pub(crate) wake: Option<Instant>,
    told: Arc<Leases>,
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
        let lent = &mut self.volumes.lending.lent;
        lent.retain(|id, (node, until)| *until > at && !given_back(id, node));
        let volumes = wishes.iter().filter(|wish| self.may_lend(to, wish, at));
        let volumes: Vec<u128> = volumes.map(|wish| wish.volume).collect();
        let until = at + self.settings.lease_term;
        self.volumes.lending.lent.extend(volumes.iter().map(|volume| (*volume, (to, until))));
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
        if is_new && !wish.has_it && self.view.members().quorum().1 > 1 {
            return false;
        }
        // Who was cut off and has not heard yet that others went on is not to go on for a moment.
        let tenure = Tenure::by_id(self.view.registers(), wish.volume);
        tenure.is_none_or(|tenure| tenure.writer == to || tenure.epoch <= wish.epoch)
    }

    /// A member has lent this node volumes.
    pub(crate) fn borrowed(&mut self, from: NodeId, seq: u64, volumes: &[u128]) {
        let lending = &mut self.volumes.lending;
        let Some(asked) = lending.asked.get(&seq) else { return };
        let until = *asked + self.settings.lease_hold;
        for volume in volumes {
            if let Some(had) = lending.had.get_mut(volume) {
                let known = had.entry(from).or_default();
                *known = until.max(*known);
                self.volumes.stale = true;
            }
        }
    }

    /// Until when nobody but this node writes the volume.
    fn lent_until(&self, volume: u128) -> Instant {
        let belongs =
            |id: &NodeId| self.view.members().get(*id).is_some_and(|known| known.belongs());
        let had = self.volumes.lending.had.get(&volume).into_iter().flatten();
        let had = had.filter(|(member, _)| **member == self.me || belongs(member));
        let mut until: Vec<Instant> = had.map(|(_, until)| *until).collect();
        until.sort_unstable_by(|one, other| other.cmp(one));
        let more_than_half = self.view.members().quorum().1 / 2;
        until.get(more_than_half).copied().unwrap_or_default()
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
        let pause = if waits { Millis(every.0 / EAGER) } else { every };
        let lending = &mut self.volumes.lending;
        lending.wake = (!wishes.is_empty()).then(|| at + pause);
        lending.last += 1;
        let (seq, hold) = (lending.last, self.settings.lease_hold);
        lending.asked.retain(|_, asked| *asked + hold > at);
        lending.asked.insert(seq, at);
        let own = self.lend(self.me, &wishes, back, at);
        self.borrowed(self.me, seq, &own);
        let understands = |peer: &&NodeId| {
            let profile = self.view.members().get(**peer).and_then(|known| known.profile.as_ref());
            profile.is_some_and(|profile| profile.protocol_version >= SINCE_PROTOCOL)
        };
        let peers: Vec<NodeId> =
            self.peers.connected().iter().filter(understands).copied().collect();
        for peer in peers {
            let (wishes, back) = (wishes.clone(), back.to_vec());
            self.send(peer, Message::Borrow { seq, wishes, back });
        }
    }

    fn uses(&self) -> BTreeMap<String, Use> {
        let mut uses: BTreeMap<String, Use> = BTreeMap::new();
        let used = |place: Place| {
            let service = self.view.services().get(place.service);
            let is_fenced = service
                .and_then(|service| service.active())
                .is_some_and(|spec| spec.partition == Partition::Fenced);
            let volumes = service.map(|service| service.volumes_of(place.slot)).unwrap_or_default();
            volumes.into_iter().map(move |volume| (volume, is_fenced))
        };
        for (place, held) in self.tasks.slots().iter() {
            for (volume, is_fenced) in used(*place) {
                let entry = uses.entry(volume).or_default();
                entry.is_fenced |= is_fenced;
                entry.is_held = true;
                entry.epoch = entry.epoch.max(held.epoch.0);
                entry.containers.extend(held.runs().filter_map(|run| run.status.container.clone()));
            }
        }
        // A container that is being stopped may still write.
        for leaving in self.tasks.stopping().values() {
            for (volume, is_fenced) in used(leaving.place) {
                let tenure = Tenure::read(self.view.registers(), &volume);
                let epoch = tenure.filter(|it| it.writer == self.me).map_or(0, |it| it.epoch);
                let entry = uses.entry(volume).or_default();
                entry.is_fenced |= is_fenced;
                entry.epoch = entry.epoch.max(epoch);
                entry.containers.extend(leaving.status.container.clone());
            }
        }
        uses
    }
}
