//! Foresight: what the cluster would do, and why things are where they are, asked without touching
//! anything.
//!
//! [`Node::snapshot`] copies what this node believes of members, services and claims; it is quick, so
//! that the loop is not held up, and the rest is worked out on the copy, in any thread. The same rules
//! are used as in a pass (`reconcile`), so the answer is what every node would plan if the world
//! changed at this instant: [`changes`] says what may be supposed, [`outlook`] what follows, [`why`] why
//! a slot is where it is.

pub mod changes;
mod groups;
pub mod jobs;
pub mod outlook;
mod report;
mod room;
pub mod why;

#[cfg(test)]
mod tests;

pub use changes::{Change, ChangeError, NewHost};
pub use groups::{Role, Sharing};
pub use jobs::JobSnapshot;
pub use outlook::{Foresight, HostOutlook, Move, MoveKind, ServiceOutlook, Stop, Waiting};
pub use room::Further;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId, TaskId};
use membership::member::MemberState;
use membership::time::{Millis, Wall};
use placement::{Cluster, Holder, Host, Request, race};

use crate::desired::rollout::Rollout;
use crate::desired::services::Service;
use crate::io::answers::Availability;
use crate::node::Node;
use crate::slot::{Claim, Epoch, Phase, Slot};
use crate::spec::{Mode, Partition, ServiceSpec};
use crate::view::claims::strength;
use crate::view::to_placement::{host, weight_of};

/// What one node believes, at one moment.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The node that believes it.
    pub me: NodeId,
    pub members: BTreeMap<NodeId, MemberSnapshot>,
    pub services: BTreeMap<ServiceId, ServiceSnapshot>,
    /// Members that were lost within the brake's window before the snapshot was taken.
    pub lost: usize,
    pub patience: Patience,
    /// What makes this view less than whole just now, in the operator's words.
    pub caveats: Vec<String>,
}

/// Settings that say when something happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patience {
    pub fence_after: Millis,
    pub fence_wait: Millis,
    /// As `fence_wait`, for a service whose data follows it.
    pub lease_term: Millis,
    /// How long the view must be quiet before load is evened out; `None` if it never is.
    pub even_after: Option<Millis>,
    pub stagger: Millis,
}

#[derive(Clone, Debug)]
pub struct MemberSnapshot {
    pub name: String,
    pub state: MemberState,
    pub reason: String,
    pub availability: Availability,
    /// Admitted, and neither left nor removed: it counts for the majority.
    pub belongs: bool,
    /// It counts as alive for the majority.
    pub counted: bool,
    pub settling: bool,
    /// `None` for a member that has not been heard of since this node started.
    pub host: Option<Host>,
}

#[derive(Clone, Debug)]
pub struct ServiceSnapshot {
    pub name: String,
    /// `None` for a service that this node does not run on its reading; `idle` then says why.
    pub wants: Option<Wants>,
    pub idle: Option<String>,
    /// Everybody who claims a slot; the best live claim first, then the other live ones by node, then
    /// those of members that are gone.
    pub claims: BTreeMap<Slot, Vec<Holding>>,
    /// Why slots are not placed, by this node's last plan.
    pub pending: BTreeMap<Slot, String>,
    /// Why it has so many replicas, where these follow its load, and since when.
    pub count: Option<(String, Option<Wall>)>,
}

#[derive(Clone, Debug)]
pub struct Wants {
    /// Restricted to the hosts that have its data.
    pub request: Request,
    pub mode: Mode,
    /// Replicated services and jobs only.
    pub replicas: u32,
    pub partition: Partition,
    /// A rolling update is under way.
    pub rolling: bool,
    /// What runs is not begun beside itself: where it has to leave its host it stops there first.
    pub once: bool,
    /// Named volumes that are on one host each. Whose data does not go along is not moved to even out load.
    pub left_behind: Vec<String>,
    /// Those of them that are replicated.
    pub follows: Vec<String>,
    pub sharing: Sharing,
    /// Of a service that is no job: slots whose work is done for good.
    pub finished: BTreeSet<Slot>,
    pub job: Option<JobSnapshot>,
}

