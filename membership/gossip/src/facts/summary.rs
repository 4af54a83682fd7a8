//! Summaries: one hash that stands for a whole digest.
//!
//! A digest takes 66 bytes per member, and idle nodes have equal ones. A node therefore opens a round with a summary,
//! and the receiver starts an exchange only if its own summary differs.
//!
//! A summary travels as a chitchat SYN with an empty digest, so that every chitchat transport can carry it. The cluster
//! id holds [`TAG`] and then 16 hexadecimal digits, or no digits to ask for an exchange in any case.

use chitchat::ChitchatMessage;
use membership::id::{Incarnation, NodeId};

/// The tag and format version. No cluster id contains a slash.
const TAG: &str = "sum/1/";

/// The encoded size of a message with a summary.
pub const SUMMARY_BYTES: usize = 8 + TAG.len() + 16;

/// A hash of the versions of all members' facts. It need not resist deliberate collisions: a member could equally
/// withhold its updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary(u64);

impl Summary {
    /// Hashes each member's generation and highest version, in any order. This is part of the wire format.
    pub fn of(versions: impl IntoIterator<Item = (NodeId, Incarnation, u64)>) -> Self {
        let hashes = versions.into_iter().map(|(node, generation, version)| {
            let words = [(node.0 >> 64) as u64, node.0 as u64, generation.0, version];
            words.into_iter().fold(0, |hash, word| mix(hash ^ word))
        });
        Self(hashes.fold(0, u64::wrapping_add))
    }
}

/// One step of SplitMix64.
fn mix(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// Returns a message that invites its receiver to start an exchange, unless the receiver's summary is `unless`.
pub(crate) fn invitation(unless: Option<Summary>) -> ChitchatMessage {
    let cluster_id =
        unless.map_or_else(|| TAG.to_owned(), |summary| format!("{TAG}{:016x}", summary.0));
    ChitchatMessage::Syn { cluster_id, digest: Default::default() }
}

/// Returns true if a SYN with this cluster id is an [`invitation`].
pub(crate) fn is_invitation(cluster_id: &str) -> bool {
    cluster_id.starts_with(TAG)
}

/// Returns the summary in the cluster id of an [`invitation`], if it has a valid one.
pub(crate) fn read(cluster_id: &str) -> Option<Summary> {
    u64::from_str_radix(cluster_id.strip_prefix(TAG)?, 16).ok().map(Summary)
}

#[cfg(test)]
mod tests {
    use chitchat::Serializable;

    use super::*;

    fn of(versions: &[(u128, u64, u64)]) -> Summary {
        Summary::of(versions.iter().map(|entry| (NodeId(entry.0), Incarnation(entry.1), entry.2)))
    }

    #[test]
    fn the_format_never_changes() {
        let summary = of(&[(1 << 64 | 2, 3, 4), (5, 6, 7)]);
        let bytes = invitation(Some(summary)).serialize_to_vec();
        assert_eq!(bytes, b"\x53\xb0\0\0\0\0\x16\0sum/1/d6e9af5dcf43bd0f");
        assert_eq!(bytes.len(), SUMMARY_BYTES);
        assert_eq!(read("sum/1/d6e9af5dcf43bd0f"), Some(summary));
        assert_eq!(invitation(None).serialize_to_vec(), b"\x53\xb0\0\0\0\0\x06\0sum/1/");
        assert_eq!((read("sum/1/"), read("sum/1/§")), (None, None));
    }

    #[test]
    fn every_field_counts_but_the_order_does_not() {
        let summary = of(&[(1, 1, 5), (2, 1, 6)]);
        assert_eq!(summary, of(&[(2, 1, 6), (1, 1, 5)]));
        for other in [[(1, 1, 6), (2, 1, 5)], [(1, 2, 5), (2, 1, 6)], [(3, 1, 5), (2, 1, 6)]] {
            assert_ne!(summary, of(&other));
        }
    }
}
