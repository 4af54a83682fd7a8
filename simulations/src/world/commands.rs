//! Matches an operator's command with its subject and its reply.

use shoal_model::io::command::{Command, CommandError, DocumentChange, Reply};

use crate::models::links::HostIx;
use crate::world::observation::{Observation, RecordName};

/// Identifies a command within a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommandNo(pub u64);

/// A reply to an operator's command.
#[derive(Clone, Debug)]
pub struct CommandReply {
    pub host: HostIx,
    pub command: CommandNo,
    pub result: Result<Reply, CommandError>,
}

/// A command that awaits its reply.
#[derive(Clone, Debug)]
pub(super) struct PendingCommand {
    pub host: HostIx,
    /// The ID of the object that it changes, or 0 for a create.
    pub subject: u128,
    /// The subject's records on the host's disk when the command arrived.
    pub before: Vec<RecordName>,
    /// The records that the host has since asked a peer to confirm.
    pub offered: Vec<RecordName>,
}

/// The id of the service or node that a command is about.
pub(super) fn subject_of(command: &Command) -> u128 {
    match command {
        Command::UpdateService { id, .. }
        | Command::RollbackService { id, .. }
        | Command::RevertService { id, .. }
        | Command::PromoteService { id, .. }
        | Command::ResumeService { id }
        | Command::RemoveService { id } => id.0,
        Command::UpdateNode { id, .. }
        | Command::RemoveNode { id, .. }
        | Command::RevokeNode { id, .. }
        | Command::AdmitRestricted { id, .. }
        | Command::ApproveNode { id } => id.0,
        Command::DismissConflict { id } => *id,
        Command::UpdateAsset { id, .. }
        | Command::RemoveAsset { id, .. }
        | Command::ReplaceConfig { id, .. } => id.0,
        Command::Document { change, is_dry_run: false } => match &**change {
            DocumentChange::PutService { current: Some((id, _)), .. } => id.0,
            _ => 0,
        },
        Command::CreateService { .. }
        | Command::CreateAsset { .. }
        | Command::Document { .. }
        | Command::RestartSlot { .. }
        | Command::ReplaceMember { .. }
        | Command::SkipMember { .. }
        | Command::Leave { .. }
        | Command::PrepareShutdown
        | Command::PrepareRestart
        | Command::ResetCluster
        | Command::CreateNetwork { .. }
        | Command::AttachStandalone { .. }
        | Command::Access(_)
        | Command::Certificate(_)
        | Command::ProvisionerResult(_)
        | Command::Address(_)
        | Command::Notification(_)
        | Command::Operation(_)
        | Command::Release(_)
        | Command::ConfirmPorts { .. }
        | Command::ShowMaintenancePage { .. }
        | Command::EndMaintenancePage { .. }
        | Command::DismissHint
        | Command::SetIpv6Ingress { .. }
        | Command::BackupTarget(_)
        | Command::BackupResult { .. }
        | Command::ConflictCopy(_)
        | Command::ChangeToken { .. }
        | Command::CreateVolume { .. }
        | Command::RemoveVolume { .. }
        | Command::Volume(_)
        | Command::TakeVolume { .. }
        | Command::PromoteVolume { .. }
        | Command::UpdateCluster { .. } => 0,
        Command::RemoveNetwork { id } => id.0,
    }
}

pub(super) fn service_spec_of(command: &Command) -> Option<&serde_json::Value> {
    match command {
        Command::CreateService { spec, .. } | Command::UpdateService { spec, .. } => Some(spec),
        Command::Document { change, .. } => match &**change {
            DocumentChange::PutService { spec, .. } => Some(spec),
            _ => None,
        },
        _ => None,
    }
}

pub(super) fn member_command(command: &Command) -> Option<Observation> {
    let (Command::ReplaceMember { slot, .. } | Command::SkipMember { slot }) = command else {
        return None;
    };
    let is_replacement = matches!(command, Command::ReplaceMember { .. });
    Some(Observation::MemberCommand { slot_id: *slot, is_replacement })
}
