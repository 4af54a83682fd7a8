//! A host that is shutting down hands its replicated volumes over first, so that a reboot loses no write.
//!
//! The node reports itself as leaving, which other members treat like a drain. That is kept in memory only: the next
//! process takes tasks again, and the availability that an operator has set is not touched. Tasks with replicated
//! volumes are stopped at once, whether or not another host can take them. The caller repeats the command, reads
//! [`crate::Node::pending`] after each reply, and bounds the whole wait. When nothing else is pending, the reply waits for
//! a new inspection of all copies.
//!
//! The member of a group is the exception: it stays, and stops when all members on the host have their [turns](crate::slots::turns).
//!
//! The engine stops the remaining tasks, but runs no hooks. The node therefore stops those with a stop hook itself.
//!
//! If the last inspection finds a copy changed or removed, the wait begins again. A change that a plain container makes
//! after it stays on this host, and becomes a conflict copy if another host has written the volume meanwhile.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::message::Message;
use membership::time::{Instant, Millis, Now};
use shoal_model::io::command::done;
use shoal_model::io::{CommandId, Effect};
use shoal_model::reason::Stop;
use shoal_model::slot::{Slot, SlotId};

use crate::commands::maintenance::{task_name, volumes_at};
use crate::commands::{CommandState, Executor};
use crate::desired::services::Service;
use crate::env::Env;
use crate::slots::reconcile::others_could_run;
use crate::tasks::Tasks;
use crate::tasks::containers::grace_of;
use crate::view::View;
use crate::view::occupancy::is_desired;
use crate::volumes::Volumes;

/// How often peers are notified that this node no longer depends on them.
const NOTIFY_INTERVAL: Millis = Millis(250);
/// How long another host may take to start a replica. No data depends on it.
const TAKEOVER_TIMEOUT: Millis = Millis(30_000);
/// How long a reply waits for the inspections. After that, the periodic ones count.
const RECHECK_TIMEOUT: Millis = Millis(30_000);
/// How long the writer of a volume waits for an engine that is lost during the shutdown. It may only be very slow.
const ENGINE_TIMEOUT: Millis = Millis(30_000);
/// How long a member of a group waits for its turn before the operator is warned. The caller does not tell when it gives up.
const TURN_WARNING_DELAY: Millis = Millis(60_000);

#[derive(Debug)]
pub(crate) struct Shutdown {
    since: Instant,
    /// When a container with a replicated volume was last seen here.
    last_writer: Instant,
    /// When the engine was last seen working during the shutdown.
    engine_seen: Option<Instant>,
    pub(super) notify_at: Instant,
    /// The slots whose tasks were stopped for the shutdown.
    stopped: BTreeSet<SlotId>,
    /// Members that are shutting down too, and have finished with their volumes.
    finished: BTreeSet<NodeId>,
    /// The commands that await a reply.
    callers: Vec<CommandId>,
    /// The deadline of the recheck that they wait for.
    recheck_until: Option<Instant>,
    has_warned_of_turns: bool,
}

impl CommandState {
    /// Notes that a member has finished its own handover.
    pub(crate) fn member_finished(&mut self, member: NodeId) {
        if let Some(shutdown) = &mut self.shutdown {
            shutdown.finished.insert(member);
        }
    }

    /// Returns the steps still pending before the host may go down.
    pub(super) fn pending_for_shutdown(
        &self,
        env: &Env,
        tasks: &Tasks,
        volumes: &Volumes,
    ) -> Vec<String> {
        let Some(shutdown) = &self.shutdown else {
            return vec!["the handover has not begun".to_owned()];
        };
        shutdown.pending(env, tasks, volumes)
    }
}

impl Shutdown {
    fn pending(&self, env: &Env, tasks: &Tasks, volumes: &Volumes) -> Vec<String> {
        let mut pending = unsafe_volumes(env, tasks, volumes);
        pending.extend(self.awaited_engine(env, tasks));
        pending.extend(takeovers_under_way(env, tasks, self));
        pending.extend(running_members(env, tasks));
        pending.extend(unfinished_stop_hooks(env, tasks));
        pending.extend(dependent_members(env, self));
        pending
    }

