//! The switch that connects the hosts: a bridge in its own network namespace.
//!
//! It is isolated from the machine's network, so testbeds may use the same addresses and cannot affect the machine's
//! firewall, routes or interfaces. Hosts get no default route, because with one the engine's image lookups would wait
//! for DNS.

use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::cgroup::Cgroup;
use crate::engine_files;
use crate::namespace::Namespaces;
use crate::rules::{Faults, port};

/// The bridge, its ports and its injected faults.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Switch {
    pub namespaces: Namespaces,
    /// First byte of the addresses.
    first: u8,
    /// Second byte of the addresses, `10.SUBNET.0.0/24`.
    subnet: u8,
    faults: Faults,
}

/// First octet of private and of public addresses. The switch has no route to the real public network.
const PRIVATE: u8 = 10;
const PUBLIC: u8 = 51;

impl Switch {
    /// Creates the bridge. `subnet` is the second octet of its addresses; `public` selects a non-private range.
    pub fn make(bed: &Cgroup, directory: &Path, subnet: u8, public: bool) -> Result<Switch> {
        let group = bed.child("switch");
        group.make()?;
        // Without the sysctl, packets that are merely bridged would pass iptables' chains too.
        let setup = "ip link set lo up; ip link add br0 type bridge forward_delay 0 stp_state 0; \
            ip link set br0 up; \
            if [ -e /proc/sys/net/bridge/bridge-nf-call-iptables ]; then \
            echo 0 > /proc/sys/net/bridge/bridge-nf-call-iptables; fi";
        let setup = format!("{setup}; {}", engine_files::switch_setup(directory));
        let namespaces = Namespaces::make(&group, None, "switch", directory, &setup)?;
        let first = if public { PUBLIC } else { PRIVATE };
        Ok(Switch { namespaces, first, subnet, faults: Faults::default() })
    }

    /// Returns a host's initial address.
    pub fn address(&self, host: usize) -> String {
        format!("{}.{}.0.{}", self.first, self.subnet, 10 + host)
    }

    /// Returns an alternative address for a host that no other host uses.
    pub fn other_address(&self, host: usize) -> String {
        format!("{}.{}.0.{}", self.first, self.subnet, 110 + host)
    }

    /// Connects a host with a veth pair: `eth0` on the host and a port on the bridge. The MAC address is stable across
    /// reboots, as on real hardware.
    pub fn plug(&self, host: usize, address: &str, inside: &Namespaces) -> Result<()> {
        let (port, pid) = (port(host), inside.pid());
        let mac = format!("02:5a:00:{:02x}:00:{:02x}", self.subnet, 10 + host);
        // The previous boot's port is destroyed asynchronously with its namespace, so delete it explicitly.
        self.shell(&format!(
            "ip link del {port} 2>/dev/null || true; \
             ip link add {port} type veth peer name eth0 address {mac} netns {pid}; \
             ip link set {port} master br0; ip link set {port} up"
        ))?;
        let commands = format!(
            "set -e; ip link set lo up; ip address add {address}/24 dev eth0; ip link set eth0 up"
        );
        inside.tool(&["sh", "-c", &commands])?;
        Ok(())
    }

    /// Takes a host's port down at the switch, so that nothing the host sends is delivered.
    pub fn link_down(&self, host: usize) -> Result<()> {
        self.shell(&format!("ip link set {} down", port(host)))
    }

    /// Brings a host's port back up.
    pub fn link_up(&self, host: usize) -> Result<()> {
        self.shell(&format!("ip link set {} up", port(host)))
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

    fn shell(&self, commands: &str) -> Result<()> {
        self.namespaces.tool(&["sh", "-c", &format!("set -e; {commands}")])?;
        Ok(())
    }
}
