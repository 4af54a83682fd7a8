//! Autoscaling, for services whose labels enable it.
//!
//! Every node measures the load of its own replicas and the requests it receives, and reports them to the service's
//! coordinator. With a single recipient, the cost per node is independent of the cluster size. The coordinator writes a
//! new replica count when the [`policy`] decides on one, and placement does the rest. None of this state is persisted:
//! a new coordinator scales up immediately, but does not scale down until it has observed the load for the scale-down
//! delay.
//!
//! Only the coordinator knows which replicas are busy. It passes their activity on to the node that rebalancing would
//! give a replica next, and no node takes one over without that information.
//!
//! Of two automatic counts, the later wins without a conflict. The record also lists the slot numbers to skip, so that
//! a scale-down can remove any idle replica.

mod busy;
mod policy;

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId, TaskId};
use membership::message::{Activity, Message, Reading};
use membership::record::{Key, Kind};
use membership::time::{Instant, Millis, Now, Wall};
use shoal_model::io::{Effect, MeasureRequest, Measured};
use shoal_model::slot::{Phase, Slot, SlotId};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::scale::{AutoscaleSpec, Metric};

use crate::desired::services::{ScaleBody, Service};
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::tasks::Tasks;
use crate::view::View;
use busy::BusySlots;
pub(crate) use policy::minutes;
pub use policy::{LoadSample, SAMPLE_INTERVAL, ScalingDecision, ScalingPolicy};

/// The default warm-up time: the load of a replica that became ready more recently is ignored.
const DEFAULT_WARMUP: Millis = Millis(30_000);
/// Without a health check, a replica that stays above its CPU target counts as still starting, for this long at most.
const MAX_STARTUP: Millis = Millis(120_000);
/// How long a node's reading stays valid.
const READING_TTL: Millis = Millis(5_000);
/// How long scale-down is suspended after a member was lost or came back.
const MEMBER_CHANGE_DELAY: Millis = Millis(300_000);
/// Maximum number of readings per message.
const PER_MESSAGE: usize = 32;

/// A node's autoscaling state.
#[derive(Debug, Default)]
pub(crate) struct Scaling {
    /// The autoscaled services, recomputed when a service changes.
    services: BTreeSet<ServiceId>,
    /// Whether `services` must be recomputed.
    stale: bool,
    /// When to take the next sample. `None` if there are no autoscaled services.
    wake: Option<Instant>,
    /// When each local task became ready.
    ready: BTreeMap<TaskId, Instant>,
    /// The time and CPU counter of each local task's last measurement.
    used: BTreeMap<TaskId, (Instant, u64)>,
    /// The local tasks whose warm-up is over.
    warm: BTreeSet<TaskId>,
    /// The latest activity of each slot, for the services that this node coordinates or may take a replica of.
    activity: BTreeMap<ServiceId, BTreeMap<u32, (Instant, u64)>>,
    /// The services of which this node may take over a replica until the next sample, and the slots that must stay.
    pullable: BTreeMap<ServiceId, BTreeSet<u32>>,
    /// The time and value of this node's request counter for each service, when it was last read.
    request_totals: BTreeMap<ServiceId, (Instant, u64)>,
    /// The latest reading from each node, for the services that this node coordinates.
    node_readings: BTreeMap<ServiceId, BTreeMap<NodeId, (Instant, Reading)>>,
    policies: BTreeMap<ServiceId, ScalingPolicy>,
}

impl Scaling {
    /// The initial state, in which the stored services have not been scanned yet.
    pub(crate) fn at_start() -> Self {
        Self { stale: true, ..Self::default() }
    }

    /// Notes that the set of autoscaled services may have changed.
    pub(crate) fn note_change(&mut self) {
        self.stale = true;
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }

    /// Whether rebalancing may move a replica of an autoscaled service to this node now.
    pub(crate) fn allows_pulls(&self) -> bool {
        !self.pullable.is_empty()
    }

