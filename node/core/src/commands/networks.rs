//! Network commands, and validation of the networks and ports of a new or updated service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use membership::id::{NetworkId, ServiceId};
use membership::record::{Digest, Kind, Record};
use membership::time::Now;
use rand::RngExt;
use serde_json::Value;
use shoal_model::io::command::{
    CommandError, Outcome, Reply, conflict, done, forbidden, invalid, not_found,
};
use shoal_model::io::network::encryption;
use shoal_model::slot::Protocol;
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::document::DOMAIN_LABEL;
use shoal_model::spec::networks::EndpointAllocation;
use shoal_model::spec::networks::IngressPort;
use shoal_model::spec::objects::NetworkSpec;

use crate::commands::drafter::Drafter;
use crate::commands::namespaces::{ObjectKind, enforce_policy};
use crate::commands::ranges::{choose_subnet, range_for_ingress};
use crate::desired::attached::endpoint_id;
use crate::desired::networks::{INGRESS, NetworkBody};
use crate::network::networking::Networking;
use crate::view::View;

/// Maximum size of a network spec as JSON, in bytes.
const MAX_SPEC_BYTES: usize = 64 * 1024;
/// Maximum length of a network name, in bytes.
const MAX_NAME_BYTES: usize = 63;

impl Drafter<'_> {
    pub(crate) fn create_network(&mut self, spec: Value, now: Now) -> Outcome {
        let fields = NetworkSpec::from(&spec);
        let name = fields.name.as_str();
        check_name(name).map_err(invalid)?;
        enforce_policy(&self.env.view, ObjectKind::Network, &spec)?;
        let ingress = fields.ingress;
        let named = self.env.view.networks().named(name);
        // A user-defined ingress network replaces the built-in one, and so may take its name.
        let named = named.is_some_and(|known| !(ingress && known.id == INGRESS));
        if named || self.env.view.networks().engine_local().values().any(|local| local.name == name)
        {
            return Err(conflict(format!("network with name {name} already exists")));
        }
        if ingress {
            check_ingress_is_free(&self.env.view)?;
        }
        if spec.to_string().len() > MAX_SPEC_BYTES {
            return Err(invalid(format!("the network spec exceeds {MAX_SPEC_BYTES} bytes")));
        }
        // The id of a network with a DNS domain follows from its name, so that several nodes can create it at the same
        // time.
        let id = NetworkId(match fields.labels.get(DOMAIN_LABEL) {
            Some(_) => Digest::of_bytes(format!("network {name}").as_bytes()).0,
            None => self.env.rng.random(),
        });
        // Each host's engine creates such a network (macvlan or ipvlan) itself, so the cluster chooses no subnet.
        if fields.is_engine_local() {
            let body = NetworkBody::engine_local(self.store.stamp(self.env, self.peers, now), spec);
            let bytes = serde_json::to_vec(&body).map_err(|e| invalid(e.to_string()))?;
            let record = self.draft(Kind::Network, id.0, Some(bytes), now)?;
            let warnings = Vec::new();
            return Ok((record.into_iter().collect(), Reply::NetworkCreated { id, warnings }));
        }
        self.env.view.refresh_attached();
        let (subnet, mut warnings) = choose_subnet(self.env, id, &fields)?;
        let driver = fields.driver.as_str();
        if !matches!(driver, "" | "overlay") {
            warnings
                .push(format!("it is an overlay network (the plugin '{driver}' needs a manager)"));
        }
        let created = self.store.stamp(self.env, self.peers, now);
        let (view, requested) = (&self.env.view, encryption::requested(&fields));
        let encrypted = encryption::auto_enable(requested, member_ips(view));
        let mtu = if requested.unwrap_or(encrypted) { view.encrypted_mtu() } else { None };
        let body = NetworkBody::new(created, spec, subnet, encrypted)
            .with_mtu(mtu)
            .with_remarks(warnings.clone());
        // This is not stored as a remark, because the route may go away.
        if let Some(route) = view.describe_overlap(subnet, &fields) {
            warnings.push(format!(
                "its range {subnet} overlaps {route}: if your site uses these addresses, create it again with another --subnet"
            ));
        }
        let bytes = serde_json::to_vec(&body).map_err(|e| invalid(e.to_string()))?;
        let mut records = Vec::new();
        if !ingress {
            records.extend(self.move_ingress_out_of(subnet, now)?);
        }
        records.extend(self.draft(Kind::Network, id.0, Some(bytes), now)?);
        Ok((records, Reply::NetworkCreated { id, warnings }))
    }

    /// Fixes the subnet, encryption and MTU of the built-in ingress network when the first service uses it. The network
    /// exists implicitly, and its record is written together with that service.
    pub(crate) fn decide_ingress(
        &mut self,
        spec: &ServiceSpec,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let (subnet, encrypted) = self.env.view.networks().builtin_ingress();
        let is_first = spec.uses_routing_mesh() && !self.env.view.attached().uses_routing_mesh();
        let is_builtin = self.env.view.networks().ingress().is_some_and(|one| one.id == INGRESS);
        if !is_first || !is_builtin {
            return Ok(None);
        }
        let range = range_for_ingress(self.env, subnet);
        let encrypts = encrypted || encryption::auto_enable(None, member_ips(&self.env.view));
        let stored_mtu = self.env.view.networks().builtin_ingress_mtu();
        // A host that has a block of the network's addresses still has the engine's network, whose containers would
        // keep the previous MTU.
        let is_free = !self.env.view.blocks().contains_key(&INGRESS);
        let mtu = if encrypts && is_free { self.env.view.encrypted_mtu() } else { stored_mtu };
        if (range, encrypts, mtu) == (subnet, encrypted, stored_mtu) {
            return Ok(None);
        }
        let body = NetworkBody::builtin_ingress(range, encrypts).with_mtu(mtu);
        let bytes = serde_json::to_vec(&body).map_err(|e| invalid(e.to_string()))?;
        self.draft(Kind::Network, INGRESS.0, Some(bytes), now)
    }

    pub(crate) fn remove_network(&mut self, id: NetworkId, now: Now) -> Outcome {
        self.env.view.refresh_attached();
        let Some(name) = self.env.view.networks().name_of(id).map(str::to_owned) else {
            return Err(not_found(format!("network {id} not found")));
        };
        let on = self.env.view.attached().by_network.get(&id).into_iter().flatten().next();
        if let Some(service) = on {
            let text = format!("network {name} is in use by service {service}");
            return Err(invalid(text));
        }
        if let Some((document, _)) =
            self.env.view.documents().endpoints().find(|(_, endpoint)| endpoint.network == id)
        {
            let text = format!("network {name} is in use by {}", document.name);
            return Err(invalid(text));
        }
        if id == INGRESS {
            // The built-in network cannot be deleted. Report success, because Swarm users remove it before creating
            // their own.
            check_ingress_is_free(&self.env.view)?;
            return Ok((Vec::new(), done()));
        }
        let record = self.draft(Kind::Network, id.0, None, now)?;
        Ok((record.into_iter().collect(), done()))
    }
}

