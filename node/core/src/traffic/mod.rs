//! Decisions that follow from HTTP requests: the error rates of a canary, and scaling to zero.
//!
//! Every node's ingress counts its own requests. Once a second the node sends its counters for such services to their
//! coordinators. Nothing here is stored: the counters are cumulative, so a lost message or a new coordinator only costs time.

pub mod canary;
pub(crate) mod draining;
mod sleep;

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use membership::message::{Attempts, CanaryReport, Message};
use membership::time::{Instant, Millis, Now};
use shoal_model::io::{Effect, RouteCounters};

use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;

const SAMPLE_INTERVAL: Millis = Millis(1_000);
/// The interval at which a coordinator shares a canary's totals, so that any node can show them.
const SHARE_INTERVAL: Millis = Millis(2_000);
/// Maximum number of services per message.
const PER_MESSAGE: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// When the counters are read next. `None` if no service needs them.
    wake: Option<Instant>,
    /// The local request counter of each service that scales to zero, when it was last read.
    admitted: BTreeMap<ServiceId, u64>,
    /// The services for which this node is holding requests.
    awaited: BTreeSet<ServiceId>,
    /// On their coordinator: when each service that scales to zero was last in use.
    last_used: BTreeMap<ServiceId, Instant>,
    /// On its coordinator: each node's counters for a canary.
    reports: BTreeMap<ServiceId, BTreeMap<NodeId, CanaryReport>>,
    /// The latest totals of each canary, and when they were shared.
    totals: BTreeMap<ServiceId, (CanaryReport, Instant)>,
}

impl Traffic {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }

    pub(crate) fn advance(&mut self, env: &mut Env, peers: &Peers, store: &mut Records, now: Now) {
        let index = env.view.services().index();
        if env.view.is_shared_in_simulation()
            || index.scaling_to_zero.is_empty() && index.with_canary.is_empty()
        {
            if self.wake.is_some() {
                *self = Self::default();
            }
            return;
        }
        if self.wake.is_none_or(|wake| wake <= now.at) {
            self.wake = Some(now.at + SAMPLE_INTERVAL);
            self.reports.retain(|id, _| index.with_canary.contains(id));
            self.totals.retain(|id, _| index.with_canary.contains(id));
            env.out.push(Effect::CountRequests);
            self.review_sleep(env, peers, store, now);
        }
        self.wake_awaited(env, peers, store, now);
    }

    /// Handles the counters of this node's ingress.
    pub(crate) fn on_counters(
        &mut self,
        env: &mut Env,
        counters: &BTreeMap<ServiceId, RouteCounters>,
        at: Instant,
    ) {
        let mut used_by_coordinator: BTreeMap<NodeId, Vec<ServiceId>> = BTreeMap::new();
        self.awaited =
            counters.iter().filter(|(_, counters)| counters.held > 0).map(|(id, _)| *id).collect();
        self.admitted.retain(|id, _| counters.contains_key(id));
        for (id, route) in counters {
            let index = env.view.services().index();
            let has_changed = self.admitted.insert(*id, route.admitted) != Some(route.admitted);
            let is_used =
                index.scaling_to_zero.contains(id) && (has_changed || route.in_flight > 0);
            let has_canary =
                index.with_canary.contains(id) && route.stable.requests + route.canary.requests > 0;
            let coordinator = (is_used || has_canary).then(|| env.view.members().coordinator(*id));
            let Some(coordinator) = coordinator.flatten() else { continue };
            used_by_coordinator.entry(coordinator).or_default().extend(is_used.then_some(*id));
            let RouteCounters { release, stable, canary, .. } = *route;
            let report = CanaryReport { service: *id, release, stable, canary, watched: None };
            if has_canary && coordinator == env.me {
                self.on_report(env, env.me, report, at);
            } else if has_canary {
                env.send(coordinator, Message::Canary(report));
            }
        }
        self.on_use(&used_by_coordinator.remove(&env.me).unwrap_or_default(), at);
        for (coordinator, services) in used_by_coordinator {
            services
                .chunks(PER_MESSAGE)
                .for_each(|part| env.send(coordinator, Message::InUse(part.to_vec())));
        }
    }

    /// Handles a node's counters for a canary, or the coordinator's totals.
    pub(crate) fn on_report(
        &mut self,
        env: &mut Env,
        from: NodeId,
        report: CanaryReport,
        at: Instant,
    ) {
        if !env.view.services().index().with_canary.contains(&report.service) {
            return;
        }
        // Only the coordinator's totals say how long the canary has been watched.
        if report.watched.is_some() {
            self.totals.insert(report.service, (report, at));
        } else {
            self.reports.entry(report.service).or_default().insert(from, report);
            env.agenda.mark_dirty([report.service]);
        }
    }

    /// On the coordinator: adds up the nodes' counters for a release, and shares the result from time to time.
    pub(crate) fn canary_totals(
        &mut self,
        env: &mut Env,
        service: ServiceId,
        release: u64,
        watched: Millis,
        at: Instant,
    ) -> CanaryReport {
        let sum = |version: fn(&CanaryReport) -> Attempts| {
            let reports = self.reports.get(&service).into_iter().flat_map(BTreeMap::values);
            reports.filter(|report| report.release == release).map(version).fold(
                Attempts::default(),
                |sum, attempts| Attempts {
                    requests: sum.requests.saturating_add(attempts.requests),
                    errors: sum.errors.saturating_add(attempts.errors),
                },
            )
        };
        let totals = CanaryReport {
            service,
            release,
            stable: sum(|report| report.stable),
            canary: sum(|report| report.canary),
            watched: Some(watched),
        };
        if self.totals.get(&service).is_none_or(|(_, shared)| at >= *shared + SHARE_INTERVAL) {
            self.totals.insert(service, (totals, at));
            for member in Vec::from_iter(env.view.members().other_live(env.me)) {
                env.send(member, Message::Canary(totals));
            }
        }
        totals
    }

    /// The totals of a release that its coordinator has shared.
    pub(crate) fn known_totals(&self, service: ServiceId, release: u64) -> Option<&CanaryReport> {
        self.totals
            .get(&service)
            .map(|(totals, _)| totals)
            .filter(|totals| totals.release == release)
    }
}
