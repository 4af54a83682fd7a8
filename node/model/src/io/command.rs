//! Commands that operators send to a node through the API, and their replies.
//!
//! Any node accepts any command. A change is acknowledged once it is on the disks of two nodes, or of one if only one
//! is alive.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use membership::id::{AssetId, NetworkId, NodeId, ServiceId};
use membership::time::Wall;
use serde_json::Value;

use crate::access::AccessChange;
use crate::io::backups::{StoredBackup, TargetChange};
use crate::io::certificates::AcmeEvent;
use crate::io::floating::AddressChange;
use crate::io::hosts::ProvisionResult;
use crate::io::notifications::NotificationChange;
use crate::io::operations::OperationChange;
use crate::io::releases::ReleaseChange;
use crate::io::volumes::VolumeReport as VolumeEvent;
use crate::slot::SlotId;
use crate::spec::SpecError;
use crate::spec::document::{Definition, StoredContent};
use crate::spec::files::{AssetKind, RedactedBytes};
use crate::spec::json::{JsonText, name_of};
use crate::spec::public_ports::PublicPort;
use crate::spec::registry_auth::{AuthChange, RegistryAuth};

#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// `spec` is Docker's ServiceSpec as the client sent it.
    CreateService {
        spec: Value,
        auth: Option<RegistryAuth>,
    },
    /// `version` is the version that the client read. The update is rejected if the service has changed since.
    UpdateService {
        id: ServiceId,
        version: u64,
        spec: Value,
        auth: AuthChange,
    },
    /// Restore the previous spec.
    RollbackService {
        id: ServiceId,
        version: u64,
    },
    /// Like `UpdateService`, but as a rollback: neither a predeploy job nor a canary runs first.
    RevertService {
        id: ServiceId,
        version: u64,
        spec: Value,
        auth: AuthChange,
    },
    /// Let the canary's version replace all replicas. With `force`, the canary need not be ready.
    PromoteService {
        id: ServiceId,
        version: u64,
        force: bool,
    },
    /// End the hold that a restore has put on the service.
    ResumeService {
        id: ServiceId,
    },
    RemoveService {
        id: ServiceId,
    },
    /// Docker's NodeSpec: Labels, Role, Availability, Name.
    UpdateNode {
        id: NodeId,
        version: u64,
        spec: Value,
    },
    /// Remove a member permanently. Without `force` it must be down or have left.
    RemoveNode {
        id: NodeId,
        force: bool,
        /// Remove it even if members behind NAT need it to reach the others.
        allow_partition: bool,
    },
    /// Like `RemoveNode` and `ChangeToken` in one step, so that nothing on the node's disk readmits it.
    RevokeNode {
        id: NodeId,
        force: bool,
        allow_partition: bool,
        secret: RedactedBytes,
    },
    /// Admit a host that has redeemed a pool's ticket.
    AdmitRestricted {
        id: NodeId,
        name: String,
        addr: SocketAddr,
        pool: String,
    },
    /// Admit a node that joined with a token that had already been replaced.
    ApproveNode {
        id: NodeId,
    },
    /// Hand over all replicas and leave the cluster.
    Leave {
        /// Leave even if no other member has all of this node's records.
        force: bool,
    },
    /// This host is about to go down: hand its replicated volumes over, and take no tasks until the next start.
    PrepareShutdown,
    /// This process is about to be replaced: extend the leases of fenced containers to cover the restart.
    PrepareRestart,
    /// Delete all user-created objects on a node that has always been the only member.
    ResetCluster,
    /// Drop a conflict from the list.
    DismissConflict {
        id: u128,
    },
    /// `spec` is Docker's SecretSpec or ConfigSpec without `Data`. A secret's content is encrypted.
    CreateAsset {
        kind: AssetKind,
        spec: Value,
        content: RedactedBytes,
    },
    /// Only labels may change.
    UpdateAsset {
        kind: AssetKind,
        id: AssetId,
        version: u64,
        spec: Value,
    },
    RemoveAsset {
        kind: AssetKind,
        id: AssetId,
    },
    /// Replace a config's content in place. Running tasks get the new file and then the signal.
    ReplaceConfig {
        id: AssetId,
        version: u64,
        content: RedactedBytes,
        signal: Option<String>,
    },
    /// `spec` is the body of Docker's network create.
    CreateNetwork {
        spec: Value,
    },
    RemoveNetwork {
        id: NetworkId,
    },
    /// Ensure that a network exists on this node, because a standalone container is about to be attached to it.
    AttachStandalone {
        id: NetworkId,
    },
    /// From the driver: the result of an ACME action.
    Certificate(AcmeEvent),
    /// From the driver: the result of a call to the provisioning hook.
    ProvisionerResult(ProvisionResult),
    /// Define a shared volume. `spec` is the body of Docker's volume create.
    CreateVolume {
        spec: Value,
    },
    /// Refused while a service mounts the volume, except for those of `idle_users` that have no replicas.
    RemoveVolume {
        name: String,
        idle_users: Vec<ServiceId>,
        /// The writer's data is kept elsewhere, and nobody has asked to delete what only other hosts have.
        is_move: bool,
    },
    /// From the driver: a report about a replicated volume.
    Volume(VolumeEvent),
    /// Promote this node's copy of a volume, although a newer one may exist elsewhere.
    TakeVolume {
        name: String,
    },
    /// Make the local volume `from`, a conflict copy or an unpacked archive, the content of the replicated volume `name`.
    PromoteVolume {
        name: String,
        from: String,
    },
    ConflictCopy(ConflictCopyChange),
    /// Rotate the join token. `secret` is the new token, encrypted.
    ChangeToken {
        secret: RedactedBytes,
    },
    /// `spec` is Docker's cluster Spec. Fields that shoal does not use are only stored and echoed.
    UpdateCluster {
        version: u64,
        spec: Value,
    },
    Access(AccessChange),
    Address(AddressChange),
    Notification(NotificationChange),
    Operation(OperationChange),
    Release(ReleaseChange),
    /// Answer the HTTP requests for a stack with a maintenance page, or change the message of that page.
    ShowMaintenancePage {
        stack: String,
        message: String,
    },
    EndMaintenancePage {
        stack: String,
    },
    /// Open these ports of a Compose project to other machines on these hosts. On the others, they stay as they are.
    ConfirmPorts {
        stack: String,
        ports: BTreeSet<PublicPort>,
        hosts: BTreeSet<NodeId>,
    },
    /// Hide the hint about missing standby copies, backups and notification targets on all nodes.
    DismissHint,
    /// Open the HTTP ingress and the published TCP ports to IPv6 clients, or close them.
    SetIpv6Ingress {
        is_enabled: bool,
    },
    BackupTarget(TargetChange),
    /// From the driver: the result of the backup job with this id.
    BackupResult {
        id: u64,
        result: Result<StoredBackup, String>,
    },
    /// With `is_dry_run`, the change is only validated.
    Document {
        change: Box<DocumentChange>,
        is_dry_run: bool,
    },
    /// Stop this node's task in the slot, and start a new one.
    RestartSlot {
        slot: SlotId,
    },
    /// Give up the data of a group's member, and start the member empty. Without `force`, its host must be down.
    ReplaceMember {
        slot: SlotId,
        force: bool,
    },
    /// Let planned work on the other members of its group go on while this member is unavailable.
    SkipMember {
        slot: SlotId,
    },
}

