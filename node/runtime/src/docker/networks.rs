//! Manages the engine networks that back cluster networks. They are created on demand and removed when nothing is
//! attached to them.
//!
//! Each is a plain bridge network with the cluster network's name and subnet, and with this host's gateway and address
//! block, so `docker run --network NAME` and Compose work as usual. As with containers, labels mark shoal's networks,
//! and a network without them is never touched.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bollard::models::{
    EndpointSettings, NetworkConnectRequest, NetworkCreateRequest, NetworkInspect,
};
use bollard::query_parameters::InspectNetworkOptions;
use membership::id::NetworkId;
use shoal_engine::{CallError, READ_TIMEOUT, WRITE_TIMEOUT};
use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::devices;
use shoal_model::io::network::encryption;
use shoal_model::io::network::engine::{EngineNetwork, ObservedNetwork, TaskNetwork};
use shoal_model::io::runtime::ActionResult;
use shoal_network::underlay_mtu;
use shoal_system::lock::locked;

use super::RuntimeState;
use super::network_spec::{
    endpoint, is_unprotected, matches_spec, read, request, set_unprotected, subnet,
};
use super::observe::owner_filter;

/// How long a start waits for containers to leave an old network with the same name or subnet. This is mostly their
/// stop grace period.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How many times a leaving node tries to remove its networks, since its last containers may still be stopping.
const LEAVE_ATTEMPTS: usize = 10;

/// Cached state of the engine's networks.
#[derive(Debug, Default)]
pub(super) struct Networks {
    /// Networks known to match their spec. The lock keeps two starts from both creating a network.
    known: tokio::sync::Mutex<BTreeMap<NetworkId, EngineNetwork>>,
    /// Network IDs and gateways, one entry per start in progress. The engine counts a container as attached only once
    /// it runs.
    pinned: Mutex<Vec<(NetworkId, Ipv4Addr)>>,
    /// This host's advertised address.
    pub(super) address: OnceLock<IpAddr>,
    /// Names of the engine-local networks. Locked while such a network is created or removed.
    pub(super) engine_local: tokio::sync::Mutex<BTreeSet<String>>,
}

/// Prevents a starting task's networks from being removed until dropped. A concurrent `Networks` action may predate the
/// start.
pub(super) struct NetworkPin<'a> {
    networks: &'a Networks,
    on: &'a [TaskNetwork],
}

impl Drop for NetworkPin<'_> {
    fn drop(&mut self) {
        let mut pinned = self.networks.pinned();
        for on in self.on {
            if let Some(at) =
                pinned.iter().position(|one| *one == (on.network.id, on.network.gateway))
            {
                pinned.swap_remove(at);
            }
        }
    }
}

/// Why an engine network could not be set up.
#[derive(Debug, thiserror::Error)]
pub(super) enum EngineNetworkError {
    #[error(transparent)]
    Engine(#[from] CallError),
    #[error(
        "a network named {0} already exists on this host's engine and does not belong to the cluster: shoal does not touch it. Remove it with 'docker network rm {0}' on this host, or give the cluster's network another name"
    )]
    NameTaken(String),
    #[error(
        "network {0} on this host's engine is an older network of that name or has another address block, and containers are attached to it: it will be recreated once they are gone"
    )]
    Outdated(String),
    #[error(
        "network {0} on this host's engine still has the range of network {1}, and containers are attached to it: it will be removed once they are gone"
    )]
    SubnetTaken(String, String),
    #[error(
        "network {0} was created before this host's engine switched its firewall to nftables, which blocks external access to published ports here: to reopen them, drain this host briefly ('docker node update --availability drain', then 'active')"
    )]
    Closed(String),
    #[error(
        "network {0} has no config-only network on this host: create it here with 'docker network create --config-only ... {1}', or keep the service off this host"
    )]
    NoConfig(String, String),
}

