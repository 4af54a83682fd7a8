use proptest::prelude::*;
use shoal_model::io::network::config::{DesiredNetworkConfig, Network, Peer, Wireguard};
use shoal_model::io::network::devices::{ENCRYPTED, WIREGUARD};
use shoal_model::io::network::encryption::OverlayTransport;

use super::*;
use crate::desired::{Host, desired_state};
use crate::wireguard::{ObservedPeer, PublicKey, transports};
use membership::id::{NetworkId, NodeId};
use membership::time::Millis;

fn host() -> Host {
    Host {
        me: NodeId(7 << 48),
        address: IpAddr::from([192, 168, 2, 1]),
        path_mtu: 1500,
        port: 4790,
        br_netfilter: true,
        can_encrypt: false,
        wireguard: None,
        has_ipv6_proxy: false,
        listening: Vec::new(),
        container_ports: [].into(),
    }
}

fn network(second: u8, peers: &[u8]) -> Network {
    let subnet = |third, prefix| Subnet { first: Ipv4Addr::new(10, second, third, 0), prefix };
    let peer = |n: &u8| {
        let peer = Peer {
            address: IpAddr::from([192, 168, 2, *n]),
            gateway: None,
            wireguard: None,
            needs_quic: false,
        };
        (NodeId(u128::from(*n) << 48), peer)
    };
    Network {
        domain: None,
        name: format!("net{second}"),
        subnet: subnet(0, 16),
        vni: u32::from(second),
        internal: false,
        encrypted: false,
        mtu: None,
        virtual_range: subnet(0, 22),
        gateway: Ipv4Addr::new(10, second, 8, 1),
        standalone_range: subnet(8, 25),
        peers: peers.iter().map(peer).collect(),
        services: BTreeMap::new(),
        endpoints: Default::default(),
    }
}

fn two_networks() -> DesiredNetworkConfig {
    let networks = BTreeMap::from([(ONE, network(1, &[2, 3])), (TWO, network(2, &[3]))]);
    DesiredNetworkConfig { networks, ..DesiredNetworkConfig::default() }
}

// Device names are derived from the first characters of the network id.
const ONE: NetworkId = NetworkId(u128::MAX);
const TWO: NetworkId = NetworkId(u128::MAX / 2);
const BRIDGE_1: &str = "shf5lxx1zz5pno";
const TUNNEL_1: &str = "svf5lxx1zz5pno";
const BRIDGE_2: &str = "sh7ksyyizzkutu";

/// Adds the devices that the engine creates: a bridge with its address, and a container's veth attached to it.
fn add_engine_devices(observed: &mut KernelState, bridge: &str, gateway: Ipv4Addr, port: &str) {
    let created = Link {
        kind: LinkKind::Bridge,
        up: true,
        mtu: 1500,
        addresses: BTreeSet::from([(gateway.into(), 16)]),
        ..Link::default()
    };
    observed.links.insert(bridge.to_owned(), created);
    let end = Link { up: true, bridge: Some(bridge.to_owned()), ..Link::default() };
    observed.links.insert(port.to_owned(), end);
}

fn from_engine() -> KernelState {
    let mut observed = KernelState::default();
    add_engine_devices(&mut observed, BRIDGE_1, Ipv4Addr::new(10, 1, 8, 1), "veth1");
    add_engine_devices(&mut observed, BRIDGE_2, Ipv4Addr::new(10, 2, 8, 1), "veth2");
    for path in desired_state(&two_networks(), &host()).sysctls.into_keys() {
        observed.sysctls.insert(path, "0".to_owned());
    }
    observed
}

