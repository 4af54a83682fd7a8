//! A folder whose content somebody else may change at any time, or made up. Every name is opened part by part without
//! following a link, so that no name leads out of it.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Instant;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Statx, StatxFlags, openat, statx};
use rustix::io::Errno;

use crate::Error;
use crate::steps::Name;

/// What kind of thing a name stands for. Sockets and devices are `Other`, and so is where another file system begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Folder,
    File,
    Symlink,
    Pipe,
    Other,
}

/// What changes when something is changed, as far as time stamps can be believed; see [`crate::original`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) inode: u64,
    pub(crate) len: u64,
    pub(crate) links: u32,
    pub(crate) changed: (i64, u32),
    pub(crate) modified: (i64, u32),
}

#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) name: Name,
    pub(crate) kind: Kind,
    pub(crate) mode: u16,
    pub(crate) owner: u32,
    pub(crate) group: u32,
    /// Allocated size, in units of [`BLOCK`].
    pub(crate) blocks: u64,
    pub(crate) stamp: Stamp,
}

/// Bytes of the unit in which `stat` reports allocated size.
pub(crate) const BLOCK: u64 = 512;

/// The folder, opened once: it stays the same one whatever happens to its name.
#[derive(Debug)]
pub(crate) struct Tree {
    path: PathBuf,
    root: Rc<OwnedFd>,
    device: (u32, u32),
    /// The folder that was opened last. Files of one folder come one after the other.
    near: RefCell<Option<Near>>,
}

/// What another thread needs to look at the same folder.
#[derive(Debug)]
pub(crate) struct Root<'a> {
    path: &'a Path,
    root: BorrowedFd<'a>,
    device: (u32, u32),
}

impl Root<'_> {
    pub(crate) fn tree(&self) -> Result<Tree, Error> {
        let root = self.root.try_clone_to_owned().map_err(Error::file("open", self.path))?;
        let (path, device) = (self.path.to_owned(), self.device);
        Ok(Tree { path, root: Rc::new(root), device, near: RefCell::default() })
    }
}

/// A folder, by its name.
type Near = (Box<[u8]>, Rc<OwnedFd>);

/// Whether the error says that there is nothing of that name (any more).
pub(crate) fn is_gone(error: &io::Error) -> bool {
    [Errno::NOENT, Errno::NOTDIR, Errno::LOOP]
        .iter()
        .any(|gone| error.raw_os_error() == Some(gone.raw_os_error()))
}

const FOLDER: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

