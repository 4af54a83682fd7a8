//! Admission of hosts after a rotation of the join token.
//!
//! Rotations and approvals are immutable records, so no later write and no clock can undo them. A rotation lists the
//! members that its writer knew, and the nodes that it revokes. The rotations that no other supersedes are the *heads*.
//! A node is admitted if every head lists it or has an approval for it:
//!
//! - A host that joins with the current token receives the heads, and approves itself.
//! - A host that joined with an old token, through a member that had missed the rotation, is disconnected when that
//!   member learns of the rotation. It never sees a head, and stays *pending* until an operator approves it.
//!
//! An approval holds a hash of the node's id and the head's encrypted token, so it cannot be written without the head.
//!
//! Concurrent rotations leave several heads, each of which a revoked host may have received. The join token is then
//! derived from all of them.
//!
//! A rotation's key is the hash of its body, and it has no timestamp.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::record::{Digest, Record};
use serde::{Deserialize, Serialize};
use shoal_model::io::JoinPolicy;
use shoal_model::spec::files::RedactedBytes;

use super::stored::read_trust_record;

/// How many earlier rotations a rotation lists besides the heads. It matters only while records are missing.
const MAX_SUPERSEDED: usize = 32;

/// The body of an immutable record about hosts.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TrustRecord {
    Rotation(Rotation),
    Approval { node: NodeId, vouchers: BTreeSet<Digest> },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Rotation {
    v: u16,
    /// The encrypted token.
    secret: Vec<u8>,
    since_ms: u64,
    /// One more than that of any earlier rotation.
    generation: u64,
    supersedes: BTreeSet<Digest>,
    /// `None` in a rotation from before protocol 16, which had no approvals. The admission records then decide.
    members: Option<BTreeSet<NodeId>>,
    revokes: BTreeSet<NodeId>,
}

impl Rotation {
    fn id(&self) -> Digest {
        Digest::of_bytes(&self.secret)
    }

    /// The proof that `node` was approved by a node that knew this rotation.
    fn voucher(&self, node: NodeId) -> Digest {
        Digest::of_bytes(&[&self.secret[..], &node.0.to_be_bytes()].concat())
    }

    fn secret(&self) -> RedactedBytes {
        RedactedBytes::new(self.secret.as_slice())
    }
}

/// The decoded rotations and approvals.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trust {
    /// The rotations that no other supersedes, in the order of their ids. There are several after concurrent rotations.
    heads: Vec<Rotation>,
    /// Newest first.
    superseded: Vec<Rotation>,
    revoked: BTreeSet<NodeId>,
    approvals: BTreeMap<NodeId, BTreeSet<Digest>>,
}

