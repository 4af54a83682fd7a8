//! What-if planning: predicts what the nodes would do with a given view.
//!
//! [`crate::plan()`] handles one service. This module processes all services in id order, as the nodes do, planning
//! each on top of the earlier ones' claims. Every node computes the same result from the same view, so this predicts
//! the effect of a failure, a drain or a new replica count, provided that no backup candidate takes over from a late or
//! busy one.
//!
//! As in a real cluster there are two phases: [`plan_what_if`] computes the immediate moves, and [`plan_rebalance`] the
//! rebalancing that follows once the view has been stable for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, ServiceId};

use crate::cluster::Cluster;
use crate::eligible::eligible;
use crate::pending::Pending;
use crate::plan::{Holder, plan};
use crate::rebalance::{misplaced, next_pull};
use crate::refusal::Refusal;
use crate::request::Request;

/// The current and desired state of one service.
#[derive(Clone, Debug)]
pub struct ServiceLayout {
    pub request: Request,
    pub seats: ReplicaClaims,
    /// False if no replica may be started regardless of capacity (no majority).
    pub may_start: bool,
    /// False while the service must not be rebalanced (during a rollout).
    pub may_pull: bool,
    /// True for jobs: a replica that must leave its host stops there first, even if no other host can take it.
    pub breaks_first: bool,
}
/// The desired replicas of a service and their current holders.
#[derive(Clone, Debug)]
pub enum ReplicaClaims {
    /// A replicated service: the desired slots and the claims on each, with the best claim first and the rest in id
    /// order. Claims on other slots are released.
    Slots { wanted: BTreeSet<u32>, held: BTreeMap<u32, Vec<Holder>> },
    /// A global service: one replica on each suitable host, restricted to `only` if set. `on` lists the current hosts.
    EachHost { on: BTreeSet<NodeId>, only: Option<BTreeSet<NodeId>> },
}
/// The predicted changes to one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlannedChanges {
    /// Slots that will be started, each with a non-empty list of candidates in rank order.
    pub chosen: BTreeMap<u32, Vec<NodeId>>,
    /// Slots that must leave their current host, with the reason. Those not in `chosen` have no other host. They stay
    /// if their host is merely closed, unless the service is stop-first (`breaks_first`).
    pub leaving: BTreeMap<u32, (NodeId, Refusal)>,
    /// Slots whose start-first replacement is already in progress, as (from, to).
    pub relieving: BTreeMap<u32, (NodeId, NodeId)>,
    /// Slots that no host can take.
    pub pending: BTreeMap<u32, Arc<Pending>>,
    /// Slots that may not be started, regardless of capacity. Those also in `leaving` stay where they are.
    pub barred: BTreeSet<u32>,
    /// For global services: the hosts that start a replica, and (`ends_on`) those that stop theirs, with the reason.
    pub starts_on: BTreeSet<NodeId>,
    pub ends_on: BTreeMap<NodeId, Refusal>,
}
/// One rebalancing move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebalanceMove {
    pub service: ServiceId,
    pub slot: u32,
    pub from: NodeId,
    pub to: NodeId,
}
/// Predicts the immediate moves.
///
/// The loads in `cluster` must include every claim of every service. On return, the loads and claims reflect the state
/// after all moves. The cost is that of planning the services with open slots.
pub fn plan_what_if(
    cluster: &mut Cluster,
    services: &mut BTreeMap<ServiceId, ServiceLayout>,
) -> BTreeMap<ServiceId, PlannedChanges> {
    plan_what_if_in_order(cluster, services, |_| ())
}

