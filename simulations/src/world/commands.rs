//! The types that match an operator's command with its reply.

use node::io::command::{CommandError, Reply};

use crate::models::links::HostIx;
use crate::world::observation::RecordName;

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
