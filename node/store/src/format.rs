//! The on-disk format: tables, keys and values.
//!
//! A record's key is its kind (one byte) and its id (16 bytes, big endian). Each value starts with the first 16 bytes
//! of the SHA-256 of the rest. redb's page checksums detect torn pages; this checksum detects a value that was altered
//! in any other way. The rest is the wire encoding, with its own tag and version. Since format 2, each value of the
//! tables `records` and `meta` is then [encrypted](super::cipher).

use membership::record::{Key, Kind, Record};
use membership::wire;
use redb::TableDefinition;
use sha2::{Digest, Sha256};

use super::{DamagedRecord, WriteError};

/// The store's format version. Higher versions are rejected.
pub const FORMAT: u64 = 2;
/// The format without encryption, which is migrated when it is opened.
pub(super) const PLAIN_FORMAT: u64 = 1;

pub(super) const RECORDS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("records");
pub(super) const META: TableDefinition<'static, &str, &[u8]> = TableDefinition::new("meta");
pub(super) const COUNTERS: TableDefinition<'static, &str, u64> = TableDefinition::new("counters");

pub(super) const FORMAT_COUNTER: &str = "format";
pub(super) const KEY_COUNTER: &str = "key";
pub(super) const INCARNATION_COUNTER: &str = "incarnation";

/// Maximum size of a metadata value.
pub(super) const MAX_META_BYTES: usize = 64 * 1024;

const KEY_BYTES: usize = 17;
const CHECKSUM_BYTES: usize = 16;

/// A key and value in their on-disk encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
}

/// Prefixes a daemon metadata key, so that it cannot collide with the store's own keys.
pub(super) fn meta_name(name: &str) -> String {
    format!("daemon/{name}")
}

// Explicit, because these numbers are stored on disk and must not depend on the order of the enum.
fn kind_byte(kind: Kind) -> u8 {
    match kind {
        Kind::Service => 0,
        Kind::Scale => 1,
        Kind::Rollout => 2,
        Kind::NodeSettings => 3,
        Kind::Admission => 4,
        Kind::Conflict => 5,
        Kind::Cluster => 6,
        Kind::Network => 7,
        Kind::Secret => 8,
        Kind::Config => 9,
        Kind::Volume => 10,
        Kind::Completions => 11,
        Kind::Certificate => 12,
        Kind::Hosts => 13,
        Kind::Entry => 14,
    }
}

const KINDS: [Kind; 15] = [
    Kind::Service,
    Kind::Scale,
    Kind::Rollout,
    Kind::NodeSettings,
    Kind::Admission,
    Kind::Conflict,
    Kind::Cluster,
    Kind::Network,
    Kind::Secret,
    Kind::Config,
    Kind::Volume,
    Kind::Completions,
    Kind::Certificate,
    Kind::Hosts,
    Kind::Entry,
];

pub(super) fn key_bytes(key: Key) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(KEY_BYTES);
    bytes.push(kind_byte(key.kind));
    bytes.extend_from_slice(&key.id.to_be_bytes());
    bytes
}

fn parse_key(bytes: &[u8]) -> Option<Key> {
    let (kind, id) = bytes.split_first()?;
    let id = u128::from_be_bytes(id.try_into().ok()?);
    KINDS.into_iter().find(|k| kind_byte(*k) == *kind).map(|kind| Key { kind, id })
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut out = [0; CHECKSUM_BYTES];
    out.copy_from_slice(&Sha256::digest(bytes)[..CHECKSUM_BYTES]);
    out
}

fn with_checksum(encoded: &[u8]) -> Vec<u8> {
    let mut value = checksum(encoded).to_vec();
    value.extend_from_slice(encoded);
    value
}