    /// Whether rebalancing may move this replica to this node now.
    pub(crate) fn allows_pull(&self, id: ServiceId, slot: u32) -> bool {
        !self.services.contains(&id)
            || self.pullable.get(&id).is_some_and(|pinned| !pinned.contains(&slot))
    }

    pub(crate) fn advance(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        peers: &Peers,
        store: &mut Records,
        now: Now,
    ) {
        if env.view.is_shared_in_simulation() {
            return;
        }
        if std::mem::take(&mut self.stale) {
            let services = env.view.services();
            let is_active = |id: &ServiceId| services.active_spec(*id).is_some();
            self.services = services.index().autoscaled.iter().copied().filter(is_active).collect();
            if self.services.is_empty() {
                *self = Self::default();
            } else {
                self.wake.get_or_insert(now.at);
            }
        }
        if self.wake.is_none_or(|wake| now.at < wake) {
            return;
        }
        self.wake = Some(now.at + SAMPLE_INTERVAL);
        self.measure(env, tasks, now);
        self.pullable.clear();
        for id in self.services.clone() {
            self.share_activity(env, id, now);
            self.autoscale(env, tasks, peers, store, id, now);
        }
    }

    /// Requests a measurement of the local replicas' load and of the requests received by this node.
    fn measure(&mut self, env: &mut Env, tasks: &Tasks, now: Now) {
        let mut request = MeasureRequest::default();
        let mut ready = BTreeMap::new();
        for (slot_id, own_slot) in tasks.slots().iter() {
            if !self.services.contains(&slot_id.service) {
                continue;
            }
            let Some(run) = own_slot.run.as_ref().filter(|run| run.is_ready()) else { continue };
            let since = self.ready.get(&run.id()).copied().unwrap_or(now.at);
            ready.insert(run.id(), since);
            let (container, pid) = (run.status.container.clone(), run.status.pid);
            request.tasks.push((run.id(), container, pid));
            let scale = env
                .view
                .services()
                .get(slot_id.service)
                .and_then(|service| service.active()?.scale);
            let metric = scale.map(|scale| scale.metric).filter(|metric| *metric != Metric::Cpu);
            request.gauges.extend(metric.map(|metric| (run.id(), metric)));
        }
        self.ready = ready;
        for id in &self.services {
            let service = env.view.services().get(*id);
            let by_requests = |spec: &ServiceSpec| {
                !spec.routes.is_empty()
                    && spec.scale.is_some_and(|scale| scale.metric == Metric::Cpu)
            };
            let routed = service.filter(|service| service.active().is_some_and(by_requests));
            request.services.extend(routed.map(|service| (*id, service.name().to_owned())));
        }
        if !request.tasks.is_empty() || !request.services.is_empty() {
            env.out.push(Effect::Measure(request));
        }
    }

    /// Converts local measurements to readings and sends them to the coordinators.
    pub(crate) fn measured(&mut self, env: &mut Env, tasks: &Tasks, measured: &Measured, now: Now) {
        let (mut readings, activity) = self.read_replicas(&env.view, tasks, measured, now);
        self.send_activity(env, activity, now);
        for (id, total) in &measured.requests {
            let before = self.request_totals.insert(*id, (now.at, *total));
            let rate = before.and_then(|(at, before)| rate(before, *total, now.at.since(at)));
            let reading = readings.entry(*id).or_insert_with(|| empty_reading(*id));
            reading.requests = Some(rate.unwrap_or(0).saturating_mul(1_000));
        }
        self.request_totals.retain(|id, _| self.services.contains(id));
        let mut by_coordinator: BTreeMap<NodeId, Vec<Reading>> = BTreeMap::new();
        for reading in readings.into_values() {
            if let Some(coordinator) = env.view.members().coordinator(reading.service) {
                by_coordinator.entry(coordinator).or_default().push(reading);
            }
        }
        for (coordinator, readings) in by_coordinator {
            if coordinator == env.me {
                self.on_readings(env.me, readings, now);
                continue;
            }
            for part in readings.chunks(PER_MESSAGE) {
                env.send(coordinator, Message::Load(part.to_vec()));
            }
        }
    }

