//! Read-only queries: copies of the node's state in Docker's terms, made on demand.

mod alerts;
mod all_clear;
mod backups;
mod components;
pub mod coverage;
pub mod deploy;
mod deploy_alerts;
pub mod documents;
mod floating;
mod images;
pub mod incidents;
mod member_groups;
pub mod networks;
mod notifications;
mod operations;
mod outages;
pub mod preview;
mod primaries;
mod problems;
mod progress;
pub mod project_ports;
mod releases;
mod sharing;
mod spec_warnings;
pub mod tasks;
pub mod trust;
pub mod volumes;

use std::collections::BTreeSet;

use membership::id::{CellId, ClusterId, NodeId, ServiceId};
use membership::member::Health;
use membership::record::{Digest, Kind};
use membership::time::Wall;
use serde_json::Value;
use shoal_model::io::answers::{
    ConflictInfo, JobInfo, JobState, MemberInfo, ServiceInfo, UpdateStatus,
};
use shoal_model::io::paths::PathInfo;
use shoal_model::io::problem::{Problem, ProblemKind};
use shoal_model::reason::Wait;
use shoal_model::slot::{Phase, SlotId, TaskState};
use shoal_model::spec::Mode;
use shoal_model::spec::json::{LazySpec, name_of};

use crate::desired::assets::asset_of;
use crate::desired::conflict_copies::{self, ConflictCopyRecord};
use crate::desired::documents::Document;
use crate::desired::job::Job;
use crate::desired::services::{Service, without_secrets};
use crate::node::Node;
use crate::slots::gates::describe_gate;
use crate::view::members::{MemberEntry, node_version};
use crate::view::occupancy::is_desired;

/// A value that tells whether a node's state has changed: the digest of its records, the version of its view, and
/// whether it is in its initial sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Revision(Digest, u64, bool);

impl Node {
    pub fn me(&self) -> NodeId {
        self.env.me
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.env.cluster_id
    }

    pub fn cell(&self) -> CellId {
        self.env.cell
    }

    pub fn is_syncing(&self) -> bool {
        self.peers.in_initial_sync()
    }

    /// Returns the numbers of (alive, all) members, as the `majority` policy counts them.
    pub fn quorum(&self) -> (usize, usize) {
        self.env.view.members().quorum()
    }

    /// The digest of this node's desired state: equal on nodes that hold the same records.
    pub fn root(&self) -> Digest {
        self.env.view.registers().root()
    }

    /// A value that changes with the records, the members, the claims and the end of the initial sync.
    pub fn revision(&self) -> Revision {
        Revision(self.root(), self.env.view.version(), self.is_syncing())
    }

    pub fn services(&self) -> Vec<ServiceInfo> {
        self.env.view.services().iter().map(|service| self.service_view(service)).collect()
    }

    /// The services whose id and name each begin with one of the prefixes, ordered by id. An empty list allows any.
    pub fn services_with_prefixes(&self, ids: &[String], names: &[String]) -> Vec<ServiceInfo> {
        let services = self.env.view.services();
        let by_id = BTreeSet::from_iter(ids.iter().flat_map(|id| services.with_id_prefix(id)));
        let by_name = names.iter().flat_map(|name| services.index().with_name_prefix(name));
        let matching = match (ids, names) {
            ([], []) => return self.services(),
            (_, []) => by_id,
            ([], _) => by_name.collect(),
            _ => by_name.filter(|id| by_id.contains(id)).collect(),
        };
        matching.into_iter().filter_map(|id| self.service(id)).collect()
    }

    pub fn service(&self, id: ServiceId) -> Option<ServiceInfo> {
        self.env.view.services().get(id).map(|service| self.service_view(service))
    }

