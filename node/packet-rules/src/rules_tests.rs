use std::net::IpAddr;

use super::*;
use crate::desired::{DesiredKernelState, desired_state};
use crate::reload::in_place;
use crate::withheld::Listener;
use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_model::io::network::config::{AttachedService, Network, StandaloneEndpoint};
use shoal_model::spec::proxy_protocol::ProxyProtocol;

fn backend(last: u8, local: bool, ready: bool, draining: bool) -> Backend {
    Backend {
        address: Ipv4Addr::new(10, 1, 9, last),
        node: NodeId(1),
        local,
        task: TaskId(u128::from(last)),
        slot_name: format!("web.{last}"),
        hostname: None,
        ready,
        draining,
        is_canary: false,
        is_suspected: false,
        in_preferred_zone: false,
    }
}

fn config(backends: Vec<Backend>, ingress: Vec<Ingress>) -> DesiredNetworkConfig {
    let subnet = |third, prefix| Subnet { first: Ipv4Addr::new(10, 1, third, 0), prefix };
    let web = AttachedService {
        name: "web".to_owned(),
        aliases: Vec::new(),
        address: Some(Ipv4Addr::new(10, 1, 0, 5)),
        backends,
        ..AttachedService::default()
    };
    let network = Network {
        domain: None,
        name: "front".to_owned(),
        subnet: subnet(0, 16),
        vni: 7,
        internal: false,
        encrypted: false,
        mtu: None,
        virtual_range: subnet(0, 22),
        gateway: Ipv4Addr::new(10, 1, 8, 1),
        standalone_range: subnet(8, 25),
        peers: BTreeMap::new(),
        services: BTreeMap::from([(ServiceId(3), web)]),
        endpoints: Default::default(),
    };
    DesiredNetworkConfig {
        networks: BTreeMap::from([(NetworkId(1), network)]),
        ingress,
        ..DesiredNetworkConfig::default()
    }
}

fn desired_for(config: &DesiredNetworkConfig, br_netfilter: bool) -> DesiredKernelState {
    desired_with_listeners(config, br_netfilter, Vec::new())
}

fn desired_with_listeners(
    config: &DesiredNetworkConfig,
    br_netfilter: bool,
    listening: Vec<Listener>,
) -> DesiredKernelState {
    let address = IpAddr::from([192, 168, 2, 1]);
    desired_state(
        config,
        &Host {
            me: NodeId(1),
            address,
            path_mtu: 1500,
            port: 4790,
            br_netfilter,
            can_encrypt: false,
            wireguard: None,
            has_ipv6_proxy: config.accepts_ipv6,
            listening,
            container_ports: [].into(),
        },
    )
}

fn script_of(backends: Vec<Backend>) -> String {
    desired_for(&config(backends, Vec::new()), true).rules.unwrap()
}

fn ingress(protocol: Protocol, published: u16, backends: Vec<Backend>) -> Ingress {
    Ingress {
        service: ServiceId(3),
        addresses: [].into(),
        is_unconfirmed: false,
        protocol,
        published,
        target: 80,
        prefer_local: false,
        on_other_networks: false,
        proxy: None,
        backends,
    }
}

#[test]
fn the_address_of_a_primary_prefers_a_confirmed_one_and_never_leads_to_a_standby() {
    let script = |backends| {
        let mut config = config(vec![backend(1, false, true, false)], Vec::new());
        config.networks.get_mut(&NetworkId(1)).unwrap().endpoints.push(AttachedEndpoint {
            name: "primary.web".to_owned(),
            address: Some(Ipv4Addr::new(10, 1, 0, 6)),
            ports: Vec::new(),
            backends,
            members: BTreeMap::new(),
            alias_of: None,
            primary_of: Some(ServiceId(3)),
        });
        desired_for(&config, true).rules.unwrap()
    };
    let unconfirmed = Backend { is_suspected: true, ..backend(2, false, true, false) };
    let alone = script(vec![unconfirmed.clone()]);
    assert!(alone.contains("dnat to 10.1.9.2\n") && alone.contains("10.1.0.6 : goto"), "{alone}");
    let both = script(vec![unconfirmed, backend(3, false, true, false)]);
    assert!(both.contains("dnat to 10.1.9.3\n") && !both.contains("10.1.9.2"), "{both}");
    // An address that is not translated is refused.
    let none = script(Vec::new());
    assert!(!none.contains("10.1.0.6") && none.contains("window 0 notrack"), "{none}");
}

