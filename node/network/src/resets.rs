//! Resets both ends of TCP connections whose conntrack entries have been deleted.
//!
//! An end that is idle or blocked in a read sends nothing, so it would never notice. It accepts a reset only with the exact
//! sequence number, which this host does not know. Each end is therefore sent a SYN in the name of its peer, and answers with
//! a challenge ACK (RFC 5961). Without the entry, that ACK reaches a socket table that lacks the connection, which answers
//! with the right reset. This is TCP's own discovery of half-open connections (RFC 9293, section 3.5.1).
//!
//! A SYN cannot harm a connection that still works, so it is safe to repeat, even if the ports have been reused.

use std::io;
use std::net::SocketAddrV4;
use std::time::Duration;

use nix::libc::{IPPROTO_RAW, IPPROTO_TCP};
use shoal_system::task::spawn_task;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tracing::{debug, warn};

use super::tun::checksum::{pseudo_header_sum, sum};

/// The pause before each attempt. Packets may be lost, and a socket sends only one challenge ACK in 500 ms.
const PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(3)];
const TCP: u8 = IPPROTO_TCP as u8;
const SYN: u8 = 2;

/// One end of a connection, and its peer as that end sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct End {
    pub(super) local: SocketAddrV4,
    pub(super) peer: SocketAddrV4,
}

/// Resets the ends in the background.
pub(super) fn reset(ends: Vec<End>) {
    if ends.is_empty() {
        return;
    }
    debug!(ends = ends.len(), "resetting connections to former primaries");
    spawn_task(async move {
        let mut failure = None;
        for pause in PAUSES {
            tokio::time::sleep(pause).await;
            for end in &ends {
                failure = send_syn(*end).err().or(failure);
                tokio::task::yield_now().await;
            }
        }
        if let Some(error) = failure {
            warn!(%error, "idle connections to a former primary may not have been reset");
        }
    });
}

/// Opens a socket that sends complete IP packets. It needs `CAP_NET_RAW`.
pub(super) fn open_socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::from(IPPROTO_RAW)))
}

/// Each packet has its own socket, because those for a lost host wait for ARP, and would fill a shared send buffer.
fn send_syn(end: End) -> io::Result<()> {
    open_socket()?.send_to(&syn_packet(end), &SockAddr::from(end.local)).map(drop)
}

/// The kernel fills in the id and the checksum of the IP header.
fn syn_packet(End { local, peer }: End) -> Vec<u8> {
    let addresses = [peer.ip().octets(), local.ip().octets()].concat();
    let mut tcp = [0; 20];
    tcp[..2].copy_from_slice(&peer.port().to_be_bytes());
    tcp[2..4].copy_from_slice(&local.port().to_be_bytes());
    // The header's length in words, and the flags.
    tcp[12..14].copy_from_slice(&[5 << 4, SYN]);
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
        let packet = syn_packet(End { local, peer });
        assert_eq!(packet[12..20], [10, 231, 0, 5, 10, 231, 9, 20]);
        assert_eq!(
            packet[20..],
            [0, 81, 0x9c, 0x40, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 2, 0, 0, 0xf4, 0x6a, 0, 0]
        );
    }
}