    /// Describes the wait for a container engine that has stopped responding during the shutdown, if this host is the
    /// writer of a replicated volume.
    fn awaited_engine(&self, env: &Env, tasks: &Tasks) -> Option<String> {
        let may_return = !tasks.engine_ok()
            && self.engine_seen.is_some_and(|seen| env.handled < seen + ENGINE_TIMEOUT);
        let is_writer = || env.view.writer_terms().iter().any(|term| term.writer == env.me);
        (may_return && is_writer())
            .then(|| "the container engine has stopped responding, and may be back soon".to_owned())
    }
}

impl Executor<'_> {
    /// Starts the shutdown handover. Idempotent.
    pub(super) fn prepare_shutdown(&mut self, id: CommandId, now: Now) {
        if let Some(shutdown) = &mut self.commands.shutdown {
            return shutdown.callers.push(id);
        }
        self.commands.shutdown = Some(Shutdown {
            since: now.at,
            last_writer: now.at,
            engine_seen: None,
            notify_at: now.at + NOTIFY_INTERVAL,
            stopped: BTreeSet::new(),
            finished: BTreeSet::new(),
            callers: vec![id],
            recheck_until: None,
            has_warned_of_turns: false,
        });
        self.peers.begin_shutdown();
        self.peers.publish_health(self.env, self.tasks, now);
        self.tasks.mark_all_dirty(self.env);
    }

    pub(crate) fn advance_shutdown(&mut self, now: Now) {
        let Some(mut shutdown) = self.commands.shutdown.take() else { return };
        for slot_id in slots_with_volumes(&self.env.view, self.tasks) {
            // The claim, which tells the other hosts that this one runs the slot, is kept until the container is gone.
            // The next host then starts from its last write.
            let grace = grace_of(self.env.view.services(), slot_id);
            self.tasks.stop_next(slot_id, now, &Stop::HostShuttingDown, grace);
            if self.tasks.run(slot_id).is_some() {
                self.tasks.stop(slot_id, now, &Stop::HostShuttingDown, grace);
            }
            if !self.tasks.is_stopping(slot_id) {
                self.tasks.release(slot_id, now, &Stop::HostShuttingDown, grace);
            }
            shutdown.stopped.insert(slot_id);
        }
        if stopping_writers(self.tasks, self.volumes).next().is_some() {
            shutdown.last_writer = now.at;
        }
        if self.tasks.engine_ok() {
            shutdown.engine_seen = Some(now.at);
        }
        self.run_stop_hooks(&shutdown, now);
        // The members of a group stop one at a time, so one on this host may be waiting for its turn.
        if !shutdown.has_warned_of_turns && now.at >= shutdown.since + TURN_WARNING_DELAY {
            for wait in running_members(self.env, self.tasks) {
                shutdown.has_warned_of_turns = true;
                self.env.warn(format!(
                    "this host is shutting down, which stops the member of a group even without its turn if the wait times out: {wait}"
                ));
            }
        }
        // Peers that are shutting down too wait for this message, which says that this node's volumes no longer need
        // them.
        if now.at >= shutdown.notify_at {
            shutdown.notify_at = now.at + NOTIFY_INTERVAL;
            if unsafe_volumes(self.env, self.tasks, self.volumes).is_empty()
                && shutdown.awaited_engine(self.env, self.tasks).is_none()
            {
                for peer in self.peers.connected().clone() {
                    self.env.send(peer, Message::Leaving);
                }
            }
        }
        if !shutdown.callers.is_empty() && !self.awaits_recheck(&mut shutdown, now.at) {
            shutdown.recheck_until = None;
            let reply = |id| Effect::Reply { id, result: Ok(done()) };
            self.env.out.extend(shutdown.callers.drain(..).map(reply));
        }
        self.commands.shutdown = Some(shutdown);
    }

    /// Stops the tasks with a stop hook that no other host is about to take over. They keep their claims and containers,
    /// so that they start here again after the boot, where their local volumes are.
    fn run_stop_hooks(&mut self, shutdown: &Shutdown, now: Now) {
        let expects_takeovers = now.at < shutdown.last_writer + TAKEOVER_TIMEOUT;
        let staying = self.tasks.slots().iter().filter(|(slot_id, own)| {
            own.runs().next().is_some()
                && has_stop_hook(&self.env.view, **slot_id)
                && !is_group_member(&self.env.view, **slot_id)
                && !(expects_takeovers && own.is_ready() && can_move(self.env, **slot_id))
        });
        for slot_id in Vec::from_iter(staying.map(|(slot_id, _)| *slot_id)) {
            let grace = grace_of(self.env.view.services(), slot_id);
            self.tasks.stop_next(slot_id, now, &Stop::HostShuttingDown, grace);
            self.tasks.stop_and_retain(slot_id, now, &Stop::HostShuttingDown, grace);
        }
    }

    /// Starts a recheck once nothing else is pending. Returns whether it is still in progress.
    fn awaits_recheck(&mut self, shutdown: &mut Shutdown, at: Instant) -> bool {
        if !self.tasks.engine_ok()
            || !shutdown.pending(self.env, self.tasks, self.volumes).is_empty()
        {
            return false;
        }
        let deadline = *shutdown.recheck_until.get_or_insert_with(|| {
            self.volumes.begin_recheck();
            at + RECHECK_TIMEOUT
        });
        self.volumes.is_rechecking() && at < deadline
    }
}

