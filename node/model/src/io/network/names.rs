//! DNS resolution for containers: maps names such as `web`, `tasks.web` or `primary.db` to addresses on their networks.
//!
//! As in Swarm, a service's name resolves to its virtual address and `tasks.NAME` to all of its replicas. The name of a
//! service without a virtual address resolves to its replicas. The network config contains only replicas on live nodes,
//! and only those that are ready and not draining are returned. Names unknown to all networks are forwarded to the
//! host's resolvers. A known name without addresses gets an empty answer, so that it is not looked up on the internet.
//!
//! Only containers on cluster networks are answered, each with the names of its own networks. Queries of a container
//! that has only internal networks are not forwarded: they would be a channel to the outside.

use std::net::{IpAddr, Ipv4Addr};

use membership::id::{NetworkId, TaskId};

use crate::io::network::config::{
    AttachedEndpoint, AttachedService, Backend, DesiredNetworkConfig, Network,
};
use crate::io::network::eligible::eligible;
use crate::spec::endpoints::PRIMARY_PREFIX;

/// Prefix of a query for all replicas of a service.
const TASKS: &str = "tasks.";

/// Resolves `name` for the container at `from` that sent its query on `network`. Addresses are in the order to try.
///
/// A container on several networks can resolve the names of all of them. A name may be qualified with its network
/// (`web.backend`). `rotation` is an arbitrary number that selects the first address, so that clients that use only the
/// first are spread over all. Returns `None` if none of the container's networks has the name.
#[must_use]
pub fn addresses(
    config: &DesiredNetworkConfig,
    network: NetworkId,
    from: Ipv4Addr,
    name: &str,
    rotation: u64,
) -> Option<Vec<Ipv4Addr>> {
    let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
    let task = config
        .networks
        .get(&network)
        .and_then(|network| local_task(network, |one| one.address == from));
    let mut known = false;
    let mut found = Vec::new();
    for (id, net) in networks_of(config, network, from) {
        let network_name = net.name.to_ascii_lowercase();
        let short = name.strip_suffix(&network_name).and_then(|rest| rest.strip_suffix('.'));
        for name in [Some(name.as_str()), short].into_iter().flatten() {
            let found_here = on_network(net, name, task).or_else(|| container(config, id, name));
            if let Some(addresses) = found_here {
                known = true;
                found.extend(addresses);
            }
        }
    }
    if !found.is_empty() {
        let first = usize::try_from(rotation % found.len() as u64).unwrap_or_default();
        found.rotate_left(first);
    }
    known.then_some(found)
}

/// The name that `name` is an alias of.
#[must_use]
pub fn alias_of<'a>(
    config: &'a DesiredNetworkConfig,
    network: NetworkId,
    from: Ipv4Addr,
    name: &str,
) -> Option<&'a str> {
    let name = name.strip_suffix('.').unwrap_or(name);
    let mut endpoints =
        networks_of(config, network, from).flat_map(|(_, network)| &network.endpoints);
    endpoints.find(|endpoint| endpoint.name.eq_ignore_ascii_case(name))?.alias_of.as_deref()
}

/// The names and ports in the SRV records of `_PORT._PROTOCOL.ENDPOINT`, or of all ports of `ENDPOINT`. Returns `None` if
/// there is no such name.
#[must_use]
pub fn service_records(
    config: &DesiredNetworkConfig,
    network: NetworkId,
    from: Ipv4Addr,
    name: &str,
) -> Option<Vec<(String, u16)>> {
    let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
    let mut endpoints =
        networks_of(config, network, from).flat_map(|(_, network)| &network.endpoints);
    endpoints.find_map(|endpoint| {
        let prefix = name.strip_suffix(&endpoint.name)?;
        let ports = endpoint.ports.iter().filter(|port| {
            prefix.is_empty() || prefix == format!("_{}._{}.", port.name, port.protocol.name())
        });
        let mut ports = ports.peekable();
        ports.peek()?;
        let records = ports.flat_map(|port| match endpoint.address {
            Some(_) => vec![(endpoint.name.clone(), port.port)],
            None => {
                let names = port
                    .backends
                    .iter()
                    .filter_map(|backend| member_name(endpoint, backend.address));
                names.map(|name| (name, port.target)).collect()
            }
        });
        Some(records.collect())
    })
}