    /// Returns the total load of each service's ready replicas on this node, and the activity of each of them.
    fn read_replicas(
        &mut self,
        view: &View,
        tasks: &Tasks,
        measured: &Measured,
        now: Now,
    ) -> (BTreeMap<ServiceId, Reading>, Vec<Activity>) {
        let (mut readings, mut activity) = (BTreeMap::new(), Vec::new());
        for (slot_id, own_slot) in tasks.slots().iter() {
            let Some(run) = own_slot.run.as_ref().filter(|run| run.is_ready()) else { continue };
            let Some(since) = self.ready.get(&run.id()) else { continue };
            let Some(service) = view.services().get(slot_id.service) else { continue };
            let Some(scale) = service.active().and_then(|spec| spec.scale) else { continue };
            let reading =
                readings.entry(slot_id.service).or_insert_with(|| empty_reading(slot_id.service));
            reading.ready += 1;
            let cpu = measured.used.get(&run.id()).and_then(|total| {
                let (at, before) = self.used.insert(run.id(), (now.at, *total))?;
                // Convert CPU microseconds per second to millicores.
                Some(rate(before, *total, now.at.since(at))? / 1_000)
            });
            let gauge = measured.gauges.get(&run.id()).copied();
            let level = if scale.metric == Metric::Reported { gauge } else { cpu };
            if let (Slot::Index(slot), Some(level)) = (slot_id.slot, level) {
                activity.push(Activity { service: slot_id.service, slot, level });
            }
            let Some(load) = (if scale.metric == Metric::Cpu { cpu } else { gauge }) else {
                continue;
            };
            let is_starting =
                is_still_starting(service, &scale, load, now.wall.since(run.status.since));
            if now.at.since(*since) >= scale.warmup.unwrap_or(DEFAULT_WARMUP) && !is_starting {
                self.warm.insert(run.id());
            }
            if self.warm.contains(&run.id()) {
                reading.warm += 1;
                reading.used += load;
            }
        }
        self.used.retain(|task, _| self.ready.contains_key(task));
        self.warm.retain(|task| self.ready.contains_key(task));
        (readings, activity)
    }

    fn send_activity(&mut self, env: &mut Env, activity: Vec<Activity>, now: Now) {
        // The tasks are ordered by service.
        for replicas in activity.chunk_by(|one, next| one.service == next.service) {
            let members = env.view.members();
            let Some(coordinator) = members.coordinator(replicas[0].service) else {
                continue;
            };
            if coordinator == env.me {
                self.on_activity(replicas, now);
            } else {
                send_activity_to(env, coordinator, replicas);
            }
        }
    }

    /// The current activity of a service's slots, as far as it is known here.
    fn levels(&mut self, id: ServiceId, spec: &ServiceSpec, now: Now) -> BTreeMap<u32, u64> {
        let activity = self.activity.entry(id).or_default();
        activity.retain(|slot, (at, _)| {
            spec.gaps.has_slot(spec.replicas, *slot) && now.at.since(*at) <= READING_TTL
        });
        activity.iter().map(|(slot, (_, level))| (*slot, *level)).collect()
    }

