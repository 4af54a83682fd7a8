//! Tells the core when one of the engine's disks is full, so that placement avoids this host.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::statvfs::statvfs;
use shoal_handle::CoreHandle;
use shoal_model::io::runtime::RuntimeEvent;
use shoal_system::task::spawn_blocking;

use super::engine_labels::pause_after_info;
use super::host_report::Reporter;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A full disk goes unnoticed until the engine has named its directory.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// A disk is full when less than a twentieth of it is free, and less than this.
const MIN_BYTES: u64 = 100_000_000;
/// Likewise for inodes.
const MIN_INODES: u64 = 1_000;

/// Polls the disks and reports every change. A disk that this process cannot see, as from inside a container, never
/// counts as full.
pub(super) async fn watch_disk(reporter: Reporter, core: CoreHandle) {
    let directories = loop {
        let started = Instant::now();
        if let Some(directories) = reporter.find_engine_directories().await {
            break directories;
        }
        tokio::time::sleep(pause_after_info(started.elapsed(), POLL_INTERVAL).min(MAX_RETRY_DELAY))
            .await;
    };
    let mut was_full = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let directories = directories.clone();
        let polling = spawn_blocking(move || {
            let states = directories.iter().filter_map(|path| is_disk_full(path, was_full));
            states.max()
        });
        if polling.await.ok().flatten().is_some_and(|is_full| is_full != was_full) {
            was_full = !was_full;
            if !core.report(RuntimeEvent::DiskFull(was_full)).await {
                return;
            }
        }
    }
}

fn is_disk_full(directory: &Path, was_full: bool) -> Option<bool> {
    let disk = statvfs(directory).ok()?;
    // The engine runs as root, so it may use the blocks that the file system reserves.
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    let space = (bytes(disk.blocks_free()), bytes(disk.blocks()));
    Some(is_full(space, (disk.files_free(), disk.files()), was_full))
}

/// Both pairs are (free, total). A full disk must regain twice the minimum, so that the state does not flap.
fn is_full(bytes: (u64, u64), inodes: (u64, u64), was_full: bool) -> bool {
    let factor = if was_full { 2 } else { 1 };
    let lacks = |(free, total): (u64, u64), min: u64| free < (total / 20).min(min) * factor;
    lacks(bytes, MIN_BYTES) || lacks(inodes, MIN_INODES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_recovers_only_at_twice_the_minimum() {
        let with_megabytes =
            |free: u64, was_full| is_full((free * 1_000_000, 20_000_000_000), (0, 0), was_full);
        assert_eq!([99, 101].map(|free| with_megabytes(free, false)), [true, false]);
        assert_eq!([199, 201].map(|free| with_megabytes(free, true)), [true, false]);
        assert!(is_full((1 << 40, 1 << 41), (999, 9_000_000), false));
        assert!(!is_full((60_000_000, 64_000_000), (900, 1_000), false), "a small, empty disk");
    }
}
