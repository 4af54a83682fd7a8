//! Validation that every record must pass before it is merged.

use crate::clock::{MAX_AHEAD, Stamp, TooFarAhead};
use crate::id::NodeId;
use crate::record::{Key, Kind, MAX_ANCESTORS, MAX_BODY_BYTES, Record};
use crate::time::{Millis, Wall};

use super::conflict;

/// Extra size allowed for a conflict's body, which contains an entire record.
const CONFLICT_EXTRA_BYTES: usize = 4 * 1024;
/// The exclusive upper bound of stamp counters; see [`Stamp::index`].
const COUNTER_LIMIT: u16 = 1 << 12;

/// The reason a record was rejected. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("a record written by node {writer} was refused: {reason}")]
    TooFarAhead { writer: NodeId, reason: TooFarAhead },
    #[error(
        "a record written by node {writer} was refused: its body is {bytes} bytes, but the limit is {limit}; nothing was changed"
    )]
    BodyTooLarge { writer: NodeId, bytes: usize, limit: usize },
    #[error(
        "a record written by node {writer} was refused: it lists {count} ancestors, but the limit is {MAX_ANCESTORS}; nothing was changed"
    )]
    TooManyAncestors { writer: NodeId, count: usize },
    #[error(
        "a record written by node {writer} was refused: the counter {} of its stamp is not below {COUNTER_LIMIT}; nothing was changed",
        stamp.counter
    )]
    BadStamp { writer: NodeId, stamp: Stamp },
    #[error(
        "a record written by node {writer} was refused: it is a conflict or an immutable record, and its body does not match its key; nothing was changed"
    )]
    NotAConflict { writer: NodeId },
}

