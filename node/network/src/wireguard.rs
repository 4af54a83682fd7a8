//! Controls kernel WireGuard over generic netlink: probes for support, and configures this host's key and its peers.
//!
//! The private key is derived from the node key ([`gossip::NodeKey::derive`]), so there is no additional secret to
//! store or protect. A restarted node keeps its public key, so traffic continues without reconfiguring peers. The
//! public key is read from the kernel, which computes it anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::{StreamExt, TryStreamExt};
use membership::id::NodeId;
use membership::time::Millis;
use netlink_packet_generic::GenlMessage;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute,
    WireguardCmd, WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable,
};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};
use rtnetlink::proto::{ConnectionHandle, new_connection};
use rtnetlink::sys::SocketAddr as NetlinkAddr;
use rtnetlink::{LinkWireguard, RouteMessageBuilder};
use shoal_model::io::network::config::Wireguard;
use shoal_model::io::network::devices::{WIREGUARD, WIREGUARD_PORT};
use shoal_packet_rules::wireguard::{
    Change, KEEPALIVE, ObservedDevice, ObservedPeer, PublicKey, Remote,
};
use zeroize::Zeroizing;

use super::NetworkError;
use super::links::{Kernel, KernelScan, ROUTE_PROTOCOL};

/// `NETLINK_GENERIC` (linux/netlink.h).
const GENERIC: isize = 16;

/// The kernel's `main` routing table.
const MAIN_TABLE: u32 = 254;
/// The route metric. The lower metric wins, and the routes that the kernel adds for an address have 256.
const ROUTE_METRIC: u32 = 2000;

/// This host's WireGuard key pair and port.
#[derive(Clone)]
pub struct WireguardIdentity {
    secret: Zeroizing<[u8; 32]>,
    /// The public key and port advertised to other hosts.
    pub advertised: Wireguard,
}

impl fmt::Debug for WireguardIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("advertised", &self.advertised).finish_non_exhaustive()
    }
}

impl WireguardIdentity {
    /// Creates and deletes a device with this key, to check kernel support and obtain the public key. Must be called in
    /// the host's network namespace.
    ///
    /// # Errors
    /// Fails if the kernel lacks WireGuard or this process may not create devices.
    pub async fn probe(me: NodeId, secret: Zeroizing<[u8; 32]>) -> Result<Self, NetworkError> {
        // Include the node ID, because several nodes may share a host.
        let name = format!("sw{}", me.to_string().get(..12).unwrap_or("probe"));
        let kernel = Kernel::open()?;
        kernel.remove(&name).await?;
        kernel.make_wireguard(&name, None).await?;
        let public_key = Self::derive_public_key(&name, &secret).await;
        kernel.remove(&name).await?;
        let advertised = Wireguard { public_key: public_key?, port: WIREGUARD_PORT };
        Ok(Self { secret, advertised })
    }

    async fn derive_public_key(name: &str, secret: &[u8; 32]) -> Result<PublicKey, NetworkError> {
        let mut devices = Devices::open().await?;
        let name = || WireguardAttribute::IfName(name.to_owned());
        devices.set(vec![name(), WireguardAttribute::PrivateKey(*secret)]).await?;
        let attributes = devices.get(name()).await?;
        let key = attributes.iter().find_map(|attribute| match attribute {
            WireguardAttribute::PublicKey(key) => Some(*key),
            _ => None,
        });
        key.ok_or_else(|| NetworkError::Wireguard("the kernel returned no public key".to_owned()))
    }
}

/// Configures the WireGuard device for encrypted networks.
#[derive(Debug)]
pub(super) struct WireguardControl {
    identity: WireguardIdentity,
    devices: Devices,
    /// The endpoint that this process configured for each peer.
    endpoints: BTreeMap<PublicKey, SocketAddr>,
}

impl WireguardControl {
    pub(super) async fn open(identity: WireguardIdentity) -> Result<Self, NetworkError> {
        Ok(Self { identity, devices: Devices::open().await?, endpoints: BTreeMap::new() })
    }

    /// Reads the device's configuration, excluding its routes.
    pub(super) async fn read_device(&mut self) -> Result<ObservedDevice, NetworkError> {
        let attributes = self.devices.get(name()).await?;
        let mut found = ObservedDevice::default();
        let (mut key, mut port) = (None, 0);
        for attribute in attributes {
            match attribute {
                WireguardAttribute::PublicKey(public) => key = Some(public),
                WireguardAttribute::ListenPort(listens) => port = listens,
                WireguardAttribute::Peers(peers) => {
                    for (key, peer) in peers.iter().filter_map(peer_of) {
                        let endpoint = self.endpoints.get(&key).copied();
                        let known = found.peers.entry(key).or_default();
                        // A large peer is split across several messages.
                        known.addresses.extend(peer.addresses);
                        known.handshake_age = known.handshake_age.or(peer.handshake_age);
                        known.configured_endpoint = endpoint;
                    }
                }
                _ => {}
            }
        }
        // A recreated device has lost the peers configured earlier.
        self.endpoints.retain(|key, _| found.peers.contains_key(key));
        found.identity = key.map(|public_key| Wireguard { public_key, port });
        Ok(found)
    }

