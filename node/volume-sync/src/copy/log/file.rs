//! The format of a log file: a header with the bundle's directories, followed by one record for each round.
//!
//! ```text
//! each of these: its length (4, little endian)  its encoding  checksum (8)  zeros up to a multiple of 4,096 bytes
//! ```
//!
//! The whole file is written when it is created, so that syncing a record need not change the file system's metadata. No
//! two records share a block, so a torn write cannot damage an acknowledged one. Each batch starts again after the header.
//! A checksum is seeded with the previous one, so the log ends at a torn record, or at one that an earlier batch has left.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::journal::sync_directory;
use crate::mark::StoredMark;
use crate::{Dirs, Error, Position, crash};

const PREFIX: &str = ".shoal-log-";
const BLOCK: usize = 4096;
const FILE_BYTES: u64 = 2 << 20;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Header {
    /// The data directory and the metadata directory of each volume.
    members: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Versioned for Header {
    const TAG: u8 = b'G';
    const VERSION: u8 = 1;
    const LIMIT: usize = 256 << 10;
}

/// The state of a volume before the first round of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Base {
    pub(super) mark: StoredMark,
    pub(super) seal: u64,
}

/// One volume's share of a round.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) base: Base,
    /// The difference, as it was received.
    pub(super) stream: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) position: Position,
    /// In the order of the header's members.
    pub(super) parts: Vec<Part>,
}

impl Versioned for Record {
    const TAG: u8 = b'W';
    const VERSION: u8 = 1;
    const LIMIT: usize = 512 << 10;
}

/// The place of the next record.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cursor {
    offset: u64,
    /// That of the previous record.
    checksum: u64,
}

impl Cursor {
    /// Returns the blocks that store a value here, and the place after them.
    fn encode<T: Versioned>(self, value: &T) -> Result<(Vec<u8>, Self), Error> {
        let value = wire::encode(value).map_err(|error| Error::Damaged(error.to_string()))?;
        let checksum = XxHash3_64::oneshot_with_seed(self.checksum, &value);
        let len = (value.len() as u32).to_le_bytes();
        let mut blocks = [&len[..], &value, &checksum.to_le_bytes()].concat();
        blocks.resize(blocks.len().next_multiple_of(BLOCK), 0);
        let offset = self.offset + blocks.len() as u64;
        Ok((blocks, Self { offset, checksum }))
    }

    /// Reads the value here and moves past it. Returns `None` at the end of the log.
    fn read<T: Versioned>(&mut self, file: &File) -> io::Result<Option<T>> {
        let read = |len: usize, at: u64| {
            let mut bytes = vec![0; len];
            match file.read_exact_at(&mut bytes, at) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
                read => read.map(|()| Some(bytes)),
            }
        };
        let len = read(4, self.offset)?.and_then(|bytes| bytes.try_into().ok());
        let len = len.map_or(0, u32::from_le_bytes) as usize;
        if len == 0 || len > T::LIMIT {
            return Ok(None);
        }
        let Some(bytes) = read(len + 8, self.offset + 4)? else { return Ok(None) };
        let (value, stored) = bytes.split_at(len);
        let checksum = XxHash3_64::oneshot_with_seed(self.checksum, value);
        if stored != checksum.to_le_bytes() {
            return Ok(None);
        }
        *self = Self { offset: self.offset + (len + 12).next_multiple_of(BLOCK) as u64, checksum };
        // A log of a later version is ignored.
        Ok(wire::decode(value).ok())
    }
}

/// An open log. Dropping it releases its lock.
#[derive(Debug)]
pub(super) struct LogFile {
    pub(super) path: PathBuf,
    file: File,
    /// Empty if the file's creation was interrupted.
    pub(super) members: Vec<Dirs>,
    /// The place of the first record.
    pub(super) start: Cursor,
}

