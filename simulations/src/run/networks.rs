//! Liveness of cluster networks: containers have unique addresses, hosts have disjoint address blocks, and each host's
//! desired network config matches the running tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use serde_json::Value;
use shoal_core::desired::networks::INGRESS;
use shoal_model::io::network::config::{Backend, DesiredNetworkConfig, Subnet};
use shoal_model::io::problem::texts;
use shoal_model::slot::TemplateId;
use shoal_model::spec::schema::TaskTemplate;
use shoal_model::spec::template_id;

use super::Run;
use crate::models::links::HostIx;
use crate::world::host::Host;
use crate::world::inspect::{networks_in, published_in};

/// The endpoints of a service's replicas.
type Endpoints = BTreeSet<(TaskId, NodeId, Ipv4Addr)>;

/// The properties of a network that all nodes must agree on: subnet, VNI and virtual IPs.
type AgreedNetwork = (String, u32, BTreeMap<ServiceId, Ipv4Addr>);

/// The networks that can be used.
pub(super) type Networks = BTreeMap<NetworkId, AgreedNetwork>;

/// A service's network requirements.
struct Attachments {
    networks: Vec<NetworkId>,
    /// Each with its address if it is private.
    ports: Vec<(u16, Option<Ipv4Addr>)>,
    /// HTTP requests from outside are routed to it.
    routed: bool,
    /// Its current template. If an update is paused, some tasks still have an older one.
    template: TemplateId,
    /// One of its networks is missing or unusable, so unstarted tasks wait.
    waits: bool,
    /// It defines the one selector endpoint of the workloads, which selects `tier=web`.
    defines_endpoint: bool,
    is_selected: bool,
}

impl Run {
    /// Returns the usable networks that all nodes agree on, or a description of the difference.
    pub(super) fn agreed_networks(&self) -> Result<Networks, String> {
        self.agreed_on("networks", |core| {
            let usable = core.networks().into_iter().filter(|view| view.unusable.is_none());
            usable
                .map(|view| (view.id, (view.subnet.to_string(), view.vni, view.services)))
                .collect()
        })
    }

    /// Whether a service is on a removed or unusable network, which takes two operators on opposite sides of a
    /// partition. Its unstarted tasks unavoidably wait.
    pub(super) fn waits_for_networks(spec: &str, networks: &Networks) -> bool {
        let spec: Value = serde_json::from_str(spec).unwrap_or_default();
        networks_in(&TaskTemplate::of(&spec["TaskTemplate"]))
            .iter()
            .any(|id| !networks.contains_key(id))
    }

    /// Returns the addresses used by containers on more than one host of the same partition.
    pub fn shared_addresses(&self) -> Vec<(NetworkId, Ipv4Addr, Vec<HostIx>)> {
        let mut holders: BTreeMap<(usize, NetworkId, Ipv4Addr), Vec<HostIx>> = BTreeMap::new();
        for host in self.world.active_hosts() {
            let Some(part) = self.checks.truth.partition_of.get(&host.ix) else { continue };
            for container in host.engine.running().filter(|c| !c.stopping) {
                for (network, address) in &container.addresses {
                    holders.entry((*part, *network, *address)).or_default().push(host.ix);
                }
            }
        }
        let shared = holders.into_iter().filter(|(_, hosts)| hosts.len() > 1);
        shared.map(|((_, network, address), hosts)| (network, address, hosts)).collect()
    }

    /// Checks that no two connected hosts use the same address block.
    fn check_blocks_disjoint(&self) -> Result<(), String> {
        let mut holders: BTreeMap<(usize, NetworkId, u32), HostIx> = BTreeMap::new();
        let truth = &self.checks.truth;
        for (host, networks) in &truth.blocks {
            let Some(part) = truth.partition_of.get(host) else { continue };
            for (network, block) in
                networks.iter().flat_map(|(id, all)| all.iter().map(move |one| (*id, *one)))
            {
                if let Some(other) = holders.insert((*part, network, block), *host) {
                    return Err(format!("{other} and {host} both use block {block} of {network}"));
                }
            }
        }
        Ok(())
    }

