//! The store's writer thread, the only code that accesses the file once it is open.
//!
//! Queued writes share one transaction and therefore one fsync (group commit), so a hundred concurrent commands cost
//! little more than one. If a commit fails, all of its writes fail and the file is closed permanently: nothing is
//! written until [`Request::Rewrite`] has replaced it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use membership::record::Record;
use membership::time::Wall;
use redb::{Database, ReadableDatabase, ReadableTable};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::warn;

use super::cipher::Cipher;
use super::content::StoreContent;
use super::format::{self, COUNTERS, INCARNATION_COUNTER, META, RECORDS, Row};
use super::header::Header;
use super::open::{DataDirectory, open_checked};
use super::{DamagedRecord, WriteError};

/// Maximum number of changes per transaction. Further ones wait for the next.
const MAX_GROUP_CHANGES: usize = 128;
/// A transaction accepts no more changes once it reaches this size.
const MAX_GROUP_BYTES: usize = 8 * 1024 * 1024;

type Reply<T> = oneshot::Sender<Result<T, WriteError>>;

#[derive(Debug)]
pub(super) enum Change {
    Records(Vec<Row>),
    /// Deletes each row only if the stored value is identical.
    Purge(Vec<Row>),
    Meta(String, Vec<u8>),
    NextIncarnation(Wall),
}

#[derive(Debug)]
pub(super) enum Request {
    /// Replies with the allocated incarnation, or 0 for other changes.
    Write {
        change: Change,
        reply: Reply<u64>,
    },
    /// Replaces the file with a new one. `rows` is the complete set of records.
    Rewrite {
        rows: Vec<Row>,
        reply: Reply<()>,
    },
    LoadRecords {
        reply: Reply<(Vec<Record>, Vec<DamagedRecord>)>,
    },
    Meta {
        name: String,
        reply: Reply<Option<Vec<u8>>>,
    },
}

impl Change {
    fn bytes(&self) -> usize {
        match self {
            Self::Records(rows) | Self::Purge(rows) => rows.iter().map(|r| r.value.len()).sum(),
            Self::Meta(_, value) => value.len(),
            Self::NextIncarnation(_) => 0,
        }
    }
}

/// An open store.
#[derive(Debug)]
pub(super) struct Writer {
    /// The database, or the read or write error that closed it.
    database: Result<Database, WriteError>,
    header: Header,
    path: PathBuf,
    content: StoreContent,
    /// Whether the file is closed.
    failed: watch::Sender<bool>,
    cipher: Cipher,
    _lock: DataDirectory,
}

impl Writer {
    pub(super) fn new(
        database: Database,
        path: PathBuf,
        cipher: Cipher,
        lock: DataDirectory,
        failed: watch::Sender<bool>,
    ) -> Result<Self, redb::Error> {
        let content = StoreContent::read(&database)?;
        let header = Header::of(&path).map_err(redb::Error::Io)?;
        Ok(Self { database: Ok(database), header, path, content, failed, cipher, _lock: lock })
    }