#[test]
fn ready_replicas_are_balanced_round_robin() {
    let script = script_of(vec![
        backend(1, true, true, false),
        backend(2, false, true, false),
        backend(3, false, false, false),
        backend(4, false, true, true),
    ]);
    assert!(
        script.contains("counter numgen inc mod 2 == 0 dnat to 10.1.9.1\n\t\tdnat to 10.1.9.2\n"),
        "{script}"
    );
    assert!(script.contains("\"sh000000000000\" . 10.1.0.5 : goto v_"), "{script}");
}

#[test]
fn a_private_port_is_in_no_set_of_the_public_ones() {
    let port = Ingress {
        addresses: [Ipv4Addr::LOCALHOST].into(),
        ..ingress(Protocol::Tcp, 5432, vec![backend(1, true, true, false)])
    };
    let script = desired_for(&config(Vec::new(), vec![port]), true).rules.unwrap();
    assert!(script.contains("{ 127.0.0.1 . tcp . 5432 : goto p_"), "{script}");
    assert!(!script.contains("{ tcp . 5432"), "{script}");
    assert_eq!(script.matches("10.1.9.1 . tcp . 80").count(), 1, "{script}");
    assert!(script.contains(&format!("set targets {{\n\t\ttype {SOCKET}\n\t}}")), "{script}");
}

#[test]
fn draining_replica_is_used_only_if_no_other_is_ready() {
    let script = script_of(vec![backend(3, true, false, false), backend(4, false, true, true)]);
    assert!(script.contains("\t\tcounter dnat to 10.1.9.4\n"), "{script}");
}

#[test]
fn a_service_without_a_ready_replica_is_refused() {
    let script = script_of(vec![backend(3, true, false, false)]);
    assert!(!script.contains("dnat to 10.1.9."), "{script}");
    assert!(
        script.contains("ip daddr != @ranges return\n\t\tmeta l4proto tcp reject with tcp reset")
    );
}

#[test]
fn published_ports_lead_to_the_port_in_the_container() {
    let backends = vec![backend(1, true, true, false), backend(2, false, true, false)];
    let ports = vec![
        ingress(Protocol::Tcp, 8080, backends.clone()),
        ingress(Protocol::Udp, 8080, backends[..1].to_vec()),
        ingress(Protocol::Tcp, 8080, Vec::new()),
        ingress(Protocol::Sctp, 8081, backends.clone()),
    ];
    let desired = desired_for(&config(backends, ports), true);
    let script = desired.rules.unwrap();
    let id = ServiceId(3);
    let ports = format!("tcp . 8080 : goto p_{id}_tcp_8080, udp . 8080 : goto p_{id}_udp_8080 }}");
    assert!(script.contains(&ports));
    assert!(script.contains("counter meta l4proto udp dnat to 10.1.9.1:80"), "{script}");
    assert!(script.contains("dnat to 10.1.9.2:80"), "{script}");
    assert!(script.contains(&format!("132 . 8081 : goto p_{id}_132_8081")), "{script}");
    // Clients of the replica on this host keep their address.
    assert!(script.contains("elements = { 10.1.9.1 }"), "{script}");
    assert_eq!(desired.published, BTreeSet::from(["sh000000000000".to_owned()]));
    let outside =
        "ct status dnat return\n\t\toifname \"sh000000000000\" iifname != \"sh000000000000\" drop";
    assert!(script.contains(outside), "{script}");
}

#[test]
fn local_replicas_are_preferred_if_requested() {
    let backends = vec![backend(1, true, true, false), backend(2, false, true, false)];
    let mut config = config(backends.clone(), vec![ingress(Protocol::Tcp, 8080, backends)]);
    for network in config.networks.values_mut() {
        network.services.values_mut().for_each(|service| service.prefer_local = true);
    }
    config.ingress[0].prefer_local = true;
    let script = desired_for(&config, true).rules.unwrap();
    assert!(script.contains("\t\tcounter dnat to 10.1.9.1\n"), "{script}");
    assert!(script.contains("counter meta l4proto tcp dnat to 10.1.9.1:80"), "{script}");
}