    /// Checks that every node warns of each network that contains a subnet of a host. The ingress network may be unused.
    fn check_overlaps_reported(&self) -> Result<(), String> {
        let reports = self.world.active_hosts().filter_map(|host| host.subnets.as_ref());
        let routes = Vec::from_iter(reports.flat_map(|report| &report.subnets).copied());
        if routes.is_empty() {
            return Ok(());
        }
        for host in self.world.active_hosts() {
            let Some(core) = host.core() else { continue };
            for network in core.networks().into_iter().filter(|network| network.id != INGRESS) {
                let is_inside = |route: &&Subnet| {
                    route.overlaps(network.subnet) && route.prefix >= network.subnet.prefix
                };
                let Some(route) = routes.iter().find(is_inside) else { continue };
                let named = format!("network {} ({})", network.name, network.subnet);
                let is_reported =
                    |warning: &String| warning.contains("overlaps") && warning.contains(&named);
                if !texts(&core.node().active_warnings()).iter().any(is_reported) {
                    return Err(format!(
                        "{} does not report that {named} overlaps {route}",
                        host.ix
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that addresses are unique, and that the services and published ports in each host's network config match
    /// the running tasks exactly.
    ///
    /// # Errors
    /// A description of the first mismatch.
    pub fn check_networks(&self) -> Result<(), String> {
        if let Some(shared) = self.shared_addresses().first() {
            return Err(format!("several containers share an address: {shared:?}"));
        }
        self.check_blocks_disjoint()?;
        self.check_overlaps_reported()?;
        let networks = self.agreed_networks()?;
        let mut attached = BTreeMap::new();
        for (service, (_, _, text)) in self.agreed_by_active_hosts()? {
            let spec: Value = serde_json::from_str(&text).unwrap_or_default();
            let attachments = Attachments {
                networks: networks_in(&TaskTemplate::of(&spec["TaskTemplate"])),
                ports: published_in(&spec),
                routed: spec["Labels"]["traefik.enable"] == "true",
                template: template_id(&spec),
                waits: Self::waits_for_networks(&text, &networks),
                defines_endpoint: spec["Labels"]["shoal.endpoint.web.selector"].is_string(),
                is_selected: spec["Labels"]["tier"] == "web",
            };
            attached.insert(service, attachments);
        }
        self.check_virtual_ips_unique(&networks)?;
        for host in self.world.active_hosts() {
            let Some(core) = host.core() else { continue };
            let config = core.network_config();
            self.compare_networks(host, &config, &attached)?;
            self.compare_ports(host, &config, &attached)?;
            Self::compare_containers(host, &config, &networks, &attached)?;
        }
        Ok(())
    }

    fn check_virtual_ips_unique(&self, networks: &Networks) -> Result<(), String> {
        for (id, (_, _, services)) in networks {
            let addresses: BTreeSet<&Ipv4Addr> = services.values().collect();
            if addresses.len() != services.len() {
                return Err(format!("two services on {id} share an address: {services:?}"));
            }
        }
        Ok(())
    }

    /// Checks the services on each of a host's networks.
    fn compare_networks(
        &self,
        host: &Host,
        config: &DesiredNetworkConfig,
        desired: &BTreeMap<ServiceId, Attachments>,
    ) -> Result<(), String> {
        for (id, network) in &config.networks {
            for (service, attached) in &network.services {
                self.compare(host, *id, &[*service], &attached.backends)?;
            }
            let mut on = desired.iter().filter(|(_, attached)| attached.networks.contains(id));
            if let Some((service, _)) =
                on.find(|(service, _)| !network.services.contains_key(service))
            {
                return Err(format!("the network config of {} lacks {service} on {id}", host.ix));
            }
            let on = || desired.iter().filter(|(_, service)| service.networks.contains(id));
            if on().any(|(_, service)| service.defines_endpoint) {
                let selected = Vec::from_iter(
                    on().filter(|(_, service)| service.is_selected).map(|(service, _)| *service),
                );
                let endpoint = network
                    .endpoints
                    .first()
                    .ok_or_else(|| format!("{} lacks the endpoint on {id}", host.ix))?;
                self.compare(host, *id, &selected, &endpoint.backends)?;
            }
            let own = network.standalone_range.contains(network.gateway);
            let theirs = network.peers.values().filter_map(|peer| peer.gateway);
            if !own || theirs.into_iter().any(|gateway| gateway == network.gateway) {
                return Err(format!("{} has no address of its own on {}", host.ix, network.name));
            }
        }
        Ok(())
    }

    /// Checks that each published port is open on every host, even one without a replica, and leads to one service.
    fn compare_ports(
        &self,
        host: &Host,
        config: &DesiredNetworkConfig,
        desired: &BTreeMap<ServiceId, Attachments>,
    ) -> Result<(), String> {
        let mut publishers: BTreeMap<u16, BTreeSet<ServiceId>> = BTreeMap::new();
        for (service, attached) in desired {
            for (port, _) in &attached.ports {
                publishers.entry(*port).or_default().insert(*service);
            }
        }
        for port in &config.ingress {
            let by = publishers.remove(&port.published);
            if by.is_none_or(|by| !by.contains(&port.service)) {
                let (ix, service, port) = (host.ix, port.service, port.published);
                return Err(format!(
                    "the network config of {ix} wrongly has {service} publishing {port}"
                ));
            }
            let wanted = desired[&port.service].ports.iter();
            let wanted = wanted.filter(|(number, _)| *number == port.published);
            if port.addresses != wanted.filter_map(|(_, address)| *address).collect() {
                return Err(format!(
                    "the network config of {} has port {} on the wrong addresses: {:?}",
                    host.ix, port.published, port.addresses
                ));
            }
            self.compare(host, INGRESS, &[port.service], &port.backends)?;
        }
        match publishers.first_key_value() {
            Some((port, by)) => Err(format!(
                "the network config of {} lacks port {port}, published by {by:?}",
                host.ix
            )),
            None => Ok(()),
        }
    }

    /// Checks that a host's containers have their addresses and that its config includes their networks.
    fn compare_containers(
        host: &Host,
        config: &DesiredNetworkConfig,
        networks: &Networks,
        desired: &BTreeMap<ServiceId, Attachments>,
    ) -> Result<(), String> {
        for container in host.engine.containers().filter(|c| c.is_ready()) {
            let mut on = container.addresses.iter().filter(|(id, _)| networks.contains_key(id));
            if let Some((network, _)) = on.find(|(id, _)| !config.networks.contains_key(id)) {
                return Err(format!("the network config of {} lacks network {network}", host.ix));
            }
            let Some(attached) = desired.get(&container.service).filter(|on| !on.waits) else {
                continue;
            };
            if container.template != attached.template {
                continue;
            }
            let from_outside = attached.routed || !attached.ports.is_empty();
            let ingress = from_outside.then_some(INGRESS);
            let should: BTreeSet<NetworkId> =
                attached.networks.iter().copied().chain(ingress).collect();
            let has: BTreeSet<NetworkId> = container.addresses.iter().map(|(id, _)| *id).collect();
            if should != has {
                let (ix, service) = (host.ix, container.service);
                return Err(format!(
                    "a task of {service} on {ix} is on {has:?}, not on {should:?}"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn compare(
        &self,
        checked: &Host,
        network: NetworkId,
        services: &[ServiceId],
        backends: &[Backend],
    ) -> Result<(), String> {
        let ready = backends.iter().filter(|backend| backend.ready && !backend.draining);
        let configured: Endpoints = ready.map(|b| (b.task, b.node, b.address)).collect();
        let mut runs = Endpoints::new();
        for host in self.world.active_hosts() {
            for container in
                host.engine.containers().filter(|c| services.contains(&c.service) && c.is_ready())
            {
                let on = container.addresses.iter().filter(|(id, _)| *id == network);
                runs.extend(on.map(|(_, address)| (container.task, host.id, *address)));
            }
        }
        if configured == runs {
            return Ok(());
        }
        Err(format!(
            "{} has backends {configured:?} for {services:?} on {network}, but the ready tasks are {runs:?}",
            checked.ix
        ))
    }
}
