//! Netlink's framing, and the messages that netfilter's subsystems share (linux/netfilter/nfnetlink.h).

use std::io;

/// NETLINK_NETFILTER.
pub(super) const FAMILY: isize = 12;
/// Message types.
pub(super) const ERROR: u16 = 2;
pub(super) const DONE: u16 = 3;
/// Flags.
pub(super) const REQUEST: u16 = 1;
pub(super) const ACK: u16 = 4;
pub(super) const DUMP: u16 = 0x300;
/// Header sizes: the netlink header alone, and with the netfilter header (family, version, resource).
pub(super) const HEADER: usize = 16;
pub(super) const HEADERS: usize = HEADER + 4;
/// The size of the largest netlink datagram. The kernel fills smaller ones for a smaller buffer, and searches for its place in
/// the table for each.
pub(super) const DATAGRAM_BYTES: usize = 32 * 1024;
const INET: u8 = 2;

pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = u16::try_from(4 + value.len()).unwrap_or(u16::MAX).to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Encodes a netfilter request about IPv4.
pub(super) fn message(kind: u16, flags: u16, attributes: &[u8]) -> Vec<u8> {
    frame(kind, flags, &[&[INET, 0, 0, 0], attributes].concat())
}

/// Prefixes a payload with the netlink header.
pub(super) fn frame(kind: u16, flags: u16, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER + payload.len()).unwrap_or(u32::MAX);
    let mut bytes = Vec::with_capacity(HEADER + payload.len());
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    // Sequence number and sender: requests are sequential, and the kernel fills in the sender.
    bytes.extend([0; 8]);
    bytes.extend(payload);
    bytes
}

/// Reads the payload of a [`DONE`] or [`ERROR`] message.
pub(super) fn read_status(payload: &[u8]) -> io::Result<()> {
    match payload.first_chunk().copied().map_or(0, i32::from_ne_bytes) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
    }
}

/// Splits a received buffer into messages: the type and the payload after the netlink header.
pub(super) fn messages(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let length = usize::try_from(u32::from_ne_bytes(*rest.first_chunk()?)).ok()?;
        let kind = u16::from_ne_bytes(*rest.get(4..)?.first_chunk()?);
        let body = rest.get(HEADER..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, body))
    })
}

/// Splits a buffer into attributes: the type, the value, and the padded bytes of the entire attribute.
pub(super) fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8], &[u8])> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*rest.first_chunk()?));
        // The top two bits are encoding flags.
        let kind = u16::from_ne_bytes(*rest.get(2..)?.first_chunk()?) & 0x3fff;
        let value = rest.get(4..length)?;
        let padded = length.next_multiple_of(4).min(rest.len());
        let (raw, after) = rest.split_at(padded);
        rest = after;
        Some((kind, value, raw))
    })
}

/// Returns the value of the first attribute of this type.
pub(super) fn find(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, ..)| *kind == wanted).map(|(_, value, _)| value)
}
