//! Describes the steps still pending before a host can be rebooted or its daemon restarted. Callers poll until the list
//! is empty.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::Wall;
use shoal_model::io::answers::Availability;
use shoal_model::io::command::Maintenance;
use shoal_model::reason::{Reason, Remark};
use shoal_model::slot::{Phase, Slot, SlotId, TaskState};
use shoal_model::spec::{Partition, ServiceSpec};

use crate::commands::CommandState;
use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::subsystem::duties_of;
use crate::tasks::Tasks;
use crate::view::View;
use crate::view::occupancy::is_desired;
use crate::view::quorum::Suffrage;
use crate::volumes::Volumes;
use crate::volumes::idle::{eligible_standbys, is_idle, last_copies_on};

impl CommandState {
    /// Returns the steps that the maintenance is still waiting for. Empty when it may go ahead.
    pub(crate) fn pending_maintenance(
        &self,
        env: &Env,
        tasks: &Tasks,
        peers: &Peers,
        volumes: &Volumes,
        maintenance: Maintenance,
    ) -> Vec<String> {
        match maintenance {
            Maintenance::Drain(host) => pending_for_drain(env, tasks, peers, host),
            Maintenance::Shutdown => self.pending_for_shutdown(env, tasks, volumes),
            Maintenance::Restart => volumes.pending_for_restart(env),
        }
    }
}

/// `web.2`, or `agent` for a global service.
pub(super) fn task_name(view: &View, slot_id: SlotId) -> String {
    let service = view.services().get(slot_id.service);
    let name = service.map_or("a task of a removed service", |service| service.name());
    match slot_id.slot {
        Slot::Index(index) if service.is_some() => format!("{name}.{index}"),
        _ => name.to_owned(),
    }
}

pub(super) fn volumes_at(view: &View, slot_id: SlotId) -> Vec<String> {
    let service = view.services().get(slot_id.service);
    service.map(|service| service.volumes_of(slot_id.slot)).unwrap_or_default()
}

/// Describes what a drained host still waits for: its tasks to move, its volumes to be safe elsewhere, and its other
/// duties to end. An empty list means that it may go down.
fn pending_for_drain(env: &Env, tasks: &Tasks, peers: &Peers, host: NodeId) -> Vec<String> {
    let view = &env.view;
    let name = view.node_name(host);
    let Some(known) = view.members().get(host) else { return Vec::new() };
    if known.settings.availability != Availability::Drain {
        return vec![format!("{name} is not drained: its availability was changed")];
    }
    if peers.in_initial_sync() || known.in_initial_sync() || known.state != MemberState::Draining {
        return vec![format!("the tasks on {name} are unknown: {}", known.reason)];
    }
    let slot_ids = view.claims().slots_of(host);
    let mut pending: Vec<String> =
        slot_ids.filter_map(|slot_id| describe_pending_task(view, tasks, slot_id, host)).collect();
    // Data that no task uses does not move with a task, so it is awaited here if another host can take a copy.
    for term in last_copies_on(view, host) {
        if is_idle(view, &term.volume) && !eligible_standbys(view, &term).is_empty() {
            pending.push(format!("no active host has a copy of volume {} yet", term.volume));
        }
    }
    // A fenced service runs only while a majority of the members is up, so the majority is counted without this host.
    let suffrage = view.members().get(host).map_or(Suffrage::None, |member| member.suffrage());
    let remaining = view.members().tally().without(suffrage);
    let (alive, all) = remaining.counts();
    for service in view.services().iter() {
        let Some(spec) = service.active() else { continue };
        // Of two members, the one that is not drained breaks the tie. The tasks of a job are waited for anyway.
        let continues = spec.has_tie_breaker && (spec.mode.is_job() || (alive, all) == (1, 2));
        if spec.partition == Partition::Fenced
            && spec.replicas > 0
            && !remaining.has_majority()
            && !continues
        {
            pending.push(format!(
                "{} is fenced and would stop: without {name}, only {alive} of {all} members are up",
                service.name()
            ));
        }
        if spec.has_unique_replicas() && spec.replication.is_none() {
            pending.extend(describe_missing_successors(env, tasks, service, spec, host));
        }
        // An operator may have told planned work not to wait for some members of a group.
        let skipped = view.skipped_members(service, env.handled_wall);
        for index in service.writer_terms.keys() {
            let slot_id = SlotId { service: service.id, slot: Slot::Index(*index) };
            if is_desired(spec, slot_id.slot)
                && !service.finished.contains(slot_id.slot)
                && !skipped.contains(&slot_id.slot)
            {
                pending.extend(describe_pending_volume(view, slot_id, host));
            }
        }
    }
    pending.extend(duties_of(view, host, env.handled_wall));
    pending
}

/// Describes the replicas that the host has stopped before their move, until they are ready elsewhere.
fn describe_missing_successors(
    env: &Env,
    tasks: &Tasks,
    service: &Service,
    spec: &ServiceSpec,
    host: NodeId,
) -> Vec<String> {
    let view = &env.view;
    let mut slots = BTreeSet::new();
    for (node, task) in tasks.ended(view, service.id) {
        if node.unwrap_or(env.me) == host && task.state == TaskState::Shutdown {
            slots.insert(task.slot);
        }
    }
    slots.retain(|slot| is_desired(spec, *slot) && !service.finished.contains(*slot));
    // A claim is a host's report that it runs the slot. The successor is missing if this host has none left, and every
    // other is still starting or comes from a host that is not up.
    let is_missing = |slot_id: &SlotId| {
        view.claims().on(*slot_id).iter().all(|(id, claim)| {
            *id != host && (claim.phase == Phase::Starting || !view.members().holds_claims(*id))
        })
    };
    let describe = |slot_id| {
        let cause = describe_last_failure(view, tasks, slot_id, host).unwrap_or_default();
        format!("{} is not running on another host yet{cause}", task_name(view, slot_id))
    };
    let slot_ids = slots.into_iter().map(|slot| SlotId { service: service.id, slot });
    slot_ids.filter(is_missing).map(describe).collect()
}