fn verify_checksum(value: &[u8]) -> Result<&[u8], String> {
    let Some((stored, encoded)) = value.split_at_checked(CHECKSUM_BYTES) else {
        return Err(format!("it has only {} bytes", value.len()));
    };
    if stored == checksum(encoded) {
        Ok(encoded)
    } else {
        Err("its checksum does not match".to_owned())
    }
}

pub(super) fn record_row(record: &Record) -> Result<Row, WriteError> {
    let encoded = wire::encode(record)
        .map_err(|e| WriteError::unencodable(format!("the record {:?}", record.key), &e))?;
    Ok(Row { key: key_bytes(record.key), value: with_checksum(&encoded) })
}

/// Reads a row whose value is `None` if it could not be decrypted.
pub(super) fn read_decrypted(key: &[u8], value: Option<Vec<u8>>) -> Result<Record, DamagedRecord> {
    let reason = "its checksum does not match";
    let value =
        value.ok_or_else(|| DamagedRecord { key: parse_key(key), reason: reason.into() })?;
    read_record(key, &value)
}

fn read_record(key: &[u8], value: &[u8]) -> Result<Record, DamagedRecord> {
    let parsed = parse_key(key);
    let damaged = |reason: String| DamagedRecord { key: parsed, reason };
    let encoded = verify_checksum(value).map_err(damaged)?;
    let record: Record = wire::decode(encoded).map_err(|e| damaged(e.to_string()))?;
    match parsed {
        Some(key) if key == record.key => Ok(record),
        _ => Err(damaged(format!("it is a record of {:?} under another key", record.key))),
    }
}

#[cfg(test)]
mod tests {
    use membership::clock::Stamp;
    use membership::id::{CellId, NodeId};

    use super::*;

    fn record(kind: Kind) -> Record {
        Record {
            cell: CellId(0),
            key: Key { kind, id: 0x0102 },
            stamp: Stamp { ms: 5, counter: 6 },
            writer: NodeId(7),
            ancestors: Vec::new(),
            body: Some(b"body".to_vec()),
        }
    }

    #[test]
    fn every_kind_has_a_unique_byte_and_round_trips() {
        for (n, kind) in KINDS.into_iter().enumerate() {
            assert_eq!(usize::from(kind_byte(kind)), n);
            let row = record_row(&record(kind)).unwrap();
            assert_eq!(read_record(&row.key, &row.value), Ok(record(kind)));
        }
    }

    /// Golden bytes: existing stores must stay readable.
    #[test]
    fn on_disk_encoding_is_stable() {
        let row = record_row(&record(Kind::Config)).unwrap();
        assert_eq!(hex::encode(&row.key), "0900000000000000000000000000000102");
        assert_eq!(hex::encode(&row.value[CHECKSUM_BYTES..]), GOLDEN_RECORD);
        assert_eq!(hex::encode(&row.value[..CHECKSUM_BYTES]), GOLDEN_SUM);
    }

    const GOLDEN_RECORD: &str = "02010009fb0201050607000104626f6479";
    const GOLDEN_SUM: &str = "43af3a72cd47cce16b04a2501ec9045c";

    #[test]
    fn any_flipped_bit_in_a_value_is_detected() {
        let row = record_row(&record(Kind::Service)).unwrap();
        for bit in 0..row.value.len() * 8 {
            let mut value = row.value.clone();
            value[bit / 8] ^= 1 << (bit % 8);
            let damaged = read_record(&row.key, &value).unwrap_err();
            assert_eq!(damaged.key, Some(record(Kind::Service).key));
        }
        for end in 0..row.value.len() {
            assert!(read_record(&row.key, &row.value[..end]).is_err());
        }
    }

    #[test]
    fn a_record_under_another_key_is_damage() {
        let row = record_row(&record(Kind::Service)).unwrap();
        let other = key_bytes(Key { kind: Kind::Service, id: 1 });
        assert!(read_record(&other, &row.value).unwrap_err().reason.contains("another key"));
        assert_eq!(read_record(b"x", &row.value).unwrap_err().key, None);
    }
}
