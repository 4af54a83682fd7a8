//! Builds a what-if plan: runs placement on the changed snapshot and reports how it differs from the original.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use membership::member::{MemberState, Resources};
use placement::{
    Cluster, Load, PlannedChanges, RebalanceMove, ReplicaClaims, ServiceLayout, plan_rebalance,
};
use shoal_model::slot::Slot;
use shoal_model::spec::Partition;

use crate::view::losses::throttle_spread;
use crate::view::plans::MAX_JOINT_PLAN_HOSTS;
use crate::what_if::changes::describe;
use crate::what_if::forecast::{
    HostForecast, MoveKind, PendingReplica, PredictedMove, PredictedStop, ServiceForecast,
    WhatIfPlan,
};
use crate::what_if::sharing::{Victims, add_displaced};
use crate::what_if::{BundleRole, DesiredService, PlanChange, ServiceSnapshot, Snapshot};

/// Maximum number of rebalancing moves to compute.
const MAX_REBALANCE_MOVES: usize = 2_000;
/// The reserved fraction of CPU or memory at which a host counts as tight.
const TIGHT: (u128, u128) = (9, 10);

/// The snapshots before and after the changes.
struct Comparison<'p> {
    before: &'p Snapshot,
    after: &'p Snapshot,
    /// Whether a majority of the members would be alive after the changes.
    majority: bool,
    /// Why slots would wait that must follow another slot because they share its volume.
    companions: BTreeMap<(ServiceId, u32), String>,
}

pub(super) fn compare(before: &Snapshot, after: Snapshot, changes: &[PlanChange]) -> WhatIfPlan {
    let majority = after.has_majority();
    let mut cluster = after.cluster();
    let (ranks, mut victims) = (after.ranks(), Victims::new());
    let mut layouts = after.placement_input(&cluster, &ranks);
    let (all_changes, companions) =
        after.plan_bundles(&mut cluster, &mut layouts, &ranks, &mut victims);
    let this = Comparison { before, after: &after, majority, companions };
    this.stop_fenced(&mut cluster, &mut layouts);
    // This is the state after the immediate moves, before rebalancing changes it further.
    let immediate = (cluster.clone(), layouts.clone());
    let rebalancing = this.check_rebalancing();
    let mut rebalance_moves = Vec::new();
    if rebalancing.is_ok() {
        rebalance_moves = plan_rebalance(&mut cluster, &mut layouts, MAX_REBALANCE_MOVES);
        after.rebalance_bundles(&mut cluster, &mut layouts, &mut rebalance_moves);
    }
    let none = PlannedChanges::default();
    let mut services: Vec<ServiceForecast> = after
        .services
        .iter()
        .map(|(id, service)| {
            let planned_changes = all_changes.get(id).unwrap_or(&none);
            let mut forecast = this.service(*id, service, planned_changes);
            add_displaced(service, &ranks, &victims, &mut forecast);
            forecast.rebalancing = rebalancing_of(*id, &rebalance_moves);
            let seats = [immediate.1.get(id), layouts.get(id)];
            let [immediate, end] = seats.map(|work| work.map(spread).unwrap_or_default());
            forecast.spread =
                [before.services.get(id).map(spread_now).unwrap_or_default(), immediate, end];
            forecast.running.1 = forecast.spread[1].values().map(|count| u64::from(*count)).sum();
            forecast
        })
        .collect();
    services.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
    let hosts = this.hosts([&before.cluster(), &immediate.0, &cluster]);
    let moving = services.iter().filter(|service| !service.global && !service.moves.is_empty());
    let notes = this.notes(changes, moving.count(), &rebalance_moves, rebalancing.err());
    WhatIfPlan {
        description: describe(&after, changes),
        services,
        hosts,
        quorum: after.quorum(),
        notes,
    }
}

fn rebalancing_of(service: ServiceId, rebalance_moves: &[RebalanceMove]) -> Vec<PredictedMove> {
    let mine = rebalance_moves.iter().filter(|rebalance| rebalance.service == service);
    mine.map(|rebalance| PredictedMove {
        slot: Slot::Index(rebalance.slot),
        kind: MoveKind::Rebalance,
        from: Some(rebalance.from),
        to: rebalance.to,
        backups: Vec::new(),
    })
    .collect()
}

