//! Edge reports, in which an observer publishes the members that do not respond to it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{Incarnation, NodeId};

/// Maximum edges per report, so that it fits in a fact. The greatest ids are omitted beyond that; a node that cannot
/// reach 400 members is an unreliable observer anyway.
pub const MAX_REPORTED_EDGES: usize = 400;

/// The way in which an observed member fails to respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EdgeState {
    /// No response.
    Down,
    /// The host responds to a port check, so only the shoal process is gone or stalled.
    Refused,
}

/// An accusation against one unresponsive member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edge {
    /// The incarnation that did not respond. The accusation does not apply to later ones.
    pub incarnation: Incarnation,
    pub state: EdgeState,
}

/// The observed members whose edge is not up, by id. Unlisted members are up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeReport {
    pub edges: BTreeMap<NodeId, Edge>,
}