/// Simulates the kernel applying a step.
fn apply(observed: &mut KernelState, step: RepairStep) {
    let link = |observed: &mut KernelState, name: &str, change: &dyn Fn(&mut Link)| {
        if let Some(link) = observed.links.get_mut(name) {
            change(link);
        }
    };
    match step {
        RepairStep::Delete { link } => {
            observed.links.remove(&link);
            for other in observed.links.values_mut().filter(|l| l.bridge.as_ref() == Some(&link)) {
                other.bridge = None;
            }
        }
        RepairStep::CreateBridge { bridge, mtu } => {
            observed.missing_bridges.remove(&bridge);
            let alias = Some(mark(&bridge));
            let created = Link { kind: LinkKind::Bridge, mtu, alias, ..Link::default() };
            observed.links.insert(bridge, created);
        }
        RepairStep::Address { link: name, address, prefix } => {
            link(observed, &name, &|l| {
                let _ = l.addresses.insert((address, prefix));
            });
        }
        RepairStep::CreateTunnel { tunnel, bridge, mtu } => {
            let Tunnel { name, vni, port, local, .. } = tunnel;
            let kind = LinkKind::Tunnel { vni, port, local: Some(local) };
            let alias = Some(mark(&bridge));
            let created = Link { kind, mtu, alias, bridge: Some(bridge), ..Link::default() };
            assert!(observed.links.insert(name, created).is_none(), "device already exists");
        }
        RepairStep::Attach { port, bridge } => {
            link(observed, &port, &|l| l.bridge = Some(bridge.clone()));
        }
        RepairStep::Mtu { link: name, mtu } => link(observed, &name, &|l| l.mtu = mtu),
        RepairStep::Isolate { port } => link(observed, &port, &|port| port.isolated = true),
        RepairStep::Up { link: name } => link(observed, &name, &|l| l.up = true),
        RepairStep::MarkPort { port, bridge } => link(observed, &port, &|l| {
            l.alias = Some(mark(&bridge));
            l.hairpin = true;
        }),
        RepairStep::AddLocalRoute { bridge, range, from } => {
            link(observed, &bridge, &|l| {
                let _ = l.local_routes.insert((range, Some(from)));
            });
        }
        RepairStep::RemoveLocalRoute { bridge, range } => {
            link(observed, &bridge, &|l| l.local_routes.retain(|(own, _)| *own != range));
        }
        RepairStep::AddFloodPeer { tunnel, peer } => {
            link(observed, &tunnel, &|l| {
                let _ = l.floods.insert(peer);
            });
        }
        RepairStep::RemoveFloodPeer { tunnel, peer } => {
            link(observed, &tunnel, &|l| {
                let _ = l.floods.remove(&peer);
            });
        }
        RepairStep::FlushLearned { tunnel, peer } => {
            link(observed, &tunnel, &|l| {
                let _ = l.learned.remove(&peer);
            });
        }
        RepairStep::SetSysctl { path, value } => {
            observed.sysctls.insert(path, value);
        }
        RepairStep::Wireguard(change) => apply_wireguard(observed, change),
    }
}

fn apply_wireguard(observed: &mut KernelState, change: Change) {
    let device = &mut observed.wireguard;
    match change {
        Change::Create { mtu } => {
            let created = Link { kind: LinkKind::Wireguard, mtu, ..Link::default() };
            assert!(
                observed.links.insert(WIREGUARD.to_owned(), created).is_none(),
                "device already exists"
            );
            *device = ObservedDevice::default();
        }
        Change::SetIdentity { port } => {
            device.identity = Some(Wireguard { public_key: OUR_KEY, port });
        }
        Change::SetPeer { key, remote } => {
            let peer = device.peers.entry(key).or_default();
            peer.configured_endpoint = Some(remote.endpoint);
            peer.addresses = BTreeSet::from([(remote.address.into(), 128)]);
        }
        Change::RemovePeer { key } => drop(device.peers.remove(&key)),
        Change::AddRoute { to, prefix } => {
            assert!(observed.links[WIREGUARD].up, "cannot add a route on a device that is down");
            device.routes.insert((to, prefix));
        }
        Change::RemoveRoute { to, prefix } => drop(device.routes.remove(&(to, prefix))),
    }
}

const OUR_KEY: PublicKey = [1; 32];
const THEIR_KEY: PublicKey = [2; 32];