/// Returns the known IP addresses of the members.
pub(super) fn member_ips(view: &View) -> impl Iterator<Item = IpAddr> {
    let members = view.members().iter().filter(|(_, known)| known.belongs());
    members.filter_map(|(_, known)| Some(known.addr()?.ip()))
}

/// Fails unless the ingress network can be replaced: it must be the built-in one, and no service may publish a port.
fn check_ingress_is_free(view: &View) -> Result<(), CommandError> {
    if view.networks().ingress().is_some_and(|network| network.id != INGRESS) {
        let text = "ingress network is already present: remove it first";
        return Err(conflict(text));
    }
    match view.attached().published.values().next() {
        Some(service) => {
            let name = view.services().get(*service).map(|s| s.name().to_owned());
            let text = format!(
                "the ingress network is in use by service {}, which publishes a port: remove its ports first",
                name.unwrap_or_default()
            );
            Err(invalid(text))
        }
        None => Ok(()),
    }
}

/// Prepares a network for attaching a standalone container on this node.
pub(crate) fn attach_here(
    view: &View,
    networking: &mut Networking,
    id: NetworkId,
    now: Now,
) -> Outcome {
    let network = view.networks().get(id);
    let local = view.networks().engine_local().get(&id);
    let spec = network.map(|network| &network.spec).or(local.map(|local| &local.spec));
    let (Some(spec), Some(name)) = (spec, view.networks().name_of(id)) else {
        return Err(not_found(format!("network {id} not found")));
    };
    if let Some(reason) = network.and_then(|network| network.unusable.as_ref()) {
        return Err(invalid(reason.clone()));
    }
    if !spec.fields().attachable {
        let text =
            format!("Could not attach to network {name}: network {name} not manually attachable");
        return Err(forbidden(text));
    }
    if local.is_none() {
        networking.announce_network(id, now.at);
    }
    Ok((Vec::new(), done()))
}

