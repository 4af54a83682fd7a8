//! Reads and modifies the kernel's devices, addresses, routes and forwarding entries over netlink.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use futures_util::{StreamExt, TryStreamExt};
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::{
    InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoVxlan, LinkAttribute, LinkFlags,
    LinkInfo, LinkMessage,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::AsyncSocket;
use rtnetlink::{
    Handle, LinkBridge, LinkBridgePort, LinkUnspec, LinkVxlan, RouteMessageBuilder, new_connection,
};
use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::devices::{WIREGUARD, is_ours};
use shoal_packet_rules::desired::Tunnel;
use shoal_packet_rules::repair::{Link, LinkKind, RepairStep, mark};
use shoal_packet_rules::wireguard::ObservedDevice;

use super::NetworkError;
use super::wireguard::WireguardControl;

/// The routing protocol number that marks shoal's routes. No routing daemon uses it (see iproute2's rt_protos).
pub(super) const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(115);
/// The kernel's `local` routing table.
const LOCAL_TABLE: u32 = 255;
/// The all-zero MAC address. Its forwarding entry floods traffic for containers whose host is unknown.
const FLOOD_MAC: [u8; 6] = [0; 6];

/// A netlink connection to the kernel.
#[derive(Debug)]
pub(super) struct Kernel {
    pub(super) handle: Handle,
    /// Uses strict checking, so that the kernel dumps only the requested table instead of all routes.
    pub(super) strict: Handle,
    /// `None` if the kernel lacks WireGuard.
    pub(super) wireguard: Option<WireguardControl>,
}

/// A snapshot of the kernel's devices.
#[derive(Debug, Default)]
pub(super) struct KernelScan {
    pub(super) links: BTreeMap<String, Link>,
    indexes: BTreeMap<String, u32>,
    /// For each device whose other end is in another network namespace: the id of that namespace.
    pub(super) peer_namespaces: BTreeMap<String, i32>,
    /// The MTU in bytes of the device that has each address. Overlay devices are excluded, since their MTU is lower
    /// than the underlay's.
    pub(super) mtus: BTreeMap<IpAddr, u32>,
    pub(super) wireguard: ObservedDevice,
}

impl KernelScan {
    pub(super) fn index(&self, name: &str) -> Result<u32, NetworkError> {
        self.indexes.get(name).copied().ok_or_else(|| NetworkError::Gone(name.to_owned()))
    }
}

impl Kernel {
    /// Must be called within a Tokio runtime and in the target network namespace.
    pub(super) fn open() -> Result<Self, NetworkError> {
        let (connection, handle, _) = new_connection().map_err(NetworkError::Netlink)?;
        tokio::spawn(connection);
        let (mut connection, strict, _) = new_connection().map_err(NetworkError::Netlink)?;
        connection
            .socket_mut()
            .socket_mut()
            .set_netlink_get_strict_chk(true)
            .map_err(NetworkError::Netlink)?;
        tokio::spawn(connection);
        Ok(Self { handle, strict, wireguard: None })
    }

    /// Reads all devices and their relevant attributes.
    pub(super) async fn scan(&mut self) -> Result<KernelScan, NetworkError> {
        let mut names = BTreeMap::new();
        let mut masters = BTreeMap::new();
        let mut scan = KernelScan::default();
        let mut links = self.handle.link().get().execute();
        while let Some(message) = links.try_next().await? {
            let index = message.header.index;
            let Some((name, link, master)) = link_of(&message) else { continue };
            names.insert(index, name.clone());
            if let Some(master) = master {
                masters.insert(name.clone(), master);
            }
            for attribute in &message.attributes {
                if let LinkAttribute::LinkNetNsId(id) = attribute {
                    scan.peer_namespaces.insert(name.clone(), *id);
                }
            }
            scan.indexes.insert(name.clone(), index);
            scan.links.insert(name, link);
        }
        drop(links);
        for (name, master) in masters {
            if let Some(link) = scan.links.get_mut(&name) {
                link.bridge = names.get(&master).cloned();
            }
        }
        self.scan_addresses(&names, &mut scan).await?;
        let is_relevant = |link: &Link| link.alias.is_some() || link.kind != LinkKind::Other;
        if scan.links.values().any(is_relevant) {
            self.scan_local_routes(&names, &mut scan).await?;
            self.scan_fdb(&names, &mut scan).await?;
        }
        if let (Some(index), Some(control)) =
            (scan.indexes.get(WIREGUARD).copied(), &mut self.wireguard)
        {
            // If the device cannot be read, changing it fails too, and that error is reported.
            scan.wireguard = control.read_device().await.unwrap_or_default();
            scan.wireguard.routes = self.wireguard_routes(index).await?;
        }
        Ok(scan)
    }

    async fn scan_addresses(
        &self,
        names: &BTreeMap<u32, String>,
        scan: &mut KernelScan,
    ) -> Result<(), NetworkError> {
        let mut addresses = self.handle.address().get().execute();
        while let Some(message) = addresses.try_next().await? {
            let Some(name) = names.get(&message.header.index) else { continue };
            let Some(link) = scan.links.get_mut(name) else { continue };
            for attribute in &message.attributes {
                // IPv6 sets `Local` only on point-to-point devices.
                let (AddressAttribute::Local(address) | AddressAttribute::Address(address)) =
                    attribute
                else {
                    continue;
                };
                if !is_ours(name) {
                    scan.mtus.insert(*address, link.mtu);
                }
                link.addresses.insert((*address, message.header.prefix_len));
            }
        }
        Ok(())
    }

    async fn scan_local_routes(
        &self,
        names: &BTreeMap<u32, String>,
        scan: &mut KernelScan,
    ) -> Result<(), NetworkError> {
        let filter = RouteMessageBuilder::<Ipv4Addr>::new()
            .table_id(LOCAL_TABLE)
            .protocol(ROUTE_PROTOCOL)
            .scope(RouteScope::Universe)
            .kind(RouteType::Unspec)
            .build();
        let mut routes = self.strict.route().get(filter).execute();
        while let Some(route) = routes.try_next().await? {
            if route.header.protocol != ROUTE_PROTOCOL || route.header.kind != RouteType::Local {
                continue;
            }
            let (mut first, mut from, mut device) = (None, None, None);
            for attribute in &route.attributes {
                match attribute {
                    RouteAttribute::Destination(RouteAddress::Inet(to)) => first = Some(*to),
                    RouteAttribute::PrefSource(RouteAddress::Inet(source)) => from = Some(*source),
                    RouteAttribute::Oif(index) => device = names.get(index),
                    _ => {}
                }
            }
            let link = device.and_then(|name| scan.links.get_mut(name));
            if let (Some(link), Some(first)) = (link, first) {
                let range = Subnet { first, prefix: route.header.destination_prefix_length };
                link.local_routes.insert((range, from));
            }
        }
        Ok(())
    }

    async fn scan_fdb(
        &self,
        names: &BTreeMap<u32, String>,
        scan: &mut KernelScan,
    ) -> Result<(), NetworkError> {
        for entry in self.fdb_entries().await? {
            let Some(link) =
                names.get(&entry.header.ifindex).and_then(|name| scan.links.get_mut(name))
            else {
                continue;
            };
            match parse_fdb_entry(&entry) {
                Some((mac, peer)) if mac == FLOOD_MAC => {
                    link.floods.insert(peer);
                }
                Some((_, peer)) => {
                    link.learned.insert(peer);
                }
                None => {}
            }
        }
        Ok(())
    }

    async fn fdb_entries(&self) -> Result<Vec<NeighbourMessage>, NetworkError> {
        let entries =
            self.handle.neighbours().get().set_address_family(AddressFamily::Bridge).execute();
        Ok(entries.try_collect().await?)
    }

    /// Probes for VXLAN support by creating and deleting a tunnel.
    pub(super) async fn probe_vxlan(&self, port: u16) -> Result<(), NetworkError> {
        const NAME: &str = "svprobe";
        // Use a VNI that networks are unlikely to have, because VNIs must be unique.
        let new = LinkVxlan::new(NAME, 0x00ff_ffff).port(port).build();
        self.remove(NAME).await?;
        self.handle.link().add(new).execute().await?;
        self.remove(NAME).await
    }

    /// Deletes a device if it exists.
    pub(super) async fn remove(&self, name: &str) -> Result<(), NetworkError> {
        let mut links = self.handle.link().get().execute();
        let mut index = None;
        while let Some(message) = links.try_next().await? {
            if message.attributes.contains(&LinkAttribute::IfName(name.to_owned())) {
                index = Some(message.header.index);
            }
        }
        if let Some(index) = index {
            self.handle.link().del(index).execute().await?;
        }
        Ok(())
    }

    /// Applies one repair step.
    pub(super) async fn apply(
        &mut self,
        step: &RepairStep,
        scan: &KernelScan,
    ) -> Result<(), NetworkError> {
        let links = self.handle.link();
        match step {
            RepairStep::Delete { link } => links.del(scan.index(link)?).execute().await?,
            RepairStep::CreateBridge { bridge, mtu } => {
                let new = LinkBridge::new(bridge).mtu(*mtu).up().build();
                links.add(new).execute().await?;
                let named = LinkUnspec::new_with_name(bridge).alias(mark(bridge)).build();
                links.set(named).execute().await?;
            }
            RepairStep::Address { link, address, prefix } => {
                let index = scan.index(link)?;
                self.handle.address().add(index, *address, *prefix).execute().await?;
            }
            RepairStep::CreateTunnel { tunnel, bridge, mtu } => {
                self.make_tunnel(tunnel, bridge, *mtu, scan).await?;
            }
            RepairStep::Attach { port, bridge } => {
                let index = scan.index(port)?;
                let plugged =
                    LinkUnspec::new_with_index(index).controller(scan.index(bridge)?).build();
                links.set(plugged).execute().await?;
            }
            RepairStep::Mtu { link, mtu } => {
                let index = scan.index(link)?;
                links.set(LinkUnspec::new_with_index(index).mtu(*mtu).build()).execute().await?;
            }
            RepairStep::Up { link } => {
                let index = scan.index(link)?;
                links.set(LinkUnspec::new_with_index(index).up().build()).execute().await?;
            }
            RepairStep::MarkPort { port, bridge } => {
                let index = scan.index(port)?;
                let named = LinkUnspec::new_with_index(index).alias(mark(bridge)).build();
                links.set(named).execute().await?;
                let hairpin = LinkBridgePort::new(index).hairpin(true).build();
                links.set_port(hairpin).execute().await?;
            }
            RepairStep::Isolate { port } => {
                let isolated = LinkBridgePort::new(scan.index(port)?).isolated(true).build();
                links.set_port(isolated).execute().await?;
            }
            RepairStep::AddLocalRoute { bridge, range, from } => {
                let route = local_route(scan.index(bridge)?, *range).pref_source(*from).build();
                self.handle.route().add(route).replace().execute().await?;
            }
            RepairStep::RemoveLocalRoute { bridge, range } => {
                let route = local_route(scan.index(bridge)?, *range).build();
                self.handle.route().del(route).execute().await?;
            }
            RepairStep::AddFloodPeer { tunnel, peer } => {
                self.flood(scan.index(tunnel)?, *peer).await?
            }
            RepairStep::RemoveFloodPeer { tunnel, peer } => {
                let entry = fdb_entry(scan.index(tunnel)?, &FLOOD_MAC, *peer);
                self.handle.neighbours().del(entry).execute().await?;
            }
            RepairStep::FlushLearned { tunnel, peer } => {
                self.unlearn(scan.index(tunnel)?, *peer).await?
            }
            RepairStep::SetSysctl { path, value } => write_sysctl(path, value)?,
            RepairStep::Wireguard(change) => self.apply_wireguard_change(change, scan).await?,
        }
        Ok(())
    }

    async fn make_tunnel(
        &self,
        tunnel: &Tunnel,
        bridge: &str,
        mtu: u32,
        scan: &KernelScan,
    ) -> Result<(), NetworkError> {
        let new = LinkVxlan::new(&tunnel.name, tunnel.vni).port(tunnel.port).learning(true);
        let new = match tunnel.local {
            // The inner packets have their own checksums (RFC 7348). Few network cards can offload both, and without
            // offload the CPU has to segment large packets.
            IpAddr::V4(local) => new.local(local).udp_csum(false),
            // Tunnels can share a port only if they agree on this option, which the encrypted ones need.
            IpAddr::V6(local) => new.local6(local).udp_zero_csum6_rx(true),
        };
        let new = match &tunnel.lower_device {
            // Encryption already authenticates the entire packet.
            Some(device) => new.dev(scan.index(device)?).udp_zero_csum6_tx(true),
            None => new,
        };
        let links = self.handle.link();
        let new = new.controller(scan.index(bridge)?).mtu(mtu).up().build();
        links.add(new).execute().await?;
        let named = LinkUnspec::new_with_name(&tunnel.name).alias(mark(bridge)).build();
        links.set(named).execute().await?;
        Ok(())
    }

    async fn flood(&self, index: u32, peer: IpAddr) -> Result<(), NetworkError> {
        // rtnetlink's own request either replaces the entry or fails. Each host must be appended to it instead.
        let entry = RouteNetlinkMessage::NewNeighbour(fdb_entry(index, &FLOOD_MAC, peer));
        let mut request = NetlinkMessage::from(entry);
        request.header.flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_APPEND;
        let mut handle = self.handle.clone();
        let mut answers = handle.request(request)?;
        while let Some(answer) = answers.next().await {
            if let NetlinkPayload::Error(error) = answer.payload
                && error.code.is_some()
            {
                return Err(rtnetlink::Error::NetlinkError(error).into());
            }
        }
        Ok(())
    }

    async fn unlearn(&self, index: u32, peer: IpAddr) -> Result<(), NetworkError> {
        for entry in self.fdb_entries().await? {
            if entry.header.ifindex == index
                && let Some((mac, by)) = parse_fdb_entry(&entry)
                && by == peer
                && mac != FLOOD_MAC
            {
                self.handle.neighbours().del(fdb_entry(index, &mac, peer)).execute().await?;
            }
        }
        // The peer may now be behind the network's other tunnel, so the bridge must learn its port again.
        self.handle
            .link()
            .set_port(LinkBridgePort::new(index).fdb_flush().build())
            .execute()
            .await?;
        Ok(())
    }
}

/// Returns the MTU in bytes of the device that has `address`, or `None` if no device has it.
///
/// # Errors
/// [`EngineNetworkError`] if the kernel cannot be queried.
pub async fn underlay_mtu(address: IpAddr) -> Result<Option<u32>, NetworkError> {
    Ok(Kernel::open()?.scan().await?.mtus.get(&address).copied())
}

fn write_sysctl(path: &str, value: &str) -> Result<(), NetworkError> {
    let path = format!("/proc/sys/{path}");
    std::fs::write(&path, value).map_err(|source| NetworkError::Sysctl { path, source })
}

/// Reads the given sysctls, skipping those that this kernel lacks.
pub(super) fn read_sysctls<'a>(
    paths: impl Iterator<Item = &'a String>,
) -> BTreeMap<String, String> {
    paths
        .filter_map(|path| {
            let value = std::fs::read_to_string(format!("/proc/sys/{path}")).ok()?;
            Some((path.clone(), value.trim().to_owned()))
        })
        .collect()
}