    /// On the coordinator, sends a service's activity to the target of the next rebalancing move. On that target, allows
    /// the move.
    fn share_activity(&mut self, env: &mut Env, id: ServiceId, now: Now) {
        let Some(spec) = env.view.services().active_spec(id) else { return };
        let mut levels = self.levels(id, spec, now);
        let busy = BusySlots::of(spec, &levels);
        let target = if env.view.members().coordinator(id) == Some(env.me) {
            busy.rebalancing_target(&env.view, id)
        } else {
            // The coordinator passes activity on only to the target of the next move, so a node that has some takes
            // itself for that target.
            (!levels.is_empty()).then_some(env.me)
        };
        let Some(target) = target else { return };
        if target == env.me {
            self.pullable.insert(id, busy.pinned);
            return;
        }
        if levels.is_empty() {
            // A service without measurements counts as idle.
            levels.extend(spec.gaps.slots(spec.replicas).map(|slot| (slot, 0)));
        }
        let all = levels.into_iter().map(|(slot, level)| Activity { service: id, slot, level });
        send_activity_to(env, target, &Vec::from_iter(all));
    }

    pub(crate) fn on_activity(&mut self, activity: &[Activity], now: Now) {
        for replica in activity.iter().filter(|replica| self.services.contains(&replica.service)) {
            let slots = self.activity.entry(replica.service).or_default();
            slots.insert(replica.slot, (now.at, replica.level));
        }
    }

    pub(crate) fn on_readings(&mut self, from: NodeId, readings: Vec<Reading>, now: Now) {
        for reading in readings {
            // Ignore services that this node does not know yet.
            if self.services.contains(&reading.service) {
                let node_readings = self.node_readings.entry(reading.service).or_default();
                node_readings.insert(from, (now.at, reading));
            }
        }
    }

    /// Writes a new replica count if this node is the service's coordinator and the load requires it.
    fn autoscale(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        peers: &Peers,
        store: &mut Records,
        id: ServiceId,
        now: Now,
    ) {
        if peers.in_initial_sync() || env.view.members().coordinator(id) != Some(env.me) {
            self.node_readings.remove(&id);
            self.policies.remove(&id);
            self.activity.remove(&id);
            return;
        }
        let Some(service) = env.view.services().get(id) else { return };
        let Some(spec) = service.active() else { return };
        let Some(scale) = spec.scale else { return };
        let ready = ready_replicas(&env.view, id);
        let failing = tasks.repeated_failures(&env.view, id, spec, now.wall).is_some();
        let busy = BusySlots::of(spec, &self.levels(id, spec, now));
        let node_readings = self.node_readings.entry(id).or_default();
        node_readings.retain(|_, (at, _)| now.at.since(*at) <= READING_TTL);
        let readings = || node_readings.values().map(|(_, reading)| reading);
        let reported: u32 = readings().map(|reading| reading.ready).sum();
        // Ignore the load unless at least half of the ready replicas have reported.
        let has_enough_readings = reported.saturating_mul(2) >= ready;
        let requests = readings().filter_map(|reading| reading.requests);
        let used = readings().map(|reading| reading.used).fold(0, u64::saturating_add);
        // Every replica reports the whole queue, and so has an equal share of it.
        let sharers = if scale.metric == Metric::Queue { ready.max(1) } else { 1 };
        let load = LoadSample {
            count: spec.replicas,
            ready,
            warm: if has_enough_readings {
                readings().map(|reading| reading.warm).sum()
            } else {
                0
            },
            used: used / u64::from(sharers),
            failing,
            busy_floor: busy.floor(),
            requests: requests.reduce(u64::saturating_add),
            stable: scale_down_obstacle(&env.view, service, &scale, now.at).is_none(),
        };
        let policy = self.policies.entry(id).or_default();
        let before = policy.clone();
        let Some(decision) = policy.evaluate(&scale, load, now.at) else { return };
        if store.busy() {
            // Roll the policy back, and decide again once the pending writes are applied.
            self.policies.insert(id, before);
            return;
        }
        let body =
            ScaleBody::automatic(decision.count, busy.gaps_at(decision.count), decision.reason);
        store.write_own_bytes(env, peers, Key { kind: Kind::Scale, id: id.0 }, body, now);
    }
}

fn send_activity_to(env: &mut Env, to: NodeId, activity: &[Activity]) {
    for part in activity.chunks(PER_MESSAGE) {
        env.send(to, Message::Activity(part.to_vec()));
    }
}

