//! One reconciliation of the kernel's network state with the desired state.
//!
//! It manages these objects, checks them every five seconds and whenever a device changes, and logs each repair:
//! - For each overlay network, a bridge network in the engine, named `sh` and the start of the network's id.
//! - For the tasks of a namespace that have no other network, `shoal-namespace-NAME`, with the device `sn...`.
//! - A VXLAN device `sv...` in each bridge. Unencrypted networks have a second one, `svn...`, for hosts across NAT
//!   or the internet.
//! - For encrypted networks, `shoal1` (WireGuard) and `shoal0` (the QUIC tunnel). Both have the same MTU, so two hosts
//!   can switch at any time. They use WireGuard if they have completed a handshake within the last three minutes.
//! - The nftables tables `shoal`, for virtual IPs and published ports: see `nft list table ip shoal`. A first packet
//!   that arrives in the microseconds of their replacement can be dropped, and TCP retransmits it after a second.
//! - The iptables chain `SHOAL` for published ports, called at the end of `DOCKER-USER`. Hosts with a firewall also
//!   have `SHOAL-INPUT`, called at the start of `INPUT`, and for IPv6 `SHOAL-OUTPUT`. All are checked whenever the
//!   firewall changes.
//! - The sysctls `net.ipv4.ip_forward=1` and `net.bridge.bridge-nf-call-iptables=1`, `rp_filter` and `route_localnet`
//!   of the bridges, and `disable_ipv6=0` of `shoal0` and `shoal1`.
//!
//! `shoal leave` removes the devices, tables and chains, and the bridge networks to which no other container is
//! attached.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use gossip::GossipHandle;
use membership::id::NetworkId;
use shoal_engine::DockerClient;
use shoal_model::io::network::config::{Absence, DesiredNetworkConfig};
use shoal_model::io::network::confinement::Confinement;
use shoal_model::io::network::devices::{DEFAULT_MTU, ENCRYPTED, IPV6_PROXY_PORT};
use shoal_model::io::network::policy::PolicyRules;
use shoal_model::slot::Protocol;
use shoal_packet_rules::desired::{DesiredKernelState, Host, desired_state};
use shoal_packet_rules::repair::{KernelState, RepairStep, repair};
use shoal_packet_rules::wireguard::{ObservedDevice, transports};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use super::conntrack::{AbsenceChanges, LiveReplicas, delete_stale};
use super::driver::DriverStatus;
use super::encrypted::EncryptedDevice;
use super::firewall::Openings;
use super::ipv6_proxy::Ipv6Proxy;
use super::links::{Kernel, read_sysctls};
use super::listening::SocketOwners;
use super::tables::{LoadOutcome, Tables};
use super::{NetworkError, engines, resets, resolvers};

/// Maximum passes per reconciliation. A newly created device needs another pass to be configured.
const MAX_PASSES: usize = 4;

/// Driver state between reconciliations. None of it needs to survive a restart.
#[derive(Debug)]
pub(super) struct NetworkDriver {
    engine: DockerClient,
    bridge_search: engines::BridgeSearch,
    host: Host,
    kernel: Kernel,
    gossip: Option<GossipHandle>,
    encrypted: Option<EncryptedDevice>,
    ipv6_proxy: Ipv6Proxy,
    pub(super) tables: Tables,
    /// The confinement that the tables enforce. Empty after they could not be loaded.
    confinement: Arc<Confinement>,
    /// Likewise, the network policies.
    policies: Option<Arc<PolicyRules>>,
    /// Likewise, the closed ports in host mode.
    closed_host_ports: BTreeSet<(Protocol, u16)>,
    /// The ready replicas in the tables. A failed load leaves the previous tables in place.
    targets: Arc<BTreeSet<Ipv4Addr>>,
    /// The input of the task that maintains the firewall rules.
    pub(super) openings: watch::Sender<Option<Openings>>,
    /// The MTU of each network whose bridge was in the last scan.
    mtus: BTreeMap<NetworkId, u32>,
    socket_owners: SocketOwners,
    /// Warnings about missing kernel features, tools or privileges.
    missing: super::preflight::Missing,
    /// Warnings about parts of the latest config that cannot be applied.
    config_warnings: Vec<String>,
    /// Device and rule failures from the latest reconciliation, so that each is logged only once.
    failed: BTreeSet<String>,
    failed_rules: BTreeSet<String>,
    /// The last config that was fully applied. Any later change for the same config is a repair.
    applied: Option<Arc<DesiredNetworkConfig>>,
    /// Bridges seen in the last scan. Configuring any other bridge is setup, not a repair.
    bridges: BTreeSet<String>,
    live_replicas: Option<LiveReplicas>,
    /// The absences as of the last complete scan.
    absences: BTreeMap<Ipv4Addr, Absence>,
    /// Stale conntrack entries may be left after the last scan.
    needs_rescan: bool,
    /// Why that scan has failed.
    scan_error: Option<String>,
    /// The WireGuard device as of the last scan.
    wireguard: ObservedDevice,
    /// There are no networks and no leftovers, so reconciliation can be skipped.
    idle: bool,
}