/// Whether `name` is in the domain of one of the container's networks, and so must not be forwarded.
#[must_use]
pub fn is_in_domain(
    config: &DesiredNetworkConfig,
    network: NetworkId,
    from: Ipv4Addr,
    name: &str,
) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
    let mut domains =
        networks_of(config, network, from).filter_map(|(_, network)| network.domain.as_ref());
    domains.any(|domain| {
        name.strip_suffix(domain).is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
    })
}

/// Reverse lookup on the querying container's networks. Returns `web.1.<task>.<network>` for a task and `web.<network>`
/// for a virtual address.
#[must_use]
pub fn name_of(
    config: &DesiredNetworkConfig,
    network: NetworkId,
    from: Ipv4Addr,
    address: Ipv4Addr,
) -> Option<String> {
    for (id, net) in networks_of(config, network, from) {
        if net.domain.is_some()
            && let Some(name) = endpoint_name_of(net, address)
        {
            return Some(name);
        }
        for service in net.services.values() {
            if service.address == Some(address) {
                return Some(format!("{}.{}", service.name, net.name));
            }
            if let Some(backend) = service.backends.iter().find(|one| one.address == address) {
                return Some(format!("{}.{}", container_name(backend), net.name));
            }
        }
        let plain =
            config.standalone.iter().find(|plain| (plain.network, plain.address) == (id, address));
        if let Some(name) = plain.and_then(|plain| plain.names.first()) {
            return Some(format!("{name}.{}", net.name));
        }
    }
    None
}

/// The upstream resolvers for the container at `from` on `network`. Empty means the host's resolvers.
#[must_use]
pub fn resolvers(config: &DesiredNetworkConfig, network: NetworkId, from: Ipv4Addr) -> &[IpAddr] {
    service_at(config, network, from)
        .map(|service| service.resolvers.as_slice())
        .unwrap_or_default()
}

/// The service of the container at `from` on `network`.
#[must_use]
pub fn service_at(
    config: &DesiredNetworkConfig,
    network: NetworkId,
    from: Ipv4Addr,
) -> Option<&AttachedService> {
    let mut services = config.networks.get(&network)?.services.values();
    services.find(|service| service.backends.iter().any(|backend| backend.address == from))
}

/// Whether the name server of `network` answers `from` at all.
#[must_use]
pub fn is_client(config: &DesiredNetworkConfig, network: NetworkId, from: Ipv4Addr) -> bool {
    networks_of(config, network, from).next().is_some()
}

/// Whether queries of the container at `from` may be forwarded to upstream resolvers: it has a network that is not internal.
#[must_use]
pub fn may_forward(config: &DesiredNetworkConfig, network: NetworkId, from: Ipv4Addr) -> bool {
    let is_internal = |address: &Ipv4Addr| {
        config
            .networks
            .values()
            .any(|network| network.internal && network.subnet.contains(*address))
    };
    let has_egress = |service: &AttachedService| {
        service.has_egress && service.backends.iter().any(|backend| backend.address == from)
    };
    let mut plain = config.standalone.iter().filter(|plain| plain.local_addresses.contains(&from));
    networks_of(config, network, from)
        .any(|(_, network)| !network.internal || network.services.values().any(has_egress))
        || plain.any(|plain| !plain.local_addresses.iter().all(is_internal))
}