    /// The service with this full id, or else the one that owns this name.
    pub fn find_service(&self, reference: &str) -> Option<ServiceInfo> {
        let services = self.env.view.services();
        let by_id = reference.parse().ok().and_then(|id| services.get(id));
        let by_id = by_id.filter(|service| service.id.to_string() == reference);
        by_id.or_else(|| services.named(reference)).map(|service| self.service_view(service))
    }

    /// The jobs of `shoal run`.
    pub fn one_offs(&self) -> Vec<ServiceInfo> {
        let all = self.env.view.services().iter();
        let one_offs = all.filter(|service| service.submitted.one_off_node().is_some());
        one_offs.map(|service| self.service_view(service)).collect()
    }

    fn service_view(&self, service: &Service) -> ServiceInfo {
        let (running, completed, desired) = match &service.job {
            Some(job) => self.count_job(service, job),
            None => self.count(service),
        };
        ServiceInfo {
            id: service.id,
            version: service.version(),
            created: Wall(service.created.ms),
            updated: service.updated(),
            name: service.name().to_owned(),
            spec: LazySpec::new(&service.api_spec, Some(&service.submitted)),
            previous_spec: service.previous(),
            update_status: service.rollout.as_ref().filter(|_| service.origin.is_none()).map(
                |rollout| {
                    let gate = rollout.is_running().then(|| match service.updates_on_delete() {
                        true => Some(Wait::PodDeletions.into()),
                        false => describe_gate(&self.env.view, &self.traffic, service),
                    });
                    let gate = gate.flatten();
                    UpdateStatus {
                        message: gate
                            .as_ref()
                            .map_or_else(|| rollout.message.clone(), ToString::to_string),
                        gate,
                        ..rollout.status()
                    }
                },
            ),
            running,
            desired,
            completed,
            job: service.job.as_ref().map(|job| JobInfo {
                iteration: job.iteration,
                executed: job.executed,
                is_idle: job.is_idle,
                next: job.schedule.as_ref().and_then(|schedule| schedule.next),
                state: self.job_state(service),
                last_success: self.env.view.last_success(service),
            }),
            gaps: service.active().map(|spec| spec.gaps.clone()).unwrap_or_default(),
            shadowed_by: service.shadowed_by,
            published: service.spec.as_ref().map_or(Vec::new(), |s| s.ingress_ports.clone()),
        }
    }

    fn job_state(&self, service: &Service) -> JobState {
        let view = &self.env.view;
        if !service.ended().failed.is_empty() {
            JobState::Failed
        } else if view.has_succeeded(service) {
            JobState::Succeeded
        } else if self.tasks.is_retrying(view, service) {
            JobState::Retrying
        } else if view.is_executing(service) {
            JobState::Running
        } else {
            JobState::Waiting
        }
    }

    /// Returns the numbers of running replicas, completed slots and desired slots.
    fn count(&self, service: &Service) -> (u64, u64, u64) {
        let (mut running, mut claimed) = (0, 0);
        let mut completed = service.finished.done.len() as u64;
        for (slot, holders) in self.env.view.claims().slots(service.id) {
            let is_desired = service.active().is_some_and(|spec| is_desired(spec, slot));
            let live =
                || holders.iter().filter(|(node, _)| self.env.view.members().holds_claims(*node));
            // A slot that is recorded as done but still claimed by a live node is counted by that claim instead.
            completed -= u64::from(service.finished.done.contains(slot) && live().next().is_some());
            if is_desired && live().next().is_some() {
                claimed += 1;
                running += live().filter(|(_, claim)| claim.is_running()).count() as u64;
                completed += u64::from(live().any(|(_, c)| c.phase == Phase::Complete));
            }
        }
        let desired = match service.spec.as_ref() {
            Ok(spec) if spec.mode == Mode::Replicated => u64::from(spec.replicas),
            _ => claimed,
        };
        (running, completed, desired)
    }

