//! The engine's networks that stand for networks of the cluster: made when they are needed, taken down when nothing is
//! attached to them any more.
//!
//! Each is a plain bridge network under the name that operators gave, with the cluster's subnet and this host's own
//! address and block in it, so that `docker run --network NAME` and compose work as with any other. What the engine
//! has is told from what others made by labels, as with containers; a network without them is never touched.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bollard::models::{
    EndpointIpamConfig, EndpointSettings, Ipam, IpamConfig, NetworkConnectRequest,
    NetworkCreateRequest, NetworkInspect, NetworkingConfig,
};
use bollard::query_parameters::{InspectNetworkOptions, ListNetworksOptionsBuilder};
use membership::id::NetworkId;
use node::desired::encryption;
use node::io::network::devices;
use node::io::network::engine::{EngineNetwork, FoundNetwork, TaskNetwork};
use node::io::network::picture::Subnet;
use node::io::runtime::{ActionResult, label};

use super::Shared;
use super::apart::APART;
use super::engine::{CallError, READ_DEADLINE, WORK_DEADLINE};
use super::observe::ours;
use crate::network::way_mtu;
use crate::runtime::Owner;

const BRIDGE_OPTION: &str = "com.docker.network.bridge.name";
const MTU_OPTION: &str = "com.docker.network.driver.mtu";
/// Whether an engine's own firewall stands before a network's containers; known to engines from 28 on. With nftables it
/// drops what comes by our published ports: what one table drops, no other brings back.
const GATEWAY_OPTION: &str = "com.docker.network.bridge.gateway_mode_ipv4";
const UNPROTECTED: &str = "nat-unprotected";
/// The first engine that can have its firewall in nftables.
const NFTABLES_SINCE: u32 = 28;

/// How long a start waits for the containers of an earlier network of the same name or range to go: their grace time, mostly.
const IN_USE_FOR: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(300);
/// How often a node that leaves looks: its last containers may just be going.
const LEAVING_LOOKS: usize = 10;

/// Networks that are known to be as they should.
#[derive(Debug, Default)]
pub(super) struct Networks {
    /// One at a time: two starts would both find that a network is missing.
    known: tokio::sync::Mutex<BTreeMap<NetworkId, EngineNetwork>>,
    /// Ids and gateways, once for each start that is under way there. The engine counts a container only when it runs.
    awaited: Mutex<Vec<(NetworkId, Ipv4Addr)>>,
    /// Where other hosts reach this one.
    pub(super) address: OnceLock<IpAddr>,
    /// The engine has its firewall in nftables.
    nftables: AtomicBool,
    /// Names of those that the engine gives addresses on. Held while one of them is made or taken down.
    pub(super) apart: tokio::sync::Mutex<BTreeSet<String>>,
}

/// While this lives, its networks are not taken down. An order for networks can be older than a start that it meets.
pub(super) struct Awaited<'a> {
    networks: &'a Networks,
    on: &'a [TaskNetwork],
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        let mut awaited = self.networks.awaited();
        for on in self.on {
            if let Some(at) =
                awaited.iter().position(|one| *one == (on.network.id, on.network.gateway))
            {
                awaited.swap_remove(at);
            }
        }
    }
}

/// Why a network is not there.
#[derive(Debug, thiserror::Error)]
pub(super) enum NetworkError {
    #[error(transparent)]
    Engine(#[from] CallError),
    #[error(
        "a network named {0} is on this host's engine already and is none of the cluster's: shoal does not touch it. Remove it with 'docker network rm {0}' on this host, or give the cluster's network another name"
    )]
    NameTaken(String),
    #[error(
        "network {0} on this host's engine is still an earlier one of that name, or for another block of addresses, and containers are attached to it: it is made anew when they have gone"
    )]
    Outdated(String),
    #[error(
        "network {0} on this host's engine still has the range of network {1}, and containers are attached to it: it is taken down when they have gone"
    )]
    InTheWay(String, String),
    #[error(
        "network {0} was made before this host's engine had its firewall in nftables, which keeps others from published ports here: they are open again when this host was drained for a moment ('docker node update --availability drain', then 'active')"
    )]
    Closed(String),
    #[error(
        "network {0} has no part on this host: make one here with 'docker network create --config-only ... {1}', or keep the service from this host"
    )]
    NoConfig(String, String),
}

