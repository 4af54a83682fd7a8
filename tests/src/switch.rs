//! The switch that connects the hosts: a bridge in its own network namespace.
//!
//! It is isolated from the machine's network, so testbeds may use the same addresses and cannot affect the machine's
//! firewall, routes or interfaces. Hosts get no default route, because with one the engine's image lookups would wait
//! for DNS. Hosts behind a [router](crate::router) do get one, and their router refuses their DNS queries at once.

use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::cgroup::Cgroup;
use crate::engine_files;
use crate::namespace::Namespaces;
use crate::router::{GATEWAY, Router, Site};
use crate::rules::{Faults, port, private_port};

/// The kinds of addresses that the hosts get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Families {
    #[default]
    Ipv4,
    Both,
    /// The hosts also get a default route, and shoal finds its address by itself.
    Ipv6,
}

/// The bridge, its ports and its injected faults.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Switch {
    pub namespaces: Namespaces,
    /// First byte of the addresses.
    first: u8,
    /// Second byte of the addresses, `10.SUBNET.0.0/24`.
    subnet: u8,
    faults: Faults,
    #[serde(default)]
    routers: Vec<Router>,
    /// Whether there is a second bridge, `br1`, with the addresses `192.168.SUBNET.0/24`.
    #[serde(default)]
    has_private_network: bool,
    #[serde(default)]
    pub(crate) families: Families,
}

/// First octet of private and of public addresses. The switch has no route to the real public network.
const PRIVATE: u8 = 10;
const PUBLIC: u8 = 51;

/// Creates the bridge `br0`. Without the sysctl, packets that are merely bridged would pass iptables' chains too.
const BRIDGE_SETUP: &str = "ip link set lo up; ip link add br0 type bridge forward_delay 0 stp_state 0; \
    ip link set br0 up; \
    if [ -e /proc/sys/net/bridge/bridge-nf-call-iptables ]; then \
    echo 0 > /proc/sys/net/bridge/bridge-nf-call-iptables; fi";

impl Switch {
    /// Creates the bridge. `subnet` is the second octet of its addresses; `public` selects a non-private range.
    pub fn make(bed: &Cgroup, directory: &Path, subnet: u8, public: bool) -> Result<Switch> {
        let group = bed.child("switch");
        group.make()?;
        let setup = format!("{BRIDGE_SETUP}; {}", engine_files::switch_setup(directory));
        let namespaces = Namespaces::make(&group, None, "switch", directory, &setup)?;
        let first = if public { PUBLIC } else { PRIVATE };
        Ok(Switch {
            namespaces,
            first,
            subnet,
            faults: Faults::default(),
            routers: Vec::new(),
            has_private_network: false,
            families: Families::Ipv4,
        })
    }

    /// Adds the private network. The hosts must not have booted yet.
    pub(crate) fn add_private_network(&mut self) -> Result<()> {
        self.has_private_network = true;
        self.namespaces
            .shell("ip link add br1 type bridge forward_delay 0 stp_state 0; ip link set br1 up")
    }

    /// Returns a host's address on the private network, if there is one.
    pub fn private_address(&self, host: usize) -> Option<String> {
        self.has_private_network.then(|| format!("192.168.{}.{}", self.subnet, 10 + host))
    }

    /// Connects a host's `eth1` to the private network, if there is one.
    fn plug_private(&self, host: usize, inside: &Namespaces) -> Result<()> {
        let Some(address) = self.private_address(host) else { return Ok(()) };
        let (port, pid) = (private_port(host), inside.pid());
        let mac = format!("02:5a:01:{:02x}:00:{:02x}", self.subnet, 10 + host);
        self.namespaces.shell(&format!(
            "ip link del {port} 2>/dev/null || true; \
             ip link add {port} type veth peer name eth1 address {mac} netns {pid}; \
             ip link set {port} master br1; ip link set {port} up"
        ))?;
        inside.shell(&format!("ip address add {address}/24 dev eth1; ip link set eth1 up"))
    }

    /// Starts the router of a site. Its hosts must not have booted yet.
    pub(crate) fn add_site(&mut self, bed: &Cgroup, directory: &Path, site: &Site) -> Result<()> {
        let first = *site.hosts.first().context("a site needs a host")?;
        let name = format!("router{first}");
        let (group, directory) = (bed.child(&name), directory.join(&name));
        group.make()?;
        std::fs::create_dir(&directory)?;
        let namespaces = Namespaces::make(&group, None, "router", &directory, BRIDGE_SETUP)?;
        let (port, pid) = (port(first), namespaces.pid());
        self.namespaces.shell(&format!(
            "ip link add {port} type veth peer name uplink netns {pid}; ip link set {port} master br0 up"
        ))?;
        let router = Router { site: site.clone(), namespaces, address: self.address(first) };
        router.start(&group, &directory)?;
        self.routers.push(router);
        Ok(())
    }