    pub(super) async fn set_identity(&mut self, port: u16) -> Result<(), NetworkError> {
        let key = WireguardAttribute::PrivateKey(*self.identity.secret);
        self.devices.set(vec![name(), key, WireguardAttribute::ListenPort(port)]).await
    }

    pub(super) async fn set_peer(
        &mut self,
        key: PublicKey,
        remote: Remote,
    ) -> Result<(), NetworkError> {
        let peer = vec![
            WireguardPeerAttribute::PublicKey(key),
            WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
            WireguardPeerAttribute::Endpoint(remote.endpoint),
            WireguardPeerAttribute::PersistentKeepalive(KEEPALIVE),
            WireguardPeerAttribute::AllowedIps(vec![allowed_ip(remote.address)]),
        ];
        self.devices
            .set(vec![name(), WireguardAttribute::Peers(vec![WireguardPeer(peer)])])
            .await?;
        self.endpoints.insert(key, remote.endpoint);
        Ok(())
    }

    pub(super) async fn remove_peer(&mut self, key: PublicKey) -> Result<(), NetworkError> {
        let peer = vec![
            WireguardPeerAttribute::PublicKey(key),
            WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe),
        ];
        self.devices.set(vec![name(), WireguardAttribute::Peers(vec![WireguardPeer(peer)])]).await
    }
}

impl Kernel {
    /// Returns shoal's routes through the device.
    pub(super) async fn wireguard_routes(
        &self,
        device: u32,
    ) -> Result<BTreeSet<(Ipv6Addr, u8)>, NetworkError> {
        let filter = RouteMessageBuilder::<Ipv6Addr>::new()
            .table_id(MAIN_TABLE)
            .protocol(ROUTE_PROTOCOL)
            .kind(RouteType::Unspec)
            .build();
        let mut routes = self.strict.route().get(filter).execute();
        let mut found = BTreeSet::new();
        while let Some(route) = routes.try_next().await? {
            let by = route.attributes.contains(&RouteAttribute::Oif(device));
            for attribute in
                route.attributes.iter().filter(|_| by && route.header.protocol == ROUTE_PROTOCOL)
            {
                if let RouteAttribute::Destination(RouteAddress::Inet6(to)) = attribute {
                    found.insert((*to, route.header.destination_prefix_length));
                }
            }
        }
        Ok(found)
    }

    pub(super) async fn make_wireguard(
        &self,
        name: &str,
        mtu: Option<u32>,
    ) -> Result<(), NetworkError> {
        let new = LinkWireguard::new(name);
        let new = mtu.into_iter().fold(new, |new, mtu| new.mtu(mtu)).build();
        Ok(self.handle.link().add(new).execute().await?)
    }

    /// Applies one change to the WireGuard device.
    pub(super) async fn apply_wireguard_change(
        &mut self,
        change: &Change,
        scan: &KernelScan,
    ) -> Result<(), NetworkError> {
        let gone = || NetworkError::Gone(WIREGUARD.to_owned());
        let routes = self.handle.route();
        match change {
            Change::Create { mtu } => self.make_wireguard(WIREGUARD, Some(*mtu)).await?,
            Change::AddRoute { to, prefix } => {
                let route = encrypted_route(scan.index(WIREGUARD)?, *to, *prefix);
                routes.add(route).replace().execute().await?;
            }
            Change::RemoveRoute { to, prefix } => {
                let route = encrypted_route(scan.index(WIREGUARD)?, *to, *prefix);
                routes.del(route).execute().await?;
            }
            Change::SetIdentity { port } => {
                self.wireguard.as_mut().ok_or_else(gone)?.set_identity(*port).await?;
            }
            Change::SetPeer { key, remote } => {
                self.wireguard.as_mut().ok_or_else(gone)?.set_peer(*key, *remote).await?;
            }
            Change::RemovePeer { key } => {
                self.wireguard.as_mut().ok_or_else(gone)?.remove_peer(*key).await?
            }
        }
        Ok(())
    }
}

fn encrypted_route(device: u32, to: Ipv6Addr, prefix: u8) -> RouteMessage {
    RouteMessageBuilder::<Ipv6Addr>::new()
        .destination_prefix(to, prefix)
        .output_interface(device)
        .table_id(MAIN_TABLE)
        .protocol(ROUTE_PROTOCOL)
        .priority(ROUTE_METRIC)
        .build()
}

fn name() -> WireguardAttribute {
    WireguardAttribute::IfName(WIREGUARD.to_owned())
}

