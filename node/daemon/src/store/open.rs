//! Opens a store in a directory: takes the lock, then checks the file or creates it.

use std::fs::{DirBuilder, DirEntry, File, Metadata, OpenOptions, Permissions};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use files::AtomicFile;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::geteuid;
use redb::{Builder, Database};

use super::OpenError;
use super::check::check;
use super::content::StoreContent;

pub(super) const STORE_FILE: &str = "store.redb";
const LOCK_FILE: &str = "lock";

/// redb's cache size. It is small because the core keeps all records in memory.
pub(super) const CACHE_BYTES: usize = 1024 * 1024;

/// An exclusive lock on the data directory. The kernel releases it when the process exits for any reason.
#[derive(Debug)]
pub(super) struct Lock {
    _file: Flock<File>,
}

/// Opens the store for writing. Returns the database, its path and the directory lock.
pub(super) fn open(dir: &Path) -> Result<(Database, PathBuf, Lock), OpenError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|e| OpenError::from_io(dir, "create the directory", &e))?;
    if let Err(error) = restrict(dir) {
        tracing::warn!(
            "the data directory {} is accessible to other users: {error}. Give shoal a directory of its own, with mode 0700",
            dir.display()
        );
    }
    let lock = Lock { _file: lock(dir)? };
    let path = dir.join(STORE_FILE);
    match path.symlink_metadata() {
        Ok(_) => check(&path)?,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            StoreContent::default()
                .write_atomically(&path, &[])
                .map_err(|e| OpenError::from_redb(&path, "create", e))?;
        }
        Err(e) => return Err(OpenError::from_io(&path, "stat", &e)),
    }
    // Remove any temporary file that a power failure left behind.
    let _ = AtomicFile::remove_stale(&path);
    let database = open_checked(&path)?;
    Ok((database, path, lock))
}

/// Restricts an existing directory to its owner, unless it is shared: `--data-dir /tmp` must not lock other users out
/// of `/tmp`.
fn restrict(dir: &Path) -> std::io::Result<()> {
    const OTHERS: u32 = 0o077;
    const STICKY: u32 = 0o1000;
    let mode = dir.metadata()?.mode();
    if mode & OTHERS == 0 {
        return Ok(());
    }
    let is_private = |entry: DirEntry| {
        let is_own = |meta: Metadata| meta.uid() == geteuid().as_raw() && meta.mode() & OTHERS == 0;
        entry.file_name() == LOCK_FILE || entry.metadata().is_ok_and(is_own)
    };
    if mode & STICKY != 0 || !dir.read_dir()?.flatten().all(is_private) {
        return Err(std::io::Error::other("it is shared, so its mode was not changed"));
    }
    std::fs::set_permissions(dir, Permissions::from_mode(0o700))
}

/// Opens a file that has passed [`check`], or that this process has just written.
pub(super) fn open_checked(path: &Path) -> Result<Database, OpenError> {
    Builder::new()
        .set_cache_size(CACHE_BYTES)
        .open(path)
        .map_err(|e| OpenError::from_redb(path, "open", e.into()))
}

fn lock(dir: &Path) -> Result<Flock<File>, OpenError> {
    let path = dir.join(LOCK_FILE);
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path)
        .map_err(|e| OpenError::from_io(&path, "open the lock", &e))?;
    let mut lock = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => lock,
        Err((mut file, Errno::EWOULDBLOCK)) => {
            let mut text = String::new();
            let read = Read::by_ref(&mut file).take(20).read_to_string(&mut text);
            let pid = read.ok().and_then(|_| text.trim().parse().ok());
            return Err(OpenError::InUse { dir: dir.to_owned(), pid });
        }
        Err((_, errno)) => return Err(OpenError::from_io(&path, "lock", &errno.into())),
    };
    let mut write_pid = || -> std::io::Result<()> {
        lock.set_len(0)?;
        lock.rewind()?;
        writeln!(lock, "{}", std::process::id())
    };
    write_pid().map_err(|e| OpenError::from_io(&path, "write the lock", &e))?;
    Ok(lock)
}
