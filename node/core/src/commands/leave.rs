//! Graceful leave: the node hands over its replicas, then announces its departure.
//!
//! A leaving node publishes its state. The other nodes treat it as draining and replace its replicas start-first, slot
//! by slot. Once it has no tasks, other hosts have its replicated volumes, and another member has all its records, it
//! records that it has left and exits. Otherwise the command fails and the node stays. The driver then erases the node's
//! copy of the records, unless that is the last one.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::message::Message;
use membership::record::{Key, Kind};
use membership::sync::{self, SyncMessage};
use membership::time::{Instant, Millis, Now};
use shoal_model::access::AUTOLOCK;
use shoal_model::io::command::{
    CommandError, CommandErrorKind, Outcome, Reply, conflict, done, invalid,
};
use shoal_model::io::{CommandId, Effect};
use shoal_model::record_keys::IPV6_INGRESS;

use crate::backups::Lineage;
use crate::commands::cluster::require_no_partition;
use crate::commands::drafter::Drafter;
use crate::commands::{CommandState, Executor};
use crate::desired::confirmed_ports::ConfirmedPorts;
use crate::desired::conflict_copies;
use crate::desired::networks::INGRESS;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::tasks::Tasks;
use crate::view::View;
use crate::view::members::Admission;

/// How often a leaving node checks whether it is drained.
const POLL_INTERVAL: Millis = Millis(200);
/// How many members a drained node asks whether they have its records.
const ASKED_MEMBERS: usize = 3;

const RECORDS_NOT_COPIED: &str = "no other member has confirmed that it has all of this node's changes to the cluster, which leaving would erase, so this node remains a member. Try again when `shoal status` shows the others alive, or remove those that are lost with `shoal node rm`";

fn last_node_error(replicas: usize) -> String {
    format!(
        "this is the last live node and it runs {replicas} replicas: no other node can take them over, so nothing was changed; remove the services first, or stop shoal instead"
    )
}

#[derive(Clone, Debug)]
pub(crate) struct PendingLeave {
    command: CommandId,
    deadline: Instant,
    pub(crate) poll_at: Instant,
    force: bool,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Draining,
    /// The node is drained, and asks other members whether they have its records.
    Comparing,
    /// A member that was not leaving at the same time has had all records.
    Confirmed,
    /// The departure record is queued.
    Departing {
        exit_by: Instant,
    },
}

impl CommandState {
    /// Notes a step of anti-entropy during a leave. Returns whether to answer it.
    ///
    /// Two nodes that leave at once must not each rely on the other's copy of the records. A drained node therefore answers
    /// only those with a lower id, and none once it has its own confirmation.
    pub(crate) fn on_sync_step(&mut self, env: &Env, from: NodeId, step: &SyncMessage) -> bool {
        let Some(leave) = &mut self.leave else { return true };
        if leave.stage == Stage::Comparing
            && env.view.members().other_live(env.me).any(|member| member == from)
            && sync::shows_same_records(env.view.registers(), step)
        {
            leave.stage = Stage::Confirmed;
        }
        match (leave.stage, step) {
            (Stage::Comparing, SyncMessage::Root(_)) => from < env.me,
            (Stage::Confirmed | Stage::Departing { .. }, SyncMessage::Root(_)) => false,
            _ => true,
        }
    }
}

/// Whether the cluster's records live on without this node. The last member has the only copy, and a removed one may have
/// changes that no member accepts from it.
pub(crate) fn has_successor(env: &Env) -> bool {
    let mut others = env.view.members().iter().filter(|(id, _)| *id != env.me);
    !env.view.is_removed_member(env.me) && others.any(|(_, member)| member.is_member())
}

/// Whether this node may have changes that the remaining members lack. A restricted host makes none.
fn must_hand_over_records(env: &Env) -> bool {
    has_successor(env) && env.view.own_pool().is_none()
}

