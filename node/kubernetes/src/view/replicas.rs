//! Finds the pods of a workload among the tasks of its service.
//!
//! A pod is named after its slot, and its uid comes from the id of its task. An attempt after a failure on the same node keeps that
//! uid. A task that was stopped on purpose, or lost with its node, ends the pod, and the next one has another uid. The successor of a
//! Deployment's deleted pod also takes its name from the id.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::Range;

use membership::id::{NodeId, TaskId};
use membership::time::Wall;
use shoal_core::view::networks::EndpointPhase;
use shoal_model::io::answers::{DesiredState, TaskInfo};
use shoal_model::reason::{Reason, Wait};
use shoal_model::slot::{Slot, TaskState, TaskStatus};
use shoal_model::spec::controller::{is_same_pod, name_suffix, pod_uid};

use super::Workload;
use crate::manifest::Kind;
use crate::names;
use crate::stored::Revision;
use crate::translate::hostname_stem;

/// The stage of a pod's latest attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Unscheduled,
    Creating,
    /// Its containers have started.
    Running {
        is_ready: bool,
    },
    /// Its containers are being stopped, and the pod ends with them.
    Terminating,
    /// It has ended, and waits for the next attempt.
    BackingOff,
    Succeeded,
    Failed,
}

#[derive(Clone, Debug)]
pub(super) struct Replica<'a> {
    pub name: String,
    pub uid: String,
    pub slot: Slot,
    /// It stands for this many pods in consecutive slots. Only pods without a node are combined.
    pub count: u32,
    pub revision: &'a Revision,
    pub is_updated: bool,
    pub node: Option<NodeId>,
    pub address: Option<Ipv4Addr>,
    pub stage: Stage,
    /// When the pod was created, and when it entered its stage.
    pub created: Wall,
    pub since: Wall,
    pub task: Option<TaskId>,
    pub status: Option<&'a TaskStatus>,
    /// Why it is not ready.
    pub problem: Option<&'a Reason>,
    pub restarts: u32,
    /// The latest attempt that has ended, and its node.
    pub previous: Option<&'a TaskInfo>,
}

impl Replica<'_> {
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.stage, Stage::Succeeded | Stage::Failed)
    }

    pub(super) fn is_ready(&self) -> bool {
        self.stage == Stage::Running { is_ready: true }
    }

    /// The part of the name that the pods of other slots share, and the slots that it stands for.
    pub(super) fn numbering(&self) -> (&str, Range<u32>) {
        match (self.slot, self.name.rsplit_once('-')) {
            (Slot::Index(index), Some((stem, _))) => {
                (stem, index..index.saturating_add(self.count))
            }
            _ => (&self.name, 0..1),
        }
    }

    /// The position of a pod among those that it stands for.
    pub(super) fn offset_of(&self, name: &str) -> Option<u32> {
        if name == self.name {
            return Some(0);
        }
        let (stem, first) = self.name.rsplit_once('-')?;
        let number: u32 = name.rsplit_once('-')?.1.parse().ok()?;
        let offset = number.checked_sub(first.parse().ok()?)?;
        ((1..self.count).contains(&offset) && name == format!("{stem}-{number}")).then_some(offset)
    }
}

/// The number of pods that pass a test.
pub(super) fn count(replicas: &[Replica], test: impl Fn(&Replica) -> bool) -> u64 {
    replicas.iter().filter(|replica| test(replica)).map(|replica| u64::from(replica.count)).sum()
}

fn has_ended(task: &TaskInfo) -> bool {
    matches!(task.state(), TaskState::Complete | TaskState::Failed | TaskState::Rejected)
}

impl Workload {
    fn is_job(&self) -> bool {
        self.service.info.job.is_some()
    }

    /// The name of the Job that a CronJob shows for its latest run.
    pub(super) fn run_name(&self) -> Option<String> {
        // A tick that runs nothing leaves no Job.
        let has_work = self.service.info.spec.fields().mode.count() != Some(0);
        let is_scheduled = self.manifest.kind == Kind::CronJob && has_work;
        let run = self.service.info.job.filter(|job| is_scheduled && !job.is_idle)?;
        Some(format!("{}-{}", self.name(), run.executed.0 / 60_000))
    }

