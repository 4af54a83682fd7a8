//! How many replicas does the load ask for? Only of services whose labels say that they follow it.
//!
//! Every node reads what its own replicas use and which requests it takes, and tells the service's steward: one reader, so
//! the cost for a node does not depend on the cluster. The steward writes the replica count when the [`law`] wants another
//! one; placement does the rest. Nothing of this is kept: a steward that takes over raises at once, and lowers nothing before
//! it has watched for as long as less must have been enough.

mod law;

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId, TaskId};
use membership::message::{Message, Reading};
use membership::record::{Key, Kind};
use membership::time::{Instant, Millis, Now, Wall};

use crate::desired::rollout::Rollout;
use crate::desired::services::{ScaleBody, Service};
use crate::io::{Effect, Measured, ToMeasure};
use crate::node::Node;
use crate::slot::{Phase, Place};
use crate::spec::ServiceSpec;
pub use law::{EVERY, Law, Load, Want};

/// The first version of what nodes say to each other that has readings.
const SINCE_PROTOCOL: u16 = 6;
/// A replica that has been ready for less is not measured: what a start takes is no load.
const WARM: Millis = Millis(30_000);
/// What a node said counts for so long.
const FRESH: Millis = Millis(5_000);
/// How long after a member was lost, or came back, nothing is lowered.
const TROUBLE: Millis = Millis(300_000);
/// How many readings go into one message.
const PER_MESSAGE: usize = 32;

/// What a node remembers to know how services are doing.
#[derive(Debug, Default)]
pub(crate) struct Scaling {
    /// Services that follow their load, worked out when a service changes.
    services: BTreeSet<ServiceId>,
    stale: bool,
    /// When to look again; never without such services.
    wake: Option<Instant>,
    /// Since when each task here has been ready, and what it had used when it was last measured.
    ready: BTreeMap<TaskId, Instant>,
    used: BTreeMap<TaskId, (Instant, u64)>,
    taken: BTreeMap<ServiceId, (Instant, u64)>,
    /// What each node said last, of services that this one is the steward of.
    heard: BTreeMap<ServiceId, BTreeMap<NodeId, (Instant, Reading)>>,
    laws: BTreeMap<ServiceId, Law>,
}

impl Scaling {
    /// The records are there and have not been looked at.
    pub(crate) fn at_start() -> Self {
        Self { stale: true, ..Self::default() }
    }

    /// Something that this room goes by may have changed.
    pub(crate) fn note_change(&mut self) {
        self.stale = true;
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }
}

impl Node {
    pub(crate) fn advance_scaling(&mut self, now: Now) {
        if self.view.is_shared() {
            return;
        }
        if std::mem::take(&mut self.scaling.stale) {
            let follows = |s: &&Service| s.active().is_some_and(|spec| spec.scale.is_some());
            let all = self.view.services().iter().filter(follows).map(|service| service.id);
            self.scaling.services = all.collect();
            if self.scaling.services.is_empty() {
                self.scaling = Scaling::default();
            } else {
                self.scaling.wake.get_or_insert(now.at);
            }
        }
        if self.scaling.wake.is_none_or(|wake| now.at < wake) {
            return;
        }
        self.scaling.wake = Some(now.at + EVERY);
        self.measure(now);
        for id in self.scaling.services.clone() {
            self.follow_load(id, now);
        }
    }

    /// Asks what the replicas here use, and how many requests have come in here.
    fn measure(&mut self, now: Now) {
        let mut asked = ToMeasure::default();
        let mut ready = BTreeMap::new();
        for (place, held) in self.tasks.slots().iter() {
            if !self.scaling.services.contains(&place.service) {
                continue;
            }
            let Some(run) = held.run.as_ref().filter(|run| run.is_ready()) else { continue };
            let since = self.scaling.ready.get(&run.id()).copied().unwrap_or(now.at);
            ready.insert(run.id(), since);
            let (container, pid) = (run.status.container.clone(), run.status.pid);
            asked.tasks.push((run.id(), container, pid));
        }
        self.scaling.ready = ready;
        for id in &self.scaling.services {
            let service = self.view.services().get(*id);
            let routed = service.filter(|s| s.active().is_some_and(|spec| !spec.routes.is_empty()));
            asked.services.extend(routed.map(|service| (*id, service.name().to_owned())));
        }
        if !asked.tasks.is_empty() || !asked.services.is_empty() {
            self.out.push(Effect::Measure(asked));
        }
    }

