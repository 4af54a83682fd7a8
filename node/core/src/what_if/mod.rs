//! What-if plans and placement explanations, computed without changing the cluster.
//!
//! [`crate::Node::snapshot`] copies this node's view of members, services and claims. That is fast enough not to stall
//! the core loop, and the rest is computed from the copy on any thread. Planning uses the same rules as reconciliation,
//! so the result is what every node would plan if the change happened now. [`changes`] defines the hypothetical
//! changes, [`forecast`] their consequences, and [`explanation`] explains the placement of a slot.
//!
//! Any node gives the same plan, including one that the plan assumes to be lost. In clusters of more than 100 hosts,
//! two replicas of different services may swap hosts in the outcome. For hosts that do not exist yet, only the number
//! of replicas is known.

mod addresses;
mod bundles;
mod capacity;
pub mod changes;
pub mod explanation;
pub mod forecast;
pub mod jobs;
mod layout;
mod relays;
mod report;
mod room;
mod sharing;
mod subsystems;

#[cfg(test)]
mod tests;

pub use crate::view::relays::RelayMap;
pub use addresses::Candidates;
pub use bundles::{BundleRole, VolumeRoles};
pub use capacity::ScaleOutEstimate;
pub use changes::{ChangeError, NewHost, PlanChange};
pub use forecast::{
    HostForecast, MoveKind, PendingReplica, PredictedMove, PredictedStop, ServiceForecast,
    WhatIfPlan,
};
pub use jobs::JobSnapshot;
pub use room::HostRoom;
pub use sharing::QueueEntry;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId, TaskId};
use membership::member::MemberState;
use membership::time::{Millis, Wall};
use placement::{Cluster, Holder, Host, Request, race};
use shoal_model::io::answers::Availability;
use shoal_model::reason::Reason;
use shoal_model::slot::{Claim, Epoch, Phase, Slot, SlotGaps};
use shoal_model::spec::floating::Address;
use shoal_model::spec::rebalance::Rebalancing;
use shoal_model::spec::{Mode, Partition, ServiceSpec};

use crate::desired::rollout::Rollout;
use crate::desired::services::Service;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::scale::explain_replica_count;
pub use crate::slots::pending::PendingReasons;
use crate::slots::pending::pending_reasons;
use crate::subsystem::running_backups;
use crate::view::View;
use crate::view::claims::strength;
use crate::view::quorum::{Quorum, Suffrage, tie_breaker};
use crate::view::ranks::{Tenancy, quota_reason};
use crate::view::to_placement::{host, weight_of};
use crate::what_if::bundles::snapshot_volume_roles;
use crate::what_if::jobs::snapshot_job;

/// A point-in-time copy of one node's view.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The node that took the snapshot.
    pub me: NodeId,
    pub members: BTreeMap<NodeId, MemberSnapshot>,
    pub services: BTreeMap<ServiceId, ServiceSnapshot>,
    /// Number of members lost within the failover throttling window before the snapshot was taken.
    pub lost: usize,
    pub timeouts: PlanTimeouts,
    pub relays: RelayMap,
    pub addresses: BTreeMap<Address, Candidates>,
    /// The description of each backup in progress, with its host.
    pub running_backups: Vec<(NodeId, String)>,
    /// Reasons why this view may be incomplete, as messages for the operator.
    pub caveats: Vec<String>,
}

/// The timing settings that a plan depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanTimeouts {
    pub fence_after: Millis,
    pub fence_wait: Millis,
    /// Like `fence_wait`, for a service with replicated volumes.
    pub lease_term: Millis,
    /// How long membership must be stable before rebalancing starts. `None` if rebalancing is disabled.
    pub rebalance_after: Option<Millis>,
    pub takeover_delay: Millis,
}

#[derive(Clone, Debug)]
pub struct MemberSnapshot {
    pub name: String,
    pub state: MemberState,
    pub reason: String,
    pub availability: Availability,
    /// Whether the node is admitted and has neither left nor been removed.
    pub belongs: bool,
    pub is_restricted: bool,
    pub suffrage: Suffrage,
    /// When it was admitted, which decides a tie between two members.
    pub admitted_ms: u64,
    /// Whether the node counts as alive for the quorum.
    pub counted: bool,
    /// Whether it is still querying its peers after a start or a partition, and so takes no replicas yet.
    pub syncing: bool,
    /// `None` if this node has received no profile from the member since it started.
    pub host: Option<Host>,
}

