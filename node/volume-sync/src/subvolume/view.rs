//! Reads a directory tree that does not change, without keeping a list of its entries.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use rustix::fs::{Dir, OFlags, readlinkat};

use super::items;
use crate::Error;
use crate::btrfs::ROOT_INODE;
use crate::metadata::FileMeta;
use crate::steps::{MAX_PATH_BYTES, RelPath};
use crate::tree::{FileKind, Tree, TreeEntry, is_gone};

/// A nested subvolume appears in a snapshot as an empty directory with this inode number.
const PLACEHOLDER_INODE: u64 = 2;

pub(crate) struct View {
    pub(crate) tree: Tree,
    /// The paths of directories that were looked up by inode.
    directories: RefCell<HashMap<u64, RelPath>>,
}

impl View {
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        let directories = RefCell::new([(ROOT_INODE, RelPath::default())].into());
        Ok(Self { tree: Tree::open(path)?, directories })
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.tree.root().as_fd()
    }

    /// Returns a `map_err` adapter for a failed read of an entry.
    pub(super) fn failed(&self, name: &RelPath) -> impl Fn(io::Error) -> Error {
        move |error| Error::file("read", &self.tree.full_path(name))(error)
    }

    pub(crate) fn find(&self, name: &RelPath) -> Result<Option<TreeEntry>, Error> {
        match self.tree.lookup(name) {
            Ok(found) if found.stamp.inode == PLACEHOLDER_INODE || !name.is_valid() => {
                Ok(Some(TreeEntry { kind: FileKind::Other, ..found }))
            }
            Err(error) if is_gone(&error) => Ok(None),
            found => found.map(Some).map_err(self.failed(name)),
        }
    }

    pub(super) fn metadata(&self, found: &TreeEntry) -> Result<FileMeta, Error> {
        let meta = match found.kind {
            FileKind::Directory => {
                self.tree.dir(&found.name.0).and_then(|dir| FileMeta::of(found, dir))
            }
            FileKind::File => self
                .tree
                .file(&found.name, OFlags::RDONLY)
                .and_then(|file| FileMeta::of(found, file)),
            _ => Ok(FileMeta::without_xattrs(found)),
        };
        meta.map_err(self.failed(&found.name))
    }

    pub(super) fn read_link(&self, name: &RelPath) -> Result<Vec<u8>, Error> {
        let target = self
            .tree
            .locate(name)
            .and_then(|(dir, last)| Ok(readlinkat(&dir, last, Vec::new())?.into_bytes()));
        target.map_err(self.failed(name))
    }

    /// Reports the paths of an entry's children, if it is a directory.
    pub(super) fn list(
        &self,
        found: &TreeEntry,
        report: &mut dyn FnMut(RelPath),
    ) -> Result<(), Error> {
        if found.kind != FileKind::Directory {
            return Ok(());
        }
        let listed = self.tree.dir(&found.name.0).and_then(|dir| {
            for entry in Dir::read_from(&dir)? {
                match entry?.file_name().to_bytes() {
                    b"." | b".." => {}
                    name => report(found.name.child(name)),
                }
            }
            Ok(())
        });
        listed.map_err(self.failed(&found.name))
    }

    /// Returns the sorted paths under which a walk finds an inode. It works only on btrfs.
    pub(crate) fn paths(&self, inode: u64) -> Result<Vec<RelPath>, Error> {
        if inode == ROOT_INODE {
            return Ok(vec![RelPath::default()]);
        }
        let paths = items::links(self.fd(), inode).and_then(|links| {
            let mut paths = Vec::new();
            for (parent, name) in links {
                paths.extend(self.directory_path(parent)?.map(|parent| parent.child(&name)));
            }
            paths.sort();
            Ok(paths)
        });
        paths.map_err(Error::file("search", self.tree.path()))
    }

    /// Returns `None` for a directory that was removed, or whose path is too long to be replicated.
    fn directory_path(&self, mut inode: u64) -> io::Result<Option<RelPath>> {
        let mut known = self.directories.borrow_mut();
        let mut below = Vec::new();
        let mut path = loop {
            if let Some(path) = known.get(&inode) {
                break path.clone();
            }
            match items::links(self.fd(), inode)?.pop() {
                Some((parent, name)) if below.len() < MAX_PATH_BYTES => {
                    below.push((std::mem::replace(&mut inode, parent), name))
                }
                _ => return Ok(None),
            }
        };
        for (inode, name) in below.into_iter().rev() {
            path = path.child(&name);
            if !path.is_valid() {
                return Ok(None);
            }
            known.insert(inode, path.clone());
        }
        Ok(Some(path))
    }

    /// Walks the entries from the path `first` on, in the order of [`Tree::walk`].
    pub(crate) fn walk(&self, first: RelPath) -> Walk<'_> {
        Walk { view: self, pending: [RelPath::default()].into(), first }
    }

    /// Walks an entry and everything below it.
    pub(crate) fn walk_below(&self, top: RelPath) -> Walk<'_> {
        Walk { view: self, pending: [top].into(), first: RelPath::default() }
    }
}

pub(crate) struct Walk<'a> {
    view: &'a View,
    pending: BTreeSet<RelPath>,
    first: RelPath,
}

impl Walk<'_> {
    pub(crate) fn next(&mut self) -> Result<Option<TreeEntry>, Error> {
        while let Some(name) = self.pending.pop_first() {
            let Some(found) = self.view.find(&name)? else { continue };
            self.view.list(&found, &mut |child| {
                // An earlier path has later descendants only if it is a prefix.
                if child >= self.first || self.first.0.starts_with(&child.0) {
                    self.pending.insert(child);
                }
            })?;
            if name >= self.first {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}
