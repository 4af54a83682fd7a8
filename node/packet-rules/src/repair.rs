//! Computes the steps from the observed kernel state to the desired state.
//!
//! The same diff sets up a new network, adopts the devices of an earlier process, and restores deleted devices. It
//! depends only on the observed state, so a step that failed or ran too early is planned again next time.
//!
//! Bridges are managed by the engine, with one exception: the engine still has the network, but its bridge is gone. The
//! engine would notice only at its next start, so shoal recreates the bridge and reattaches the containers' veth
//! interfaces. It recognizes them by the alias it set while they were attached.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::devices::{BRIDGE, TUNNEL, WIREGUARD};

use crate::desired::{DesiredKernelState, Overlay, Tunnel, within};
use crate::wireguard;
use crate::wireguard::{Change, ObservedDevice};

/// Prefix of the aliases that shoal sets on devices.
pub const MARK: &str = "shoal";

/// The observed kernel and engine state that is relevant to shoal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KernelState {
    pub links: BTreeMap<String, Link>,
    /// Current values of the desired sysctls that this kernel supports.
    pub sysctls: BTreeMap<String, String>,
    /// Bridges that are missing although the engine has their network.
    pub missing_bridges: BTreeSet<String>,
    /// The configuration of the WireGuard device, if it exists.
    pub wireguard: ObservedDevice,
}

/// A network device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    pub kind: LinkKind,
    pub up: bool,
    /// In bytes.
    pub mtu: u32,
    /// The bridge that the device is attached to.
    pub bridge: Option<String>,
    pub alias: Option<String>,
    /// Hairpin mode: the bridge may send a frame back out of the port that it arrived on.
    pub hairpin: bool,
    /// The bridge forwards no frames between its isolated ports.
    pub isolated: bool,
    pub addresses: BTreeSet<(IpAddr, u8)>,
    /// Local routes that shoal added on this device, each with its source address.
    pub local_routes: BTreeSet<(Subnet, Option<Ipv4Addr>)>,
    /// For a tunnel: the hosts that frames with an unknown destination are flooded to.
    pub floods: BTreeSet<IpAddr>,
    /// For a tunnel: the hosts that appear in learned forwarding (FDB) entries.
    pub learned: BTreeSet<IpAddr>,
    /// For a tunnel over IPv6: it drops packets without a UDP checksum, and so cannot share its port with those that
    /// shoal creates.
    pub requires_checksums: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LinkKind {
    Bridge,
    Tunnel {
        vni: u32,
        port: u16,
        local: Option<IpAddr>,
    },
    Wireguard,
    #[default]
    Other,
}

/// A change to the kernel state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairStep {
    Delete {
        link: String,
    },
    CreateBridge {
        bridge: String,
        mtu: u32,
    },
    Address {
        link: String,
        address: IpAddr,
        prefix: u8,
    },
    CreateTunnel {
        tunnel: Tunnel,
        bridge: String,
        mtu: u32,
    },
    Attach {
        port: String,
        bridge: String,
    },
    Mtu {
        link: String,
        mtu: u32,
    },
    Up {
        link: String,
    },
    /// Sets the bridge's alias on the port and enables hairpin mode.
    MarkPort {
        port: String,
        bridge: String,
    },
    Isolate {
        port: String,
    },
    AddLocalRoute {
        bridge: String,
        range: Subnet,
        from: Ipv4Addr,
    },
    RemoveLocalRoute {
        bridge: String,
        range: Subnet,
    },
    AddFloodPeer {
        tunnel: String,
        peer: IpAddr,
    },
    RemoveFloodPeer {
        tunnel: String,
        peer: IpAddr,
    },
    /// Removes all learned forwarding entries that point to this peer.
    FlushLearned {
        tunnel: String,
        peer: IpAddr,
    },
    SetSysctl {
        path: String,
        value: String,
    },
    Wireguard(Change),
}

impl RepairStep {
    /// Whether the step is a routine result of containers and hosts coming and going, rather than a repair.
    pub fn is_routine(&self) -> bool {
        if let Self::Wireguard(change) = self {
            return change.is_routine();
        }
        matches!(
            self,
            Self::MarkPort { .. }
                | Self::AddFloodPeer { .. }
                | Self::RemoveFloodPeer { .. }
                | Self::FlushLearned { .. }
                | Self::RemoveLocalRoute { .. }
                | Self::Delete { .. }
        )
    }
}