impl Networks {
    fn awaited(&self) -> MutexGuard<'_, Vec<(NetworkId, Ipv4Addr)>> {
        // Nothing panics while it is held.
        self.awaited.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A container is about to be started on these.
    pub(super) fn keep_for<'a>(&'a self, on: &'a [TaskNetwork]) -> Awaited<'a> {
        self.awaited().extend(on.iter().map(|on| (on.network.id, on.network.gateway)));
        Awaited { networks: self, on }
    }

    /// Takes a network down unless a container is on it or about to be; says whether it did.
    async fn take_down(
        &self,
        shared: &Shared,
        name: &str,
        seen: &FoundNetwork,
    ) -> Result<bool, CallError> {
        if seen.used || self.awaited().contains(&(seen.id, seen.gateway)) {
            return Ok(false);
        }
        // Looked at now: a start may have ended since the last look.
        let found = inspect(shared, name).await?.and_then(|there| read(shared.owner, &there));
        match found {
            Some(found) if found.used => Ok(false),
            Some(_) => remove(shared, name).await.map(|()| true),
            None => Ok(true),
        }
    }

    /// Nothing is known any more: the engine was away, or said that one is missing.
    pub(super) async fn forget(&self) {
        self.known.lock().await.clear();
    }

    /// Whether the engine is to leave a network's protection to our own rules.
    fn unprotected(&self, network: &EngineNetwork) -> bool {
        network.ingress && self.nftables.load(Ordering::Relaxed)
    }

    /// Whether it matters here who is attached to the network of this name; true while that cannot be said, for networks
    /// are being changed.
    pub(super) fn is_watched(&self, name: &str) -> bool {
        let (Ok(known), Ok(apart)) = (self.known.try_lock(), self.apart.try_lock()) else {
            return true;
        };
        known.values().any(|network| network.attachable && network.name == name)
            || apart.contains(name)
    }

    /// Those that people may attach containers to, by name.
    pub(super) async fn attachable(&self) -> BTreeMap<String, NetworkId> {
        let known = self.known.lock().await;
        let open = known.values().filter(|network| network.attachable);
        open.map(|network| (network.name.clone(), network.id)).collect()
    }
}

/// Asks an engine that has just answered how it keeps its firewall.
pub(super) async fn look_at_firewall(shared: &Shared, version: &str) {
    let major = version.split('.').next().and_then(|number| number.parse::<u32>().ok());
    let mut nftables = false;
    if major.is_some_and(|major| major >= NFTABLES_SINCE) {
        let asked = shared
            .engine
            .call("say how it keeps its firewall", READ_DEADLINE, |docker| async move {
                docker.info().await
            })
            .await;
        let driver = asked.ok().and_then(|info| info.firewall_backend?.driver);
        nftables = driver.is_some_and(|driver| driver.starts_with("nftables"));
    }
    shared.networks.nftables.store(nftables, Ordering::Relaxed);
}

