//! Disk space limits for volume copies, so that another host's data never fills this host's disk.
//!
//! A host that has refused a copy tries again when 10% more space is free, and otherwise at intervals that grow from a
//! minute to an hour.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// A new copy leaves 5% of the disk free, up to this many bytes.
const MAX_RESERVE: u64 = 10_000_000_000;
/// An existing copy may grow until only the reserve divided by this value is left.
const GROWTH_DIVISOR: u64 = 5;

/// Returns the space that a new copy must leave free on a disk of this size.
fn reserve(size: u64) -> u64 {
    (size / 20).min(MAX_RESERVE)
}

/// Returns a disk's total and free bytes. If they are unknown, copies are not limited and fail once the disk is full.
pub(crate) fn disk_stats(dir: &Path) -> Option<(u64, u64)> {
    let stats = nix::sys::statvfs::statvfs(dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
    Some((bytes(stats.blocks()), bytes(stats.blocks_available())))
}

pub(crate) fn free(dir: &Path) -> u64 {
    disk_stats(dir).map_or(0, |(_, free)| free)
}

pub(crate) fn available_for_copy(dir: &Path) -> u64 {
    disk_stats(dir).map_or(u64::MAX, |(size, free)| free.saturating_sub(reserve(size)))
}

/// Returns how many bytes an existing copy may grow by.
pub(crate) fn available_for_growth(dir: &Path) -> u64 {
    disk_stats(dir)
        .map_or(u64::MAX, |(size, free)| free.saturating_sub(reserve(size) / GROWTH_DIVISOR))
}

/// A reader that fails once the disk reaches its reserve. It checks on every read, because a little input can expand to
/// much data on disk.
pub(crate) struct SpaceCheckedReader<R> {
    from: R,
    dir: PathBuf,
    available: fn(&Path) -> u64,
}

impl<R: Read> SpaceCheckedReader<R> {
    pub(crate) fn new(from: R, dir: &Path) -> Self {
        Self { from, dir: dir.to_owned(), available: available_for_copy }
    }

    /// Applies the smaller reserve of an existing copy.
    pub(crate) fn for_growth(from: R, dir: &Path) -> Self {
        Self { available: available_for_growth, ..Self::new(from, dir) }
    }
}

impl<R: Read> Read for SpaceCheckedReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if (self.available)(&self.dir) == 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.from.read(buf)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_leaves_a_part_of_the_disk_free() {
        const GB: u64 = 1_000_000_000;
        assert_eq!(reserve(100 * GB), 5 * GB);
        assert_eq!(reserve(4_000 * GB), 10 * GB, "the reserve is capped");
    }
}
