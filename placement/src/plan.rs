//! The plan for one service: the ranked candidates for each orphaned slot, or the reason that there are none.
//!
//! Every node computes the plan independently while the other nodes' claims arrive, so a claim that follows the plan
//! must not change the rest of it. Ready replicas are therefore counted first. Orphans and starting replicas then form
//! one batch, processed in slot order. A starting replica is counted on its holder when its slot is reached, and an
//! orphan on its planned owner. When the planned owner claims an orphan, all other choices stay the same.
//!
//! For each orphan, the planner picks the most under-represented group (preferences, then zones; see `spread`) and its
//! least filled hosts (see `buckets`). Of those that are not far above the average load, it takes the first [`CHOICES`]
//! in rendezvous order and sorts them by load. If that yields fewer than [`CHOICES`], it adds hosts above the average,
//! then from higher levels, from other groups, and finally hosts at their soft limit. Of the candidates found in this way,
//! those with a slow engine rank last.

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::id::NodeId;

use crate::batch::{Batch, BatchStep};
use crate::cluster::Cluster;
use crate::pending::Pending;
use crate::request::Request;
use crate::roster::Roster;

/// The number of hosts compared by load (the d in "power of d choices"), and the minimum number of candidates per slot
/// if enough hosts are eligible. Doubling it would add little, because the benefit of more choices diminishes
/// double-logarithmically (Mitzenmacher 2001). `benches/plan.rs` prints the resulting balance.
pub const CHOICES: usize = 8;

/// The node that has claimed a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    pub node: NodeId,
    /// True once the replica is ready; false while it is still starting.
    pub settled: bool,
}

/// The result of planning: each requested slot has either candidates or a pending reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The candidates in rank order. The first is the planned owner, and the others are backups in case it does not
    /// claim. Never empty, and shorter than twice [`CHOICES`].
    pub choices: BTreeMap<u32, Vec<NodeId>>,
    /// Reference-counted, because many slots often share one reason.
    pub pending: BTreeMap<u32, Arc<Pending>>,
}

impl Plan {
    /// Returns the planned owner of each slot that has candidates.
    pub fn owners(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.choices.values().filter_map(|candidates| candidates.first().copied())
    }
}

/// Plans the orphans of one service.
///
/// `held` contains every claimed slot that should stay on its host. `orphans` are the slots to place, in any order; any
/// that are also in `held` are left out of the plan. Pass a slot that must leave its host as an orphan.
///
/// The loads in `cluster` must include every claim of every service, ready or not. This service's claims must be
/// counted with `request`'s resources and ports.
pub fn plan(
    cluster: &Cluster,
    request: &Request,
    held: &BTreeMap<u32, Holder>,
    orphans: &[u32],
) -> Plan {
    let settled = |slot: &u32| held.get(slot).is_some_and(|held| held.settled);
    // Slots claimed by a node outside the view are not placed either.
    let elsewhere = |slot: &u32| held.get(slot).is_some_and(|h| cluster.host(h.node).is_none());
    let orphans: Vec<u32> =
        orphans.iter().copied().filter(|slot| !settled(slot) && !elsewhere(slot)).collect();
    plan_orphans(cluster, request, &Roster::of(cluster, held), &orphans)
}

/// Like [`plan`], using an incrementally maintained roster. No orphan may be ready in the roster; any that are starting
/// are treated as claimed.
pub fn plan_orphans(
    cluster: &Cluster,
    request: &Request,
    roster: &Roster,
    orphans: &[u32],
) -> Plan {
    let mut batch = Batch::new_dense(cluster, request, roster, orphans);
    let (mut plan, mut pending) = (Plan::default(), Vec::new());
    for (slot, step) in std::mem::take(&mut batch.steps) {
        match step {
            BatchStep::Holder(idx) => batch.count_replica(idx),
            BatchStep::Orphan => match batch.choose(slot) {
                Ok(candidates) => {
                    batch.count_replica(candidates[0]);
                    let ids = candidates.iter().map(|idx| cluster.id(*idx)).collect();
                    plan.choices.insert(slot, ids);
                }
                Err(reason) => pending.push((slot, reason)),
            },
        }
    }
    // A long queue is planned often, and a map is built much faster from sorted entries.
    Plan { pending: pending.into_iter().collect(), ..plan }
}
