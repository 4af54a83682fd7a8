//! Commands about networks, and what services ask of them when they are created or changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use membership::id::{NetworkId, ServiceId};
use membership::record::{Key, Kind, Record};
use membership::time::Now;
use rand::RngExt;
use serde_json::Value;

use crate::desired::apart::is_apart;
use crate::desired::encryption;
use crate::desired::networks::{Network, NetworkBody};
use crate::desired::pools::Pools;
use crate::desired::subnet::{Cut, LARGEST_PREFIX, SMALLEST_PREFIX};
use crate::io::command::{CommandError, Refused, Reply};
use crate::io::command::{Outcome, done, refused};
use crate::io::network::picture::Subnet;
use crate::node::Node;
use crate::slot::Protocol;
use crate::spec::ServiceSpec;
use crate::spec::networks::Chosen;

/// The largest spec of a network as JSON, in bytes.
const MAX_SPEC_BYTES: usize = 64 * 1024;
/// The longest name, in bytes.
const MAX_NAME_BYTES: usize = 63;
/// Older members cannot read a network with blocks of four addresses, or a service with an SCTP port on every node.
const TINY_SINCE_PROTOCOL: u16 = 8;
const SCTP_SINCE_PROTOCOL: u16 = 8;
/// Nor a service on more than so many networks.
const FEW_NETWORKS: usize = 12;
const MANY_SINCE_PROTOCOL: u16 = 8;

impl Node {
    pub(crate) fn create_network(&mut self, spec: Value, now: Now) -> Outcome {
        let invalid = |text: String| refused(Refused::Invalid, text);
        let name = spec.get("Name").and_then(Value::as_str).unwrap_or_default();
        check_name(name).map_err(invalid)?;
        let ingress = spec.get("Ingress").and_then(Value::as_bool).unwrap_or(false);
        let named = self.view.networks().named(name);
        let named =
            named.is_some_and(|known| !(ingress && known.id == crate::desired::networks::INGRESS));
        if named || self.view.networks().apart().values().any(|apart| apart.name == name) {
            return Err(refused(
                Refused::Conflict,
                format!("network with name {name} already exists"),
            ));
        }
        if ingress {
            self.check_ingress_is_free()?;
        }
        if spec.to_string().len() > MAX_SPEC_BYTES {
            return Err(invalid(format!("its spec has more than {MAX_SPEC_BYTES} bytes")));
        }
        let id = NetworkId(self.rng.random());
        if is_apart(&spec) {
            let body = NetworkBody::apart(self.stamp(now), spec);
            let bytes = serde_json::to_vec(&body).map_err(|e| invalid(e.to_string()))?;
            let record = self.draft(Kind::Network, id.0, Some(bytes), now)?;
            return Ok((record.into_iter().collect(), Reply::NetworkCreated { id }));
        }
        let subnet = match asked_subnet(&spec).map_err(invalid)? {
            Some(subnet) => self.check_range(subnet, ingress)?,
            None => self.free_range(id)?,
        };
        if Cut::of(subnet).is_some_and(Cut::is_tiny) {
            self.check_all_know(TINY_SINCE_PROTOCOL, "a subnet that is smaller than a /26")?;
        }
        let created = self.stamp(now);
        let encrypted = encryption::decided(encryption::asked(&spec), self.reached_at());
        let body = NetworkBody::new(created, spec, subnet, encrypted);
        let bytes = serde_json::to_vec(&body).map_err(|e| invalid(e.to_string()))?;
        let record = self.draft(Kind::Network, id.0, Some(bytes), now)?;
        Ok((record.into_iter().collect(), Reply::NetworkCreated { id }))
    }

    /// The addresses of the members that are known.
    fn reached_at(&self) -> impl Iterator<Item = IpAddr> {
        let members = self.view.members().iter().filter(|(_, known)| known.belongs());
        members.filter_map(|(_, known)| Some(known.addr()?.ip()))
    }

    /// The ingress network is there without being created: what it is to be is decided when the first service is
    /// reached over it, and written down with that service.
    pub(crate) fn decide_ingress(
        &mut self,
        spec: &ServiceSpec,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let recorded = self
            .view
            .registers()
            .get(&Key { kind: Kind::Network, id: crate::desired::networks::INGRESS.0 });
        let is_first = spec.is_reached_by_all() && !self.view.attached().is_reached_by_all();
        let own = self
            .view
            .networks()
            .ingress()
            .is_some_and(|one| one.id == crate::desired::networks::INGRESS);
        if !is_first || !own || recorded.is_some() {
            return Ok(None);
        }
        if !encryption::decided(None, self.reached_at()) {
            return Ok(None);
        }
        let bytes = serde_json::to_vec(&NetworkBody::encrypted_ingress())
            .map_err(|e| refused(Refused::Invalid, e.to_string()))?;
        self.draft(Kind::Network, crate::desired::networks::INGRESS.0, Some(bytes), now)
    }

