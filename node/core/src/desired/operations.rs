//! The records of unfinished operations, and of the dismissed hint about missing targets.
//!
//! They are `Kind::Hosts` records, which members of every version store and forward, which cause no conflicts, and which a
//! restore drops. They share their range of ids with silences, from which their bodies tell them apart.

use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use shoal_model::io::operations::OperationRecord;
use shoal_model::record_keys;

pub(crate) fn operation_key(name: &str) -> Key {
    record_keys::operation(name)
}

/// The hint is dismissed while this record exists.
pub(crate) fn hint_key() -> Key {
    record_keys::dismissed_hint()
}

fn decode(record: &Record) -> Option<OperationRecord> {
    serde_json::from_slice(record.body.as_deref()?).ok()
}

pub(crate) fn read_operation(registers: &Registers, name: &str) -> Option<OperationRecord> {
    decode(registers.get(&operation_key(name))?)
}

pub(crate) fn read_operations(registers: &Registers) -> Vec<OperationRecord> {
    registers.live_within(Kind::Hosts, record_keys::SHORT_IDS).filter_map(decode).collect()
}