#[derive(Clone, Debug)]
pub struct ServiceSnapshot {
    pub name: String,
    /// `None` if an older service has its name, it waits to be resumed after a restore, or its spec is unreadable.
    /// `idle` then gives the reason.
    pub desired: Option<DesiredService>,
    pub idle: Option<String>,
    /// All claims on each slot: the best live claim, then the other live claims by node id, then those of down members.
    pub claims: BTreeMap<Slot, Vec<ClaimSnapshot>>,
    /// The reason for each unplaced slot, from this node's last plan.
    pub pending: PendingReasons,
    /// The host and the reason of each slot whose last task was preempted.
    pub preempted: BTreeMap<Slot, (NodeId, String)>,
    /// For an autoscaled service: the reason for its replica count, and the time of the decision.
    pub count: Option<(String, Option<Wall>)>,
    /// The predeploy job or the canary that its current template is waiting for.
    pub gate: Option<Reason>,
}

#[derive(Clone, Debug)]
pub struct DesiredService {
    /// Restricted to the hosts that have its data.
    pub request: Request,
    pub mode: Mode,
    /// Replicated services and jobs only.
    pub replicas: u32,
    pub gaps: SlotGaps,
    pub partition: Partition,
    pub has_tie_breaker: bool,
    /// Whether a rolling update is in progress.
    pub rolling: bool,
    pub rebalancing: Rebalancing,
    /// Whether a slot never runs twice at once: a task that must leave its host stops before its replacement starts.
    pub stop_first: bool,
    pub has_unique_replicas: bool,
    pub is_member_group: bool,
    /// Named host-local volumes. A service is not rebalanced if any of them is unreplicated.
    pub local_volumes: Vec<String>,
    /// The replicated subset of `local_volumes`.
    pub replicated_volumes: Vec<String>,
    pub volume_roles: VolumeRoles,
    /// For a service that is not a job: the slots that have finished permanently.
    pub finished: BTreeSet<Slot>,
    pub job: Option<JobSnapshot>,
    pub tenancy: Tenancy,
}

/// A node's statement that it runs a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimSnapshot {
    pub node: NodeId,
    /// Whether the claim counts, because its node is not down.
    pub live: bool,
    pub epoch: Epoch,
    pub phase: Phase,
    /// Number of consecutive failed attempts.
    pub failures: u32,
    pub task: TaskId,
    /// When the task was created, by its node's clock. `since` is when it entered its current state.
    pub created: Wall,
    pub since: Wall,
    /// The reported reason why the task is not running.
    pub error: Option<Reason>,
}

impl ClaimSnapshot {
    /// Whether the task is ready or has completed.
    pub fn is_serving(&self) -> bool {
        matches!(self.phase, Phase::Ready | Phase::Complete)
    }
}

/// Copies the state needed for what-if plans. Takes time linear in the number of claims.
pub(crate) fn snapshot(env: &Env, peers: &Peers, store: &Records) -> Snapshot {
    let members: BTreeMap<NodeId, MemberSnapshot> = env
        .view
        .members()
        .iter()
        .map(|(id, known)| {
            let member = MemberSnapshot {
                name: known.settings.name.clone().unwrap_or_else(|| known.name()),
                state: known.state,
                reason: known.reason.to_string(),
                availability: known.settings.availability,
                belongs: known.belongs(),
                is_restricted: known.pool.is_some(),
                suffrage: known.suffrage(),
                admitted_ms: known.admitted_ms(),
                counted: known.counts_as_alive(id == env.me),
                syncing: known.in_initial_sync(),
                host: host(id, known),
            };
            (id, member)
        })
        .collect();
    let mut snapshot = Snapshot {
        me: env.me,
        members,
        services: BTreeMap::new(),
        lost: env.view.losses().recent_count(env.handled),
        timeouts: PlanTimeouts {
            fence_after: env.view.shortest_timeouts().fence_after,
            fence_wait: env.view.longest_timeouts().fence_wait,
            lease_term: env.view.longest_timeouts().lease_term,
            rebalance_after: (env.settings.rebalance_every > Millis::ZERO)
                .then_some(env.settings.rebalance_after),
            takeover_delay: env.settings.takeover_delay,
        },
        caveats: caveats(env, peers),
        relays: RelayMap::of(&env.view),
        addresses: addresses::snapshot_addresses(&env.view),
        running_backups: running_backups(&env.view, env.handled_wall),
    };
    let cluster = snapshot.empty_cluster();
    snapshot.services = env
        .view
        .services()
        .iter()
        .map(|service| (service.id, snapshot_service(env, peers, store, service, &cluster)))
        .collect();
    snapshot
}