fn local_route(device: u32, range: Subnet) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(range.first, range.prefix)
        .output_interface(device)
        .table_id(LOCAL_TABLE)
        .protocol(ROUTE_PROTOCOL)
        .scope(RouteScope::Host)
        .kind(RouteType::Local)
}

fn fdb_entry(index: u32, mac: &[u8; 6], peer: IpAddr) -> NeighbourMessage {
    let mut entry = NeighbourMessage::default();
    entry.header.family = AddressFamily::Bridge;
    entry.header.ifindex = index;
    entry.header.state = NeighbourState::Permanent;
    entry.header.flags = NeighbourFlags::Own;
    let to = match peer {
        IpAddr::V4(peer) => NeighbourAddress::Inet(peer),
        IpAddr::V6(peer) => NeighbourAddress::Inet6(peer),
    };
    entry.attributes = vec![
        NeighbourAttribute::LinkLayerAddress(mac.to_vec()),
        NeighbourAttribute::Destination(to),
    ];
    entry
}

/// Parses a forwarding entry into the container's MAC address and its host's address. Returns `None` for bridge
/// entries.
fn parse_fdb_entry(entry: &NeighbourMessage) -> Option<([u8; 6], IpAddr)> {
    let (mut mac, mut to) = (None, None);
    for attribute in &entry.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => {
                mac = <[u8; 6]>::try_from(bytes.as_slice()).ok();
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet(address)) => {
                to = Some(IpAddr::V4(*address));
            }
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) => {
                to = Some(IpAddr::V6(*address));
            }
            // The entry's family is `AF_BRIDGE`, so infer the address family from the length.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                to = <[u8; 4]>::try_from(bytes.as_slice())
                    .map(IpAddr::from)
                    .or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from))
                    .ok();
            }
            _ => {}
        }
    }
    Some((mac?, to?))
}

