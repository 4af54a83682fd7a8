//! The runtime's part in the [confinement](shoal_model::io::network::confinement) of namespaces, and in network policies.
//!
//! The network driver reports which addresses its loaded rules cover, and a container starts only after that, because
//! the rules see only the first packet of a connection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bollard::models::NetworkCreateRequest;
use membership::id::{NetworkId, TaskId};
use shoal_engine::CallError;
use shoal_model::access::Access;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::runtime::{ObservedContainer, StartFailure, StartTask};
use shoal_network::DriverStatus;
use tokio::sync::watch;
use tokio::time::timeout;

use super::RuntimeState;
use super::networks::inspect;
use super::start::StartError;

/// Long enough for the network driver to retry several times.
const RULES_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_NETWORK: &str = "bridge";
/// The engine applies its settings `mtu` and `ip` to its default network only.
const INHERITED_OPTIONS: [&str; 2] =
    ["com.docker.network.driver.mtu", "com.docker.network.bridge.host_binding_ipv4"];

/// The namespaces, and the input and the output of this host's network driver.
#[derive(Debug)]
pub struct NetworkWatch {
    pub access: watch::Receiver<Arc<Access>>,
    pub desired: watch::Receiver<Arc<DesiredNetworkConfig>>,
    pub status: watch::Receiver<DriverStatus>,
}

impl NetworkWatch {
    /// Whether the next container of a task must wait. After a reboot, a task that was between two containers is found
    /// before any rules are loaded.
    pub(super) fn lacks_rules_for(&self, task: &ObservedContainer) -> bool {
        if !task.addresses.is_empty() && self.lacks_policies_for(task.task) {
            return true;
        }
        let namespace = self.access.borrow().namespaces.owner(&task.service_name).cloned();
        namespace.is_some_and(|namespace| {
            namespace.is_confined()
                && !self.status.borrow().confinement.namespaces.contains_key(&namespace.name)
        })
    }

    /// Whether a policy selects the task and is not enforced yet, or whether that is still unknown.
    fn lacks_policies_for(&self, task: TaskId) -> bool {
        let desired = Arc::clone(&self.desired.borrow());
        let Some(rules) = &desired.policies else { return !desired.is_synced };
        let loaded = self.status.borrow().policies.clone();
        !rules.covers(task)
            || rules.isolates(task) && !loaded.is_some_and(|loaded| loaded.isolates(task))
    }

    /// Returns `None` if the node is stopping. A task that no policy selects does not wait for the driver.
    async fn wait_for_policies(&self, task: TaskId) -> Option<()> {
        let (mut desired, mut status) = (self.desired.clone(), self.status.clone());
        // The core sends the config with a new task shortly after the request to start it.
        desired.wait_for(|config| config.policies.is_some()).await.map(drop).ok()?;
        while self.lacks_policies_for(task) {
            tokio::select! {
                changed = desired.changed() => changed.ok()?,
                changed = status.changed() => changed.ok()?,
            }
        }
        Some(())
    }

    /// Waits until those of the task's ports that are not confirmed are closed. Returns `None` if the node is stopping.
    async fn wait_for_closed_ports(&self, task: TaskId) -> Option<()> {
        let (mut desired, mut status) = (self.desired.clone(), self.status.clone());
        loop {
            let closed = desired.borrow_and_update().host_mode_tasks.get(&task).cloned();
            let loaded = status.borrow_and_update().closed_host_ports.clone();
            if closed.is_some_and(|closed| closed.is_subset(&loaded)) {
                return Some(());
            }
            tokio::select! {
                changed = desired.changed() => changed.ok()?,
                changed = status.changed() => changed.ok()?,
            }
        }
    }

    /// Returns `None` if the node is stopping. Only the network of a twin waits for the driver.
    async fn wait_for_isolation(&self, network: NetworkId) -> Option<()> {
        let (mut desired, mut status) = (self.desired.clone(), self.status.clone());
        let config = desired.wait_for(|config| config.networks.contains_key(&network));
        let is_isolated = config.await.ok()?.confinement.isolated_networks.contains(&network);
        if is_isolated {
            let is_loaded =
                |status: &DriverStatus| status.confinement.isolated_networks.contains(&network);
            status.wait_for(is_loaded).await.ok()?;
        }
        Some(())
    }
}