/// The networks of the container at `from`, beginning with the one that it sent its query to.
fn networks_of(
    config: &DesiredNetworkConfig,
    network: NetworkId,
    from: Ipv4Addr,
) -> impl Iterator<Item = (NetworkId, &Network)> {
    let has_plain = move |id| {
        config.standalone.iter().any(|one| one.network == id && one.local_addresses.contains(&from))
    };
    let queried = config.networks.get(&network);
    let queried = queried.filter(|queried| queried.subnet.contains(from) || has_plain(network));
    let task = queried.and_then(|queried| local_task(queried, |one| one.address == from));
    let others = config.networks.iter().filter(move |(id, other)| {
        **id != network
            && (task.is_some_and(|task| local_task(other, |one| one.task == task).is_some())
                || has_plain(**id))
    });
    queried
        .map(|queried| (network, queried))
        .into_iter()
        .chain(others.map(|(id, other)| (*id, other)))
}

/// Resolves the name of a standalone container. Returns `None` if the name is unknown.
fn container(
    config: &DesiredNetworkConfig,
    network: NetworkId,
    name: &str,
) -> Option<Vec<Ipv4Addr>> {
    let attached = config.standalone.iter().filter(|plain| plain.network == network);
    let matching =
        attached.filter(|plain| plain.names.iter().any(|own| own.eq_ignore_ascii_case(name)));
    Some(matching.map(|plain| plain.address).collect()).filter(|found: &Vec<_>| !found.is_empty())
}

fn local_task(network: &Network, predicate: impl Fn(&Backend) -> bool) -> Option<TaskId> {
    let mut backends = network.services.values().flat_map(|service| &service.backends);
    backends.find(|one| one.local && predicate(one)).map(|one| one.task)
}

/// Resolves a service or task name for the task `client`. Returns `None` if the name is unknown on this network.
fn on_network(network: &Network, name: &str, client: Option<TaskId>) -> Option<Vec<Ipv4Addr>> {
    let mut guests = network.services.values().filter(|service| service.guest_of.is_some());
    let own =
        guests.find(|service| service.backends.iter().any(|backend| Some(backend.task) == client));
    let namespace = own.and_then(|service| service.guest_of.as_ref());
    let has_name = |service: &AttachedService, name: &str| {
        let shows_aliases = service.guest_of.is_none() || service.guest_of.as_ref() == namespace;
        service.name.eq_ignore_ascii_case(name)
            || shows_aliases && service.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(name))
    };
    let all = name.strip_prefix(TASKS);
    let mut known = None;
    for service in network.services.values() {
        if all.is_some_and(|name| has_name(service, name)) {
            known.get_or_insert_with(Vec::new).extend(serving(&service.backends));
        } else if has_name(service, name) {
            let found = known.get_or_insert_with(Vec::new);
            match service.address {
                Some(address) => found.push(address),
                None => found.extend(balanced(&service.backends)),
            }
        }
    }
    if known.is_some() {
        return known;
    }
    if let Some(owner) = name.strip_prefix(PRIMARY_PREFIX) {
        for endpoint in &network.endpoints {
            let service = endpoint.primary_of.and_then(|id| network.services.get(&id));
            if service.is_some_and(|service| has_name(service, owner)) {
                known.get_or_insert_with(Vec::new).extend(endpoint.address);
            }
        }
        if known.is_some() {
            return known;
        }
    }
    if let Some(endpoint) =
        network.endpoints.iter().find(|endpoint| endpoint.name == all.unwrap_or(name))
    {
        let prefers_zone = endpoint.backends.iter().any(|backend| backend.in_preferred_zone);
        return Some(match (all, endpoint.address) {
            (None, Some(address)) => vec![address],
            (None, None) if prefers_zone => balanced(&endpoint.backends).collect(),
            _ => endpoint.members.keys().copied().collect(),
        });
    }
    if let Some(found) = find_members(network, name) {
        return Some(found);
    }
    // `2.db` is slot 2 of the service or alias `db`. Unlike `db.2`, it is a valid host name in a URL.
    let by_slot =
        name.split_once('.').filter(|(slot, _)| slot.bytes().all(|byte| byte.is_ascii_digit()));
    // A lookup of a replica that is down must not wait for the host's resolvers. Sentinel, for one, does no failover meanwhile.
    if by_slot.is_some_and(|(_, name)| network.services.values().any(|one| has_name(one, name))) {
        known = Some(Vec::new());
    }
    // A single replica, by slot name, container name or hostname. It is returned even if it is not ready, because no
    // other replica can take its place.
    let replicas = network
        .services
        .values()
        .flat_map(|service| service.backends.iter().map(move |backend| (service, backend)));
    for (service, backend) in replicas.filter(|(_, backend)| !backend.is_canary) {
        let own = backend.hostname.as_deref().is_some_and(|host| host.eq_ignore_ascii_case(name));
        let has_slot = |(slot, name): (&str, &str)| {
            backend.slot_name.rsplit('.').next() == Some(slot) && has_name(service, name)
        };
        if own
            || by_slot.is_some_and(has_slot)
            || backend.slot_name.eq_ignore_ascii_case(name)
            || container_name(backend).eq_ignore_ascii_case(name)
        {
            known.get_or_insert_with(Vec::new).push(backend.address);
        }
    }
    known
}

