//! Late writes, which reach a file some time after they have set its timestamp.
//!
//! | way of writing | why the content lags behind the timestamp | how the write is caught |
//! | --- | --- | --- |
//! | `write`, and a buffered write of io_uring | It takes time. | It holds the inode's lock, which the pre-scan waits for. |
//! | asynchronous direct I/O | It is queued at the disk. No system call waits for it without changing the file. | as a late write |
//! | a store to a shared mapping | The page fault sets the time, and may then wait for the file system's journal. | as a late write |
//!
//! A file that is read in between has its new timestamp and its old content. A later round would then combine that content with
//! data that the program wrote after it saw the write complete, such as a database's checkpoint.
//!
//! So if a program may write late, its files are **suspects** until their stamps are confirmed, and every difference reads them
//! again. In a freeze, that finds each write whose completion the program has seen. One that is still in flight may be missing or
//! torn, as after a power failure.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::clock_steps::distance;

/// The files that may have a late write in flight at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LateWrites {
    /// A process may use asynchronous direct I/O, or cannot be inspected.
    AnyFile,
    /// Only the files with these inode numbers, which have a writable shared mapping.
    Mapped(HashSet<u64>),
}

impl LateWrites {
    pub fn none() -> Self {
        Self::Mapped(HashSet::new())
    }

    pub(crate) fn includes(&self, inode: u64) -> bool {
        match self {
            Self::AnyFile => true,
            Self::Mapped(inodes) => inodes.contains(&inode),
        }
    }
}

/// Inspects the programs that write to a volume. It may block.
pub type WriterProbe = Arc<dyn Fn() -> LateWrites + Send + Sync>;

/// Remembers when each file was last found to be exposed to late writes.
#[derive(Default)]
pub(crate) struct Suspects {
    /// `None` for a directory that only shoal writes to.
    probe: Option<WriterProbe>,
    any_file_at: Option<SystemTime>,
    mapped_at: HashMap<u64, SystemTime>,
}

impl fmt::Debug for Suspects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Suspects").field(&self.any_file_at).field(&self.mapped_at).finish()
    }
}

impl Suspects {
    pub(crate) fn set_probe(&mut self, probe: WriterProbe) {
        self.probe = Some(probe);
    }

    pub(crate) fn clear(&mut self) {
        self.any_file_at = None;
        self.mapped_at.clear();
    }

    /// Inspects the writers. Call it after the stamps are listed, and before the files are read: a write that set one of those
    /// stamps and is in flight during the read is then also in flight now.
    pub(crate) fn observe(&mut self) {
        let Some(probe) = &self.probe else { return };
        let (found, now) = (probe(), SystemTime::now());
        match found {
            LateWrites::AnyFile => self.any_file_at = Some(now),
            LateWrites::Mapped(inodes) => {
                self.mapped_at.extend(inodes.into_iter().map(|inode| (inode, now)));
            }
        }
    }

    /// Forgets the observations whose writes must have ended by `now`.
    pub(crate) fn expire(&mut self, now: SystemTime, longest_write: Duration) {
        let is_recent = |at: &mut SystemTime| distance(now, *at) <= longest_write;
        self.any_file_at.take_if(|at| !is_recent(at));
        self.mapped_at.retain(|_, at| is_recent(at));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.any_file_at.is_none() && self.mapped_at.is_empty()
    }

    pub(crate) fn includes(&self, inode: u64) -> bool {
        self.any_file_at.is_some() || self.mapped_at.contains_key(&inode)
    }
}
