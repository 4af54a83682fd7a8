//! Keeps the host of a replaced member from bringing its old data back.
//!
//! The member of a group restarts without a majority. A host that returns may therefore begin a term before it has heard that its
//! member was replaced, and that record overwrites the replacement's. So each replacement begins a *generation*, whose terms are
//! also stored under a key that the hosts of earlier generations never write. The term of the highest generation counts.
//! The same holds for an unfenced writer whose volume an operator has moved with `force-promote`.

use membership::clock::Stamp;
use membership::record::{AUTOMATIC, Key, Record};
use membership::registers::Registers;
use serde::{Deserialize, Serialize};
use shoal_model::record_keys::volume_generation;

use super::WriterTerm;

/// The body of a generation's record. The term is nested, so that nothing takes the record for a second term.
#[derive(Serialize, Deserialize)]
struct GenerationBody {
    v: u16,
    latest_term: WriterTerm,
}

/// The first generation has no record of its own, because nothing precedes it.
pub(super) fn record_of(term: &WriterTerm) -> Option<(Key, Vec<u8>)> {
    if term.generation == 0 {
        return None;
    }
    let body = GenerationBody { v: 1, latest_term: term.clone() };
    let mut bytes = serde_json::to_vec(&body).unwrap_or_default();
    bytes.push(AUTOMATIC);
    Some((volume_generation(&term.volume, term.generation), bytes))
}

pub(super) fn decode(record: &Record) -> Option<WriterTerm> {
    let body: GenerationBody = serde_json::from_slice(record.body.as_deref()?).ok()?;
    Some(body.latest_term)
}

/// Returns the term of the highest generation, which is `stored` unless that is outdated.
pub(super) fn latest(stored: (Stamp, WriterTerm), registers: &Registers) -> (Stamp, WriterTerm) {
    let read = |generation| {
        let record = registers.get(&volume_generation(&stored.1.volume, generation))?;
        Some((record.stamp, decode(record)?))
    };
    let later = (stored.1.generation.saturating_add(1)..u32::MAX).map_while(read).last();
    later.unwrap_or(stored)
}

#[cfg(test)]
mod tests {
    use membership::id::{CellId, NodeId};
    use membership::time::Wall;

    use super::*;
    use crate::desired::test_record;
    use crate::desired::writer_terms::WriterTerms;

    fn first_term() -> WriterTerm {
        WriterTerm::begin(None, "db-1", NodeId(1), 5, Wall(0))
    }

    #[test]
    fn the_record_of_a_generation_keeps_its_format() {
        assert_eq!(record_of(&first_term()), None);
        let (_, body) = record_of(&first_term().replaced_on(NodeId(2), 7, Wall(9))).unwrap();
        let expected = r#"{"v":1,"latest_term":{"v":1,"volume":"db-1","writer":WRITER,"epoch":7,"since_ms":9,"copies":[],"whole":[],"lacks":{"5":{"writer":FORMER,"after":0}},"knows":[0,5,7],"generation":1,"starts_empty":true}}"#;
        let [former, writer] = [1, 2].map(|id| serde_json::to_string(&NodeId(id)).unwrap());
        let expected = expected.replace("FORMER", &former).replace("WRITER", &writer);
        assert_eq!(body, [expected.as_bytes(), &[AUTOMATIC]].concat());
        assert!(serde_json::from_slice::<WriterTerm>(&body).is_err());
    }

    #[test]
    fn the_first_task_ends_the_empty_start_even_with_the_epoch_of_the_replacement() {
        let replacement = first_term().replaced_on(NodeId(2), 7, Wall(0));
        for epoch in [7, 8] {
            let term = WriterTerm::begin(Some(&replacement), "db-1", NodeId(2), epoch, Wall(1));
            assert!(!term.starts_empty && term.follows_replacement && term.generation == 1);
        }
    }

    #[test]
    fn a_later_term_of_a_replaced_host_does_not_displace_the_replacement() {
        let second = first_term().replaced_on(NodeId(2), 7, Wall(0));
        let third = second.replaced_on(NodeId(3), 9, Wall(0));
        for replaced in [first_term(), second.clone()] {
            let restarted =
                WriterTerm::begin(Some(&replaced), "db-1", replaced.writer, 20, Wall(0));
            let mut registers = Registers::load(CellId(0), Vec::new());
            let mut terms = WriterTerms::default();
            for (ms, term) in (1..).zip([&first_term(), &second, &third, &restarted]) {
                for (key, body) in term.records() {
                    drop(registers.merge(test_record(key, ms, Some(body))));
                    terms.refresh(key.id, &registers);
                }
            }
            assert_eq!(terms.get("db-1"), Some(&third));
            assert_eq!(Vec::from_iter(WriterTerms::read(&registers).iter()), [&third]);
        }
    }
}