    fn free_range(&self, id: NetworkId) -> Result<Subnet, CommandError> {
        let hosts = self.view.members().iter().filter_map(|(_, known)| Some(known.addr()?.ip()));
        let pools = self.cluster_spec().1.and_then(|spec| Pools::of_cluster(&spec));
        self.view.networks().free_range(id, hosts, pools.as_ref()).ok_or_else(|| {
            let ranges = pools.map_or("all ranges from 10.1.0.0/16 to 10.254.0.0/16", |_| {
                "all ranges of the pools that docker swarm init was given"
            });
            let text = format!("{ranges} are taken by networks and hosts: remove networks, or name a range with --subnet");
            refused(Refused::Invalid, text)
        })
    }

    fn check_range(&self, subnet: Subnet, ingress: bool) -> Result<Subnet, CommandError> {
        if Cut::of(subnet).is_none() {
            let text = format!(
                "the subnet {subnet} cannot be shared among hosts: it has to be a /{LARGEST_PREFIX} to a /{SMALLEST_PREFIX}, for each host takes a block of at least 4 of its addresses"
            );
            return Err(refused(Refused::Invalid, text));
        }
        let replaced =
            |network: &&Network| !(ingress && network.id == crate::desired::networks::INGRESS);
        if let Some(other) = self.view.networks().overlapping(subnet).filter(replaced) {
            let way_out = if other.id == crate::desired::networks::INGRESS {
                "; to move that one: docker network create -d overlay --ingress --subnet RANGE ingress"
            } else {
                ""
            };
            let text = format!(
                "Pool overlaps with other one on this address space: {subnet} with {} of network {}{way_out}",
                other.subnet, other.name
            );
            return Err(refused(Refused::Invalid, text));
        }
        let on_host = self.view.members().iter().find_map(|(_, known)| match known.addr()?.ip() {
            IpAddr::V4(ip) if subnet.contains(ip) => Some((known.name(), ip)),
            _ => None,
        });
        match on_host {
            Some((name, ip)) => {
                let text = format!(
                    "the subnet {subnet} holds the address {ip} of node {name}: its containers would not reach that host; name another one"
                );
                Err(refused(Refused::Invalid, text))
            }
            None => Ok(subnet),
        }
    }

    fn check_ingress_is_free(&self) -> Result<(), CommandError> {
        if self
            .view
            .networks()
            .ingress()
            .is_some_and(|network| network.id != crate::desired::networks::INGRESS)
        {
            let text = "ingress network is already present: remove it first";
            return Err(refused(Refused::Conflict, text));
        }
        match self.view.attached().published.values().next() {
            Some(service) => {
                let name = self.view.services().get(*service).map(|s| s.name().to_owned());
                let text = format!(
                    "the ingress network is in use by service {}, which publishes a port: remove its ports first",
                    name.unwrap_or_default()
                );
                Err(refused(Refused::Invalid, text))
            }
            None => Ok(()),
        }
    }

