//! Scaling to zero. The coordinator puts an unused service to sleep, and any node that holds a request for it wakes it.
//!
//! Waking is level-triggered: a node writes the count 1 whenever it holds requests and the count is 0. That settles the race
//! with the coordinator, and works on every side of a network partition.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use membership::record::{Key, Kind};
use membership::time::{Instant, Millis, Now};
use shoal_model::slot::{Phase, SlotGaps};

use super::Traffic;
use crate::desired::rollout::{Rollout, RolloutState};
use crate::desired::services::{ScaleBody, Service};
use crate::desired::start_order::Dependencies;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::scale::minutes;
use crate::view::View;

/// How long after its wakeup a service stays awake for a replica that neither becomes ready nor fails.
const MAX_START_TIME: Millis = Millis::from_secs(3_600);

impl Traffic {
    /// Notes that a node has served requests for these services.
    pub(crate) fn on_use(&mut self, services: &[ServiceId], at: Instant) {
        for id in services {
            self.last_used.entry(*id).and_modify(|last| *last = at);
        }
    }

    /// Wakes the services for which this node holds requests, and those that they start after.
    pub(super) fn wake_awaited(&self, env: &mut Env, peers: &Peers, store: &mut Records, now: Now) {
        // A write in progress ends with an input, and the count may be outdated until the initial sync ends.
        if self.awaited.is_empty() || store.busy() || peers.in_initial_sync() {
            return;
        }
        let (mut pending, mut visited) =
            (Vec::from_iter(self.awaited.iter().copied()), BTreeSet::new());
        while let Some(id) = pending.pop() {
            let Some(service) = env.view.services().snapshot(id) else {
                continue;
            };
            if !visited.insert(id) {
                continue;
            }
            pending.extend(dependencies(&env.view, &service));
            if service.is_asleep() {
                write_count(env, peers, store, id, (1, "a request woke it".to_owned()), now);
            }
        }
    }

    /// On their coordinator: puts unused services to sleep, and wakes those that are being updated or that a running
    /// service starts after.
    pub(super) fn review_sleep(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        store: &mut Records,
        now: Now,
    ) {
        let (services, members) = (env.view.services(), env.view.members());
        let is_own =
            |id: &&ServiceId| !peers.in_initial_sync() && members.coordinator(**id) == Some(env.me);
        let own: BTreeSet<ServiceId> =
            services.index().scaling_to_zero.iter().filter(is_own).copied().collect();
        self.last_used.retain(|id, _| own.contains(id));
        if own.is_empty() || store.busy() {
            return;
        }
        let dependents = services.iter().filter(|service| {
            service.active().is_some_and(|spec| {
                !spec.after.is_empty()
                    && match service.job {
                        Some(_) => env.view.is_executing(service),
                        None => spec.replicas > 0 || spec.mode.is_global(),
                    }
            })
        });
        let needed: BTreeSet<ServiceId> =
            dependents.flat_map(|service| dependencies(&env.view, service)).collect();
        // A member that is unreachable may be serving requests.
        let has_majority = members.has_majority();
        for id in own {
            let Some(service) = env.view.services().snapshot(id) else { continue };
            let Some((spec, scale)) = service.active().and_then(|spec| Some((spec, spec.scale?)))
            else {
                continue;
            };
            let is_busy = needed.contains(&id)
                || service.rollout.as_ref().is_some_and(Rollout::is_running)
                || is_starting(&env.view, &service, now);
            let last_used = self.last_used.entry(id).or_insert(now.at);
            // The idle time counts only while the service is awake and nothing else needs it.
            if is_busy || spec.replicas == 0 || !has_majority {
                *last_used = now.at;
            }
            let is_updating = service
                .rollout
                .as_ref()
                .is_some_and(|rollout| rollout.state == RolloutState::Updating);
            if service.is_asleep() && needed.contains(&id) {
                let reason = "a service that starts after it is running".to_owned();
                write_count(env, peers, store, id, (1, reason), now);
            } else if service.is_asleep() && is_updating && service.predeploy.is_none() {
                let reason = "an update woke it to test the new version".to_owned();
                write_count(env, peers, store, id, (1, reason), now);
            } else if now.at.since(*last_used) >= scale.scale_down_delay {
                let reason = format!("it had no request for {}", minutes(scale.scale_down_delay));
                write_count(env, peers, store, id, (0, reason), now);
            }
        }
    }
}

/// Whether a replica is on its way to becoming ready. If the idle time ran meanwhile, a slow service would never serve.
fn is_starting(view: &View, service: &Service, now: Now) -> bool {
    let mut claims = view.claims().slots(service.id).flat_map(|(_, holders)| holders);
    now.wall.since(service.updated()) < MAX_START_TIME
        && claims.any(|(node, claim)| {
            claim.phase == Phase::Starting
                && claim.failures == 0
                && !claim.task.state.is_terminal()
                && view.members().holds_claims(*node)
        })
}

/// The services that a service starts after.
fn dependencies(view: &View, service: &Service) -> Vec<ServiceId> {
    let services = view.services();
    let origin = service.origin.and_then(|(id, _)| services.get(id)).unwrap_or(service);
    let Some(spec) = origin.active() else { return Vec::new() };
    let named = spec.after.iter().filter_map(|name| Dependencies::of(services).resolve(spec, name));
    named
        .filter_map(|dependency| services.named(&dependency.name))
        .map(|service| service.id)
        .collect()
}

fn write_count(
    env: &mut Env,
    peers: &Peers,
    store: &mut Records,
    id: ServiceId,
    (count, reason): (u32, String),
    now: Now,
) {
    let body = ScaleBody::automatic(count, SlotGaps::default(), reason);
    store.write_own_bytes(env, peers, Key { kind: Kind::Scale, id: id.0 }, body, now);
}
