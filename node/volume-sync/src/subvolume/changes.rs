//! Finds the paths that differ between two snapshots of a subvolume.
//!
//! btrfs records in each inode and tree node the transaction that last changed it, so the changed inodes are found without
//! a walk, and independently of timestamps. A path differs if its inode has changed, if its directory entry has, or if it is
//! below a directory that was added, moved or removed.

use std::collections::BTreeSet;

use super::items;
use super::view::View;
use crate::Error;
use crate::steps::RelPath;
use crate::tree::{FileKind, TreeEntry};

/// A path, and its entries in the two snapshots.
pub(super) struct Change {
    pub(super) name: RelPath,
    pub(super) old: Option<TreeEntry>,
    pub(super) new: Option<TreeEntry>,
}

#[derive(Clone)]
pub(super) struct Changes<'a> {
    old: &'a View,
    new: &'a View,
    /// Sorted.
    inodes: Vec<u64>,
    pending: BTreeSet<RelPath>,
}

pub(super) fn is_same_inode(old: &TreeEntry, new: &TreeEntry) -> bool {
    (old.kind, old.stamp.inode) == (new.kind, new.stamp.inode)
}

impl<'a> Changes<'a> {
    /// `generation` is that of the older snapshot.
    pub(super) fn between(old: &'a View, generation: u64, new: &'a View) -> Result<Self, Error> {
        let inodes = items::changed_inodes(new.fd(), generation, usize::MAX)
            .map_err(Error::file("search", new.tree.path()))?;
        let mut pending = BTreeSet::new();
        for inode in &inodes {
            // New paths are found through their directories.
            pending.extend(old.paths(*inode)?);
        }
        Ok(Self { old, new, inodes, pending })
    }

    /// Returns each change once, sorted by path.
    pub(super) fn next(&mut self) -> Result<Option<Change>, Error> {
        let Some(name) = self.pending.pop_first() else { return Ok(None) };
        let (old, new) = (self.old.find(&name)?, self.new.find(&name)?);
        let mut add = |path: RelPath| _ = self.pending.insert(path);
        match (&old, &new) {
            (Some(old), Some(new)) if is_same_inode(old, new) => {
                let inode = new.stamp.inode;
                if new.kind == FileKind::Directory && self.inodes.binary_search(&inode).is_ok() {
                    items::changed_names([self.old.fd(), self.new.fd()], inode, &mut |child| {
                        add(name.child(child))
                    })
                    .map_err(self.new.failed(&name))?;
                }
            }
            _ => {
                old.iter().try_for_each(|old| self.old.list(old, &mut add))?;
                new.iter().try_for_each(|new| self.new.list(new, &mut add))?;
            }
        }
        Ok(Some(Change { name, old, new }))
    }
}