/// Checks that a spec's networks and ports are available, and allocates the addresses and ports that it leaves
/// unspecified.
pub(crate) fn allocate_endpoint(
    view: &View,
    id: ServiceId,
    spec: &mut ServiceSpec,
    before: &EndpointAllocation,
) -> Result<EndpointAllocation, CommandError> {
    let mut addresses = BTreeMap::new();
    let local = view.networks().engine_local();
    for attachment in spec.networks.iter().filter(|one| !local.contains_key(&one.network)) {
        let network = view
            .networks()
            .get(attachment.network)
            .ok_or_else(|| not_found(format!("network {} not found", attachment.network)))?;
        if let Some(reason) = &network.unusable {
            return Err(invalid(reason.clone()));
        }
        let current = view.attached().address(network.id, id);
        // A service keeps its virtual IP across updates. With `dnsrr` it has none, because DNS returns its tasks'
        // addresses.
        let chosen = before.address(network.id).or(current);
        let chosen = chosen.or_else(|| view.attached().free_address(network, id));
        if let Some(address) = chosen
            && !spec.dnsrr
        {
            addresses.insert(network.id.to_string(), address);
        }
        // The service's additional endpoints, and the name of its primary, each need a virtual IP of their own.
        let selectors = spec.endpoints().iter().filter(|endpoint| !endpoint.dnsrr);
        for name in selectors.map(|endpoint| endpoint.name.clone()).chain(spec.primary_name()) {
            let (attached, id) = (view.attached(), endpoint_id(&name));
            let chosen = attached.address(network.id, id).or_else(|| {
                attached.free_address_besides(network, id, addresses.values().copied())
            });
            let chosen = chosen.ok_or_else(|| {
                invalid(format!(
                    "network {} has no free virtual IP for endpoint {name}",
                    network.name
                ))
            })?;
            addresses.insert(format!("{}/{name}", network.id), chosen);
        }
    }
    let mut chosen = EndpointAllocation { addresses, ports: before.ports.clone() };
    chosen.fill(&mut spec.ingress_ports);
    check_ports(view, id, spec)?;
    // A published port of 0 still has to be allocated.
    if spec.ingress_ports.iter().all(|port| port.published != 0) {
        return Ok(chosen);
    }
    let others = view.attached().published.iter().filter(|(_, service)| **service != id);
    let of_documents = view.attached().document_ports.keys();
    let taken: BTreeSet<(Protocol, u16)> =
        others.map(|(port, _)| port).chain(of_documents).copied().collect();
    chosen.allocate(&mut spec.ingress_ports, taken).map_err(invalid)?;
    Ok(chosen)
}

/// Checks for port conflicts. The error uses Swarm's wording.
fn check_ports(view: &View, id: ServiceId, spec: &ServiceSpec) -> Result<(), CommandError> {
    let ports = spec.ports().filter(|port| port.published != 0);
    for port in ports.clone() {
        if let Some(document) = view.attached().document_ports.get(&(port.protocol, port.published))
        {
            let text = format!("port '{}' is already in use by {document}", port.published);
            return Err(invalid(text));
        }
    }
    let others =
        ports.flat_map(|port| view.services().index().publishing(port.protocol, port.published));
    let others: BTreeSet<ServiceId> = others.filter(|other| *other != id).collect();
    for other in others.into_iter().filter_map(|other| view.services().get(other)) {
        let Some(theirs) = other.active() else { continue };
        let clash = |ours: &[shoal_model::slot::PortStatus],
                     theirs: &[shoal_model::slot::PortStatus]| {
            let open = ours.iter().filter(|port| port.published != 0);
            let same = |p: &&shoal_model::slot::PortStatus| {
                theirs.iter().any(|t| (t.protocol, t.published) == (p.protocol, p.published))
            };
            open.into_iter().find(same).map(|port| port.published)
        };
        // An ingress port is open on every host, so it clashes with both kinds. Two host-mode ports can be on different
        // hosts.
        let [our_ingress, their_ingress] = [spec, theirs]
            .map(|spec| Vec::from_iter(spec.ingress_ports.iter().map(IngressPort::mapping)));
        let ingress = clash(&our_ingress, &their_ingress)
            .or_else(|| clash(&spec.host_ports, &their_ingress))
            .map(|port| (port, "an ingress port"));
        let host =
            clash(&our_ingress, &theirs.host_ports).map(|port| (port, "a host-published port"));
        if let Some((port, feature)) = ingress.or(host) {
            let text = format!(
                "port '{port}' is already in use by service '{}' ({}) as {feature}",
                other.name(),
                other.id
            );
            return Err(invalid(text));
        }
    }
    Ok(())
}

fn check_name(name: &str) -> Result<(), String> {
    let inside = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    if name.is_empty() {
        return Err("network name cannot be empty".to_owned());
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("a network name may have at most {MAX_NAME_BYTES} characters"));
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
