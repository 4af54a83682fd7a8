//! Parsing of chitchat digests.
//!
//! chitchat's message fields are private. It trusts every digest, adds every node listed there to its own digest, and
//! panics when that outgrows one message (quickwit-oss/quickwit#5787). The layout is simple and fixed for protocol
//! version 0, so we parse it to filter out invalid entries and to reject decompression bombs.
//!
//! Layout: u16 count, then for each node its id (u16 length and text, u64 generation, address as u8 4
//! or 6, octets, u16 port) and three u64 (heartbeat, last collected version, highest version); integers
//! are little-endian. A delta is blocks: u8 kind (0 end, 1 zstd, 2 plain) and u16 length.

use std::net::{IpAddr, SocketAddr};

use chitchat::Serializable;
use membership::id::{Incarnation, NodeId};

/// The largest message that chitchat sends or accepts, in bytes. It hard-codes the maximum UDP payload for all
/// transports.
pub(crate) const MAX_CHITCHAT_BYTES: usize = 65_507;

/// Maximum number of blocks in a delta. chitchat uses 16 KiB blocks, so a legitimate message with 60:1 compression
/// fits, and a malicious one expands to at most 16 MiB.
const MAX_DELTA_BLOCKS: usize = 256;

/// Magic number 45139 and protocol version 0.
const HEADER: [u8; 3] = [0x53, 0xb0, 0];

/// One node in a digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DigestEntry {
    /// `None` if the name is not a valid node id.
    pub(crate) node: Option<NodeId>,
    pub(crate) generation: Incarnation,
    pub(crate) addr: SocketAddr,
    pub(crate) heartbeat: u64,
    /// The highest version of the node's keys.
    pub(crate) version: u64,
    /// The entry's byte range within the digest.
    pub(crate) range: std::ops::Range<usize>,
}

/// An invalid chitchat message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ChitchatParseError {
    #[error("a gossip message is truncated or malformed")]
    Malformed,
    #[error("a gossip message has too many blocks")]
    TooManyBlocks,
}

/// Parses a digest and returns its entries and its length in bytes.
pub(crate) fn read_digest(bytes: &[u8]) -> Result<(Vec<DigestEntry>, usize), ChitchatParseError> {
    let mut rest = bytes;
    let count = usize::from(u16::from_le_bytes(take(&mut rest)?));
    // `count` is untrusted, so bound the capacity by the remaining input.
    let mut entries = Vec::with_capacity(count.min(rest.len() / 41));
    for _ in 0..count {
        let start = bytes.len() - rest.len();
        let length = usize::from(u16::from_le_bytes(take(&mut rest)?));
        let text = rest.get(..length).ok_or(ChitchatParseError::Malformed)?;
        rest = &rest[length..];
        let node = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
        let generation = Incarnation(u64::from_le_bytes(take(&mut rest)?));
        let ip: IpAddr = match take(&mut rest)? {
            [4] => IpAddr::from(take::<4>(&mut rest)?),
            [6] => IpAddr::from(take::<16>(&mut rest)?),
            _ => return Err(ChitchatParseError::Malformed),
        };
        let addr = SocketAddr::new(ip, u16::from_le_bytes(take(&mut rest)?));
        let heartbeat = u64::from_le_bytes(take(&mut rest)?);
        let _last_collected = take::<8>(&mut rest)?;
        let version = u64::from_le_bytes(take(&mut rest)?);
        let end = bytes.len() - rest.len();
        entries.push(DigestEntry { node, generation, addr, heartbeat, version, range: start..end });
    }
    Ok((entries, bytes.len() - rest.len()))
}

/// A node generation, with the address that is part of its chitchat id.
pub(crate) type Generation = ((NodeId, Incarnation), SocketAddr);

/// Re-encodes a digest with only the entries in `keep`, followed by entries that claim to have every version of
/// `complete`.
pub(crate) fn rebuild(bytes: &[u8], keep: &[DigestEntry], complete: &[Generation]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len());
    // The guard admits about a thousand generations at most.
    out.extend_from_slice(
        &u16::try_from(keep.len() + complete.len()).unwrap_or(u16::MAX).to_le_bytes(),
    );
    for entry in keep {
        out.extend_from_slice(bytes.get(entry.range.clone()).unwrap_or_default());
    }
    for generation in complete {
        // A heartbeat of 0 does not mark the node as alive.
        write_complete(*generation, 0, &mut out);
    }
    out
}

/// Encodes a SYN-ACK without updates that advances the heartbeat of each of `entries` by one, and asks for nothing.
pub(crate) fn next_heartbeats(entries: &[DigestEntry]) -> Vec<u8> {
    let named: Vec<_> = entries.iter().filter_map(|entry| Some((entry.node?, entry))).collect();
    let mut out = HEADER.to_vec();
    out.push(1);
    // The entries come from one digest, whose count is a u16.
    out.extend((named.len() as u16).to_le_bytes());
    for (node, entry) in named {
        let heartbeat = entry.heartbeat.saturating_add(1);
        write_complete(((node, entry.generation), entry.addr), heartbeat, &mut out);
    }
    out.push(0);
    out
}

/// Appends a digest entry that claims to have every version.
fn write_complete(((node, generation), addr): Generation, heartbeat: u64, out: &mut Vec<u8>) {
    node.to_string().serialize(out);
    generation.0.serialize(out);
    addr.serialize(out);
    [heartbeat, u64::MAX, u64::MAX].iter().for_each(|number| number.serialize(out));
}

