//! Finds out beforehand whether the copies of directories fit on their disks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{SeekFrom, seek, statvfs};
use shoal_model::units::format_size;

/// A disk keeps this fraction of its size free for its other users, up to the limit.
const RESERVE_DIVISOR: u64 = 20;
const MAX_RESERVE: u64 = 1 << 30;

/// A directory that is about to be copied.
pub(in crate::deploy) struct PlannedCopy<'a> {
    pub(in crate::deploy) name: &'a str,
    pub(in crate::deploy) from: Original<'a>,
    /// An existing directory on the disk that gets the copy.
    pub(in crate::deploy) to: &'a Path,
}

pub(in crate::deploy) enum Original<'a> {
    Local(&'a Path),
    /// It is on another host, and has this many bytes.
    Remote(u64),
}

#[derive(Clone, Copy, Debug, Default)]
struct Space {
    bytes: u64,
    files: u64,
}

/// Fails with the reason unless all copies fit together.
pub(in crate::deploy) fn check(copies: &[PlannedCopy<'_>]) -> Result<(), String> {
    let unknown = |name: &str, error| format!("cannot find out whether {name} fits: {error}");
    let mut by_disk: BTreeMap<u64, Vec<&PlannedCopy<'_>>> = BTreeMap::new();
    for copy in copies {
        let disk = copy.to.metadata().map_err(|error| unknown(copy.name, error))?.dev();
        by_disk.entry(disk).or_default().push(copy);
    }
    for copies in by_disk.values() {
        let names = Vec::from_iter(copies.iter().map(|copy| copy.name)).join(", ");
        let shortage = find_shortage(copies).map_err(|error| unknown(&names, error))?;
        if let Some(shortage) = shortage {
            let place = copies[0].to.display();
            return Err(format!("{names} cannot be copied to {place}: {shortage}"));
        }
    }
    Ok(())
}

/// The copies are for one disk, and there is at least one.
fn find_shortage(copies: &[&PlannedCopy<'_>]) -> io::Result<Option<String>> {
    let disk = statvfs(copies[0].to)?;
    let block = disk.f_frsize.max(1);
    let mut needed = Space::default();
    for copy in copies {
        match copy.from {
            Original::Local(path) => measure(path, block, &mut needed)?,
            Original::Remote(bytes) => needed.bytes = needed.bytes.saturating_add(bytes),
        }
    }
    // A file system without a fixed number of inodes reports none.
    let files = if disk.f_files == 0 { u64::MAX } else { disk.f_favail };
    let free = Space { bytes: disk.f_bavail.saturating_mul(block), files };
    Ok(compare(needed, free, disk.f_blocks.saturating_mul(block)))
}

fn compare(needed: Space, free: Space, disk_bytes: u64) -> Option<String> {
    let reserve = (disk_bytes / RESERVE_DIVISOR).min(MAX_RESERVE);
    if needed.bytes > free.bytes.saturating_sub(reserve) {
        let [needed, free, reserve] = [needed.bytes, free.bytes, reserve].map(format_size);
        Some(format!(
            "that takes {needed}, and the disk has {free} free, of which {reserve} must remain"
        ))
    } else if needed.files > free.files {
        Some(format!("that takes {} inodes, and the disk has {} free", needed.files, free.files))
    } else {
        None
    }
}

/// Adds what `cp -a` writes for a directory. The application still runs, so an entry may vanish.
fn measure(root: &Path, block: u64, total: &mut Space) -> io::Result<()> {
    let (mut pending, mut linked) = (vec![root.to_owned()], BTreeSet::new());
    while let Some(path) = pending.pop() {
        let mut add = || {
            let metadata = path.symlink_metadata()?;
            if metadata.is_dir() {
                for entry in fs::read_dir(&path)? {
                    pending.push(entry?.path());
                }
            } else if metadata.nlink() > 1 && !linked.insert((metadata.dev(), metadata.ino())) {
                return Ok(());
            }
            total.bytes += data_bytes(&path, &metadata)?.next_multiple_of(block);
            total.files += 1;
            Ok::<_, io::Error>(())
        };
        match add() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    Ok(())
}

/// A file with fewer blocks than its length needs has holes, which a copy keeps, or is compressed, which a copy may not be.
fn data_bytes(path: &Path, metadata: &Metadata) -> io::Result<u64> {
    let allocated = metadata.blocks() * 512;
    if !metadata.is_file() {
        return Ok(allocated);
    } else if allocated >= metadata.len() {
        return Ok(metadata.len());
    }
    let (file, mut offset, mut bytes) = (File::open(path)?, 0, 0);
    while let Ok(start) = seek(&file, SeekFrom::Data(offset))
        && let Ok(end) = seek(&file, SeekFrom::Hole(start))
        && end > offset
    {
        bytes += end.saturating_sub(start);
        offset = end;
    }
    Ok(bytes.max(allocated))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn holes_and_further_hard_links_take_no_space() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        fs::create_dir(path("films")).unwrap();
        fs::write(path("film"), vec![1; 2 << 20]).unwrap();
        fs::hard_link(path("film"), path("films/film")).unwrap();
        File::create(path("image")).unwrap().set_len(100 * MIB).unwrap();
        std::os::unix::fs::symlink("/", path("link")).unwrap();
        let mut total = Space::default();
        measure(root.path(), 4096, &mut total).unwrap();
        assert_eq!((total.bytes / MIB, total.files), (2, 5));
    }

    #[test]
    fn a_copy_must_leave_a_reserve_and_needs_inodes() {
        let free = Space { bytes: 40 * MIB, files: 10 };
        let shortage = |mebibytes, files| {
            compare(Space { bytes: mebibytes * MIB, files }, free, 100 * MIB).unwrap_or_default()
        };
        assert_eq!(shortage(35, 10), "");
        let text = shortage(36, 10);
        assert!([36, 40].iter().all(|size| text.contains(&format_size(size * MIB))), "{text}");
        assert!(shortage(1, 11).contains("11 inodes"));
    }
}