impl NetworkDriver {
    pub(super) fn new(
        engine: DockerClient,
        host: Host,
        kernel: Kernel,
        gossip: Option<GossipHandle>,
        encrypted: Option<EncryptedDevice>,
        ipv6_proxy: Ipv6Proxy,
        missing: super::preflight::Missing,
    ) -> Self {
        Self {
            engine,
            bridge_search: engines::BridgeSearch::default(),
            host,
            kernel,
            gossip,
            encrypted,
            ipv6_proxy,
            tables: Tables::default(),
            confinement: Arc::default(),
            policies: None,
            closed_host_ports: BTreeSet::new(),
            targets: Arc::default(),
            openings: watch::Sender::new(None),
            mtus: BTreeMap::new(),
            socket_owners: SocketOwners::default(),
            missing,
            config_warnings: Vec::new(),
            failed: BTreeSet::new(),
            failed_rules: BTreeSet::new(),
            applied: None,
            bridges: BTreeSet::new(),
            live_replicas: None,
            absences: BTreeMap::new(),
            needs_rescan: false,
            scan_error: None,
            wireguard: ObservedDevice::default(),
            idle: false,
        }
    }

    /// Returns the status to report to operators.
    pub(super) fn status(&self, config: &DesiredNetworkConfig) -> DriverStatus {
        let failed = self.failed.iter().chain(&self.failed_rules);
        // WireGuard is not used across NAT.
        let encrypts = config.networks.values().any(|network| {
            let has_routable_peer = network.peers.values().any(|peer| !peer.needs_quic);
            network.encrypted && (has_routable_peer || network.peers.is_empty())
        });
        let missing = self.missing.warnings(encrypts);
        let warnings = missing.chain(&self.config_warnings).chain(failed).cloned();
        let warnings = warnings.chain(self.moved_peer_warnings(config)).collect();
        DriverStatus {
            warnings,
            transports: transports(config, &self.host, &self.wireguard),
            connections: self.tables.connections().clone(),
            has_rules: Some(self.failed_rules.is_empty()),
            confinement: Arc::clone(&self.confinement),
            policies: self.policies.clone(),
            closed_host_ports: self.closed_host_ports.clone(),
            targets: Arc::clone(&self.targets),
            mtus: self.mtus.clone(),
        }
    }

    /// Returns a warning for each peer on these networks whose address has changed, so that its traffic is misrouted.
    fn moved_peer_warnings(&self, config: &DesiredNetworkConfig) -> Vec<String> {
        let stats = self.gossip.as_ref().map(GossipHandle::stats).unwrap_or_default();
        let moved = stats.connections.iter().filter(|one| one.moved);
        let concerned = moved.filter(|one| {
            let networks = config.networks.values();
            networks
                .filter_map(|network| network.peers.get(&one.peer))
                .any(|peer| peer.address == one.addr.ip() && !peer.needs_quic)
        });
        let text = |one: &gossip::ConnectionStats| {
            format!(
                "the host of node {} is now at {} but still advertises {}: containers there cannot reach those \
                 here. The node detects this within seconds, unless it was started with --advertise or --listen set to \
                 a specific address: then restart it with the new address",
                one.peer,
                one.observed.ip(),
                one.addr.ip()
            )
        };
        concerned.map(text).collect()
    }