/// An object that a namespace can own.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    Named(&'a str),
    Service(ServiceId),
    Asset(AssetKind, AssetId),
    Network(NetworkId),
}

impl Command {
    /// The only object that the command changes. `None` if its effect reaches beyond a namespace.
    pub fn subject(&self) -> Option<Subject<'_>> {
        Some(match self {
            Self::CreateService { spec, .. }
            | Self::CreateAsset { spec, .. }
            | Self::CreateNetwork { spec } => Subject::Named(name_of(spec)?),
            Self::UpdateService { id, .. }
            | Self::RollbackService { id, .. }
            | Self::RevertService { id, .. }
            | Self::PromoteService { id, .. }
            | Self::ResumeService { id }
            | Self::RemoveService { id } => Subject::Service(*id),
            Self::RestartSlot { slot }
            | Self::ReplaceMember { slot, .. }
            | Self::SkipMember { slot } => Subject::Service(slot.service),
            Self::UpdateAsset { kind, id, .. } | Self::RemoveAsset { kind, id } => {
                Subject::Asset(*kind, *id)
            }
            Self::ReplaceConfig { id, .. } => Subject::Asset(AssetKind::Config, *id),
            Self::RemoveNetwork { id } => Subject::Network(*id),
            Self::RemoveVolume { name, .. } => Subject::Named(name),
            Self::Release(change) => Subject::Named(&change.stack),
            Self::ConfirmPorts { stack, .. } => Subject::Named(stack),
            Self::ShowMaintenancePage { stack, .. } | Self::EndMaintenancePage { stack } => {
                Subject::Named(stack)
            }
            Self::Document { change, .. } => Subject::Named(match &**change {
                DocumentChange::Put { name, .. } | DocumentChange::Remove { name, .. } => name,
                DocumentChange::PutService { spec, .. } => name_of(spec)?,
            }),
            Self::UpdateNode { .. }
            | Self::RemoveNode { .. }
            | Self::RevokeNode { .. }
            | Self::AdmitRestricted { .. }
            | Self::ApproveNode { .. }
            | Self::Leave { .. }
            | Self::PrepareShutdown
            | Self::PrepareRestart
            | Self::ResetCluster
            | Self::DismissConflict { .. }
            | Self::AttachStandalone { .. }
            | Self::Certificate(_)
            | Self::ProvisionerResult(_)
            | Self::Address(_)
            | Self::Notification(_)
            | Self::Operation(_)
            | Self::DismissHint
            | Self::SetIpv6Ingress { .. }
            | Self::BackupTarget(_)
            | Self::BackupResult { .. }
            | Self::CreateVolume { .. }
            | Self::Volume(_)
            | Self::TakeVolume { .. }
            | Self::PromoteVolume { .. }
            | Self::ConflictCopy(_)
            | Self::ChangeToken { .. }
            | Self::UpdateCluster { .. }
            | Self::Access(_) => return None,
        })
    }
}