/// Like [`plan_what_if`], but plans the services in the order of `key`, and of their ids where that is equal.
pub fn plan_what_if_in_order<K: Ord>(
    cluster: &mut Cluster,
    services: &mut BTreeMap<ServiceId, ServiceLayout>,
    key: impl Fn(ServiceId) -> K,
) -> BTreeMap<ServiceId, PlannedChanges> {
    let mut order: Vec<ServiceId> = services.keys().copied().collect();
    order.sort_by_cached_key(|id| key(*id));
    let mut forecasts = plan_round(cluster, services, &order);
    // Retry pending slots after the other moves, which may have freed capacity. If not, this reports the shortage in
    // the final state.
    while forecasts.values().any(|forecast| !forecast.pending.is_empty()) {
        let mut moved = false;
        for ((_, forecast), retry) in
            forecasts.iter_mut().zip(plan_round(cluster, services, &order).into_values())
        {
            moved |= !retry.chosen.is_empty() || !retry.starts_on.is_empty();
            forecast.chosen.extend(retry.chosen);
            forecast.starts_on.extend(retry.starts_on);
            forecast.pending = retry.pending;
        }
        if !moved {
            break;
        }
    }
    forecasts
}
/// Plans every service once.
fn plan_round(
    cluster: &mut Cluster,
    services: &mut BTreeMap<ServiceId, ServiceLayout>,
    order: &[ServiceId],
) -> BTreeMap<ServiceId, PlannedChanges> {
    for layout in services.values_mut() {
        let ReplicaClaims::Slots { wanted, held } = &mut layout.seats else { continue };
        for (_, claims) in held.iter().filter(|(slot, _)| !wanted.contains(slot)) {
            for gone in claims {
                cluster.remove_load(gone.node, &layout.request);
            }
        }
        held.retain(|slot, _| wanted.contains(slot));
    }
    // Starting replicas count only from their own service's turn, so claims that follow the plan do not affect earlier
    // services.
    for_all_starting(services, |node, request| cluster.remove_load(node, request));
    let mut forecasts = BTreeMap::new();
    for (id, layout) in order.iter().filter_map(|id| services.get_key_value(id)) {
        for_each_starting(layout, &mut |node, request| cluster.add_load(node, request));
        let forecast = match &layout.seats {
            ReplicaClaims::Slots { wanted, held } => plan_slots(cluster, layout, wanted, held),
            ReplicaClaims::EachHost { on, only } => plan_global(cluster, layout, on, only.as_ref()),
        };
        let starts = forecast.chosen.values().filter_map(|candidates| candidates.first());
        for node in starts.chain(&forecast.starts_on) {
            cluster.add_load(*node, &layout.request);
        }
        forecasts.insert(*id, forecast);
    }
    // Make before break: old replicas count until all new ones are claimed.
    for (layout, forecast) in services.values_mut().zip(forecasts.values()) {
        apply_forecast(cluster, layout, forecast);
    }
    forecasts
}

fn for_all_starting(
    services: &BTreeMap<ServiceId, ServiceLayout>,
    mut change: impl FnMut(NodeId, &Request) -> bool,
) {
    for layout in services.values() {
        for_each_starting(layout, &mut change);
    }
}

/// Calls `change` for each claim that is not ready.
fn for_each_starting(layout: &ServiceLayout, change: &mut impl FnMut(NodeId, &Request) -> bool) {
    let ReplicaClaims::Slots { held, .. } = &layout.seats else { return };
    for claim in held.values().flatten().filter(|claim| !claim.settled) {
        change(claim.node, &layout.request);
    }
}

fn plan_slots(
    cluster: &Cluster,
    layout: &ServiceLayout,
    wanted: &BTreeSet<u32>,
    claims: &BTreeMap<u32, Vec<Holder>>,
) -> PlannedChanges {
    let mut forecast = PlannedChanges::default();
    let (mut open, mut held) = (Vec::new(), BTreeMap::new());
    for &slot in wanted {
        let claims = claims.get(&slot).map(Vec::as_slice).unwrap_or_default();
        let Some((best, others)) = claims.split_first() else {
            open.push(slot);
            continue;
        };
        match (misplaced(cluster, &layout.request, best.node), others.first()) {
            (None, _) => {
                held.insert(slot, *best);
            }
            (Some(_), Some(replacement)) => {
                forecast.relieving.insert(slot, (best.node, replacement.node));
                held.insert(slot, Holder { node: replacement.node, settled: false });
            }
            (Some(refusal), None) => {
                forecast.leaving.insert(slot, (best.node, refusal));
                open.push(slot);
            }
        }
    }
    if open.is_empty() {
        return forecast;
    }
    if !layout.may_start {
        forecast.barred = open.into_iter().collect();
        return forecast;
    }
    let planned = plan(cluster, &layout.request, &held, &open);
    forecast.pending = planned.pending;
    forecast.chosen = planned.choices;
    forecast
}

