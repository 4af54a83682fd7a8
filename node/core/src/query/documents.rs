//! Queries for documents (stored Kubernetes objects), and for the services that are stored with one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::id::{NodeId, ServiceId, TaskId};
use membership::time::Wall;
use shoal_model::io::answers::{DesiredState, ServiceInfo};
use shoal_model::io::pod::PodStatus;
use shoal_model::reason::Reason;
use shoal_model::slot::{Phase, Protocol, Slot, TaskState, TemplateId};
use shoal_model::spec::disruption::BudgetStatus;
use shoal_model::spec::json::JsonText;
use shoal_model::spec::registry_auth::RegistryAuth;

use super::tasks::{TaskList, is_scaled_away};
use crate::desired::attached::endpoint_id;
use crate::desired::documents::Document;
use crate::network::build::live_endpoints;
use crate::node::Node;
use crate::view::networks::{Endpoint, EndpointPhase};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentInfo {
    pub document: Arc<Document>,
    /// The virtual IP of its endpoint. It differs from the stored one if that was chosen twice.
    pub address: Option<Ipv4Addr>,
    /// The ports that its endpoint has on every node.
    pub published: BTreeSet<(Protocol, u16)>,
    /// `None` unless the document is a disruption budget.
    pub budget: Option<BudgetStatus>,
}

/// The state of a job's current execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobProgress {
    /// When it began, or was last resumed.
    pub started: Wall,
    /// When its last task ended, if it has no work left.
    pub finished: Option<Wall>,
    pub failed_attempts: u64,
    pub has_exceeded_deadline: bool,
}

/// A service that is stored with a document.
#[derive(Clone, Debug, PartialEq)]
pub struct DocumentedService {
    pub info: ServiceInfo,
    pub document: JsonText,
    pub auth: Option<RegistryAuth>,
    /// The current template. For a job it includes the iteration.
    pub template: TemplateId,
    /// The slots that a running update may replace.
    pub updating: BTreeSet<Slot>,
    /// For a global service: the nodes that should run a task, but have none yet.
    pub unclaimed: Vec<NodeId>,
    /// The number of slots that have failed for good.
    pub failed: u64,
    /// `None` unless the service is a job.
    pub progress: Option<JobProgress>,
    /// For a CronJob: the runs beside its own execution.
    pub overlapping: Vec<DocumentedService>,
    /// Why a task of the current template cannot get its files.
    pub missing: Option<Reason>,
    /// Empty unless requested, like the fields below.
    pub tasks: TaskList,
    /// The tasks that have an address. A replacement that starts beside a ready task is listed only here.
    pub endpoints: Vec<(NodeId, Endpoint)>,
    /// The tasks that are being stopped.
    pub stopping: BTreeSet<TaskId>,
    /// The number of consecutive failures before each claimed task.
    pub failures: BTreeMap<TaskId, u32>,
    /// The containers of each task.
    pub pods: BTreeMap<TaskId, (NodeId, PodStatus)>,
}

impl Node {
    /// Whether a task is starting, running or stopping on this node. Its token is valid for that long.
    pub fn runs_task(&self, task: TaskId) -> bool {
        let mut runs = self.tasks.slots().values().flat_map(|slot| slot.runs());
        self.tasks.stopping().contains_key(&task) || runs.any(|run| run.id() == task)
    }

    /// The documents whose name begins with `prefix` and passes `filter`, ordered by name.
    pub fn documents(&self, prefix: &str, filter: impl Fn(&str) -> bool) -> Vec<DocumentInfo> {
        let attached = self.env.view.attached();
        let describe = |document: &Arc<Document>| {
            let (name, endpoint) = (&document.name, document.endpoint());
            let ports = endpoint.into_iter().flat_map(|endpoint| &endpoint.ports);
            let ports =
                ports.flat_map(|port| port.node_ports().map(|number| (port.protocol, number)));
            DocumentInfo {
                address: endpoint.and_then(|endpoint| {
                    attached.address(endpoint.network, endpoint_id(name)).or(endpoint.address)
                }),
                published: ports
                    .filter(|port| attached.document_ports.get(port) == Some(name))
                    .collect(),
                budget: self.env.view.budget(document).map(|(status, _)| status),
                document: Arc::clone(document),
            }
        };
        self.env
            .view
            .documents()
            .with_prefix(prefix)
            .filter(|document| filter(&document.name))
            .map(describe)
            .collect()
    }

