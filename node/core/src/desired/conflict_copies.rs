//! Records of conflict copies: data that exists on one host only and is not part of the volume's current history.
//!
//! The host that has the data writes the [`ConflictCopyRecord`] and keeps its [`Measurements`] current. An operator's
//! removal is a separate [`Discard`] record, so that it cannot lose against a measurement, and waits for a host that is
//! down.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::record::{AUTOMATIC, Key, Kind};
use membership::registers::Registers;
use membership::time::{Millis, Wall};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_model::record_keys;
use shoal_model::spec::volumes::is_partial_copy;

/// A published expiry time may differ from the current estimate by this much before the record is rewritten.
const EXPIRY_TOLERANCE: Millis = Millis(3_600_000);

/// A conflict copy: an engine volume on one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictCopyRecord {
    pub v: u16,
    /// The volume from which it was split off.
    #[serde(rename = "of")]
    pub volume: String,
    /// The name of the conflict copy's own volume.
    #[serde(rename = "kept", alias = "partial")]
    pub name: String,
    pub host: NodeId,
    pub since_ms: u64,
}

impl ConflictCopyRecord {
    pub(crate) fn key(host: NodeId, name: &str) -> Key {
        record_keys::conflict_copy(host, name)
    }

    /// Returns the stored form.
    ///
    /// A partial copy has its name under another key. A release that does not know such copies ignores the record, because it
    /// would promote the copy.
    pub(crate) fn stored_with(&self, measurements: Measurements) -> Vec<u8> {
        #[derive(Serialize)]
        struct Body<'a> {
            #[serde(flatten)]
            copy: &'a ConflictCopyRecord,
            #[serde(flatten)]
            measurements: Measurements,
        }
        #[derive(Serialize)]
        struct PartialBody<'a> {
            v: u16,
            of: &'a str,
            partial: &'a str,
            host: NodeId,
            since_ms: u64,
            #[serde(flatten)]
            measurements: Measurements,
        }
        if !self.is_partial() {
            return stored(&Body { copy: self, measurements });
        }
        let Self { v, ref volume, ref name, host, since_ms } = *self;
        stored(&PartialBody { v, of: volume, partial: name, host, since_ms, measurements })
    }

    /// Whether the copy has only the files that differed from the volume's.
    pub(crate) fn is_partial(&self) -> bool {
        is_partial_copy(&self.name)
    }

    /// Tells an operator what the copy is, and what can be done with it.
    pub(crate) fn describe(&self, host: &str) -> String {
        let Self { name, volume, .. } = self;
        if self.is_partial() {
            return format!(
                "VOLUME {name}: a partial conflict copy on {host}, with only those files of volume {volume} that differed. It cannot be promoted. Inspect it with `shoal volume export {name} | tar -tv`, or delete it with `shoal volume rm {name}`"
            );
        }
        format!(
            "VOLUME {name}: a conflict copy on {host}, with data of volume {volume} that no other host has. Inspect it with `shoal volume export {name} | tar -tv`, make it the current data with `shoal volume promote {name}`, or delete it with `shoal volume rm {name}`"
        )
    }

    pub(crate) fn all(registers: &Registers) -> impl Iterator<Item = (u128, Self)> + '_ {
        bodies(registers)
    }
}

/// Additional keys of a [`ConflictCopyRecord`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Measurements {
    /// The size of the data, if it has been measured.
    pub(crate) bytes: Option<u64>,
    pub(crate) expires_ms: Option<u64>,
    /// The data comes from an archive or a backup, and not from the volume.
    #[serde(rename = "imported", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_imported: bool,
}

impl Measurements {
    pub(crate) fn read(registers: &Registers, id: u128) -> Self {
        let body = registers
            .get(&Key { kind: Kind::Volume, id })
            .and_then(|record| record.body.as_deref());
        body.and_then(|body| serde_json::from_slice(body).ok()).unwrap_or_default()
    }
}

/// An operator's request to delete a conflict copy. Its host deletes the data, then this record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Discard {
    pub(crate) v: u16,
    pub(crate) discarded: ConflictCopyRecord,
}

impl Discard {
    pub(crate) fn key(copy: &ConflictCopyRecord) -> Key {
        record_keys::conflict_copy_removal(copy.host, &copy.name)
    }

    pub(crate) fn stored(&self) -> Vec<u8> {
        stored(self)
    }
}

/// Of two concurrent writes either may win, so the loser is not reported as a conflict.
fn stored(body: &impl Serialize) -> Vec<u8> {
    let mut bytes = serde_json::to_vec(body).unwrap_or_default();
    bytes.push(AUTOMATIC);
    bytes
}

fn bodies<T: DeserializeOwned>(registers: &Registers) -> impl Iterator<Item = (u128, T)> + '_ {
    registers.live(Kind::Volume).filter_map(|(id, record)| {
        Some((id, serde_json::from_slice(record.body.as_deref()?).ok()?))
    })
}

/// The keys of the records of all conflict copies, and of the requests to delete them.
pub(crate) fn list_keys(registers: &Registers) -> impl Iterator<Item = Key> {
    with_discarded(registers).flat_map(|(_, copy, _)| {
        [ConflictCopyRecord::key(copy.host, &copy.name), Discard::key(&copy)]
    })
}

