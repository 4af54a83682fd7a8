//! The types that match an operator's command with its reply.

use node::io::command::{CommandError, Reply};

use crate::models::links::HostIx;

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