    /// Like `count`, for a job's current iteration. As in Swarm, the desired count is `MaxConcurrent` for a replicated
    /// job and the number of unfinished slots for a global job.
    fn count_job(&self, service: &Service, job: &Job) -> (u64, u64, u64) {
        let Some(spec) = service.active() else { return (0, 0, 0) };
        // These slots have succeeded according to their nodes, but no record says so yet.
        let mut unrecorded = BTreeSet::new();
        let (mut running, mut open) = (0, 0);
        for (slot, holders) in self.env.view.claims().slots(service.id) {
            let live =
                holders.iter().filter(|(node, _)| self.env.view.members().holds_claims(*node));
            for (_, claim) in live.filter(|(_, claim)| claim.task.template == spec.template) {
                let ended = claim.phase == Phase::Complete;
                running += u64::from(claim.is_running());
                open += u64::from(!ended && !job.ended.contains(slot));
                if ended
                    && claim.task.state == TaskState::Complete
                    && !job.ended.done.contains(slot)
                {
                    unrecorded.insert(slot);
                }
            }
        }
        let desired = match spec.mode {
            Mode::ReplicatedJob => u64::from(spec.max_concurrent),
            _ => open,
        };
        (running, (job.ended.done.len() + unrecorded.len()) as u64, desired)
    }

    /// Returns the slots that failed on this node and are temporarily left to other nodes.
    pub fn avoided_slots(&self) -> BTreeSet<SlotId> {
        self.slots.backed_off(self.env.handled)
    }

    /// Warnings about volumes and members that last for as long as their cause does.
    pub fn active_warnings(&self) -> Vec<Problem> {
        let mut warnings = self.env.view.persistent_warnings(self.env.handled);
        warnings.extend(ProblemKind::Path.of_cluster(self.peers.round_trip_warning(&self.env)));
        warnings
    }

    /// The active warnings that concern missing paths, NAT and round trips.
    pub fn path_warnings(&self) -> Vec<String> {
        let mut warnings = self.env.view.path_warnings();
        warnings.extend(self.peers.round_trip_warning(&self.env));
        warnings
    }

    /// The address at which other members see this node, if it is behind NAT.
    pub fn public_address(&self) -> Option<std::net::SocketAddr> {
        self.peers.public_address()
    }

    pub fn is_behind_nat(&self, member: NodeId) -> bool {
        self.env.view.is_behind_nat(member)
    }

    /// This node's path to a member, if they are connected.
    pub fn path_to(&self, member: NodeId) -> Option<PathInfo> {
        self.peers.path_to(&self.env, member)
    }

    /// Whether another member has this address, or had it when it left or was removed.
    pub fn is_known_address(&self, addr: std::net::SocketAddr) -> bool {
        let mut members = self.env.view.members().iter();
        members.any(|(id, member)| id != self.env.me && member.addr() == Some(addr))
    }

    /// Lists all members except removed ones.
    pub fn members(&self) -> Vec<MemberInfo> {
        let all = self.env.view.members().iter();
        // Hide the old entry of a reinstalled host.
        let has_nat = self.env.view.has_nat();
        let is_replaced = |old: &MemberEntry| {
            let mut others = self.env.view.members().iter().map(|(_, known)| known);
            !old.belongs()
                && !old.is_pending
                && others.any(|other| {
                    other.is_member()
                        && other.location(has_nat) == old.location(has_nat)
                        && other.name() == old.name()
                })
        };
        let visible = all
            .filter(|(id, known)| *id == self.env.me || !known.is_removed() && !is_replaced(known));
        visible.map(|(id, known)| self.member_view(id, known)).collect()
    }