/// An encrypted network with two peers. This host and the first peer have WireGuard.
fn with_wireguard() -> (DesiredNetworkConfig, Host) {
    let mut config = two_networks();
    let network = config.networks.get_mut(&ONE).unwrap();
    network.encrypted = true;
    network.peers.get_mut(&NodeId(2 << 48)).unwrap().wireguard =
        Some(Wireguard { public_key: THEIR_KEY, port: 7 });
    let wireguard = Some(Wireguard { public_key: OUR_KEY, port: 4792 });
    (config, Host { can_encrypt: true, wireguard, ..host() })
}

/// Applies repair steps until there are none left.
fn converge(desired: &DesiredKernelState, observed: &mut KernelState) {
    for _ in 0..5 {
        let steps = repair(desired, observed);
        if steps.is_empty() {
            return;
        }
        steps.into_iter().for_each(|step| apply(observed, step));
    }
    panic!("repair did not converge: {:?}", repair(desired, observed));
}

fn converged() -> (DesiredKernelState, KernelState) {
    let desired = desired_state(&two_networks(), &host());
    let mut observed = from_engine();
    converge(&desired, &mut observed);
    (desired, observed)
}

#[test]
fn tunnel_is_created_once_the_engine_has_created_the_bridge() {
    let desired = desired_state(&two_networks(), &host());
    let mut observed = KernelState::default();
    assert_eq!(repair(&desired, &observed), Vec::new());
    add_engine_devices(&mut observed, BRIDGE_1, Ipv4Addr::new(10, 1, 8, 1), "veth1");
    converge(&desired, &mut observed);
    let tunnel = &observed.links[TUNNEL_1];
    assert_eq!(tunnel.bridge.as_deref(), Some(BRIDGE_1));
    assert_eq!((tunnel.mtu, tunnel.up), (1450, true));
    let peers = BTreeSet::from([IpAddr::from([192, 168, 2, 2]), IpAddr::from([192, 168, 2, 3])]);
    assert_eq!(tunnel.floods, peers);
    assert!(!observed.links.contains_key(BRIDGE_2));
}

#[test]
fn deleted_bridge_is_recreated_and_its_ports_reattached() {
    let (desired, mut observed) = converged();
    apply(&mut observed, RepairStep::Delete { link: BRIDGE_1.to_owned() });
    // If the engine no longer has the network, it removed the bridge itself.
    assert_eq!(repair(&desired, &observed), Vec::new());
    observed.missing_bridges.insert(BRIDGE_1.to_owned());
    converge(&desired, &mut observed);
    for port in ["veth1", TUNNEL_1] {
        assert_eq!(observed.links[port].bridge.as_deref(), Some(BRIDGE_1), "{port}");
    }
    assert_eq!(observed.links["veth2"].bridge.as_deref(), Some(BRIDGE_2));
    assert!(observed.links[BRIDGE_1].addresses.contains(&(Ipv4Addr::new(10, 1, 8, 1).into(), 16)));
}

#[test]
fn tunnel_follows_host_address_changes() {
    let (_, mut observed) = converged();
    observed.links.get_mut(TUNNEL_1).unwrap().learned.insert(IpAddr::from([192, 168, 2, 2]));
    let mut config = two_networks();
    let peers = &mut config.networks.get_mut(&ONE).unwrap().peers;
    peers.get_mut(&NodeId(2 << 48)).unwrap().address = IpAddr::from([192, 168, 2, 9]);
    let moved = Host { address: IpAddr::from([192, 168, 2, 7]), path_mtu: 9000, ..host() };
    converge(&desired_state(&config, &moved), &mut observed);
    let tunnel = &observed.links[TUNNEL_1];
    let kind = LinkKind::Tunnel { vni: 1, port: 4790, local: Some(IpAddr::from([192, 168, 2, 7])) };
    assert_eq!((tunnel.kind.clone(), tunnel.mtu), (kind, 8950));
    assert!(!tunnel.learned.contains(&IpAddr::from([192, 168, 2, 2])));
}