impl LogFile {
    /// Creates a durable log without records, and returns it locked.
    pub(super) fn create(directory: &Path, members: Vec<Dirs>) -> Result<Self, Error> {
        let bytes = |path: &Path| path.as_os_str().as_bytes().to_vec();
        let paths = members.iter().map(|dirs| (bytes(&dirs.data), bytes(&dirs.meta_dir)));
        let (header, start) = Cursor::default().encode(&Header { members: paths.collect() })?;
        let id = start.checksum ^ UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
        let path = directory.join(format!("{PREFIX}{id:016x}"));
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path);
        let file = file.map_err(Error::file("create", &path))?;
        let log = Self { path, file, members, start };
        log.lock()?;
        if let Err(error) = log.prewrite(&header) {
            // Otherwise it is removed as unused.
            let _ = fs::remove_file(&log.path);
            return Err(Error::file("write", &log.path)(error));
        }
        sync_directory(directory).map(|()| log)
    }

    fn prewrite(&self, header: &[u8]) -> io::Result<()> {
        // Without a header it looked unused, and may have been removed before it was locked.
        if self.file.metadata()?.nlink() == 0 {
            return Err(io::ErrorKind::NotFound.into());
        }
        crash::point();
        self.file.write_all_at(header, 0)?;
        // A larger write gets larger pages in the cache, which some file systems write back as a whole.
        let mut offsets = (self.start.offset..FILE_BYTES).step_by(BLOCK);
        offsets.try_for_each(|offset| self.file.write_all_at(&[0; BLOCK], offset))?;
        self.file.sync_all()
    }

    /// Returns the paths of the logs in a directory.
    pub(super) fn list(directory: &Path) -> Result<Vec<PathBuf>, Error> {
        let entries = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let entries = entries.map_err(Error::file("read", directory))?.into_iter();
        let logs =
            entries.filter(|entry| entry.file_name().as_bytes().starts_with(PREFIX.as_bytes()));
        Ok(logs.map(|entry| entry.path()).collect())
    }

    /// Opens a log for reading, which also works on a disk that has become read-only. Returns `None` if it is missing.
    pub(super) fn open(path: &Path) -> Result<Option<Self>, Error> {
        Self::load(path, File::open(path))
    }

    pub(super) fn open_for_writing(path: &Path) -> Result<Option<Self>, Error> {
        Self::load(path, File::options().read(true).write(true).open(path))
    }

    fn load(path: &Path, file: io::Result<File>) -> Result<Option<Self>, Error> {
        let file = match file {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(Error::file("open", path))?,
        };
        let mut start = Cursor::default();
        let header: Option<Header> = start.read(&file).map_err(Error::file("read", path))?;
        let to_path = |bytes: &[u8]| PathBuf::from(OsStr::from_bytes(bytes));
        let members = header.iter().flat_map(|header| &header.members);
        let members =
            members.map(|(data, meta)| Dirs { data: to_path(data), meta_dir: to_path(meta) });
        Ok(Some(Self { path: path.into(), file, members: members.collect(), start }))
    }

    pub(super) fn lock(&self) -> Result<(), Error> {
        self.file.lock().map_err(Error::file("lock", &self.path))
    }

    pub(super) fn try_lock(&self) -> bool {
        self.file.try_lock().is_ok()
    }

    /// Reads the records of the latest batch. Each has one part for each member.
    pub(super) fn records(&self) -> impl Iterator<Item = Result<Record, Error>> {
        let mut cursor = self.start;
        std::iter::from_fn(move || {
            let is_complete = |record: &Record| record.parts.len() == self.members.len();
            let record = cursor.read(&self.file).map(|record| record.filter(is_complete));
            record.map_err(Error::file("read", &self.path)).transpose()
        })
    }

    /// Writes and syncs a record, and returns the place after it. Returns `None` if it does not fit.
    pub(super) fn write(&self, at: Cursor, record: &Record) -> Result<Option<Cursor>, Error> {
        let (blocks, next) = at.encode(record)?;
        if next.offset > FILE_BYTES {
            return Ok(None);
        }
        crash::point();
        self.file.write_all_at(&blocks, at.offset).map_err(Error::file("write", &self.path))?;
        crash::point();
        self.file.sync_data().map_err(Error::file("sync", &self.path))?;
        Ok(Some(next))
    }
}

impl Drop for LogFile {
    fn drop(&mut self) {
        // Closing the file is not enough while a process that was just forked has it open too.
        let _ = self.file.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Mark;

    #[test]
    fn disk_format_is_stable() {
        let header = Header { members: vec![(b"/d".to_vec(), b"/m".to_vec())] };
        let (blocks, start) = Cursor::default().encode(&header).unwrap();
        let golden = [9, 0, 0, 0, b'G', 1, 1, 2, b'/', b'd', 2, b'/', b'm'];
        let checksum = XxHash3_64::oneshot(&golden[4..]);
        assert_eq!(blocks, [&golden[..], &checksum.to_le_bytes(), &[0; 4075]].concat());

        let mark = StoredMark { mark: Mark::Copy(Position { epoch: 7, round: 3 }), last: Some(5) };
        let parts = vec![Part { base: Base { mark, seal: 6 }, stream: vec![8, 255] }];
        let record = Record { position: Position { epoch: 7, round: 4 }, parts };
        let (blocks, end) = start.encode(&record).unwrap();
        let golden = [14, 0, 0, 0, b'W', 1, 7, 4, 1, 0, 7, 3, 1, 5, 6, 2, 8, 255];
        let checksum = XxHash3_64::oneshot_with_seed(checksum, &golden[4..]);
        assert_eq!(blocks, [&golden[..], &checksum.to_le_bytes(), &[0; 4070]].concat());
        assert_eq!(end.offset, 8192);
    }
}