/// Validates a message before decompression and returns its digest entries.
pub(crate) fn inspect(message: &[u8]) -> Result<Vec<DigestEntry>, ChitchatParseError> {
    let mut rest = message;
    if take::<3>(&mut rest)? != HEADER {
        return Err(ChitchatParseError::Malformed);
    }
    match take(&mut rest)? {
        // SYN: digest, cluster id.
        [0] => Ok(read_digest(rest)?.0),
        // SYN-ACK: digest, delta.
        [1] => {
            let (entries, used) = read_digest(rest)?;
            check_delta(&rest[used..])?;
            Ok(entries)
        }
        // ACK: delta.
        [2] => check_delta(rest).map(|()| Vec::new()),
        // BAD-CLUSTER.
        [3] => Ok(Vec::new()),
        _ => Err(ChitchatParseError::Malformed),
    }
}

fn check_delta(bytes: &[u8]) -> Result<(), ChitchatParseError> {
    let mut rest = bytes;
    for _ in 0..MAX_DELTA_BLOCKS {
        match take(&mut rest)? {
            [0] => return Ok(()),
            [1 | 2] => {
                let length = usize::from(u16::from_le_bytes(take(&mut rest)?));
                rest = rest.get(length..).ok_or(ChitchatParseError::Malformed)?;
            }
            _ => return Err(ChitchatParseError::Malformed),
        }
    }
    Err(ChitchatParseError::TooManyBlocks)
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], ChitchatParseError> {
    let (first, after) = rest.split_first_chunk::<N>().ok_or(ChitchatParseError::Malformed)?;
    *rest = after;
    Ok(*first)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Encodes a digest in chitchat's format.
    pub(crate) fn digest_of(nodes: &[(&str, u64, SocketAddr)]) -> Vec<u8> {
        let mut out = (nodes.len() as u16).to_le_bytes().to_vec();
        for (name, generation, addr) in nodes {
            out.extend((name.len() as u16).to_le_bytes());
            out.extend(name.as_bytes());
            out.extend(generation.to_le_bytes());
            match addr.ip() {
                IpAddr::V4(ip) => {
                    out.push(4);
                    out.extend(ip.octets());
                }
                IpAddr::V6(ip) => {
                    out.push(6);
                    out.extend(ip.octets());
                }
            }
            out.extend(addr.port().to_le_bytes());
            out.extend([7u8; 24]);
        }
        out
    }

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn digests_match_chitchat_format_and_can_be_filtered() {
        use chitchat::{ChitchatMessage, Deserializable, Serializable};
        let name = NodeId(5).to_string();
        let six = NodeId(6).to_string();
        let bytes = digest_of(&[
            (&name, 3, addr("10.0.0.1:7")),
            (&six, 4, addr("[fd00::1]:8")),
            ("stranger", 1, addr("10.0.0.2:7")),
        ]);
        let (entries, used) = read_digest(&bytes).unwrap();
        assert_eq!(used, bytes.len());
        assert_eq!(entries[0].node, Some(NodeId(5)));
        assert_eq!((entries[0].generation, entries[0].addr), (Incarnation(3), addr("10.0.0.1:7")));
        assert_eq!((entries[1].node, entries[1].addr), (Some(NodeId(6)), addr("[fd00::1]:8")));
        assert_eq!(entries[2].node, None);

        // chitchat parses the same message, and the rebuilt digest has the same format.
        let mut message = HEADER.to_vec();
        message.push(0);
        message.extend(&bytes);
        message.extend([1, 0, b'c']);
        assert_eq!(inspect(&message).unwrap(), entries);
        let read = ChitchatMessage::deserialize(&mut &message[..]).unwrap();
        let ChitchatMessage::Syn { digest, .. } = read else { panic!("not a SYN") };
        assert_eq!(digest.serialize_to_vec(), bytes);
        let filtered = rebuild(&bytes, &entries[..2], &[]);
        let expected = digest_of(&[(&name, 3, addr("10.0.0.1:7")), (&six, 4, addr("[fd00::1]:8"))]);
        assert_eq!(filtered, expected);
    }

    #[test]
    fn too_many_blocks_are_rejected_before_decompression() {
        let mut message = HEADER.to_vec();
        message.push(2);
        for _ in 0..MAX_DELTA_BLOCKS + 1 {
            message.extend([2, 1, 0, 0]);
        }
        message.push(0);
        assert_eq!(inspect(&message), Err(ChitchatParseError::TooManyBlocks));
    }

    #[test]
    fn malformed_input_never_panics() {
        let mut message = HEADER.to_vec();
        message.push(1);
        message.extend(digest_of(&[(&NodeId(5).to_string(), 3, addr("10.0.0.1:7"))]));
        message.extend([2, 2, 0, 9, 9, 0]);
        assert!(inspect(&message).is_ok());
        for end in 0..message.len() {
            assert_eq!(inspect(&message[..end]), Err(ChitchatParseError::Malformed));
        }
        for byte in 0..=255u8 {
            for at in 0..message.len() {
                let mut corrupted = message.clone();
                corrupted[at] = byte;
                let _ = inspect(&corrupted);
            }
        }
    }
}
