//! Reads inodes, names and extents from a subvolume's tree. The layouts are those of `linux/btrfs_tree.h`.

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use crate::btrfs::{ROOT_INODE, Search, field, truncated};

const INODE_ITEM: u8 = 1;
const INODE_REF: u8 = 12;
const INODE_EXTREF: u8 = 13;
const DIR_INDEX: u8 = 96;
const EXTENT_DATA: u8 = 108;

const EXTENT_INLINE: u8 = 0;
const EXTENT_REGULAR: u8 = 1;
const EXTENT_PREALLOCATED: u8 = 2;

/// Higher numbers belong to btrfs itself.
const LAST_INODE: u64 = u64::MAX - 255;
/// The size of `btrfs_dir_item`, which the name follows.
const DIR_ITEM_BYTES: usize = 30;

fn number(item: &[u8], at: usize) -> io::Result<u64> {
    field(item, at).map(u64::from_le_bytes)
}

/// Returns, in order, up to `limit` inodes that were created or changed after the transaction `generation`.
pub(super) fn changed_inodes(
    tree: BorrowedFd<'_>,
    generation: u64,
    limit: usize,
) -> io::Result<Vec<u64>> {
    let mut search = Search::new(tree, ROOT_INODE..=LAST_INODE, 0..=u8::MAX, generation + 1);
    let mut inodes = Vec::new();
    while inodes.len() < limit
        && let Some((key, item)) = search.next()?
    {
        // The second field is the transaction of the inode's last change.
        if key.kind == INODE_ITEM && number(item, 8)? > generation {
            inodes.push(key.inode);
        }
    }
    Ok(inodes)
}

/// Returns the parent directory and the name of each link to an inode.
pub(super) fn links(tree: BorrowedFd<'_>, inode: u64) -> io::Result<Vec<(u64, Vec<u8>)>> {
    let mut search = Search::new(tree, inode..=inode, INODE_REF..=INODE_EXTREF, 0);
    let mut links = Vec::new();
    while let Some((key, mut item)) = search.next()? {
        while !item.is_empty() {
            let (parent, name_at) =
                if key.kind == INODE_REF { (key.offset, 10) } else { (number(item, 0)?, 18) };
            let len = u16::from_le_bytes(field(item, name_at - 2)?);
            let (name, rest) =
                item[name_at..].split_at_checked(len.into()).ok_or_else(truncated)?;
            links.push((parent, name.to_vec()));
            item = rest;
        }
    }
    Ok(links)
}

/// Reports the names that were added to a directory, removed or replaced between two snapshots.
pub(super) fn changed_names(
    trees: [BorrowedFd<'_>; 2],
    directory: u64,
    report: &mut dyn FnMut(&[u8]),
) -> io::Result<()> {
    let [mut old, mut new] =
        trees.map(|tree| Search::new(tree, directory..=directory, DIR_INDEX..=DIR_INDEX, 0));
    let (mut before, mut after) = (old.next()?, new.next()?);
    loop {
        match (before, after) {
            (None, None) => return Ok(()),
            _ if before == after => (before, after) = (old.next()?, new.next()?),
            (Some((key, item)), _) if after.is_none_or(|(other, _)| key <= other) => {
                report(item.get(DIR_ITEM_BYTES..).ok_or_else(truncated)?);
                before = old.next()?;
            }
            _ => {
                report(
                    after.and_then(|(_, item)| item.get(DIR_ITEM_BYTES..)).ok_or_else(truncated)?,
                );
                after = new.next()?;
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Location {
    Zeros,
    /// The data is in the tree itself, and always counts as changed.
    Inline,
    /// Blocks that cannot be overwritten while a snapshot has them. `origin` is the file offset of the extent's first byte,
    /// which stays the same when the extent is split.
    Disk {
        generation: u64,
        address: u64,
        origin: u64,
    },
}

/// A cursor over a file's extents.
pub(super) struct Extents<'a> {
    search: Search<'a>,
    len: u64,
    range: Range<u64>,
    location: Location,
}

impl<'a> Extents<'a> {
    pub(super) fn new(tree: BorrowedFd<'a>, inode: u64, len: u64) -> Self {
        let search = Search::new(tree, inode..=inode, EXTENT_DATA..=EXTENT_DATA, 0);
        Self { search, len, range: 0..0, location: Location::Zeros }
    }

    /// Returns the location of the byte `at`, and the offset at which that location ends. `at` must not decrease.
    fn locate(&mut self, at: u64) -> io::Result<(Location, u64)> {
        // A snapshot of a growing file may have extents beyond its length, which were never sent.
        if at >= self.len {
            return Ok((Location::Zeros, u64::MAX));
        }
        while self.range.end <= at {
            let Some((key, item)) = self.search.next()? else {
                return Ok((Location::Zeros, u64::MAX));
            };
            let (location, len) = parse_extent(key.offset, item)?;
            (self.location, self.range) = (location, key.offset..key.offset.saturating_add(len));
        }
        if at < self.range.start {
            return Ok((Location::Zeros, self.range.start));
        }
        Ok((self.location, self.range.end.min(self.len)))
    }

    /// Returns the first range at or after `at` that may differ from `old`, and whether it has data.
    pub(super) fn next_change(
        &mut self,
        old: &mut Extents<'_>,
        mut at: u64,
    ) -> io::Result<Option<(Range<u64>, bool)>> {
        while at < self.len {
            let ((location, end), (old_location, old_end)) = (self.locate(at)?, old.locate(at)?);
            let end = end.min(old_end).min(self.len);
            if location != old_location || location == Location::Inline {
                return Ok(Some((at..end, location != Location::Zeros)));
            }
            at = end;
        }
        Ok(None)
    }
}

/// Returns the location and the length of a `btrfs_file_extent_item` at the file offset `start`.
fn parse_extent(start: u64, item: &[u8]) -> io::Result<(Location, u64)> {
    let [kind] = field(item, 20)?;
    if kind == EXTENT_INLINE {
        return Ok((Location::Inline, number(item, 8)?));
    }
    let (address, offset, len) = (number(item, 21)?, number(item, 37)?, number(item, 45)?);
    let location = match kind {
        EXTENT_REGULAR if address != 0 => Location::Disk {
            generation: number(item, 0)?,
            address,
            origin: start.wrapping_sub(offset),
        },
        EXTENT_REGULAR | EXTENT_PREALLOCATED => Location::Zeros,
        _ => return Err(io::Error::other(format!("unknown type of btrfs extent: {kind}"))),
    };
    Ok((location, len))
}
