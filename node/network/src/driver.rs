//! The loop that reconciles the kernel with the desired network config.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use gossip::GossipHandle;
use membership::id::{NetworkId, NodeId};
use rtnetlink::{MulticastGroup, new_multicast_connection};
use shoal_engine::DockerClient;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::network::confinement::Confinement;
use shoal_model::io::network::devices::DEFAULT_MTU;
use shoal_model::io::network::encryption::OverlayTransport;
use shoal_model::io::network::policy::PolicyRules;
use shoal_model::slot::Protocol;
use shoal_packet_rules::desired::{DesiredKernelState, Host};
use shoal_packet_rules::repair::{KernelState, repair};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::encrypted::EncryptedDevice;
use super::ipv6_proxy::Ipv6Proxy;
use super::links::Kernel;
use super::proxied::ProxyState;
use super::reconcile::NetworkDriver;
use super::tables::Tables;
use super::wireguard::{WireguardControl, WireguardIdentity};
use super::{NetworkError, firewall, preflight, proxied};

/// Interval between full reconciliations when no change is reported.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);
/// Device events arrive in bursts, so they are debounced for this long.
const DEBOUNCE: Duration = Duration::from_millis(30);
/// Abstract socket name that serves as a lock on a network namespace's networks. It is released when the process exits.
pub(super) const LOCK_NAME: &str = "shoal-networks";

/// Host-specific options of the network driver.
#[derive(Clone, Debug)]
pub struct DriverOptions {
    /// The local address to which other hosts send overlay traffic.
    pub address: IpAddr,
    /// The UDP port of the tunnels, the same on all hosts.
    pub port: u16,
    pub engine: DockerClient,
    pub me: NodeId,
    /// Transport for the packets of encrypted networks. If `None`, they never leave this host.
    pub gossip: Option<GossipHandle>,
    /// The WireGuard identity advertised to other hosts, or the reason why WireGuard is unavailable.
    pub wireguard: Result<WireguardIdentity, String>,
}

/// The status that the network driver reports for its host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DriverStatus {
    /// Problems on this host, one message each.
    pub warnings: Vec<String>,
    /// The transport of each network on this host.
    pub transports: BTreeMap<NetworkId, OverlayTransport>,
    /// The number of connections forwarded to each service's replicas, by service ID.
    pub connections: BTreeMap<String, u64>,
    /// Whether the latest packet rules were loaded. `None` until the host has needed any.
    pub has_rules: Option<bool>,
    /// The confinement that the loaded packet rules enforce.
    pub confinement: Arc<Confinement>,
    /// The network policies that the loaded packet rules enforce.
    pub policies: Option<Arc<PolicyRules>>,
    /// The ports in host mode that the loaded packet rules close to other machines.
    pub closed_host_ports: BTreeSet<(Protocol, u16)>,
    /// The replicas to which the loaded packet rules may send new connections.
    pub targets: Arc<BTreeSet<Ipv4Addr>>,
    /// The MTU in bytes of each network whose bridge exists.
    pub mtus: BTreeMap<NetworkId, u32>,
}

impl DriverStatus {
    fn from_warning(text: String) -> Self {
        Self { warnings: vec![text], ..Self::default() }
    }
}

/// Reconciles the kernel with the latest desired network config until `stop` is cancelled. Does nothing while
/// all configs have been empty, and leaves the kernel state in place on exit.
pub fn drive(
    options: DriverOptions,
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    status: watch::Sender<DriverStatus>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(reconcile_until_stopped(options, configs, status, stop))
}

