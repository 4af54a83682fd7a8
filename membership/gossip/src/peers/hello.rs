//! The hello message, sent once in each direction on the first stream of a connection.
//!
//! TLS has already proved that both sides have the token. The hello adds the cluster, cell, protocol versions, process
//! run and advertised address. The acceptor's hello carries its verdict, so that a rejection has an explicit reason
//! instead of timing out. (A TLS 1.3 client considers itself connected before the server has checked its certificate;
//! only the hello confirms admission.)
//!
//! The layout is hand-encoded and identical in all versions, because it is used to negotiate the version. Later
//! versions may append fields; unknown trailing bytes are ignored.

use std::net::{IpAddr, SocketAddr};

use membership::id::{CellId, ClusterId, Incarnation};
use membership::wire::{MIN_PROTOCOL_VERSION, PROTOCOL_VERSION};

use crate::trust::rotation::PROOF_BYTES;

/// The lowest and highest protocol versions that this build supports.
pub const PROTOCOL_VERSIONS: (u16, u16) = (MIN_PROTOCOL_VERSION, PROTOCOL_VERSION);

/// Maximum hello size, with headroom for later versions.
pub(crate) const MAX_HELLO_BYTES: usize = 512;

const MAGIC: [u8; 6] = *b"SHOAL\x01";

/// The sender's identity and, if it is the acceptor, its verdict on the dialler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) verdict: HelloVerdict,
    pub(crate) versions: (u16, u16),
    pub(crate) cluster: ClusterId,
    pub(crate) cell: CellId,
    pub(crate) incarnation: Incarnation,
    /// A random per-process value that distinguishes two processes with the same node id.
    pub(crate) instance: u64,
    /// A random value, chosen by the dialler, that identifies this connection on both sides.
    pub(crate) nonce: u64,
    /// The nonce of the dialler's previous connection to the acceptor, or 0. Informs an acceptor that still considers
    /// that connection live that the dialler has abandoned it.
    pub(crate) last_seen: u64,
    /// The sender's advertised address.
    pub(crate) addr: SocketAddr,
    /// Proof that the sender knows the current [rotation secret](crate::trust::rotation), if there is one. Proofs of
    /// earlier secrets follow.
    pub(crate) proofs: Vec<[u8; PROOF_BYTES]>,
}

/// The acceptor's decision on a connection. Append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HelloVerdict {
    Accepted,
    /// A preferred connection between the two nodes already exists.
    Duplicate,
    OtherCluster,
    OtherCell,
    Version,
    Removed,
    Full {
        members: u32,
    },
    Superseded,
    SelfDial,
    /// The cluster token was rotated, and the dialler does not know the new one.
    StaleToken,
    /// A code from a later version. The connection will be closed.
    Unknown(u8),
}

impl HelloVerdict {
    fn code(self) -> (u8, u32) {
        match self {
            Self::Accepted => (0, 0),
            Self::Duplicate => (1, 0),
            Self::OtherCluster => (2, 0),
            Self::OtherCell => (3, 0),
            Self::Version => (4, 0),
            Self::Removed => (5, 0),
            Self::Full { members } => (6, members),
            Self::Superseded => (7, 0),
            Self::SelfDial => (8, 0),
            Self::StaleToken => (9, 0),
            Self::Unknown(code) => (code, 0),
        }
    }

    fn from_code(code: u8, detail: u32) -> Self {
        match code {
            0 => Self::Accepted,
            1 => Self::Duplicate,
            2 => Self::OtherCluster,
            3 => Self::OtherCell,
            4 => Self::Version,
            5 => Self::Removed,
            6 => Self::Full { members: detail },
            7 => Self::Superseded,
            8 => Self::SelfDial,
            9 => Self::StaleToken,
            other => Self::Unknown(other),
        }
    }
}

/// A malformed hello message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer did not send a valid shoal hello")]
pub(crate) struct InvalidHello;