    /// Serves requests until the queue is closed and empty.
    pub(super) fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        let mut next = requests.blocking_recv();
        while let Some(request) = next.take() {
            match request {
                Request::Write { change, reply } => {
                    let mut bytes = change.bytes();
                    let mut group = vec![(change, reply)];
                    while group.len() < MAX_GROUP_CHANGES && bytes < MAX_GROUP_BYTES {
                        match requests.try_recv() {
                            Ok(Request::Write { change, reply }) => {
                                bytes += change.bytes();
                                group.push((change, reply));
                            }
                            // A read waits for the group, so that it sees all earlier writes.
                            Ok(other) => {
                                next = Some(other);
                                break;
                            }
                            Err(_) => break,
                        }
                    }
                    self.write_group(group);
                }
                Request::Rewrite { rows, reply } => drop(reply.send(self.rewrite(&rows))),
                Request::LoadRecords { reply } => drop(reply.send(self.load_records())),
                Request::Meta { name, reply } => {
                    drop(reply.send(Ok(self.content.meta.get(&name).cloned())));
                }
            }
            if next.is_none() {
                next = requests.blocking_recv();
            }
        }
    }

    /// Closes the file, so that nothing more is written to it.
    fn close(&mut self, error: redb::Error) -> WriteError {
        let error = WriteError::from_redb(&self.path, error);
        self.database = Err(error.clone());
        self.failed.send_replace(true);
        error
    }

    fn roll_back(&mut self, error: redb::Error) -> WriteError {
        let error = self.close(error);
        if let Err(error) = self.header.restore() {
            warn!(%error, "cannot roll back a failed change; it may reappear after a restart");
        }
        error
    }

    fn write_group(&mut self, group: Vec<(Change, Reply<u64>)>) {
        let result = match &self.database {
            Ok(database) => match commit(database, &group) {
                // This reads from the page cache that the commit has just filled.
                Ok(allocated) => self.header.save().map(|()| allocated).map_err(redb::Error::Io),
                Err(error) => Err(error),
            }
            .map_err(|error| self.roll_back(error)),
            Err(closed) => Err(closed.clone()),
        };
        match result {
            Ok(allocated) => {
                for ((change, reply), number) in group.into_iter().zip(allocated) {
                    self.cache_change(change, number);
                    // The change is stored even if the caller is gone.
                    let _ = reply.send(Ok(number));
                }
            }
            Err(error) => {
                for (_, reply) in group {
                    let _ = reply.send(Err(error.clone()));
                }
            }
        }
    }

    /// Updates the in-memory copy of the data that the core does not have, after a committed change.
    fn cache_change(&mut self, change: Change, allocated: u64) {
        match change {
            Change::Records(rows) if !self.content.unreadable.is_empty() => {
                rows.iter().for_each(|row| _ = self.content.unreadable.remove(&row.key));
            }
            Change::Records(_) | Change::Purge(_) => {}
            Change::Meta(name, value) => _ = self.content.meta.insert(name, value),
            Change::NextIncarnation(_) => self.content.incarnation = Some(allocated),
        }
    }

    fn rewrite(&mut self, rows: &[Row]) -> Result<(), WriteError> {
        let (path, content) = (&self.path, &self.content);
        let renewed =
            content.write_atomically(path, rows).map_err(|e| WriteError::from_redb(path, e));
        let opened = renewed.and_then(|()| {
            let database = open_checked(path).map_err(|e| WriteError::from_open(path, e))?;
            let header = Header::of(path);
            self.header = header.map_err(|e| WriteError::from_redb(path, redb::Error::Io(e)))?;
            Ok(database)
        });
        self.failed.send_replace(opened.is_err());
        self.database = opened;
        self.database.as_ref().map(drop).map_err(Clone::clone)
    }

    fn load_records(&mut self) -> Result<(Vec<Record>, Vec<DamagedRecord>), WriteError> {
        let read = match &self.database {
            Ok(database) => read_records(database, &self.cipher).map_err(|e| self.close(e)),
            Err(closed) => Err(closed.clone()),
        };
        let (records, damaged, unreadable) = read?;
        self.content.unreadable = unreadable;
        Ok((records, damaged))
    }
}

fn commit(database: &Database, group: &[(Change, Reply<u64>)]) -> Result<Vec<u64>, redb::Error> {
    // redb's default durability is Immediate: commit returns after fsync.
    let transaction = database.begin_write()?;
    let mut allocated = Vec::with_capacity(group.len());
    {
        let mut records = transaction.open_table(RECORDS)?;
        let mut meta = transaction.open_table(META)?;
        let mut counters = transaction.open_table(COUNTERS)?;
        for (change, _) in group {
            let mut number = 0;
            match change {
                Change::Records(rows) => {
                    for row in rows {
                        records.insert(row.key.as_slice(), row.value.as_slice())?;
                    }
                }
                Change::Purge(rows) => {
                    for Row { key, value } in rows {
                        let same = records
                            .get(key.as_slice())?
                            .is_some_and(|stored| stored.value() == value.as_slice());
                        if same {
                            records.remove(key.as_slice())?;
                        }
                    }
                }
                Change::Meta(name, value) => {
                    meta.insert(name.as_str(), value.as_slice())?;
                }
                Change::NextIncarnation(now) => {
                    let last = counters.get(INCARNATION_COUNTER)?.map_or(0, |v| v.value());
                    number = last.saturating_add(1).max(now.0);
                    counters.insert(INCARNATION_COUNTER, number)?;
                }
            }
            allocated.push(number);
        }
    }
    transaction.commit()?;
    Ok(allocated)
}

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the readable records, the errors of the unreadable ones, and the raw rows of the latter.
fn read_records(
    database: &Database,
    cipher: &Cipher,
) -> Result<(Vec<Record>, Vec<DamagedRecord>, Rows), redb::Error> {
    let (mut records, mut damaged, mut unreadable) = (Vec::new(), Vec::new(), Rows::new());
    for row in database.begin_read()?.open_table(RECORDS)?.iter()? {
        let (key, value) = row?;
        let plain = cipher.decrypt(key.value(), value.value());
        match format::read_decrypted(key.value(), plain) {
            Ok(record) => records.push(record),
            Err(error) => {
                damaged.push(error);
                unreadable.insert(key.value().to_vec(), value.value().to_vec());
            }
        }
    }
    Ok((records, damaged, unreadable))
}