    fn member_view(&self, id: NodeId, known: &MemberEntry) -> MemberInfo {
        let replicas = self.env.view.claims().replicas_of(id);
        let since = known.admission.as_ref().map_or(0, |a| a.since_ms);
        // A node knows its own name before it has published its profile.
        let own = (id == self.env.me).then(|| self.peers.profile().name.clone());
        MemberInfo {
            id,
            is_me: id == self.env.me,
            is_pending: known.is_pending,
            pool: known.pool.clone(),
            state: known.state,
            reason: known.reason.to_string(),
            since: known.since_wall,
            profile: known.profile.clone(),
            // Members do not publish every change of their reservations.
            health: known.health.clone().map(|health| {
                let load = if known.state.holds_claims() {
                    self.env.view.cluster().load(id)
                } else {
                    None
                };
                Health { reserved: load.map_or(health.reserved, |load| load.reserved), ..health }
            }),
            name: known.settings.name.clone().or(own).unwrap_or_else(|| known.name()),
            given_name: known.settings.name.clone(),
            addr: known.addr().map(|a| a.to_string()).unwrap_or_default(),
            role: known.role().to_owned(),
            availability: known.settings.availability,
            labels: known.settings.labels.clone(),
            version: node_version(known),
            created: Wall(since),
            updated: Wall(known.settings.stamp.ms.max(since)),
            replicas: u32::try_from(replicas).unwrap_or(u32::MAX),
        }
    }

    /// Lists the undismissed edits that lost against a concurrent one, and the conflict copies: volume data that a
    /// former writer kept because no other host has it.
    pub fn conflicts(&self) -> Vec<ConflictInfo> {
        let edits = self.env.view.open_conflicts().into_iter().map(|c| self.conflict_view(&c));
        let copies = conflict_copies::with_discarded(self.env.view.registers());
        let copies = copies.filter(|(_, _, discarded)| !discarded);
        edits.chain(copies.map(|(id, copy, _)| self.conflict_copy_view(id, &copy))).collect()
    }

    fn conflict_copy_view(&self, id: u128, copy: &ConflictCopyRecord) -> ConflictInfo {
        let text = copy.describe(&self.env.view.node_name(copy.host));
        let when = Wall(copy.since_ms);
        ConflictInfo { id, text, service: None, writer: copy.host, when, body: None }
    }

    /// Describes an edit that lost against a concurrent one. Its object may be gone, so the name is also looked for in
    /// the losing record.
    fn conflict_view(&self, conflict: &membership::registers::Conflict) -> ConflictInfo {
        let loser = &conflict.loser;
        let about = matches!(conflict.key.kind, Kind::Service | Kind::Scale);
        let service = about.then_some(ServiceId(conflict.key.id));
        let body = loser.body.as_deref().and_then(|b| serde_json::from_slice::<Value>(b).ok());
        let body = body.map(without_secrets);
        let named =
            service.and_then(|id| self.env.view.services().get(id)).map(|s| s.name().to_owned());
        let in_body = service.and(body.as_ref()).and_then(|body| name_of(&body["spec"]));
        let asset =
            asset_of(&conflict.key).and_then(|(kind, id)| self.env.view.assets().get(kind, id));
        let asset = asset.map(|asset| format!("{} {}", asset.kind.name(), asset.name()));
        let name = named
            .or(in_body.map(str::to_owned))
            .or(asset)
            .or_else(|| self.env.view.documents().name_of(&conflict.key).map(str::to_owned))
            .or_else(|| Some(Document::read(loser)?.name))
            .unwrap_or_else(|| format!("{:?}", conflict.key.kind));
        let winner =
            self.env.view.registers().get(&conflict.key).map(|r| self.env.view.node_name(r.writer));
        let edit = if loser.is_tombstone() {
            "the removal"
        } else if conflict.key.kind == Kind::Scale {
            "the replica count"
        } else {
            "the edit"
        };
        let text = format!(
            "CONFLICT {name}: {edit} made on {} was superseded by one made on {} at the same time; it is kept until it is dismissed",
            self.env.view.node_name(loser.writer),
            winner.unwrap_or_else(|| "another node".to_owned()),
        );
        ConflictInfo {
            id: conflict.id.id,
            text,
            service,
            writer: loser.writer,
            when: Wall(loser.stamp.ms),
            body,
        }
    }
}
