//! DNS resolution for containers: maps names such as `web`, `tasks.web` or `web.1` to addresses on their networks.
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

use crate::io::network::config::{AttachedService, Backend, DesiredNetworkConfig, Network};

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
    let task =
        config.networks.get(&network).and_then(|it| local_task(it, |one| one.address == from));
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
    let services = config.networks.get(&network).into_iter().flat_map(|one| one.services.values());
    let mut clients =
        services.filter(|service| service.backends.iter().any(|backend| backend.address == from));
    clients.next().map(|service| service.resolvers.as_slice()).unwrap_or_default()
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
        config.networks.values().any(|it| it.internal && it.subnet.contains(*address))
    };
    let has_egress = |service: &AttachedService| {
        service.has_egress && service.backends.iter().any(|backend| backend.address == from)
    };
    let mut plain = config.standalone.iter().filter(|plain| plain.local_addresses.contains(&from));
    networks_of(config, network, from)
        .any(|(_, it)| !it.internal || it.services.values().any(has_egress))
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
    let own = guests.find(|service| service.backends.iter().any(|it| Some(it.task) == client));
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
                None => found.extend(serving(&service.backends)),
            }
        }
    }
    if known.is_some() {
        return known;
    }
    if let Some(endpoint) = network.endpoints.iter().find(|it| it.name == all.unwrap_or(name)) {
        let address = endpoint.address.filter(|_| all.is_none());
        return Some(address.map_or_else(|| serving(&endpoint.backends).collect(), |it| vec![it]));
    }
    // `2.db` is slot 2 of the service or alias `db`. Unlike `db.2`, it is a valid host name in a URL.
    let by_slot =
        name.split_once('.').filter(|(slot, _)| slot.bytes().all(|it| it.is_ascii_digit()));
    // A single replica, by slot name, container name or hostname. It is returned even if it is not ready, because no
    // other replica can take its place.
    let replicas = network
        .services
        .values()
        .flat_map(|service| service.backends.iter().map(move |it| (service, it)));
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

fn serving(backends: &[Backend]) -> impl Iterator<Item = Ipv4Addr> {
    backends.iter().filter(|one| one.ready && !one.draining).map(|one| one.address)
}