#[test]
fn all_tunnels_that_require_checksums_are_deleted_before_the_first_is_replaced() {
    let (desired, good) = converged();
    let mut observed = good.clone();
    for (name, link) in &mut observed.links {
        link.requires_checksums = name.starts_with(TUNNEL);
    }
    let steps = repair(&desired, &observed);
    let is_in_order = matches!(
        steps[..],
        [
            RepairStep::Delete { .. },
            RepairStep::Delete { .. },
            RepairStep::CreateTunnel { .. },
            RepairStep::CreateTunnel { .. }
        ]
    );
    assert!(is_in_order, "{steps:?}");
    converge(&desired, &mut observed);
    assert_eq!(observed, good);
}

#[test]
fn over_ipv6_only_plain_networks_accept_unencrypted_packets() {
    let mut config = two_networks();
    config.networks.get_mut(&ONE).unwrap().encrypted = true;
    let host = Host { address: "fd00::1".parse().unwrap(), can_encrypt: true, ..host() };
    let rules = desired_state(&config, &host).rules.unwrap();
    assert!(rules.contains("4790 @th,96,24 2 return\n\t\tudp dport 4790 drop\n"), "{rules}");
    assert_eq!(rules.matches("@th,96,24").count(), 1, "{rules}");
}

#[test]
fn surplus_devices_are_removed_and_foreign_devices_kept() {
    let (_, mut observed) = converged();
    let foreign = LinkKind::Tunnel { vni: 9, port: 4789, local: None };
    observed.links.insert("svother".to_owned(), Link { kind: foreign, ..Link::default() });
    observed.links.insert("eth0".to_owned(), Link { up: true, ..Link::default() });
    converge(&desired_state(&DesiredNetworkConfig::default(), &host()), &mut observed);
    let left: Vec<&str> = observed.links.keys().map(String::as_str).collect();
    let mut kept = ["eth0", BRIDGE_1, BRIDGE_2, "svother", "veth1", "veth2"];
    kept.sort_unstable();
    assert_eq!(left, kept);
    assert!(observed.links[BRIDGE_1].local_routes.is_empty());
}

#[test]
fn a_host_with_ipv6_replaces_its_plain_tunnel_if_all_peers_need_encryption() {
    let mut config = two_networks();
    let peers = &mut config.networks.get_mut(&ONE).unwrap().peers;
    peers.values_mut().for_each(|peer| peer.needs_quic = true);
    let host = Host { address: "2001:db8::1".parse().unwrap(), can_encrypt: true, ..host() };
    let (_, mut observed) = converged();
    observed.links.insert(ENCRYPTED.to_owned(), Link::default());
    converge(&desired_state(&config, &host), &mut observed);
    assert!(!observed.links.contains_key(TUNNEL_1));
    assert_eq!(observed.links["svnf5lxx1zz5pno"].floods.len(), 2);
}

#[test]
fn encrypted_network_gets_no_tunnel_if_the_host_cannot_encrypt() {
    let mut config = two_networks();
    config.networks.get_mut(&ONE).unwrap().encrypted = true;
    let desired = desired_state(&config, &host());
    assert_eq!(desired.warnings.len(), 1);
    let (_, mut observed) = converged();
    converge(&desired, &mut observed);
    assert!(!observed.links.contains_key(TUNNEL_1));
    assert!(observed.links[BRIDGE_1].local_routes.len() == 1);
}

#[test]
fn encrypted_network_is_tunnelled_only_over_the_encrypting_device() {
    let mut config = two_networks();
    config.networks.get_mut(&ONE).unwrap().encrypted = true;
    let desired = desired_state(&config, &Host { can_encrypt: true, ..host() });
    assert_eq!(desired.warnings, Vec::<String>::new());
    let mut observed = from_engine();
    converge(&desired, &mut observed);
    assert!(!observed.links.contains_key(TUNNEL_1), "the encrypting device does not exist yet");
    observed.links.insert(ENCRYPTED.to_owned(), Link { mtu: 1500, ..Link::default() });
    converge(&desired, &mut observed);
    let device = &observed.links[ENCRYPTED];
    let address = "fd73:686f:616c::7".parse().unwrap();
    assert_eq!((device.mtu, device.up), (1400, true));
    assert_eq!(device.addresses, BTreeSet::from([(address, 48)]));
    let tunnel = &observed.links[TUNNEL_1];
    let kind = LinkKind::Tunnel { vni: 1, port: 4790, local: Some(address) };
    assert_eq!((tunnel.kind.clone(), tunnel.mtu), (kind, 1330));
    assert!(tunnel.floods.iter().all(|peer| peer.to_string().starts_with("fd73:686f:616c:")));
    assert_eq!(tunnel.floods.len(), 2);
    let guard = r#"ip6 daddr fd73:686f:616c::/48 oifname != { "shoal0", "shoal1" } drop"#;
    assert!(desired.rules.unwrap().contains(guard));
}