/// One claim on a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    pub node: NodeId,
    /// What its node says counts: it is not down.
    pub live: bool,
    pub epoch: Epoch,
    pub phase: Phase,
    /// Attempts that failed in a row.
    pub failures: u32,
    pub task: TaskId,
    /// When that attempt was made, and since when it is in its state, by its node's clock.
    pub created: Wall,
    pub since: Wall,
    /// Why it does not run, if it says so.
    pub error: Option<String>,
}

impl Holding {
    /// It serves, or has done its work.
    pub fn serves(&self) -> bool {
        matches!(self.phase, Phase::Ready | Phase::Complete)
    }
}

impl Node {
    /// Copies what foresight needs. Costs one step for each claim of the cluster.
    pub fn snapshot(&self) -> Snapshot {
        let members: BTreeMap<NodeId, MemberSnapshot> = self
            .view
            .members()
            .iter()
            .map(|(id, known)| {
                let counted = id == self.me || known.profile.is_some();
                let member = MemberSnapshot {
                    name: known.settings.name.clone().unwrap_or_else(|| known.name()),
                    state: known.state,
                    reason: known.reason.clone(),
                    availability: known.settings.availability,
                    belongs: known.belongs(),
                    counted: counted && known.belongs() && known.state.holds_claims(),
                    settling: known.is_settling(),
                    host: host(id, known),
                };
                (id, member)
            })
            .collect();
        let mut snapshot = Snapshot {
            me: self.me,
            members,
            services: BTreeMap::new(),
            lost: self.view.losses().lately(self.handled),
            patience: Patience {
                fence_after: self.settings.fence_after,
                fence_wait: self.settings.fence_wait,
                lease_term: self.settings.lease_term,
                even_after: (self.settings.rebalance_every > Millis::ZERO)
                    .then_some(self.settings.rebalance_after),
                stagger: self.settings.stagger,
            },
            caveats: self.caveats(),
        };
        let cluster = snapshot.empty_cluster();
        snapshot.services = self
            .view
            .services()
            .iter()
            .map(|service| (service.id, self.snapshot_service(service, &cluster)))
            .collect();
        snapshot
    }

    fn snapshot_service(&self, service: &Service, cluster: &Cluster) -> ServiceSnapshot {
        let spec = service.active();
        let wants = spec.map(|spec| Wants {
            request: self.view.request_near_data(service, spec),
            mode: spec.mode,
            replicas: spec.replicas,
            partition: spec.partition,
            rolling: service.rollout.as_ref().is_some_and(Rollout::is_running),
            once: spec.runs_once() || spec.follows.is_some(),
            left_behind: spec.left_behind.clone(),
            follows: spec
                .follows
                .as_ref()
                .filter(|follows| follows.copies > 0)
                .map(|follows| follows.names.clone())
                .unwrap_or_default(),
            sharing: self.snapshot_sharing(service),
            finished: self.finished_slots(service, spec),
            job: None,
        });
        let idle = match (&service.spec, service.shadowed_by) {
            (Err(reason), _) => Some(format!("this node cannot read its spec: {reason}")),
            (Ok(_), Some(other)) => {
                Some(format!("an older service has its name ({other}): it runs nothing"))
            }
            (Ok(_), None) => None,
        };
        let claims = self.view.claims().slots(service.id).map(|(slot, holders)| {
            let mut all: Vec<(NodeId, &Claim)> = holders.iter().map(|(n, c)| (*n, &**c)).collect();
            let live = |node: NodeId| self.view.members().holds_claims(node);
            let index = if let Slot::Index(index) = slot { index } else { 0 };
            let best = all.iter().filter(|(node, _)| live(*node)).max_by_key(|(node, claim)| {
                strength(claim, *node, race(service.id, index, *node, weight_of(cluster, *node)))
            });
            let best = best.map(|(node, _)| *node);
            all.sort_by_key(|(node, _)| (Reverse(Some(*node) == best), !live(*node), *node));
            let holding = |(node, claim): (NodeId, &Claim)| holding(node, live(node), claim);
            (slot, all.into_iter().map(holding).collect())
        });
        let mut believed = ServiceSnapshot {
            name: service.name().to_owned(),
            wants,
            idle,
            claims: claims.collect(),
            pending: self
                .pending_reasons(service)
                .into_iter()
                .map(|(index, text)| (Slot::Index(index), text))
                .collect(),
            count: spec.and_then(|spec| self.why_so_many(service, spec)),
        };
        let job = service.job.as_ref().zip(spec);
        let job = job.map(|(job, spec)| self.snapshot_job(job, spec, &believed));
        if let Some(wants) = &mut believed.wants {
            wants.job = job;
        }
        believed
    }

