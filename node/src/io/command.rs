//! What operators (through the API) ask of a node, and the answers.
//!
//! Any node takes any command. A command that changes something is acknowledged when the change is on
//! the disks of two nodes (of one, where only one is alive).

use membership::id::{AssetId, NetworkId, NodeId, ServiceId};
use membership::time::Wall;
use serde_json::Value;

use crate::io::certificates::News;
use crate::io::hosts::Called;
use crate::io::volumes::News as VolumeNews;
use crate::spec::SpecError;
use crate::spec::files::AssetKind;
use crate::spec::files::Content;
use crate::spec::registry_auth::{AuthChange, RegistryAuth};

#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// `spec` is Docker's ServiceSpec as the client sent it.
    CreateService {
        spec: Value,
        auth: Option<RegistryAuth>,
    },
    /// `version` is what the client read; another value means somebody was quicker.
    UpdateService {
        id: ServiceId,
        version: u64,
        spec: Value,
        auth: AuthChange,
    },
    /// Back to the previous spec.
    RollbackService {
        id: ServiceId,
        version: u64,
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
    /// Remove a member for good. Without `force` it must be down or have left.
    RemoveNode {
        id: NodeId,
        force: bool,
    },
    /// Hand over everything and go.
    Leave,
    /// This host is about to go down: hand its replicated volumes over, and take no tasks until the next start.
    PrepareShutdown,
    /// This process is about to be replaced: see that fenced containers keep their leases meanwhile.
    PrepareRestart,
    /// Of a node that always was alone: forget all that was made on it.
    StartOver,
    /// Drop a conflict from the list.
    DismissConflict {
        id: u128,
    },
    /// `spec` is Docker's SecretSpec or ConfigSpec without `Data`; the content of a secret is sealed.
    CreateAsset {
        kind: AssetKind,
        spec: Value,
        content: Content,
    },
    /// Labels only.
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
    /// Another content for a config, in place: running tasks get the file replaced and the signal.
    ReplaceConfig {
        id: AssetId,
        version: u64,
        content: Content,
        signal: Option<String>,
    },
    /// `spec` is the body of Docker's network create.
    CreateNetwork {
        spec: Value,
    },
    RemoveNetwork {
        id: NetworkId,
    },
    /// A plain container of this node's engine is about to be attached: see that the network is there.
    AttachHere {
        id: NetworkId,
    },
    /// This node's own: what came of an errand to a certificate authority.
    Certificate(News),
    /// This node's own: what came of a call of the program that orders hosts.
    HostsCalled(Called),
    /// A volume that is to be the same on every host; `spec` is the body of Docker's volume create.
    CreateVolume {
        spec: Value,
    },
    RemoveVolume {
        name: String,
    },
    /// This node's own: how it stands with a volume whose data follows its replica.
    Volume(VolumeNews),
    /// Go on from the copy of a volume on this node, though there may be a newer one elsewhere.
    TakeVolume {
        name: String,
    },
    /// Make the local volume `from`, a conflict copy or an unpacked archive, the content of the replicated volume `name`.
    PromoteVolume {
        name: String,
        from: String,
    },
    ConflictCopy(ConflictCopyChange),
    /// Another token for those who join from now on, sealed.
    ChangeToken {
        secret: Content,
    },
    /// Docker's cluster Spec (only what has a meaning here acts; the rest is echoed).
    UpdateCluster {
        version: u64,
        spec: Value,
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
    /// The host is to delete the data, now or when it returns.
    Discard {
        id: u128,
    },
    /// The data no longer exists.
    Deleted {
        id: u128,
    },
}

/// What a caller of [`crate::Node::pending`] waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maintenance {
    /// A drained member is safe to reboot.
    Drain(NodeId),
    /// [`Command::PrepareShutdown`] has done its work.
    Shutdown,
    /// [`Command::PrepareRestart`] has.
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
    /// It is on two disks that this node writes a volume.
    Tenure {
        volumes: Vec<String>,
        epoch: u64,
        task: Option<membership::id::TaskId>,
    },
    /// The reported conflict copy was taken off the list by an operator.
    Dismissed,
}

/// What kind of refusal, so that the API can choose Docker's status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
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
    /// 501: has no meaning here; the text says what to do instead.
    NotSupported,
    /// 503: could not be made safe; the text says what is true now.
    NotStored,
    /// 503: too many commands are waiting.
    Busy,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CommandError {
    pub kind: Refused,
    pub message: String,
}

impl CommandError {
    pub fn new(kind: Refused, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

pub(crate) type Outcome = Result<(Vec<membership::record::Record>, Reply), CommandError>;

pub(crate) fn refused(kind: Refused, message: impl Into<String>) -> CommandError {
    CommandError::new(kind, message)
}

pub(crate) fn done() -> Reply {
    Reply::Done { warnings: Vec::new() }
}

impl From<SpecError> for CommandError {
    fn from(error: SpecError) -> Self {
        match error {
            SpecError::Invalid(text) => Self::new(Refused::Invalid, text),
            SpecError::Unsupported(text) => Self::new(Refused::NotSupported, text),
        }
    }
}