    /// Reconciles the devices, and also the packet rules if `all` is set or a container's port has changed.
    pub(super) async fn reconcile(&mut self, config: &Arc<DesiredNetworkConfig>, all: bool) {
        if self.idle && !config.needs_rules() {
            return;
        }
        let mut before = std::mem::take(&mut self.failed);
        before.extend(self.failed_rules.iter().cloned());
        self.reconcile_encryption(config).await;
        self.reconcile_ipv6_proxy(config).await;
        self.host.listening = self.socket_owners.listeners_on_published_ports(config).await;
        if all {
            self.leave_suspected_host(config).await;
        }
        let new = self.applied.as_ref().is_none_or(|applied| !Arc::ptr_eq(applied, config));
        let ports = self.host.container_ports.clone();
        let desired = self.reconcile_devices(config, !new).await;
        let all = all || ports != self.host.container_ports;
        let hidden = resolvers::shadowing_warnings(config, &resolvers::of_host());
        self.set_config_warnings([desired.warnings.clone(), hidden].concat());
        if all {
            self.failed_rules.clear();
            self.reconcile_rules(&desired).await;
            if self.tables.is_loaded() {
                self.confinement = Arc::clone(&config.confinement);
                self.closed_host_ports = config.closed_host_ports();
                let ready =
                    config.balanced_backends().filter(|backend| backend.ready && !backend.draining);
                self.targets = Arc::new(ready.map(|backend| backend.address).collect());
            } else {
                self.confinement = Arc::default();
                self.closed_host_ports.clear();
            }
            let is_enforcing = self.tables.is_loaded() && self.host.br_netfilter;
            self.policies = if is_enforcing { config.policies.clone() } else { None };
            self.delete_stale_connections(config).await;
        }
        self.check_resets(config);
        for failure in self.failed.union(&self.failed_rules).filter(|one| !before.contains(*one)) {
            warn!("{failure}");
        }
        let succeeded = self.failed.is_empty() && self.failed_rules.is_empty();
        if succeeded && all {
            self.applied = Some(Arc::clone(config));
        }
        self.idle = succeeded && all && !config.needs_rules();
    }

    /// Updates the rules and connections ahead of the devices if a host has become suspected. Its clients retransmit
    /// their SYN about half a second later, and wait at least another second if that one is lost too.
    async fn leave_suspected_host(&mut self, config: &DesiredNetworkConfig) {
        let Some(before) = &self.live_replicas else { return };
        let live_replicas = LiveReplicas::from_config(config, Some(before));
        if !live_replicas.suspected_since(before) {
            return;
        }
        let desired = desired_state(config, &self.host);
        // The second deletion covers the connections that the old rules translate meanwhile, and reports errors.
        let unchanged = AbsenceChanges::default();
        let _ =
            tokio::join!(self.reconcile_rules(&desired), delete_stale(&live_replicas, &unchanged));
        self.delete_stale_connections(config).await;
    }

    async fn reconcile_encryption(&mut self, config: &DesiredNetworkConfig) {
        let Some(encrypted) = &mut self.encrypted else { return };
        let desired = config.needs_encryption();
        let result = encrypted.ensure(desired).await;
        self.host.can_encrypt = result.is_ok();
        if let Err(error) = result {
            self.failed.insert(format!(
                "cannot forward traffic that is encrypted or crosses NAT: the TUN device {ENCRYPTED} cannot be created or used \
                 ({error}). It requires CAP_NET_ADMIN and /dev/net/tun; retrying"
            ));
        }
    }

    async fn reconcile_ipv6_proxy(&mut self, config: &DesiredNetworkConfig) {
        let is_desired = config.ingress.iter().any(|port| config.proxies_ipv6(port));
        let result = self.ipv6_proxy.ensure(is_desired).await;
        self.host.has_ipv6_proxy = matches!(result, Ok(true));
        if let Err(error) = result {
            self.failed.insert(format!(
                "published ports accept only IPv4 on this host, because the proxy for IPv6 cannot listen on TCP port \
                 {IPV6_PROXY_PORT} ({error}). Free that port; retrying"
            ));
        }
    }

