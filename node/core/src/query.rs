//! Read-only queries: copies of the node's state in Docker's terms, made on demand.

mod components;
pub mod documents;
mod images;
pub mod networks;
pub mod outages;
mod sharing;
mod spec_warnings;
pub mod trust;
pub mod volumes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{CellId, ClusterId, NodeId, ServiceId, TaskId};
use membership::member::Health;
use membership::record::{Digest, Kind};
use membership::time::Wall;
use serde_json::Value;
use shoal_model::io::answers::{
    ConflictInfo, DesiredState, JobInfo, MemberInfo, ServiceInfo, TaskInfo, UpdateStatus,
};
use shoal_model::slot::{Claim, Phase, Slot, SlotId, TaskState, TaskStatus};
use shoal_model::spec::Mode;
use shoal_model::spec::json::{LazySpec, name_of};

use crate::desired::assets::asset_of;
use crate::desired::conflict_copies::{self, ConflictCopyRecord};
use crate::desired::documents::Document;
use crate::desired::job::Job;
use crate::desired::services::{Service, without_secrets};
use crate::node::Node;
use crate::slots::gates::describe_gate;
use crate::slots::takeover::pending_reasons;
use crate::view::members::{MemberEntry, node_version};
use crate::view::occupancy::is_desired;

/// See [`Node::revision`].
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
                    let gate = rollout
                        .is_running()
                        .then(|| describe_gate(&self.env.view, &self.traffic, service));
                    UpdateStatus {
                        message: gate.flatten().unwrap_or_else(|| rollout.message.clone()),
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
            }),
            gaps: service.active().map(|spec| spec.gaps.clone()).unwrap_or_default(),
            shadowed_by: service.shadowed_by,
            published: service.spec.as_ref().map_or(Vec::new(), |s| s.ingress_ports.clone()),
        }
    }

    /// Returns the numbers of running replicas, completed slots and desired slots.
    fn count(&self, service: &Service) -> (u64, u64, u64) {
        let (mut running, mut completed, mut claimed) = (0, 0, 0);
        for (slot, holders) in self.env.view.claims().slots(service.id) {
            let is_desired = service.active().is_some_and(|spec| is_desired(spec, slot));
            let live =
                || holders.iter().filter(|(node, _)| self.env.view.members().holds_claims(*node));
            if is_desired && live().next().is_some() {
                claimed += 1;
                running += live().filter(|(_, claim)| claim.is_running()).count() as u64;
                completed += u64::from(live().any(|(_, c)| c.phase == Phase::Complete));
            }
        }
        // Add the completed slots that no live node claims any more, from the records.
        let is_claimed = |slot: &Slot| {
            let mut holders =
                self.env.view.claims().on(SlotId { service: service.id, slot: *slot }).iter();
            holders.any(|(node, _)| self.env.view.members().holds_claims(*node))
        };
        completed += service.finished.done.slots().filter(|slot| !is_claimed(slot)).count() as u64;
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
        let mut done: BTreeSet<Slot> = job.ended.done.slots().collect();
        let (mut running, mut open) = (0, 0);
        for (slot, holders) in self.env.view.claims().slots(service.id) {
            let live =
                holders.iter().filter(|(node, _)| self.env.view.members().holds_claims(*node));
            for (_, claim) in live.filter(|(_, claim)| claim.task.template == spec.template) {
                let ended = claim.phase == Phase::Complete;
                running += u64::from(claim.is_running());
                open += u64::from(!ended && !job.ended.contains(slot));
                if ended && claim.task.state == TaskState::Complete {
                    done.insert(slot);
                }
            }
        }
        let desired = match spec.mode {
            Mode::ReplicatedJob => u64::from(spec.max_concurrent),
            _ => open,
        };
        (running, done.len() as u64, desired)
    }

    /// Lists all tasks known to this node: claimed, pending and finished.
    pub fn tasks(&self) -> Vec<TaskInfo> {
        let mut tasks = Vec::new();
        let removed = self
            .env
            .view
            .claims()
            .services()
            .filter(|id| self.env.view.services().get(*id).is_none());
        for id in self.env.view.services().ids().chain(removed) {
            self.tasks_of(id, &mut tasks);
        }
        tasks
    }

    pub fn tasks_of(&self, id: ServiceId, tasks: &mut Vec<TaskInfo>) {
        let service = self.env.view.services().get(id);
        let first = tasks.len();
        for (_, holders) in self.env.view.claims().slots(id) {
            for (node, claim) in holders.iter().filter(|(_, claim)| !claim.is_lingering()) {
                let live = self.env.view.members().holds_claims(*node);
                let desired = match service {
                    Some(service) if live => desired_of(service, claim),
                    _ => DesiredState::Shutdown,
                };
                tasks.push(self.task_view(id, service, Some(*node), claim.task.clone(), desired));
            }
        }
        self.add_pending_tasks(id, service, tasks);
        self.add_pending_global_job_tasks(service, tasks);
        self.add_recorded_tasks(id, service, first, tasks);
        self.add_placeholder_tasks(id, service, first, tasks);
        // A slot's last attempt is in both its claim and the history while its owner waits to retry.
        let listed: BTreeSet<TaskId> = tasks[first..].iter().map(|t| t.status.id).collect();
        let mut ended: Vec<(NodeId, &TaskStatus)> = self
            .ended_tasks(id)
            .filter(|(_, task)| service.is_some() && !listed.contains(&task.id))
            .filter(|(_, task)| !is_scaled_away(service, task.slot))
            .collect();
        // Each node applies the retention limit per slot. Apply it again across nodes, keeping the newest tasks. As in
        // Swarm, the slot's current task counts towards the limit.
        ended.sort_by_key(|(_, task)| (task.slot, Reverse(task.created), task.id));
        let mut shown: BTreeMap<Slot, usize> = BTreeMap::new();
        for task in &tasks[first..] {
            *shown.entry(task.slot()).or_default() += 1;
        }
        for (node, task) in ended {
            let shown = shown.entry(task.slot).or_default();
            *shown += 1;
            if *shown <= self.tasks.retention() {
                let desired = DesiredState::Shutdown;
                tasks.push(self.task_view(id, service, Some(node), task.clone(), desired));
            }
        }
    }

    /// The tasks of a service in the histories of all nodes.
    fn ended_tasks(&self, id: ServiceId) -> impl Iterator<Item = (NodeId, &TaskStatus)> {
        let others = self.env.view.histories_of(id);
        let others = others.flat_map(|((_, node), ended)| ended.iter().map(|t| (*node, t)));
        let mine = self.tasks.history().get(&id).into_iter().flatten().map(|t| (self.env.me, t));
        mine.chain(others)
    }

    /// Adds finished tasks that exist only in the records, because their nodes have released them or are gone.
    fn add_recorded_tasks(
        &self,
        id: ServiceId,
        service: Option<&Service>,
        first: usize,
        tasks: &mut Vec<TaskInfo>,
    ) {
        let Some(service) = service else { return };
        let mut listed: BTreeSet<TaskId> = tasks[first..].iter().map(|t| t.status.id).collect();
        for task in &service.ended().tasks {
            if listed.insert(task.status.id) {
                let desired = desired_of_ended(service, task.status.state);
                let status = task.status.clone();
                tasks.push(self.task_view(id, Some(service), Some(task.node), status, desired));
            }
        }
    }

    /// Adds placeholder tasks for finished slots whose status is no longer recorded, as in services with thousands of
    /// slots.
    fn add_placeholder_tasks(
        &self,
        id: ServiceId,
        service: Option<&Service>,
        first: usize,
        tasks: &mut Vec<TaskInfo>,
    ) {
        let Some(service) = service else { return };
        let (ended, Some(spec)) = (service.ended(), service.active()) else { return };
        let current = tasks[first..].iter().filter(|t| t.status.template == spec.template);
        let over = current.filter(|t| t.state().is_terminal());
        let listed: BTreeSet<Slot> = over.map(TaskInfo::slot).collect();
        let done = ended.done.slots().map(|slot| (slot, TaskState::Complete));
        let failed = ended.failed.slots().map(|slot| (slot, TaskState::Failed));
        for (slot, state) in done.chain(failed).filter(|(slot, _)| !listed.contains(slot)) {
            let desired = desired_of_ended(service, state);
            let status = TaskStatus {
                state,
                message: "ended".to_owned(),
                ..placeholder_task(service, SlotId { service: id, slot })
            };
            let node = if let Slot::Node(node) = slot { Some(node) } else { None };
            tasks.push(self.task_view(id, Some(service), node, status, desired));
        }
    }

    fn add_pending_tasks(
        &self,
        id: ServiceId,
        service: Option<&Service>,
        tasks: &mut Vec<TaskInfo>,
    ) {
        let Some(service) = service else { return };
        let slots: Vec<u32> = match (service.active(), &service.job) {
            (Some(spec), None) if spec.mode == Mode::Replicated => {
                spec.gaps.slots(spec.replicas).collect()
            }
            (Some(_), Some(job)) => job.due.iter().copied().collect(),
            // A shadowed service shows one task that explains why it does not run.
            (None, _) => vec![1],
            (Some(_), None) => return,
        };
        let desired =
            if service.job.is_some() { DesiredState::Complete } else { DesiredState::Running };
        let mut reasons = None;
        for index in slots {
            let slot_id = SlotId { service: id, slot: Slot::Index(index) };
            if service.ended().contains(slot_id.slot) {
                continue;
            }
            let held = self.env.view.claims().on(slot_id);
            if held.iter().any(|(node, _)| self.env.view.members().holds_claims(*node)) {
                continue;
            }
            let reasons = reasons.get_or_insert_with(|| {
                pending_reasons(&self.env, &self.peers, &self.store, service)
            });
            let status = TaskStatus {
                error: reasons.get(&index).cloned(),
                ..placeholder_task(service, slot_id)
            };
            tasks.push(self.task_view(id, Some(service), None, status, desired));
        }
    }

    /// Adds a task for each node that has yet to claim its slot of a global job. Docker's CLI takes the first task list
    /// that it sees for the whole job, and would report completion early.
    fn add_pending_global_job_tasks(&self, service: Option<&Service>, tasks: &mut Vec<TaskInfo>) {
        let Some(service) = service else { return };
        for node in self.env.view.unclaimed_job_nodes(service) {
            let slot_id = SlotId { service: service.id, slot: Slot::Node(node) };
            let (status, desired) = (placeholder_task(service, slot_id), DesiredState::Complete);
            tasks.push(self.task_view(service.id, Some(service), Some(node), status, desired));
        }
    }

    fn task_view(
        &self,
        id: ServiceId,
        service: Option<&Service>,
        node: Option<NodeId>,
        mut status: TaskStatus,
        desired: DesiredState,
    ) -> TaskInfo {
        // Swarm has no state for a frozen task, so it is shown like one that is not ready.
        if status.freeze_reason().is_some() {
            status.state = status.state.min(TaskState::Starting);
            status.message = "frozen".to_owned();
        }
        let template = service.and_then(Service::active).map(|s| s.template);
        let job = service.and_then(|service| service.job.as_ref());
        TaskInfo {
            iteration: job.map(|job| job.iteration_of(status.template)),
            service: id,
            service_name: service.map(|s| s.name().to_owned()).unwrap_or_default(),
            node,
            up_to_date: template == Some(status.template),
            template: service
                .map(|s| Arc::clone(&s.version_of(status.template).task_template))
                .unwrap_or_default(),
            version: service.map_or(0, Service::version),
            status,
            desired,
        }
    }

    /// Returns the slots that failed on this node and are temporarily left to other nodes.
    pub fn avoided_slots(&self) -> BTreeSet<SlotId> {
        self.slots.backed_off(self.env.handled)
    }

    /// Warnings about volumes and members that last for as long as their cause does.
    pub fn active_warnings(&self) -> Vec<String> {
        self.env.view.persistent_warnings()
    }

    /// Lists all members except removed ones.
    pub fn members(&self) -> Vec<MemberInfo> {
        let all = self.env.view.members().iter();
        // Hide the old entry of a reinstalled host.
        let is_replaced = |old: &MemberEntry| {
            let mut others = self.env.view.members().iter().map(|(_, known)| known);
            !old.belongs()
                && !old.is_pending
                && others.any(|other| {
                    other.is_member() && other.addr() == old.addr() && other.name() == old.name()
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
            reason: known.reason.clone(),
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

    /// Lists the undismissed losing edits and the conflict copies.
    pub fn conflicts(&self) -> Vec<ConflictInfo> {
        let edits = self.env.view.open_conflicts().into_iter().map(|c| self.conflict_view(&c));
        let copies = conflict_copies::with_discarded(self.env.view.registers());
        let copies = copies.filter(|(_, _, discarded)| !discarded);
        edits.chain(copies.map(|(id, copy, _)| self.conflict_copy_view(id, &copy))).collect()
    }

    fn conflict_copy_view(&self, id: u128, copy: &ConflictCopyRecord) -> ConflictInfo {
        let text = format!(
            "VOLUME {0}: a conflict copy on {1}, with data of volume {2} that no other host has. Inspect it with `shoal volume export {0} | tar -tv`, make it the current data with `shoal volume promote {0}`, or delete it with `shoal volume rm {0}`",
            copy.name,
            self.env.view.node_name(copy.host),
            copy.volume,
        );
        let when = Wall(copy.since_ms);
        ConflictInfo { id, text, service: None, writer: copy.host, when, body: None }
    }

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

/// Returns the desired state of a claimed task.
fn desired_of(service: &Service, claim: &Claim) -> DesiredState {
    let Some(spec) = service.active() else { return DesiredState::Shutdown };
    let complete = claim.phase == Phase::Complete;
    if let Some(job) = &service.job {
        let current = claim.task.template == spec.template;
        let ended_well = complete && claim.task.state == TaskState::Complete;
        let is_desired = current && (ended_well || !complete && job.is_due(claim.slot));
        return if is_desired { DesiredState::Complete } else { DesiredState::Shutdown };
    }
    let is_desired = is_desired(spec, claim.slot) && !complete;
    if is_desired { DesiredState::Running } else { DesiredState::Shutdown }
}

/// Returns the desired state of a finished task. As in Swarm, it is `Complete` only for a job.
fn desired_of_ended(service: &Service, state: TaskState) -> DesiredState {
    let complete = service.job.is_some() && state == TaskState::Complete;
    if complete { DesiredState::Complete } else { DesiredState::Shutdown }
}

/// Whether a slot was removed by scaling down. As in Swarm, its tasks are not listed.
fn is_scaled_away(service: Option<&Service>, slot: Slot) -> bool {
    match (service.and_then(Service::active), slot) {
        (Some(spec), Slot::Index(index)) if spec.mode == Mode::Replicated => {
            !is_desired(spec, Slot::Index(index))
        }
        (Some(spec), Slot::Index(index)) => index >= spec.replicas,
        _ => false,
    }
}

/// Returns a placeholder `pending` status for a slot without a known task.
fn placeholder_task(service: &Service, slot_id: SlotId) -> TaskStatus {
    let job = service.job.as_ref();
    // Clients need an id that is stable while the slot is pending.
    let execution = job.map_or(String::new(), |job| format!(" {}", job.iteration));
    let text = format!("pending {} {}{execution}", slot_id.service, slot_id.slot);
    let id = TaskId(Digest::of_bytes(text.as_bytes()).0);
    let template = service.active().map(|s| s.template).unwrap_or_default();
    TaskStatus {
        message: "waiting for a node".to_owned(),
        ..TaskStatus::new(id, slot_id.slot, template, TaskState::Pending, service.updated())
    }
}