/// Puts a service into the snapshot as it would be just after its new spec is stored.
pub(crate) fn snapshot_draft(
    env: &Env,
    peers: &Peers,
    store: &Records,
    service: &Service,
    snapshot: &mut Snapshot,
) {
    let mut draft = snapshot_service(env, peers, store, service, &snapshot.empty_cluster());
    if let Some(desired) = &mut draft.desired
        && let (Mode::ReplicatedJob, Some(job)) = (desired.mode, &mut desired.job)
    {
        // Storing a job's spec starts a new run, in which the current tasks have no part.
        job.rerun(desired.replicas);
        draft.claims.clear();
    }
    snapshot.services.insert(service.id, draft);
}

fn snapshot_service(
    env: &Env,
    peers: &Peers,
    store: &Records,
    service: &Service,
    cluster: &Cluster,
) -> ServiceSnapshot {
    let spec = if service.body.hold.is_some() { None } else { service.active() };
    let desired = spec.map(|spec| DesiredService {
        request: env.view.request_near_data(service, spec),
        mode: spec.mode,
        replicas: spec.replicas,
        gaps: spec.gaps.clone(),
        partition: spec.partition,
        has_tie_breaker: spec.has_tie_breaker,
        rolling: service.rollout.as_ref().is_some_and(Rollout::is_running),
        rebalancing: spec.rebalancing(),
        stop_first: spec.moves_stop_first(),
        has_unique_replicas: spec.has_unique_replicas(),
        is_member_group: spec.is_member_group,
        local_volumes: spec.local_volumes.clone(),
        replicated_volumes: spec
            .replication
            .as_ref()
            .filter(|follows| follows.copies > 0 || spec.is_member_group)
            .map(|follows| follows.names.clone())
            .unwrap_or_default(),
        volume_roles: snapshot_volume_roles(&env.view, service),
        finished: finished_slots(&env.view, service, spec),
        tenancy: Tenancy::of(service, spec),
        job: None,
    });
    let idle = match (&service.spec, service.shadowed_by) {
        (Err(reason), _) => Some(format!("this node cannot read its spec: {reason}")),
        (Ok(_), Some(other)) => {
            Some(format!("an older service has the same name ({other}): it runs nothing"))
        }
        (Ok(_), None) => service.describe_hold(),
    };
    // Each slot's claims are sorted with the strongest live one first, and those of members that are down last.
    let claims = env.view.claims().slots(service.id).map(|(slot, holders)| {
        let mut all: Vec<(NodeId, &Claim)> = holders.iter().map(|(n, c)| (*n, &**c)).collect();
        let live = |node: NodeId| env.view.members().holds_claims(node);
        let index = if let Slot::Index(index) = slot { index } else { 0 };
        let best = all.iter().filter(|(node, _)| live(*node)).max_by_key(|(node, claim)| {
            strength(claim, *node, race(service.id, index, *node, weight_of(cluster, *node)))
        });
        let best = best.map(|(node, _)| *node);
        all.sort_by_key(|(node, _)| (Reverse(Some(*node) == best), !live(*node), *node));
        let to_snapshot = |(node, claim): (NodeId, &Claim)| claim_snapshot(node, live(node), claim);
        (slot, all.into_iter().map(to_snapshot).collect())
    });
    let mut snapshot = ServiceSnapshot {
        name: service.name().to_owned(),
        desired,
        idle,
        claims: claims.collect(),
        pending: pending_reasons(env, peers, store, service),
        preempted: BTreeMap::new(),
        count: spec.and_then(|spec| explain_replica_count(env, service, spec)),
        gate: None,
    };
    for node in env.view.ranks().excess_hosts(service.id) {
        snapshot.pending.set_on_node(node, quota_reason(service.namespace.as_deref()));
    }
    let job = service.job.as_ref().zip(spec);
    let job = job.map(|(job, spec)| snapshot_job(&env.view, job, spec, &snapshot));
    if let Some(desired) = &mut snapshot.desired {
        desired.job = job;
    }
    snapshot
}

