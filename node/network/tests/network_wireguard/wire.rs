//! Captures the packets between the hosts.

use std::io::Read;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::RcvBufForce;
use shoal_model::io::network::devices::WIREGUARD_PORT;
use socket2::{Domain, Protocol, Socket, Type};

use crate::sandbox::inside;

/// `ETH_P_ALL` in network byte order.
const ALL: i32 = 0x0300;
/// Position of the UDP destination port after the Ethernet header and an IPv4 header without options.
const PORT: std::ops::Range<usize> = 36..38;
const UDP: (usize, u8) = (23, 17);
/// Position of the IPv6 source prefix, and the prefix of the hosts' tunnel addresses.
const IPV6_FROM: std::ops::Range<usize> = 22..28;
const HOSTS: [u8; 6] = [0xfd, 0x73, 0x68, 0x6f, 0x61, 0x6c];

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CaptureStats {
    pub(crate) bytes: usize,
    /// Bytes sent to the WireGuard port.
    pub(crate) wireguard: usize,
    /// Unencrypted packets from the hosts' tunnel addresses.
    pub(crate) unencrypted: usize,
    /// Packets that contained the plaintext marker.
    pub(crate) marked: usize,
}

pub(crate) struct Capture {
    stats: Arc<Mutex<CaptureStats>>,
}

impl Capture {
    /// Captures all packets in a network namespace until the process exits.
    pub(crate) fn tap(netns: &str, text: &'static [u8]) -> Self {
        let stats = Arc::new(Mutex::new(CaptureStats::default()));
        let shared = Arc::clone(&stats);
        let open = inside(netns, || {
            let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(ALL))).unwrap();
            setsockopt(&socket, RcvBufForce, &(64 << 20)).unwrap();
            socket
        });
        let mut socket = open.join().unwrap();
        std::thread::spawn(move || {
            let mut packet = vec![0; 1 << 16];
            while let Ok(length) = socket.read(&mut packet) {
                let packet = &packet[..length];
                let mut stats = shared.lock().unwrap();
                stats.bytes += length;
                // The marker is repeated throughout the payload, so checking the end of each packet suffices.
                let end = &packet[length.saturating_sub(3 * text.len())..];
                stats.marked += usize::from(end.windows(text.len()).any(|part| part == text));
                if packet.get(UDP.0) == Some(&UDP.1) {
                    let port = packet.get(PORT).map(|port| u16::from_be_bytes([port[0], port[1]]));
                    if port == Some(WIREGUARD_PORT) {
                        stats.wireguard += length;
                    }
                }
                stats.unencrypted += usize::from(packet.get(IPV6_FROM) == Some(&HOSTS));
            }
        });
        Self { stats }
    }

    /// Waits until the traffic dies down and returns the totals.
    pub(crate) fn stats(&self) -> CaptureStats {
        let mut last = *self.stats.lock().unwrap();
        loop {
            std::thread::sleep(Duration::from_millis(200));
            let now = *self.stats.lock().unwrap();
            if now.bytes - last.bytes < 20_000 {
                return now;
            }
            last = now;
        }
    }
}