async fn reconcile_until_stopped(
    options: DriverOptions,
    mut configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    status: watch::Sender<DriverStatus>,
    stop: CancellationToken,
) {
    let Some(_lock) = stop.run_until_cancelled(acquire_host_lock(&status)).await else { return };
    let (mut kernel, mut changes) = match open() {
        Ok(opened) => opened,
        Err(error) => {
            let text = format!("{error}: overlay networks are unavailable on this host");
            warn!("{text}");
            status.send_replace(DriverStatus::from_warning(text));
            return;
        }
    };
    let wireguard = match options.wireguard {
        Ok(identity) => {
            let advertised = identity.advertised;
            WireguardControl::open(identity)
                .await
                .map(|control| (control, advertised))
                .map_err(|e| e.to_string())
        }
        Err(reason) => Err(reason),
    };
    let host = Host {
        address: options.address,
        path_mtu: DEFAULT_MTU,
        port: options.port,
        br_netfilter: preflight::has_bridge_netfilter().await,
        me: options.me,
        can_encrypt: options.gossip.is_some(),
        wireguard: wireguard.as_ref().ok().map(|(_, advertised)| *advertised),
        has_ipv6_proxy: false,
        listening: Vec::new(),
        container_ports: BTreeMap::new(),
    };
    let missing = preflight::missing(&kernel, host.port, wireguard.as_ref().err()).await;
    kernel.wireguard = wireguard.ok().map(|(control, _)| control);
    let warnings: Vec<String> = missing.warnings(false).cloned().collect();
    warnings.iter().for_each(|text| warn!("{text}"));
    status.send_replace(DriverStatus { warnings, ..DriverStatus::default() });
    let (port_errors_tx, port_errors) = watch::channel(Vec::new());
    let mut tasks = JoinSet::new();
    let proxy = ProxyState::new(configs.clone());
    tasks.spawn(proxied::serve(Arc::clone(&proxy), port_errors_tx));
    let ipv6_proxy = Ipv6Proxy::new(proxy);
    let gossip = options.gossip.clone();
    let encrypted =
        options.gossip.map(|gossip| EncryptedDevice::new(options.me, gossip, configs.clone()));
    let mut driver =
        NetworkDriver::new(options.engine, host, kernel, gossip, encrypted, ipv6_proxy, missing);
    let (firewall_error_tx, firewall_error) = watch::channel(None);
    tasks.spawn(firewall::maintain(driver.openings.subscribe(), firewall_error_tx));
    let mut ticker = interval(RECONCILE_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The kernel is left alone until the core has a network, a route or a confined namespace.
    let mut has_config = false;
    loop {
        let mut all = tokio::select! {
            () = stop.cancelled() => return,
            changed = configs.changed() => {
                if changed.is_err() {
                    return;
                }
                true
            }
            _ = ticker.tick() => {
                driver.tables.count_connections().await;
                true
            }
            Some(_) = changes.next() => {
                sleep(DEBOUNCE).await;
                while changes.next().now_or_never().flatten().is_some() {}
                false
            }
        };
        let (config, new) = latest(&mut configs);
        has_config |= config.needs_rules() || !config.routes.is_empty();
        // A config that arrived during the debounce may also change the packet rules.
        all |= new;
        if has_config {
            driver.reconcile(&config, all).await;
            status.send_if_modified(|status| {
                let mut new = driver.status(&config);
                new.warnings.extend(port_errors.borrow().iter().cloned());
                new.warnings.extend(firewall_error.borrow().clone());
                let changed = *status != new;
                *status = new;
                changed
            });
        }
    }
}

/// Returns the latest config and whether it is new, in one atomic step. With two steps, a config that arrived in
/// between would be marked as seen and not applied until the next one.
fn latest(
    configs: &mut watch::Receiver<Arc<DesiredNetworkConfig>>,
) -> (Arc<DesiredNetworkConfig>, bool) {
    let config = configs.borrow_and_update();
    (Arc::clone(&config), config.has_changed())
}

/// Removes all devices and packet rules that shoal created on this host.
///
/// # Errors
/// Returns the first [`EngineNetworkError`]. The remaining steps are still attempted.
pub fn clear() -> BoxFuture<'static, Result<(), NetworkError>> {
    Box::pin(async move {
        let mut kernel = Kernel::open()?;
        let scan = kernel.scan().await?;
        let found = KernelState { links: scan.links.clone(), ..KernelState::default() };
        let mut first = Ok(());
        for step in repair(&DesiredKernelState::default(), &found) {
            first = first.and(kernel.apply(&step, &scan).await);
        }
        let tables = <Tables>::default().ensure(None).await.map(drop);
        first.and(tables).and(firewall::clear().await)
    })
}

/// Link change events. Their content is ignored because all devices are rescanned.
type LinkEvents = BoxStream<'static, ()>;

fn open() -> Result<(Kernel, LinkEvents), NetworkError> {
    let kernel = Kernel::open()?;
    let (connection, _, changes) =
        new_multicast_connection(&[MulticastGroup::Link]).map_err(NetworkError::Netlink)?;
    tokio::spawn(connection);
    Ok((kernel, changes.map(drop).boxed()))
}

/// Waits until no other process manages this host's networks, and takes the lock.
async fn acquire_host_lock(status: &watch::Sender<DriverStatus>) -> Option<UnixDatagram> {
    let mut reported = false;
    loop {
        let bound = SocketAddr::from_abstract_name(LOCK_NAME)
            .and_then(|name| UnixDatagram::bind_addr(&name));
        match bound {
            Ok(socket) => return Some(socket),
            Err(error) => {
                if !reported {
                    let text = format!(
                        "another shoal process manages this host's networks ({error}): this node's containers have no \
                         overlay network until that process exits"
                    );
                    info!("{text}");
                    status.send_replace(DriverStatus::from_warning(text));
                    reported = true;
                }
                sleep(RECONCILE_INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Checking and reading in two steps misses about one update in five.
    #[test]
    fn every_config_update_is_seen_as_new() {
        for _ in 0..200 {
            let (sender, mut configs) = watch::channel(Arc::<DesiredNetworkConfig>::default());
            let sending = std::thread::spawn(move || {
                sender.send_replace(Arc::default());
                sender
            });
            let mut new = 0;
            while !sending.is_finished() {
                new += usize::from(latest(&mut configs).1);
            }
            new += usize::from(latest(&mut configs).1);
            assert_eq!(new, 1);
        }
    }
}