impl fmt::Display for RepairStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Delete { link } => write!(f, "delete device {link}"),
            Self::CreateBridge { bridge, .. } => write!(f, "recreate bridge {bridge}"),
            Self::Address { link, address, .. } => {
                write!(f, "configure {link} with address {address}")
            }
            Self::CreateTunnel { tunnel, .. } => write!(f, "create tunnel {}", tunnel.name),
            Self::Attach { port, bridge } => write!(f, "attach {port} to {bridge}"),
            Self::Mtu { link, mtu } => write!(f, "set the MTU of {link} to {mtu}"),
            Self::Up { link } => write!(f, "bring {link} up"),
            Self::MarkPort { port, bridge } => write!(f, "mark {port} as a port of {bridge}"),
            Self::Isolate { port } => write!(f, "isolate bridge port {port}"),
            Self::AddLocalRoute { bridge, range, .. } => {
                write!(f, "add local route {}/{} on {bridge}", range.first, range.prefix)
            }
            Self::RemoveLocalRoute { bridge, range } => {
                write!(f, "remove local route {}/{} from {bridge}", range.first, range.prefix)
            }
            Self::AddFloodPeer { tunnel, peer } => write!(f, "add {peer} to {tunnel}"),
            Self::RemoveFloodPeer { tunnel, peer } => write!(f, "remove {peer} from {tunnel}"),
            Self::FlushLearned { tunnel, peer } => {
                write!(f, "flush forwarding entries for {peer} on {tunnel}")
            }
            Self::SetSysctl { path, value } => write!(f, "set {path} to {value}"),
            Self::Wireguard(change) => change.fmt(f),
        }
    }
}

/// Returns the steps to apply, in order. The list is empty if the kernel is already in the desired state.
pub fn repair(desired: &DesiredKernelState, observed: &KernelState) -> Vec<RepairStep> {
    let mut steps = Vec::new();
    // These come first, because a device whose IPv6 is switched off refuses addresses, routes and tunnels.
    for (path, value) in &desired.sysctls {
        if observed.sysctls.get(path).is_some_and(|current| current != value) {
            steps.push(RepairStep::SetSysctl { path: path.clone(), value: value.clone() });
        }
    }
    remove_surplus(desired, observed, &mut steps);
    if let Some(device) = &desired.device
        && let Some(link) = observed.links.get(&device.name)
    {
        if link.mtu != device.mtu {
            steps.push(RepairStep::Mtu { link: device.name.clone(), mtu: device.mtu });
        }
        ensure_address_and_up(&device.name, link, device.address, device.prefix, &mut steps);
    }
    if let Some(device) = &desired.wireguard {
        wireguard::reconcile(
            device,
            observed.links.get(WIREGUARD),
            &observed.wireguard,
            &mut steps,
        );
    }
    for overlay in desired.overlays.values() {
        match observed.links.get(&overlay.bridge) {
            Some(bridge) => {
                reconcile_bridge(overlay, bridge, &mut steps);
                reconcile_ports(overlay, observed, &mut steps);
                for tunnel in overlay.tunnels() {
                    reconcile_tunnel(overlay, tunnel, observed, &mut steps);
                }
            }
            None if observed.missing_bridges.contains(&overlay.bridge) => {
                steps.push(RepairStep::CreateBridge {
                    bridge: overlay.bridge.clone(),
                    mtu: overlay.mtu,
                })
            }
            // The engine creates the bridge when the first container attaches.
            None => {}
        }
    }
    steps
}

/// Ensures that an existing device has its address and is up.
pub(crate) fn ensure_address_and_up(
    name: &str,
    link: &Link,
    address: IpAddr,
    prefix: u8,
    steps: &mut Vec<RepairStep>,
) {
    if !link.addresses.iter().any(|(has, _)| *has == address) {
        steps.push(RepairStep::Address { link: name.to_owned(), address, prefix });
    }
    if !link.up {
        steps.push(RepairStep::Up { link: name.to_owned() });
    }
}

/// Removes shoal's devices and local routes that are no longer desired.
fn remove_surplus(
    desired: &DesiredKernelState,
    observed: &KernelState,
    steps: &mut Vec<RepairStep>,
) {
    let tunnels: BTreeSet<&str> = desired
        .overlays
        .values()
        .flat_map(Overlay::tunnels)
        .map(|tunnel| tunnel.name.as_str())
        .collect();
    for (name, link) in &observed.links {
        let marked = link.alias.as_deref().is_some_and(|alias| alias.starts_with(MARK));
        let ours = match link.kind {
            LinkKind::Tunnel { .. } => marked && name.starts_with(TUNNEL),
            LinkKind::Bridge => marked && name.starts_with(BRIDGE),
            LinkKind::Wireguard | LinkKind::Other => false,
        };
        let is_desired = tunnels.contains(name.as_str()) || desired.overlays.contains_key(name);
        // All of these must be gone before the first replacement can bind their port.
        let blocks_port = link.requires_checksums && tunnels.contains(name.as_str());
        if (ours && !is_desired) || blocks_port {
            steps.push(RepairStep::Delete { link: name.clone() });
            continue;
        }
        for (range, _) in &link.local_routes {
            let kept = desired.overlays.get(name).is_some_and(|o| o.virtual_range == *range);
            if !kept {
                steps.push(RepairStep::RemoveLocalRoute { bridge: name.clone(), range: *range });
            }
        }
    }
    // Delete it after the tunnels, which the kernel would otherwise remove along with it.
    let encrypting = observed.links.get(WIREGUARD).filter(|link| link.kind == LinkKind::Wireguard);
    if encrypting.is_some() && desired.wireguard.is_none() {
        steps.push(RepairStep::Delete { link: WIREGUARD.to_owned() });
    }
}