    /// What was measured here becomes readings for the stewards.
    pub(crate) fn measured(&mut self, measured: &Measured, now: Now) {
        let mut readings: BTreeMap<ServiceId, Reading> = BTreeMap::new();
        let known = &mut self.scaling;
        for (place, held) in self.tasks.slots().iter() {
            let Some(run) = held.run.as_ref().filter(|run| run.is_ready()) else { continue };
            let Some(since) = known.ready.get(&run.id()) else { continue };
            let reading = readings.entry(place.service).or_insert_with(|| none(place.service));
            reading.ready += 1;
            let Some(total) = measured.used.get(&run.id()) else { continue };
            let before = known.used.insert(run.id(), (now.at, *total));
            let rate = before.and_then(|(at, before)| rate(before, *total, now.at.since(at)));
            if let Some(rate) = rate.filter(|_| now.at.since(*since) >= WARM) {
                reading.warm += 1;
                // Microseconds in a second are thousandths of a thousandth.
                reading.used += rate / 1_000;
            }
        }
        known.used.retain(|task, _| known.ready.contains_key(task));
        for (id, total) in &measured.taken {
            let before = known.taken.insert(*id, (now.at, *total));
            let rate = before.and_then(|(at, before)| rate(before, *total, now.at.since(at)));
            let reading = readings.entry(*id).or_insert_with(|| none(*id));
            reading.requests = Some(rate.unwrap_or(0).saturating_mul(1_000));
        }
        known.taken.retain(|id, _| known.services.contains(id));
        let mut told: BTreeMap<NodeId, Vec<Reading>> = BTreeMap::new();
        for reading in readings.into_values() {
            if let Some(steward) = self.view.members().steward(reading.service, SINCE_PROTOCOL) {
                told.entry(steward).or_default().push(reading);
            }
        }
        for (steward, readings) in told {
            if steward == self.me {
                self.on_readings(self.me, readings, now);
                continue;
            }
            for part in readings.chunks(PER_MESSAGE) {
                self.send(steward, Message::Load(part.to_vec()));
            }
        }
    }

    pub(crate) fn on_readings(&mut self, from: NodeId, readings: Vec<Reading>, now: Now) {
        for reading in readings {
            // Of a service that this node has not heard of yet there is nothing to decide.
            if self.scaling.services.contains(&reading.service) {
                let heard = self.scaling.heard.entry(reading.service).or_default();
                heard.insert(from, (now.at, reading));
            }
        }
    }

    /// If this node is the service's steward: another count, if the load asks for one.
    fn follow_load(&mut self, id: ServiceId, now: Now) {
        if self.peers.is_settling()
            || self.view.members().steward(id, SINCE_PROTOCOL) != Some(self.me)
        {
            self.scaling.heard.remove(&id);
            self.scaling.laws.remove(&id);
            return;
        }
        let Some(service) = self.view.services().get(id) else { return };
        let Some(spec) = service.active() else { return };
        let Some(scale) = spec.scale else { return };
        let ready = self.ready_replicas(id);
        let heard = self.scaling.heard.entry(id).or_default();
        heard.retain(|_, (at, _)| now.at.since(*at) <= FRESH);
        let readings = || heard.values().map(|(_, reading)| reading);
        let told: u32 = readings().map(|reading| reading.ready).sum();
        // Where most of them say nothing, nothing is known.
        let known = told.saturating_mul(2) >= ready;
        let requests = readings().filter_map(|reading| reading.requests);
        let load = Load {
            count: spec.replicas,
            ready,
            warm: if known { readings().map(|reading| reading.warm).sum() } else { 0 },
            used: readings().map(|reading| reading.used).sum(),
            requests: requests.reduce(u64::saturating_add),
            calm: self.view.members().has_majority()
                && now.at.since(self.view.members_turned()) >= TROUBLE.min(scale.calm)
                && !service.rollout.as_ref().is_some_and(Rollout::is_running),
        };
        let law = self.scaling.laws.entry(id).or_default();
        let before = law.clone();
        let Some(want) = law.look(&scale, load, now.at) else { return };
        if self.records.busy() {
            // It is looked at again with what is written now.
            self.scaling.laws.insert(id, before);
            return;
        }
        let body = ScaleBody::automatic(want.count, want.why);
        self.write_own_bytes(Key { kind: Kind::Scale, id: id.0 }, body, now);
    }

    /// Why a service has the replicas that it has, for operators, and since when; `None` where they do not follow its load.
    pub(crate) fn why_so_many(
        &self,
        service: &Service,
        spec: &ServiceSpec,
    ) -> Option<(String, Option<Wall>)> {
        let range = spec.scale?;
        let (chosen, since) = match &service.scaled {
            Some((why, since)) => (format!("because {why}"), Some(*since)),
            None => ("as the last command left it".to_owned(), None),
        };
        let text = format!(
            "its replicas follow the load, from {} to {}: {} now, {chosen}; there are fewer once fewer have been enough for {}",
            range.least,
            range.most,
            spec.replicas,
            law::minutes(range.calm)
        );
        Some((text, since))
    }

    /// Replicas that serve, by what their nodes say.
    fn ready_replicas(&self, id: ServiceId) -> u32 {
        let Some(standing) = self.view.standing(id) else { return 0 };
        let serves = |(slot, node): &(crate::slot::Slot, NodeId)| {
            let holders = self.view.claims().on(Place { service: id, slot: *slot });
            holders.iter().any(|(holder, claim)| holder == node && claim.phase == Phase::Ready)
        };
        u32::try_from(standing.best_holders().filter(serves).count()).unwrap_or(u32::MAX)
    }
}

fn none(service: ServiceId) -> Reading {
    Reading { service, ready: 0, warm: 0, used: 0, requests: None }
}

/// How much a counter grew in a second. Counters begin anew with a process: then nothing is known.
pub(crate) fn rate(before: u64, now: u64, within: Millis) -> Option<u64> {
    (within > Millis::ZERO)
        .then(|| now.checked_sub(before))?
        .map(|more| more.saturating_mul(1_000) / within.0)
}

#[cfg(test)]
mod law_tests;
