//! Applies a difference to a directory.
//!
//! Applying is idempotent, so it can restart from the beginning after a crash: each step describes a final state, not a
//! change. A file that one step needs and a later step destroys is first hard-linked into a stash.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, Dir, FallocateFlags, FileType, Mode, OFlags, fallocate, linkat, mkdirat, mknodat,
    openat, symlinkat, unlinkat,
};
use rustix::io::Errno;

use crate::Error;
use crate::footprint::{Footprint, Watch};
use crate::metadata::FileMeta;
use crate::received::StepReader;
use crate::spool::Spool;
use crate::steps::{FileSource, RelPath, StreamStep};
use crate::tree::{Tree, is_gone};

/// Directory that holds the files moved by a difference, named by number.
#[derive(Debug)]
pub(crate) struct Stash(PathBuf);

impl Stash {
    pub(crate) fn new(meta_dir: &Path) -> Self {
        Self(meta_dir.join("aside"))
    }

    fn path(&self, number: u32) -> PathBuf {
        self.0.join(number.to_string())
    }

    /// Hard-links a file into the stash, or copies it if the file system cannot link it.
    pub(crate) fn add(&self, tree: &Tree, number: u32, name: &RelPath) -> Result<(), Error> {
        let failed = |error| Error::file("stash", &tree.full_path(name))(error);
        if number == 0 {
            std::fs::create_dir_all(&self.0).map_err(failed)?;
        }
        let (dir, last) = tree.locate(name).map_err(failed)?;
        match linkat(&dir, last, CWD, self.path(number), AtFlags::empty()) {
            Err(Errno::XDEV | Errno::MLINK | Errno::PERM) => {
                let mut file = tree.file(name, OFlags::RDONLY).map_err(failed)?;
                let mut copy = File::create_new(self.path(number)).map_err(failed)?;
                io::copy(&mut file, &mut copy).and_then(|_| copy.sync_all()).map_err(failed)
            }
            linked => linked.map_err(|error| failed(error.into())),
        }
    }

    /// Gives a stashed file a name in the copy. Links cannot cross subvolumes, but btrfs copies by sharing the blocks.
    fn restore(&self, number: u32, dir: &OwnedFd, name: &OsStr) -> io::Result<()> {
        match linkat(CWD, self.path(number), dir, name, AtFlags::empty()) {
            Err(Errno::XDEV) => {
                io::copy(&mut File::open(self.path(number))?, &mut create_file(dir, name)?)
                    .map(drop)
            }
            linked => Ok(linked?),
        }
    }

    pub(crate) fn exists(&self) -> bool {
        self.0.exists()
    }

    /// Makes the stash durable.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        if !self.exists() {
            return Ok(());
        }
        let meta_dir = self.0.parent().unwrap_or(&self.0);
        for dir in [&self.0, meta_dir] {
            let synced = File::open(dir).and_then(|dir| dir.sync_all());
            synced.map_err(Error::file("sync", dir))?;
        }
        Ok(())
    }

    pub(crate) fn clear(&self) -> Result<(), Error> {
        match std::fs::remove_dir_all(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(Error::file("remove", &self.0)(error))
            }
            _ => Ok(()),
        }
    }
}

/// A file that is being written.
struct OpenFile {
    name: RelPath,
    file: File,
    meta: FileMeta,
}

pub(crate) struct Applier<'a> {
    tree: Tree,
    stash: &'a Stash,
    spool: &'a Spool,
    watch: &'a mut Watch,
    open: Option<OpenFile>,
}

impl<'a> Applier<'a> {
    pub(crate) fn new(
        root: &Path,
        stash: &'a Stash,
        spool: &'a Spool,
        watch: &'a mut Watch,
    ) -> Result<Self, Error> {
        Ok(Self { tree: Tree::open(root)?, stash, spool, watch, open: None })
    }

