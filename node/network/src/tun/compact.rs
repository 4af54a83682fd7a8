//! The compact form of a tunnel packet, which omits the two IPv6 addresses.
//!
//! The connection already identifies both hosts, and the addresses cost 2% of a link's capacity. A compact packet is
//! the original without them and with IP version 1, which distinguishes it from a complete packet.
//!
//! A frame of 1,440 bytes then carries 1,278 bytes of TCP payload, compared with 1,448 in 1,514 between hosts. That
//! limits the tunnel to 0.93 of the host's throughput. With complete packets, the limit is 0.91.

use std::net::Ipv6Addr;

use bytes::{Buf, Bytes, BytesMut};

/// The position and combined size of the addresses in the IPv6 header (RFC 8200, section 3).
const ADDRESSES_OFFSET: usize = 8;
const ADDRESSES_BYTES: usize = 32;
/// The upper half of the first byte.
const VERSION_MASK: u8 = 0xf0;
const IPV6: u8 = 0x60;
const COMPACT: u8 = 0x10;

/// Converts an IPv6 packet to the compact form, in place. A packet without a complete header is left unchanged.
pub(super) fn compact(packet: &mut BytesMut) {
    if packet.len() >= ADDRESSES_OFFSET + ADDRESSES_BYTES {
        packet[0] = COMPACT | (packet[0] & !VERSION_MASK);
        packet.copy_within(..ADDRESSES_OFFSET, ADDRESSES_BYTES);
        packet.advance(ADDRESSES_BYTES);
    }
}

/// Restores a compact packet, allocating from `memory`. Other packets are returned unchanged.
pub(super) fn expand(packet: Bytes, from: Ipv6Addr, to: Ipv6Addr, memory: &mut BytesMut) -> Bytes {
    if packet.len() < ADDRESSES_OFFSET || packet[0] & VERSION_MASK != COMPACT {
        return packet;
    }
    let (head, payload) = packet.split_at(ADDRESSES_OFFSET);
    for part in [head, &from.octets(), &to.octets(), payload] {
        memory.extend_from_slice(part);
    }
    memory[0] = IPV6 | (head[0] & !VERSION_MASK);
    memory.split().freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compact_form_is_stable_and_lossless() {
        let (from, to) = (Ipv6Addr::from([1; 16]), Ipv6Addr::from([2; 16]));
        let original =
            [&[0x6a, 0xbc, 0xde, 0xf0, 0, 2, 17, 64][..], &[1; 16], &[2; 16], b"hi"].concat();
        let mut packet = BytesMut::from(&original[..]);
        compact(&mut packet);
        assert_eq!(packet[..], [0x1a, 0xbc, 0xde, 0xf0, 0, 2, 17, 64, b'h', b'i']);
        let mut memory = BytesMut::new();
        assert_eq!(expand(packet.freeze(), from, to, &mut memory), original);
        for unchanged in [&original[..], &[0x10; 7], &[]] {
            assert_eq!(expand(Bytes::copy_from_slice(unchanged), to, from, &mut memory), unchanged);
        }
    }
}