/// The number of replicas on each host in a planned state.
fn spread(work: &ServiceLayout) -> BTreeMap<NodeId, u32> {
    let nodes: Vec<NodeId> = match &work.seats {
        ReplicaClaims::Slots { held, .. } => {
            held.values().filter_map(|claims| claims.first()).map(|held| held.node).collect()
        }
        ReplicaClaims::EachHost { on, .. } => on.iter().copied().collect(),
    };
    count_by_node(nodes)
}

/// The number of desired replicas that each live host runs in a snapshot.
fn spread_now(service: &ServiceSnapshot) -> BTreeMap<NodeId, u32> {
    let Some(desired) = &service.desired else { return BTreeMap::new() };
    let slots = service.claims.keys().filter(|slot| desired.includes(**slot));
    count_by_node(slots.filter_map(|slot| service.holder(*slot)).map(|claim| claim.node))
}

fn count_by_node(nodes: impl IntoIterator<Item = NodeId>) -> BTreeMap<NodeId, u32> {
    let mut counts = BTreeMap::new();
    for node in nodes {
        *counts.entry(node).or_insert(0) += 1;
    }
    counts
}

impl Comparison<'_> {
    fn is_fenced_off(&self, service: &ServiceSnapshot) -> bool {
        service.desired.as_ref().is_some_and(|desired| {
            desired.partition == Partition::Fenced && !self.after.has_majority_for(desired)
        })
    }

    /// Removes the replicas of fenced services, which stop when there is no majority.
    fn stop_fenced(&self, cluster: &mut Cluster, layouts: &mut BTreeMap<ServiceId, ServiceLayout>) {
        for (id, work) in layouts.iter_mut() {
            if !self.after.services.get(id).is_some_and(|service| self.is_fenced_off(service)) {
                continue;
            }
            for (node, count) in spread(work) {
                (0..count).for_each(|_| _ = cluster.remove_load(node, &work.request));
            }
            match &mut work.seats {
                ReplicaClaims::Slots { held, .. } => held.clear(),
                ReplicaClaims::EachHost { on, .. } => on.clear(),
            }
        }
    }

    fn service(
        &self,
        id: ServiceId,
        service: &ServiceSnapshot,
        planned_changes: &PlannedChanges,
    ) -> ServiceForecast {
        let was = self.before.services.get(&id).unwrap_or(service);
        let mut forecast = ServiceForecast {
            id,
            name: service.name.clone(),
            global: service.desired.as_ref().is_some_and(|desired| desired.mode.is_global()),
            desired: (0, 0),
            running: (spread_now(was).values().map(|count| u64::from(*count)).sum(), 0),
            moves: Vec::new(),
            stops: Vec::new(),
            pending: Vec::new(),
            rebalancing: Vec::new(),
            spread: Default::default(),
            remarks: service.idle.iter().cloned().collect(),
        };
        let Some(desired) = &service.desired else { return forecast };
        let count = |desired: &DesiredService| match &desired.job {
            Some(job) => job.due.len() as u64,
            None => desired.numbered().len() as u64,
        };
        if forecast.global {
            self.global(service, planned_changes, &mut forecast);
            let ends = forecast.stops.len() as u64;
            let here = forecast.running.0;
            forecast.desired = (here, (here + forecast.moves.len() as u64).saturating_sub(ends));
        } else {
            forecast.desired = (was.desired.as_ref().map_or(0, count), count(desired));
            self.moves(was, service, planned_changes, &mut forecast);
            self.waiting(was, service, planned_changes, &mut forecast);
        }
        self.stops(was, service, desired, &mut forecast);
        self.remarks(desired, &mut forecast);
        forecast
    }

    /// Adds the slots that would start on a new host. `was` and `service` are the service before and after the changes.
    fn moves(
        &self,
        was: &ServiceSnapshot,
        service: &ServiceSnapshot,
        planned_changes: &PlannedChanges,
        forecast: &mut ServiceForecast,
    ) {
        let once = service.desired.as_ref().is_some_and(|desired| desired.stop_first);
        let job = service.desired.as_ref().and_then(|desired| desired.job.as_ref());
        let is_rerun = job.is_some_and(|job| job.is_rerun);
        for (slot, candidates) in &planned_changes.chosen {
            let Some((to, backups)) = candidates.split_first() else { continue };
            let slot_name = Slot::Index(*slot);
            let lost = || was.holder(slot_name).map(|claim| claim.node);
            let (kind, from) = match planned_changes.leaving.get(slot) {
                Some((from, _)) if once => (MoveKind::StopFirst, Some(*from)),
                Some((from, _)) => (MoveKind::StartFirst, Some(*from)),
                None if !is_rerun && lost().is_some() && service.holder(slot_name).is_none() => {
                    (MoveKind::Failover, lost())
                }
                None => (MoveKind::Start, None),
            };
            let backups = backups.to_vec();
            forecast.moves.push(PredictedMove { slot: slot_name, kind, from, to: *to, backups });
        }
        for (slot, (from, to)) in &planned_changes.relieving {
            forecast.moves.push(PredictedMove {
                slot: Slot::Index(*slot),
                kind: MoveKind::StartFirst,
                from: Some(*from),
                to: *to,
                backups: Vec::new(),
            });
        }
        forecast.moves.sort_by_key(|one| one.slot);
    }

    /// Adds the slots that no host could take, or that may not start without a majority.
    fn waiting(
        &self,
        was: &ServiceSnapshot,
        service: &ServiceSnapshot,
        planned_changes: &PlannedChanges,
        forecast: &mut ServiceForecast,
    ) {
        let (alive, all) = self.after.quorum();
        let barred = format!(
            "no majority: {alive} of {all} members would be reachable, and this service starts replicas only if more than half are"
        );
        let slots: BTreeSet<u32> =
            planned_changes.pending.keys().chain(&planned_changes.barred).copied().collect();
        for slot in slots {
            let reason =
                planned_changes.pending.get(&slot).map_or(barred.clone(), ToString::to_string);
            let slot_name = Slot::Index(slot);
            let companion = self.companions.get(&(forecast.id, slot));
            // A replica that should leave its host but has nowhere to go keeps running there, unless it must stop
            // anyway.
            let (stays_on, reason) = match planned_changes.leaving.get(&slot) {
                _ if companion.is_some() => (None, companion.cloned().unwrap_or_default()),
                Some((node, refusal)) => (
                    service
                        .desired
                        .as_ref()
                        .is_some_and(|desired| !desired.stops_anyway(refusal))
                        .then_some(*node),
                    format!("{} {refusal}: {reason}", self.after.name(*node)),
                ),
                None => (None, reason),
            };
            let is_desired =
                was.desired.as_ref().is_some_and(|desired| desired.includes(slot_name));
            let already = is_desired && was.holder(slot_name).is_none();
            forecast.pending.push(PendingReplica { slot: slot_name, stays_on, already, reason });
        }
        if !self.is_fenced_off(service) {
            return;
        }
        // Replicas stopped by fencing become pending too.
        let kept = service.claims.keys().filter(|slot| service.holder(**slot).is_some());
        let is_desired =
            |slot: &&Slot| service.desired.as_ref().is_some_and(|desired| desired.includes(**slot));
        let listed: BTreeSet<Slot> = forecast.pending.iter().map(|waiting| waiting.slot).collect();
        for slot in kept.filter(is_desired).filter(|slot| !listed.contains(slot)) {
            let (stays_on, already) = (None, false);
            forecast.pending.push(PendingReplica {
                slot: *slot,
                stays_on,
                already,
                reason: barred.clone(),
            });
        }
        forecast.pending.sort_by_key(|waiting| waiting.slot);
    }

    /// Adds the starts and stops of a global service, whose tasks never move.
    fn global(
        &self,
        service: &ServiceSnapshot,
        planned_changes: &PlannedChanges,
        forecast: &mut ServiceForecast,
    ) {
        forecast.moves.extend(planned_changes.starts_on.iter().map(|node| PredictedMove {
            slot: Slot::Node(*node),
            kind: MoveKind::Start,
            from: None,
            to: *node,
            backups: Vec::new(),
        }));
        let was = self.before.services.get(&forecast.id);
        let is_desired =
            |slot: Slot| service.desired.as_ref().is_some_and(|desired| desired.includes(slot));
        let lost = service.claims.keys().filter(|slot| {
            is_desired(**slot)
                && service.holder(**slot).is_none()
                && was.is_some_and(|was| was.holder(**slot).is_some())
        });
        for slot in lost {
            let Slot::Node(node) = *slot else { continue };
            let reason = "lost with its host; a global service is not moved".to_owned();
            forecast.stops.push(PredictedStop { slot: *slot, node, reason });
        }
        forecast.stops.extend(planned_changes.ends_on.iter().map(|(node, refusal)| {
            PredictedStop {
                slot: Slot::Node(*node),
                node: *node,
                reason: format!("{} {refusal}", self.after.name(*node)),
            }
        }));
    }

    /// Adds the stops caused by a job rerun, a scale-down or fencing.
    fn stops(
        &self,
        was: &ServiceSnapshot,
        service: &ServiceSnapshot,
        desired: &DesiredService,
        forecast: &mut ServiceForecast,
    ) {
        if desired.job.as_ref().is_some_and(|job| job.is_rerun) {
            let holders = was.claims.keys().filter_map(|slot| Some((*slot, was.holder(*slot)?)));
            let up = |node: NodeId| {
                self.after.members.get(&node).is_some_and(|member| member.state.holds_claims())
            };
            let running = holders.filter(|(_, claim)| desired.runs(claim) && up(claim.node));
            let reason = || "the job is rerun".to_owned();
            forecast.stops.extend(running.map(|(slot, claim)| PredictedStop {
                slot,
                node: claim.node,
                reason: reason(),
            }));
        }
        let (alive, all) = self.after.quorum();
        let fenced = self.is_fenced_off(service);
        for slot in service.claims.keys() {
            let holder = service.holder(*slot).filter(|claim| desired.runs(claim));
            let Some(holder) = holder else { continue };
            let reason = if fenced {
                format!(
                    "fenced: only {alive} of {all} members would be reachable; it stops after {}",
                    self.after.timeouts.fence_after
                )
            } else if !desired.includes(*slot) {
                "no longer needed: scaled down".to_owned()
            } else {
                continue;
            };
            forecast.stops.retain(|stop| stop.slot != *slot);
            forecast.stops.push(PredictedStop { slot: *slot, node: holder.node, reason });
        }
        forecast.stops.sort_by_key(|stop| stop.slot);
    }

    /// Describes the unreplicated data that moving replicas leave behind.
    fn describe_stranded_data(
        &self,
        desired: &DesiredService,
        moves: &[PredictedMove],
    ) -> Option<String> {
        let from: BTreeSet<NodeId> = moves.iter().filter_map(|one| one.from).collect();
        let unreplicated = desired.unreplicated_volumes();
        if from.is_empty() || unreplicated.is_empty() {
            return None;
        }
        let hosts: Vec<String> = from.into_iter().map(|node| self.before.name(node)).collect();
        Some(format!(
            "the data of volume {} stays on {}: moved replicas start with an empty volume",
            unreplicated.join(", "),
            hosts.join(", ")
        ))
    }

    fn remarks(&self, desired: &DesiredService, forecast: &mut ServiceForecast) {
        let replaced = forecast.moves.iter().any(|one| one.kind == MoveKind::Failover);
        if desired.partition == Partition::Fenced && replaced {
            let timeouts = &self.after.timeouts;
            let wait = if desired.replicated_volumes.is_empty() {
                timeouts.fence_wait
            } else {
                timeouts.lease_term
            };
            forecast
                .remarks
                .push(format!("fenced: lost replicas start elsewhere only after {wait}"));
        }
        let waited = !forecast.global && forecast.running.0 < forecast.desired.0;
        if waited && forecast.moves.iter().any(|one| one.kind == MoveKind::Start) {
            forecast.remarks.push(
                "it waits for capacity that is freed gradually: the plan predicts how many replicas start, but not which replica gets which host".to_owned(),
            );
        }
        forecast.remarks.extend(self.describe_stranded_data(desired, &forecast.moves));
        let owners = desired.volume_roles.roles.values().filter_map(|role| match role {
            BundleRole::Companion { owner, .. } => self.after.owner_name(*owner),
            BundleRole::Owner { .. } => None,
        });
        let owners = Vec::from_iter(owners.collect::<BTreeSet<_>>()).join(", ");
        let volume = desired.replicated_volumes.join(", ");
        if !owners.is_empty() && !forecast.moves.is_empty() {
            forecast
                .remarks
                .push(format!("it shares volume {volume} with {owners}, and moves with it"));
        } else if !volume.is_empty() && !forecast.moves.is_empty() && desired.is_member_group {
            forecast.remarks.push(format!("the data of volume {volume} moves with its member"));
        } else if !volume.is_empty() && !forecast.moves.is_empty() {
            forecast.remarks.push(format!(
                "the data of volume {volume} moves with its replica; if the host is lost, the last few seconds of writes are missing"
            ));
        }
        forecast.remarks.extend(desired.job.as_ref().map(|job| job.remark(desired)));
        if desired.rolling {
            forecast.remarks.push("a rolling update is in progress".to_owned());
        }
    }

    /// Checks whether rebalancing would run. The error gives the reason if not.
    fn check_rebalancing(&self) -> Result<(), String> {
        if self.after.timeouts.rebalance_after.is_none() {
            return Err("load is not rebalanced afterwards: rebalancing is disabled".to_owned());
        }
        let unsteady = self.after.members.values().find(|member| {
            member.state == MemberState::Unstable || member.syncing && member.state.holds_claims()
        });
        match unsteady {
            Some(member) => Err(format!(
                "load is not rebalanced while {} is unstable or syncing: {}",
                member.name, member.reason
            )),
            None => Ok(()),
        }
    }

    /// `clusters` has the loads before the changes, after the immediate moves, and after rebalancing.
    fn hosts(&self, clusters: [&Cluster; 3]) -> Vec<HostForecast> {
        let mut hosts: Vec<HostForecast> = self
            .after
            .members
            .iter()
            .filter(|(_, member)| member.belongs)
            .filter_map(|(id, member)| {
                let host = member.host.as_ref()?;
                let loads = clusters.map(|cluster| cluster.load(*id).cloned().unwrap_or_default());
                Some(HostForecast {
                    id: *id,
                    name: member.name.clone(),
                    zone: host.zone.clone(),
                    state: (self.before.members.get(id).map(|was| was.state), member.state),
                    capacity: host.capacity,
                    tight: is_tight(host.capacity, &loads),
                    loads,
                })
            })
            .collect();
        hosts.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
        hosts
    }

    /// The notes about the plan as a whole. `moving` is the number of non-global services with immediate moves.
    fn notes(
        &self,
        changes: &[PlanChange],
        moving: usize,
        rebalance_moves: &[RebalanceMove],
        rebalancing_blocked: Option<String>,
    ) -> Vec<String> {
        let mut notes: Vec<String> = self.before.caveats.clone();
        let killed: Vec<NodeId> = changes
            .iter()
            .filter_map(
                |change| if let PlanChange::Kill(node) = change { Some(*node) } else { None },
            )
            .collect();
        for node in &killed {
            let state = self.before.members.get(node).map(|member| member.state);
            if state == Some(MemberState::Down) {
                notes.push(format!("{} is already down", self.after.name(*node)));
            }
        }
        notes.extend(self.before.subsystem_notes(changes));
        let (alive, all) = self.after.quorum();
        if !self.majority {
            notes.push(format!(
                "no majority: {alive} of {all} members would be reachable; services that require a majority start no replicas, and fenced services stop"
            ));
        }
        let lost = self.before.lost + killed.len();
        if let Some(spread) = throttle_spread(all, lost)
            && !killed.is_empty()
        {
            notes.push(format!(
                "{lost} of {all} members lost may be a network failure, so their replicas would be started gradually, over {spread}"
            ));
        }
        if killed.len() > 1 {
            notes.push(
                "the plan assumes that the hosts fail simultaneously; if the failures are detected one by one, the same replicas move, but some may go to other hosts".to_owned(),
            );
        }
        if changes.iter().any(|change| matches!(change, PlanChange::Add(_))) {
            notes.push(
                "for hosts that do not exist yet the plan predicts the number of replicas, but not which ones"
                    .to_owned(),
            );
        }
        let hosts = self.after.members.values().filter(|member| member.host.is_some()).count();
        if moving > 1 && hosts > MAX_JOINT_PLAN_HOSTS {
            notes.push(format!(
                "several services move at once: the number of replicas on each host is certain; which replica goes where may differ in clusters of more than {MAX_JOINT_PLAN_HOSTS} hosts"
            ));
        }
        if rebalance_moves.len() >= MAX_REBALANCE_MOVES {
            notes
                .push(format!("rebalancing continues after the first {MAX_REBALANCE_MOVES} moves"));
        }
        notes.extend(rebalancing_blocked);
        notes
    }
}

/// Whether the immediate moves raise a host's reservations to nearly its full capacity.
fn is_tight(capacity: Resources, loads: &[Load; 3]) -> bool {
    let (numerator, denominator) = TIGHT;
    let tight = |capacity: u64, before: u64, after: u64| {
        capacity > 0
            && after > before
            && u128::from(after) * denominator >= u128::from(capacity) * numerator
    };
    let [before, immediate, _] = loads.each_ref().map(|load| load.reserved);
    tight(capacity.cpu_milli, before.cpu_milli, immediate.cpu_milli)
        || tight(capacity.memory_bytes, before.memory_bytes, immediate.memory_bytes)
}
