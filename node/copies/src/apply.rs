//! Makes a folder what a difference says.
//!
//! Everything may be done again from the beginning, which a crash makes necessary, and comes to the same: steps say what a
//! thing is, not how it changes. What a step needs and a later one destroys was set aside before, as another name of the
//! same file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, Dir, FallocateFlags, FileType, Mode, OFlags, fallocate, linkat, mkdirat, mknodat,
    openat, symlinkat, unlinkat,
};
use rustix::io::Errno;

use crate::Error;
use crate::footprint::{Footprint, Watch};
use crate::looks::Looks;
use crate::received::Received;
use crate::steps::{Name, Source, Step};
use crate::tree::{Tree, is_gone};

/// Where files are kept that a difference moves, by their numbers.
#[derive(Debug)]
pub(crate) struct Asides(PathBuf);

impl Asides {
    pub(crate) fn new(beside: &Path) -> Self {
        Self(beside.join("aside"))
    }

    fn path(&self, number: u32) -> PathBuf {
        self.0.join(number.to_string())
    }

    /// Gives the file another name here, or copies it where the file system cannot.
    pub(crate) fn add(&self, tree: &Tree, number: u32, name: &Name) -> Result<(), Error> {
        let failed = |error| Error::file("set aside", &tree.full(name))(error);
        if number == 0 {
            std::fs::create_dir_all(&self.0).map_err(failed)?;
        }
        let (folder, last) = tree.place(name).map_err(failed)?;
        match linkat(&folder, last, CWD, self.path(number), AtFlags::empty()) {
            Err(Errno::XDEV | Errno::MLINK | Errno::PERM) => {
                let mut file = tree.file(name, OFlags::RDONLY).map_err(failed)?;
                let mut copy = File::create_new(self.path(number)).map_err(failed)?;
                io::copy(&mut file, &mut copy).and_then(|_| copy.sync_all()).map_err(failed)
            }
            linked => linked.map_err(|error| failed(error.into())),
        }
    }

    pub(crate) fn are_there(&self) -> bool {
        self.0.exists()
    }