#[test]
fn datagrams_to_multihomed_replicas_are_source_translated() {
    let backends = vec![backend(1, true, true, false), backend(2, false, true, false)];
    let mut port = ingress(Protocol::Udp, 53, backends.clone());
    let is_multihomed = |port: &Ingress| {
        let script =
            desired_for(&config(backends.clone(), vec![port.clone()]), true).rules.unwrap();
        assert!(script.contains("{ udp, 132 } ip saddr != 10.1.0.0/16 ip daddr @apart_sh"));
        script
            .contains("set apart_sh000000000000 {\n\t\ttype ipv4_addr\n\t\telements = { 10.1.9.1 }")
    };
    // A replica that is on no other network sees the client's address.
    assert!(!is_multihomed(&port));
    port.on_other_networks = true;
    assert!(is_multihomed(&port));
}

#[test]
fn proxied_port_has_no_dnat_rule() {
    let backends = vec![backend(1, true, true, false)];
    let mut port = ingress(Protocol::Tcp, 8080, backends.clone());
    port.proxy = Some(ProxyProtocol::V2);
    let script = desired_for(&config(backends, vec![port]), true).rules.unwrap();
    assert!(!script.contains("8080"), "{script}");
    // Other hosts' proxies connect to the replica.
    assert!(script.contains("elements = { 10.1.9.1 . tcp . 80 }"), "{script}");
}

#[test]
fn dns_queries_of_standalone_containers_are_redirected() {
    let mut config = config(vec![backend(1, true, true, false)], Vec::new());
    let at = |text: &str| text.parse::<Ipv4Addr>().unwrap();
    config.standalone = vec![StandaloneEndpoint {
        network: NetworkId(1),
        address: at("10.1.8.9"),
        names: vec!["proxy".to_owned()],
        local_addresses: vec![at("10.1.8.9"), at("172.17.0.2")],
        dns_servers: vec![at("192.168.2.53")],
    }];
    let script = desired_for(&config, true).rules.unwrap();
    let redirects = "10.1.8.9 . 192.168.2.53 : 10.1.8.1, 172.17.0.2 . 192.168.2.53 : 10.1.8.1";
    assert!(script.contains(redirects), "{script}");
}

#[test]
fn port_used_by_a_host_process_is_not_redirected() {
    let backends = vec![backend(1, true, true, false)];
    let ports = [22, 8080].map(|port| ingress(Protocol::Tcp, port, backends.clone()));
    let config = config(backends, ports.to_vec());
    let listener =
        |port, address| Listener { protocol: Protocol::Tcp, port, address, program: None };
    let host_address = IpAddr::from([192, 168, 2, 1]);
    let desired = desired_with_listeners(
        &config,
        true,
        vec![listener(22, None), listener(8080, Some(host_address))],
    );
    let script = desired.rules.unwrap();
    let port = format!("elements = {{ tcp . 8080 : goto p_{}_tcp_8080 }}", ServiceId(3));
    assert!(script.contains(&port), "{script}");
    assert!(script.contains("elements = { 192.168.2.1 . tcp . 8080 }"), "{script}");
    assert_eq!(desired.warnings.len(), 2, "{:?}", desired.warnings);
}

#[test]
fn only_public_tcp_ports_that_no_process_holds_are_redirected_over_ipv6() {
    let backends = vec![backend(1, true, true, false)];
    let tcp = |port| ingress(Protocol::Tcp, port, backends.clone());
    let ports = vec![
        tcp(22),
        tcp(80),
        tcp(81),
        ingress(Protocol::Udp, 82, backends.clone()),
        ingress(Protocol::Tcp, 83, Vec::new()),
        Ingress { addresses: [Ipv4Addr::LOCALHOST].into(), ..tcp(84) },
        Ingress { proxy: Some(ProxyProtocol::V1), ..tcp(85) },
    ];
    let listening = [(22, None), (80, Some("127.0.0.1")), (81, Some("2001:db8::1"))].map(
        |(port, address): (u16, Option<&str>)| Listener {
            protocol: Protocol::Tcp,
            port,
            address: address.map(|text| text.parse().unwrap()),
            program: None,
        },
    );
    let mut config = config(Vec::new(), ports);
    let off = desired_with_listeners(&config, true, listening.to_vec());
    config.accepts_ipv6 = true;
    let on = desired_with_listeners(&config, true, listening.to_vec());
    assert_eq!((off.warnings.len(), on.warnings.len()), (1, 2), "{:?}", on.warnings);
    let (off, on) = (off.rules.unwrap(), on.rules.unwrap());
    assert!(!off.contains("dnat to :4794") && on.contains("dnat to :4794"), "{on}");
    for elements in ["{ 80, 81 }", "{ ::1 . 80, 2001:db8::1 . 81 }", "{ 127.0.0.1 . tcp . 80 }"] {
        assert!(on.contains(&format!("elements = {elements}")), "{elements}: {on}");
    }
    assert!(in_place(&on, &off).script.contains("delete chain ip6 shoal arriving\n"));
}