impl Executor<'_> {
    pub(crate) fn begin_leave(&mut self, id: CommandId, force: bool, now: Now) {
        if self.peers.is_leaving() {
            let error = conflict("this node is already leaving");
            self.env.out.push(Effect::Reply { id, result: Err(error) });
            return;
        }
        let replicas = self.tasks.occupied(&self.env.view).count();
        let is_alone = self.env.view.members().other_live(self.env.me).next().is_none();
        if replicas > 0 && is_alone {
            let error = invalid(last_node_error(replicas));
            self.env.out.push(Effect::Reply { id, result: Err(error) });
            return;
        }
        if is_alone && !force && must_hand_over_records(self.env) {
            self.env.out.push(Effect::Reply { id, result: Err(conflict(RECORDS_NOT_COPIED)) });
            return;
        }
        if let Err(error) = require_no_partition(&self.env.view, self.env.me, self.env.handled) {
            self.env.out.push(Effect::Reply { id, result: Err(error) });
            return;
        }
        self.peers.set_leaving(true);
        self.commands.leave = Some(PendingLeave {
            command: id,
            deadline: now.at + self.env.settings.leave_timeout,
            poll_at: now.at,
            force,
            stage: Stage::Draining,
        });
        self.peers.publish_health(self.env, self.tasks, now);
        self.tasks.mark_all_dirty(self.env);
    }

    pub(crate) fn advance_leave(&mut self, now: Now) {
        let Some(leave) = &mut self.commands.leave else { return };
        if now.at < leave.poll_at {
            return;
        }
        leave.poll_at = now.at + POLL_INTERVAL;
        let PendingLeave { command, deadline, force, stage, .. } = *leave;
        if let Stage::Departing { exit_by } = stage {
            // The node exits once its writes are done, or at the deadline.
            if now.at >= exit_by || !self.store.busy() {
                finish_leave(self.env, self.peers, command);
            }
            return;
        }
        let is_drained = self.tasks.slots().is_empty()
            && self.tasks.stopping().is_empty()
            && self.needed_volume().is_none();
        let is_late = now.at >= deadline;
        let asked =
            Vec::from_iter(self.env.view.members().other_live(self.env.me).take(ASKED_MEMBERS));
        let may_depart = stage == Stage::Confirmed
            || !must_hand_over_records(self.env)
            || force && (is_late || asked.is_empty());
        if is_drained && may_depart {
            self.record_departure(now);
        } else if is_late {
            self.abort_leave(command, now);
        } else if is_drained {
            self.set_leave_stage(Stage::Comparing);
            for member in asked {
                self.env.send(member, Message::Sync(sync::start_check()));
            }
        } else {
            self.set_leave_stage(Stage::Draining);
        }
    }

    fn set_leave_stage(&mut self, stage: Stage) {
        if let Some(leave) = &mut self.commands.leave {
            leave.stage = stage;
        }
    }

    /// A replicated volume that keeps this node from leaving. The last live node has no host to give its volumes to, so
    /// they stay on its disk.
    fn needed_volume(&self) -> Option<String> {
        self.env.view.members().other_live(self.env.me).next()?;
        self.volumes.volume_needed_here(self.env, self.tasks)
    }

    fn record_departure(&mut self, now: Now) {
        // A restricted host, which only runs the tasks of a pool, writes no departure record. It is shown as down until
        // an operator removes it.
        if self.env.view.own_pool().is_none()
            && let Some(record) =
                self.store.write_admission(self.env, self.peers, self.env.me, Admission::Left, now)
        {
            self.store.push_own(vec![record]);
        }
        self.set_leave_stage(Stage::Departing { exit_by: now.at + POLL_INTERVAL * 10 });
    }

    /// Whether this node is only a standby of a volume that a group's member wrote elsewhere, so that its copy may lack
    /// writes.
    fn has_only_copy_of_removed_member(&self, volume: &str) -> bool {
        let term = self.env.view.writer_terms().get(volume);
        term.is_some_and(|term| term.has_member_writes && term.writer != self.env.me)
    }

    fn abort_leave(&mut self, command: CommandId, now: Now) {
        // A host shutdown uses the same flag, and may still be in progress.
        self.peers.set_leaving(self.commands.shutdown.is_some());
        self.commands.leave = None;
        let remaining = self.tasks.slots().len();
        // Replicas that are still here are the more direct reason.
        let needed_volume = if remaining == 0 { self.needed_volume() } else { None };
        let mut text = match needed_volume {
            Some(volume) => match self.env.view.services().member_group_with(&volume) {
                Some(group) => format!(
                    "volume {volume} belongs to the group {}, and moves only with a running member, so this node stays in the cluster. If its member was scaled away, scale the group up first, or give the data up with `shoal volume rm {volume}`",
                    group.name()
                ),
                None if self.has_only_copy_of_removed_member(&volume) => format!(
                    "this node has the last copy of volume {volume}, which may lack the last writes of a group's member, so it stays in the cluster. Keep the copy with `shoal volume force-promote {volume}`, or give it up with `shoal volume rm {volume}`"
                ),
                None => format!(
                    "no other host has the latest data of volume {volume} yet, so this node remains a member. Try again when `shoal volume ls` shows a standby copy in sync"
                ),
            },
            None if remaining == 0 && self.tasks.stopping().is_empty() => {
                RECORDS_NOT_COPIED.to_owned()
            }
            None => format!(
                "{remaining} replicas could not be handed over within {}: this node remains a member and keeps running them; `shoal service ps` shows why no other node takes them",
                self.env.settings.leave_timeout
            ),
        };
        for wait in self.env.view.unready_members_beside(self.env.me, now.wall) {
            text += &format!(". {wait}");
        }
        let error = CommandError::new(CommandErrorKind::NotStored, text);
        self.env.out.push(Effect::Reply { id: command, result: Err(error) });
        self.peers.publish_health(self.env, self.tasks, now);
        self.tasks.mark_all_dirty(self.env);
    }
}

