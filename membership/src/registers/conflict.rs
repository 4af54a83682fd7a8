//! Conflicts: losing concurrent edits, kept until an operator dismisses them.
//!
//! A conflict record is derived from the losing record alone. Its key comes from the loser's key and digest, its stamp
//! and writer are the loser's, and its body is the encoded loser. Every node that detects the conflict creates the same
//! record, so no coordination is needed. Conflicts merge and replicate like other records, and are dismissed with a
//! tombstone.

use sha2::{Digest as _, Sha256};

use super::Registers;
use crate::record::{AUTOMATIC, Digest, Key, Kind, Record};
use crate::wire;

const NAMING_DOMAIN: &[u8] = b"shoal conflict 1\0";

/// A losing concurrent edit that has not been dismissed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The key of the conflict record. Writing a tombstone to it dismisses the conflict.
    pub id: Key,
    /// The register that was edited concurrently.
    pub key: Key,
    /// The losing edit, with its stamp and writer. A body of `None` was a deletion.
    pub loser: Record,
    /// Conflicts for the loser's ancestors. They are not listed separately, and should be dismissed with this one.
    pub covers: Vec<Key>,
}

/// Returns the conflict record if `loser` is concurrent with `winner` and has a different body.
pub(super) fn detect(winner: &Record, loser: &Record, loser_digest: Digest) -> Option<Record> {
    let is_reportable = match loser.key.kind {
        // These kinds never conflict. Conflicts are not edited, and completions have a single writer. The writers of
        // rollouts and hosts adapt to the winning record. A losing certificate is as good as the winner. Of two tokens,
        // the valid one is whichever `shoal token` prints.
        Kind::Conflict
        | Kind::Rollout
        | Kind::Completions
        | Kind::Certificate
        | Kind::Hosts
        | Kind::Entry => false,
        // For volumes, the automatic record names the writer, which follows from the slot's owner.
        Kind::Scale | Kind::Volume => {
            loser.body.as_ref().and_then(|body| body.last()) != Some(&AUTOMATIC)
        }
        Kind::Service
        | Kind::NodeSettings
        | Kind::Admission
        | Kind::Cluster
        | Kind::Network
        | Kind::Secret
        | Kind::Config => true,
    };
    let concurrent = !winner.ancestors.contains(&loser_digest);
    if !is_reportable || !concurrent || winner.body == loser.body {
        return None;
    }
    // The loser passed `check` on arrival, so it is within the size limit. Otherwise the conflict could be neither
    // stored nor sent.
    let body = wire::encode(loser).ok()?;
    Some(Record {
        cell: loser.cell,
        key: conflict_key(loser.key, loser_digest),
        stamp: loser.stamp,
        writer: loser.writer,
        ancestors: Vec::new(),
        body: Some(body),
    })
}

fn conflict_key(key: Key, digest: Digest) -> Key {
    let mut hash = Sha256::new();
    hash.update(NAMING_DOMAIN);
    hash.update(wire::canonical_bytes(&(key, digest)));
    let mut first = [0; 16];
    first.copy_from_slice(&hash.finalize()[..16]);
    Key { kind: Kind::Conflict, id: u128::from_be_bytes(first) }
}

/// Extracts the losing edit from a conflict record. Returns `None` if it was dismissed or does not match its key.
pub(super) fn loser_of(conflict: &Record) -> Option<Record> {
    let loser: Record = wire::decode(conflict.body.as_ref()?).ok()?;
    let genuine = loser.key.kind != Kind::Conflict
        && conflict.key == conflict_key(loser.key, loser.digest())
        && conflict.order() == loser.order()
        && conflict.cell == loser.cell
        && conflict.ancestors.is_empty();
    genuine.then_some(loser)
}

/// See [`Registers::conflicts`].
pub(super) fn open_conflicts(registers: &Registers) -> Vec<Conflict> {
    let losers: Vec<(Key, Record, Digest)> = registers
        .live(Kind::Conflict)
        .filter_map(|(_, record)| loser_of(record).map(|loser| (record.key, loser)))
        .map(|(id, loser)| {
            let digest = loser.digest();
            (id, loser, digest)
        })
        .collect();
    let is_ancestor = |key: &Key, digest: &Digest| {
        let by_winner = registers.get(key).is_some_and(|now| now.ancestors.contains(digest));
        by_winner || losers.iter().any(|(_, l, _)| l.key == *key && l.ancestors.contains(digest))
    };
    let mut conflicts: Vec<Conflict> = losers
        .iter()
        .filter(|(_, loser, digest)| !is_ancestor(&loser.key, digest))
        .map(|(id, loser, _)| {
            let covers = losers
                .iter()
                .filter(|(_, l, digest)| l.key == loser.key && loser.ancestors.contains(digest));
            Conflict {
                id: *id,
                key: loser.key,
                loser: loser.clone(),
                covers: covers.map(|(id, ..)| *id).collect(),
            }
        })
        .collect();
    conflicts.sort_by_key(|c| (c.key, c.loser.order(), c.id));
    conflicts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Stamp;
    use crate::id::{CellId, NodeId};

    fn count(ms: u64, body: &str) -> Record {
        Record {
            cell: CellId(0),
            key: Key { kind: Kind::Scale, id: 1 },
            stamp: Stamp { ms, counter: 0 },
            writer: NodeId(u128::from(ms)),
            ancestors: Vec::new(),
            body: Some(body.as_bytes().to_vec()),
        }
    }

    #[test]
    fn only_manual_replica_counts_create_conflicts() {
        let conflict_for =
            |loser: &Record| detect(&count(9, "{\"replicas\":5}"), loser, loser.digest());
        assert_eq!(conflict_for(&count(1, "{\"replicas\":3} ")), None);
        assert!(conflict_for(&count(1, "{\"replicas\":3}")).is_some());
    }
}