    fn revision_of<'a>(&'a self, task: &TaskInfo, current: &'a Revision) -> &'a Revision {
        if task.up_to_date {
            return current;
        }
        let revisions = &self.stored.revisions;
        let known = revisions.iter().rfind(|revision| revision.id == task.status.template.0);
        known.or(revisions.first()).unwrap_or(current)
    }

    /// The name of a task's pod. The earlier runs of a CronJob have none.
    pub fn pod_of(&self, task: &TaskInfo) -> Option<String> {
        let revision = self.revision_of(task, self.stored.revisions.last()?);
        (!self.is_job() || task.up_to_date)
            .then(|| self.pod_name(revision, task.slot(), Some(task.id())))
    }

    fn pod_name(&self, revision: &Revision, slot: Slot, task: Option<TaskId>) -> String {
        let kind = self.manifest.kind;
        let slot_text = slot.to_string();
        let stem =
            self.run_name().unwrap_or_else(|| hostname_stem(kind, self.name(), &revision.hash));
        match kind {
            Kind::Pod => self.name().to_owned(),
            Kind::StatefulSet => format!("{stem}-{}", slot.index()),
            Kind::DaemonSet => format!("{stem}-{slot_text:.8}"),
            Kind::Deployment => {
                format!("{stem}-{}", task.and_then(name_suffix).unwrap_or(slot_text))
            }
            _ => format!("{stem}-{slot_text}"),
        }
    }

