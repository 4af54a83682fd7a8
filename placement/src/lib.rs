//! Deterministic placement of replicas on hosts.
//!
//! Every node computes the same result from the same view, without coordination, using sticky, capacity-bounded,
//! zone-tiered weighted rendezvous hashing. Sticky: a claimed slot stays on its host, so a failure moves only the
//! failed host's replicas. Zone-tiered: a zone is chosen first, then its least filled hosts. Capacity-bounded: among
//! those, hosts far above the cluster's average load rank last. Rendezvous: remaining ties are decided by a hash
//! ([`hash::race`]) that depends only on ids, declared capacity and [`PLACEMENT_VERSION`].
//!
//! Entry points:
//! - [`plan::plan`] computes the candidates for every orphaned slot of one service;
//! - [`mine::plan_mine`] computes only one node's share of that plan;
//! - [`together::plan_together`] plans several services, accounting for each other's planned claims;
//! - [`roster::Roster`] maintains holder counts incrementally, so that planning scales with the lost slots and not with
//!   the size of the service or cluster;
//! - [`eligible::eligible`] checks one host, for global services and admission;
//! - [`rebalance`] finds replicas that should move to an underloaded host, or must leave their host;
//! - [`foresee::plan_what_if`] predicts what a whole cluster would do with a different view;
//! - [`explain::explain`] explains why a slot is on its host or is pending.
//!
//! The crate uses no clock, randomness, floating point or hash-ordered map, so the golden vectors in `tests/golden.rs`
//! hold on every machine. Any change to the hash requires a new [`PLACEMENT_VERSION`].

mod batch;
pub mod behind;
mod buckets;
pub mod cluster;
pub mod constraint;
pub mod eligible;
pub mod explain;
mod fair;
pub mod foresee;
pub mod generic;
pub mod hash;
pub mod host;
pub mod mine;
pub mod pending;
pub mod plan;
pub mod rebalance;
pub mod refusal;
pub mod request;
pub mod roster;
mod spread;
pub mod together;
mod units;

pub use behind::{Behind, behind};
pub use cluster::{Cluster, Load};
pub use constraint::{Constraint, Neighbors};
pub use eligible::{admits, eligible};
pub use explain::{Explanation, HostVerdict, Verdict, explain};
pub use foresee::{
    PlannedChanges, RebalanceMove, ReplicaClaims, ServiceLayout, plan_rebalance, plan_what_if,
    plan_what_if_in_order,
};
pub use hash::{PLACEMENT_VERSION, Race, coordinator_for, race};
pub use host::{Accepts, Closed, Host};
pub use mine::{plan_mine, plan_my_orphans};
pub use pending::Pending;
pub use plan::{CHOICES, Holder, Plan, plan, plan_orphans};
pub use rebalance::{Pull, misplaced, next_pull, next_stateful_move, pull};
pub use refusal::{Refusal, RefusalKind};
pub use request::{HostPort, MaxPerNode, Platform, Preference, Protocol, Request};
pub use roster::Roster;
pub use together::{Part, plan_together};

#[cfg(test)]
mod tests;
