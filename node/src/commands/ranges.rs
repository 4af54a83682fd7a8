//! Subnet selection for new networks.
//!
//! A network gets the subnet that it requests. An unused built-in ingress network is moved out of the way, because
//! Swarm's ingress network has a different subnet and would not have conflicted. An unavailable subnet is rejected,
//! unless the network [belongs to a stack](is_from_stack), in which case it gets a free one.

use std::net::IpAddr;

use membership::id::NetworkId;
use membership::record::{Kind, Record};
use membership::time::Now;
use serde_json::Value;

use crate::desired::encryption;
use crate::desired::networks::{INGRESS, NetworkBody};
use crate::desired::pools::SubnetPools;
use crate::desired::subnet::{BlockLayout, LARGEST_PREFIX, SMALLEST_PREFIX};
use crate::io::command::{CommandError, CommandErrorKind, refused};
use crate::io::network::config::Subnet;
use crate::node::Node;
use crate::spec::is_from_stack;

const MOVE_INGRESS: &str = "; to move the ingress network while no port is published: docker network create -d overlay --ingress --subnet RANGE ingress";

impl Node {
    /// Returns the subnet of a new network, and a warning for each deviation from its spec.
    pub(super) fn choose_subnet(
        &self,
        id: NetworkId,
        spec: &Value,
    ) -> Result<(Subnet, Vec<String>), CommandError> {
        let mut warnings = Vec::new();
        let mut reject_or_warn = |problem: String, remedy: &str, fallback: String| {
            if !is_from_stack(spec) {
                return Err(refused(CommandErrorKind::Invalid, format!("{problem}{remedy}")));
            }
            warnings.push(format!("{fallback} ({problem})"));
            Ok(())
        };
        let driver = spec["IPAM"]["Driver"].as_str().unwrap_or_default();
        if !driver.is_empty() && !driver.eq_ignore_ascii_case("default") {
            let problem = format!("the IPAM driver '{driver}' is not supported");
            reject_or_warn(
                problem,
                ": leave it out",
                "the hosts allocate its addresses".to_owned(),
            )?;
        }
        let requested =
            requested_subnet(spec).map_err(|text| refused(CommandErrorKind::Invalid, text))?;
        let subnet = match requested
            .map(|requested| (requested, self.subnet_conflict(requested, spec["Ingress"] == true)))
        {
            None => self.free_range(id)?,
            Some((requested, None)) => requested,
            Some((requested, Some((problem, remedy)))) => {
                let free = self.free_range(id);
                let shown = free.as_ref().map(ToString::to_string).unwrap_or_default();
                reject_or_warn(
                    problem,
                    remedy,
                    format!("it uses the subnet {shown} instead of {requested}"),
                )?;
                free?
            }
        };
        Ok((subnet, warnings))
    }

    /// Moves the built-in ingress network out of a new network's subnet. This also applies while a user-defined ingress
    /// network replaces it, since that network may be removed later.
    pub(super) fn move_ingress_out_of(
        &mut self,
        subnet: Subnet,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let (current, encrypted) = self.view.networks().builtin_ingress();
        if !current.overlaps(subnet) {
            return Ok(None);
        }
        // The overlap is harmless here: a user-defined ingress network replaces the built-in one.
        let Some(moved) = self.ingress_subnet_avoiding(subnet) else { return Ok(None) };
        // Decide on encryption now: older members do not do so for a network that has a record.
        let encrypted = encrypted || encryption::auto_enable(None, self.member_ips());
        let body = Self::body(&NetworkBody::builtin_ingress(moved, encrypted))?;
        self.draft(Kind::Network, INGRESS.0, body, now)
    }

    /// Returns a subnet for the ingress network that avoids `subnet`. Returns `None` if the operator has configured
    /// address pools, because the rest of 10.0.0.0/8 may then be in use elsewhere.
    fn ingress_subnet_avoiding(&self, subnet: Subnet) -> Option<Subnet> {
        let free =
            self.view.networks().free_range(INGRESS, self.needed_addresses(), None, Some(subnet));
        free.filter(|_| self.pools().is_none())
    }

    fn pools(&self) -> Option<SubnetPools> {
        self.cluster_spec().1.and_then(|spec| SubnetPools::of_cluster(&spec))
    }

    /// Returns the addresses that must stay reachable from the hosts. A network's route would shadow any inside its
    /// subnet.
    fn needed_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let hosts = self.view.members().iter().filter_map(|(_, known)| Some(known.addr()?.ip()));
        hosts.chain(self.settings.name_servers.iter().copied().map(IpAddr::V4))
    }

    /// Returns the subnet of the built-in ingress network on first use: `current`, unless that would shadow a member or
    /// a name server.
    pub(super) fn range_for_ingress(&self, current: Subnet) -> Subnet {
        let mut needed = self.needed_addresses();
        let hides = needed.any(|address| matches!(address, IpAddr::V4(ip) if current.contains(ip)));
        if hides { self.free_range(INGRESS).unwrap_or(current) } else { current }
    }

    fn free_range(&self, id: NetworkId) -> Result<Subnet, CommandError> {
        let hosts = self.needed_addresses();
        let pools = self.pools();
        self.view.networks().free_range(id, hosts, pools.as_ref(), None).ok_or_else(|| {
            let ranges = pools.map_or("all ranges from 10.1.0.0/16 to 10.254.0.0/16", |_| {
                "all ranges of the address pools given to docker swarm init"
            });
            let text = format!("{ranges} are taken by networks and hosts: remove networks, or specify a range with --subnet");
            refused(CommandErrorKind::Invalid, text)
        })
    }

    /// Returns the reason why a network cannot use this subnet, and a suggested remedy.
    fn subnet_conflict(&self, subnet: Subnet, ingress: bool) -> Option<(String, &'static str)> {
        if BlockLayout::of(subnet).is_none() {
            let text = format!(
                "the subnet {subnet} cannot be shared among hosts: it must be between /{LARGEST_PREFIX} and /{SMALLEST_PREFIX}, because each host needs a block of at least 4 addresses"
            );
            return Some((text, ""));
        }
        let is_unused = !self.view.attached().uses_routing_mesh();
        let yields = ingress || is_unused && self.ingress_subnet_avoiding(subnet).is_some();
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
                format!("the subnet {subnet} contains the address {ip} of node {}", known.name()),
                ": its containers would not reach that host; choose another subnet",
            )),
            _ => None,
        })
    }
}

/// Returns the first IPv4 subnet in a spec. Hosts choose gateways and IP ranges within it themselves, and the API warns
/// if the spec sets any.
///
/// # Errors
/// Fails if the subnet is not valid CIDR notation.
fn requested_subnet(spec: &Value) -> Result<Option<Subnet>, String> {
    let configs = spec["IPAM"]["Config"].as_array();
    let subnets = configs.into_iter().flatten().filter_map(|one| one.get("Subnet")?.as_str());
    let mut named = subnets.filter(|text| !text.is_empty() && !is_ipv6(text));
    named.next().map(|text| text.parse().map_err(|error| format!("{error}"))).transpose()
}

fn is_ipv6(subnet: &str) -> bool {
    subnet.split('/').next().is_some_and(|first| first.parse::<std::net::Ipv6Addr>().is_ok())
}
