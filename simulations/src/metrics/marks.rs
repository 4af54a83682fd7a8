//! Timeline marks: the faults and commands that were applied during a run.

use crate::kernel::time::At;
use crate::models::links::HostIx;

/// The kind of a timeline mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkKind {
    Fault,
    Command,
    Heal,
    Note,
}

/// An action applied to the cluster, and its end time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    pub at: At,
    pub until: Option<At>,
    pub kind: MarkKind,
    pub text: String,
    pub hosts: Vec<HostIx>,
}

impl Mark {
    /// Returns the action name: the first word of the text.
    pub fn action(&self) -> &str {
        self.text.split(' ').next().unwrap_or_default()
    }
}