    fn set_config_warnings(&mut self, config_warnings: Vec<String>) {
        for text in config_warnings.iter().filter(|text| !self.config_warnings.contains(text)) {
            warn!("{text}");
        }
        self.config_warnings = config_warnings;
    }

    async fn reconcile_devices(
        &mut self,
        config: &DesiredNetworkConfig,
        repairing: bool,
    ) -> DesiredKernelState {
        let mut latest = DesiredKernelState::default();
        let mut applied = Vec::new();
        let before = self.bridges.clone();
        for _ in 0..MAX_PASSES {
            match self.pass(config, &mut applied).await {
                Ok((desired, more)) => {
                    latest = desired;
                    if !more {
                        break;
                    }
                }
                Err(error) => {
                    self.failed.insert(format!(
                        "the network devices of this host cannot be read: {error}. Existing devices are left unchanged"
                    ));
                    latest = desired_state(config, &self.host);
                    break;
                }
            }
        }
        let (usual, rest): (Vec<RepairStep>, Vec<RepairStep>) =
            applied.into_iter().partition(RepairStep::is_routine);
        let text = |steps: &[RepairStep]| {
            steps.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        };
        if !usual.is_empty() {
            debug!("networks: {}", text(&usual));
        }
        let known = self.bridges.is_subset(&before);
        if !rest.is_empty() && repairing && known {
            warn!("networks repaired after an external change: {}", text(&rest));
        } else if !rest.is_empty() {
            info!("networks: {}", text(&rest));
        }
        latest
    }

    /// Runs one pass over the devices. Also returns whether another pass may find more to do.
    async fn pass(
        &mut self,
        config: &DesiredNetworkConfig,
        applied: &mut Vec<RepairStep>,
    ) -> Result<(DesiredKernelState, bool), NetworkError> {
        let scan = self.kernel.scan().await?;
        self.host.path_mtu = scan.mtus.get(&self.host.address).copied().unwrap_or(DEFAULT_MTU);
        if config.enforced_policies().is_none() {
            self.host.container_ports.clear();
        } else {
            // After an error, the known ports keep their rules.
            match self.kernel.container_ports(&scan).await {
                Ok(ports) => self.host.container_ports = ports,
                Err(error) => {
                    self.failed.insert(format!(
                        "cannot read the addresses of containers, so a new one with raw sockets could evade network policies: {error}; retrying"
                    ));
                }
            }
        }
        let mut desired = desired_state(config, &self.host);
        let peers = || config.networks.values().flat_map(|network| network.peers.values());
        let is_all_tunnelled = peers().next().is_some() && peers().all(|peer| peer.needs_quic);
        if !desired.overlays.is_empty()
            && !is_all_tunnelled
            && !scan.mtus.contains_key(&self.host.address)
        {
            desired.warnings.push(format!(
                "no device of this host has the advertised address {} (--advertise): containers \
                 here cannot reach those on other hosts. Start shoal with an address of this host",
                self.host.address
            ));
        }
        let present =
            desired.overlays.values().filter(|overlay| scan.links.contains_key(&overlay.bridge));
        self.mtus = present.clone().map(|overlay| (overlay.network, overlay.mtu)).collect();
        self.bridges.extend(present.map(|overlay| overlay.bridge.clone()));
        self.bridges.retain(|name| desired.overlays.contains_key(name));
        let lost = self.lost_bridges(&desired, |name| scan.links.contains_key(name)).await;
        let switches = read_sysctls(desired.sysctls.keys());
        let found = KernelState {
            links: scan.links.clone(),
            sysctls: switches,
            missing_bridges: lost,
            wireguard: scan.wireguard.clone(),
        };
        let steps = repair(&desired, &found);
        self.wireguard = found.wireguard;
        let (mut more, mut failures) = (!steps.is_empty(), 0);
        for step in steps {
            match self.kernel.apply(&step, &scan).await {
                Ok(()) => applied.push(step),
                // The device disappeared after the scan, which is normal when containers exit.
                Err(NetworkError::Gone(_)) => {}
                Err(error) => {
                    failures += 1;
                    self.failed.insert(format!("could not {step}: {error}; retrying"));
                }
            }
        }
        more &= failures == 0;
        Ok((desired, more))
    }

