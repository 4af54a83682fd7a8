//! Operator commands. Each is validated against this node's view, turned into records, and acknowledged once they are
//! durable.

pub(crate) mod admission;
mod allow_from;
mod assets;
pub(crate) mod autoscaled;
pub(crate) mod backups;
pub(crate) mod bundle_label;
mod bundles;
pub(crate) mod cluster;
mod conflict_copies;
mod controllers;
mod documents;
pub(crate) mod drafter;
mod floating;
pub(crate) mod gates;
pub(crate) mod growth;
pub(crate) mod holds;
pub(crate) mod join_policy;
pub(crate) mod leave;
mod lifecycle;
pub(crate) mod limits;
mod maintenance;
mod maintenance_pages;
mod member_groups;
pub(crate) mod namespaces;
mod networks;
mod notifications;
pub(crate) mod operations;
mod pools;
pub(crate) mod predeploy;
mod project_ports;
mod ranges;
mod reinstalled;
pub(crate) mod releases;
mod rerun;
pub(crate) mod restore;
pub(crate) mod restore_progress;
mod routes;
pub(crate) mod saved_stack;
mod services;
mod sharing;
mod shutdown;
mod start_conditions;
mod takeover;
mod users;
mod volumes;

use std::collections::{BTreeSet, VecDeque};

use membership::feature::Feature;
use membership::record::{Key, Kind};
use membership::time::{Instant, Now};
use shoal_model::access::AccessChange;
use shoal_model::access::namespace::Namespace;
use shoal_model::io::command::{
    Command, CommandError, CommandErrorKind, DocumentChange, Outcome, conflict, done, invalid,
    not_found, refused,
};
use shoal_model::io::floating::AddressChange;
use shoal_model::io::{CommandId, Effect, JoinPolicy};
use shoal_model::reason::Stop;
use shoal_model::record_keys;
use shoal_model::slot::SlotId;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::json::name_of;

use crate::backups::BackupScheduler;
use crate::certificates::CertificateState;
use crate::commands::drafter::Drafter;
use crate::commands::networks::attach_here;
use crate::commands::services::{Direction, require_own_spec, service_at};
use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::hosts::ProvisionerState;
use crate::network::networking::Networking;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::records::pools::require_member;
use crate::records::queue::{Batch, Origin};
use crate::tasks::Tasks;
use crate::tasks::edit::SlotEdit;
use crate::view::View;
use crate::volumes::{VolumeReconciler, Volumes};

/// Capacity of the command queue. When it is full, further commands are rejected as busy.
const MAX_WAITING_COMMANDS: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct CommandState {
    waiting: VecDeque<(CommandId, Command)>,
    /// Set while this node hands over its replicas to leave the cluster.
    leave: Option<leave::PendingLeave>,
    /// Set once the host has begun to shut down.
    shutdown: Option<shutdown::Shutdown>,
    /// The join policy last sent to the driver.
    join_policy: Option<JoinPolicy>,
}

impl CommandState {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        let leave = self.leave.as_ref().map(|leave| leave.poll_at);
        leave.into_iter().chain(self.shutdown.as_ref().map(|shutdown| shutdown.notify_at)).min()
    }

    /// Queues a command. Commands run one at a time, so that each is validated against the result of the previous one.
    pub(crate) fn on_command(&mut self, env: &mut Env, id: CommandId, command: Command) {
        if self.waiting.len() >= MAX_WAITING_COMMANDS {
            let text = format!(
                "{MAX_WAITING_COMMANDS} commands are already queued: nothing was changed; try again in a moment"
            );
            env.out.push(Effect::Reply { id, result: Err(refused(CommandErrorKind::Busy, text)) });
            return;
        }
        self.waiting.push_back((id, command));
    }
}

/// Runs queued commands. It hands each to a [`Drafter`] or to the component that it concerns.
pub(crate) struct Executor<'a> {
    pub env: &'a mut Env,
    pub tasks: &'a mut Tasks,
    pub peers: &'a mut Peers,
    pub store: &'a mut Records,
    pub issuing: &'a mut CertificateState,
    pub networking: &'a mut Networking,
    pub volumes: &'a mut Volumes,
    pub provisioning: &'a mut ProvisionerState,
    pub backups: &'a mut BackupScheduler,
    pub commands: &'a mut CommandState,
}