/// Resolves `HOSTNAME.ENDPOINT`, `A-B-C-D.ENDPOINT` and `A-B-C-D.NAMESPACE.pod.DOMAIN`.
fn find_members(network: &Network, name: &str) -> Option<Vec<Ipv4Addr>> {
    let (host, parent) = name.split_once('.')?;
    let spelled: Option<Ipv4Addr> = host.replace('-', ".").parse().ok();
    let Some(endpoint) = network.endpoints.iter().find(|endpoint| endpoint.name == parent) else {
        // As in Kubernetes, a pod's name resolves without a check, so it works before other nodes know of the pod.
        let domain = parent.split_once('.')?.1.strip_prefix("pod.")?;
        return if network.domain.as_deref() == Some(domain) { Some(vec![spelled?]) } else { None };
    };
    let has_name = |backend: &&Backend| {
        spelled == Some(backend.address)
            || backend.hostname.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(host))
    };
    let addresses = endpoint.backends.iter().filter(has_name).map(|backend| backend.address);
    let found = Vec::from_iter(addresses.filter(|address| endpoint.members.contains_key(address)));
    if found.is_empty() { None } else { Some(found) }
}

/// The canonical name of a replica that the endpoint lists.
fn member_name(endpoint: &AttachedEndpoint, address: Ipv4Addr) -> Option<String> {
    let host = match endpoint.members.get(&address)? {
        Some(hostname) => hostname.to_ascii_lowercase(),
        None => address.to_string().replace('.', "-"),
    };
    Some(format!("{host}.{}", endpoint.name))
}

/// The name of a virtual IP or a replica. Members of a replicated database expect the names that they were configured with,
/// so of several endpoints the one that lists a hostname wins, and then a headless one.
fn endpoint_name_of(network: &Network, address: Ipv4Addr) -> Option<String> {
    if let Some(endpoint) =
        network.endpoints.iter().find(|endpoint| endpoint.address == Some(address))
    {
        return Some(endpoint.name.clone());
    }
    let listing = network
        .endpoints
        .iter()
        .filter_map(|endpoint| Some((endpoint, endpoint.members.get(&address)?)));
    let (best, _) = listing
        .min_by_key(|(endpoint, hostname)| (hostname.is_none(), endpoint.address.is_some()))?;
    member_name(best, address)
}

fn serving(backends: &[Backend]) -> impl Iterator<Item = Ipv4Addr> {
    backends.iter().filter(|one| one.ready && !one.draining).map(|one| one.address)
}

/// The addresses for DNS round robin. Unlike `tasks.NAME`, by which replicas find each other, they follow a zone preference.
fn balanced(backends: &[Backend]) -> impl Iterator<Item = Ipv4Addr> {
    let serving = backends.iter().filter(|backend| backend.is_serving());
    eligible(serving, false).into_iter().map(|backend| backend.address)
}

fn container_name(backend: &Backend) -> String {
    format!("{}.{}", backend.slot_name, backend.task)
}

#[cfg(test)]
mod tests;
