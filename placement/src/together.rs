//! Planning several services at once, each on top of the planned claims of the earlier ones.
//!
//! A host failure orphans slots of many services at once. Among equally ranked hosts the least loaded comes first (see
//! `batch`), and loads change as nodes claim slots. To give all nodes the same plan regardless, services are planned in
//! id order. Before a service's turn only its ready replicas count; from then on its planned owners count as if they
//! had claimed. A claim that follows the plan therefore changes no other choice, in its own service (see
//! [`crate::plan()`]) or in any other, whenever it arrives.
//!
//! The cost is that of a full plan for each service. It grows with the number of hosts, unlike that of one node's share
//! ([`crate::plan_my_orphans`]). In large clusters each slot involves few of the hosts and services rarely interact, so
//! the share is enough.

use membership::id::NodeId;

use crate::cluster::Cluster;
use crate::plan::{Plan, plan_orphans};
use crate::request::Request;
use crate::roster::Roster;

/// One service's input to [`plan_together`].
#[derive(Clone, Debug)]
pub struct Part<'s> {
    pub request: &'s Request,
    pub roster: &'s Roster,
    /// As for [`plan_orphans`].
    pub orphans: Vec<u32>,
    /// The host of each claim that is included in the host's load but is not ready, once per claim.
    pub starting: Vec<NodeId>,
    /// False if no node may claim the orphans. They are still planned, but do not count towards any load.
    pub may_start: bool,
}

/// Plans the services, which every node must sort in the same way, and returns their plans in the same order.
///
/// `parts` must contain every service with orphans or with claims that are not ready. The loads in `cluster` must
/// include every claim of every service, and are restored before returning.
pub fn plan_together(cluster: &mut Cluster, parts: &[Part<'_>]) -> Vec<Plan> {
    for part in parts {
        for node in &part.starting {
            cluster.remove_load(*node, part.request);
        }
    }
    let mut plans = Vec::with_capacity(parts.len());
    for part in parts {
        for node in &part.starting {
            cluster.add_load(*node, part.request);
        }
        let plan = if part.orphans.is_empty() {
            Plan::default()
        } else {
            plan_orphans(cluster, part.request, part.roster, &part.orphans)
        };
        if part.may_start {
            for owner in plan.owners() {
                cluster.add_load(owner, part.request);
            }
        }
        plans.push(plan);
    }
    for (part, plan) in parts.iter().zip(&plans).filter(|(part, _)| part.may_start) {
        for owner in plan.owners() {
            cluster.remove_load(owner, part.request);
        }
    }
    plans
}