/// A change to a [document](crate::spec::document).
#[derive(Clone, Debug, PartialEq)]
pub enum DocumentChange {
    /// `version` is the one that the client read, or `None` for a new document.
    Put {
        name: String,
        version: Option<u64>,
        content: StoredContent,
        definition: Option<Definition>,
    },
    Remove {
        name: String,
        version: u64,
    },
    /// Creates or updates a service that is stored together with its document. `current` has the version that the client read.
    PutService {
        current: Option<(ServiceId, u64)>,
        spec: Value,
        document: JsonText,
        auth: Option<RegistryAuth>,
    },
}

/// A change to the record of a conflict copy. Only `Discard` comes from an operator; the others come from the copy's host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConflictCopyChange {
    /// An archive of `volume` has been unpacked into the local volume `name`.
    Imported {
        volume: String,
        name: String,
    },
    Measured {
        id: u128,
        bytes: Option<u64>,
        expires: Option<Wall>,
    },
    /// The host should delete the data, now or when it returns.
    Discard {
        id: u128,
    },
    /// The data no longer exists.
    Deleted {
        id: u128,
    },
}

/// The operation that a caller of [`shoal_core::Node::pending`] waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maintenance {
    /// A drained member is safe to reboot.
    Drain(NodeId),
    /// [`Command::PrepareShutdown`] has completed.
    Shutdown,
    /// [`Command::PrepareRestart`] has completed.
    Restart,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Created {
        id: ServiceId,
        warnings: Vec<String>,
    },
    AssetCreated {
        id: AssetId,
    },
    NetworkCreated {
        id: NetworkId,
        warnings: Vec<String>,
    },
    Done {
        warnings: Vec<String>,
    },
    /// The record that makes this node the writer of these volumes is on two disks.
    WriterTerm {
        /// It is also on a majority of the members, so that no majority can choose a writer without knowing this one.
        on_majority: bool,
        volumes: Vec<String>,
        epoch: u64,
        task: Option<membership::id::TaskId>,
    },
    /// The reported conflict copy was taken off the list by an operator.
    Dismissed,
}

/// The category of a rejected command, from which the API chooses Docker's status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandErrorKind {
    /// 400
    Invalid,
    /// 403
    Forbidden,
    /// 404
    NotFound,
    /// 409
    Conflict,
    /// Docker answers 500; the text ends with "update out of sequence".
    OutOfSequence,
    /// 501: not applicable to shoal. The message names an alternative.
    NotSupported,
    /// 503: the change could not be made durable. The message describes the resulting state.
    NotStored,
    /// 503: too many commands are waiting.
    Busy,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CommandError {
    pub kind: CommandErrorKind,
    pub message: String,
}

impl CommandError {
    pub fn new(kind: CommandErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

pub type Outcome = Result<(Vec<membership::record::Record>, Reply), CommandError>;

pub fn refused(kind: CommandErrorKind, message: impl Into<String>) -> CommandError {
    CommandError::new(kind, message)
}

pub fn invalid(message: impl Into<String>) -> CommandError {
    refused(CommandErrorKind::Invalid, message)
}

pub fn conflict(message: impl Into<String>) -> CommandError {
    refused(CommandErrorKind::Conflict, message)
}

pub fn not_found(message: impl Into<String>) -> CommandError {
    refused(CommandErrorKind::NotFound, message)
}

pub fn forbidden(message: impl Into<String>) -> CommandError {
    refused(CommandErrorKind::Forbidden, message)
}

/// Checks that a command was written against the current version of its object.
///
/// # Errors
/// The object has changed since.
pub fn require_version<V: PartialEq + Copy>(current: V, given: V) -> Result<(), CommandError> {
    if current != given {
        return Err(refused(CommandErrorKind::OutOfSequence, "update out of sequence"));
    }
    Ok(())
}

pub fn done() -> Reply {
    Reply::Done { warnings: Vec::new() }
}

impl From<SpecError> for CommandError {
    fn from(error: SpecError) -> Self {
        match error {
            SpecError::Invalid(text) => Self::new(CommandErrorKind::Invalid, text),
            SpecError::Unsupported(text) => Self::new(CommandErrorKind::NotSupported, text),
        }
    }
}
