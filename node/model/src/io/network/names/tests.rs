//! Tests of DNS resolution.

use std::collections::BTreeMap;

use membership::id::{NodeId, ServiceId};

use super::*;
use crate::io::network::config::{MappedPort, StandaloneEndpoint, Subnet};
use crate::slot::Protocol;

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
        is_suspected: false,
        in_preferred_zone: false,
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
        mtu: None,
        virtual_range: Subnet { first: at("10.1.0.0"), prefix: 22 },
        gateway: at("10.1.4.1"),
        standalone_range: Subnet { first: at("10.1.4.0"), prefix: 24 },
        peers: BTreeMap::new(),
        services: (1..).map(ServiceId).zip(services).collect(),
        endpoints: Default::default(),
        domain: None,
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
        assert_eq!(resolve("10.2.4.9", BACK, name).unwrap(), ["10.2.5.2", "10.2.6.2"], "{name}");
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
        assert_eq!(resolve(client, name), Some(vec![at("10.1.7.3"), at(addresses[0])]), "{name}");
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
    for name in ["rows", "2.rows", "2.rows-alias.back"] {
        assert_eq!(addresses(&config, BACK, at("10.2.4.9"), name, 7), Some(Vec::new()), "{name}");
    }
    assert_eq!(addresses(&config, BACK, at("10.2.4.9"), "2.other", 7), None);
}

#[test]
fn answers_are_rotated() {
    let first =
        |rotation| addresses(&config(), FRONT, at("10.1.4.9"), "tasks.web", rotation).unwrap()[0];
    assert_eq!([first(0), first(1), first(2)], [at("10.1.5.1"), at("10.1.6.1"), at("10.1.5.1")]);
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

#[test]
fn pods_have_the_names_that_their_endpoints_list() {
    let mut config = config();
    let front = config.networks.get_mut(&FRONT).unwrap();
    let backends = front.services[&ServiceId(1)].backends.clone();
    let (unlisted, pod) = (at("10.1.5.1"), at("10.1.6.1"));
    let port = MappedPort {
        name: "sql".to_owned(),
        protocol: Protocol::Tcp,
        port: 1,
        target: 2,
        backends: backends.clone(),
    };
    front.domain = Some("local".to_owned());
    for (name, hostname) in [("all", None), ("db", Some("second".to_owned()))] {
        front.endpoints.push(AttachedEndpoint {
            name: format!("{name}.shop.svc.local"),
            address: None,
            ports: vec![port.clone()],
            backends: backends.clone(),
            members: [(pod, hostname)].into(),
            alias_of: None,
            primary_of: None,
        });
    }
    let resolve = |name| addresses(&config, FRONT, unlisted, &format!("{name}.local."), 0);
    for name in ["db.shop.svc", "second.db.shop.svc", "10-1-6-1.db.shop.svc", "10-1-6-1.shop.pod"] {
        assert_eq!(resolve(name), Some(vec![pod]), "{name}");
    }
    for name in ["10-1-5-1.db.shop.svc", "10-1-6.shop.pod", "10-1-6-1.pod", "10-1-6-1.a.pod.b"] {
        assert_eq!(resolve(name), None, "{name}");
    }
    assert_eq!(name_of(&config, FRONT, unlisted, pod).unwrap(), "second.db.shop.svc.local");
    for (service, host) in [("all.shop.svc.local", "10-1-6-1"), ("db.shop.svc.local", "second")] {
        let records = service_records(&config, FRONT, unlisted, &format!("_sql._tcp.{service}"));
        assert_eq!(records.unwrap(), [(format!("{host}.{service}"), 2)]);
    }
}

#[test]
fn the_primary_has_one_address_under_each_name_of_its_service() {
    let mut config = config();
    let address = at("10.2.0.7");
    // The service `rows` has no virtual IP of its own, and no replica passes.
    config.networks.get_mut(&BACK).unwrap().endpoints.push(AttachedEndpoint {
        name: "primary.rows".to_owned(),
        address: Some(address),
        ports: Vec::new(),
        backends: Vec::new(),
        members: BTreeMap::new(),
        alias_of: None,
        primary_of: Some(ServiceId(2)),
    });
    for name in ["primary.rows", "Primary.Rows.", "primary.rows-alias", "primary.rows-alias.back"] {
        assert_eq!(
            addresses(&config, BACK, at("10.2.4.9"), name, 0),
            Some(vec![address]),
            "{name}"
        );
    }
    assert_eq!(addresses(&config, BACK, at("10.2.4.9"), "primary.web", 0), None);
    assert_eq!(addresses(&config, FRONT, at("10.1.4.9"), "primary.rows", 0), None);
    // The aliases of a guest are hidden from other namespaces.
    let services = &mut config.networks.get_mut(&BACK).unwrap().services;
    services.get_mut(&ServiceId(2)).unwrap().guest_of = Some("shop".to_owned());
    assert_eq!(addresses(&config, BACK, at("10.2.4.9"), "primary.rows-alias", 0), None);
}