fn reconcile_bridge(overlay: &Overlay, link: &Link, steps: &mut Vec<RepairStep>) {
    let bridge = || overlay.bridge.clone();
    ensure_address_and_up(
        &overlay.bridge,
        link,
        overlay.gateway.into(),
        overlay.subnet.prefix,
        steps,
    );
    let local_route = (overlay.virtual_range, Some(overlay.gateway));
    // Skip a range that contains the bridge's own address or the entire subnet: it would capture the containers'
    // traffic.
    let is_safe = !within(overlay.virtual_range, overlay.gateway)
        && overlay.virtual_range.prefix > overlay.subnet.prefix;
    if is_safe && !link.local_routes.contains(&local_route) {
        steps.push(RepairStep::AddLocalRoute {
            bridge: bridge(),
            range: overlay.virtual_range,
            from: overlay.gateway,
        });
    }
}

/// The alias that identifies a bridge and its ports.
pub fn mark(bridge: &str) -> String {
    format!("{MARK} {bridge}")
}

fn reconcile_ports(overlay: &Overlay, observed: &KernelState, steps: &mut Vec<RepairStep>) {
    let mark = mark(&overlay.bridge);
    for (name, link) in &observed.links {
        if overlay.tunnels().any(|tunnel| tunnel.name == *name) || link.kind != LinkKind::Other {
            continue;
        }
        let marked = link.alias.as_deref() == Some(&mark);
        if link.bridge.as_deref() == Some(&overlay.bridge) {
            if !marked || !link.hairpin {
                steps.push(RepairStep::MarkPort {
                    port: name.clone(),
                    bridge: overlay.bridge.clone(),
                });
            }
        } else if marked && link.bridge.is_none() {
            steps.push(RepairStep::Attach { port: name.clone(), bridge: overlay.bridge.clone() });
        }
    }
}

fn reconcile_tunnel(
    overlay: &Overlay,
    tunnel: &Tunnel,
    observed: &KernelState,
    steps: &mut Vec<RepairStep>,
) {
    let name = || tunnel.name.clone();
    let make = || RepairStep::CreateTunnel {
        tunnel: tunnel.clone(),
        bridge: overlay.bridge.clone(),
        mtu: overlay.mtu,
    };
    if tunnel.lower_device.as_ref().is_some_and(|device| !observed.links.contains_key(device)) {
        // The underlying device is created by the process that carries its packets. The kernel removes the tunnel along
        // with it.
        return;
    }
    // One that requires checksums is deleted by an earlier step.
    let Some(link) = observed.links.get(&tunnel.name).filter(|link| !link.requires_checksums)
    else {
        steps.push(make());
        return;
    };
    let same = LinkKind::Tunnel { vni: tunnel.vni, port: tunnel.port, local: Some(tunnel.local) };
    if link.kind != same {
        steps.push(RepairStep::Delete { link: name() });
        steps.push(make());
        return;
    }
    if link.bridge.as_deref() != Some(&overlay.bridge) {
        steps.push(RepairStep::Attach { port: name(), bridge: overlay.bridge.clone() });
    }
    // Split horizon: every host floods to all others itself, so a frame that passed between the two tunnels would loop.
    if overlay.quic_tunnel.is_some() && !link.isolated {
        steps.push(RepairStep::Isolate { port: name() });
    }
    if link.mtu != overlay.mtu {
        steps.push(RepairStep::Mtu { link: name(), mtu: overlay.mtu });
    }
    if !link.up {
        steps.push(RepairStep::Up { link: name() });
    }
    for peer in tunnel.peers.difference(&link.floods) {
        steps.push(RepairStep::AddFloodPeer { tunnel: name(), peer: *peer });
    }
    for peer in link.floods.difference(&tunnel.peers) {
        steps.push(RepairStep::RemoveFloodPeer { tunnel: name(), peer: *peer });
    }
    for peer in link.learned.difference(&tunnel.peers) {
        steps.push(RepairStep::FlushLearned { tunnel: name(), peer: *peer });
    }
}

#[cfg(test)]
#[path = "repair_tests.rs"]
mod tests;
