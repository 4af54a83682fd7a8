//! Which range of addresses a new network gets.
//!
//! It gets the one that it asks for. The ingress network makes way for it while no service uses that, for a Swarm has its own
//! elsewhere. What cannot be had is refused, unless the network is [of a stack](is_of_stack): that one gets a free range.

use std::net::IpAddr;

use membership::id::NetworkId;
use membership::record::{Kind, Record};
use membership::time::Now;
use serde_json::Value;

use crate::desired::encryption;
use crate::desired::networks::{INGRESS, NetworkBody};
use crate::desired::pools::Pools;
use crate::desired::subnet::{Cut, LARGEST_PREFIX, SMALLEST_PREFIX};
use crate::io::command::{CommandError, Refused, refused};
use crate::io::network::picture::Subnet;
use crate::node::Node;
use crate::spec::is_of_stack;

const MOVE_INGRESS: &str = "; to move that one while no port is published: docker network create -d overlay --ingress --subnet RANGE ingress";

impl Node {
    /// The range of a new network, and what is other than its spec asks for.
    pub(super) fn range_for(
        &self,
        id: NetworkId,
        spec: &Value,
    ) -> Result<(Subnet, Vec<String>), CommandError> {
        let mut remarks = Vec::new();
        let mut cannot = |what: String, way_out: &str, instead: String| {
            if !is_of_stack(spec) {
                return Err(refused(Refused::Invalid, format!("{what}{way_out}")));
            }
            remarks.push(format!("{instead} ({what})"));
            Ok(())
        };
        let driver = spec["IPAM"]["Driver"].as_str().unwrap_or_default();
        if !driver.is_empty() && !driver.eq_ignore_ascii_case("default") {
            let what = format!("the address driver '{driver}' is not supported");
            cannot(what, ": leave it out", "the hosts give its addresses away".to_owned())?;
        }
        let asked = asked_subnet(spec).map_err(|text| refused(Refused::Invalid, text))?;
        let subnet = match asked.map(|asked| (asked, self.obstacle(asked, spec["Ingress"] == true)))
        {
            None => self.free_range(id)?,
            Some((asked, None)) => asked,
            Some((asked, Some((what, way_out)))) => {
                let free = self.free_range(id);
                let shown = free.as_ref().map(ToString::to_string).unwrap_or_default();
                cannot(what, way_out, format!("it has the range {shown} in place of {asked}"))?;
                free?
            }
        };
        Ok((subnet, remarks))
    }

    /// Moves the ingress network that is always there out of a range that a new network gets. Also while one of the operator's
    /// stands in its place, which may be removed.
    pub(super) fn make_way_for(
        &mut self,
        subnet: Subnet,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let (present, encrypted) = self.view.networks().own_ingress();
        if !present.overlaps(subnet) {
            return Ok(None);
        }
        // It is no obstacle then: one of the operator's stands in its place.
        let Some(moved) = self.range_beside(subnet) else { return Ok(None) };
        // Older members decide nothing about one that has a record.
        let encrypted = encrypted || encryption::decided(None, self.reached_at());
        let body = Self::body(&NetworkBody::own_ingress(moved, encrypted))?;
        self.draft(Kind::Network, INGRESS.0, body, now)
    }

    /// Where the ingress network can go when another one gets this range. Nowhere if the operator has named pools: the rest of
    /// 10.0.0.0/8 may be somebody's own then.
    fn range_beside(&self, subnet: Subnet) -> Option<Subnet> {
        let free =
            self.view.networks().free_range(INGRESS, self.needed_addresses(), None, Some(subnet));
        free.filter(|_| self.pools().is_none())
    }

    fn pools(&self) -> Option<Pools> {
        self.cluster_spec().1.and_then(|spec| Pools::of_cluster(&spec))
    }

    /// The addresses that hosts must go on reaching. A network's route would hide any that are in its range.
    fn needed_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let hosts = self.view.members().iter().filter_map(|(_, known)| Some(known.addr()?.ip()));
        hosts.chain(self.settings.name_servers.iter().copied().map(IpAddr::V4))
    }

    /// The range for the built-in ingress network at its first use: `present`, unless that would hide a member or a name server.
    pub(super) fn range_for_ingress(&self, present: Subnet) -> Subnet {
        let mut needed = self.needed_addresses();
        let hides = needed.any(|address| matches!(address, IpAddr::V4(ip) if present.contains(ip)));
        if hides { self.free_range(INGRESS).unwrap_or(present) } else { present }
    }

    fn free_range(&self, id: NetworkId) -> Result<Subnet, CommandError> {
        let hosts = self.needed_addresses();
        let pools = self.pools();
        self.view.networks().free_range(id, hosts, pools.as_ref(), None).ok_or_else(|| {
            let ranges = pools.map_or("all ranges from 10.1.0.0/16 to 10.254.0.0/16", |_| {
                "all ranges of the pools that docker swarm init was given"
            });
            let text = format!("{ranges} are taken by networks and hosts: remove networks, or name a range with --subnet");
            refused(Refused::Invalid, text)
        })
    }

    /// Why a network cannot have this range, and what to do about it.
    fn obstacle(&self, subnet: Subnet, ingress: bool) -> Option<(String, &'static str)> {
        if Cut::of(subnet).is_none() {
            let text = format!(
                "the subnet {subnet} cannot be shared among hosts: it has to be a /{LARGEST_PREFIX} to a /{SMALLEST_PREFIX}, for each host takes a block of at least 4 of its addresses"
            );
            return Some((text, ""));
        }
        let is_unused = !self.view.attached().is_reached_by_all();
        let yields = ingress || is_unused && self.range_beside(subnet).is_some();
        let mut others = self.view.networks().overlapping(subnet);
        if let Some(other) = others.find(|other| !(yields && other.id == INGRESS)) {
            let text = format!(
                "Pool overlaps with other one on this address space: {subnet} with {} of network {}",
                other.subnet, other.name
            );
            return Some((text, if other.id == INGRESS { MOVE_INGRESS } else { "" }));
        }
        self.view.members().iter().find_map(|(_, known)| match known.addr()?.ip() {
            IpAddr::V4(ip) if subnet.contains(ip) => Some((
                format!("the subnet {subnet} holds the address {ip} of node {}", known.name()),
                ": its containers would not reach that host; name another one",
            )),
            _ => None,
        })
    }
}

/// The subnet that a spec asks for: the first one of IPv4. Hosts choose gateways and ranges within it by themselves, and
/// the API tells whoever names some.
///
/// # Errors
/// It is no range of addresses.
fn asked_subnet(spec: &Value) -> Result<Option<Subnet>, String> {
    let configs = spec["IPAM"]["Config"].as_array();
    let subnets = configs.into_iter().flatten().filter_map(|one| one.get("Subnet")?.as_str());
    let mut named = subnets.filter(|text| !text.is_empty() && !is_of_ipv6(text));
    named.next().map(|text| text.parse().map_err(|error| format!("{error}"))).transpose()
}

fn is_of_ipv6(subnet: &str) -> bool {
    subnet.split('/').next().is_some_and(|first| first.parse::<std::net::Ipv6Addr>().is_ok())
}