    /// Makes a host's router forget its mappings.
    pub(crate) fn reboot_router(&self, host: usize) -> Result<()> {
        self.routers[self.router_index(host)?].reconnect()
    }

    /// Moves a host's router to the other of its two public addresses.
    pub(crate) fn readdress_router(&mut self, host: usize) -> Result<()> {
        let index = self.router_index(host)?;
        let first = self.routers[index].site.hosts[0];
        let (initial, other) = (self.numbered(10 + first), self.other_address(first));
        let router = &mut self.routers[index];
        router.address = if router.address == initial { other } else { initial };
        router.reconnect()
    }

    /// Returns a host's initial address, which is private behind NAT.
    pub fn address(&self, host: usize) -> String {
        if self.families == Families::Ipv6 {
            return self.ipv6_address(host);
        }
        let private = self.routers.iter().find_map(|router| router.site.address(host));
        private.unwrap_or_else(|| self.numbered(10 + host))
    }

    /// Returns the address that a host has if the testbed has IPv6.
    pub fn ipv6_address(&self, host: usize) -> String {
        self.numbered_ipv6(10 + host)
    }

    /// Returns an alternative address for a host that no other host uses.
    pub fn other_address(&self, host: usize) -> String {
        self.numbered(110 + host)
    }

    /// Connects a host with a veth pair: `eth0` on the host and a port on the bridge. The MAC address is stable across
    /// reboots, as on real hardware.
    pub fn plug(&self, host: usize, address: &str, inside: &Namespaces) -> Result<()> {
        let (port, pid) = (port(host), inside.pid());
        let mac = format!("02:5a:00:{:02x}:00:{:02x}", self.subnet, 10 + host);
        // The previous boot's port is destroyed asynchronously with its namespace, so delete it explicitly.
        self.bridge_of(host).shell(&format!(
            "ip link del {port} 2>/dev/null || true; \
             ip link add {port} type veth peer name eth0 address {mac} netns {pid}; \
             ip link set {port} master br0; ip link set {port} up"
        ))?;
        let ipv4 = format!("ip address add {address}/24 dev eth0");
        let ipv6 = format!("ip address add {}/64 dev eth0 nodad", self.ipv6_address(host));
        let addresses = match self.families {
            Families::Ipv4 => ipv4,
            Families::Both => format!("{ipv4}; {ipv6}"),
            Families::Ipv6 => ipv6,
        };
        inside.shell(&format!("ip link set lo up; {addresses}; ip link set eth0 up"))?;
        if self.families == Families::Ipv6 {
            // No machine has the gateway's address.
            inside.shell(&format!("ip -6 route add default via {}", self.numbered_ipv6(1)))?;
        }
        if self.router_index(host).is_ok() {
            inside.shell(&format!(
                "echo nameserver {GATEWAY} > /run/nameserver; \
                 [ ! -e /etc/resolv.conf ] || mount --bind /run/nameserver /etc/resolv.conf; \
                 ip route add default via {GATEWAY}"
            ))?;
        }
        self.plug_private(host, inside)
    }

    /// Takes a host's ports down at the switch, so that nothing the host sends is delivered.
    pub fn link_down(&self, host: usize) -> Result<()> {
        self.set_links(host, "down")
    }

    /// Brings a host's ports back up.
    pub fn link_up(&self, host: usize) -> Result<()> {
        self.set_links(host, "up")
    }

    fn set_links(&self, host: usize, state: &str) -> Result<()> {
        if self.has_private_network {
            self.namespaces.shell(&format!("ip link set {} {state}", private_port(host)))?;
        }
        self.bridge_of(host).shell(&format!("ip link set {} {state}", port(host)))
    }

    /// Returns the current faults.
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Replaces the faults atomically.
    pub fn set_faults(&mut self, faults: Faults) -> Result<()> {
        self.namespaces.tool_with_input(&["nft", "-f", "-"], faults.ruleset().as_bytes())?;
        self.faults = faults;
        Ok(())
    }

    fn numbered(&self, last_octet: usize) -> String {
        format!("{}.{}.0.{last_octet}", self.first, self.subnet)
    }

    fn numbered_ipv6(&self, last_group: usize) -> String {
        let prefix = if self.first == PUBLIC { "2001:db8" } else { "fd00" };
        format!("{prefix}:{}::{last_group}", self.subnet)
    }

    fn router_index(&self, host: usize) -> Result<usize> {
        let index = self.routers.iter().position(|router| router.site.hosts.contains(&host));
        index.with_context(|| format!("h{host} is not behind a router"))
    }

    /// Returns the namespaces of the bridge that a host is plugged into: its router's or the switch's.
    fn bridge_of(&self, host: usize) -> &Namespaces {
        self.router_index(host).map_or(&self.namespaces, |index| &self.routers[index].namespaces)
    }
}