impl Drafter<'_> {
    /// Implements `docker swarm leave` for a node that has always been the only member. Deletes all user-created
    /// objects, which stops their tasks and returns the node to its unused state.
    ///
    /// # Errors
    /// Fails if the cluster has other members.
    pub(crate) fn reset_cluster(&mut self, now: Now) -> Outcome {
        if self.env.view.members().iter().any(|(id, _)| id != self.env.me) {
            return Err(conflict("this node is not the only member: nothing was changed"));
        }
        let mut records = self.revoke_all_users()?;
        let settings = Key { kind: Kind::NodeSettings, id: self.env.me.0 };
        let node_settings =
            self.env.view.registers().get(&settings).filter(|one| !one.is_tombstone());
        for key in user_record_keys(&self.env.view)
            .chain(node_settings.map(|_| settings))
            .collect::<Vec<_>>()
        {
            records.extend(self.draft(key.kind, key.id, None, now)?);
        }
        Ok((records, done()))
    }
}

/// Checks that this node can abandon its cluster and join another without losing anything: the cluster must have no
/// other members and no user-created objects.
pub(crate) fn check_can_switch_cluster(
    env: &Env,
    tasks: &Tasks,
    peers: &Peers,
    store: &Records,
) -> Result<(), CommandError> {
    let refuse = |kind, text: &str| Err(CommandError::new(kind, text));
    if env.view.members().iter().any(|(id, known)| id != env.me && known.belongs()) {
        let text = "this node is in a cluster with other nodes: leave it first, with docker swarm leave --force. That erases this node's copy of the cluster state, so run `shoal backup FILE` before if the others are lost";
        return refuse(CommandErrorKind::Conflict, text);
    }
    // The cluster spec (id 0), the unlock key and the lineage are settings of the cluster, and do not prevent a switch.
    let is_object = |key: &Key| {
        key.kind != Kind::Cluster || ![0, AUTOLOCK.id, Lineage::KEY.id].contains(&key.id)
    };
    // Conflict copies stay on the host, which records them again in its new cluster.
    let copies = BTreeSet::from_iter(conflict_copies::list_keys(env.view.registers()));
    let mut user_keys =
        user_record_keys(&env.view).filter(|key| is_object(key) && !copies.contains(key));
    if user_keys.next().is_some() || has_users(&env.view) {
        let text = "this node has services, networks, secrets, configs, users, namespaces, floating addresses, backup targets or notification targets, which would be lost: save them with `shoal backup FILE`, and remove them first";
        return refuse(CommandErrorKind::Conflict, text);
    }
    if peers.is_leaving() || store.busy() {
        return refuse(
            CommandErrorKind::Busy,
            "this node is writing a change or leaving: try again",
        );
    }
    if !tasks.slots().is_empty() || !tasks.stopping().is_empty() {
        return refuse(
            CommandErrorKind::Busy,
            "tasks on this node are still stopping: try again in a moment",
        );
    }
    Ok(())
}

/// Returns the keys of user-created records, excluding those that nodes write themselves.
fn user_record_keys(view: &View) -> impl Iterator<Item = Key> {
    let live = view.registers().iter().filter(|record| !record.is_tombstone());
    live.map(|record| record.key).filter(|key| match key.kind {
        Kind::Admission
        | Kind::NodeSettings
        | Kind::Conflict
        | Kind::Completions
        | Kind::Certificate
        | Kind::Hosts
        | Kind::Entry => false,
        // The built-in ingress network is stored with the first service that publishes a port.
        Kind::Network => key.id != INGRESS.0,
        // Every new cluster has the first, and a failed restore can leave the others behind.
        Kind::Cluster => {
            *key != IPV6_INGRESS
                && !view.registers().get(key).is_some_and(ConfirmedPorts::is_record)
        }
        Kind::Service
        | Kind::Scale
        | Kind::Rollout
        | Kind::Secret
        | Kind::Config
        | Kind::Volume => true,
    })
}

/// Whether this node is unused: it has always been the only member and has no user-created records. Docker clients
/// see such a node as not being part of a swarm.
pub(crate) fn is_untouched(env: &Env) -> bool {
    env.view.members().iter().all(|(id, _)| id == env.me)
        && user_record_keys(&env.view).next().is_none()
        && !has_users(&env.view)
}

fn has_users(view: &View) -> bool {
    view.access().users.iter().next().is_some()
}

fn finish_leave(env: &mut Env, peers: &Peers, command: CommandId) {
    for peer in peers.connected().clone() {
        env.send(peer, Message::Leaving);
    }
    let reply = Reply::Done { warnings: Vec::new() };
    env.out.push(Effect::Reply { id: command, result: Ok(reply) });
    env.out.push(Effect::Exit);
}