impl Executor<'_> {
    fn volume_reconciler(&mut self) -> VolumeReconciler<'_> {
        VolumeReconciler {
            env: self.env,
            tasks: self.tasks,
            peers: self.peers,
            store: self.store,
            volumes: self.volumes,
        }
    }

    fn drafter(&mut self) -> Drafter<'_> {
        Drafter { env: self.env, peers: self.peers, store: self.store }
    }

    /// Executes the next queued command. Returns `false` if the queue is empty.
    pub(crate) fn execute_next(&mut self, now: Now) -> bool {
        let Some((id, command)) = self.commands.waiting.pop_front() else { return false };
        self.execute(id, command, now);
        true
    }

    fn execute(&mut self, id: CommandId, command: Command, now: Now) {
        // These commands concern only this node. A restricted host, which only runs the tasks of a pool, refuses all
        // others.
        let is_local = matches!(
            command,
            Command::Leave { .. }
                | Command::PrepareShutdown
                | Command::PrepareRestart
                | Command::AttachStandalone { .. }
                | Command::RestartSlot { .. }
        );
        if let (false, Err(error)) = (is_local, require_member(&self.env.view)) {
            return self.env.out.push(Effect::Reply { id, result: Err(error) });
        }
        match command {
            // These two reply later, when their work has progressed.
            Command::Leave { force } => return self.begin_leave(id, force, now),
            Command::PrepareShutdown => return self.prepare_shutdown(id, now),
            _ => {}
        }
        let affected = affected_keys(&command);
        match self.draft_within_limits(command, now) {
            Err(error) => self.env.out.push(Effect::Reply { id, result: Err(error) }),
            Ok((mut records, reply)) => {
                // Records that the command leaves unchanged may not be on a second disk yet. Replicate them too before
                // acknowledging.
                let changed: BTreeSet<Key> = records.iter().map(|record| record.key).collect();
                let unchanged = affected.into_iter().filter(|key| !changed.contains(key));
                records.extend(
                    unchanged.filter_map(|key| self.env.view.registers().get(&key)).cloned(),
                );
                if records.is_empty() {
                    self.env.out.push(Effect::Reply { id, result: Ok(reply) });
                    return;
                }
                self.store.push(Batch { records, origin: Origin::Command { id, reply } });
            }
        }
    }

    fn restart_slot(&mut self, slot: SlotId, now: Now) -> Outcome {
        let spec = self.env.view.services().active_spec(slot.service);
        let Some(spec) = spec.filter(|_| self.tasks.slots().contains_key(&slot)) else {
            return Err(not_found("this node does not run that replica"));
        };
        self.tasks.stop(slot, now, &Stop::Restarted, spec.stop_grace);
        self.tasks.edit(slot, SlotEdit::ForgetFailures(now.at));
        self.tasks.edit(slot, SlotEdit::Deleted);
        self.env.agenda.mark_dirty([slot.service]);
        Ok((Vec::new(), done()))
    }

    /// Drafts the records of a command, and checks them against the limits of its namespace. A dry run returns no
    /// records.
    fn draft_within_limits(&mut self, command: Command, now: Now) -> Outcome {
        let is_dry_run = matches!(command, Command::Document { is_dry_run: true, .. });
        let namespace = limits::charged_namespace(&self.env.view, &command);
        let (records, reply) = self.draft_command(command, now)?;
        if let Some(namespace) = namespace {
            limits::check_records(&self.env.view, &namespace, &records)?;
        }
        Ok((if is_dry_run { Vec::new() } else { records }, reply))
    }

    /// Validates a command, and returns the records to store with the reply to send once they are durable.
    fn draft_command(&mut self, command: Command, now: Now) -> Outcome {
        match command {
            Command::CreateService { spec, auth } => {
                self.drafter().create_service(spec, auth, None, now)
            }
            Command::UpdateService { id, version, spec, auth } => {
                let service = service_at(&self.env.view, id, version)?;
                self.drafter().update_service(&service, spec, auth, None, Direction::Forward, now)
            }
            Command::RevertService { id, version, spec, auth } => {
                let service = service_at(&self.env.view, id, version)?;
                self.drafter().update_service(&service, spec, auth, None, Direction::Back, now)
            }
            Command::RollbackService { id, version } => {
                let service = service_at(&self.env.view, id, version)?;
                require_own_spec(&service)?;
                self.drafter().rollback_service(&service, "manually requested rollback", now)
            }
            Command::ResumeService { id } => self.drafter().resume_service(id, now),
            Command::PromoteService { id, version, force } => {
                let service = service_at(&self.env.view, id, version)?;
                self.drafter().promote(&service, force, now)
            }
            Command::RemoveService { id } => self.drafter().remove_service(id, now),
            Command::UpdateNode { id, version, spec } => {
                self.drafter().update_node(id, version, &spec, now)
            }
            Command::RemoveNode { id, force, allow_partition } => {
                self.drafter().remove_node(id, force, allow_partition, now)
            }
            Command::DismissConflict { id } => self.drafter().dismiss_conflict(id, now),
            Command::UpdateCluster { version, spec } => {
                self.drafter().update_cluster(version, &spec, now)
            }
            Command::CreateAsset { kind, spec, content } => {
                self.drafter().create_asset(kind, &spec, &content, now)
            }
            Command::UpdateAsset { kind, id, version, spec } => {
                self.drafter().update_asset(kind, id, version, &spec, now)
            }
            Command::RemoveAsset { kind, id } => self.drafter().remove_asset(kind, id, now),
            Command::ReplaceConfig { id, version, content, signal } => {
                self.drafter().replace_config(id, version, &content, signal, now)
            }
            Command::CreateNetwork { spec } => self.drafter().create_network(spec, now),
            Command::RemoveNetwork { id } => self.drafter().remove_network(id, now),
            Command::AttachStandalone { id } => {
                attach_here(&self.env.view, self.networking, id, now)
            }
            Command::Certificate(event) => {
                self.issuing.on_acme_event(self.env, self.peers, self.store, event, now)
            }
            Command::CreateVolume { spec } => self.drafter().create_volume(spec, now),
            Command::RemoveVolume { name, idle_users, is_move } => {
                self.drafter().remove_volume(&name, &idle_users, is_move, now)
            }
            Command::Volume(event) => self.volume_reconciler().on_volume_report(event, now),
            Command::TakeVolume { name } => self.volume_reconciler().take_volume(&name, None, now),
            // The volume gets the data of the copy `from`. If it belongs to a group's member, the group may have to
            // stay stopped (a hold).
            Command::PromoteVolume { name, from } => {
                let hold = self.drafter().hold_for_member_restore(&name, &from, now)?;
                let (_, reply) = self.volume_reconciler().take_volume(&name, Some(from), now)?;
                Ok((hold, reply))
            }
            Command::ConflictCopy(change) => self.drafter().change_conflict_copy(change, now),
            Command::ChangeToken { secret } => self.drafter().change_token(&secret, None, now),
            Command::RevokeNode { id, force, allow_partition, secret } => {
                self.drafter().revoke_node(id, force, allow_partition, &secret, now)
            }
            Command::ApproveNode { id } => self.drafter().approve_node(id),
            Command::AdmitRestricted { id, name, addr, pool } => {
                self.drafter().admit_restricted(id, name, addr, pool, now)
            }
            Command::ProvisionerResult(called) => {
                self.provisioning.on_hook_result(self.env, self.peers, self.store, called, now)
            }
            Command::Address(change) => self.drafter().change_address(change, now),
            Command::Notification(change) => self.drafter().change_notifications(change, now),
            Command::Operation(change) => self.drafter().change_operation(change, now),
            Command::Release(change) => self.drafter().change_release(change, now),
            Command::ShowMaintenancePage { stack, message } => {
                self.drafter().show_maintenance_page(stack, message, now)
            }
            Command::EndMaintenancePage { stack } => {
                self.drafter().end_maintenance_page(&stack, now)
            }
            Command::ConfirmPorts { stack, ports, hosts } => {
                self.drafter().confirm_ports(&stack, &ports, &hosts, now)
            }
            Command::DismissHint => self.drafter().dismiss_hint(now),
            Command::SetIpv6Ingress { is_enabled } => {
                self.drafter().set_ipv6_ingress(is_enabled, now)
            }
            Command::BackupTarget(change) => self.drafter().change_backup_target(change, now),
            Command::BackupResult { id, result } => {
                self.backups.on_result(id, result, now.at);
                Ok((Vec::new(), done()))
            }
            Command::Access(change) => self.drafter().change_access(change, now),
            Command::Document { change, .. } => self.drafter().change_document(*change, now),
            Command::RestartSlot { slot } => self.restart_slot(slot, now),
            Command::ReplaceMember { slot, force } => {
                self.drafter().replace_member(slot, force, now)
            }
            Command::SkipMember { slot } => self.drafter().skip_member(slot, now),
            Command::ResetCluster => self.drafter().reset_cluster(now),
            Command::PrepareRestart => {
                self.volumes.prepare_restart(self.env, self.peers, now.at);
                Ok((Vec::new(), done()))
            }
            Command::Leave { .. } | Command::PrepareShutdown => {
                Err(invalid("the command cannot be executed as a record change"))
            }
        }
    }
}

