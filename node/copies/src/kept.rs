//! What only this host has leaves its folder, so that a copy can come there, and is kept in another one.
//!
//! Wherever the power goes, all of it is in one of the two folders, and no mark stands beside a folder that it is not true of:
//!
//! 1. The mark goes. A folder with files and without a mark is somebody's own, and is kept again the next time.
//! 2. A note beside the other folder says that it belongs on the list of conflict copies.
//! 3. When both are on the disk, the folders change places.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with, syncfs};
use rustix::io::Errno;

use crate::journal::{remove_if_present, sync_directory};
use crate::{Copy, Error, crash};

const NOTE: &str = "unlisted";

/// A folder for what is kept, on the file system of the one that it comes from.
#[derive(Clone, Debug)]
pub struct Kept {
    root: PathBuf,
    note: PathBuf,
}

impl Kept {
    /// `beside` is as for [`Copy::open`].
    pub fn at(root: &Path, beside: &Path) -> Self {
        Self { root: root.into(), note: beside.join(NOTE) }
    }

    /// Takes all that is in a folder, which is empty and without a mark then. No [`Copy`] of it may be open.
    ///
    /// # Errors
    /// When the disk fails, or something is kept here already. The files are in one of the two folders.
    pub fn take(&self, root: &Path, beside: &Path) -> Result<(), Error> {
        if has_files(&self.root).map_err(Error::file("read", &self.root))? {
            return Err(Error::file("fill", &self.root)(io::ErrorKind::DirectoryNotEmpty.into()));
        }
        // A round that is half applied is finished.
        Copy::open(root, beside)?;
        fs::remove_dir_all(beside).map_err(Error::file("remove", beside))?;
        crash::point();
        self.prepare(root).map_err(Error::file("prepare", &self.root))?;
        crash::point();
        change_places(root, &self.root).map_err(Error::file("move", root))?;
        crash::point();
        self.sync_parents(root)
    }

    /// Moves the kept data into an empty, unmarked volume directory. After a crash the data is whole in one of the two
    /// directories, and calling this again finishes the job: it succeeds if nothing is kept here any more.
    ///
    /// # Errors
    /// When the disk fails, or the volume has files or a mark. Nothing is moved then.
    pub fn restore(&self, root: &Path, beside: &Path) -> Result<(), Error> {
        let is_occupied = has_files(root).map_err(Error::file("read", root))?;
        if is_occupied && !self.root.exists() {
            // A crash came between the two steps of a move without `RENAME_EXCHANGE`.
            fs::create_dir(&self.root).map_err(Error::file("make", &self.root))?;
        }
        if has_files(&self.root).map_err(Error::file("read", &self.root))? {
            if is_occupied || Copy::mark_of(beside)?.is_some() {
                let cause = io::Error::other("the volume is not empty and unmarked");
                return Err(Error::file("restore a conflict copy to", root)(cause));
            }
            crash::point();
            change_places(&self.root, root).map_err(Error::file("move", &self.root))?;
            crash::point();
        }
        self.sync_parents(root)?;
        remove_if_present(&self.note)
    }

    fn sync_parents(&self, root: &Path) -> Result<(), Error> {
        [root, &self.root].into_iter().filter_map(Path::parent).try_for_each(sync_directory)
    }

    fn prepare(&self, root: &Path) -> io::Result<()> {
        let empty = File::open(&self.root)?;
        self.note.parent().map(fs::create_dir_all).transpose()?;
        File::create(&self.note)?;
        look_alike(&self.root, root)?;
        // With what the container wrote last: that, too, is to be kept.
        Ok(syncfs(empty)?)
    }

    /// Whether data is kept here that belongs on the list of conflict copies.
    pub fn is_listed(&self) -> bool {
        self.note.exists() && has_files(&self.root).unwrap_or(true)
    }

    /// Takes the data off that list.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn dismiss(&self) -> Result<(), Error> {
        fs::remove_file(&self.note).map_err(Error::file("remove", &self.note))
    }
}

/// Exchanges a directory with an empty one.
fn change_places(full: &Path, empty: &Path) -> io::Result<()> {
    match renameat_with(CWD, full, CWD, empty, RenameFlags::EXCHANGE) {
        // ZFS before 2.2, for one, cannot do it in one step.
        Err(Errno::INVAL | Errno::NOSYS) => {
            fs::rename(full, empty)?;
            fs::create_dir(full)?;
            look_alike(full, empty)
        }
        changed => Ok(changed?),
    }
}

fn has_files(folder: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(folder)?.next().is_some())
}

fn look_alike(folder: &Path, model: &Path) -> io::Result<()> {
    let model = fs::metadata(model)?;
    chown(folder, Some(model.uid()), Some(model.gid()))?;
    fs::set_permissions(folder, model.permissions())
}
