//! Packets that must not arrive: on the ingress network, from neighbours of a host, and at the tunnel port.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::network::devices::{TUNNEL_PORT, bridge_name};
use socket2::{Domain, Socket, Type};

use crate::sandbox::{Host, eventually, inside, name_at, run};
use crate::{ALL, BACK, FRONT, address, config, gateway, testbed};

fn connects(netns: &str, to: SocketAddr) -> bool {
    let connect = move || TcpStream::connect_timeout(&to, Duration::from_secs(1)).is_ok();
    inside(netns, connect).join().unwrap()
}

/// Sends one datagram with any source address.
fn send(netns: &str, from: &str, to: &str) {
    let from: SocketAddr = format!("{from}:0").parse().unwrap();
    let to: SocketAddr = to.parse().unwrap();
    let sending = inside(netns, move || {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
        socket.set_ip_transparent_v4(true).unwrap();
        socket.set_broadcast(true).unwrap();
        socket.bind(&from.into()).unwrap();
        UdpSocket::from(socket).send_to(b"probe", to).unwrap();
    });
    sending.join().unwrap();
}

/// Counts the datagrams of [`send`] that pass shoal's filters on a host.
struct Probes<'h>(&'h Host);

impl<'h> Probes<'h> {
    fn on(host: &'h Host) -> Self {
        host.run("nft add table ip probes");
        host.run("nft add chain ip probes in { type filter hook input priority 100 ; }");
        host.run("nft add rule ip probes in udp length 13 counter");
        Self(host)
    }

    fn count(&self) -> u64 {
        let listed = self.0.run("nft list table ip probes");
        listed.split("packets ").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap()
    }

    /// Waits for the one permitted datagram, which was sent last, and checks that no other has arrived.
    fn expect_one(&self) {
        eventually("the permitted datagram", || (self.count() > 0).then_some(()).ok_or(()));
        assert_eq!(self.count(), 1);
    }
}

#[test]
fn only_target_ports_are_open_on_the_ingress_network() {
    let mut testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let client = testbed.front[0][0].clone();
    let replicas = [
        (&testbed.front[0][1], address(FRONT, 1, 21)),
        (&testbed.front[1][0], address(FRONT, 2, 20)),
    ];
    let private = replicas.map(|(netns, address)| {
        let listener = inside(netns, || TcpListener::bind(("0.0.0.0", 5432)).unwrap());
        (listener.join().unwrap(), SocketAddr::from((address, 5432)))
    });
    // On an ordinary network every port is open.
    eventually("unpublished ports", || {
        private.iter().all(|(_, at)| connects(&client, *at)).then_some(()).ok_or(())
    });
    for (number, host) in (1..).zip(&testbed.hosts) {
        host.set_config(DesiredNetworkConfig {
            ingress_network: Some(FRONT),
            ..config(number, ALL)
        });
    }
    for (_, at) in &private {
        eventually("an unpublished port to close", || {
            if connects(&client, *at) { Err(*at) } else { Ok(()) }
        });
    }
    testbed.wait_for_connectivity("with the ports closed");
    let outside = testbed.sandbox.machine(9);
    assert_eq!(testbed.responders(&outside, "192.168.77.1:8080", 8).unwrap().len(), 4);
}

#[test]
fn a_neighbour_with_a_route_reaches_no_container_and_forges_no_query() {
    let mut testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let outside = testbed.sandbox.machine(9);
    // This network has no published ports.
    run(&format!("ip -n {outside} route add 10.232.0.0/16 via 192.168.77.1"));
    assert!(name_at(&outside, &format!("{}:80", address(BACK, 1, 20))).is_err());

    let probes = Probes::on(&testbed.hosts[0]);
    let (member, server) = (address(BACK, 1, 20).to_string(), format!("{}:53", gateway(BACK, 1)));
    for forger in [&outside, &testbed.front[0][0]] {
        send(forger, &member, &server);
    }
    send(&testbed.back[0], &member, &server);
    probes.expect_one();
}

#[test]
fn the_tunnel_port_accepts_only_the_kernels_of_members() {
    let mut testbed = testbed();
    testbed.wait_for_connectivity("at first");
    let outside = testbed.sandbox.machine(9);
    // A standalone engine network.
    let (plain_gateway, plain_address) = ([172, 20, 0, 1].into(), [172, 20, 0, 2].into());
    testbed.sandbox.bridge(&testbed.hosts[0], "br-plain", plain_gateway);
    let plain = testbed.sandbox.container(
        &testbed.hosts[0],
        "p",
        "br-plain",
        plain_address,
        plain_gateway,
        1500,
    );
    let [first, second] = &testbed.hosts;
    for (subnet, bridge) in
        [("10.231.0.0/16", bridge_name(FRONT).as_str()), ("172.20.0.0/16", "br-plain")]
    {
        first.run(&format!(
            "iptables -t nat -A POSTROUTING -s {subnet} ! -o {bridge} -j MASQUERADE"
        ));
    }
    second.run("ip addr add 192.168.77.102/24 dev eth0");
    let probes = Probes::on(second);
    let port = |address: &str| format!("{address}:{TUNNEL_PORT}");
    for (netns, from, to) in [
        (&outside, "0.0.0.0", "192.168.77.2"),
        (&outside, "0.0.0.0", "192.168.77.255"),
        (&testbed.front[0][0], "0.0.0.0", "192.168.77.2"),
        (&testbed.front[0][0], "0.0.0.0", "192.168.77.102"),
        (&plain, "0.0.0.0", "192.168.77.2"),
        (&testbed.front[1][0], "192.168.77.1", "192.168.77.2"),
    ] {
        send(netns, from, &port(to));
    }
    send(&first.netns, "0.0.0.0", &port("192.168.77.2"));
    probes.expect_one();
    testbed.wait_for_connectivity("afterwards");
}