impl Networks {
    fn pinned(&self) -> MutexGuard<'_, Vec<(NetworkId, Ipv4Addr)>> {
        // No code panics while holding this lock.
        locked(&self.pinned)
    }

    /// Pins the networks on which a container is about to start.
    pub(super) fn pin<'a>(&'a self, on: &'a [TaskNetwork]) -> NetworkPin<'a> {
        self.pinned().extend(on.iter().map(|on| (on.network.id, on.network.gateway)));
        NetworkPin { networks: self, on }
    }

    /// Removes a network unless it is in use or pinned. Returns whether it is gone.
    async fn remove_if_unused(
        &self,
        shared: &RuntimeState,
        name: &str,
        network: &ObservedNetwork,
    ) -> Result<bool, CallError> {
        if network.used || self.pinned().contains(&(network.id, network.gateway)) {
            return Ok(false);
        }
        // Inspect again, because a start may have completed since the last inspection.
        let found = inspect(shared, name).await?.and_then(|existing| read(shared.owner, &existing));
        match found {
            Some(found) if found.used => Ok(false),
            Some(_) => remove(shared, name).await,
            None => Ok(true),
        }
    }

    /// Clears the cache, after an engine outage or a report of a missing network.
    pub(super) async fn clear_cache(&self) {
        self.known.lock().await.clear();
    }

    /// Returns whether attach and detach events for this network matter. Also returns true while networks are being
    /// changed and the answer is unknown.
    pub(super) fn is_watched(&self, name: &str) -> bool {
        let (Ok(known), Ok(engine_local)) = (self.known.try_lock(), self.engine_local.try_lock())
        else {
            return true;
        };
        known.values().any(|network| network.attachable && network.name == name)
            || engine_local.contains(name)
    }

    /// Returns the attachable networks by name.
    pub(super) async fn attachable(&self) -> BTreeMap<String, NetworkId> {
        let known = self.known.lock().await;
        let open = known.values().filter(|network| network.attachable);
        open.map(|network| (network.name.clone(), network.id)).collect()
    }
}

/// Warns about networks whose node ports the engine's nftables backend drops. Unlike with the ingress network, this
/// does not keep tasks from starting.
pub(super) async fn closed_port_warnings(shared: &RuntimeState) -> Vec<String> {
    let config = match shared.network_watch.get() {
        Some(watch) if shared.engine.features().has_nftables => watch.desired.borrow().clone(),
        _ => return Vec::new(),
    };
    let mut warnings = Vec::new();
    for (id, network) in &config.networks {
        let is_published = config
            .ingress
            .iter()
            .flat_map(|port| &port.backends)
            .any(|backend| network.subnet.contains(backend.address));
        if is_published
            && config.ingress_network != Some(*id)
            && let Ok(Some(existing)) = inspect(shared, &network.name).await
            && !is_unprotected(&existing)
        {
            warnings.push(EngineNetworkError::Closed(network.name.clone()).to_string());
        }
    }
    warnings
}