impl Record {
    /// Validates a record from a peer, or a local draft, before it is merged.
    ///
    /// # Errors
    /// Returns the rule that the record violates.
    pub fn check(&self, wall: Wall) -> Result<(), Refusal> {
        let writer = self.writer;
        let ahead = Millis(self.stamp.ms.saturating_sub(wall.0));
        if ahead > MAX_AHEAD {
            return Err(Refusal::TooFarAhead { writer, reason: TooFarAhead { ahead } });
        }
        if self.stamp.counter >= COUNTER_LIMIT {
            return Err(Refusal::BadStamp { writer, stamp: self.stamp });
        }
        if self.ancestors.len() > MAX_ANCESTORS {
            return Err(Refusal::TooManyAncestors { writer, count: self.ancestors.len() });
        }
        // Like a conflict, an immutable record is named after its body.
        if self.key.is_immutable() && self.body.as_deref().map(Key::of_immutable) != Some(self.key)
        {
            return Err(Refusal::NotAConflict { writer });
        }
        let Some(body) = &self.body else { return Ok(()) };
        let extra = if self.key.kind == Kind::Conflict { CONFLICT_EXTRA_BYTES } else { 0 };
        let limit = MAX_BODY_BYTES + extra;
        if body.len() > limit {
            return Err(Refusal::BodyTooLarge { writer, bytes: body.len(), limit });
        }
        if self.key.kind == Kind::Conflict {
            let loser = conflict::loser_of(self).ok_or(Refusal::NotAConflict { writer })?;
            // The recursion is one level deep, since a conflict cannot contain a conflict.
            loser.check(wall)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Clock;
    use crate::id::CellId;
    use crate::record::Digest;
    use crate::registers::Registers;
    use crate::wire;

    const WALL: Wall = Wall(1_800_000_000_000);
    const KEY: Key = Key { kind: Kind::Service, id: 7 };

    fn record(key: Key, body: Vec<u8>) -> Record {
        Record {
            cell: CellId(0),
            key,
            stamp: Stamp { ms: WALL.0, counter: 0 },
            writer: NodeId(1),
            ancestors: Vec::new(),
            body: Some(body),
        }
    }

    #[test]
    fn each_violation_has_its_own_error() {
        assert_eq!(record(KEY, vec![1]).check(WALL), Ok(()));

        let mut ahead = record(KEY, vec![]);
        ahead.stamp.ms += 30_001;
        assert!(matches!(ahead.check(WALL), Err(Refusal::TooFarAhead { .. })));

        let mut counter = record(KEY, vec![]);
        counter.stamp.counter = 4096;
        assert!(matches!(counter.check(WALL), Err(Refusal::BadStamp { .. })));

        let mut ancestors = record(KEY, vec![]);
        ancestors.ancestors = vec![Digest(1); MAX_ANCESTORS + 1];
        assert!(matches!(ancestors.check(WALL), Err(Refusal::TooManyAncestors { count: 33, .. })));

        let large = record(KEY, vec![0; MAX_BODY_BYTES + 1]);
        assert!(matches!(large.check(WALL), Err(Refusal::BodyTooLarge { .. })));
    }

    #[test]
    fn conflict_body_must_match_its_key() {
        let id = Key { kind: Kind::Conflict, id: 3 };
        let refused = Err(Refusal::NotAConflict { writer: NodeId(1) });
        assert_eq!(record(id, b"not a record".to_vec()).check(WALL), refused);
        let other = wire::encode(&record(KEY, vec![1])).unwrap();
        assert_eq!(record(id, other).check(WALL), refused);
        // A tombstone dismisses a conflict and has no body.
        let mut dismissal = record(id, vec![]);
        dismissal.body = None;
        assert_eq!(dismissal.check(WALL), Ok(()));
    }

    #[test]
    fn immutable_record_cannot_be_changed_and_ignores_clocks() {
        let revocation = Record::immutable(CellId(0), NodeId(1), b"revoked".to_vec());
        assert_eq!(revocation.key.id, 0xcbb47f186df233e48b09d241ee4defb8);
        assert_eq!(revocation.check(Wall(0)), Ok(()));
        for body in [None, Some(b"admitted".to_vec())] {
            assert!(Record { body, ..revocation.clone() }.check(WALL).is_err());
        }
    }

    #[test]
    fn largest_record_and_its_conflict_can_be_encoded() {
        let mut registers = Registers::new(CellId(u16::MAX));
        let key = Key { kind: Kind::Config, id: u128::MAX };
        let mut edits = [1, 2].map(|byte| record(key, vec![byte; MAX_BODY_BYTES]));
        for (edit, writer) in edits.iter_mut().zip([u128::MAX - 1, u128::MAX]) {
            edit.ancestors = vec![Digest(u128::MAX); MAX_ANCESTORS];
            edit.writer = NodeId(writer);
            edit.stamp.counter = COUNTER_LIMIT - 1;
        }
        registers.merge(edits[0].clone());
        let conflict = registers.merge(edits[1].clone()).conflict.unwrap();
        for sent in [&edits[0], &conflict] {
            assert_eq!(sent.check(WALL), Ok(()));
            assert!(wire::encode(sent).is_ok());
        }
    }

    #[test]
    fn write_is_not_confirmed_by_a_record_its_writer_would_reject() {
        let mut registers = Registers::new(CellId(0));
        let of = |kind| record(Key { kind, ..KEY }, vec![1]);
        assert!(!registers.can_confirm(&of(Kind::Volume)));
        for ahead in [1_000, 3_600_000] {
            for kind in [Kind::Volume, Kind::Service] {
                let mut current = of(kind);
                (current.stamp.ms, current.body) = (WALL.0 + ahead, Some(vec![2]));
                registers.merge(current.clone());
                assert!(registers.can_confirm(&current));
            }
            assert_eq!(registers.can_confirm(&of(Kind::Volume)), ahead == 1_000);
        }
        // A losing edit can be confirmed once its conflict record exists.
        assert!(!registers.can_confirm(&of(Kind::Service)));
        assert!(registers.merge(of(Kind::Service)).conflict.is_some());
        assert!(registers.can_confirm(&of(Kind::Service)));
    }

    #[test]
    fn future_stamp_blocks_drafts_only_for_its_own_key() {
        let future = Stamp { ms: WALL.0 + 60_000, counter: 0 };
        let mut registers = Registers::new(CellId(0));
        registers.merge(Record { stamp: future, ..record(KEY, vec![0]) });
        let mut clock = Clock::starting_after(future);
        let mut draft = |key| registers.draft(key, Some(vec![1]), NodeId(1), &mut clock, WALL);
        assert!(matches!(draft(KEY), Err(Refusal::TooFarAhead { .. })));
        let other_key = draft(Key { id: KEY.id + 1, ..KEY });
        assert!(other_key.is_ok_and(|record| record.is_some_and(|r| r.stamp < future)));
    }
}
