//! A store's complete contents, and writing them to a new file.
//!
//! A file is never read again after a failed write or sync: its apparent contents may not be on disk, and later commits
//! would be lost with them. The core has every record in memory; the little other data is kept here so that the file
//! can be rewritten.

use std::collections::BTreeMap;
use std::path::Path;

use redb::{Builder, Database, ReadableDatabase, ReadableTable};
use shoal_files::AtomicFile;

use super::cipher::Cipher;
use super::format::{
    COUNTERS, FORMAT, FORMAT_COUNTER, INCARNATION_COUNTER, KEY_COUNTER, META, RECORDS, Row,
};
use super::open::CACHE_BYTES;

/// A store's contents apart from the records that the core has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StoreContent {
    /// The daemon's metadata values, by their keys in the file.
    pub(super) meta: BTreeMap<String, Vec<u8>>,
    /// The fingerprint of the key with which the values are encrypted.
    pub(super) key: u64,
    /// The last allocated incarnation.
    pub(super) incarnation: Option<u64>,
    /// Records that this version cannot read, by key. They are preserved, because another version may be able to.
    pub(super) unreadable: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl StoreContent {
    pub(super) fn read(database: &Database) -> Result<Self, redb::Error> {
        let transaction = database.begin_read()?;
        let mut meta = BTreeMap::new();
        for row in transaction.open_table(META)?.iter()? {
            let (name, value) = row?;
            meta.insert(name.value().to_owned(), value.value().to_vec());
        }
        let counters = transaction.open_table(COUNTERS)?;
        let incarnation = counters.get(INCARNATION_COUNTER)?.map(|number| number.value());
        let key = counters.get(KEY_COUNTER)?.map_or(0, |number| number.value());
        Ok(Self { meta, key, incarnation, unreadable: BTreeMap::new() })
    }

    /// Reads a store without encryption, and returns its content and all its records encrypted.
    pub(super) fn encrypt(
        plain: &Database,
        cipher: &Cipher,
    ) -> Result<(Self, Vec<Row>), redb::Error> {
        let mut content = Self { key: cipher.fingerprint, ..Self::read(plain)? };
        for (name, value) in &mut content.meta {
            *value = cipher.encrypt(name.as_bytes(), value);
        }
        let mut rows = Vec::new();
        for row in plain.begin_read()?.open_table(RECORDS)?.iter()? {
            let (key, value) = row?;
            let value = cipher.encrypt(key.value(), value.value());
            rows.push(Row { key: key.value().to_vec(), value });
        }
        Ok((content, rows))
    }

    /// Atomically creates or replaces the store at `path` with this content and `records`. A power failure leaves
    /// either the old or the new state.
    pub(super) fn write_atomically(&self, path: &Path, records: &[Row]) -> Result<(), redb::Error> {
        // Records contain secrets, so the file is readable only by its owner.
        let draft = AtomicFile::new(path).map_err(redb::Error::Io)?;
        self.fill(draft.path(), records)?;
        draft.commit().map_err(redb::Error::Io)
    }

    /// Writes the database into an empty file, which redb treats as a new database.
    pub(super) fn fill(&self, path: &Path, records: &[Row]) -> Result<(), redb::Error> {
        let database = Builder::new().set_cache_size(CACHE_BYTES).create(path)?;
        let transaction = database.begin_write()?;
        {
            let mut counters = transaction.open_table(COUNTERS)?;
            counters.insert(FORMAT_COUNTER, FORMAT)?;
            counters.insert(KEY_COUNTER, self.key)?;
            if let Some(last) = self.incarnation {
                counters.insert(INCARNATION_COUNTER, last)?;
            }
            let mut meta = transaction.open_table(META)?;
            for (name, value) in &self.meta {
                meta.insert(name.as_str(), value.as_slice())?;
            }
            let mut table = transaction.open_table(RECORDS)?;
            for (key, value) in &self.unreadable {
                table.insert(key.as_slice(), value.as_slice())?;
            }
            for Row { key, value } in records {
                table.insert(key.as_slice(), value.as_slice())?;
            }
        }
        transaction.commit()?;
        Ok(())
    }
}