#[test]
fn ipv6_is_switched_on_for_the_encrypting_devices_before_they_get_their_addresses() {
    let (config, host) = with_wireguard();
    let desired = desired_state(&config, &host);
    for device in [ENCRYPTED, WIREGUARD] {
        let path = format!("net/ipv6/conf/{device}/disable_ipv6");
        let mut observed = KernelState::default();
        observed.links.insert(device.to_owned(), Link::default());
        observed.sysctls.insert(path.clone(), "1".to_owned());
        let steps = repair(&desired, &observed);
        assert_eq!(steps[0], RepairStep::SetSysctl { path, value: "0".to_owned() });
        assert!(steps.iter().any(|step| matches!(step, RepairStep::Address { .. })), "{steps:?}");
    }
}

#[test]
fn plain_network_reaches_only_the_peers_across_nat_through_the_encrypting_device() {
    let mut config = two_networks();
    config.networks.get_mut(&ONE).unwrap().peers.get_mut(&NodeId(2 << 48)).unwrap().needs_quic =
        true;
    let (without_nat, mut observed) = converged();
    observed.links.insert(ENCRYPTED.to_owned(), Link::default());
    converge(&desired_state(&config, &Host { can_encrypt: true, ..host() }), &mut observed);
    let (plain, second) = (&observed.links[TUNNEL_1], &observed.links["svnf5lxx1zz5pno"]);
    assert_eq!(plain.floods, BTreeSet::from([IpAddr::from([192, 168, 2, 3])]));
    assert_eq!(second.floods, BTreeSet::from(["fd73:686f:616c::2".parse::<IpAddr>().unwrap()]));
    assert!(plain.isolated && second.isolated);
    assert_eq!((second.mtu, observed.links[ENCRYPTED].mtu), (1450, 1520));

    let without_device = desired_state(&config, &host());
    converge(&without_device, &mut observed);
    assert!(without_device.warnings[0].contains("cannot reach the hosts across NAT"));
    assert_eq!(observed.links[TUNNEL_1].floods.len(), 1, "there is no fallback to plain packets");
    converge(&without_nat, &mut observed);
    assert!(!observed.links.contains_key("svnf5lxx1zz5pno"));
}

#[test]
fn peer_is_routed_over_wireguard_while_its_handshake_is_recent() {
    let (config, host) = with_wireguard();
    let desired = desired_state(&config, &host);
    let mut observed = from_engine();
    observed.links.insert(ENCRYPTED.to_owned(), Link { mtu: 1400, ..Link::default() });
    converge(&desired, &mut observed);
    let transport = |observed: &KernelState| transports(&config, &host, &observed.wireguard)[&ONE];
    let one = ("fd73:686f:616c::2".parse().unwrap(), 128);
    let catch_all = ("fd73:686f:616c::".parse().unwrap(), 48);
    // The catch-all route drops packets for unreachable hosts if shoal's own device disappears.
    assert_eq!(
        (&observed.wireguard.routes, transport(&observed)),
        (&BTreeSet::from([catch_all]), OverlayTransport::Quic)
    );
    assert_eq!(observed.wireguard.peers.keys().collect::<Vec<_>>(), [&THEIR_KEY]);
    assert_eq!(
        desired.overlays[BRIDGE_1].tunnel.as_ref().unwrap().lower_device.as_deref(),
        Some(WIREGUARD)
    );

    let set_handshake_age = |observed: &mut KernelState, ago| {
        observed.wireguard.peers.get_mut(&THEIR_KEY).unwrap().handshake_age = Some(Millis(ago));
        converge(&desired, observed);
    };
    set_handshake_age(&mut observed, 179_000);
    assert_eq!(observed.wireguard.routes, BTreeSet::from([one, catch_all]));
    assert_eq!(transport(&observed), OverlayTransport::Both);
    set_handshake_age(&mut observed, 180_000);
    assert_eq!(transport(&observed), OverlayTransport::Quic);
}

