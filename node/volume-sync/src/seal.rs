//! Seals detect changes to a copy that shoal did not make.
//!
//! A fingerprint is the sum of one hash per directory entry, so the entries that a round does not touch can be checked
//! separately (see [`crate::footprint`]). A seal is the fingerprint at the time the directory became a copy. It is
//! stored with the mark that it belongs to, and is valid only with that mark.

use std::hash::Hasher;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::journal::remove_if_present;
use crate::mark::StoredMark;
use crate::original::{clock_step, has_clock_advanced};
use crate::tree::{FileKind, Tree, TreeEntry};
use crate::{Error, Mark, Position};

const NAME: &str = "seal";

/// Stored seals depend on this: any change to it makes every copy look modified.
pub(crate) fn entry_hash(found: &TreeEntry) -> u64 {
    let kind: u8 = match found.kind {
        FileKind::Directory => 0,
        FileKind::File => 1,
        FileKind::Symlink => 2,
        FileKind::Pipe => 3,
        FileKind::Other => 4,
    };
    let mut hash = XxHash3_64::new();
    hash.write(&found.name.0);
    hash.write(&[0, kind]);
    let mut add = |numbers: &[u64]| numbers.iter().for_each(|n| hash.write(&n.to_le_bytes()));
    let stamp = found.stamp;
    // The stamps of a mount point belong to another file system.
    if found.kind != FileKind::Other {
        add(&[stamp.inode, found.mode.into(), found.owner.into(), found.group.into()]);
        // Docker sets the times of an empty volume's root whenever it mounts it.
        if !found.name.is_root() {
            add(&[if found.kind == FileKind::Directory { 0 } else { stamp.len }]);
            for (seconds, nanoseconds) in [stamp.modified, stamp.changed] {
                add(&[seconds.cast_unsigned(), nanoseconds.into()]);
            }
        }
    }
    hash.finish()
}

pub(crate) fn fingerprint<'a>(entries: impl IntoIterator<Item = &'a TreeEntry>) -> u64 {
    entries.into_iter().map(entry_hash).fold(0, u64::wrapping_add)
}

/// Lists a directory, and returns only when the file system's clock has passed every time stamp in the list. Any later change
/// therefore gets a different stamp.
pub(crate) fn settled_walk(data: &Path) -> Result<Vec<TreeEntry>, Error> {
    let entries = Tree::open(data)?.walk(None)?;
    let now = SystemTime::now();
    let recent =
        entries.iter().map(|found| found.stamp.changed).filter(|at| !has_clock_advanced(*at, now));
    if let Some(step) = recent.map(clock_step).max() {
        std::thread::sleep(step);
    }
    Ok(entries)
}

/// Newest first. The seal is written before its mark, so the previous seal stays in force until the mark follows.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Seals(Vec<(StoredMark, u64)>);

impl Versioned for Seals {
    const TAG: u8 = b's';
    const VERSION: u8 = 1;
    const LIMIT: usize = 256;
}

/// The seal that belongs to this mark, if any.
pub(crate) fn read(meta_dir: &Path, stored: Option<StoredMark>) -> Result<Option<u64>, Error> {
    let Some(stored @ StoredMark { mark: Mark::Copy(_), .. }) = stored else { return Ok(None) };
    Ok(read_all(meta_dir)?.into_iter().find(|(of, _)| *of == stored).map(|(_, seal)| seal))
}

/// The position of the copy that had this fingerprint, whatever the directory is marked as now.
pub(crate) fn position_of(meta_dir: &Path, fingerprint: u64) -> Option<Position> {
    // An unreadable seal is no evidence.
    read_all(meta_dir).ok()?.into_iter().find_map(|(stored, seal)| match stored.mark {
        Mark::Copy(position) if seal == fingerprint => Some(position),
        _ => None,
    })
}

fn read_all(meta_dir: &Path) -> Result<Vec<(StoredMark, u64)>, Error> {
    let path = meta_dir.join(NAME);
    let bytes = match std::fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.map_err(Error::file("read", &path))?,
    };
    let Seals(seals) = wire::decode(&bytes)
        .map_err(|error| Error::Damaged(format!("{}: {error}", path.display())))?;
    Ok(seals)
}

/// Records a seal for the mark `next`, and keeps the seal of the mark `current`.
pub(crate) fn write(
    meta_dir: &Path,
    current: Option<StoredMark>,
    next: StoredMark,
    fingerprint: u64,
) -> Result<(), Error> {
    // An unreadable seal is replaced.
    let previous = current.zip(read(meta_dir, current).unwrap_or(None));
    let seals = Seals([(next, fingerprint)].into_iter().chain(previous).collect());
    let bytes = wire::encode(&seals).map_err(|error| Error::Damaged(error.to_string()))?;
    let path = meta_dir.join(NAME);
    shoal_files::write_atomic(&path, &bytes).map_err(Error::file("write", &path))
}

pub(crate) fn remove(meta_dir: &Path) -> Result<(), Error> {
    remove_if_present(&meta_dir.join(NAME))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::steps::RelPath;
    use crate::tree::FileStamp;

    #[test]
    fn the_layout_of_a_seal_is_stable() {
        let mark = Mark::Copy(Position { epoch: 7, round: 3 });
        let seals = Seals(vec![(StoredMark { mark, last: None }, 300)]);
        let golden = [b's', 1, 1, 0, 7, 3, 0, 251, 44, 1];
        assert_eq!(wire::encode(&seals).unwrap(), golden);
        assert_eq!(wire::decode::<Seals>(&golden).unwrap(), seals);
    }

    #[test]
    fn the_fingerprint_is_stable() {
        let stamp = FileStamp { inode: 1, len: 2, links: 1, changed: (3, 4), modified: (5, 6) };
        let name = RelPath(b"a/b"[..].into());
        let found = TreeEntry {
            name,
            kind: FileKind::File,
            mode: 0o640,
            owner: 7,
            group: 8,
            blocks: 8,
            stamp,
        };
        let numbers = [1u64, 0o640, 7, 8, 2, 5, 6, 3, 4].map(u64::to_le_bytes);
        let hashed = [b"a/b\0\x01", numbers.as_flattened()].concat();
        assert_eq!(fingerprint([&found]), XxHash3_64::oneshot(&hashed));
    }
}