fn link_of(message: &LinkMessage) -> Option<(String, Link, Option<u32>)> {
    let mut link = Link { up: message.header.flags.contains(LinkFlags::Up), ..Link::default() };
    let (mut name, mut master) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(text) => name = Some(text.clone()),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Controller(index) => master = Some(*index),
            LinkAttribute::IfAlias(text) => link.alias = Some(text.clone()),
            LinkAttribute::LinkInfo(infos) => {
                infos.iter().for_each(|info| apply_link_info(info, &mut link))
            }
            _ => {}
        }
    }
    Some((name?, link, master))
}

fn apply_link_info(info: &LinkInfo, link: &mut Link) {
    match info {
        LinkInfo::Kind(InfoKind::Bridge) => link.kind = LinkKind::Bridge,
        LinkInfo::Kind(InfoKind::Wireguard) => link.kind = LinkKind::Wireguard,
        LinkInfo::Data(InfoData::Vxlan(settings)) => {
            link.kind = tunnel_of(settings);
            link.requires_checksums = settings.contains(&InfoVxlan::UDPZeroCsumRX(false))
                && settings.iter().any(|setting| matches!(setting, InfoVxlan::Local6(_)));
        }
        LinkInfo::PortData(InfoPortData::BridgePort(settings)) => {
            link.hairpin = settings.iter().any(|s| matches!(s, InfoBridgePort::HairpinMode(true)));
            link.isolated = settings.contains(&InfoBridgePort::Isolated(true));
        }
        _ => {}
    }
}

fn tunnel_of(settings: &[InfoVxlan]) -> LinkKind {
    let (mut its_vni, mut its_port, mut from) = (0, 0, None);
    for setting in settings {
        match setting {
            InfoVxlan::Id(id) => its_vni = *id,
            InfoVxlan::Port(port) => its_port = *port,
            InfoVxlan::Local(address) => from = Some(IpAddr::V4(*address)),
            InfoVxlan::Local6(address) => from = Some(IpAddr::V6(*address)),
            _ => {}
        }
    }
    LinkKind::Tunnel { vni: its_vni, port: its_port, local: from }
}
