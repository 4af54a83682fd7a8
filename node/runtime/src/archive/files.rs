//! The files of saved logs, one for each task, and their eviction.
//!
//! A file is named `TASK.GROUP`, so eviction decrypts nothing. It holds the length of the encrypted header in two bytes,
//! that header, and the encrypted log. The task's id is authenticated with both.
//!
//! The service that uses the most space loses its oldest log. Its failures count apart from its other tasks.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

use membership::id::TaskId;
use membership::record::Digest;
use membership::wire::{self, Versioned};
use nix::sys::statvfs::statvfs;
use shoal_model::spec::files::RedactedBytes;
use shoal_secrets::vault::Vault;

use super::format::{EndedTask, SavedLog};

const MAX_BYTES: u64 = 256 * 1024 * 1024;
const MAX_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
/// A smaller file counts as this size, which limits their number to 4,096.
pub(super) const MIN_FILE_BYTES: u64 = 64 * 1024;
/// The logs use at most one part in this many of the space that would be free without them.
const FREE_SPACE_PARTS: u64 = 10;

#[derive(Debug)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) vault: Vault,
}

struct Entry {
    path: PathBuf,
    task: TaskId,
    group: String,
}

/// A service's failed tasks are a group of their own, so that its successes do not displace them.
fn group(service: &str, has_failed: bool) -> String {
    format!("{:016x}", Digest::of_bytes(format!("{service} {has_failed}").as_bytes()).0 as u64)
}

impl Directory {
    /// Includes the temporary files that a crash has left.
    fn entries(&self) -> io::Result<Vec<Entry>> {
        let files = match fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            files => files?,
        };
        let entry = |file: fs::DirEntry| {
            let name = file.file_name();
            let (task, group) = name.to_str()?.split_once('.')?;
            Some(Entry { path: file.path(), task: task.parse().ok()?, group: group.to_owned() })
        };
        Ok(files.flatten().filter_map(entry).collect())
    }

    fn encrypt(&self, task: TaskId, value: &impl Versioned) -> io::Result<RedactedBytes> {
        let plain = wire::encode(value).map_err(io::Error::other)?;
        self.vault.encrypt(&task.to_string(), &plain).map_err(io::Error::other)
    }

    fn decrypt<T: Versioned>(&self, task: TaskId, bytes: Vec<u8>) -> io::Result<T> {
        let plain = self.vault.decrypt(&task.to_string(), &RedactedBytes::new(bytes));
        let plain =
            plain.map_err(|_| io::Error::other("it is damaged, or has another node's key"))?;
        wire::decode(&plain).map_err(io::Error::other)
    }

    /// Reads the header, and leaves the file at the log.
    fn open(&self, entry: &Entry) -> io::Result<(EndedTask, File)> {
        let (mut file, mut length) = (File::open(&entry.path)?, [0; 2]);
        file.read_exact(&mut length)?;
        let mut header = vec![0; u16::from_be_bytes(length).into()];
        file.read_exact(&mut header)?;
        Ok((self.decrypt(entry.task, header)?, file))
    }

    pub(super) fn write(&self, log: &SavedLog) -> io::Result<()> {
        let EndedTask { id, service_name, has_failed, .. } = &log.task;
        let (header, body) = (self.encrypt(*id, &log.task)?, self.encrypt(*id, log)?);
        let length = u16::try_from(header.bytes().len()).map_err(io::Error::other)?;
        let bytes = [&length.to_be_bytes()[..], header.bytes(), body.bytes()].concat();
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        self.prune(MIN_FILE_BYTES.max(bytes.len() as u64))?;
        let name = format!("{id}.{}", group(service_name, *has_failed));
        shoal_files::write_atomic(&self.path.join(name), &bytes)
    }

    pub(super) fn read(&self, task: TaskId) -> io::Result<Option<SavedLog>> {
        let is_complete = |entry: &Entry| entry.task == task && !entry.group.contains('.');
        let Some(entry) = self.entries()?.into_iter().find(is_complete) else { return Ok(None) };
        let mut body = Vec::new();
        self.open(&entry)?.1.take(2 * SavedLog::LIMIT as u64).read_to_end(&mut body)?;
        self.decrypt(task, body).map(Some)
    }

    pub(super) fn list(&self, service: &str) -> io::Result<Vec<EndedTask>> {
        let groups = [false, true].map(|has_failed| group(service, has_failed));
        let mut tasks = Vec::new();
        for entry in self.entries()?.iter().filter(|entry| groups.contains(&entry.group)) {
            match self.open(entry) {
                Ok((task, _)) => tasks.push(task),
                Err(error) => tracing::warn!(task = %entry.task, %error, "cannot read a saved log"),
            }
        }
        Ok(tasks)
    }

    /// Removes expired logs, and makes room for this many bytes.
    pub(super) fn prune(&self, room: u64) -> io::Result<()> {
        let disk = match statvfs(&self.path) {
            Err(nix::errno::Errno::ENOENT) => return Ok(()),
            disk => disk?,
        };
        self.evict(disk.blocks_available().saturating_mul(disk.fragment_size()), room)
    }

    /// The group that uses the most space loses its oldest log first.
    pub(super) fn evict(&self, free_bytes: u64, room: u64) -> io::Result<()> {
        let (mut files, mut actual) = (Vec::new(), 0);
        for entry in self.entries()? {
            let metadata = fs::metadata(&entry.path)?;
            let written = metadata.modified()?;
            if written.elapsed().is_ok_and(|age| age > MAX_AGE) {
                fs::remove_file(&entry.path)?;
            } else {
                actual += metadata.len();
                files.push((written, metadata.len().max(MIN_FILE_BYTES), entry));
            }
        }
        let limit = MAX_BYTES.min(free_bytes.saturating_add(actual) / FREE_SPACE_PARTS);
        // A log's rank is the space that it and the newer ones of its group use.
        files.sort_by_key(|(written, ..)| std::cmp::Reverse(*written));
        let mut used = BTreeMap::<String, u64>::new();
        let mut ranked = Vec::from_iter(files.into_iter().map(|(_, bytes, entry)| {
            let used = used.entry(entry.group).or_default();
            *used += bytes;
            (*used, bytes, entry.path)
        }));
        ranked.sort_by_key(|(rank, ..)| *rank);
        let mut total = room;
        for (_, bytes, path) in ranked {
            total += bytes;
            if total > limit {
                fs::remove_file(path)?;
            }
        }
        if room > limit { Err(io::Error::other("the disk is nearly full")) } else { Ok(()) }
    }
}