#[test]
fn wireguard_device_is_recreated_updated_and_removed() {
    let (mut config, host) = with_wireguard();
    let mut observed = from_engine();
    converge(&desired_state(&config, &host), &mut observed);
    let good = observed.clone();
    observed.links.remove(WIREGUARD);
    observed.links.remove(TUNNEL_1);
    converge(&desired_state(&config, &host), &mut observed);
    assert_eq!(observed, good);
    // The device still has the key of another process.
    observed.wireguard.identity = Some(Wireguard { public_key: [9; 32], port: 4792 });
    observed.wireguard.peers.insert([8; 32], ObservedPeer::default());
    converge(&desired_state(&config, &host), &mut observed);
    assert_eq!(observed, good);

    let peer = config.networks.get_mut(&ONE).unwrap().peers.get_mut(&NodeId(2 << 48)).unwrap();
    peer.address = IpAddr::from([192, 168, 2, 99]);
    converge(&desired_state(&config, &host), &mut observed);
    let endpoint = observed.wireguard.peers[&THEIR_KEY].configured_endpoint;
    assert_eq!(endpoint, Some("192.168.2.99:7".parse().unwrap()));

    converge(&DesiredKernelState::default(), &mut observed);
    assert!(!observed.links.contains_key(WIREGUARD));
}

#[test]
fn local_route_covering_the_entire_subnet_is_not_added() {
    let mut config = two_networks();
    let network = config.networks.get_mut(&ONE).unwrap();
    network.virtual_range = network.subnet;
    let (_, mut observed) = converged();
    converge(&desired_state(&config, &host()), &mut observed);
    assert!(observed.links[BRIDGE_1].local_routes.is_empty());
}

proptest! {
    /// After any deletion or modification, repair converges to the same state without repeating a step.
    #[test]
    fn any_damage_is_repaired(
        deleted: [bool; 4], bare: [bool; 6], peer in 1u8..9, number in 0u32..20,
    ) {
        let (desired, good) = converged();
        let mut observed = good.clone();
        let names: Vec<String> =
            observed.links.keys().filter(|name| name.starts_with('s')).cloned().collect();
        for (name, damage) in names.iter().zip(bare) {
            let link = observed.links.get_mut(name).unwrap();
            if damage {
                link.up = false;
                link.local_routes.clear();
                if let LinkKind::Tunnel { vni, .. } = &mut link.kind {
                    *vni = number;
                    link.mtu = 1500 + number;
                    link.floods = BTreeSet::from([IpAddr::from([192, 168, 2, peer])]);
                }
            }
        }
        for (name, gone) in names.iter().zip(deleted) {
            if gone {
                apply(&mut observed, RepairStep::Delete { link: name.clone() });
                if name.starts_with(BRIDGE) {
                    observed.missing_bridges.insert(name.clone());
                }
            }
        }
        converge(&desired, &mut observed);
        for (name, link) in &good.links {
            let repaired = &observed.links[name];
            prop_assert_eq!(&repaired.bridge, &link.bridge, "{}", name);
            prop_assert_eq!(&repaired.kind, &link.kind);
            prop_assert_eq!(repaired.up, link.up);
            prop_assert_eq!(&repaired.local_routes, &link.local_routes);
            prop_assert_eq!(&repaired.floods, &link.floods);
            prop_assert!(repaired.addresses.is_superset(&link.addresses));
        }
    }
}