/// Returns the finished slots, according to the records and the claims of live nodes.
fn finished_slots(view: &View, service: &Service, spec: &ServiceSpec) -> BTreeSet<Slot> {
    if spec.mode.is_job() || !spec.restart.can_finish() {
        return BTreeSet::new();
    }
    let standing = view.occupancy(service.id);
    let numbered = spec
        .gaps
        .slots(spec.replicas)
        .filter(|index| standing.is_some_and(|standing| standing.is_finished(*index)));
    let on_nodes = service.finished.done.slots().chain(service.finished.failed.slots());
    numbered.map(Slot::Index).chain(on_nodes.filter(|slot| matches!(slot, Slot::Node(_)))).collect()
}

fn caveats(env: &Env, peers: &Peers) -> Vec<String> {
    let mut caveats = Vec::new();
    if peers.in_initial_sync() {
        caveats.push("this node has just started and is still syncing with its peers".to_owned());
    }
    if peers.is_failover_suspended(env.handled) {
        caveats.push("failover is suspended because this node may be isolated".to_owned());
    }
    for node in env.view.members().unheard(env.me, env.handled) {
        caveats.push(format!("the tasks on {} are not known yet", env.view.node_name(node)));
    }
    caveats
}

fn claim_snapshot(node: NodeId, live: bool, claim: &Claim) -> ClaimSnapshot {
    ClaimSnapshot {
        node,
        live,
        epoch: claim.epoch,
        phase: claim.phase,
        failures: claim.failures,
        task: claim.task.id,
        created: claim.task.created,
        since: claim.task.since,
        error: claim.task.problem().cloned(),
    }
}

impl Snapshot {
    /// Returns a node's display name.
    pub fn name(&self, node: NodeId) -> String {
        match self.members.get(&node) {
            Some(member) if !member.name.is_empty() => member.name.clone(),
            _ => node.to_string(),
        }
    }

    /// Returns the numbers of (alive, all) members, as the `majority` policy counts them.
    pub fn quorum(&self) -> (usize, usize) {
        self.tally().counts()
    }

    fn has_majority(&self) -> bool {
        self.tally().has_majority()
    }

    /// Whether the members that are up may run the service.
    fn has_majority_for(&self, desired: &DesiredService) -> bool {
        let wins_tie = || {
            let members =
                self.members.iter().filter(|(_, member)| member.suffrage != Suffrage::None);
            let ranked = members.map(|(id, member)| (*id, member.availability, member.admitted_ms));
            tie_breaker(ranked).is_some_and(|id| self.members[&id].counted)
        };
        desired.partition == Partition::Available
            || self.has_majority()
            || desired.has_tie_breaker && wins_tie()
    }

    fn tally(&self) -> Quorum {
        let mut quorum = Quorum::default();
        for member in self.members.values() {
            quorum.add(member.suffrage, member.counted);
        }
        quorum
    }

    fn empty_cluster(&self) -> Cluster {
        Cluster::new(self.members.values().filter_map(|member| member.host.clone()))
    }

    /// Returns the hosts, loaded with every live claim.
    fn cluster(&self) -> Cluster {
        let mut cluster = self.empty_cluster();
        for service in self.services.values() {
            let Some(desired) = &service.desired else { continue };
            for claim in service.claims.values().flatten().filter(|claim| desired.runs(claim)) {
                cluster.add_load(claim.node, &desired.request);
            }
        }
        cluster
    }
}

impl ServiceSnapshot {
    /// The best live claim on a slot.
    pub fn holder(&self, slot: Slot) -> Option<&ClaimSnapshot> {
        self.claims.get(&slot)?.first().filter(|claim| claim.live)
    }

    /// The live claims on each numbered slot, best first.
    fn claimants(&self) -> BTreeMap<u32, Vec<Holder>> {
        let runs = |claim: &&ClaimSnapshot| {
            self.desired.as_ref().is_some_and(|desired| desired.runs(claim))
        };
        let live = |claims: &[ClaimSnapshot]| -> Vec<Holder> {
            let live = claims.iter().filter(runs);
            live.map(|claim| Holder { node: claim.node, settled: claim.is_serving() }).collect()
        };
        self.claims
            .iter()
            .filter_map(|(slot, claims)| match slot {
                Slot::Index(index) => Some((*index, live(claims))),
                Slot::Node(_) => None,
            })
            .filter(|(_, claims)| !claims.is_empty())
            .collect()
    }
}
