//! Coalesces consecutive packets of one tunnel into a single write, which the kernel segments again.
//!
//! Each write to the device takes a packet all the way into a container, through the bridge, packet rules and TCP.
//! Consecutive packets of one flow are therefore written as one large packet with a segment size, as a network card
//! would deliver them (UDP segmentation offload; the header is from section 5.1.6 of the virtio specification). The
//! kernel segments it at the tunnel, merges segments of the same TCP connection, and forwards them as one. Requires
//! Linux 6.2 or later.

use std::io::IoSlice;

use bytes::Bytes;

/// Size of the `struct virtio_net_hdr` that precedes every packet read from or written to the device.
pub(super) const PREFIX_BYTES: usize = 10;
/// Combined size of the IPv6 and UDP headers.
const HEADERS_BYTES: usize = 48;
const IPV6_BYTES: usize = 40;
/// Kernel limits: at most 64 segments, and at most 64 KiB per packet.
const MAX_SEGMENTS: usize = 64;
const MAX_BYTES: usize = 65_000;

const NEEDS_CHECKSUM: u8 = 1;
const GSO_UDP_L4: u8 = 5;
const UDP: u8 = 17;
/// Offset of the checksum in the UDP header.
const CHECKSUM_OFFSET: u16 = 6;

/// Returns how many leading packets can be coalesced. This is at least one unless `packets` is empty.
pub(super) fn coalescable(packets: &[Bytes]) -> usize {
    let Some(first) = packets.first() else { return 0 };
    let is_valid = |packet: &Bytes| {
        let declared =
            packet.get(4..6).map(|length| usize::from(u16::from_be_bytes([length[0], length[1]])));
        packet.len() > HEADERS_BYTES
            && packet[6] == UDP
            && declared == Some(packet.len() - IPV6_BYTES)
    };
    if !is_valid(first) {
        return 1;
    }
    // Compare all but the lengths and checksum: version, class, label, next header, hop limit, addresses and ports.
    let same_flow = |packet: &Bytes| packet[..4] == first[..4] && packet[6..44] == first[6..44];
    let (mut segments, mut bytes) = (1, first.len());
    for packet in packets.iter().skip(1).take(MAX_SEGMENTS - 1) {
        bytes += packet.len().saturating_sub(HEADERS_BYTES);
        if !is_valid(packet)
            || !same_flow(packet)
            || packet.len() > first.len()
            || bytes > MAX_BYTES
        {
            break;
        }
        segments += 1;
        // Only the last segment may be smaller.
        if packet.len() < first.len() {
            break;
        }
    }
    segments
}

/// Builds the header of a coalesced write: the virtio header followed by the shared IPv6 and UDP headers. A single
/// packet gets only the virtio header.
pub(super) fn head(packets: &[Bytes]) -> Vec<u8> {
    let [first, _, ..] = packets else { return vec![0; PREFIX_BYTES] };
    let contents: usize = packets.iter().map(|packet| packet.len() - HEADERS_BYTES).sum();
    // `coalescable` keeps this below 64 KiB.
    let length = (contents + HEADERS_BYTES - IPV6_BYTES) as u16;
    let mut head = Vec::with_capacity(PREFIX_BYTES + HEADERS_BYTES);
    head.extend([NEEDS_CHECKSUM, GSO_UDP_L4]);
    // Native byte order, since only the local kernel reads these.
    let segment_size = (first.len() - HEADERS_BYTES) as u16;
    for number in [HEADERS_BYTES as u16, segment_size, IPV6_BYTES as u16, CHECKSUM_OFFSET] {
        head.extend(number.to_ne_bytes());
    }
    head.extend(&first[..4]);
    head.extend(length.to_be_bytes());
    head.extend(&first[6..44]);
    head.extend(length.to_be_bytes());
    head.extend(pseudo_sum(&first[8..IPV6_BYTES], length).to_be_bytes());
    head
}