    pub(crate) fn remove_network(&mut self, id: NetworkId, now: Now) -> Outcome {
        self.view.refresh_attached();
        let Some(name) = self.view.networks().name_of(id).map(str::to_owned) else {
            return Err(refused(Refused::NotFound, format!("network {id} not found")));
        };
        let on = self.view.attached().on.get(&id).into_iter().flatten().next();
        if let Some(service) = on {
            let text = format!("network {name} is in use by service {service}");
            return Err(refused(Refused::Invalid, text));
        }
        if id == crate::desired::networks::INGRESS {
            // It is always there. Who wants another one removes it first, as a Swarm asks for.
            self.check_ingress_is_free()?;
            return Ok((Vec::new(), done()));
        }
        let record = self.draft(Kind::Network, id.0, None, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    /// A plain container is about to be attached on this node.
    pub(crate) fn attach_here(&mut self, id: NetworkId, now: Now) -> Outcome {
        let (network, apart) =
            (self.view.networks().get(id), self.view.networks().apart().get(&id));
        let spec = network.map(|network| &network.spec).or(apart.map(|apart| &apart.spec));
        let (Some(spec), Some(name)) = (spec, self.view.networks().name_of(id)) else {
            return Err(refused(Refused::NotFound, format!("network {id} not found")));
        };
        if let Some(why) = network.and_then(|network| network.unusable.as_ref()) {
            return Err(refused(Refused::Invalid, why.clone()));
        }
        if spec.get("Attachable") != Some(&Value::Bool(true)) {
            let text = format!(
                "Could not attach to network {name}: network {name} not manually attachable"
            );
            return Err(refused(Refused::Forbidden, text));
        }
        if apart.is_none() {
            self.announce_network(id, now.at);
        }
        Ok((Vec::new(), done()))
    }

    /// Whether the networks and ports that a spec asks for can be had; chooses what it leaves open.
    pub(crate) fn choose_for(
        &mut self,
        id: ServiceId,
        spec: &mut ServiceSpec,
        before: &Chosen,
    ) -> Result<Chosen, CommandError> {
        if spec.ingress_ports.iter().any(|port| port.protocol == Protocol::Sctp) {
            self.check_all_know(SCTP_SINCE_PROTOCOL, "an SCTP port on every node")?;
        }
        if spec.networks.len() > FEW_NETWORKS {
            let what = format!("a service on more than {FEW_NETWORKS} networks");
            self.check_all_know(MANY_SINCE_PROTOCOL, &what)?;
        }
        self.view.refresh_attached();
        let mut addresses = BTreeMap::new();
        let apart = self.view.networks().apart();
        for attachment in spec.networks.iter().filter(|one| !apart.contains_key(&one.network)) {
            let network = self.view.networks().get(attachment.network).ok_or_else(|| {
                refused(Refused::NotFound, format!("network {} not found", attachment.network))
            })?;
            if let Some(why) = &network.unusable {
                return Err(refused(Refused::Invalid, why.clone()));
            }
            let held = self.view.attached().address(network.id, id);
            let chosen = before.address(network.id).or(held);
            let chosen = chosen.or_else(|| self.view.attached().free_address(network, id));
            if let Some(address) = chosen.filter(|_| !spec.dnsrr) {
                addresses.insert(network.id.to_string(), address);
            }
        }
        let mut chosen = Chosen { addresses, ports: before.ports.clone() };
        chosen.fill(&mut spec.ingress_ports);
        self.check_ports(id, spec)?;
        let others = self.view.attached().published.iter().filter(|(_, service)| **service != id);
        let taken: BTreeSet<(Protocol, u16)> = others.map(|(port, _)| *port).collect();
        chosen
            .choose(&mut spec.ingress_ports, taken)
            .map_err(|text| refused(Refused::Invalid, text))?;
        Ok(chosen)
    }

    /// Ports in Swarm's words.
    fn check_ports(&self, id: ServiceId, spec: &ServiceSpec) -> Result<(), CommandError> {
        let others = || self.view.services().iter().filter(|other| other.id != id);
        for other in others() {
            let Some(theirs) = other.active() else { continue };
            let clash = |ours: &[crate::slot::PortStatus], theirs: &[crate::slot::PortStatus]| {
                let open = ours.iter().filter(|port| port.published != 0);
                let same = |p: &&crate::slot::PortStatus| {
                    theirs.iter().any(|t| (t.protocol, t.published) == (p.protocol, p.published))
                };
                open.into_iter().find(same).map(|port| port.published)
            };
            let ingress = clash(&spec.ingress_ports, &theirs.ingress_ports)
                .or_else(|| clash(&spec.host_ports, &theirs.ingress_ports))
                .map(|port| (port, "an ingress port"));
            let host = clash(&spec.ingress_ports, &theirs.host_ports)
                .map(|port| (port, "a host-published port"));
            if let Some((port, what)) = ingress.or(host) {
                let text = format!(
                    "port '{port}' is already in use by service '{}' ({}) as {what}",
                    other.name(),
                    other.id
                );
                return Err(refused(Refused::Invalid, text));
            }
        }
        Ok(())
    }
}

fn check_name(name: &str) -> Result<(), String> {
    let inside = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    if name.is_empty() {
        return Err("network name cannot be empty".to_owned());
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("a network's name may have {MAX_NAME_BYTES} characters"));
    }
    if matches!(name, "host" | "bridge" | "none" | "default" | "container") {
        return Err(format!("operation is not permitted on predefined {name} network"));
    }
    if !name.as_bytes()[0].is_ascii_alphanumeric() || !name.bytes().all(inside) {
        return Err(format!(
            "invalid network name '{name}': letters, digits, '-', '_' and '.' are allowed, the first has to be a letter or a digit"
        ));
    }
    Ok(())
}

/// The subnet that a spec asks for: the first one of IPv4. Hosts choose gateways and ranges within it by themselves, and
/// the API tells whoever names some.
///
/// # Errors
/// What of its IPAM cannot be honoured.
fn asked_subnet(spec: &Value) -> Result<Option<Subnet>, String> {
    let ipam = spec.get("IPAM");
    let driver = ipam.and_then(|ipam| ipam.get("Driver")).and_then(Value::as_str);
    if !matches!(driver, None | Some("" | "default")) {
        return Err(format!(
            "the address driver '{}' is not supported: leave it out",
            driver.unwrap_or_default()
        ));
    }
    let configs = ipam.and_then(|ipam| ipam.get("Config")).and_then(Value::as_array);
    let subnets = configs.into_iter().flatten().filter_map(|one| one.get("Subnet")?.as_str());
    let mut named = subnets.filter(|text| !text.is_empty() && !is_of_ipv6(text));
    named.next().map(|text| text.parse().map_err(|error| format!("{error}"))).transpose()
}

fn is_of_ipv6(subnet: &str) -> bool {
    subnet.split('/').next().is_some_and(|first| first.parse::<std::net::Ipv6Addr>().is_ok())
}
