//! Typed access to the records that share `Kind::Hosts`.
//!
//! Members of every version store and forward that kind. Its records cause no conflicts, restricted hosts do not receive them, and a
//! restore drops them. [`shoal_model::record_keys`] divides its ids among these types, whose bodies are JSON:
//!
//! | Bodies | Their keys are in |
//! | --- | --- |
//! | `HostsRecord` | `hosts::stored` |
//! | `Inventory` | `hosts::inventory` |
//! | `RunRequest`, `Progress` | `backups::stored` |
//! | `DeliveryLog`, `Silence` | [`super::notifications`] |
//! | `OperationRecord`, `DismissedHint` | [`super::operations`] |
//! | `Release`, `ReleaseSpecs` | [`super::releases`] |
//! | `MaintenancePage` | [`super::maintenance_pages`] |
//! | `SkipBody` | [`super::skipped_members`] |

use std::marker::PhantomData;
use std::ops::RangeInclusive;

use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_model::io::command::{CommandError, invalid};

/// The new body of a record. `None` deletes it.
pub(crate) type Write = (Key, Option<Vec<u8>>);

/// The key of a record whose body is a `T`.
pub(crate) struct TypedKey<T> {
    key: Key,
    body: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> TypedKey<T> {
    pub(crate) const fn new(key: Key) -> Self {
        Self { key, body: PhantomData }
    }

    pub(crate) fn untyped(&self) -> Key {
        self.key
    }

    /// Whether the record has a body, even one that is no `T`.
    pub(crate) fn exists(&self, registers: &Registers) -> bool {
        registers.get(&self.key).is_some_and(|record| !record.is_tombstone())
    }

    pub(crate) fn read(&self, registers: &Registers) -> Option<T> {
        decode(registers.get(&self.key)?)
    }

    pub(crate) fn write(&self, body: &T) -> Result<Write, CommandError> {
        let bytes = serde_json::to_vec(body).map_err(|error| invalid(error.to_string()))?;
        Ok((self.key, Some(bytes)))
    }

    pub(crate) fn delete(&self) -> Write {
        (self.key, None)
    }
}

/// The ids within `Kind::Hosts` that hold all records whose body is a `T`. Records of other types may lie between them.
pub(crate) struct TypedRange<T> {
    ids: RangeInclusive<u128>,
    body: PhantomData<T>,
}

impl<T: DeserializeOwned> TypedRange<T> {
    pub(crate) const fn new(ids: RangeInclusive<u128>) -> Self {
        Self { ids, body: PhantomData }
    }

    /// The bodies that are a `T`, in the order of their ids.
    pub(crate) fn read(self, registers: &Registers) -> Vec<T> {
        registers.live_within(Kind::Hosts, self.ids).filter_map(decode).collect()
    }
}

/// Returns `None` if the record is deleted, or its body is no `T`.
pub(crate) fn decode<T: DeserializeOwned>(record: &Record) -> Option<T> {
    serde_json::from_slice(record.body.as_deref()?).ok()
}