    /// By the records, and by what live nodes say of slots that they claim.
    fn finished_slots(&self, service: &Service, spec: &ServiceSpec) -> BTreeSet<Slot> {
        if spec.mode.is_job() || !spec.restart.ends_for_good() {
            return BTreeSet::new();
        }
        let standing = self.view.standing(service.id);
        let numbered = (1..=spec.replicas)
            .filter(|index| standing.is_some_and(|standing| standing.is_finished(*index)));
        let on_nodes = service.finished.done.slots().chain(service.finished.failed.slots());
        numbered
            .map(Slot::Index)
            .chain(on_nodes.filter(|slot| matches!(slot, Slot::Node(_))))
            .collect()
    }

    fn caveats(&self) -> Vec<String> {
        let mut caveats = Vec::new();
        if self.peers.is_settling() {
            caveats.push("this node has just started and still asks its peers".to_owned());
        }
        if self.peers.holds_back(self.handled) {
            caveats.push("this node doubts its own connection".to_owned());
        }
        for node in self.view.members().unheard(self.me, self.handled) {
            caveats.push(format!("what {} runs is not known yet", self.node_name(node)));
        }
        caveats
    }
}

fn holding(node: NodeId, live: bool, claim: &Claim) -> Holding {
    Holding {
        node,
        live,
        epoch: claim.epoch,
        phase: claim.phase,
        failures: claim.failures,
        task: claim.task.id,
        created: claim.task.created,
        since: claim.task.since,
        error: claim.task.error.as_deref().or(claim.task.on_its_way()).map(str::to_owned),
    }
}

impl Snapshot {
    /// What people call a node.
    pub fn name(&self, node: NodeId) -> String {
        match self.members.get(&node) {
            Some(member) if !member.name.is_empty() => member.name.clone(),
            _ => node.to_string(),
        }
    }

    /// (alive, all) members, as `majority` counts them.
    pub fn quorum(&self) -> (usize, usize) {
        let belong = self.members.values().filter(|member| member.belongs);
        let alive = belong.clone().filter(|member| member.counted).count();
        (alive, belong.count())
    }

    fn has_majority(&self) -> bool {
        let (alive, all) = self.quorum();
        alive * 2 > all
    }

    fn empty_cluster(&self) -> Cluster {
        Cluster::new(self.members.values().filter_map(|member| member.host.clone()))
    }

    /// Hosts with the load of every live claim.
    fn cluster(&self) -> Cluster {
        let mut cluster = self.empty_cluster();
        for service in self.services.values() {
            let Some(wants) = &service.wants else { continue };
            for claim in service.claims.values().flatten().filter(|claim| wants.runs(claim)) {
                cluster.add_load(claim.node, &wants.request);
            }
        }
        cluster
    }
}

impl ServiceSnapshot {
    /// The best live claim on a slot.
    pub fn holder(&self, slot: Slot) -> Option<&Holding> {
        self.claims.get(&slot)?.first().filter(|claim| claim.live)
    }

    /// The live claims on each numbered slot, the best first.
    fn claimants(&self) -> BTreeMap<u32, Vec<Holder>> {
        let runs = |claim: &&Holding| self.wants.as_ref().is_some_and(|wants| wants.runs(claim));
        let live = |claims: &[Holding]| -> Vec<Holder> {
            let live = claims.iter().filter(runs);
            live.map(|claim| Holder { node: claim.node, settled: claim.serves() }).collect()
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
