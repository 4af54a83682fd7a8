//! Opens a store in a directory: takes the lock, then checks the file or creates it.

use std::fs::{DirBuilder, DirEntry, File, Metadata, OpenOptions, Permissions};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::geteuid;
use redb::{Builder, Database};
use shoal_files::AtomicFile;

use super::OpenError;
use super::check::check;
use super::cipher::Cipher;
use super::content::StoreContent;

/// The store's file in the data directory.
pub const STORE_FILE: &str = "store.redb";
const LOCK_FILE: &str = "lock";

/// redb's cache size. It is small because the core keeps all records in memory.
pub(super) const CACHE_BYTES: usize = 1024 * 1024;

/// A data directory under an exclusive lock. The kernel releases the lock when the process exits for any reason.
#[derive(Debug)]
pub struct DataDirectory {
    pub(super) dir: PathBuf,
    _lock: Flock<File>,
}

impl DataDirectory {
    /// Locks the directory, and creates it if it is missing.
    ///
    /// # Errors
    /// The directory cannot be written, or another process has locked it.
    pub fn lock(dir: &Path) -> Result<Self, OpenError> {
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
        Ok(Self { dir: dir.to_owned(), _lock: lock(dir)? })
    }

    /// Checks that a new key may be generated.
    ///
    /// # Errors
    /// The directory has an encrypted store, whose key is therefore lost.
    pub fn check_needs_no_key(&self) -> Result<(), OpenError> {
        let path = self.dir.join(STORE_FILE);
        if path.exists() && check(&path)?.is_some() {
            return Err(OpenError::OtherKey { path });
        }
        Ok(())
    }

    /// Opens the store for writing, and returns the database and its path.
    pub(super) fn open(&self, cipher: &Cipher) -> Result<(Database, PathBuf), OpenError> {
        let path = self.dir.join(STORE_FILE);
        match path.symlink_metadata() {
            Ok(_) => match check(&path)? {
                Some(key) if key == cipher.fingerprint => {}
                Some(_) => return Err(OpenError::OtherKey { path }),
                // A new file, so that no free page keeps a plain value.
                None => StoreContent::encrypt(&open_checked(&path)?, cipher)
                    .and_then(|(content, rows)| content.write_atomically(&path, &rows))
                    .map_err(|e| OpenError::from_redb(&path, "encrypt", e))?,
            },
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                StoreContent { key: cipher.fingerprint, ..StoreContent::default() }
                    .write_atomically(&path, &[])
                    .map_err(|e| OpenError::from_redb(&path, "create", e))?;
            }
            Err(e) => return Err(OpenError::from_io(&path, "stat", &e)),
        }
        // Remove any temporary file that a power failure left behind.
        let _ = AtomicFile::remove_stale(&path);
        Ok((open_checked(&path)?, path))
    }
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
