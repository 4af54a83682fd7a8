//! A node's persistent state: the desired-state records, and counters whose values must never be reused.
//!
//! The store is one redb file in the data directory. A lock file restricts it to one process, and a dedicated thread
//! writes it. Queued writes are committed together (group commit), and each commit is synced with fsync before it is
//! acknowledged.
//!
//! After a failed write the file is never written or trusted again. Linux reports a failed write only once and then
//! serves data that never reached the disk, so later commits would be lost with it. The core, which has every record,
//! requests a new file ([`Store::rewrite`]); nothing is stored until that succeeds.
//!
//! A file that is damaged, has a newer format or is not a store is rejected and left unmodified: it is checked through
//! an in-memory overlay before it is opened for writing. Every node has all records, so recovery is always the same:
//! move the file aside and join again.
//!
//! ```text
//! check.rs    verifies every page through overlay.rs before the file is opened for writing
//! cipher.rs   encrypts the values
//! content.rs  writes a complete store to a new file
//! format.rs   on-disk tables, keys and values
//! header.rs   rolls back a failed commit
//! open.rs     directory, lock, first creation
//! writer.rs   the writer thread and group commit
//! ```

use std::path::{Path, PathBuf};

use membership::id::Incarnation;
use membership::record::{Key, Record};
use membership::time::Wall;
use tokio::sync::{mpsc, oneshot, watch};

mod check;
mod cipher;
mod content;
mod error;
mod format;
mod header;
mod open;
mod overlay;
mod writer;

#[cfg(test)]
mod tests;

pub use error::{OpenError, WriteError};
pub use format::FORMAT;
pub use open::{DataDirectory, STORE_FILE};

use cipher::Cipher;

/// Capacity of the write queue. Callers wait when it is full.
pub const WRITE_QUEUE: usize = 256;

/// A stored record that cannot be read. It stays in the store until a valid copy from another node replaces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRecord {
    /// `None` if the key is unreadable too.
    pub key: Option<Key>,
    pub reason: String,
}

/// An open store. Cheap to share by reference. Dropping it flushes the queued writes and closes the file.
#[derive(Debug)]
pub struct Store {
    // Both are `Some` until `drop`.
    queue: Option<mpsc::Sender<writer::Request>>,
    thread: Option<std::thread::JoinHandle<()>>,
    dir: PathBuf,
    cipher: Cipher,
    failed: watch::Receiver<bool>,
}

impl Store {
    /// Opens the store in the directory with `key`, or creates it. Reads the whole file once. This blocks, so call it
    /// before the core loop starts.
    ///
    /// # Errors
    /// [`OpenError`]; nothing in the directory was changed.
    pub fn open_in(directory: DataDirectory, key: &[u8; 32]) -> Result<Self, OpenError> {
        let (dir, cipher) = (directory.dir.clone(), Cipher::new(key));
        let (database, path) = directory.open(&cipher)?;
        let (failing, failed) = watch::channel(false);
        let writer =
            writer::Writer::new(database, path.clone(), cipher.clone(), directory, failing)
                .map_err(|e| OpenError::from_redb(&path, "read", e))?;
        let (queue, requests) = mpsc::channel(WRITE_QUEUE);
        let thread = std::thread::Builder::new()
            .name("shoal-store".into())
            .spawn(move || writer.run(requests))
            .map_err(|e| OpenError::from_io(&dir, "start a thread for", &e))?;
        Ok(Self { queue: Some(queue), thread: Some(thread), dir, cipher, failed })
    }

    #[cfg(test)]
    fn open(dir: &Path) -> Result<Self, OpenError> {
        Self::open_in(DataDirectory::lock(dir)?, &tests::KEY)
    }

    fn encrypt_rows(&self, records: &[Record]) -> Result<Vec<format::Row>, WriteError> {
        let encrypt = |record| {
            let format::Row { key, value } = format::record_row(record)?;
            Ok(format::Row { value: self.cipher.encrypt(&key, &value), key })
        };
        records.iter().map(encrypt).collect()
    }

