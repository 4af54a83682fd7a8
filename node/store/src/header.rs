//! Rolls back a failed commit.
//!
//! A commit whose sync failed may still be on disk, or reach it later. A change that was reported as failed must not
//! reappear after a restart, so the file's first sector, which points to the latest commit, is restored. redb is
//! copy-on-write, so the previous commit is intact.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// redb's header is 320 bytes (docs/design.md in redb). Disks write a sector atomically.
const SECTOR: usize = 512;

/// A copy of the store file's first sector after the last synced commit.
#[derive(Debug)]
pub(super) struct Header {
    file: File,
    bytes: [u8; SECTOR],
}

impl Header {
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(path)?;
        let mut header = Self { file, bytes: [0; SECTOR] };
        header.save()?;
        Ok(header)
    }

    /// Saves the current first sector.
    pub(super) fn save(&mut self) -> io::Result<()> {
        self.file.read_exact_at(&mut self.bytes, 0)
    }

    /// Restores the saved sector. On a failing disk this may fail too, and the change may then reappear after a
    /// restart.
    pub(super) fn restore(&self) -> io::Result<()> {
        self.file.write_all_at(&self.bytes, 0)?;
        self.file.sync_data()
    }
}