    pub(super) fn replicas(&self) -> Vec<Replica<'_>> {
        let Some(current) = self.stored.revisions.last() else { return Vec::new() };
        let endpoints: BTreeMap<_, _> =
            self.service.endpoints.iter().map(|(_, endpoint)| (endpoint.task, endpoint)).collect();
        let mut replicas = Vec::new();
        for (slot, tasks) in self.tasks_by_slot() {
            let desired = tasks.iter().filter(|task| task.desired <= DesiredState::Complete);
            let may_end = self.is_job() || self.manifest.kind == Kind::Pod;
            let finished =
                || tasks.iter().rfind(|task| may_end && task.up_to_date && has_ended(task));
            let Some(task) =
                desired.max_by_key(|task| task.state() == TaskState::Running).or_else(finished)
            else {
                continue;
            };
            let mut replica = self.of_task(task, &tasks, current);
            let is_replaced = !task.up_to_date && self.service.updating.contains(&slot);
            match is_replaced.then(|| self.replacement(task, &tasks, current)) {
                Some(next) if self.manifest.kind == Kind::Deployment => replicas.push(next),
                // It would have the same name, so the old pod reports why it cannot start.
                next => replica.problem = replica.problem.or(next.and_then(|next| next.problem)),
            }
            replicas.push(replica);
        }
        for node in &self.service.unclaimed {
            replicas.push(Replica {
                node: Some(*node),
                ..self.pending(Slot::Node(*node), current, &[])
            });
        }
        let stopping = self
            .service
            .endpoints
            .iter()
            .filter(|(_, endpoint)| endpoint.phase == EndpointPhase::Draining);
        let stopping: BTreeMap<_, _> = stopping
            .map(|(node, endpoint)| ((Some(*node), endpoint.slot), endpoint.task))
            .collect();
        let reuses_names = matches!(self.manifest.kind, Kind::StatefulSet | Kind::DaemonSet);
        for replica in &mut replicas {
            // In a stop-first update the claim shows the new task, but the name belongs to the old pod until that is gone.
            if let Some(task) = stopping.get(&(replica.node, replica.slot))
                && reuses_names
                && replica.stage == Stage::Creating
            {
                let revision = self.stored.revisions.iter().nth_back(1).unwrap_or(current);
                *replica = Replica {
                    node: replica.node,
                    stage: Stage::Terminating,
                    is_updated: false,
                    ..self.with_task(*task, replica.slot, revision, &[])
                };
            }
            replica.address =
                replica.task.and_then(|task| Some(endpoints.get(&task)?.addresses.first()?.1));
        }
        replicas
    }

    /// The replicas, and the pods that remain in slots that the workload no longer has. Only their addresses show those.
    pub(super) fn pods(&self) -> Vec<Replica<'_>> {
        let mut pods = self.replicas();
        let is_stateful = self.manifest.kind == Kind::StatefulSet;
        // An address does not tell its template, which during an update may be an older one with other names.
        if self.is_job() || !is_stateful && !self.service.updating.is_empty() {
            return pods;
        }
        let Some(current) = self.stored.revisions.last() else { return pods };
        let mut slots = BTreeSet::from_iter(pods.iter().map(|pod| pod.slot));
        let mut by_slot = self.tasks_by_slot();
        for (node, endpoint) in &self.service.endpoints {
            let is_repeat = |run: &Range<u32>| matches!(endpoint.slot, Slot::Index(index) if run.contains(&index));
            let stage = match endpoint.phase {
                EndpointPhase::Draining => Stage::Terminating,
                // It waits for its turn to stop.
                _ if is_stateful => {
                    Stage::Running { is_ready: endpoint.phase == EndpointPhase::Ready }
                }
                EndpointPhase::Starting => continue,
                _ => Stage::Terminating,
            };
            if !slots.insert(endpoint.slot) || self.service.tasks.repeats.values().any(is_repeat) {
                continue;
            }
            let tasks = by_slot.remove(&endpoint.slot).unwrap_or_default();
            pods.push(Replica {
                node: Some(*node),
                address: endpoint.addresses.first().map(|(_, address)| *address),
                stage,
                ..self.with_task(endpoint.task, endpoint.slot, current, &tasks)
            });
        }
        pods
    }

    /// The tasks of each slot, oldest first. A job has only those of its current execution.
    fn tasks_by_slot(&self) -> BTreeMap<Slot, Vec<&TaskInfo>> {
        let mut by_slot: BTreeMap<Slot, Vec<&TaskInfo>> = BTreeMap::new();
        let tasks =
            self.service.tasks.distinct.iter().filter(|task| !self.is_job() || task.up_to_date);
        tasks.for_each(|task| by_slot.entry(task.slot()).or_default().push(task));
        by_slot
            .values_mut()
            .for_each(|tasks| tasks.sort_by_key(|task| (task.status.created, task.id())));
        by_slot
    }

    /// One of the pods that `first` stands for.
    pub(super) fn repeat<'a>(&'a self, first: &Replica<'a>, offset: u32) -> Replica<'a> {
        let mut pod = Replica { count: 1, ..first.clone() };
        if let (Slot::Index(index), 1..) = (first.slot, offset) {
            let Replica { name, uid, slot, .. } =
                self.pending(Slot::Index(index + offset), first.revision, &[]);
            pod = Replica { name, uid, slot, ..pod };
        }
        pod
    }

    /// A pod without a task. `tasks` are those of its slot, oldest first.
    fn pending<'a>(
        &'a self,
        slot: Slot,
        revision: &'a Revision,
        tasks: &[&'a TaskInfo],
    ) -> Replica<'a> {
        let is_own = |task: &&&TaskInfo| self.is_job() || task.status.template.0 == revision.id;
        let own = Vec::from_iter(tasks.iter().filter(is_own).copied());
        let was_stopped =
            |task: &&TaskInfo| task.desired > DesiredState::Complete && !has_ended(task);
        let first = own.iter().rposition(was_stopped).map_or(0, |at| at + 1);
        let predecessor = first.checked_sub(1).map(|at| own[at].id());
        let name = self.pod_name(revision, slot, None);
        let uid = match self.manifest.kind {
            Kind::Pod => self.uid(),
            _ => names::derived_uid(&format!(
                "{} {name} {} {predecessor:?}",
                self.uid(),
                revision.hash
            )),
        };
        let created = own.get(first).map_or(Wall(revision.created_ms), |task| task.status.created);
        let ended = || {
            own[first..].iter().filter(|task| has_ended(task) && task.status.container.is_some())
        };
        Replica {
            name,
            uid,
            slot,
            count: 1,
            revision,
            is_updated: self
                .stored
                .revisions
                .last()
                .is_some_and(|last| last.number == revision.number)
                && !self.is_paused_behind(),
            node: None,
            address: None,
            stage: Stage::Creating,
            created,
            since: created,
            task: None,
            status: None,
            problem: None,
            restarts: ended().count() as u32,
            previous: ended().next_back().copied(),
        }
    }

    /// The pod of a task that a node has created.
    fn with_task<'a>(
        &'a self,
        id: TaskId,
        slot: Slot,
        revision: &'a Revision,
        tasks: &[&'a TaskInfo],
    ) -> Replica<'a> {
        let base = Replica { task: Some(id), ..self.pending(slot, revision, tasks) };
        if self.manifest.kind == Kind::Pod {
            return base;
        }
        let own = || tasks.iter().filter(|task| is_same_pod(task.id(), id));
        Replica {
            name: self.pod_name(revision, slot, Some(id)),
            uid: pod_uid(id),
            created: own().next().map_or(base.created, |task| task.status.created),
            restarts: own().filter(|task| has_ended(task) && task.status.has_started()).count()
                as u32,
            ..base
        }
    }

    fn of_task<'a>(
        &'a self,
        task: &'a TaskInfo,
        tasks: &[&'a TaskInfo],
        current: &'a Revision,
    ) -> Replica<'a> {
        let revision = self.revision_of(task, current);
        let is_final = task.desired > DesiredState::Complete
            || self.is_job() && task.state() == TaskState::Complete;
        // Kubernetes would not have created such a pod yet.
        let awaits_predecessor = task.state() == TaskState::Assigned
            && matches!(task.status.error, Some(Reason::Waiting(Wait::Predecessor { .. })));
        let stage = match task.state() {
            _ if awaits_predecessor => Stage::Unscheduled,
            TaskState::Running | TaskState::Starting
                if self.service.stopping.contains(&task.id()) =>
            {
                Stage::Terminating
            }
            _ if task.node.is_none() && !task.state().is_terminal() => Stage::Unscheduled,
            TaskState::Running => Stage::Running { is_ready: true },
            TaskState::Starting => Stage::Running { is_ready: false },
            TaskState::Complete if is_final => Stage::Succeeded,
            TaskState::Failed | TaskState::Rejected if is_final => Stage::Failed,
            TaskState::Complete | TaskState::Failed | TaskState::Rejected => Stage::BackingOff,
            _ => Stage::Creating,
        };
        let base = match task.node {
            Some(_) => self.with_task(task.id(), task.slot(), revision, tasks),
            None => self.pending(task.slot(), revision, tasks),
        };
        // The history is short, and the claim counts all consecutive failures.
        let failures = self.service.failures.get(&task.id());
        let attempts = match failures {
            Some(failures) if task.up_to_date && base.restarts > 0 => base.restarts.max(*failures),
            _ => base.restarts,
        };
        Replica {
            is_updated: base.is_updated && task.up_to_date,
            count: 1 + self
                .service
                .tasks
                .repeats
                .get(&task.id())
                .map_or(0, |slots| slots.end - slots.start),
            node: if awaits_predecessor { None } else { task.node },
            stage,
            since: task.status.since,
            task: Some(task.id()),
            status: Some(&task.status),
            problem: task.status.error.as_ref(),
            restarts: attempts.saturating_sub(has_ended(task).into()),
            ..base
        }
    }

    /// The new pod of a slot that is being updated. While the old task is ready, the slot's claim shows only that one.
    fn replacement<'a>(
        &'a self,
        old: &'a TaskInfo,
        tasks: &[&'a TaskInfo],
        current: &'a Revision,
    ) -> Replica<'a> {
        let base = Replica {
            node: old.node,
            problem: self.service.missing.as_ref().or(old.status.error.as_ref()),
            ..self.pending(old.slot(), current, tasks)
        };
        let listed = BTreeSet::from_iter(tasks.iter().map(|task| task.id()));
        let mut starting = self
            .service
            .endpoints
            .iter()
            .map(|(_, endpoint)| endpoint)
            .filter(|endpoint| endpoint.phase != EndpointPhase::Draining);
        let failed = tasks.iter().rfind(|task| {
            task.up_to_date && has_ended(task) && task.status.created.0 >= current.created_ms
        });
        match (
            starting
                .find(|endpoint| endpoint.slot == old.slot() && !listed.contains(&endpoint.task)),
            failed,
        ) {
            (Some(endpoint), _) => Replica {
                uid: pod_uid(endpoint.task),
                task: Some(endpoint.task),
                stage: Stage::Running { is_ready: endpoint.phase == EndpointPhase::Ready },
                ..base
            },
            (None, Some(failed)) => {
                Replica { stage: Stage::BackingOff, ..self.of_task(failed, tasks, current) }
            }
            (None, None) => base,
        }
    }

    /// Whether it is a paused Deployment whose template has changed since.
    fn is_paused_behind(&self) -> bool {
        let spec = &self.stored.object["spec"];
        self.manifest.spec.paused
            && self.stored.revisions.last().is_some_and(|last| last.template != spec["template"])
    }
}