#[test]
fn same_subnet_clients_are_source_translated_without_br_netfilter() {
    let config = config(vec![backend(1, true, true, false)], Vec::new());
    let snat_rule = "ct status dnat ip saddr 10.1.0.0/16 snat to 10.1.8.1";
    assert!(desired_for(&config, false).rules.unwrap().contains(snat_rule));
    assert!(!desired_for(&config, true).rules.unwrap().contains(snat_rule));
}

#[test]
fn without_networks_there_are_no_rules() {
    assert_eq!(desired_for(&DesiredNetworkConfig::default(), true), DesiredKernelState::default());
    assert!(no_rules().contains("delete table bridge shoal"));
}

#[test]
fn only_many_replicas_are_balanced_with_a_map() {
    for (count, has_map) in [(4, false), (5, true)] {
        let replicas = (1..=count).map(|last| backend(last, true, true, false)).collect();
        let script = desired_for(&config(replicas, Vec::new()), true).rules.unwrap();
        assert_eq!(script.contains(" map { 0 : 10.1.9.1, 1 : 10.1.9.2, "), has_map, "{script}");
    }
}

#[test]
fn a_reload_recreates_a_set_of_isolated_addresses() {
    let [loaded, desired] = ["10.1.9.1", "10.1.9.2"].map(|address| {
        let set = set("isolated_ingress", "ipv4_addr", [address.to_owned()].into_iter());
        format!("table ip shoal {{\n{set}}}\n")
    });
    let update = in_place(&loaded, &desired).script;
    assert_eq!(update, format!("delete set ip shoal isolated_ingress\n{desired}"));
}

#[test]
fn a_reload_does_not_grow_with_the_unchanged_services() {
    let replica = |last| vec![backend(last, true, true, false)];
    let rules = |ports: &[Ingress]| desired_for(&config(replica(1), ports.to_vec()), true).rules;
    let [few, many] = [3, 300].map(|count| {
        let ports = (1..=count).map(|port| ingress(Protocol::Tcp, port, replica(1)));
        let mut ports = Vec::from_iter(ports);
        let loaded = rules(&ports).unwrap();
        ports[0].backends = replica(2);
        ports[1].published = 999;
        in_place(&loaded, &rules(&ports).unwrap())
    });
    assert_eq!(few.script, many.script);
    assert_eq!(many.flushed_balancers, [1, 2].map(|port| format!("p_{}_tcp_{port}", ServiceId(3))));
}

#[test]
fn an_unconfirmed_port_is_on_loopback_but_its_replicas_stay_open_to_other_hosts() {
    let port = Ingress {
        addresses: [Ipv4Addr::LOCALHOST].into(),
        is_unconfirmed: true,
        ..ingress(Protocol::Udp, 53_000, vec![backend(2, true, true, false)])
    };
    let script = desired_for(&config(Vec::new(), vec![port]), true).rules.unwrap();
    let body_of = |name| script.split(name).nth(1).unwrap().split("\t}").next().unwrap();
    assert!(body_of("map bound {").contains("127.0.0.1 . udp . 53000"));
    assert!(!body_of("map published {").contains("53000"));
    assert!(body_of("set targets {").contains("10.1.9.2 . udp . 80"));
}

#[test]
fn an_unconfirmed_port_in_host_mode_is_filtered_unless_a_host_process_has_it() {
    let host_mode_tasks = [(TaskId(1), [(Protocol::Tcp, 22)].into())].into();
    let config = DesiredNetworkConfig { host_mode_tasks, ..DesiredNetworkConfig::default() };
    assert!(config.needs_rules());
    for (program, is_closed) in [(Some("docker-proxy"), true), (None, true), (Some("sshd"), false)]
    {
        let program = program.map(str::to_owned);
        let listener = Listener { protocol: Protocol::Tcp, port: 22, address: None, program };
        assert_eq!(host_mode::rules(&config, &[listener]).contains("tcp . 22"), is_closed);
    }
}
