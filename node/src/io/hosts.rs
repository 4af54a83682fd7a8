//! What is asked and told about hosts that the cluster orders by itself.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::time::Wall;

/// The label in which a member says that it can order hosts; its value is between which numbers.
pub const LABEL: &str = "shoal.hosts";

/// What the operator's program for hosts is called with. Whole, never a change of an earlier call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lists {
    /// Names of hosts that shall exist.
    pub exist: BTreeSet<String>,
    /// Names of hosts that may be deleted.
    pub gone: BTreeSet<String>,
}

/// What came of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Called {
    pub lists: Lists,
    /// Why it failed.
    pub trouble: Option<String>,
}

/// What a node wants to know of further and of fewer hosts. It is worked out beside its loop.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Question {
    /// The answer has the same number.
    pub number: u64,
    /// Hosts that are on their way.
    pub coming: usize,
    /// The most further ones that may be ordered.
    pub most: usize,
    /// The member that they are like.
    pub like: Option<NodeId>,
    /// Members that may be given back, in the order in which they are preferred.
    pub may_go: Vec<NodeId>,
}

/// The answer to a [`Question`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Room {
    pub number: u64,
    /// So many further hosts are needed, and so many more replicas would then run.
    pub needed: usize,
    pub helped: usize,
    /// The host whose leaving moves least, and leaves nothing waiting.
    pub spare: Option<NodeId>,
}

/// A host that was ordered, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderedInfo {
    pub name: String,
    /// `ordered`, `here`, `leaving` or `gone`.
    pub state: &'static str,
    pub since: Wall,
    pub why: String,
}

/// How it stands with ordering hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostsInfo {
    /// The member that sees to it; none where no member has a program for hosts.
    pub keeper: Option<NodeId>,
    /// Between which numbers, in that member's words.
    pub range: Option<String>,
    pub hosts: Vec<OrderedInfo>,
    /// What the program failed with last.
    pub trouble: Option<String>,
}