/// Why no replica may be removed now, whatever the load.
fn scale_down_obstacle(
    view: &View,
    service: &Service,
    scale: &AutoscaleSpec,
    at: Instant,
) -> Option<&'static str> {
    let is_updating = service.is_rolling_out();
    if is_updating && service.awaits_promotion() {
        Some("until its canary is promoted or rolled back")
    } else if is_updating {
        Some("until its update has ended")
    } else if !view.members().has_majority() {
        Some("without a majority of the members")
    } else if at.since(view.member_state_changed_at())
        < MEMBER_CHANGE_DELAY.min(scale.scale_down_delay)
    {
        Some("so soon after a host has joined or changed its state")
    } else {
        None
    }
}

/// Explains a service's replica count to operators, with the time it was set. `None` if the service is not
/// autoscaled.
pub(crate) fn explain_replica_count(
    env: &Env,
    service: &Service,
    spec: &ServiceSpec,
) -> Option<(String, Option<Wall>)> {
    let range = spec.scale?;
    if service.is_asleep() {
        let since = service.scaled.as_ref().map(|(_, since)| *since);
        return Some(("it is asleep, and a request wakes it".to_owned(), since));
    }
    if spec.replicas == 0 {
        return Some((
            "it is stopped: autoscaling resumes when it is scaled above 0".to_owned(),
            None,
        ));
    }
    let (chosen, since) = match &service.scaled {
        Some((reason, since)) => (format!("because {reason}"), Some(*since)),
        None => ("as set by the last command".to_owned(), None),
    };
    let mut text = format!(
        "it autoscales between {} and {} replicas: {} now, {chosen}; it scales down after {} of lower load",
        range.range().0,
        range.max,
        spec.replicas,
        minutes(range.scale_down_delay)
    );
    if let Some(obstacle) = scale_down_obstacle(&env.view, service, &range, env.handled) {
        text += &format!(", but not {obstacle}");
    }
    Some((text, since))
}

/// The number of replicas that their nodes report as ready.
fn ready_replicas(view: &View, id: ServiceId) -> u32 {
    let Some(occupancy) = view.occupancy(id) else { return 0 };
    let serves = |(slot, node): &(Slot, NodeId)| {
        let holders = view.claims().on(SlotId { service: id, slot: *slot });
        holders.iter().any(|(holder, claim)| holder == node && claim.phase == Phase::Ready)
    };
    u32::try_from(occupancy.best_holders().filter(serves).count()).unwrap_or(u32::MAX)
}

/// Whether a replica's load may still be startup work. Always `false` if it has a health check or a warm-up label.
fn is_still_starting(
    service: &Service,
    scale: &AutoscaleSpec,
    load: u64,
    ready_for: Millis,
) -> bool {
    let test =
        service.task_template.container().healthcheck.as_ref().and_then(|check| check.test.first());
    let lifecycle = service.task_template.lifecycle.as_ref();
    let has_probe = lifecycle
        .is_some_and(|lifecycle| lifecycle.startup.is_some() || lifecycle.readiness.is_some());
    let has_health_check = has_probe || test.is_some_and(|test| test != "NONE");
    let is_above_target = scale.metric == Metric::Cpu && load * 10 > scale.target_load * 11;
    is_above_target && ready_for < MAX_STARTUP && scale.warmup.is_none() && !has_health_check
}

fn empty_reading(service: ServiceId) -> Reading {
    Reading { service, ready: 0, warm: 0, used: 0, requests: None }
}

/// The increase of a counter per second. `None` if the counter was reset by a process restart or no time has passed.
pub(crate) fn rate(before: u64, now: u64, within: Millis) -> Option<u64> {
    (within > Millis::ZERO)
        .then(|| now.checked_sub(before))?
        .map(|delta| delta.saturating_mul(1_000) / within.0)
}

#[cfg(test)]
mod policy_tests;