    /// Loads all readable records, and lists the unreadable ones.
    ///
    /// # Errors
    /// [`WriteError`] when the file as a whole cannot be read.
    pub async fn load_records(&self) -> Result<(Vec<Record>, Vec<DamagedRecord>), WriteError> {
        self.call(|reply| writer::Request::LoadRecords { reply }).await
    }

    /// Writes records atomically, each replacing any record under its key. `Ok` means that they survive a power
    /// failure.
    ///
    /// # Errors
    /// [`WriteError`] indicates whether the disk or a record caused the failure. Existing data is intact. After a disk
    /// failure nothing is stored until [`Store::rewrite`] succeeds.
    pub async fn put(&self, records: Vec<Record>) -> Result<(), WriteError> {
        let rows = self.encrypt_rows(&records)?;
        self.write(writer::Change::Records(rows)).await.map(drop)
    }

    /// Replaces the file after a failed write. The new file contains `records`, which must be the complete set, and the
    /// store's other contents.
    ///
    /// # Errors
    /// Same as [`Store::put`]. Existing data stays on disk, and the call can be retried.
    pub async fn rewrite(&self, records: Vec<Record>) -> Result<(), WriteError> {
        let rows = self.encrypt_rows(&records)?;
        self.call(|reply| writer::Request::Rewrite { rows, reply }).await
    }

    /// True from a failed write until [`Store::rewrite`] succeeds.
    pub fn failed(&self) -> watch::Receiver<bool> {
        self.failed.clone()
    }

    /// Deletes each record only if exactly that record is still stored under its key, so that purging an old tombstone
    /// cannot delete a newer write.
    ///
    /// # Errors
    /// Same as [`Store::put`].
    pub async fn purge(&self, records: Vec<Record>) -> Result<(), WriteError> {
        let rows = self.encrypt_rows(&records)?;
        self.write(writer::Change::Purge(rows)).await.map(drop)
    }

    /// Allocates an incarnation that this node has never used. It exceeds both the previous one and the wall clock, so
    /// a disk restored from a backup repeats none. It is on disk before it is returned.
    ///
    /// # Errors
    /// Same as [`Store::put`].
    pub async fn next_incarnation(&self, now: Wall) -> Result<Incarnation, WriteError> {
        self.write(writer::Change::NextIncarnation(now)).await.map(Incarnation)
    }

    /// Reads one of the daemon's metadata values.
    ///
    /// # Errors
    /// Same as [`Store::load_records`].
    pub async fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, WriteError> {
        let name = format::meta_name(name);
        let value = self.call(|reply| writer::Request::Meta { name: name.clone(), reply }).await?;
        Ok(value.and_then(|value| self.cipher.decrypt(name.as_bytes(), &value)))
    }

    /// Sets one of the daemon's metadata values, of at most [`format::MAX_META_BYTES`].
    ///
    /// # Errors
    /// Same as [`Store::put`].
    pub async fn set_meta(&self, name: &str, value: Vec<u8>) -> Result<(), WriteError> {
        if value.len() > format::MAX_META_BYTES {
            return Err(WriteError::TooLarge {
                subject: format!("the value '{name}'"),
                reason: format!("{} bytes, at most {}", value.len(), format::MAX_META_BYTES),
            });
        }
        let name = format::meta_name(name);
        let value = self.cipher.encrypt(name.as_bytes(), &value);
        self.write(writer::Change::Meta(name, value)).await.map(drop)
    }

    /// The store's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    async fn write(&self, change: writer::Change) -> Result<u64, WriteError> {
        self.call(|reply| writer::Request::Write { change, reply }).await
    }

    async fn call<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<Result<T, WriteError>>) -> writer::Request,
    ) -> Result<T, WriteError> {
        let (reply, response) = oneshot::channel();
        let queue = self.queue.as_ref().ok_or(WriteError::Closed)?;
        queue.send(request(reply)).await.map_err(|_| WriteError::Closed)?;
        response.await.unwrap_or(Err(WriteError::Closed))
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // Closing the queue stops the thread after the queued writes. Joining it releases the lock, so that the store
        // can be reopened immediately.
        drop(self.queue.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