    /// Applies all steps. `unjournaled` is given for a stream that was not read in advance: its footprint is then
    /// collected, and its files are stashed, during this call.
    pub(crate) fn apply_all(
        mut self,
        received: &mut StepReader<'_>,
        mut unjournaled: Option<&mut Footprint>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), Error> {
        if received.after().is_none() {
            let root = RelPath::default();
            let emptied = empty(&self.tree.dir(&root.0).map_err(Error::file("open", root.path()))?);
            emptied.map_err(Error::file("empty", &self.tree.full_path(&root)))?;
        }
        let mut reported = 0;
        while let Some(step) = received.next()? {
            if let Some(footprint) = &mut unjournaled {
                footprint.record(&step);
            }
            match &step {
                StreamStep::Stash { number, name } if unjournaled.is_some() => {
                    self.stash.add(&self.tree, *number, name)?;
                }
                _ => self.apply_step(&step, &received.bytes)?,
            }
            crate::crash::point();
            if received.bytes_read() != reported {
                reported = received.bytes_read();
                progress(reported);
            }
        }
        progress(received.bytes_read());
        self.finish_file()?;
        // This also flushes other processes' writes to the file system, but is faster than syncing more than a few
        // files.
        rustix::fs::syncfs(self.tree.root()).map_err(|error| {
            Error::file("sync", &self.tree.full_path(&RelPath::default()))(error.into())
        })
    }

    fn apply_step(&mut self, step: &StreamStep, bytes: &[u8]) -> Result<(), Error> {
        let (action, name) = match step {
            StreamStep::Data { .. }
            | StreamStep::Hole { .. }
            | StreamStep::Spooled { .. }
            | StreamStep::Allocate => {
                let Some(open) = &self.open else { return Ok(()) };
                let written = match *step {
                    StreamStep::Hole { at, len } => clear_range(&open.file, at, len),
                    StreamStep::Data { at, .. } => open.file.write_all_at(bytes, at),
                    StreamStep::Spooled { file, at, len } => self
                        .spool
                        .read(file, at, len)
                        .and_then(|bytes| open.file.write_all_at(&bytes, at)),
                    StreamStep::Allocate => allocate(&open.file),
                    _ => Ok(()),
                };
                return written.map_err(Error::file("write", &self.tree.full_path(&open.name)));
            }
            StreamStep::Begin { .. } | StreamStep::Stash { .. } | StreamStep::Trailer(_) => {
                return Ok(());
            }
            StreamStep::Remove { name } => ("remove", name),
            StreamStep::Directory { name } | StreamStep::Finish { name, .. } => ("create", name),
            StreamStep::File { name, .. } => ("write", name),
            StreamStep::Link { name, .. }
            | StreamStep::Symlink { name, .. }
            | StreamStep::Pipe { name, .. } => ("create", name),
        };
        self.finish_file()?;
        self.make(step).map_err(Error::file(action, &self.tree.full_path(name)))
    }

    fn finish_file(&mut self) -> Result<(), Error> {
        let Some(open) = self.open.take() else { return Ok(()) };
        let put =
            open.meta.apply_to(&open.file).and_then(|()| self.watch.after_writing(&open.file));
        put.map_err(Error::file("write", &self.tree.full_path(&open.name)))
    }