fn has_stop_hook(view: &View, slot_id: SlotId) -> bool {
    view.services().get(slot_id.service).is_some_and(Service::has_stop_hook)
}

fn is_group_member(view: &View, slot_id: SlotId) -> bool {
    view.services().get(slot_id.service).is_some_and(Service::is_member_group)
}

/// Describes the members of groups that have yet to stop on this host, each with what it is waiting for.
fn running_members(env: &Env, tasks: &Tasks) -> Vec<String> {
    let mut pending = Vec::new();
    for (slot_id, own) in tasks.slots() {
        let service = env.view.services().get(slot_id.service);
        let Some(service) = service.filter(|service| service.is_member_group()) else { continue };
        // Nothing is awaited without an engine, or if the slot has neither a started task nor one that is still
        // stopping.
        if !tasks.engine_ok() || !own.is_taken() && own.waits_for.is_none() {
            continue;
        }
        let name = service.member_name(slot_id.slot);
        pending.push(
            match env.view.awaited_member(service, slot_id.slot, env.me, env.handled_wall) {
                Some(awaited) if own.is_taken() => format!("{name} is {awaited}"),
                _ => format!("{name} has not stopped yet"),
            },
        );
    }
    pending
}

fn unfinished_stop_hooks(env: &Env, tasks: &Tasks) -> Vec<String> {
    if !tasks.engine_ok() {
        return Vec::new();
    }
    let stopping = tasks.stopping().values().map(|stopping| stopping.slot_id);
    stopping
        .filter(|slot_id| has_stop_hook(&env.view, *slot_id))
        .map(|slot_id| {
            format!("{} is stopping, after its stop hook", task_name(&env.view, slot_id))
        })
        .collect()
}

/// The unfinished slots of this node that have replicated volumes.
fn slots_with_volumes(view: &View, tasks: &Tasks) -> Vec<SlotId> {
    let unfinished = tasks.slots().iter().filter(|(_, own)| own.outcome.is_none());
    unfinished
        .map(|(slot_id, _)| *slot_id)
        .filter(|slot_id| {
            !volumes_at(view, *slot_id).is_empty() && !is_group_member(view, *slot_id)
        })
        .collect()
}

fn stopping_writers(tasks: &Tasks, volumes: &Volumes) -> impl Iterator<Item = SlotId> {
    // Without an engine nothing can be stopped, so there is nothing to wait for.
    let stopping = tasks.stopping().iter().filter(|_| tasks.engine_ok());
    stopping
        .filter(|(task, _)| volumes.has_replicated_volume(**task))
        .map(|(_, stopping)| stopping.slot_id)
}

