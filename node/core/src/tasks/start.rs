//! Maps a slot and a template to a container: its name, labels and expanded templates. The mapping is pure; the runtime
//! translates the result for its engine.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use membership::id::{ClusterId, NetworkId, NodeId, TaskId};
use membership::time::Wall;
use placement::generic::Amounts;
use shoal_model::access::policy::drop_raw_sockets;
use shoal_model::io::runtime::{StartTask, label};
use shoal_model::slot::{Epoch, PortStatus, SlotId, TemplateId};
use shoal_model::spec::controller::{format_uid, pod_uid};
use shoal_model::spec::files::TaskFiles;
use shoal_model::spec::lifecycle::TaskField;
use shoal_model::spec::networks::OWN_NAME_LABEL;
use shoal_model::spec::schema::TaskTemplate;
use shoal_model::spec::template::TemplateError;

use crate::desired::services::Service;
use crate::tasks::addresses::TaskNetworking;
use crate::tasks::{generic, lifecycle, placeholders};

/// The properties of this node that templates and labels need.
#[derive(Clone, Debug)]
pub(crate) struct NodeContext {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub hostname: String,
    pub address: IpAddr,
    pub os: String,
    pub arch: String,
}

/// The spec of a task, fixed when the task is created.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct TaskSpec {
    pub template: TemplateId,
    pub task_template: Arc<TaskTemplate>,
    pub ports: Vec<PortStatus>,
    pub generic: Amounts,
    /// The cluster networks that the task is attached to.
    pub networks: Vec<NetworkId>,
    /// Whether it has ports that are published on every node.
    pub published: bool,
    /// Whether it may receive traffic, and so is drained before it stops.
    pub drains: bool,
}

impl TaskSpec {
    pub(crate) fn of(service: &Service) -> Option<Self> {
        let spec = service.active()?;
        Some(Self {
            template: spec.template,
            task_template: Arc::clone(&service.task_template),
            ports: spec.host_ports.clone(),
            generic: spec.generic.clone(),
            networks: spec.networks.iter().map(|attachment| attachment.network).collect(),
            published: spec.uses_routing_mesh(),
            drains: !spec.mode.is_job(),
        })
    }

    /// Whether the task names no network, so that an engine would attach it to its default bridge.
    pub(crate) fn has_no_network(&self) -> bool {
        self.networks.is_empty() && !self.published && self.task_template.networks.is_empty()
    }
}

/// An expanded task template, with the context for templates in the contents of its files.
pub(crate) struct ExpandedTemplate {
    pub template: TaskTemplate,
    pub name: String,
    pub files: TaskFiles,
    /// See [`lifecycle::task_variables`].
    variables: Vec<String>,
}

/// Expands the placeholders that depend on the task.
///
/// # Errors
/// Fails if a template in the spec cannot be expanded.
pub(crate) fn expanded_template(
    local_node: &NodeContext,
    service: &Service,
    (slot_id, task): (SlotId, TaskId),
    address: Option<Ipv4Addr>,
    stored: &TaskTemplate,
    files: TaskFiles,
) -> Result<ExpandedTemplate, TemplateError> {
    let name = format!("{}.{}.{task}", service.name(), slot_id.slot);
    let words = placeholders::template_context(local_node, service, slot_id, task, &name);
    let composition = stored.composition().unwrap_or_default();
    let mut template = stored.clone();
    if let Some(container) = &mut template.container_spec {
        placeholders::expand_container(container, &words)?;
    }
    let env = template.container().env.clone();
    let endpoint = service.submitted.endpoint_spec.clone();
    let value = |field| match field {
        TaskField::Id => task.to_string(),
        TaskField::Hostname => template.container().hostname.clone(),
        TaskField::Address => address.map_or(local_node.address, IpAddr::V4).to_string(),
        TaskField::Index => slot_id.slot.index().to_string(),
        TaskField::Slot => service.slot_text(slot_id.slot, task),
        TaskField::Node => local_node.hostname.clone(),
        TaskField::NodeAddress => local_node.address.to_string(),
        TaskField::Uid => pod_uid(task),
        TaskField::ServiceUid => format_uid(service.id.0),
        TaskField::ShortSlot => slot_id.slot.to_string().chars().take(8).collect(),
        TaskField::ExecutionMinute => {
            service.job.as_ref().map_or(0, |job| job.executed.0 / 60_000).to_string()
        }
        TaskField::Name => name.clone(),
        TaskField::Service => service.name().to_owned(),
    };
    let variables = lifecycle::task_variables(stored, |field| match field {
        TaskField::Address if address.is_none() => String::new(),
        _ => value(field),
    });
    let composition = composition.map(|composition| composition.resolved(value));
    let mut files = TaskFiles { context: words, env, endpoint, composition, ..files };
    // A task does not get a service account that its service may not use.
    files.account.take_if(|named| !named.account.is_available_to(service.name()));
    Ok(ExpandedTemplate { template, name, files, variables })
}

