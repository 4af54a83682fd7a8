//! Decides which steps turn a standby's copy into a snapshot, given an earlier snapshot or the standby's inventory.

use std::collections::HashMap;

use super::changes::{Change, Changes, is_same_inode};
use super::encoder::Encoder;
use super::items::Extents;
use super::store::SubvolumeSnapshot;
use super::view::View;
use crate::Error;
use crate::inventory::InventoryReader;
use crate::known::RemoteState;
use crate::sources::MIN_MOVE_BYTES;
use crate::spill::Buffer;
use crate::steps::{FileSource, RelPath};
use crate::tree::{FileKind, TreeEntry};

/// Writes the steps for a standby that has the content of `base`.
pub(super) fn from_snapshot(
    base: &SubvolumeSnapshot,
    encoder: &mut Encoder<'_>,
) -> Result<(), Error> {
    let (old, new) = (&base.view()?, encoder.view);
    let mut changes = Changes::between(old, base.record.generation, new)?;
    let mut anchors = Anchors { old, new, known: HashMap::new() };
    let stashed = stash_moved(changes.clone(), &mut anchors, encoder)?;
    while let Some(Change { name, old: before, new: after }) = changes.next()? {
        let Some(found) = after else {
            encoder.remove(&name)?;
            continue;
        };
        let (inode, kept) =
            (found.stamp.inode, before.filter(|before| is_same_inode(before, &found)));
        match found.kind {
            FileKind::Directory if kept.is_some() => encoder.update_directory(&name),
            FileKind::File => {
                let anchor = anchors.choose(&found)?;
                let same = kept.map(|kept| (FileSource::Same, kept.stamp.len));
                if anchor != name {
                    if same.is_none() {
                        encoder.link(&name, &anchor)?;
                    }
                } else if let Some((source, len)) = same.or(stashed.get(&inode).copied()) {
                    encoder.compare_extents(&found, source, Extents::new(old.fd(), inode, len))?;
                } else {
                    encoder.create(&found)?;
                }
            }
            _ => encoder.create(&found)?,
        }
    }
    Ok(())
}

/// Stashes the large files that have kept none of their names. Returns the source and the old length of each, by inode.
fn stash_moved(
    mut changes: Changes<'_>,
    anchors: &mut Anchors<'_>,
    encoder: &mut Encoder<'_>,
) -> Result<HashMap<u64, (FileSource, u64)>, Error> {
    let is_large =
        |found: &TreeEntry| found.kind == FileKind::File && found.stamp.len >= MIN_MOVE_BYTES;
    let mut stashed = HashMap::new();
    while let Some(Change { name, old, new }) = changes.next()? {
        if let Some(found) = new.filter(is_large)
            && !old.is_some_and(|old| is_same_inode(&old, &found))
            && anchors.choose(&found)? == name
            && let Some(old_name) = anchors.old.paths(found.stamp.inode)?.pop()
            && let Some(moved) = anchors.old.find(&old_name)?.filter(is_large)
        {
            let number = stashed.len() as u32;
            encoder.stash(number, old_name)?;
            stashed.insert(found.stamp.inode, (FileSource::Stash(number), moved.stamp.len));
        }
    }
    Ok(stashed)
}

/// Chooses the name under which a file's data is sent. Its other names become links to that one.
struct Anchors<'a> {
    old: &'a View,
    new: &'a View,
    known: HashMap<u64, RelPath>,
}

impl Anchors<'_> {
    /// Prefers a name that the standby already has, and otherwise the first. Either exists before a link to it is made.
    fn choose(&mut self, found: &TreeEntry) -> Result<RelPath, Error> {
        let inode = found.stamp.inode;
        if found.stamp.links > 1 && !self.known.contains_key(&inode) {
            let mut names = self.new.paths(inode)?;
            names.retain(RelPath::is_valid);
            let mut anchor = names.first();
            for name in &names {
                if self.old.find(name)?.is_some_and(|old| is_same_inode(&old, found)) {
                    anchor = Some(name);
                    break;
                }
            }
            self.known.extend(anchor.map(|name| (inode, name.clone())));
        }
        Ok(self.known.get(&inode).unwrap_or(&found.name).clone())
    }
}

/// Writes the steps for a standby with this inventory. Both sides are in path order, so they are merged as they are read.
pub(super) fn from_inventory(
    mut inventory: Buffer,
    encoder: &mut Encoder<'_>,
) -> Result<(), Error> {
    let view = encoder.view;
    let (mut inventory, mut walk) =
        (InventoryReader::new(&mut inventory)?, view.walk(RelPath::default()));
    // The first name of each file with hard links, and whether the standby keeps its file of that name.
    let mut anchors: HashMap<u64, (RelPath, bool)> = HashMap::new();
    let mut next = inventory.next()?;
    loop {
        let (found, mut remote) = (walk.next()?, None);
        while let Some((name, state)) =
            next.take_if(|(name, _)| found.as_ref().is_none_or(|found| *name <= found.name))
        {
            if found.as_ref().is_some_and(|found| found.name == name) {
                remote = Some(state);
            } else {
                encoder.remove(&name)?;
            }
            next = inventory.next()?;
        }
        let Some(found) = found else { return Ok(()) };
        if found.kind == FileKind::File && found.stamp.links > 1 {
            let (anchor, is_kept) = &*anchors.entry(found.stamp.inode).or_insert_with(|| {
                (found.name.clone(), matches!(remote, Some(RemoteState::File(_))))
            });
            if *anchor != found.name {
                if !matches!(&remote, Some(RemoteState::Link(to)) if to == anchor && *is_kept) {
                    encoder.link(&found.name, anchor)?;
                }
                continue;
            }
        }
        match (found.kind, &remote) {
            (FileKind::File, Some(RemoteState::File(file))) => {
                encoder.compare_pages(&found, Some(file))?
            }
            (FileKind::Directory, Some(RemoteState::Directory(meta))) => {
                if *meta != view.metadata(&found)? {
                    encoder.update_directory(&found.name);
                }
            }
            _ => encoder.create(&found)?,
        }
    }
}