/// Describes writes that a standby has yet to receive, and that would exist only here if the host went down now.
fn unsafe_volumes(env: &Env, tasks: &Tasks, volumes: &Volumes) -> Vec<String> {
    let stopping = stopping_writers(tasks, volumes)
        .map(|slot_id| format!("{} is stopping", task_name(&env.view, slot_id)));
    let mut pending: Vec<String> = stopping.collect();
    if !pending.is_empty() || !tasks.engine_ok() {
        return pending;
    }
    // A volume's term names its writer, its standbys (`copies`), and those of them that are in sync.
    let terms = env.view.writer_terms().iter();
    for term in terms.filter(|term| term.writer == env.me && !volumes.is_missing(term)) {
        let reachable = |hosts: &BTreeSet<NodeId>| -> BTreeSet<NodeId> {
            hosts.iter().copied().filter(|id| env.view.members().holds_claims(*id)).collect()
        };
        // Wait for an initial copy only if no standby is in sync.
        let standbys = Some(reachable(&term.in_sync)).filter(|in_sync| !in_sync.is_empty());
        let standbys = standbys.unwrap_or_else(|| reachable(&term.copies));
        let synced = volumes.standbys_with_final_changes(&env.view, tasks, &term.volume);
        for standby in standbys.difference(&synced) {
            let (volume, host) = (&term.volume, env.view.node_name(*standby));
            pending.push(format!("the last changes of volume {volume} are not on {host} yet"));
        }
    }
    pending
}

/// Describes replicas that another host is expected to take over shortly.
fn takeovers_under_way(env: &Env, tasks: &Tasks, shutdown: &Shutdown) -> Vec<String> {
    if env.handled >= shutdown.last_writer + TAKEOVER_TIMEOUT {
        return Vec::new();
    }
    let is_written_here = |slot_id: &SlotId| {
        let mut terms = volumes_at(&env.view, *slot_id)
            .into_iter()
            .filter_map(|volume| env.view.writer_terms().get(&volume));
        terms.any(|term| term.writer == env.me)
    };
    let serving = tasks.slots().iter().filter(|(_, own)| own.is_ready());
    let slot_ids = shutdown.stopped.iter().copied().filter(is_written_here);
    let slot_ids = slot_ids.chain(serving.map(|(slot_id, _)| *slot_id));
    let moving =
        slot_ids.filter(|slot_id| !is_group_member(&env.view, *slot_id) && can_move(env, *slot_id));
    moving
        .map(|slot_id| {
            format!("{} has not started on another host yet", task_name(&env.view, slot_id))
        })
        .collect()
}

/// Whether another host has taken the slot, or could take it. Unless the service is `available` during partitions, that
/// needs a majority.
fn can_move(env: &Env, slot_id: SlotId) -> bool {
    let service = env.view.services().get(slot_id.service);
    let Some(spec) = service.and_then(|service| service.active()) else { return false };
    let members = env.view.members();
    let mut claims = env.view.claims().on(slot_id).iter();
    let is_claimed =
        claims.any(|(id, _)| *id != env.me && members.state(*id) == Some(MemberState::Alive));
    matches!(slot_id.slot, Slot::Index(_))
        && is_desired(spec, slot_id.slot)
        && members.has_majority_for(spec)
        && (is_claimed || others_could_run(env, slot_id, spec))
}

/// Members that shut down at the same time need this one: for their leases while their databases stop, and as a standby.
fn dependent_members(env: &Env, shutdown: &Shutdown) -> Vec<String> {
    let terms = env.view.writer_terms().iter();
    let writers: BTreeSet<NodeId> = terms.map(|term| term.writer).collect();
    // The same signal may reach them a moment later.
    let is_early = env.handled < shutdown.since + env.settings.takeover_delay * 2;
    let others = writers.into_iter().filter(|id| *id != env.me && !shutdown.finished.contains(id));
    let describe = |id: NodeId| {
        let known = env.view.members().get(id)?;
        let is_leaving = known.health.as_ref().is_some_and(|health| health.leaving);
        if is_leaving && known.state == MemberState::Draining {
            Some(format!(
                "{} is shutting down too, and has not finished with its volumes",
                known.name()
            ))
        } else {
            let is_unknown = is_early && known.state.holds_claims();
            is_unknown.then(|| format!("{} may be about to shut down too", known.name()))
        }
    };
    others.filter_map(describe).collect()
}
