//! Finds data in a volume that rounds and archives skip: nested btrfs subvolumes, mount points, and paths that are too long.
//!
//! Sockets and devices are skipped too, but they hold no data.

use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, statat};
use shoal_files::Mount;

use crate::contents::Contents;
use crate::subvolume::store::Store;
use crate::tree::{FileKind, Tree, TreeEntry};
use crate::{Error, btrfs};

/// Returns the relative path of a skipped directory or file, if the volume has one. A sized volume is not walked, so a path
/// that is too long goes unnoticed there.
///
/// # Errors
/// When the volume cannot be read.
pub fn find_skipped(data: &Path) -> Result<Option<PathBuf>, Error> {
    if Store::supports(data) {
        return find_in_subvolume(data);
    }
    find_in_listing(data, &Tree::open(data)?.walk(None)?)
}

/// Like [`find_skipped`], but also walks a sized volume. For data that is about to be replaced by its duplicate.
pub(crate) fn find_by_walking(data: &Path) -> Result<Option<PathBuf>, Error> {
    match find_skipped(data)? {
        None if Store::supports(data) => find_in_listing(data, &Tree::open(data)?.walk(None)?),
        found => Ok(found),
    }
}

/// Like [`find_skipped`], without another walk.
pub(crate) fn exists(data: &Path, contents: &Contents) -> Result<bool, Error> {
    let found = match contents {
        Contents::Listing(entries) => find_in_listing(data, entries)?,
        Contents::Tracked(_, totals) => find_in_listing(data, &totals.others)?,
        Contents::Snapshot(_) => find_in_subvolume(data)?,
    };
    Ok(found.is_some())
}

fn find_in_listing(data: &Path, entries: &[TreeEntry]) -> Result<Option<PathBuf>, Error> {
    let tree = Tree::open(data)?;
    let has_data = |entry: &&TreeEntry| {
        let stat = tree
            .locate(&entry.name)
            .and_then(|(dir, last)| Ok(statat(&dir, last, AtFlags::SYMLINK_NOFOLLOW)?));
        let kind = stat.map(|stat| FileType::from_raw_mode(stat.st_mode));
        matches!(kind, Ok(FileType::Directory | FileType::RegularFile))
    };
    let mut skipped = entries.iter().filter(|entry| entry.kind == FileKind::Other);
    Ok(skipped.find(has_data).map(|entry| entry.name.path().to_owned()))
}

fn find_in_subvolume(data: &Path) -> Result<Option<PathBuf>, Error> {
    let search = || -> std::io::Result<_> {
        if let Some(nested) = btrfs::find_nested_subvolume(data)? {
            return Ok(Some(nested));
        }
        Ok(find_mount_below(&Mount::list()?, &data.canonicalize()?))
    };
    search().map_err(Error::file("search", data))
}

fn find_mount_below(mounts: &[Mount], data: &Path) -> Option<PathBuf> {
    mounts.iter().find_map(|mount| {
        let below = mount.point.strip_prefix(data).ok()?;
        if below.as_os_str().is_empty() { None } else { Some(below.to_owned()) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_inside_the_volume_is_skipped() {
        let table = "30 21 0:40 / /my\\040disk/db/_data rw - btrfs /dev/loop3 rw\n\
            31 30 0:41 / /my\\040disk/db2/_data/media rw - tmpfs none rw";
        let find = |data| find_mount_below(&Mount::parse_table(table.as_bytes()), Path::new(data));
        assert_eq!(find("/my disk/db/_data"), None);
        assert_eq!(find("/my disk/db2/_data"), Some("media".into()));
    }
}