/// Every conflict copy with its id and whether it has been discarded.
pub(crate) fn with_discarded(
    registers: &Registers,
) -> impl Iterator<Item = (u128, ConflictCopyRecord, bool)> {
    let mut all: BTreeMap<u128, (ConflictCopyRecord, bool)> =
        ConflictCopyRecord::all(registers).map(|(id, copy)| (id, (copy, false))).collect();
    for (_, Discard { discarded: copy, .. }) in bodies(registers) {
        all.insert(ConflictCopyRecord::key(copy.host, &copy.name).id, (copy, true));
    }
    all.into_iter().map(|(id, (copy, discarded))| (id, copy, discarded))
}

/// The expiry policy's decision about one conflict copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Never,
    /// The time is an estimate for display.
    Pending {
        remaining: Millis,
        at: Wall,
    },
    Due,
}

impl Expiry {
    /// `retained` is the time for which the host has had the copy, measured with a monotonic clock. The wall clock affects only
    /// the displayed time, so a wrong clock cannot delete data early. `published` is the time in the record.
    pub fn of(limit: Option<Millis>, retained: Millis, now: Wall, published: Option<Wall>) -> Self {
        let Some(limit) = limit else { return Self::Never };
        if retained >= limit {
            return Self::Due;
        }
        let remaining = Millis(limit.0 - retained.0);
        let estimate = Wall(now.0.saturating_add(remaining.0));
        // The published time is kept while it is close enough, so that the record is not rewritten for every estimate.
        let close = |at: &Wall| at.0.abs_diff(estimate.0) <= EXPIRY_TOLERANCE.0;
        Self::Pending { remaining, at: published.filter(close).unwrap_or(estimate) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::writer_terms::WriterTerm;

    #[test]
    fn the_stored_forms_never_change_and_are_not_mistaken_for_each_other() {
        let host = NodeId(u128::MAX);
        let copy = ConflictCopyRecord {
            v: 1,
            volume: "db".into(),
            name: "db.kept-1".into(),
            host,
            since_ms: 9,
        };
        let host = serde_json::to_string(&host).unwrap();
        let keys = format!(r#""v":1,"of":"db","kept":"db.kept-1","host":{host},"since_ms":9"#);
        let measured = copy.stored_with(Measurements { bytes: Some(5), ..Measurements::default() });
        assert_eq!(measured, format!(r#"{{{keys},"bytes":5,"expires_ms":null}} "#).as_bytes());
        assert_eq!(serde_json::from_slice::<ConflictCopyRecord>(&measured).unwrap(), copy);
        let released = serde_json::from_str::<Measurements>(&format!("{{{keys}}}"));
        assert_eq!(released.unwrap(), Measurements::default());

        let discard = Discard { v: 1, discarded: copy }.stored();
        assert_eq!(discard, format!(r#"{{"v":1,"discarded":{{{keys}}}}} "#).as_bytes());
        assert!(serde_json::from_slice::<ConflictCopyRecord>(&discard).is_err());
        assert!(serde_json::from_slice::<WriterTerm>(&discard).is_err());
        assert!(
            serde_json::from_slice::<crate::desired::volumes::SharedVolumeBody>(&discard).is_err()
        );
    }

    #[test]
    fn an_older_release_cannot_read_the_record_of_a_partial_copy() {
        #[derive(Debug, Deserialize)]
        struct Released {
            #[serde(rename = "kept")]
            _name: String,
        }
        let copy = |name: &str| {
            let (volume, name) = ("db".to_owned(), name.to_owned());
            ConflictCopyRecord { v: 1, volume, name, host: NodeId(1), since_ms: 9 }
        };
        let (partial, host) = (copy("db.partial-1"), serde_json::to_string(&NodeId(1)).unwrap());
        let body = partial.stored_with(Measurements::default());
        let keys =
            format!(r#""v":1,"of":"db","partial":"db.partial-1","host":{host},"since_ms":9"#);
        assert_eq!(body, format!(r#"{{{keys},"bytes":null,"expires_ms":null}} "#).as_bytes());
        assert_eq!(serde_json::from_slice::<ConflictCopyRecord>(&body).unwrap(), partial);
        assert!(serde_json::from_slice::<Released>(&body).is_err());
        assert!(serde_json::from_slice::<WriterTerm>(&body).is_err());
        assert!(
            serde_json::from_slice::<crate::desired::volumes::SharedVolumeBody>(&body).is_err()
        );

        let whole = copy("db.partial-1.kept-2").stored_with(Measurements::default());
        assert!(serde_json::from_slice::<Released>(&whole).is_ok());
    }

    #[test]
    fn only_the_retained_time_makes_a_copy_expire() {
        let (day, now) = (Millis(86_400_000), Wall(1_000));
        assert_eq!(Expiry::of(None, day * 9_999, now, None), Expiry::Never);
        assert_eq!(Expiry::of(Some(day), day, Wall(0), None), Expiry::Due);
        let pending = |at| Expiry::Pending { remaining: day, at };
        let at = Wall(now.0 + day.0);
        assert_eq!(Expiry::of(Some(day * 2), day, now, None), pending(at));
        assert_eq!(Expiry::of(Some(day * 2), day, Wall(5_000), Some(at)), pending(at));
        let wrong_clock = Expiry::of(Some(day * 2), day, Wall(u64::MAX), Some(at));
        assert_eq!(wrong_clock, pending(Wall(u64::MAX)));
    }
}
