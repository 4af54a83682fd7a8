//! Makes the ends of TCP connections find out whether their peer still has the connection.
//!
//! An end that is idle or blocked in a read sends nothing, so it would never notice. It accepts a reset only with the exact
//! sequence number, which this host does not know. Each end is therefore sent a SYN in the name of its peer, and answers with
//! a challenge ACK (RFC 5961). If that ACK reaches a socket table that lacks the connection, the answer is the right
//! reset. This is TCP's own discovery of half-open connections (RFC 9293, section 3.5.1). For a lost peer, the packet rules answer.
//!
//! A container can send the ACK only if it has a link address for its peer, and a lost peer answers no ARP request. This host
//! therefore gives its own. It routes whatever else arrives for the address, so a later holder stays reachable.
//!
//! A SYN cannot harm a connection that still works, so it is safe to repeat, even if the ports have been reused.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use nix::libc::{IPPROTO_RAW, IPPROTO_TCP};
use shoal_system::task::spawn_task;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tracing::{debug, warn};

use super::arp::ArpSocket;
use super::tun::checksum::{pseudo_header_sum, sum};

/// The pause in seconds before each attempt, and its TCP flags. Packets may be lost, and a socket sends only one challenge ACK in
/// 500 ms. A Linux NAT passes a server's SYN only with the ACK flag.
const ATTEMPTS: [(u64, u8); 5] = [(0, SYN), (1, SYN | ACK), (3, SYN), (3, SYN | ACK), (7, SYN)];
const TCP: u8 = IPPROTO_TCP as u8;
const SYN: u8 = 2;
const ACK: u8 = 16;

/// One end of a connection, and its peer as that end sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct End {
    pub(super) local: SocketAddrV4,
    pub(super) peer: SocketAddrV4,
}

/// A container that needs a link address for a lost peer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Neighbor {
    pub(super) bridge: String,
    pub(super) container: Ipv4Addr,
    pub(super) lost: Ipv4Addr,
}

/// Probes the ends in the background.
pub(super) fn probe(ends: Vec<End>, neighbors: BTreeSet<Neighbor>) {
    if ends.is_empty() {
        return;
    }
    debug!(ends = ends.len(), "probing connections whose peer may be gone");
    spawn_task(async move {
        let mut failure = None;
        for (pause, flags) in ATTEMPTS {
            tokio::time::sleep(Duration::from_secs(pause)).await;
            failure = answer_for_lost_peers(&neighbors).await.err().or(failure);
            for end in &ends {
                failure = send_syn(*end, flags).err().or(failure);
                tokio::task::yield_now().await;
            }
        }
        if let Some(error) = failure {
            warn!(%error, "idle connections to a lost task or a former primary may not have been reset");
        }
    });
}

/// An ARP request creates or updates its target's entry for the sender, whereas a reply only updates one.
async fn answer_for_lost_peers(neighbors: &BTreeSet<Neighbor>) -> io::Result<()> {
    if neighbors.is_empty() {
        return Ok(());
    }
    let links = getifaddrs()?
        .filter_map(|entry| Some((entry.interface_name, *entry.address?.as_link_addr()?)));
    for (name, link) in Vec::from_iter(links) {
        let on_link = Vec::from_iter(neighbors.iter().filter(|neighbor| neighbor.bridge == name));
        let Some(first) = on_link.first() else { continue };
        // One socket serves all, because closing a packet socket blocks for milliseconds.
        let socket = ArpSocket::open(&link, first.lost)?;
        for neighbor in on_link {
            socket.send_request(neighbor.lost, neighbor.container)?;
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

/// Opens a socket that sends complete IP packets. It needs `CAP_NET_RAW`.
pub(super) fn open_socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::from(IPPROTO_RAW)))
}

/// Each packet has its own socket, because those for a lost host wait for ARP, and would fill a shared send buffer.
fn send_syn(end: End, flags: u8) -> io::Result<()> {
    open_socket()?.send_to(&syn_packet(end, flags), &SockAddr::from(end.local)).map(drop)
}

/// The kernel fills in the id and the checksum of the IP header. The packet rules recognise the SYN by its empty window.
fn syn_packet(End { local, peer }: End, flags: u8) -> Vec<u8> {
    let addresses = [peer.ip().octets(), local.ip().octets()].concat();
    let mut tcp = [0; 20];
    tcp[..2].copy_from_slice(&peer.port().to_be_bytes());
    tcp[2..4].copy_from_slice(&local.port().to_be_bytes());
    // The header's length in words, and the flags.
    tcp[12..14].copy_from_slice(&[5 << 4, flags]);
    let checksum = !sum(pseudo_header_sum(&addresses, TCP, 20), &tcp);
    tcp[16..18].copy_from_slice(&checksum.to_be_bytes());
    // IPv4 without options, 40 bytes in all, and a TTL of 64.
    let mut packet = vec![0x45, 0, 0, 40, 0, 0, 0, 0, 64, TCP, 0, 0];
    packet.extend(addresses);
    packet.extend(tcp);
    packet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_syn_comes_from_the_peer_and_has_a_valid_checksum() {
        let (local, peer) =
            ("10.231.9.20:40000".parse().unwrap(), "10.231.0.5:81".parse().unwrap());
        let packet = syn_packet(End { local, peer }, SYN);
        assert_eq!(packet[12..20], [10, 231, 0, 5, 10, 231, 9, 20]);
        assert_eq!(
            packet[20..],
            [0, 81, 0x9c, 0x40, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 2, 0, 0, 0xf4, 0x6a, 0, 0]
        );
    }
}