/// Rejects a feature that members of the previous release would store but could not act on.
fn require_feature(view: &View, feature: Feature, description: &str) -> Result<(), CommandError> {
    let old = view.members().lacking(feature);
    if old.is_empty() {
        return Ok(());
    }
    let text = format!(
        "{description} is not supported by members that run an older shoal: upgrade {}. Nothing was changed",
        old.join(", ")
    );
    Err(conflict(text))
}

/// Returns the registers that a command may write, as far as they are known before it runs. The reply waits until their
/// records are on a second disk, even if the command leaves them unchanged.
fn affected_keys(command: &Command) -> Vec<Key> {
    let (id, kinds): (u128, &[Kind]) = match command {
        Command::UpdateService { id, .. }
        | Command::RollbackService { id, .. }
        | Command::RevertService { id, .. }
        | Command::PromoteService { id, .. }
        | Command::ResumeService { id }
        | Command::RemoveService { id } => (id.0, &[Kind::Service, Kind::Scale, Kind::Rollout]),
        Command::UpdateNode { id, .. } => (id.0, &[Kind::NodeSettings]),
        Command::RemoveNode { id, .. } => (id.0, &[Kind::Admission]),
        Command::DismissConflict { id } => (*id, &[Kind::Conflict]),
        Command::UpdateAsset { kind, id, .. } | Command::RemoveAsset { kind, id } => match kind {
            AssetKind::Secret => (id.0, &[Kind::Secret]),
            AssetKind::Config => (id.0, &[Kind::Config]),
        },
        Command::ReplaceConfig { id, .. } => (id.0, &[Kind::Config]),
        Command::RemoveNetwork { id } => (id.0, &[Kind::Network]),
        Command::CreateVolume { spec } => {
            return vec![crate::desired::volumes::key(name_of(spec).unwrap_or_default())];
        }
        Command::RemoveVolume { name, .. } => {
            return vec![crate::desired::volumes::key(name), WriterTerm::key(name)];
        }
        Command::TakeVolume { name } | Command::PromoteVolume { name, .. } => {
            return vec![WriterTerm::key(name)];
        }
        Command::Address(AddressChange::Put { address, .. }) => return vec![address.key()],
        Command::Operation(change) => {
            return vec![record_keys::operation(change.name())];
        }
        Command::Release(change) => return vec![record_keys::release(&change.stack, change.id)],
        Command::ShowMaintenancePage { stack, .. } | Command::EndMaintenancePage { stack } => {
            return vec![record_keys::maintenance_page(stack)];
        }
        Command::ConfirmPorts { stack, .. } => return vec![record_keys::confirmed_ports(stack)],
        Command::UpdateCluster { .. } => (0, &[Kind::Cluster]),
        Command::SetIpv6Ingress { .. } => return vec![record_keys::IPV6_INGRESS],
        Command::Volume(event) => return crate::volumes::report_keys(event),
        Command::Access(
            AccessChange::UpdateNamespace { name, .. } | AccessChange::SetShare { name, .. },
        ) => {
            return vec![Namespace::key(name)];
        }
        Command::Document { change, is_dry_run: false } => match &**change {
            DocumentChange::Put { name, .. } | DocumentChange::Remove { name, .. } => {
                return vec![crate::desired::documents::key(name)];
            }
            DocumentChange::PutService { current: Some((id, _)), .. } => {
                (id.0, &[Kind::Service, Kind::Scale, Kind::Rollout])
            }
            DocumentChange::PutService { current: None, .. } => (0, &[]),
        },
        // No key is listed for the remaining commands, so their replies wait only for the records that they write.
        Command::CreateService { .. }
        | Command::Document { .. }
        | Command::RestartSlot { .. }
        | Command::ReplaceMember { .. }
        | Command::SkipMember { .. }
        | Command::Access(_)
        | Command::CreateNetwork { .. }
        | Command::AttachStandalone { .. }
        | Command::Certificate(_)
        | Command::ProvisionerResult(_)
        | Command::Address(_)
        | Command::Notification(_)
        | Command::DismissHint
        | Command::BackupTarget(_)
        | Command::BackupResult { .. }
        | Command::ConflictCopy(_)
        | Command::ChangeToken { .. }
        | Command::RevokeNode { .. }
        | Command::ApproveNode { .. }
        | Command::AdmitRestricted { .. }
        | Command::CreateAsset { .. }
        | Command::Leave { .. }
        | Command::PrepareShutdown
        | Command::PrepareRestart
        | Command::ResetCluster => (0, &[]),
    };
    kinds.iter().map(|kind| Key { kind: *kind, id }).collect()
}