impl Hello {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(96);
        let (code, detail) = self.verdict.code();
        out.extend_from_slice(&MAGIC);
        out.push(code);
        out.extend_from_slice(&detail.to_be_bytes());
        out.extend_from_slice(&self.versions.0.to_be_bytes());
        out.extend_from_slice(&self.versions.1.to_be_bytes());
        out.extend_from_slice(&self.cluster.0.to_be_bytes());
        out.extend_from_slice(&self.cell.0.to_be_bytes());
        out.extend_from_slice(&self.incarnation.0.to_be_bytes());
        out.extend_from_slice(&self.instance.to_be_bytes());
        out.extend_from_slice(&self.nonce.to_be_bytes());
        out.extend_from_slice(&self.last_seen.to_be_bytes());
        match self.addr.ip() {
            IpAddr::V4(ip) => {
                out.push(4);
                out.extend_from_slice(&ip.octets());
            }
            IpAddr::V6(ip) => {
                out.push(6);
                out.extend_from_slice(&ip.octets());
            }
        }
        out.extend_from_slice(&self.addr.port().to_be_bytes());
        out.extend(self.proofs.iter().flatten());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, InvalidHello> {
        let mut rest = bytes;
        if take::<6>(&mut rest)? != MAGIC {
            return Err(InvalidHello);
        }
        let [code] = take(&mut rest)?;
        let detail = u32::from_be_bytes(take(&mut rest)?);
        let versions = (u16::from_be_bytes(take(&mut rest)?), u16::from_be_bytes(take(&mut rest)?));
        let cluster = ClusterId(u128::from_be_bytes(take(&mut rest)?));
        let cell = CellId(u16::from_be_bytes(take(&mut rest)?));
        let incarnation = Incarnation(u64::from_be_bytes(take(&mut rest)?));
        let instance = u64::from_be_bytes(take(&mut rest)?);
        let nonce = u64::from_be_bytes(take(&mut rest)?);
        let last_seen = u64::from_be_bytes(take(&mut rest)?);
        let ip: IpAddr = match take(&mut rest)? {
            [4] => IpAddr::from(take::<4>(&mut rest)?),
            [6] => IpAddr::from(take::<16>(&mut rest)?),
            _ => return Err(InvalidHello),
        };
        let addr = SocketAddr::new(ip, u16::from_be_bytes(take(&mut rest)?));
        let verdict = HelloVerdict::from_code(code, detail);
        let proofs = std::iter::from_fn(|| take(&mut rest).ok()).collect();
        Ok(Self {
            verdict,
            versions,
            cluster,
            cell,
            incarnation,
            instance,
            nonce,
            last_seen,
            addr,
            proofs,
        })
    }

    /// Whether the sender is too old for this build.
    pub(crate) fn is_outdated(&self) -> bool {
        self.versions.1 < MIN_PROTOCOL_VERSION
    }

    /// Checks for a cluster, version or cell mismatch. Does not check the sender's identity.
    pub(crate) fn mismatch(&self, ours: &Self) -> Option<HelloVerdict> {
        if self.cluster != ours.cluster {
            return Some(HelloVerdict::OtherCluster);
        }
        let (low, high) = self.versions;
        if low.max(ours.versions.0) > high.min(ours.versions.1) {
            return Some(HelloVerdict::Version);
        }
        (self.cell != ours.cell).then_some(HelloVerdict::OtherCell)
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], InvalidHello> {
    let (first, after) = rest.split_first_chunk::<N>().ok_or(InvalidHello)?;
    *rest = after;
    Ok(*first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Hello {
        Hello {
            verdict: HelloVerdict::Full { members: 969 },
            versions: (1, 2),
            cluster: ClusterId(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10),
            cell: CellId(3),
            incarnation: Incarnation(4),
            instance: 5,
            nonce: 6,
            last_seen: 7,
            addr: "10.1.2.3:7946".parse().unwrap(),
            proofs: Vec::new(),
        }
    }

    #[test]
    fn the_layout_never_changes() {
        assert_eq!(
            hex::encode(sample().encode()),
            "53484f414c0106000003c9000100020102030405060708090a0b0c0d0e0f100003\
             0000000000000004000000000000000500000000000000060000000000000007\
             040a0102031f0a"
        );
    }

    #[test]
    fn hello_round_trips_and_ignores_trailing_fields() {
        let mut ipv6 = sample();
        ipv6.addr = "[fd00::7]:1".parse().unwrap();
        let mut with_proof = sample();
        with_proof.addr = ipv6.addr;
        with_proof.proofs = vec![[7; PROOF_BYTES]; crate::trust::rotation::MAX_PROOFS];
        assert!(with_proof.encode().len() <= MAX_HELLO_BYTES);
        for hello in [sample(), ipv6, with_proof] {
            let mut bytes = hello.encode();
            assert_eq!(Hello::decode(&bytes), Ok(hello.clone()));
            bytes.extend_from_slice(b"fields of version 9");
            assert_eq!(Hello::decode(&bytes), Ok(hello));
        }
    }

    #[test]
    fn truncated_or_garbage_hello_is_rejected() {
        let bytes = sample().encode();
        assert_eq!(HelloVerdict::from_code(9, 0), HelloVerdict::StaleToken);
        for end in 0..bytes.len() {
            assert_eq!(Hello::decode(&bytes[..end]), Err(InvalidHello));
        }
        assert_eq!(Hello::decode(&[0xff; 200]), Err(InvalidHello));
    }

    #[test]
    fn mismatch_is_detected_by_both_sides() {
        let ours = sample();
        let check = |change: fn(&mut Hello), expected| {
            let mut theirs = sample();
            change(&mut theirs);
            assert_eq!(theirs.mismatch(&ours), expected);
            assert_eq!(ours.mismatch(&theirs), expected);
        };
        check(|_| {}, None);
        check(|hello| hello.versions = (2, 9), None);
        check(|hello| hello.versions = (3, 9), Some(HelloVerdict::Version));
        check(|hello| hello.cluster = ClusterId(1), Some(HelloVerdict::OtherCluster));
        check(|hello| hello.cell = CellId(9), Some(HelloVerdict::OtherCell));
    }
}
