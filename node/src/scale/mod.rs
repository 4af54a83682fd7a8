//! How many replicas does the load ask for? Only of services whose labels say that they follow it.
//!
//! Every node reads what its own replicas use and which requests it takes, and tells the service's steward: one reader, so
//! the cost for a node does not depend on the cluster. The steward writes the replica count when the [`law`] wants another
//! one; placement does the rest. Nothing of this is kept: a steward that takes over raises at once, and lowers nothing before
//! it has watched for as long as less must have been enough.

mod busy;
mod law;

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId, TaskId};
use membership::message::{Activity, Message, Reading};
use membership::record::{Key, Kind};
use membership::time::{Instant, Millis, Now, Wall};

use crate::desired::rollout::Rollout;
use crate::desired::services::{ScaleBody, Service};
use crate::io::{Effect, Measured, ToMeasure};
use crate::node::Node;
use crate::slot::{Phase, Place, Slot};
use crate::spec::ServiceSpec;
use crate::spec::scale::{Metric, SINCE_METRICS, Scale};
pub use law::{EVERY, Law, Load, Want};

/// The first version of what nodes say to each other that has readings.
const SINCE_PROTOCOL: u16 = 6;
/// The default warm-up time: the load of a replica that became ready more recently is ignored.
const WARM: Millis = Millis(30_000);
/// Without a health check, a replica that stays above its CPU target counts as still starting, for this long at most.
const LONGEST_START: Millis = Millis(120_000);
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
    /// The local tasks whose warm-up is over.
    warm: BTreeSet<TaskId>,
    /// The latest activity of each slot, of services that this node is the steward of.
    activity: BTreeMap<ServiceId, BTreeMap<u32, (Instant, u64)>>,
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
            let scale = self.view.services().get(place.service).and_then(|it| it.active()?.scale);
            let metric = scale.map(|scale| scale.metric).filter(|metric| *metric != Metric::Cpu);
            asked.gauges.extend(metric.map(|metric| (run.id(), metric)));
        }
        self.scaling.ready = ready;
        for id in &self.scaling.services {
            let service = self.view.services().get(*id);
            let by_requests = |spec: &ServiceSpec| {
                !spec.routes.is_empty() && spec.scale.is_some_and(|it| it.metric == Metric::Cpu)
            };
            let routed = service.filter(|service| service.active().is_some_and(by_requests));
            asked.services.extend(routed.map(|service| (*id, service.name().to_owned())));
        }
        if !asked.tasks.is_empty() || !asked.services.is_empty() {
            self.out.push(Effect::Measure(asked));
        }
    }

    /// What was measured here becomes readings for the stewards.
    pub(crate) fn measured(&mut self, measured: &Measured, now: Now) {
        let (mut readings, activity) = self.read_replicas(measured, now);
        self.send_activity(activity, now);
        let known = &mut self.scaling;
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

    fn read_replicas(
        &mut self,
        measured: &Measured,
        now: Now,
    ) -> (BTreeMap<ServiceId, Reading>, Vec<Activity>) {
        let (mut readings, mut activity) = (BTreeMap::new(), Vec::new());
        let known = &mut self.scaling;
        for (place, held) in self.tasks.slots().iter() {
            let Some(run) = held.run.as_ref().filter(|run| run.is_ready()) else { continue };
            let Some(since) = known.ready.get(&run.id()) else { continue };
            let Some(service) = self.view.services().get(place.service) else { continue };
            let Some(scale) = service.active().and_then(|spec| spec.scale) else { continue };
            let reading = readings.entry(place.service).or_insert_with(|| none(place.service));
            reading.ready += 1;
            let cpu = measured.used.get(&run.id()).and_then(|total| {
                let (at, before) = known.used.insert(run.id(), (now.at, *total))?;
                // Microseconds in a second are thousandths of a thousandth.
                Some(rate(before, *total, now.at.since(at))? / 1_000)
            });
            let gauge = measured.gauges.get(&run.id()).copied();
            let level = if scale.metric == Metric::Reported { gauge } else { cpu };
            if let (Slot::Index(slot), Some(level)) = (place.slot, level) {
                activity.push(Activity { service: place.service, slot, level });
            }
            let Some(load) = (if scale.metric == Metric::Cpu { cpu } else { gauge }) else {
                continue;
            };
            let is_starting =
                is_still_starting(service, &scale, load, now.wall.since(run.status.since));
            if now.at.since(*since) >= scale.warmup.unwrap_or(WARM) && !is_starting {
                known.warm.insert(run.id());
            }
            if known.warm.contains(&run.id()) {
                reading.warm += 1;
                reading.used += load;
            }
        }
        known.used.retain(|task, _| known.ready.contains_key(task));
        known.warm.retain(|task| known.ready.contains_key(task));
        (readings, activity)
    }

    fn send_activity(&mut self, activity: Vec<Activity>, now: Now) {
        // The tasks are ordered by service.
        for replicas in activity.chunk_by(|one, next| one.service == next.service) {
            let members = self.view.members();
            let Some(steward) = members.steward(replicas[0].service, SINCE_PROTOCOL) else {
                continue;
            };
            let profile = members.get(steward).and_then(|known| known.profile.as_ref());
            if steward == self.me {
                self.on_activity(replicas, now);
            } else if profile.is_some_and(|profile| profile.protocol_version >= SINCE_METRICS) {
                for part in replicas.chunks(PER_MESSAGE) {
                    self.send(steward, Message::Activity(part.to_vec()));
                }
            }
        }
    }

    pub(crate) fn on_activity(&mut self, activity: &[Activity], now: Now) {
        for replica in activity.iter().filter(|it| self.scaling.services.contains(&it.service)) {
            let slots = self.scaling.activity.entry(replica.service).or_default();
            slots.insert(replica.slot, (now.at, replica.level));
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
            self.scaling.activity.remove(&id);
            return;
        }
        let Some(service) = self.view.services().get(id) else { return };
        let Some(spec) = service.active() else { return };
        let Some(scale) = spec.scale else { return };
        let ready = self.ready_replicas(id);
        let failing = self.repeated_failures(id, spec, now.wall).is_some();
        let activity = self.scaling.activity.entry(id).or_default();
        activity.retain(|slot, (at, _)| *slot <= spec.replicas && now.at.since(*at) <= FRESH);
        let levels = activity.iter().map(|(slot, (_, level))| (*slot, *level)).collect();
        let heard = self.scaling.heard.entry(id).or_default();
        heard.retain(|_, (at, _)| now.at.since(*at) <= FRESH);
        let readings = || heard.values().map(|(_, reading)| reading);
        let told: u32 = readings().map(|reading| reading.ready).sum();
        // Where most of them say nothing, nothing is known.
        let known = told.saturating_mul(2) >= ready;
        let requests = readings().filter_map(|reading| reading.requests);
        let used = readings().map(|reading| reading.used).fold(0, u64::saturating_add);
        // Every replica reports the whole queue, and so has an equal share of it.
        let sharers = if scale.metric == Metric::Queue { ready.max(1) } else { 1 };
        let load = Load {
            count: spec.replicas,
            ready,
            warm: if known { readings().map(|reading| reading.warm).sum() } else { 0 },
            used: used / u64::from(sharers),
            failing,
            busy_slot: busy::highest_busy_slot(&levels),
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
        if spec.replicas == 0 {
            return Some((
                "it is stopped: autoscaling resumes when it is scaled above 0".to_owned(),
                None,
            ));
        }
        let (chosen, since) = match &service.scaled {
            Some((why, since)) => (format!("because {why}"), Some(*since)),
            None => ("as the last command left it".to_owned(), None),
        };
        let text = format!(
            "its replicas follow the load, from {} to {}: {} now, {chosen}; it scales down after {} of lower load",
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
        let serves = |(slot, node): &(Slot, NodeId)| {
            let holders = self.view.claims().on(Place { service: id, slot: *slot });
            holders.iter().any(|(holder, claim)| holder == node && claim.phase == Phase::Ready)
        };
        u32::try_from(standing.best_holders().filter(serves).count()).unwrap_or(u32::MAX)
    }
}

/// Whether the load of a replica may still be that of its start. A health check or a warm-up label settles the question.
fn is_still_starting(service: &Service, scale: &Scale, load: u64, ready_for: Millis) -> bool {
    let test = service.task_template["ContainerSpec"]["Healthcheck"]["Test"][0].as_str();
    let has_health_check = test.is_some_and(|test| test != "NONE");
    let is_above_target = scale.metric == Metric::Cpu && load * 10 > scale.each * 11;
    is_above_target && ready_for < LONGEST_START && scale.warmup.is_none() && !has_health_check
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
