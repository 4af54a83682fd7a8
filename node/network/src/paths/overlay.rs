//! Probes the overlay to another host with an ARP request for that host's address on the network.
//!
//! The peer's kernel answers, whichever version of shoal runs there and whether or not its firewall allows pings. The
//! request is encapsulated here and sent to that one host, because the VXLAN device would flood it to all of them. The
//! reply returns through both hosts' VXLAN devices and bridges. A second request is padded to the network's MTU.

use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::{Arc, OnceLock};

use membership::id::NetworkId;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::libc;
use nix::sys::socket::{LinkAddr, bind};
use shoal_model::io::network::devices::{TUNNEL_PORT, bridge_name};
use socket2::{Domain, Protocol, Socket, Type};

use super::{Outcome, exchange};

type Mac = [u8; 6];

const BROADCAST: Mac = [0xff; 6];
const ETHERTYPE_ARP: u16 = 0x0806;
/// The headers of ARP for IPv4 over Ethernet (RFC 826).
const ARP_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
const ARP_REPLY: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 2];
const ARP_BYTES: usize = 28;
/// The first word of a VXLAN header, which marks the network identifier as valid (RFC 7348, section 5).
const VXLAN_FLAGS: [u8; 4] = [8, 0, 0, 0];

/// The tunnel of one network to one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OverlayPath {
    pub(super) network: NetworkId,
    pub(super) vni: u32,
    /// In bytes.
    pub(super) mtu: u32,
    pub(super) local: IpAddr,
    pub(super) remote: IpAddr,
    /// The peer's address on the network.
    pub(super) gateway: Ipv4Addr,
}

/// The link-layer addresses of this host's devices. They are read once, on first use.
#[derive(Clone, Default)]
pub(super) struct Bridges(Arc<OnceLock<Vec<InterfaceAddress>>>);

impl Bridges {
    fn find(&self, network: NetworkId) -> Option<(LinkAddr, Mac)> {
        let all = self.0.get_or_init(|| getifaddrs().into_iter().flatten().collect());
        let name = bridge_name(network);
        let mut addresses = all.iter().filter(|entry| entry.interface_name == name);
        let link = addresses.find_map(|entry| entry.address?.as_link_addr().copied())?;
        Some((link, link.addr()?))
    }
}

pub(super) async fn probe(bridges: &Bridges, path: OverlayPath) -> io::Result<Outcome> {
    let bridges = bridges.clone();
    tokio::task::spawn_blocking(move || path.probe(&bridges)).await?
}

impl OverlayPath {
    fn probe(&self, bridges: &Bridges) -> io::Result<Outcome> {
        let (bridge, own) =
            bridges.find(self.network).ok_or_else(|| io::Error::other("its bridge is missing"))?;
        let sender = UdpSocket::bind((self.local, 0))?;
        if self.local.is_ipv4() {
            allow_fragmentation(&sender)?;
        }
        let ask = |to: Mac, bytes: usize| {
            let request = self.request(own, to, bytes);
            let send = || sender.send_to(&request, (self.remote, TUNNEL_PORT));
            // A new socket has no replies to earlier requests.
            exchange(&listen_for_arp(&bridge)?, send, |packet| self.parse_reply(packet))
        };
        let Some(peer) = ask(BROADCAST, ARP_BYTES)? else { return Ok(Outcome::Lost) };
        if ask(peer, self.mtu as usize)?.is_some() {
            return Ok(Outcome::Answered);
        }
        // The size is to blame only if small packets still arrive.
        Ok(if ask(peer, ARP_BYTES)?.is_some() { Outcome::LargePacketsLost } else { Outcome::Lost })
    }

    /// Builds a VXLAN packet whose frame has a payload of `bytes`. The sender's IP address is zero, as in RFC 5227, so
    /// that the request adds nothing to the peer's neighbour table.
    fn request(&self, from: Mac, to: Mac, bytes: usize) -> Vec<u8> {
        let mut arp = [&ARP_REQUEST[..], &from, &[0; 4], &[0; 6], &self.gateway.octets()].concat();
        arp.resize(bytes, 0);
        [
            &VXLAN_FLAGS[..],
            &(self.vni << 8).to_be_bytes(),
            &to,
            &from,
            &ETHERTYPE_ARP.to_be_bytes(),
            &arp,
        ]
        .concat()
    }

    /// Returns the peer's hardware address if this is its reply.
    fn parse_reply(&self, packet: &[u8]) -> Option<Mac> {
        let (sender, rest) = packet.strip_prefix(&ARP_REPLY)?.split_first_chunk()?;
        rest.starts_with(&self.gateway.octets()).then_some(*sender)
    }
}

/// Opens a packet socket. Receiving from it works as with any datagram socket.
fn listen_for_arp(bridge: &LinkAddr) -> io::Result<UdpSocket> {
    let protocol = Protocol::from(i32::from(ETHERTYPE_ARP.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol))?;
    bind(socket.as_raw_fd(), bridge)?;
    Ok(socket.into())
}

/// Clears the "don't fragment" bit as the VXLAN device does, so that routers treat probes like real traffic.
#[allow(unsafe_code, reason = "neither nix nor socket2 has this option")]
fn allow_fragmentation(socket: &UdpSocket) -> io::Result<()> {
    let value = libc::IP_PMTUDISC_DONT;
    let (pointer, length) = ((&raw const value).cast(), size_of_val(&value) as libc::socklen_t);
    // SAFETY: the descriptor is open, and the kernel reads `length` bytes from `value`, which outlives the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_MTU_DISCOVER,
            pointer,
            length,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