/// Builds the start request for the runtime.
///
/// # Errors
/// Fails if a template in the spec cannot be expanded.
#[expect(clippy::too_many_arguments, reason = "each argument is a distinct part of the request")]
pub(crate) fn start_task(
    local_node: &NodeContext,
    service: &Service,
    slot_id: SlotId,
    epoch: Epoch,
    task: TaskId,
    created: Wall,
    task_spec: &TaskSpec,
    files: TaskFiles,
    networking: TaskNetworking,
    resources: String,
) -> Result<StartTask, TemplateError> {
    let service_name = service.name().to_owned();
    let address = networking.networks.first().map(|on| on.address);
    let ExpandedTemplate { mut template, name, mut files, variables } = expanded_template(
        local_node,
        service,
        (slot_id, task),
        address,
        &task_spec.task_template,
        files,
    )?;
    if let Some(container) = &mut template.container_spec {
        generic::add_to_env(&mut container.env, &resources);
        container.env.extend(variables);
        // A predeploy job and a one-off container have the service's labels, but are its clients.
        if let (Some(name), Some(address), None) =
            (container.labels.get(OWN_NAME_LABEL), address, &service.job)
        {
            container.hosts.push(format!("{address} {name}"));
        }
    }
    if let (Some(account), Some(composition), Some(attachment)) =
        (&files.account, &mut files.composition, networking.networks.first())
    {
        account.add_to(composition, &template, attachment.network.gateway);
    }
    let restrict = |mut template: TaskTemplate| {
        // A plain process has no capabilities to drop.
        if let Some(namespace) = &service.namespace
            && namespace.constraint().is_some()
        {
            drop_raw_sockets(namespace, &mut template);
        }
        Arc::new(template)
    };
    for (name, other) in files.composition.iter().flat_map(|composition| &composition.others) {
        files.other_templates.insert(name.clone(), restrict(TaskTemplate::of(&other.template)));
    }
    let mut labels =
        labels(local_node, service, slot_id, epoch, task, created, task_spec, &name, &networking);
    labels.remove(label::RESOURCES);
    labels.extend(lifecycle::label(service, task, task_spec));
    let networks = networking.networks.len() + networking.engine_local.len();
    labels.extend(lifecycle::pod_label(service, task, task_spec, networks));
    if !resources.is_empty() {
        labels.insert(label::RESOURCES.to_owned(), resources);
    }
    Ok(StartTask {
        labels,
        task,
        service: slot_id.service,
        service_name,
        slot: slot_id.slot,
        epoch,
        template: task_spec.template,
        priority: service.priority(),
        created,
        name,
        task_template: restrict(template),
        registry_auth: service.body.registry_auth.clone(),
        ports: task_spec.ports.clone(),
        files: Arc::new(files),
        networks: networking.networks,
        local_networks: networking.engine_local,
        name_servers: networking.name_servers,
        confined_in: networking.confined_in,
        awaits_policies: networking.awaits_policies,
        awaits_closed_ports: networking.awaits_closed_ports,
        is_new_version: service.rollout.as_ref().is_some_and(|rollout| {
            rollout.is_pending_update()
                && rollout.template == task_spec.template.0
                && service.active().is_some_and(|spec| !spec.update.is_watched)
        }),
    })
}

#[expect(
    clippy::too_many_arguments,
    reason = "one label for each; a struct would only rename them"
)]
fn labels(
    local_node: &NodeContext,
    service: &Service,
    slot_id: SlotId,
    epoch: Epoch,
    task: TaskId,
    created: Wall,
    task_spec: &TaskSpec,
    name: &str,
    networking: &TaskNetworking,
) -> BTreeMap<String, String> {
    let mut labels = task_spec.task_template.container().labels.clone();
    // Set shoal's labels last, so that a container spec cannot impersonate another task.
    labels.extend(
        [
            (label::NODE, local_node.node.to_string()),
            (label::CLUSTER, local_node.cluster.to_string()),
            (label::SLOT, slot_id.slot.to_string()),
            (label::EPOCH, epoch.0.to_string()),
            (label::TEMPLATE, task_spec.template.to_string()),
            (label::CREATED, created.0.to_string()),
            (label::SWARM_NODE_ID, local_node.node.to_string()),
            (label::SWARM_SERVICE_ID, slot_id.service.to_string()),
            (label::SWARM_SERVICE_NAME, service.name().to_owned()),
            (label::SWARM_TASK, String::new()),
            (label::SWARM_TASK_ID, task.to_string()),
            (label::SWARM_TASK_NAME, name.to_owned()),
        ]
        .map(|(key, value)| (key.to_owned(), value)),
    );
    labels.remove(label::ADDRESSES);
    if !networking.networks.is_empty() {
        let addresses = networking.networks.iter().map(|on| (on.network.id, on.address));
        labels.insert(label::ADDRESSES.to_owned(), label::format_addresses(addresses));
    }
    labels
}
