//! Queries for documents, and for the services that are stored with one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::id::{NodeId, ServiceId, TaskId};
use shoal_model::io::answers::{DesiredState, ServiceInfo};
use shoal_model::slot::{Protocol, Slot, TemplateId};
use shoal_model::spec::json::JsonText;
use shoal_model::spec::registry_auth::RegistryAuth;

use super::tasks::{TaskList, is_scaled_away};
use crate::desired::attached::endpoint_id;
use crate::desired::documents::Document;
use crate::network::build::live_endpoints;
use crate::node::Node;
use crate::view::networks::Endpoint;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentInfo {
    pub document: Arc<Document>,
    /// The virtual IP of its endpoint. It differs from the stored one if that was chosen twice.
    pub address: Option<Ipv4Addr>,
    /// The ports that its endpoint has on every node.
    pub published: BTreeSet<(Protocol, u16)>,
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
    /// Why a task of the current template cannot get its files.
    pub missing: Option<String>,
    /// Empty unless requested, like the next two fields.
    pub tasks: TaskList,
    /// The tasks that have an address. A replacement that starts beside a ready task is listed only here.
    pub endpoints: Vec<(NodeId, Endpoint)>,
    /// The number of consecutive failures before each claimed task.
    pub failures: BTreeMap<TaskId, u32>,
}

impl Node {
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
        let all = self.env.view.services().iter();
        all.filter(|service| service.body.document.is_some() && filter(service.name()))
            .map(|service| service.id)
            .collect()
    }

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
            missing: view.assets().task_files(&service.task_template).err(),
            tasks: TaskList::default(),
            endpoints: Vec::new(),
            failures: BTreeMap::new(),
        };
        if with_tasks {
            found.tasks = self.tasks_of(id);
            let live = live_endpoints(&self.env, id);
            found.endpoints = live.map(|(node, endpoint)| (node, endpoint.clone())).collect();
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