fn container_name(backend: &Backend) -> String {
    format!("{}.{}", backend.slot_name, backend.task)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use membership::id::{NodeId, ServiceId};

    use super::*;
    use crate::io::network::config::{StandaloneEndpoint, Subnet};

    fn at(text: &str) -> Ipv4Addr {
        text.parse().unwrap()
    }

    fn backend(address: &str, slot: u32, task: u128, local: bool) -> Backend {
        Backend {
            address: at(address),
            node: NodeId(if local { 1 } else { 2 }),
            local,
            task: TaskId(task),
            slot_name: format!("web.{slot}"),
            hostname: (slot == 2).then(|| "Second".to_owned()),
            ready: true,
            draining: false,
            is_canary: false,
        }
    }

    fn service(name: &str, address: Option<&str>, backends: Vec<Backend>) -> AttachedService {
        AttachedService {
            name: name.to_owned(),
            aliases: vec![format!("{name}-alias")],
            address: address.map(at),
            backends,
            ..AttachedService::default()
        }
    }

    fn network(name: &str, services: Vec<AttachedService>) -> Network {
        Network {
            name: name.to_owned(),
            subnet: Subnet { first: at("10.1.0.0"), prefix: 16 },
            vni: 1,
            internal: false,
            encrypted: false,
            encryption_disabled: false,
            mtu: None,
            virtual_range: Subnet { first: at("10.1.0.0"), prefix: 22 },
            gateway: at("10.1.4.1"),
            standalone_range: Subnet { first: at("10.1.4.0"), prefix: 24 },
            peers: BTreeMap::new(),
            services: (1..).map(ServiceId).zip(services).collect(),
            endpoints: Default::default(),
        }
    }

    const FRONT: NetworkId = NetworkId(1);
    const BACK: NetworkId = NetworkId(2);

    /// A service with a virtual address on the front network, one without on the back, and a task that is on both.
    fn config() -> DesiredNetworkConfig {
        let web = vec![backend("10.1.5.1", 1, 11, true), backend("10.1.6.1", 2, 12, false)];
        let both = vec![backend("10.2.5.1", 1, 11, true)];
        let mut rows = vec![backend("10.2.5.2", 3, 21, true), backend("10.2.6.2", 4, 22, false)];
        rows.push(Backend { ready: false, ..backend("10.2.6.3", 5, 23, false) });
        rows.push(Backend { draining: true, ..backend("10.2.6.4", 6, 24, false) });
        let front = network("front", vec![service("web", Some("10.1.0.9"), web)]);
        let back = network("back", vec![service("web", None, both), service("rows", None, rows)]);
        let back = Network { subnet: Subnet { first: at("10.2.0.0"), prefix: 16 }, ..back };
        DesiredNetworkConfig {
            networks: BTreeMap::from([(FRONT, front), (BACK, back)]),
            ..DesiredNetworkConfig::default()
        }
    }

    fn resolve(from: &str, on: NetworkId, name: &str) -> Option<Vec<String>> {
        let found = addresses(&config(), on, at(from), name, 0)?;
        Some(found.iter().map(Ipv4Addr::to_string).collect())
    }

    #[test]
    fn service_name_resolves_to_virtual_address_or_ready_replicas() {
        let client = "10.1.4.9";
        for name in ["web", "WEB", "web.", "web-alias", "web.front", "Web.Front."] {
            assert_eq!(resolve(client, FRONT, name).unwrap(), ["10.1.0.9"], "{name}");
        }
        assert_eq!(resolve(client, FRONT, "tasks.web").unwrap(), ["10.1.5.1", "10.1.6.1"]);
        assert_eq!(resolve(client, FRONT, "tasks.web.front").unwrap(), ["10.1.5.1", "10.1.6.1"]);
        // Replicas that are not ready or are draining are omitted.
        for name in ["rows", "tasks.rows", "rows.back"] {
            assert_eq!(
                resolve("10.2.4.9", BACK, name).unwrap(),
                ["10.2.5.2", "10.2.6.2"],
                "{name}"
            );
        }
    }

    #[test]
    fn single_replica_resolves_by_slot_container_or_hostname() {
        let from = "10.1.4.9";
        let container = format!("web.2.{}", TaskId(12));
        for name in ["web.2", "second", container.as_str(), "web.2.front"] {
            assert_eq!(resolve(from, FRONT, name).unwrap(), ["10.1.6.1"], "{name}");
        }
        // A replica that is not ready resolves too, because the name is unambiguous.
        assert_eq!(resolve("10.2.4.9", BACK, "web.5").unwrap(), ["10.2.6.3"]);
    }

    #[test]
    fn names_resolve_only_on_the_networks_of_the_client() {
        assert_eq!(resolve("10.1.4.9", FRONT, "rows"), None);
        assert_eq!(resolve("10.1.6.1", FRONT, "rows"), None);
        assert_eq!(resolve("10.1.5.1", FRONT, "rows").unwrap().len(), 2);
        assert_eq!(resolve("10.1.5.1", FRONT, "rows.front"), None);
        for name in ["example.org", "tasks.", "", ".", "front", "web.front.front"] {
            assert_eq!(resolve("10.1.4.9", FRONT, name), None, "{name}");
        }
        assert_eq!(resolve("10.1.4.9", NetworkId(9), "web"), None);
    }

    #[test]
    fn standalone_containers_have_names_and_resolve_those_of_their_networks() {
        let mut config = config();
        let plain = |network, address: &str, here: &[&str]| StandaloneEndpoint {
            network,
            address: at(address),
            names: vec!["old-db".to_owned(), "Legacy".to_owned()],
            local_addresses: here.iter().map(|text| at(text)).collect(),
            dns_servers: Vec::new(),
        };
        // One remote container, and a local one that is also on one of the engine's own networks.
        let addresses = ["10.1.4.20", "10.2.4.20", "172.17.0.2"];
        config.standalone = vec![
            plain(FRONT, "10.1.7.3", &[]),
            plain(FRONT, addresses[0], &addresses),
            plain(BACK, addresses[1], &addresses),
        ];
        let resolve = |from: &str, name: &str| super::addresses(&config, FRONT, at(from), name, 0);
        let client = "10.1.4.9";
        for name in ["old-db", "legacy", "old-db.front."] {
            assert_eq!(
                resolve(client, name),
                Some(vec![at("10.1.7.3"), at(addresses[0])]),
                "{name}"
            );
        }
        assert_eq!(resolve(client, "old-db.back"), None);
        assert_eq!(resolve(client, "rows"), None);
        for from in addresses {
            assert_eq!(resolve(from, "rows").unwrap().len(), 2, "{from} is on both networks");
        }
        let name = name_of(&config, FRONT, at(client), at("10.1.7.3"));
        assert_eq!(name.unwrap(), "old-db.front");
    }

    #[test]
    fn known_name_without_addresses_gets_an_empty_answer() {
        let mut config = config();
        let back = config.networks.get_mut(&BACK).unwrap();
        for service in back.services.values_mut() {
            service.backends.clear();
        }
        assert_eq!(addresses(&config, BACK, at("10.2.4.9"), "rows", 7), Some(Vec::new()));
    }

    #[test]
    fn answers_are_rotated() {
        let first = |rotation| {
            addresses(&config(), FRONT, at("10.1.4.9"), "tasks.web", rotation).unwrap()[0]
        };
        assert_eq!(
            [first(0), first(1), first(2)],
            [at("10.1.5.1"), at("10.1.6.1"), at("10.1.5.1")]
        );
        assert_eq!(first(u64::MAX), first(1));
    }

    #[test]
    fn client_uses_the_resolvers_of_its_service() {
        let mut config = config();
        let own: IpAddr = "9.9.9.9".parse().unwrap();
        for service in config.networks.get_mut(&BACK).unwrap().services.values_mut() {
            service.resolvers = vec![own];
        }
        assert_eq!(resolvers(&config, BACK, at("10.2.5.2")), [own]);
        assert!(resolvers(&config, FRONT, at("10.1.6.1")).is_empty());
        // An unknown client.
        assert!(resolvers(&config, BACK, at("10.2.4.9")).is_empty());
    }

    fn standalone_endpoint(here: &[&str]) -> StandaloneEndpoint {
        let here: Vec<Ipv4Addr> = here.iter().map(|text| at(text)).collect();
        StandaloneEndpoint {
            network: BACK,
            address: here[0],
            names: Vec::new(),
            local_addresses: here,
            dns_servers: Vec::new(),
        }
    }

    #[test]
    fn only_containers_of_the_network_are_answered() {
        let mut config = config();
        config.standalone = vec![standalone_endpoint(&["10.2.4.20", "172.17.0.2"])];
        for from in ["10.2.5.2", "10.2.6.2", "10.2.4.20", "172.17.0.2"] {
            assert!(is_client(&config, BACK, at(from)), "{from}");
        }
        for from in ["10.1.6.1", "172.17.0.3", "192.168.1.9"] {
            assert!(!is_client(&config, BACK, at(from)), "{from}");
        }
        // A standalone container keeps its name server when it is disconnected from that server's network.
        assert!(addresses(&config, FRONT, at("10.2.4.20"), "rows", 0).is_some());
        assert_eq!(addresses(&config, FRONT, at("10.2.4.20"), "web.front", 0), None);
    }

    #[test]
    fn queries_are_forwarded_unless_all_networks_of_the_container_are_internal() {
        let mut config = config();
        config.standalone = vec![
            standalone_endpoint(&["10.2.4.20", "172.17.0.2"]),
            standalone_endpoint(&["10.2.4.21"]),
        ];
        config.networks.get_mut(&BACK).unwrap().internal = true;
        let forwards = |config: &DesiredNetworkConfig, from| may_forward(config, BACK, at(from));
        for from in ["10.2.5.2", "10.2.6.2", "10.2.4.21", "10.2.4.9"] {
            assert!(!forwards(&config, from), "{from}");
        }
        // A task that is also on the front network, and a standalone container that is also on the engine's bridge.
        assert!(forwards(&config, "10.2.5.1") && forwards(&config, "10.2.4.20"));
        // A task on another host that uses this one as its second name server.
        let back = config.networks.get_mut(&BACK).unwrap();
        back.services.values_mut().for_each(|service| service.has_egress = true);
        assert!(forwards(&config, "10.2.6.2"));
    }

    #[test]
    fn reverse_lookup_returns_names() {
        let name = |address| name_of(&config(), FRONT, at("10.1.4.9"), at(address));
        assert_eq!(name("10.1.0.9").unwrap(), "web.front");
        assert_eq!(name("10.1.6.1").unwrap(), format!("web.2.{}.front", TaskId(12)));
        assert_eq!(name("10.2.5.2"), None);
    }
}
