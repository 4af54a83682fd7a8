//! Atomic, crash-safe file replacement.
//!
//! The file is written under a temporary name, synced and renamed, and then its directory is synced. Reading it back
//! proves nothing about the disk: the kernel reports a failed write once, to the descriptors open at the time, and
//! keeps serving the lost data from the page cache. The file therefore stays open from before the first write until the
//! sync, and is never renamed if the sync fails.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// A temporary file that atomically replaces its target on [`AtomicFile::commit`]. It is removed if dropped before
/// that.
#[derive(Debug)]
pub struct AtomicFile {
    target: PathBuf,
    path: PathBuf,
    file: File,
    committed: bool,
}

impl AtomicFile {
    /// Creates an empty file next to `target`, accessible only to its owner.
    ///
    /// # Errors
    /// Returns any IO error; `target` is unchanged.
    pub fn new(target: &Path) -> io::Result<Self> {
        // A file left by a crash may have any content and permissions.
        Self::remove_stale(target)?;
        Self::create(target, Self::temp_path(target))
    }

    /// Like [`AtomicFile::new`], in a directory where any existing file may be the user's. None is removed, so a crash leaves
    /// the temporary file behind.
    ///
    /// # Errors
    /// Returns any IO error; `target` is unchanged.
    pub fn among_user_files(target: &Path) -> io::Result<Self> {
        let mut path = Self::temp_path(target);
        loop {
            match Self::create(target, path.clone()) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    path = Self::temp_path(&path);
                }
                result => return result,
            }
        }
    }

    fn create(target: &Path, path: PathBuf) -> io::Result<Self> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(Self { target: target.to_owned(), path, file, committed: false })
    }

    fn temp_path(target: &Path) -> PathBuf {
        let mut path = target.as_os_str().to_owned();
        path.push(".new");
        path.into()
    }

    /// Removes the temporary file for `target` if a crash left one behind.
    ///
    /// # Errors
    /// Returns any IO error other than "not found".
    pub fn remove_stale(target: &Path) -> io::Result<()> {
        match std::fs::remove_file(Self::temp_path(target)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the temporary path, for writers that need a path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn file(&mut self) -> &mut File {
        &mut self.file
    }

    /// Durably replaces the target with this file.
    ///
    /// # Errors
    /// Returns any IO error. The target is then either the old file or the complete new one: only the directory sync
    /// can fail after the rename.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        std::fs::rename(&self.path, &self.target)?;
        self.committed = true;
        let dir = self.target.parent().filter(|dir| !dir.as_os_str().is_empty());
        File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if !self.committed {
            // If this fails, the next `AtomicFile::new` removes the file.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Atomically writes `bytes` to `path`, accessible only to its owner.
///
/// # Errors
/// See [`AtomicFile::commit`].
pub fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut pending = AtomicFile::new(path)?;
    pending.file().write_all(bytes)?;
    pending.commit()
}

/// Evicts a file from the page cache, so that the next read comes from the disk.
#[cfg(target_os = "linux")]
pub fn drop_page_cache(file: &File) {
    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

    // Sync first, because dirty pages cannot be evicted. Both errors are ignored: the caller reads next, and only the
    // data on disk matters.
    let _ = file.sync_all();
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests should panic at the point of failure")]

    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn replacement_is_atomic_and_uncommitted_write_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("some.file");
        // Left by a crash, and world-readable.
        std::fs::write(dir.path().join("some.file.new"), "half a").unwrap();
        write_atomic(&path, b"first").unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let mut pending = AtomicFile::new(&path).unwrap();
        pending.file().write_all(b"second").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"first");
        drop(pending);
        assert_eq!(std::fs::read(&path).unwrap(), b"first");
        assert_eq!(
            std::fs::read_dir(dir.path()).unwrap().count(),
            1,
            "the temporary file is removed"
        );
        write_atomic(&path, b"third").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"third");
    }
}