fn plan_global(
    cluster: &Cluster,
    layout: &ServiceLayout,
    on: &BTreeSet<NodeId>,
    only: Option<&BTreeSet<NodeId>>,
) -> PlannedChanges {
    let mut forecast = PlannedChanges::default();
    for host in cluster.hosts() {
        if on.contains(&host.id) {
            if let Some(refusal) = misplaced(cluster, &layout.request, host.id) {
                forecast.ends_on.insert(host.id, refusal);
            }
        } else if layout.may_start
            && only.is_none_or(|only| only.contains(&host.id))
            && eligible(cluster, &layout.request, host.id).is_ok()
        {
            forecast.starts_on.insert(host.id);
        }
    }
    forecast
}

/// Applies a forecast: all claims become ready, each slot has one holder, and replaced replicas are released.
fn apply_forecast(cluster: &mut Cluster, layout: &mut ServiceLayout, forecast: &PlannedChanges) {
    match &mut layout.seats {
        ReplicaClaims::Slots { held, .. } => {
            for (slot, claims) in held.iter_mut() {
                let replacement = forecast.relieving.get(slot).map(|(_, to)| *to);
                let chosen = forecast.chosen.get(slot).and_then(|c| c.first()).copied();
                let forbidden = |refusal: &Refusal| !matches!(refusal, Refusal::Closed(_));
                let leaves = forecast.leaving.get(slot).map(|(_, refusal)| refusal);
                let breaks = leaves.is_some_and(|reason| layout.breaks_first || forbidden(reason));
                let best = if breaks { None } else { claims.first().map(|best| best.node) };
                let stays = chosen.or(replacement).or(best);
                for old in claims.iter().filter(|old| Some(old.node) != stays) {
                    cluster.remove_load(old.node, &layout.request);
                }
                *claims = stays.map(|node| Holder { node, settled: true }).into_iter().collect();
            }
            for (slot, candidates) in &forecast.chosen {
                let node = candidates.first().copied();
                held.insert(
                    *slot,
                    node.map(|node| Holder { node, settled: true }).into_iter().collect(),
                );
            }
        }
        ReplicaClaims::EachHost { on, .. } => {
            on.extend(&forecast.starts_on);
            for node in forecast.ends_on.keys() {
                on.remove(node);
                cluster.remove_load(*node, &layout.request);
            }
        }
    }
}

/// Predicts the subsequent rebalancing moves in order, up to `max_moves`. A shorter result is complete.
///
/// As in a real cluster, only services with exactly one ready claim per slot are rebalanced. There the faster of two
/// hosts moves first; here it is the one with the smaller id.
pub fn plan_rebalance(
    cluster: &mut Cluster,
    services: &mut BTreeMap<ServiceId, ServiceLayout>,
    max_moves: usize,
) -> Vec<RebalanceMove> {
    let mut moves = Vec::new();
    loop {
        let before = moves.len();
        for (service, layout) in services.iter_mut() {
            let ReplicaClaims::Slots { wanted, held: claims } = &mut layout.seats else { continue };
            if !layout.may_pull {
                continue;
            }
            let Some(mut held) = stable_holders(wanted, claims) else { continue };
            while moves.len() < max_moves
                && let Some((to, pull)) = next_pull(cluster, &layout.request, &held)
            {
                cluster.add_load(to, &layout.request);
                cluster.remove_load(pull.from, &layout.request);
                held.insert(pull.slot, Holder { node: to, settled: true });
                moves.push(RebalanceMove {
                    service: *service,
                    slot: pull.slot,
                    from: pull.from,
                    to,
                });
            }
            *claims = held.into_iter().map(|(slot, held)| (slot, vec![held])).collect();
        }
        if moves.len() == before || moves.len() >= max_moves {
            return moves;
        }
    }
}
/// Returns the holders if every desired slot has exactly one ready claim.
fn stable_holders(
    wanted: &BTreeSet<u32>,
    claims: &BTreeMap<u32, Vec<Holder>>,
) -> Option<BTreeMap<u32, Holder>> {
    let held: BTreeMap<u32, Holder> = claims
        .iter()
        .filter_map(|(slot, claims)| match claims.as_slice() {
            [one] if one.settled && wanted.contains(slot) => Some((*slot, *one)),
            _ => None,
        })
        .collect();
    (held.len() == wanted.len()).then_some(held)
}
