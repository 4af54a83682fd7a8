//! Whether a disk has room for a copy. What fills a host's disk must not be another host's data.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// A new copy leaves a twentieth of the disk free, and no more than this.
const FREE: u64 = 10_000_000_000;
/// One that is there may grow until a fifth of that is left.
const GROWS: u64 = 5;

/// What stays free beside a new copy.
fn spared(size: u64) -> u64 {
    (size / 20).min(FREE)
}

/// What a disk has in all, and how much of it is free. One that does not say is found full when it is.
fn found(folder: &Path) -> Option<(u64, u64)> {
    let found = nix::sys::statvfs::statvfs(folder).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    Some((bytes(found.blocks()), bytes(found.blocks_available())))
}

pub(crate) fn free(folder: &Path) -> u64 {
    found(folder).map_or(0, |(_, free)| free)
}

pub(crate) fn for_a_copy(folder: &Path) -> u64 {
    found(folder).map_or(u64::MAX, |(size, free)| free.saturating_sub(spared(size)))
}

/// So much a copy that is there may grow.
pub(crate) fn to_grow(folder: &Path) -> u64 {
    found(folder).map_or(u64::MAX, |(size, free)| free.saturating_sub(spared(size) / GROWS))
}

/// Reads as long as the disk has room. It is asked each time: little that was read may become much on the disk.
pub(crate) struct WhileRoom<R> {
    from: R,
    folder: PathBuf,
}

impl<R: Read> WhileRoom<R> {
    pub(crate) fn new(from: R, folder: &Path) -> Self {
        Self { from, folder: folder.to_owned() }
    }
}

impl<R: Read> Read for WhileRoom<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if for_a_copy(&self.folder) == 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.from.read(into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_leaves_a_part_of_the_disk_free() {
        const GB: u64 = 1_000_000_000;
        assert_eq!(spared(100 * GB), 5 * GB);
        assert_eq!(spared(4_000 * GB), 10 * GB, "not hundreds of gigabytes");
    }
}