/// Sees that a network is there before a container is attached to it.
pub(super) async fn ensure(shared: &Shared, wanted: &EngineNetwork) -> Result<(), NetworkError> {
    let until = tokio::time::Instant::now() + IN_USE_FOR;
    loop {
        let mut known = shared.networks.known.lock().await;
        if known.get(&wanted.id) == Some(wanted) {
            return Ok(());
        }
        match make(shared, wanted, &mut known).await {
            // A stack that is removed and deployed again has the same names; its old containers are about to go.
            // Containers reach each other over it; said with the answer to the next order for networks.
            Err(NetworkError::Closed(_)) => return Ok(()),
            Err(NetworkError::Outdated(_) | NetworkError::InTheWay(..))
                if tokio::time::Instant::now() < until => {}
            Err(error) => return Err(error),
            Ok(()) => {
                known.insert(wanted.id, wanted.clone());
                return Ok(());
            }
        }
        drop(known);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Answers [`node::io::runtime::RuntimeAction::Networks`].
pub(super) async fn bring(shared: &Shared, wanted: Option<&[EngineNetwork]>) -> ActionResult {
    let mut known = shared.networks.known.lock().await;
    known.clear();
    let mut failed = Vec::new();
    let found = match look_at_all(shared).await {
        Ok(found) => found,
        Err(error) => return networks_failed(&error),
    };
    let Some(wanted) = wanted else {
        return ActionResult::Networks { found: found.into_iter().map(|f| f.0).collect(), failed };
    };
    for (network, name, _) in &found {
        let is_wanted = wanted.iter().any(|one| one.id == network.id);
        if !is_wanted && let Err(error) = shared.networks.take_down(shared, name, network).await {
            failed.push(format!("the network {name} cannot be taken down: {error}"));
        }
    }
    for network in wanted {
        match make(shared, network, &mut known).await {
            Ok(()) => drop(known.insert(network.id, network.clone())),
            Err(error @ NetworkError::Engine(CallError::Unavailable(_))) => {
                return networks_failed(&error);
            }
            Err(error @ NetworkError::Closed(_)) => failed.push(error.to_string()),
            Err(error) => {
                failed.push(format!("the network {} cannot be made: {error}", network.name));
            }
        }
    }
    match look_at_all(shared).await {
        Ok(found) => {
            let found = found.into_iter().map(|(network, ..)| network).collect();
            ActionResult::Networks { found, failed }
        }
        Err(error) => networks_failed(&error),
    }
}

/// Takes all networks down to which nothing is attached; says which are left, and why.
pub(super) async fn leave(shared: &Shared) -> Vec<String> {
    let mut left = Vec::new();
    for look in 0..LEAVING_LOOKS {
        if look > 0 {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        left = match bring(shared, Some(&[])).await {
            ActionResult::Networks { found, failed } => {
                let used = found.iter().filter(|network| network.used).map(|network| {
                    let bridge = devices::bridge_name(network.id);
                    format!("containers are still attached to the network with the bridge {bridge}")
                });
                used.chain(failed).collect()
            }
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
    let message = format!("the engine's networks cannot be brought in step: {error}");
    ActionResult::NetworksFailed { message }
}

/// Makes a network, or finds that it is there.
async fn make(
    shared: &Shared,
    wanted: &EngineNetwork,
    known: &mut BTreeMap<NetworkId, EngineNetwork>,
) -> Result<(), NetworkError> {
    if let Some(there) = inspect(shared, &wanted.name).await? {
        let Some(found) = read(shared.owner, &there) else {
            return Err(NetworkError::NameTaken(wanted.name.clone()));
        };
        // One that was removed and created anew has the name, too.
        if found.id == wanted.id && fits(wanted, &there) {
            let closed = shared.networks.unprotected(wanted) && !is_unprotected(&there);
            if !closed {
                return Ok(());
            }
            if found.used {
                return Err(NetworkError::Closed(wanted.name.clone()));
            }
        }
        if found.used {
            return Err(NetworkError::Outdated(wanted.name.clone()));
        }
        remove(shared, &wanted.name).await?;
    }
    let mut request = request(shared.owner, wanted, packet_size(shared, wanted).await);
    if shared.networks.unprotected(wanted) {
        leave_to_us(&mut request);
    }
    let create = |request: NetworkCreateRequest| {
        shared.engine.call("make a network", WORK_DEADLINE, |docker| async move {
            docker.create_network(request).await
        })
    };
    match create(request.clone()).await {
        Err(CallError::Refused { .. }) if clear_range(shared, wanted, known).await? => {
            create(request).await
        }
        created => created,
    }?;
    Ok(())
}

/// Takes down what this node has left in the range of a network: one that was removed, or an ingress network that has moved. Says
/// whether there was any.
async fn clear_range(
    shared: &Shared,
    wanted: &EngineNetwork,
    known: &mut BTreeMap<NetworkId, EngineNetwork>,
) -> Result<bool, NetworkError> {
    let mut any = false;
    for (found, name, subnet) in look_at_all(shared).await? {
        if subnet.is_some_and(|subnet| subnet.overlaps(wanted.subnet)) {
            if !shared.networks.take_down(shared, &name, &found).await? {
                return Err(NetworkError::InTheWay(name, wanted.name.clone()));
            }
            known.remove(&found.id);
            any = true;
        }
    }
    Ok(any)
}

/// How large packets may be: what fits on the way between the hosts.
async fn packet_size(shared: &Shared, wanted: &EngineNetwork) -> u32 {
    if wanted.encrypted {
        return devices::mtu(encryption::DEVICE_MTU, true, wanted.mtu);
    }
    let address = shared.networks.address.get().copied();
    let way = match address {
        Some(address) => way_mtu(address).await.ok().flatten(),
        None => None,
    };
    let v6 = address.is_some_and(|address| address.is_ipv6());
    devices::mtu(way.unwrap_or(devices::USUAL_MTU), v6, wanted.mtu)
}

fn request(owner: Owner, wanted: &EngineNetwork, mtu: u32) -> NetworkCreateRequest {
    NetworkCreateRequest {
        name: wanted.name.clone(),
        driver: Some("bridge".to_owned()),
        internal: Some(wanted.internal),
        ipam: Some(Ipam {
            config: Some(vec![IpamConfig {
                subnet: Some(wanted.subnet.to_string()),
                ip_range: Some(wanted.plain.to_string()),
                gateway: Some(wanted.gateway.to_string()),
                // The first of the block ends with 0 on large networks: valid, and not everything believes it.
                auxiliary_addresses: (wanted.plain.first != wanted.gateway)
                    .then(|| HashMap::from([("first".to_owned(), wanted.plain.first.to_string())])),
            }]),
            ..Ipam::default()
        }),
        options: Some(HashMap::from([
            (BRIDGE_OPTION.to_owned(), wanted.bridge()),
            (MTU_OPTION.to_owned(), mtu.to_string()),
        ])),
        labels: Some(HashMap::from([
            (label::NODE.to_owned(), owner.node.to_string()),
            (label::CLUSTER.to_owned(), owner.cluster.to_string()),
            (label::NETWORK.to_owned(), wanted.id.to_string()),
        ])),
        ..NetworkCreateRequest::default()
    }
}

pub(super) async fn remove(shared: &Shared, name: &str) -> Result<(), CallError> {
    let name = name.to_owned();
    let removed = shared
        .engine
        .call("remove a network", WORK_DEADLINE, |docker| async move {
            docker.remove_network(&name).await
        })
        .await;
    match removed {
        Err(error) if error.is_missing() => Ok(()),
        other => other,
    }
}

pub(super) async fn inspect(
    shared: &Shared,
    name: &str,
) -> Result<Option<NetworkInspect>, CallError> {
    let wanted = name.to_owned();
    let found = shared
        .engine
        .call("inspect a network", READ_DEADLINE, |docker| async move {
            docker.inspect_network(&wanted, None::<InspectNetworkOptions>).await
        })
        .await;
    match found {
        // The engine also takes the beginning of an id for a name.
        Ok(found) => Ok(Some(found).filter(|found| found.name.as_deref() == Some(name))),
        Err(error) if error.is_missing() => Ok(None),
        Err(error) => Err(error),
    }
}

/// All networks of the cluster that this node has made, with their names and ranges.
async fn look_at_all(
    shared: &Shared,
) -> Result<Vec<(FoundNetwork, String, Option<Subnet>)>, CallError> {
    let filters = HashMap::from([("label", ours(shared.owner))]);
    let options = ListNetworksOptionsBuilder::default().filters(&filters).build();
    let listed = shared
        .engine
        .call("list networks", READ_DEADLINE, |docker| async move {
            docker.list_networks(Some(options)).await
        })
        .await?;
    let mut all = Vec::new();
    for name in listed.into_iter().filter_map(|network| network.name) {
        // Only a look at one says what is attached to it.
        let there = inspect(shared, &name).await?;
        let found = there.as_ref().and_then(|there| read(shared.owner, there));
        all.extend(found.map(|found| (found, name, there.as_ref().and_then(subnet))));
    }
    Ok(all)
}

/// What a network of this node's stands for; `None` for anybody else's.
fn read(owner: Owner, there: &NetworkInspect) -> Option<FoundNetwork> {
    let labels = there.labels.as_ref().filter(|labels| !labels.contains_key(APART))?;
    let is = |name: &str, value: String| labels.get(name) == Some(&value);
    let mine =
        is(label::NODE, owner.node.to_string()) && is(label::CLUSTER, owner.cluster.to_string());
    Some(FoundNetwork {
        id: labels.get(label::NETWORK).filter(|_| mine)?.parse().ok()?,
        gateway: gateway(there)?,
        used: there.containers.as_ref().is_some_and(|containers| !containers.is_empty()),
    })
}

/// Asks the engine to keep nothing away from a network's containers; our own rules do.
fn leave_to_us(request: &mut NetworkCreateRequest) {
    let option = (GATEWAY_OPTION.to_owned(), UNPROTECTED.to_owned());
    request.options.get_or_insert_default().extend([option]);
}

fn is_unprotected(there: &NetworkInspect) -> bool {
    let mode = there.options.as_ref().and_then(|options| options.get(GATEWAY_OPTION));
    mode.is_some_and(|mode| mode == UNPROTECTED)
}

fn gateway(there: &NetworkInspect) -> Option<Ipv4Addr> {
    let config = there.ipam.as_ref()?.config.as_ref()?.first()?;
    config.gateway.as_deref()?.split('/').next()?.parse().ok()
}

fn subnet(there: &NetworkInspect) -> Option<Subnet> {
    there.ipam.as_ref()?.config.as_ref()?.first()?.subnet.as_deref()?.parse().ok()
}

fn fits(wanted: &EngineNetwork, there: &NetworkInspect) -> bool {
    subnet(there) == Some(wanted.subnet)
        && gateway(there) == Some(wanted.gateway)
        && there.internal.unwrap_or(false) == wanted.internal
}

/// How a container is attached to the first of its networks; the engine takes one when it creates a container.
pub(super) fn first(networks: &[TaskNetwork]) -> Option<NetworkingConfig> {
    let first = networks.first()?;
    let endpoints = HashMap::from([(first.network.name.clone(), endpoint(first.address))]);
    Some(NetworkingConfig { endpoints_config: Some(endpoints) })
}

/// Attaches a created container to the others of its networks.
pub(super) async fn connect_others(
    shared: &Shared,
    container: &str,
    networks: &[TaskNetwork],
) -> Result<(), CallError> {
    for on in networks.iter().skip(1) {
        let request = NetworkConnectRequest {
            container: container.to_owned(),
            endpoint_config: Some(endpoint(on.address)),
        };
        let name = on.network.name.clone();
        let connected = shared
            .engine
            .call("attach a container to a network", WORK_DEADLINE, |docker| async move {
                docker.connect_network(&name, request).await
            })
            .await;
        match connected {
            // An earlier attempt got that far.
            Err(CallError::Refused { message, .. })
                if message.contains("already exists in network") => {}
            other => other?,
        }
    }
    Ok(())
}

fn endpoint(address: Ipv4Addr) -> EndpointSettings {
    EndpointSettings {
        ipam_config: Some(EndpointIpamConfig {
            ipv4_address: Some(address.to_string()),
            ..EndpointIpamConfig::default()
        }),
        ..EndpointSettings::default()
    }
}

#[cfg(test)]
mod tests {
    use membership::id::{ClusterId, NodeId};

    use super::*;

    const OWNER: Owner = Owner { cluster: ClusterId(7), node: NodeId(8) };

    fn wanted() -> EngineNetwork {
        EngineNetwork {
            id: NetworkId(5),
            name: "back".to_owned(),
            subnet: "10.9.0.0/16".parse().unwrap(),
            gateway: Ipv4Addr::new(10, 9, 40, 1),
            plain: "10.9.40.0/25".parse().unwrap(),
            internal: true,
            attachable: false,
            ingress: false,
            encrypted: false,
            mtu: None,
        }
    }

    fn there(request: NetworkCreateRequest) -> NetworkInspect {
        NetworkInspect {
            name: Some(request.name),
            ipam: request.ipam,
            internal: request.internal,
            labels: request.labels,
            ..NetworkInspect::default()
        }
    }

    #[test]
    fn an_engine_with_nftables_leaves_the_network_of_published_ports_to_us() {
        let networks = Networks::default();
        let ingress = EngineNetwork { ingress: true, ..wanted() };
        assert!(!networks.unprotected(&ingress), "others do not know the option");
        networks.nftables.store(true, Ordering::Relaxed);
        assert!(networks.unprotected(&ingress) && !networks.unprotected(&wanted()));
        let mut request = request(OWNER, &ingress, 1450);
        let made = |request: &NetworkCreateRequest| NetworkInspect {
            options: request.options.clone(),
            ..NetworkInspect::default()
        };
        assert!(!is_unprotected(&made(&request)));
        leave_to_us(&mut request);
        assert!(is_unprotected(&made(&request)));
    }

    #[test]
    fn what_is_made_is_found_again_and_nobody_elses() {
        let network = there(request(OWNER, &wanted(), 1450));
        let found = read(OWNER, &network).unwrap();
        assert_eq!((found.id, found.gateway), (NetworkId(5), Ipv4Addr::new(10, 9, 40, 1)));
        assert!(!found.used && fits(&wanted(), &network));
        assert_eq!(read(Owner { node: NodeId(9), ..OWNER }, &network), None);
        assert_eq!(read(OWNER, &NetworkInspect { labels: None, ..network.clone() }), None);
        let moved = EngineNetwork { gateway: Ipv4Addr::new(10, 9, 41, 1), ..wanted() };
        assert!(!fits(&moved, &network));
    }
}