fn allowed_ip(address: Ipv6Addr) -> WireguardAllowedIp {
    WireguardAllowedIp(vec![
        WireguardAllowedIpAttr::Family(WireguardAddressFamily::Ipv6),
        WireguardAllowedIpAttr::IpAddr(address.into()),
        WireguardAllowedIpAttr::Cidr(128),
    ])
}

fn peer_of(peer: &WireguardPeer) -> Option<(PublicKey, ObservedPeer)> {
    let (mut key, mut found) = (None, ObservedPeer::default());
    for attribute in peer.iter() {
        match attribute {
            WireguardPeerAttribute::PublicKey(public) => key = Some(*public),
            WireguardPeerAttribute::LastHandshake(at) => found.handshake_age = since(at.seconds),
            WireguardPeerAttribute::AllowedIps(allowed) => {
                found.addresses.extend(allowed.iter().filter_map(|range| {
                    let (mut address, mut prefix) = (None, 0);
                    for attribute in range.iter() {
                        match attribute {
                            WireguardAllowedIpAttr::IpAddr(first) => address = Some(*first),
                            WireguardAllowedIpAttr::Cidr(bits) => prefix = *bits,
                            _ => {}
                        }
                    }
                    Some((address?, prefix))
                }));
            }
            _ => {}
        }
    }
    Some((key?, found))
}

/// Returns the time elapsed since a Unix timestamp, or `None` if it is unset.
fn since(seconds: i64) -> Option<Millis> {
    let at = UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).ok().filter(|s| *s > 0)?);
    // After the clock is set back, the timestamp may be in the future. Treat that as now.
    let ago = SystemTime::now().duration_since(at).unwrap_or_default();
    Some(Millis(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)))
}

/// The kernel's WireGuard devices.
#[derive(Debug)]
struct Devices {
    handle: ConnectionHandle<GenlMessage<WireguardMessage>>,
    /// The generic netlink family ID, assigned when the module is loaded.
    family: u16,
}

impl Devices {
    async fn open() -> Result<Self, NetworkError> {
        let (connection, mut control, _) =
            new_connection(GENERIC).map_err(NetworkError::Netlink)?;
        tokio::spawn(connection);
        let request = GenlCtrl {
            cmd: GenlCtrlCmd::GetFamily,
            nlas: vec![GenlCtrlAttrs::FamilyName("wireguard".to_owned())],
        };
        let request = GenlMessage::from_payload(request);
        let responses = send_request(&mut control, request, NLM_F_ACK).await?;
        let family =
            responses.iter().flat_map(|response| &response.nlas).find_map(|nla| match nla {
                GenlCtrlAttrs::FamilyId(id) => Some(*id),
                _ => None,
            });
        let family = family
            .ok_or_else(|| NetworkError::Wireguard("not supported by this kernel".to_owned()))?;
        let (connection, handle, _) = new_connection(GENERIC).map_err(NetworkError::Netlink)?;
        tokio::spawn(connection);
        Ok(Self { handle, family })
    }

    async fn get(
        &mut self,
        name: WireguardAttribute,
    ) -> Result<Vec<WireguardAttribute>, NetworkError> {
        let responses = self.send(WireguardCmd::GetDevice, vec![name], NLM_F_DUMP).await?;
        Ok(responses.into_iter().flat_map(|response| response.attributes).collect())
    }

    async fn set(&mut self, attributes: Vec<WireguardAttribute>) -> Result<(), NetworkError> {
        self.send(WireguardCmd::SetDevice, attributes, NLM_F_ACK).await.map(drop)
    }

    async fn send(
        &mut self,
        cmd: WireguardCmd,
        attributes: Vec<WireguardAttribute>,
        flags: u16,
    ) -> Result<Vec<WireguardMessage>, NetworkError> {
        let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
        message.set_resolved_family_id(self.family);
        send_request(&mut self.handle, message, flags).await
    }
}

async fn send_request<T>(
    handle: &mut ConnectionHandle<GenlMessage<T>>,
    request: GenlMessage<T>,
    flags: u16,
) -> Result<Vec<T>, NetworkError>
where
    T: fmt::Debug,
    GenlMessage<T>: NetlinkSerializable + NetlinkDeserializable + fmt::Debug,
{
    let mut message = NetlinkMessage::from(request);
    message.header.flags = NLM_F_REQUEST | flags;
    let failed = |reason: &dyn fmt::Display| NetworkError::Wireguard(reason.to_string());
    let mut stream =
        handle.request(message, NetlinkAddr::new(0, 0)).map_err(|error| failed(&error))?;
    let mut responses = Vec::new();
    while let Some(response) = stream.next().await {
        match response.payload {
            NetlinkPayload::InnerMessage(message) => responses.push(message.into_parts().1),
            NetlinkPayload::Error(error) if error.code.is_some() => {
                return Err(failed(&error.to_io()));
            }
            _ => {}
        }
    }
    Ok(responses)
}