/// Ensures that a network exists before a container is attached to it.
pub(super) async fn ensure(
    shared: &RuntimeState,
    desired: &EngineNetwork,
) -> Result<(), EngineNetworkError> {
    let until = tokio::time::Instant::now() + IN_USE_TIMEOUT;
    loop {
        let mut known = shared.networks.known.lock().await;
        if known.get(&desired.id) == Some(desired) {
            return Ok(());
        }
        match create_if_missing(shared, desired, &mut known).await {
            // `Closed`: containers can still reach each other, and the next `Networks` result reports the problem.
            // `Outdated` and `SubnetTaken`: a redeployed stack reuses its names, and its old containers are about to exit.
            Err(EngineNetworkError::Closed(_)) => return Ok(()),
            Err(EngineNetworkError::Outdated(_) | EngineNetworkError::SubnetTaken(..))
                if tokio::time::Instant::now() < until => {}
            Err(error) => return Err(error),
            Ok(()) => {
                known.insert(desired.id, desired.clone());
                return Ok(());
            }
        }
        drop(known);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Creates a removed network again if it is still desired. A prune removes every network without a running container, but the
/// ingress and published ports need its bridge to reach other hosts.
pub(super) async fn restore(shared: &RuntimeState, name: &str) {
    let mut known = shared.networks.known.lock().await;
    let Some(desired) = known.values().find(|network| network.name == name).cloned() else {
        return;
    };
    if matches!(inspect(shared, name).await, Ok(None))
        && let Err(error) = create_if_missing(shared, &desired, &mut known).await
    {
        tracing::warn!(network = name, %error, "cannot create a removed network again; the next resync retries");
        known.remove(&desired.id);
    }
}

/// Handles [`shoal_model::io::runtime::RuntimeAction::Networks`].
pub(super) async fn reconcile(
    shared: &RuntimeState,
    desired: Option<&[EngineNetwork]>,
) -> ActionResult {
    let mut known = shared.networks.known.lock().await;
    known.clear();
    let mut failed = Vec::new();
    let found = match list_owned(shared).await {
        Ok(found) => found,
        Err(error) => return networks_failed(&error),
    };
    let Some(desired) = desired else {
        return ActionResult::Networks { found: found.into_iter().map(|f| f.0).collect(), failed };
    };
    for (network, name, _) in &found {
        let is_desired = desired.iter().any(|one| one.id == network.id);
        if !is_desired
            && let Err(error) = shared.networks.remove_if_unused(shared, name, network).await
        {
            failed.push(format!("the network {name} cannot be removed: {error}"));
        }
    }
    for network in desired {
        match create_if_missing(shared, network, &mut known).await {
            Ok(()) => drop(known.insert(network.id, network.clone())),
            Err(error @ EngineNetworkError::Engine(CallError::Unavailable(_))) => {
                return networks_failed(&error);
            }
            Err(error @ EngineNetworkError::Closed(_)) => failed.push(error.to_string()),
            Err(error) => {
                failed.push(format!("the network {} cannot be created: {error}", network.name));
            }
        }
    }
    match list_owned(shared).await {
        Ok(found) => {
            let found = found.into_iter().map(|(network, ..)| network).collect();
            ActionResult::Networks { found, failed }
        }
        Err(error) => networks_failed(&error),
    }
}

/// Removes all unused networks. Returns a message for each network that remains.
pub(super) async fn leave(shared: &RuntimeState) -> Vec<String> {
    let mut left = Vec::new();
    for attempt in 0..LEAVE_ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        left = match reconcile(shared, Some(&[])).await {
            ActionResult::Networks { found, failed } if failed.is_empty() => {
                let used = found.iter().map(|network| {
                    let bridge = devices::bridge_name(network.id);
                    format!("containers are still attached to the network with the bridge {bridge}")
                });
                used.collect()
            }
            ActionResult::Networks { failed, .. } => failed,
            ActionResult::NetworksFailed { message } => vec![message],
            _ => Vec::new(),
        };
        if left.is_empty() {
            break;
        }
    }
    left
}

fn networks_failed(error: &dyn std::fmt::Display) -> ActionResult {
    let message = format!("the engine's networks cannot be reconciled: {error}");
    ActionResult::NetworksFailed { message }
}

/// Creates a network unless a matching network exists.
async fn create_if_missing(
    shared: &RuntimeState,
    desired: &EngineNetwork,
    known: &mut BTreeMap<NetworkId, EngineNetwork>,
) -> Result<(), EngineNetworkError> {
    let has_nftables = shared.engine.features().has_nftables;
    if let Some(existing) = inspect(shared, &desired.name).await? {
        let Some(found) = read(shared.owner, &existing) else {
            return Err(EngineNetworkError::NameTaken(desired.name.clone()));
        };
        // A network that was removed and recreated has the same name but a new ID.
        if found.id == desired.id && matches_spec(desired, &existing) {
            let closed = has_nftables && desired.ingress && !is_unprotected(&existing);
            if !closed {
                return Ok(());
            }
            if found.used {
                return Err(EngineNetworkError::Closed(desired.name.clone()));
            }
        }
        if found.used || !remove(shared, &desired.name).await? {
            return Err(EngineNetworkError::Outdated(desired.name.clone()));
        }
    }
    let mut request = request(shared.owner, desired, network_mtu(shared, desired).await);
    if has_nftables {
        set_unprotected(&mut request);
    }
    let create = |request: NetworkCreateRequest| {
        shared.engine.call("create a network", WRITE_TIMEOUT, |docker| async move {
            docker.create_network(request).await
        })
    };
    match create(request.clone()).await {
        Err(CallError::Refused { .. }) if clear_range(shared, desired, known).await? => {
            create(request).await
        }
        created => created,
    }?;
    Ok(())
}

/// Removes this node's leftover networks that overlap the desired subnet, such as a deleted network or a moved ingress
/// network. Returns whether there were any.
async fn clear_range(
    shared: &RuntimeState,
    desired: &EngineNetwork,
    known: &mut BTreeMap<NetworkId, EngineNetwork>,
) -> Result<bool, EngineNetworkError> {
    let mut any = false;
    for (found, name, subnet) in list_owned(shared).await? {
        if subnet.is_some_and(|subnet| subnet.overlaps(desired.subnet)) {
            if !shared.networks.remove_if_unused(shared, &name, &found).await? {
                return Err(EngineNetworkError::SubnetTaken(name, desired.name.clone()));
            }
            known.remove(&found.id);
            any = true;
        }
    }
    Ok(any)
}

/// Returns the network's MTU, derived from the MTU of the underlay.
async fn network_mtu(shared: &RuntimeState, desired: &EngineNetwork) -> u32 {
    if desired.encrypted {
        return devices::mtu(encryption::DEVICE_MTU, true, desired.mtu);
    }
    let address = shared.networks.address.get().copied();
    let underlay = match address {
        Some(address) => underlay_mtu(address).await.ok().flatten(),
        None => None,
    };
    let v6 = address.is_some_and(|address| address.is_ipv6());
    devices::mtu(underlay.unwrap_or(devices::DEFAULT_MTU), v6, desired.mtu)
}

/// Removes a network. Returns `false` if it is still in use: an inspection omits a container that is being detached, but
/// the engine refuses the removal until its endpoint is gone.
pub(super) async fn remove(shared: &RuntimeState, name: &str) -> Result<bool, CallError> {
    let name = name.to_owned();
    let removed = shared
        .engine
        .call("remove a network", WRITE_TIMEOUT, |docker| async move {
            docker.remove_network(&name).await
        })
        .await;
    match removed {
        Ok(()) => Ok(true),
        Err(error) if error.is_missing() => Ok(true),
        Err(error) if error.is_network_in_use() => Ok(false),
        Err(error) => Err(error),
    }
}

pub(super) async fn inspect(
    shared: &RuntimeState,
    name: &str,
) -> Result<Option<NetworkInspect>, CallError> {
    let desired_name = name.to_owned();
    let found = shared
        .engine
        .call("inspect a network", READ_TIMEOUT, |docker| async move {
            docker.inspect_network(&desired_name, None::<InspectNetworkOptions>).await
        })
        .await;
    match found {
        // The engine also matches ID prefixes.
        Ok(found) => Ok(Some(found).filter(|found| found.name.as_deref() == Some(name))),
        Err(error) if error.is_missing() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Lists the cluster networks that this node created, with their names and subnets.
async fn list_owned(
    shared: &RuntimeState,
) -> Result<Vec<(ObservedNetwork, String, Option<Subnet>)>, CallError> {
    let filters = HashMap::from([("label", owner_filter(shared.owner))]);
    let listed = shared.engine.list_networks(&filters).await?;
    let mut all = Vec::new();
    for name in listed.into_iter().filter_map(|network| network.name) {
        // Only an inspection shows the attached containers.
        let existing = inspect(shared, &name).await?;
        let found = existing.as_ref().and_then(|existing| read(shared.owner, existing));
        all.extend(found.map(|found| (found, name, existing.as_ref().and_then(subnet))));
    }
    Ok(all)
}

/// Attaches a created container to its remaining networks.
pub(super) async fn connect_others(
    shared: &RuntimeState,
    container: &str,
    networks: &[TaskNetwork],
) -> Result<(), CallError> {
    for on in networks.iter().skip(1) {
        connect(shared, container, &on.network.name, endpoint(on.address)).await?;
    }
    Ok(())
}

/// Attaches a container to a network, unless an earlier attempt already did.
pub(super) async fn connect(
    shared: &RuntimeState,
    container: &str,
    network: &str,
    endpoint: EndpointSettings,
) -> Result<(), CallError> {
    let request =
        NetworkConnectRequest { container: container.to_owned(), endpoint_config: Some(endpoint) };
    let name = network.to_owned();
    let connected = shared
        .engine
        .call("attach a container to a network", WRITE_TIMEOUT, |docker| async move {
            docker.connect_network(&name, request).await
        })
        .await;
    match connected {
        Err(error) if error.is_already_connected() => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use membership::id::{ClusterId, NodeId};

    use super::*;
    use crate::Owner;

    const OWNER: Owner = Owner { cluster: ClusterId(7), node: NodeId(8) };

    fn desired() -> EngineNetwork {
        EngineNetwork {
            id: NetworkId(5),
            name: "back".to_owned(),
            subnet: "10.9.0.0/16".parse().unwrap(),
            gateway: Ipv4Addr::new(10, 9, 40, 1),
            standalone_range: "10.9.40.0/25".parse().unwrap(),
            internal: true,
            attachable: false,
            ingress: false,
            encrypted: false,
            mtu: None,
        }
    }

    fn existing(request: NetworkCreateRequest) -> NetworkInspect {
        NetworkInspect {
            name: Some(request.name),
            ipam: request.ipam,
            internal: request.internal,
            labels: request.labels,
            ..NetworkInspect::default()
        }
    }

    #[test]
    fn every_network_but_an_internal_one_can_be_unprotected() {
        let mut internal = request(OWNER, &EngineNetwork { internal: true, ..desired() }, 1450);
        let mut request = request(OWNER, &EngineNetwork { internal: false, ..desired() }, 1450);
        let made = |request: &NetworkCreateRequest| NetworkInspect {
            options: request.options.clone(),
            ..NetworkInspect::default()
        };
        assert!(!is_unprotected(&made(&request)));
        set_unprotected(&mut request);
        set_unprotected(&mut internal);
        assert!(is_unprotected(&made(&request)) && !is_unprotected(&made(&internal)));
    }

    #[test]
    fn only_own_networks_are_recognized() {
        let network = existing(request(OWNER, &desired(), 1450));
        let found = read(OWNER, &network).unwrap();
        assert_eq!((found.id, found.gateway), (NetworkId(5), Ipv4Addr::new(10, 9, 40, 1)));
        assert!(!found.used && matches_spec(&desired(), &network));
        assert_eq!(read(Owner { node: NodeId(9), ..OWNER }, &network), None);
        assert_eq!(read(OWNER, &NetworkInspect { labels: None, ..network.clone() }), None);
        let moved = EngineNetwork { gateway: Ipv4Addr::new(10, 9, 41, 1), ..desired() };
        assert!(!matches_spec(&moved, &network));
    }
}