    /// Sees that they are still there after a power cut.
    pub(crate) fn sync(&self) -> Result<(), Error> {
        if !self.are_there() {
            return Ok(());
        }
        let beside = self.0.parent().unwrap_or(&self.0);
        for folder in [&self.0, beside] {
            let synced = File::open(folder).and_then(|folder| folder.sync_all());
            synced.map_err(Error::file("sync", folder))?;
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
struct Open {
    name: Name,
    file: File,
    looks: Looks,
}

pub(crate) struct Applying<'a> {
    tree: Tree,
    asides: &'a Asides,
    watch: &'a mut Watch,
    open: Option<Open>,
}

impl<'a> Applying<'a> {
    pub(crate) fn new(
        root: &Path,
        asides: &'a Asides,
        watch: &'a mut Watch,
    ) -> Result<Self, Error> {
        Ok(Self { tree: Tree::open(root)?, asides, watch, open: None })
    }

    /// Takes all steps. `unjournaled` is for a stream that was not read before: it collects the footprint, and files are
    /// set aside here.
    pub(crate) fn all(
        mut self,
        received: &mut Received<'_>,
        mut unjournaled: Option<&mut Footprint>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), Error> {
        if received.after().is_none() {
            let root = Name::default();
            let emptied =
                empty(&self.tree.folder(&root.0).map_err(Error::file("open", root.path()))?);
            emptied.map_err(Error::file("empty", &self.tree.full(&root)))?;
        }
        let mut told = 0;
        while let Some(step) = received.next()? {
            if let Some(footprint) = &mut unjournaled {
                footprint.see(&step);
            }
            match &step {
                Step::Aside { number, name } if unjournaled.is_some() => {
                    self.asides.add(&self.tree, *number, name)?;
                }
                _ => self.one(&step, &received.bytes)?,
            }
            crate::crash::point();
            if received.taken() != told {
                told = received.taken();
                progress(told);
            }
        }
        progress(received.taken());
        self.finish_file()?;
        // What is of another program on the same disk is written as well. File by file would be slower for more than a few.
        rustix::fs::syncfs(self.tree.root())
            .map_err(|error| Error::file("sync", &self.tree.full(&Name::default()))(error.into()))
    }

    fn one(&mut self, step: &Step, bytes: &[u8]) -> Result<(), Error> {
        let (action, name) = match step {
            Step::Data { .. } | Step::Hole { .. } => {
                let Some(open) = &self.open else { return Ok(()) };
                let written = match *step {
                    Step::Hole { at, len } => clear_range(&open.file, at, len),
                    Step::Data { at, .. } => open.file.write_all_at(bytes, at),
                    _ => Ok(()),
                };
                return written.map_err(Error::file("write", &self.tree.full(&open.name)));
            }
            Step::Begin { .. } | Step::Aside { .. } => return Ok(()),
            Step::Remove { name } => ("remove", name),
            Step::Folder { name } | Step::Finish { name, .. } => ("make", name),
            Step::File { name, .. } => ("write", name),
            Step::Link { name, .. } | Step::Symlink { name, .. } | Step::Pipe { name, .. } => {
                ("make", name)
            }
        };
        self.finish_file()?;
        self.make(step).map_err(Error::file(action, &self.tree.full(name)))
    }

    fn finish_file(&mut self) -> Result<(), Error> {
        let Some(open) = self.open.take() else { return Ok(()) };
        let put = open.looks.put_on(&open.file).and_then(|()| self.watch.after_writing(&open.file));
        put.map_err(Error::file("write", &self.tree.full(&open.name)))
    }

    fn make(&mut self, step: &Step) -> io::Result<()> {
        let tree = &self.tree;
        match step {
            Step::Remove { name } => clear(tree, name),
            Step::Folder { name } if name.is_root() => Ok(()),
            Step::Folder { name } => {
                if tree.folder(&name.0).is_ok() {
                    return Ok(());
                }
                clear(tree, name)?;
                let (folder, last) = tree.place(name)?;
                Ok(mkdirat(&folder, last, Mode::RWXU)?)
            }
            Step::Finish { name, looks } => looks.put_on(tree.folder(&name.0)?),
            Step::File { name, source, len, looks } => {
                if *source != Source::Same {
                    clear(tree, name)?;
                }
                let (folder, last) = tree.place(name)?;
                if let Source::Aside(number) = source {
                    linkat(CWD, self.asides.path(*number), &folder, last, AtFlags::empty())?;
                }
                let file = if *source == Source::New {
                    let how = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                    openat(&folder, last, how, Mode::RUSR | Mode::WUSR)?.into()
                } else {
                    let file = tree.file(name, OFlags::WRONLY)?;
                    self.watch.before_writing(&file)?;
                    file
                };
                file.set_len(*len)?;
                self.open = Some(Open { name: name.clone(), file, looks: looks.clone() });
                Ok(())
            }
            Step::Link { name, to } => {
                clear(tree, name)?;
                let (from, first) = tree.place(to)?;
                let (folder, last) = tree.place(name)?;
                Ok(linkat(&from, first, &folder, last, AtFlags::empty())?)
            }
            Step::Symlink { name, target, looks } => {
                clear(tree, name)?;
                let (folder, last) = tree.place(name)?;
                symlinkat(target.as_slice(), &folder, last)?;
                looks.put_at(&folder, last, true)
            }
            Step::Pipe { name, looks } => {
                clear(tree, name)?;
                let (folder, last) = tree.place(name)?;
                mknodat(&folder, last, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
                looks.put_at(&folder, last, false)
            }
            Step::Begin { .. } | Step::Aside { .. } | Step::Data { .. } | Step::Hole { .. } => {
                Ok(())
            }
        }
    }
}

/// Makes zeros of a range, and gives its room back where the file system can.
fn clear_range(file: &File, at: u64, len: u64) -> io::Result<()> {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match fallocate(file, hole, at, len) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            let zeros = vec![0; len.min(1024 * 1024) as usize];
            let (mut at, end) = (at, at + len);
            while at < end {
                let now = zeros.len().min((end - at) as usize);
                file.write_all_at(&zeros[..now], at)?;
                at += now as u64;
            }
            Ok(())
        }
        cleared => Ok(cleared?),
    }
}

/// Removes whatever stands under this name.
fn clear(tree: &Tree, name: &Name) -> io::Result<()> {
    let removed = tree.place(name).and_then(|(folder, last)| remove(&folder, last));
    tree.forget_folders();
    match removed {
        Err(error) if is_gone(&error) => Ok(()),
        removed => removed,
    }
}

fn remove(folder: &impl std::os::fd::AsFd, name: impl rustix::path::Arg + Copy) -> io::Result<()> {
    match unlinkat(folder, name, AtFlags::empty()) {
        Err(Errno::ISDIR | Errno::PERM) => {}
        removed => return Ok(removed?),
    }
    let how = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    empty(&openat(folder, name, how, Mode::empty())?)?;
    Ok(unlinkat(folder, name, AtFlags::REMOVEDIR)?)
}

pub(crate) fn empty(folder: &impl std::os::fd::AsFd) -> io::Result<()> {
    let mut names = Vec::new();
    for entry in Dir::read_from(folder)? {
        names.push(entry?.file_name().to_owned());
    }
    names.retain(|name| ![&b"."[..], b".."].contains(&name.to_bytes()));
    names.iter().try_for_each(|name| remove(folder, name.as_c_str()))
}