impl Tree {
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        let open = || {
            let root = rustix::fs::open(path, FOLDER, Mode::empty())?;
            let stat = statx(&root, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)?;
            Ok::<_, io::Error>((root, (stat.stx_dev_major, stat.stx_dev_minor)))
        };
        let (root, device) = open().map_err(Error::file("open", path))?;
        Ok(Self { path: path.to_owned(), root: Rc::new(root), device, near: RefCell::default() })
    }

    pub(crate) fn opened(&self) -> Root<'_> {
        Root { path: &self.path, root: self.root.as_fd(), device: self.device }
    }

    /// For messages.
    pub(crate) fn full(&self, name: &Name) -> PathBuf {
        if name.is_root() { self.path.clone() } else { self.path.join(name.path()) }
    }

    pub(crate) fn root(&self) -> &OwnedFd {
        &self.root
    }

    /// The folder of this name, which is empty for the whole.
    pub(crate) fn folder(&self, name: &[u8]) -> io::Result<Rc<OwnedFd>> {
        if name.is_empty() {
            return Ok(self.root.clone());
        }
        if let Some((near, folder)) = &*self.near.borrow()
            && **near == *name
        {
            return Ok(folder.clone());
        }
        let mut folder = self.root.clone();
        for part in name.split(|byte| *byte == b'/') {
            folder = Rc::new(openat(&folder, OsStr::from_bytes(part), FOLDER, Mode::empty())?);
        }
        *self.near.borrow_mut() = Some((name.into(), folder.clone()));
        Ok(folder)
    }

    /// Has to be called when a folder was removed: another one may get its name.
    pub(crate) fn forget_folders(&self) {
        *self.near.borrow_mut() = None;
    }

    /// The folder that holds it, and its name there.
    pub(crate) fn place<'a>(&self, name: &'a Name) -> io::Result<(Rc<OwnedFd>, &'a OsStr)> {
        let (parent, last) = name.split();
        Ok((self.folder(parent)?, OsStr::from_bytes(last)))
    }

    /// A regular file; anything else is as good as gone.
    pub(crate) fn file(&self, name: &Name, how: OFlags) -> io::Result<File> {
        let (folder, last) = self.place(name)?;
        // A pipe of that name must not make this wait.
        let how = how | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        // Reading is no use of the file. Only its owner and root may say so.
        let file = match openat(&folder, last, how | OFlags::NOATIME, Mode::empty()) {
            Err(Errno::PERM) => openat(&folder, last, how, Mode::empty())?,
            opened => opened?,
        };
        let file = File::from(file);
        if !file.metadata()?.is_file() {
            return Err(Errno::NOENT.into());
        }
        Ok(file)
    }

    /// What stands there now.
    pub(crate) fn look(&self, name: &Name) -> io::Result<Found> {
        let (folder, last) = self.place(name)?;
        Ok(Found { name: name.clone(), ..self.stat(&folder, last)? })
    }

    /// What stands there now, without its name. Of the folder itself where `last` is empty.
    pub(crate) fn stat(&self, folder: &OwnedFd, last: &OsStr) -> io::Result<Found> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH;
        let stat = statx(folder, last, flags, StatxFlags::BASIC_STATS)?;
        Ok(self.found(Name::default(), &stat))
    }

    /// Everything in it, itself included, ordered by name: what holds something comes before it.
    pub(crate) fn walk(&self, until: Option<Instant>) -> Result<Vec<Found>, Error> {
        let root = Name::default();
        let mut all = vec![self.look(&root).map_err(Error::file("read", &self.path))?];
        self.below(vec![root], &mut all, until)?;
        all.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }

    /// Everything in these folders.
    pub(crate) fn below(
        &self,
        mut folders: Vec<Name>,
        all: &mut Vec<Found>,
        until: Option<Instant>,
    ) -> Result<(), Error> {
        while let Some(folder) = folders.pop() {
            match self.list(&folder, all, &mut folders, until) {
                // Somebody removed it meanwhile.
                Err(Error::File { cause, .. }) if is_gone(&cause) && !folder.is_root() => {}
                listed => listed?,
            }
        }
        Ok(())
    }

    /// What is in a folder, and which folders are among it.
    pub(crate) fn list(
        &self,
        name: &Name,
        all: &mut Vec<Found>,
        folders: &mut Vec<Name>,
        until: Option<Instant>,
    ) -> Result<(), Error> {
        let failed = |cause: io::Error| Error::file("list", &self.full(name))(cause);
        let folder = self.folder(&name.0).map_err(failed)?;
        for (count, entry) in Dir::read_from(&folder).map_err(|e| failed(e.into()))?.enumerate() {
            if count % 256 == 0 && until.is_some_and(|until| Instant::now() > until) {
                return Err(Error::TooSlow);
            }
            let entry = entry.map_err(|e| failed(e.into()))?;
            let last = entry.file_name();
            if [&b"."[..], b".."].contains(&last.to_bytes()) {
                continue;
            }
            let stat =
                match statx(&folder, last, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::BASIC_STATS) {
                    Err(Errno::NOENT) => continue,
                    stat => stat.map_err(|e| failed(e.into()))?,
                };
            let mut found = self.found(name.child(last.to_bytes()), &stat);
            if !found.name.is_proper() {
                // Nobody can open it by its whole name either.
                found.kind = Kind::Other;
            }
            if found.kind == Kind::Folder {
                folders.push(found.name.clone());
            }
            all.push(found);
        }
        Ok(())
    }

    fn found(&self, name: Name, stat: &Statx) -> Found {
        let kind = match FileType::from_raw_mode(stat.stx_mode.into()) {
            _ if (stat.stx_dev_major, stat.stx_dev_minor) != self.device => Kind::Other,
            FileType::Directory => Kind::Folder,
            FileType::RegularFile => Kind::File,
            FileType::Symlink => Kind::Symlink,
            FileType::Fifo => Kind::Pipe,
            _ => Kind::Other,
        };
        Found {
            name,
            kind,
            mode: stat.stx_mode & 0o7777,
            owner: stat.stx_uid,
            group: stat.stx_gid,
            blocks: stat.stx_blocks,
            stamp: Stamp {
                inode: stat.stx_ino,
                len: stat.stx_size,
                links: stat.stx_nlink,
                changed: (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec),
                modified: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec),
            },
        }
    }
}
