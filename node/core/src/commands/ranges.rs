//! Subnet selection for new networks.
//!
//! A network gets the subnet that it requests. An unused built-in ingress network is moved out of the way, because
//! Swarm's ingress network has a different subnet and would not have conflicted. An unavailable subnet is rejected,
//! unless the network [belongs to a stack](is_from_stack), in which case it gets a free one. An overlap with a member's
//! subnets or routes only draws a warning, because the operator may know that those addresses are unused.

use std::net::IpAddr;

use membership::id::NetworkId;
use membership::record::{Kind, Record};
use membership::time::Now;
use shoal_model::io::command::{CommandError, invalid};
use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::encryption;
use shoal_model::io::network::subnets::overlap_risk;
use shoal_model::spec::is_from_stack;
use shoal_model::spec::objects::NetworkSpec;
use shoal_model::subnet::{BlockLayout, LARGEST_PREFIX, SMALLEST_PREFIX};

use crate::commands::cluster::cluster_spec;
use crate::commands::drafter::Drafter;
use crate::commands::networks::member_ips;
use crate::desired::address_pools::SubnetPools;
use crate::desired::networks::{INGRESS, INGRESS_SUBNET, NetworkBody, WIDE_INGRESS_SUBNET};
use crate::env::Env;
use crate::records::json_body;
use crate::view::View;

const MOVE_INGRESS: &str = "; to move the ingress network while no port is published: docker network create -d overlay --ingress --subnet RANGE ingress";
/// Above this number of members, new networks get a wide subnet. A /16 then has less than two blocks for each.
const WIDE_ABOVE_MEMBERS: usize = 126;

impl Drafter<'_> {
    /// Moves the built-in ingress network out of a new network's subnet. This also applies while a user-defined ingress
    /// network replaces it, since that network may be removed later.
    pub(super) fn move_ingress_out_of(
        &mut self,
        subnet: Subnet,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let (current, encrypted) = self.env.view.networks().builtin_ingress();
        if !current.overlaps(subnet) {
            return Ok(None);
        }
        // The overlap is harmless here: a user-defined ingress network replaces the built-in one.
        let Some(moved) = ingress_subnet_avoiding(self.env, subnet) else { return Ok(None) };
        // Decide on encryption now, so that the record has the decision.
        let encrypted = encrypted || encryption::auto_enable(None, member_ips(&self.env.view));
        let mtu = self.env.view.networks().builtin_ingress_mtu();
        let body = json_body(&NetworkBody::builtin_ingress(moved, encrypted).with_mtu(mtu))?;
        self.draft(Kind::Network, INGRESS.0, body, now)
    }
}

