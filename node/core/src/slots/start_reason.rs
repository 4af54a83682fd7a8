//! Explains why a slot gets a new task, for the event history. No decision depends on it.

use membership::member::MemberState;
use membership::record::{Key, Kind};
use membership::time::{Millis, Wall};
use shoal_model::slot::{SlotId, TaskState, TaskStatus};

use crate::desired::services::Service;
use crate::env::Env;
use crate::tasks::Tasks;
use crate::tasks::own_slot::OwnSlot;

/// A change to a service explains the first task of a slot for this long.
const RECENT: Millis = Millis(30_000);

pub(super) fn start_reason(
    env: &Env,
    tasks: &Tasks,
    service: &Service,
    slot_id: SlotId,
    now: Wall,
) -> String {
    let own_slot = tasks.slots().get(&slot_id);
    own_slot
        .and_then(|own_slot| {
            replacement(service, own_slot).or_else(|| takeover(env, service, own_slot, slot_id))
        })
        .or_else(|| handover(env, tasks, service, slot_id))
        .unwrap_or_else(|| first_start(env, service, now))
}

fn is_current(service: &Service, task: &TaskStatus) -> bool {
    service.active().is_some_and(|spec| spec.template == task.template)
}

/// The tasks of a job's earlier runs explain nothing.
fn is_predecessor(service: &Service, task: &TaskStatus) -> bool {
    service.job.is_none() || is_current(service, task)
}

/// The slot has had a task on this node.
fn replacement(service: &Service, own_slot: &OwnSlot) -> Option<String> {
    let previous = own_slot.run.as_ref().map(|run| &run.status).or(own_slot.last.as_ref());
    let previous = previous.filter(|task| is_predecessor(service, task))?;
    let is_rollback = service.rollout.as_ref().is_some_and(|rollout| rollout.state.is_rollback());
    let reason = match previous.state {
        _ if !is_current(service, previous) && is_rollback => "the service was rolled back",
        _ if !is_current(service, previous) => "the service was updated",
        _ if own_slot.run.is_some() => "the previous task's address is also used by another node",
        TaskState::Failed | TaskState::Rejected => "the previous task failed",
        TaskState::Complete => "the previous task exited",
        _ => "the previous task was stopped",
    };
    Some(reason.to_owned())
}

/// Another node still has a claim on the slot.
fn takeover(env: &Env, service: &Service, own_slot: &OwnSlot, slot_id: SlotId) -> Option<String> {
    let other_claims = env.view.claims().on(slot_id).iter().filter(|(node, claim)| {
        *node != env.me && !claim.is_lingering() && is_predecessor(service, &claim.task)
    });
    let node = own_slot
        .replaces
        .or(other_claims.max_by_key(|(_, claim)| claim.epoch).map(|(node, _)| *node))?;
    let host = env.view.node_name(node);
    Some(match env.view.members().get(node)?.state {
        _ if own_slot.rebalances => format!("moved from {host} to rebalance the load"),
        _ if own_slot.is_provisional => format!("failover from {host}, which does not respond"),
        MemberState::Down => format!("failover from {host}, which is down"),
        MemberState::Left => format!("failover from {host}, which has left"),
        MemberState::Unstable => format!("moved from {host}, which is unstable"),
        MemberState::Draining => format!("moved from {host}, which is draining"),
        MemberState::Alive if own_slot.evacuates => {
            format!("moved from {host}, which may no longer run it")
        }
        MemberState::Alive => format!("taken over from {host}"),
    })
}

/// A node has released the slot since the service was last scaled.
fn handover(env: &Env, tasks: &Tasks, service: &Service, slot_id: SlotId) -> Option<String> {
    let scale_time = scaled_at(env, service);
    let ended_tasks = tasks.ended(&env.view, service.id).filter(|(_, task)| {
        task.slot == slot_id.slot && task.since > scale_time && is_predecessor(service, task)
    });
    let Some((node, task)) = ended_tasks.max_by_key(|(_, task)| task.since) else {
        // The history may arrive after the release.
        let writer = service.bundle_of(slot_id.slot)?.term()?.writer;
        let has_moved = writer != env.me && service.job.is_none();
        return has_moved.then(|| format!("its volume moves from {}", env.view.node_name(writer)));
    };
    let host = env.view.node_name(node.unwrap_or(env.me));
    Some(match task.state {
        TaskState::Failed | TaskState::Rejected => format!("the previous task failed on {host}"),
        TaskState::Complete => format!("the previous task exited on {host}"),
        _ => format!("the previous task was stopped on {host}"),
    })
}

fn first_start(env: &Env, service: &Service, now: Wall) -> String {
    let creation_time = Wall(service.created.ms);
    let scale_time = scaled_at(env, service);
    match (&service.job, service.active()) {
        (Some(job), _) => format!("run {} of the job", job.iteration),
        (_, Some(spec)) if scale_time > creation_time && now.since(scale_time) < RECENT => {
            format!("the service was scaled to {}", spec.replicas)
        }
        _ if now.since(creation_time) < RECENT => "the service was created".to_owned(),
        (_, Some(spec)) if spec.mode.is_global() => "this host has become eligible".to_owned(),
        _ => "no host was running this replica".to_owned(),
    }
}

fn scaled_at(env: &Env, service: &Service) -> Wall {
    let record = env.view.registers().get(&Key { kind: Kind::Scale, id: service.id.0 });
    Wall(record.map_or(0, |record| record.stamp.ms))
}