    /// The services with a document whose name passes `filter`, including shadowed ones.
    pub fn documented_services(&self, filter: impl Fn(&str) -> bool) -> Vec<ServiceId> {
        let all = self.env.view.services().iter().filter(|service| service.origin.is_none());
        all.filter(|service| service.body.document.is_some() && filter(service.name()))
            .map(|service| service.id)
            .collect()
    }

    /// The disruption budgets that select a service.
    pub fn budgets_of(&self, id: ServiceId) -> Vec<BudgetStatus> {
        let view = &self.env.view;
        let budgets =
            view.services().get(id).into_iter().flat_map(|service| view.budgets_of(service));
        budgets.map(|(status, _)| status).collect()
    }

    /// Returns `None` if the service does not exist or has no document. `with_tasks` fills `tasks` and the later
    /// fields.
    pub fn documented_service(&self, id: ServiceId, with_tasks: bool) -> Option<DocumentedService> {
        let view = &self.env.view;
        let service = view.services().get(id)?;
        let rollout = service.rollout.iter().filter(|rollout| rollout.is_running());
        let mut found = DocumentedService {
            document: service.body.document.clone()?,
            info: self.service_view(service),
            auth: service.body.registry_auth.clone(),
            template: service.spec.as_ref().map(|spec| spec.template).unwrap_or_default(),
            updating: rollout.flat_map(|rollout| rollout.permitted.iter().copied()).collect(),
            unclaimed: view.unclaimed_nodes(service),
            failed: service.ended().failed.len() as u64,
            progress: service.job.as_ref().map(|job| {
                let ends = job.ended.tasks.iter().map(|task| task.status.since);
                JobProgress {
                    started: job.started,
                    finished: (!view.is_executing(service))
                        .then(|| ends.fold(job.started, Wall::max)),
                    failed_attempts: self.tasks.count_job_failures(view, service).values().sum(),
                    has_exceeded_deadline: job.ended.has_exceeded_deadline(),
                }
            }),
            overlapping: view
                .overlapping_runs(id)
                .filter_map(|run| self.documented_service(run.id, with_tasks))
                .collect(),
            missing: view.assets().task_files(&service.task_template).err(),
            tasks: TaskList::default(),
            endpoints: Vec::new(),
            stopping: BTreeSet::new(),
            failures: BTreeMap::new(),
            pods: BTreeMap::new(),
        };
        if with_tasks {
            found.tasks = self.tasks_of(id);
            found.pods =
                view.pods_of(id).map(|(node, pod)| (pod.task, (node, pod.clone()))).collect();
            let live = live_endpoints(&self.env, id);
            found.endpoints = live.map(|(node, endpoint)| (node, endpoint.clone())).collect();
            let draining = found
                .endpoints
                .iter()
                .filter(|(_, endpoint)| endpoint.phase == EndpointPhase::Draining);
            found.stopping = draining.map(|(_, endpoint)| endpoint.task).collect();
            // A task on the host's network has no endpoint.
            for (_, claim) in view.claims().slots(id).flat_map(|(_, holders)| holders) {
                if claim.phase == Phase::Starting && claim.task.state == TaskState::Running {
                    found.stopping.insert(claim.task.id);
                }
            }
            // A slot that was scaled away has no listed tasks, but keeps its history here while its last task stops.
            let stopping =
                BTreeSet::from_iter(found.endpoints.iter().map(|(_, endpoint)| endpoint.slot));
            let ended = self.ended_tasks(id).filter(|(_, task)| {
                is_scaled_away(Some(service), task.slot) && stopping.contains(&task.slot)
            });
            found.tasks.distinct.extend(ended.map(|(node, task)| {
                self.task_view(id, Some(service), Some(node), task.clone(), DesiredState::Shutdown)
            }));
            let claims = view.claims().slots(id).flat_map(|(_, holders)| holders);
            found.failures = claims.map(|(_, claim)| (claim.task.id, claim.failures)).collect();
        }
        Some(found)
    }
}