/// Returns the subnet of a new network, and a warning for each deviation from its spec.
pub(super) fn choose_subnet(
    env: &Env,
    id: NetworkId,
    spec: &NetworkSpec,
) -> Result<(Subnet, Vec<String>), CommandError> {
    let mut warnings = Vec::new();
    let mut reject_or_warn = |problem: String, remedy: &str, fallback: String| {
        if !is_from_stack(&spec.labels) {
            return Err(invalid(format!("{problem}{remedy}")));
        }
        warnings.push(format!("{fallback} ({problem})"));
        Ok(())
    };
    let driver = &spec.ipam.driver;
    if !driver.is_empty() && !driver.eq_ignore_ascii_case("default") {
        let problem = format!("the IPAM driver '{driver}' is not supported");
        reject_or_warn(problem, ": leave it out", "the hosts allocate its addresses".to_owned())?;
    }
    let requested = requested_subnet(spec).map_err(invalid)?;
    let ingress = spec.ingress;
    // Each host takes blocks of a network's addresses, so a network that spans many hosts needs a larger subnet.
    let wide = ingress || env.view.members().count() > WIDE_ABOVE_MEMBERS;
    let subnet =
        match requested.map(|requested| (requested, subnet_conflict(env, requested, ingress))) {
            None => free_range(env, id, wide)?,
            Some((requested, None)) => requested,
            Some((requested, Some((problem, remedy)))) => {
                let free = free_range(env, id, wide);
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

/// Returns a subnet for the ingress network that avoids `subnet`. Returns `None` if the operator has configured
/// address pools, because the rest of 10.0.0.0/8 may then be in use elsewhere.
fn ingress_subnet_avoiding(env: &Env, subnet: Subnet) -> Option<Subnet> {
    if pools(&env.view).is_some() {
        return None;
    }
    let routes = env.view.member_subnets();
    env.view.networks().free_range(
        INGRESS,
        needed_addresses(env),
        &routes,
        None,
        true,
        Some(subnet),
    )
}

fn pools(view: &View) -> Option<SubnetPools> {
    cluster_spec(view).1.and_then(|spec| SubnetPools::of_cluster(&spec))
}

/// Returns the addresses that must stay reachable from the hosts. A network's route would shadow any inside its
/// subnet.
fn needed_addresses(env: &Env) -> impl Iterator<Item = IpAddr> {
    let hosts = env.view.members().iter().filter_map(|(_, known)| Some(known.addr()?.ip()));
    hosts.chain(env.settings.name_servers.iter().copied().map(IpAddr::V4))
}

/// Returns the subnet of the built-in ingress network on first use. It moves if `current` would shadow a member or a
/// name server, or if another range suits the members' routes better. The default subnet is widened, unless hosts still
/// have blocks of it or the additional addresses may be in use.
pub(super) fn range_for_ingress(env: &Env, current: Subnet) -> Subnet {
    let hides = |subnet: Subnet| {
        needed_addresses(env)
            .any(|address| matches!(address, IpAddr::V4(ip) if subnet.contains(ip)))
    };
    if hides(current) {
        return free_range(env, INGRESS, true).unwrap_or(current);
    }
    let routes = env.view.member_subnets();
    let risk = overlap_risk(&routes, current);
    if risk.is_some()
        && let Ok(other) = free_range(env, INGRESS, true)
        && overlap_risk(&routes, other) < risk
    {
        return other;
    }
    let widens = current == INGRESS_SUBNET
        && !env.view.blocks().contains_key(&INGRESS)
        && pools(&env.view).is_none()
        && !hides(WIDE_INGRESS_SUBNET)
        && overlap_risk(&routes, WIDE_INGRESS_SUBNET) <= risk
        && env.view.networks().overlapping(WIDE_INGRESS_SUBNET).all(|other| other.id == INGRESS);
    if widens { WIDE_INGRESS_SUBNET } else { current }
}

fn free_range(env: &Env, id: NetworkId, wide: bool) -> Result<Subnet, CommandError> {
    let (hosts, routes) = (needed_addresses(env), env.view.member_subnets());
    let pools = pools(&env.view);
    env.view.networks().free_range(id, hosts, &routes, pools.as_ref(), wide, None).ok_or_else(|| {
        let ranges = pools.map_or("all ranges from 10.1.0.0/16 to 10.251.0.0/16", |_| {
            "all ranges of the address pools given to docker swarm init"
        });
        let text = format!("{ranges} are taken by networks and hosts: remove networks, or specify a range with --subnet");
        invalid(text)
    })
}

/// Returns the reason why a network cannot use this subnet, and a suggested remedy.
fn subnet_conflict(env: &Env, subnet: Subnet, ingress: bool) -> Option<(String, &'static str)> {
    if BlockLayout::of(subnet).is_none() {
        let text = format!(
            "the subnet {subnet} cannot be shared among hosts: it must be between /{LARGEST_PREFIX} and /{SMALLEST_PREFIX}, because each host needs a block of at least 4 addresses"
        );
        return Some((text, ""));
    }
    let is_unused = !env.view.attached().uses_routing_mesh();
    // An overlap with the built-in ingress network is no conflict if that is being replaced, or is unused and can move.
    let yields = ingress || is_unused && ingress_subnet_avoiding(env, subnet).is_some();
    let mut others = env.view.networks().overlapping(subnet);
    if let Some(other) = others.find(|other| !(yields && other.id == INGRESS)) {
        let text = format!(
            "Pool overlaps with other one on this address space: {subnet} with {} of network {}",
            other.subnet, other.name
        );
        return Some((text, if other.id == INGRESS { MOVE_INGRESS } else { "" }));
    }
    env.view.members().iter().find_map(|(_, known)| match known.addr()?.ip() {
        IpAddr::V4(ip) if subnet.contains(ip) => Some((
            format!("the subnet {subnet} contains the address {ip} of node {}", known.name()),
            ": its containers would not reach that host; choose another subnet",
        )),
        _ => None,
    })
}

/// Returns the first IPv4 subnet in a spec. Hosts choose gateways and IP ranges within it themselves, and the API warns
/// if the spec sets any.
///
/// # Errors
/// Fails if the subnet is not valid CIDR notation.
fn requested_subnet(spec: &NetworkSpec) -> Result<Option<Subnet>, String> {
    let subnets = spec.ipam.config.iter().map(|config| &config.subnet);
    let mut named = subnets.filter(|text| !text.is_empty() && !is_ipv6(text));
    named.next().map(|text| text.parse().map_err(|error| format!("{error}"))).transpose()
}

fn is_ipv6(subnet: &str) -> bool {
    subnet.split('/').next().is_some_and(|first| first.parse::<std::net::Ipv6Addr>().is_ok())
}