/// Waits until the kernel has the rules that confine or isolate the task, so that they apply to its first packet.
pub(super) async fn wait_for_rules(
    shared: &RuntimeState,
    task: &StartTask,
) -> Result<(), StartError> {
    if task.awaits_policies {
        let loaded = async { shared.network_watch.get()?.wait_for_policies(task.task).await };
        if !matches!(timeout(RULES_TIMEOUT, loaded).await, Ok(Some(()))) {
            let message = "this host has not loaded the packet rules of its network policies: an admin's `shoal status` names the cause";
            return Err(StartError::new(StartFailure::DidNotStart, message.to_owned()));
        }
    }
    if task.awaits_closed_ports {
        let loaded = async { shared.network_watch.get()?.wait_for_closed_ports(task.task).await };
        if !matches!(timeout(RULES_TIMEOUT, loaded).await, Ok(Some(()))) {
            let message = "this host has not loaded the packet rules that close its unconfirmed ports: an admin's `shoal status` names the cause";
            return Err(StartError::new(StartFailure::DidNotStart, message.to_owned()));
        }
    }
    for attached in task.networks.iter().filter(|attached| attached.network.internal) {
        let Some(watch) = shared.network_watch.get() else { break };
        let loaded = timeout(RULES_TIMEOUT, watch.wait_for_isolation(attached.network.id)).await;
        if !matches!(loaded, Ok(Some(()))) {
            let message = "this host has not loaded the packet rules that isolate the task's network: an admin's `shoal status` names the cause";
            return Err(StartError::new(StartFailure::DidNotStart, message.to_owned()));
        }
    }
    let Some(namespace) = &task.confined_in else { return Ok(()) };
    let is_covered = |status: &DriverStatus| status.confinement.covers(namespace, &task.networks);
    if let Some(mut status) = shared.network_watch.get().map(|network| network.status.clone())
        && matches!(timeout(RULES_TIMEOUT, status.wait_for(is_covered)).await, Ok(Ok(_)))
    {
        return Ok(());
    }
    let message = format!(
        "this host has not loaded the packet rules that confine namespace {namespace}: an admin's `shoal status` names the cause"
    );
    Err(StartError::new(StartFailure::DidNotStart, message))
}

/// Gives the network of a namespace the settings of the default network, which it replaces.
pub(super) async fn inherit_options(
    shared: &RuntimeState,
    request: &mut NetworkCreateRequest,
) -> Result<(), CallError> {
    let options = inspect(shared, DEFAULT_NETWORK).await?.and_then(|network| network.options);
    let inherited = options
        .into_iter()
        .flatten()
        .filter(|(name, _)| INHERITED_OPTIONS.contains(&name.as_str()));
    request.options.get_or_insert_default().extend(inherited);
    Ok(())
}

/// Warns about tasks that were started on the default network before their namespace was confined.
pub(super) async fn default_network_warnings(shared: &RuntimeState) -> Vec<String> {
    let loaded =
        shared.network_watch.get().map(|network| network.status.borrow().confinement.clone());
    let services = &loaded.unwrap_or_default().bridged_services;
    if services.is_empty() {
        return Vec::new();
    }
    let containers = match inspect(shared, DEFAULT_NETWORK).await {
        Ok(network) => network.and_then(|network| network.containers).unwrap_or_default(),
        Err(error) => {
            return vec![format!(
                "cannot check the default bridge for tasks of namespaces: {error}"
            )];
        }
    };
    let names = containers.values().filter_map(|container| container.name.as_ref());
    let found = BTreeSet::from_iter(names.filter_map(|name| services.get(name.split_once('.')?.0)));
    let describe = |service| {
        format!(
            "service {service} has a task on the engine's default bridge, where it is not confined. Replace it with `shoal service update --force {service}`"
        )
    };
    found.into_iter().map(describe).collect()
}