/// Computes the UDP pseudo-header checksum over addresses, length and protocol (RFC 8200, section 8.1). The kernel
/// completes the checksum if needed.
fn pseudo_sum(addresses: &[u8], length: u16) -> u16 {
    let words =
        addresses.chunks_exact(2).map(|two| u32::from(u16::from_be_bytes([two[0], two[1]])));
    let mut sum = words.sum::<u32>() + u32::from(length) + u32::from(UDP);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

/// Returns the buffers of one vectored write: the header, then the bytes of each packet that it does not cover.
pub(super) fn io_slices<'a>(head: &'a [u8], packets: &'a [Bytes]) -> Vec<IoSlice<'a>> {
    let skipped = if packets.len() > 1 { HEADERS_BYTES } else { 0 };
    let contents = packets.iter().map(|packet| IoSlice::new(&packet[skipped..]));
    std::iter::once(IoSlice::new(head)).chain(contents).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packet(port: u16, contents: usize) -> Bytes {
        let mut packet = vec![0x60, 0, 0, 0];
        packet.extend((contents as u16 + 8).to_be_bytes());
        packet.extend([UDP, 64]);
        packet.extend([0xfd; 16]);
        packet.extend([0x11; 16]);
        packet.extend(port.to_be_bytes());
        packet.extend(4790_u16.to_be_bytes());
        packet.extend((contents as u16 + 8).to_be_bytes());
        packet.extend([0, 0]);
        packet.resize(HEADERS_BYTES + contents, port as u8);
        packet.into()
    }

    #[test]
    fn consecutive_packets_of_one_flow_are_coalesced() {
        let same = [packet(5, 900), packet(5, 900), packet(5, 300), packet(5, 900)];
        // A shorter packet ends the batch.
        assert_eq!(coalescable(&same), 3);
        assert_eq!(coalescable(&same[2..]), 1);
        assert_eq!(coalescable(&[packet(5, 900), packet(6, 900)]), 1);
        assert_eq!(coalescable(&[packet(5, 900), packet(5, 901)]), 1);
        assert_eq!(coalescable(&vec![packet(5, 100); 200]), MAX_SEGMENTS);
        let large = vec![packet(5, 1_350); 60];
        let bytes: usize = large[..coalescable(&large)].iter().map(Bytes::len).sum();
        assert!((60_000..70_000).contains(&bytes), "{bytes}");
        assert_eq!(coalescable(&[]), 0);
        // Non-UDP packets, truncated packets and packets with trailing bytes are not coalesced.
        let short = Bytes::from_static(&[0x60, 0, 0]);
        assert_eq!(coalescable(&[short.clone(), short]), 1);
        let mut longer = packet(5, 900).to_vec();
        longer.push(0);
        let longer = Bytes::from(longer);
        assert_eq!(coalescable(&[longer.clone(), longer]), 1);
    }

    #[test]
    fn header_has_total_length_and_segment_size() {
        let packets = [packet(5, 900), packet(5, 900), packet(5, 300)];
        let head = head(&packets);
        assert_eq!(head.len(), PREFIX_BYTES + HEADERS_BYTES);
        assert_eq!(head[..2], [NEEDS_CHECKSUM, GSO_UDP_L4]);
        assert_eq!(head[4..6], 900_u16.to_ne_bytes());
        assert_eq!(head[PREFIX_BYTES + 4..][..2], 2_108_u16.to_be_bytes());
        assert_eq!(head[PREFIX_BYTES + 44..][..2], 2_108_u16.to_be_bytes());
        let io_slices = io_slices(&head, &packets);
        assert_eq!(io_slices.iter().map(|piece| piece.len()).sum::<usize>(), head.len() + 2_100);
        // Expected value: 8 * 0xfdfd + 8 * 0x1111 + 2108 + 17, with carries folded in.
        let sum: u32 = 8 * 0xfdfd + 8 * 0x1111 + 2_108 + 17;
        let folded = ((sum & 0xffff) + (sum >> 16)) as u16;
        assert_eq!(head[PREFIX_BYTES + 46..], folded.to_be_bytes());
    }

    #[test]
    fn single_packet_is_written_unchanged() {
        let one = [packet(5, 900)];
        let head = head(&one);
        assert_eq!(head, [0; PREFIX_BYTES]);
        assert_eq!(&*io_slices(&head, &one)[1], &*one[0]);
    }
}