    /// Returns the bridges that are missing although the engine has their networks.
    async fn lost_bridges(
        &mut self,
        desired: &DesiredKernelState,
        present: impl Fn(&str) -> bool,
    ) -> BTreeSet<String> {
        let missing: BTreeSet<String> =
            desired.overlays.keys().filter(|bridge| !present(bridge)).cloned().collect();
        match self.bridge_search.find_deleted(missing, engines::bridges(self.engine.clone())).await
        {
            Ok(deleted) => deleted,
            Err(error) => {
                debug!(%error, "bridges are missing, and the engine cannot be queried");
                BTreeSet::new()
            }
        }
    }

    async fn reconcile_rules(&mut self, desired: &DesiredKernelState) {
        match self.tables.ensure(desired.rules.as_deref()).await {
            Ok(LoadOutcome::Unchanged) => {}
            Ok(LoadOutcome::New) => debug!("packet rules loaded"),
            Ok(LoadOutcome::Repaired) => {
                warn!("packet rules repaired after an external change or deletion")
            }
            Ok(LoadOutcome::Unverified) => {
                info!(
                    "packet rules loaded again, because the kernel dropped notifications of changes"
                )
            }
            // Without networks there was probably nothing to remove.
            Err(error) if desired.rules.is_none() => debug!(%error, "packet rules not removed"),
            Err(error) => {
                self.failed_rules.insert(format!(
                    "virtual IPs and published ports may not work on this host, its network policies may be outdated, and tasks under a policy or of confined namespaces cannot start: {error}"
                ));
            }
        }
        let openings = Openings::of(desired);
        self.openings.send_if_modified(|known| known.replace(openings) != *known);
    }

    async fn delete_stale_connections(&mut self, config: &DesiredNetworkConfig) {
        let live_replicas = LiveReplicas::from_config(config, self.live_replicas.as_ref());
        let changes = AbsenceChanges::since(&self.absences, config);
        // After startup it is unknown which replicas were removed in the meantime.
        let needs_scan = self.needs_rescan
            || !changes.is_empty()
            || self.live_replicas.as_ref().is_none_or(|before| live_replicas.lost_since(before));
        if needs_scan && !config.networks.is_empty() {
            self.scan_error = None;
            match delete_stale(&live_replicas, &changes).await {
                Ok(0) => {}
                Ok(many) => debug!(many, "deleted conntrack entries of removed replicas"),
                Err(error) => {
                    debug!(%error, "cannot delete conntrack entries of removed replicas; retrying");
                    self.scan_error = Some(error.to_string());
                }
            }
            // Outdated rules keep sending connections to a former primary.
            self.needs_rescan = self.scan_error.is_some() || !self.tables.is_loaded();
        }
        self.live_replicas = Some(live_replicas);
        if !self.needs_rescan {
            self.absences.clone_from(&config.absences);
        }
    }

    /// Reports if this host's connections could outlast a lost task or a former primary.
    fn check_resets(&mut self, config: &DesiredNetworkConfig) {
        let has_peers = config.networks.values().any(|network| !network.peers.is_empty());
        if !has_peers && config.primary_endpoints().next().is_none() {
            return;
        }
        if let Some(error) = &self.scan_error {
            self.failed.insert(format!(
                "connections from this host to a lost task or a former primary may stay open: {error}. Check that the kernel has the module 'nf_conntrack_netlink'; retrying"
            ));
        }
        if let Err(error) = resets::open_socket() {
            self.failed.insert(format!(
                "idle connections from this host to a lost task or a former primary are not reset: cannot open a raw socket, which needs CAP_NET_RAW: {error}"
            ));
        }
    }
}
