//! The TUN device that sends packets to other hosts over encrypted connections.
//!
//! The kernel routes the packets of encrypted networks into the device, addressed to their destination host
//! (`shoal_model::io::network::encryption`). Each packet is sent to that host over QUIC, and received packets are written to the
//! device. A member may send only from its own address and only to this host's. Other packets are dropped, so a member
//! can neither spoof another host nor reach anything but the networks' tunnels.
//!
//! # Cost
//!
//! If the kernel's TUN device has UDP tunnel offload, one system call reads or writes up to 64 KiB of a TCP stream, and
//! shoal splits and merges the packets itself. Otherwise it reads one packet per call, and batches writes on Linux 6.2
//! or later. This profile of both nodes in `bench network` is from Intel cores, an unlimited link and a build without
//! LTO:
//!
//! | share of the CPU time | stream | round trips |
//! | --- | --- | --- |
//! | kernel: the TUN device and the path into the container | 14% | 27% |
//! | kernel: the UDP socket and the link | 15% | 20% |
//! | kernel: waiting, interrupts and memory | 9% | 12% |
//! | encryption | 19% | 3% |
//! | quinn | 15% | 11% |
//! | copies, tokio and other libraries | 25% | 25% |
//! | shoal's own code | 3% | 2% |
//!
//! A stream is limited by the work per packet: QUIC encrypts, tracks and copies each one separately. A round trip wakes
//! a node four times, and passes each host's network stack twice as often as with VXLAN. Only a transport in the kernel
//! avoids that.

mod batch;
pub(crate) mod checksum;
mod compact;
mod device;
mod headers;
mod merge;
#[cfg(test)]
mod offload_tests;
mod segments;
mod virtio;

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv6Addr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use gossip::Tunnel;
use membership::id::NodeId;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::network::encryption;
use tokio::sync::{mpsc, watch};
use tokio::task::coop::consume_budget;

use self::compact::{compact, expand};
pub use self::device::Tun;
use self::headers::ipv6::{self, DESTINATION, SOURCE};
use self::segments::Segments;
use self::virtio::VIRTIO_BYTES;

/// Buffer size for one packet, at the usual MTU of the device.
const PACKET_BYTES: usize = 2048;
/// Buffer size for one read, which holds the largest IPv6 packet.
const READ_BYTES: usize = VIRTIO_BYTES + ipv6::BYTES + u16::MAX as usize;
/// Maximum number of packets handed to the tunnel at once.
const SEND_BATCH: usize = 64;
/// Maximum number of received packets processed per batch.
const RECV_BATCH: usize = 256;

/// Forwards packets between the device and other hosts until the device fails or the node stops.
pub async fn forward(
    me: NodeId,
    tun: Tun,
    tunnel: Tunnel,
    inbox: mpsc::Receiver<(NodeId, Bytes)>,
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
) -> io::Result<()> {
    tokio::select! {
        ended = forward_outbound(me, &tun, &tunnel, configs) => ended,
        ended = forward_inbound(me, &tun, inbox) => ended,
    }
}

async fn forward_outbound(
    me: NodeId,
    tun: &Tun,
    tunnel: &Tunnel,
    mut configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
) -> io::Result<()> {
    let mut hosts = hosts(&configs.borrow_and_update().clone());
    let (here, mut memory) = (encryption::address(me), BytesMut::new());
    let (mut buffer, mut packets) = (vec![0; READ_BYTES], Vec::new());
    loop {
        let length = tun.read(&mut buffer).await?;
        if configs.has_changed().unwrap_or(false) {
            hosts = self::hosts(&configs.borrow_and_update().clone());
        }
        let Some(unsplit) = buffer.get(VIRTIO_BYTES..length) else { continue };
        let host = address_in(unsplit, DESTINATION).and_then(|to| hosts.get(&to));
        let Some(&host) = host else { continue };
        let is_compact = address_in(unsplit, SOURCE) == Some(here);
        let Some(segments) = Segments::parse(&buffer[..length], &mut memory) else { continue };
        for mut packet in segments {
            if is_compact {
                compact(&mut packet);
            }
            packets.push(packet.freeze());
            // One read can hold thousands of tiny segments, and the core shares this thread.
            consume_budget().await;
            if packets.len() == SEND_BATCH {
                tunnel.send_all(host, packets.drain(..));
            }
        }
        tunnel.send_all(host, packets.drain(..));
    }
}

async fn forward_inbound(
    me: NodeId,
    tun: &Tun,
    mut inbox: mpsc::Receiver<(NodeId, Bytes)>,
) -> io::Result<()> {
    let here = encryption::address(me);
    let mut received = Vec::with_capacity(RECV_BATCH);
    let (mut packets, mut memory) = (Vec::new(), BytesMut::new());
    while inbox.recv_many(&mut received, RECV_BATCH).await > 0 {
        // The previous batch has been dropped, so this reuses its allocation.
        memory.reserve(received.len() * PACKET_BYTES);
        for (from, packet) in received.drain(..) {
            let from = encryption::address(from);
            let packet = expand(packet, from, here, &mut memory);
            if address_in(&packet, SOURCE) == Some(from)
                && address_in(&packet, DESTINATION) == Some(here)
            {
                packets.push(packet);
            }
        }
        tun.write(&packets).await?;
        packets.clear();
    }
    Ok(())
}

/// Maps the tunnel addresses of the peers with encrypted traffic to their node IDs.
fn hosts(config: &DesiredNetworkConfig) -> BTreeMap<Ipv6Addr, NodeId> {
    config
        .networks
        .values()
        .flat_map(|network| network.peers.iter().filter(|(_, peer)| network.encrypts_to(peer)))
        .map(|(id, _)| (encryption::address(*id), *id))
        .collect()
}

fn address_in(packet: &[u8], at: std::ops::Range<usize>) -> Option<Ipv6Addr> {
    if packet.len() < ipv6::BYTES || packet[0] >> 4 != 6 {
        return None;
    }
    let bytes: [u8; 16] = packet.get(at)?.try_into().ok()?;
    Some(Ipv6Addr::from(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_require_a_complete_ipv6_header() {
        let mut packet = vec![0; ipv6::BYTES];
        packet[0] = 0x60;
        packet[DESTINATION].copy_from_slice(&encryption::address(NodeId(5 << 48)).octets());
        assert_eq!(address_in(&packet, DESTINATION).unwrap().to_string(), "fd73:686f:616c::5");
        assert_eq!(address_in(&packet, SOURCE), Some(Ipv6Addr::UNSPECIFIED));
        assert_eq!(address_in(&packet[1..], SOURCE), None);
        packet[0] = 0x45;
        assert_eq!(address_in(&packet, SOURCE), None);
        assert_eq!(address_in(&[], SOURCE), None);
    }
}