    fn make(&mut self, step: &StreamStep) -> io::Result<()> {
        let tree = &self.tree;
        match step {
            StreamStep::Remove { name } => clear(tree, name),
            StreamStep::Directory { name } if name.is_root() => Ok(()),
            StreamStep::Directory { name } => {
                // A former writer may have a nested subvolume here, whose contents no snapshot would have.
                if tree.dir(&name.0).is_ok() && !crate::btrfs::is_subvolume(&tree.full_path(name)) {
                    return Ok(());
                }
                clear(tree, name)?;
                let (dir, last) = tree.locate(name)?;
                Ok(mkdirat(&dir, last, Mode::RWXU)?)
            }
            StreamStep::Finish { name, meta } => meta.apply_to(tree.dir(&name.0)?),
            StreamStep::File { name, source, len, meta } => {
                if *source != FileSource::Same {
                    clear(tree, name)?;
                }
                let (dir, last) = tree.locate(name)?;
                if let FileSource::Stash(number) = source {
                    self.stash.restore(*number, &dir, last)?;
                }
                let file = if *source == FileSource::New {
                    create_file(&dir, last)?
                } else {
                    let file = tree.file(name, OFlags::WRONLY)?;
                    self.watch.before_writing(&file)?;
                    file
                };
                file.set_len(*len)?;
                self.open = Some(OpenFile { name: name.clone(), file, meta: meta.clone() });
                Ok(())
            }
            StreamStep::Link { name, to } => {
                clear(tree, name)?;
                let (from, first) = tree.locate(to)?;
                let (dir, last) = tree.locate(name)?;
                Ok(linkat(&from, first, &dir, last, AtFlags::empty())?)
            }
            StreamStep::Symlink { name, target, meta } => {
                clear(tree, name)?;
                let (dir, last) = tree.locate(name)?;
                symlinkat(target.as_slice(), &dir, last)?;
                meta.apply_at(&dir, last, true)
            }
            StreamStep::Pipe { name, meta } => {
                clear(tree, name)?;
                let (dir, last) = tree.locate(name)?;
                mknodat(&dir, last, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
                meta.apply_at(&dir, last, false)
            }
            StreamStep::Begin { .. }
            | StreamStep::Stash { .. }
            | StreamStep::Data { .. }
            | StreamStep::Hole { .. }
            | StreamStep::Spooled { .. }
            | StreamStep::Trailer(_)
            | StreamStep::Allocate => Ok(()),
        }
    }
}

fn create_file(dir: &OwnedFd, name: &OsStr) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    Ok(openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// Reserves blocks for the holes of a file, if the file system can reserve blocks.
pub(crate) fn allocate(file: &File) -> io::Result<()> {
    let len = file.metadata()?.len();
    if len == 0 {
        return Ok(());
    }
    match fallocate(file, FallocateFlags::empty(), 0, len) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        allocated => Ok(allocated?),
    }
}

/// Zeroes a range, and deallocates it if the file system supports holes.
fn clear_range(file: &File, at: u64, len: u64) -> io::Result<()> {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match fallocate(file, hole, at, len) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            let zeros = vec![0; len.min(1024 * 1024) as usize];
            let (mut at, end) = (at, at + len);
            while at < end {
                let count = zeros.len().min((end - at) as usize);
                file.write_all_at(&zeros[..count], at)?;
                at += count as u64;
            }
            Ok(())
        }
        cleared => Ok(cleared?),
    }
}

/// Removes the entry with this name, recursively, if it exists.
fn clear(tree: &Tree, name: &RelPath) -> io::Result<()> {
    let removed = tree.locate(name).and_then(|(dir, last)| remove(&dir, last));
    tree.clear_dir_cache();
    match removed {
        Err(error) if is_gone(&error) => Ok(()),
        removed => removed,
    }
}

fn remove(dir: &impl std::os::fd::AsFd, name: impl rustix::path::Arg + Copy) -> io::Result<()> {
    match unlinkat(dir, name, AtFlags::empty()) {
        Err(Errno::ISDIR | Errno::PERM) => {}
        removed => return Ok(removed?),
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    empty(&openat(dir, name, flags, Mode::empty())?)?;
    Ok(unlinkat(dir, name, AtFlags::REMOVEDIR)?)
}

pub(crate) fn empty(dir: &impl std::os::fd::AsFd) -> io::Result<()> {
    let mut names = Vec::new();
    for entry in Dir::read_from(dir)? {
        names.push(entry?.file_name().to_owned());
    }
    names.retain(|name| ![&b"."[..], b".."].contains(&name.to_bytes()));
    names.iter().try_for_each(|name| remove(dir, name.as_c_str()))
}