impl Trust {
    /// Reads records of `Kind::Entry`.
    pub(crate) fn read<'r>(records: impl Iterator<Item = &'r Record>) -> Self {
        let (mut trust, mut rotations) = (Self::default(), BTreeMap::new());
        for record in records {
            let body = record.body.as_deref().unwrap_or_default();
            match read_trust_record(record.key, body) {
                Some(TrustRecord::Rotation(rotation)) => {
                    trust.revoked.extend(&rotation.revokes);
                    rotations.insert(rotation.id(), rotation);
                }
                Some(TrustRecord::Approval { node, vouchers }) => {
                    trust.approvals.entry(node).or_default().extend(vouchers);
                }
                None => {}
            }
        }
        let superseded: BTreeSet<Digest> =
            rotations.values().flat_map(|rotation| rotation.supersedes.iter().copied()).collect();
        (trust.superseded, trust.heads) =
            rotations.into_values().partition(|rotation| superseded.contains(&rotation.id()));
        trust.superseded.sort_by_key(|rotation| std::cmp::Reverse(rotation.generation));
        trust
    }

    pub(crate) fn revoked(&self) -> &BTreeSet<NodeId> {
        &self.revoked
    }

    pub(crate) fn rotations(&self) -> usize {
        self.heads.len() + self.superseded.len()
    }

    /// Whether no head needs an approval for the node.
    pub(crate) fn is_approved(&self, node: NodeId) -> bool {
        let vouchers = self.approvals.get(&node);
        self.heads.iter().all(|head| {
            head.members.as_ref().is_none_or(|members| members.contains(&node))
                || vouchers.is_some_and(|vouchers| vouchers.contains(&head.voucher(node)))
        })
    }

    pub(crate) fn approval(&self, node: NodeId) -> TrustRecord {
        let vouchers = self.heads.iter().map(|head| head.voucher(node)).collect();
        TrustRecord::Approval { node, vouchers }
    }

    /// Returns a rotation that supersedes all known ones.
    pub(crate) fn next_rotation(
        &self,
        secret: &RedactedBytes,
        since_ms: u64,
        members: BTreeSet<NodeId>,
        revokes: BTreeSet<NodeId>,
    ) -> Rotation {
        let earlier = || self.heads.iter().chain(self.superseded.iter().take(MAX_SUPERSEDED));
        Rotation {
            v: 1,
            secret: secret.bytes().to_vec(),
            since_ms,
            generation: earlier()
                .map(|rotation| rotation.generation.saturating_add(1))
                .max()
                .unwrap_or(1),
            supersedes: earlier().map(Rotation::id).collect(),
            members: Some(members),
            revokes,
        }
    }

    /// Returns `None` if the token has never been rotated. `recorded` has the nodes with an admission record, each with
    /// the time at which it left, if it has.
    pub(crate) fn join_policy(
        &self,
        recorded: &BTreeMap<NodeId, Option<u64>>,
        removed: &BTreeSet<NodeId>,
    ) -> Option<JoinPolicy> {
        let listed = self.heads.first()?.members.iter().flatten();
        // A member that left after the rotation may rejoin.
        let is_recorded = |node, head: &Rotation| {
            recorded.get(node).is_some_and(|left| left.is_none_or(|ms| ms >= head.since_ms))
        };
        // A rotation without a list of members admits the nodes that have an admission record.
        let unlisted = || self.heads.iter().filter(|head| head.members.is_none());
        let members = listed
            .chain(self.approvals.keys())
            .chain(recorded.keys())
            .filter(|node| !self.revoked.contains(node) && !removed.contains(node))
            .filter(|node| self.is_approved(**node))
            .filter(|node| unlisted().all(|head| is_recorded(*node, head)));
        Some(JoinPolicy {
            secrets: self.heads.iter().map(Rotation::secret).collect(),
            earlier: self.superseded.iter().take(MAX_SUPERSEDED).map(Rotation::secret).collect(),
            members: members.copied().collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use membership::id::CellId;

    use super::*;
    use crate::desired::stored::LATEST_ROTATION;

    fn record(body: &TrustRecord) -> Record {
        Record::immutable(CellId(0), NodeId(1), serde_json::to_vec(body).unwrap())
    }

    fn ids(numbers: &[u128]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    fn rotate(known: &[Record], secret: u8, members: &[u128], revokes: &[u128]) -> Record {
        let (trust, secret) = (Trust::read(known.iter()), RedactedBytes::new([secret]));
        let rotation = trust.next_rotation(&secret, 5, ids(members), ids(revokes));
        record(&TrustRecord::Rotation(rotation))
    }

    fn approve(known: &[Record], node: u128) -> Record {
        record(&Trust::read(known.iter()).approval(NodeId(node)))
    }

    /// The policy when nodes 1 to 5 have each recorded their own admission.
    fn policy(records: &[Record]) -> JoinPolicy {
        let recorded = (1..=5).map(|node| (NodeId(node), None)).collect();
        Trust::read(records.iter()).join_policy(&recorded, &ids(&[])).unwrap()
    }

    #[test]
    fn an_approval_counts_only_if_its_writer_knew_the_latest_rotation() {
        let mut records = vec![rotate(&[], 1, &[1, 2, 3], &[])];
        records.push(approve(&records, 4));
        assert_eq!(policy(&records).members, ids(&[1, 2, 3, 4]));
        let late = approve(&records, 5);
        records.push(rotate(&records, 2, &[1, 2, 4], &[3]));
        records.extend([late, approve(&records, 3)]);
        assert_eq!(policy(&records).members, ids(&[1, 2, 4]));
        records.push(approve(&records, 5));
        assert_eq!(policy(&records).members, ids(&[1, 2, 4, 5]));
    }

    #[test]
    fn concurrent_revocations_both_stand_and_both_tokens_are_needed() {
        let mut records = vec![rotate(&[], 1, &[1, 2, 4], &[3]), rotate(&[], 2, &[1, 2, 3], &[4])];
        let merged = policy(&records);
        assert_eq!((merged.members, merged.secrets.len()), (ids(&[1, 2]), 2));
        records.push(rotate(&records, 3, &[1, 2], &[]));
        let next = policy(&records);
        assert_eq!((next.secrets, next.earlier.len()), (vec![RedactedBytes::new([3])], 2));
    }

    #[test]
    fn rotation_of_protocol_8_admits_the_recorded_members() {
        let body = br#"{"v":1,"secret":[7],"since_ms":5}"#.to_vec();
        let stored =
            Record { key: LATEST_ROTATION, ..Record::immutable(CellId(0), NodeId(1), body) };
        let read = policy(&[stored]);
        assert_eq!(read.secrets, [RedactedBytes::new([7])]);
        assert_eq!(read.members, ids(&[1, 2, 3, 4, 5]));
    }

    #[test]
    fn stored_format_is_stable() {
        let body = rotate(&[], 7, &[1], &[2]).body.unwrap();
        assert_eq!(
            String::from_utf8(body).unwrap(),
            r#"{"rotation":{"v":1,"secret":[7],"since_ms":5,"generation":1,"supersedes":[],"members":[1],"revokes":[2]}}"#
        );
    }
}