/// A clause with the error of the slot's latest ended task, if it has one and has ended during the drain of `host`. An
/// earlier failure does not explain why the slot has not moved.
fn describe_last_failure(
    view: &View,
    tasks: &Tasks,
    slot_id: SlotId,
    host: NodeId,
) -> Option<String> {
    let drained_at = Wall(view.members().get(host)?.settings.stamp.ms);
    let ended = tasks.ended(view, slot_id.service).filter(|(_, task)| task.slot == slot_id.slot);
    let (_, task) = ended.max_by_key(|(_, task)| task.since)?;
    if task.since < drained_at {
        return None;
    }
    Some(format!("; its last attempt failed: {}", task.error.as_ref()?))
}

/// Describes a task that the host still has, with the reason if it cannot move.
fn describe_pending_task(
    view: &View,
    tasks: &Tasks,
    slot_id: SlotId,
    host: NodeId,
) -> Option<String> {
    let claims = view.claims().on(slot_id);
    let (_, own) =
        claims.iter().find(|(id, claim)| *id == host && claim.phase != Phase::Complete)?;
    let service = view.services().get(slot_id.service);
    // It is down while the host reboots. The host's duties say when the group can do without it.
    if service.is_some_and(|service| view.is_member_staying(service, slot_id.slot, host)) {
        return None;
    }
    let task = task_name(view, slot_id);
    let mut others = claims.iter().filter(|(id, _)| view.members().holds_claims(*id));
    if let Some((other, claim)) = others.find(|(id, _)| *id != host) {
        let reason =
            claim.task.error.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
        return Some(format!("{task} is starting on {}{reason}", view.node_name(*other)));
    }
    if let Some(budget) = view.budget_blocking_drain(slot_id, host) {
        return Some(format!("{task} is waiting, because {budget}"));
    }
    if let Some(Reason::Remark(wait @ Remark::MoveAwaitsImage { .. })) = &own.task.error {
        return Some(format!("{task} is still on {}: {wait}", view.node_name(host)));
    }
    let spec = view.services().active_spec(slot_id.service);
    Some(match spec.and_then(|spec| why_unmovable(view, slot_id, spec, host)) {
        Some(reason) => format!("{task} cannot move: {reason}"),
        None => {
            let cause = describe_last_failure(view, tasks, slot_id, host).unwrap_or_default();
            format!("{task} is still on {}{cause}", view.node_name(host))
        }
    })
}

/// The reason why placement finds no other host for the slot, or `None` if nothing is known to prevent a move.
fn why_unmovable(view: &View, slot_id: SlotId, spec: &ServiceSpec, host: NodeId) -> Option<String> {
    let Slot::Index(index) = slot_id.slot else { return None };
    if spec.runs_once() {
        return None;
    }
    let standing = view.occupancy(slot_id.service)?;
    let request = &standing.desired.request;
    let service = view.services().get(slot_id.service)?;
    // The data is being copied to a host that can take the slot.
    if request.max_per_node.is_some()
        && (spec.is_member_group
            || spec.replication.as_ref().is_some_and(|replication| replication.copies > 0))
        && view.move_target(service, index, host, |_| false).is_some()
    {
        return None;
    }
    // The slot is planned as if no host ran it. The roster counts the service's replicas by host and zone.
    let plan = placement::plan_orphans(view.cluster(), request, standing.roster(), &[index]);
    plan.pending.get(&index).map(ToString::to_string)
}

/// Describes a slot whose volumes the host wrote or keeps a copy of, until it runs elsewhere with its copies in sync.
fn describe_pending_volume(view: &View, slot_id: SlotId, host: NodeId) -> Option<String> {
    let claims = view.claims().on(slot_id);
    if claims.iter().any(|(id, _)| *id == host) {
        return None;
    }
    let describe = |volume: String| {
        // The term records which host writes the volume, and which hosts keep standby copies.
        let term = view.writer_terms().get(&volume)?;
        if term.writer == host {
            return Some(format!("volume {volume} has not been handed over yet"));
        }
        let writer = view.node_name(term.writer);
        let serves =
            claims.iter().any(|(id, claim)| *id == term.writer && claim.phase != Phase::Starting);
        if !serves && view.members().holds_claims(term.writer) {
            return Some(format!("{} is not running on {writer} yet", task_name(view, slot_id)));
        }
        if !term.copies.contains(&host) {
            return None;
        }
        // The writer replaces the copy of a drained host where it can, and drops that one when the new one is in sync.
        let behind = term.copies.iter().find(|id| **id != host && !term.in_sync.contains(id));
        let behind = behind.copied().or_else(|| replacement_for(view, slot_id, term))?;
        Some(format!(
            "the copy of volume {volume} on {} is not in sync yet",
            view.node_name(behind)
        ))
    };
    volumes_at(view, slot_id).into_iter().find_map(describe)
}

/// A host that could keep a standby copy, and has not been chosen for one yet.
fn replacement_for(view: &View, slot_id: SlotId, term: &WriterTerm) -> Option<NodeId> {
    let spec = view.services().get(slot_id.service)?.active()?;
    let (cluster, request) = (view.cluster(), view.request_for_data(slot_id.service, spec));
    cluster.hosts().map(|host| host.id).find(|id| {
        *id != term.writer
            && !term.copies.contains(id)
            && view.members().holds_claims(*id)
            && placement::misplaced(cluster, &request, *id).is_none()
    })
}
