//! The problems that only a host itself can see, for `shoal status` on any node: frozen containers, full disks, its own warnings.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use shoal_api::audit::AuditLog;
use shoal_api::event_history::EventHistory;
use shoal_engine::DockerClient;
use shoal_handle::status::{DiskUsage, HostReport, HostWarning};
use shoal_images::Images;
use shoal_model::io::problem::Problem;
use shoal_model::units::format_size;
use shoal_network::DriverStatus;
use shoal_settings::Profile;
use shoal_system::lock::locked;
use shoal_system::task::spawn_blocking;
use shoal_volumes::admin::VolumeAdmin;

use super::local_status::LocalStatus;
use super::{engine_directories, supervisor};

/// Shorter than the requesting node's timeout, so that a slow disk does not hide the rest of the report.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);
/// A disk is reported when less than a twentieth of it is free, and less than this.
const LOW_BYTES: u64 = 2_000_000_000;
/// Likewise for inodes.
const LOW_INODES: u64 = 10_000;
/// Maximum number of entries in each list of a report.
const MAX_ENTRIES: usize = 100;

/// Builds this host's report.
#[derive(Clone, Debug)]
pub(super) struct Reporter {
    pub(super) gossip: gossip::GossipHandle,
    pub(super) engine: Option<DockerClient>,
    pub(super) images: Option<Arc<Images>>,
    pub(super) audit: AuditLog,
    pub(super) history: EventHistory,
    pub(super) lock_problem: Arc<Mutex<Option<String>>>,
    pub(super) volume_admin: Option<Arc<VolumeAdmin>>,
    pub(super) local_status: Arc<Mutex<LocalStatus>>,
    pub(super) networks: tokio::sync::watch::Receiver<DriverStatus>,
}

impl Reporter {
    /// Builds the report. `frozen` lists the tasks that the core knows to be frozen.
    pub(super) async fn report(self, mut frozen: Vec<(String, String)>) -> HostReport {
        frozen.truncate(MAX_ENTRIES);
        let second_writers = self.second_writers().await;
        let of_engine = self.local_status().engine_directories.clone();
        let data_dir = self.local_status().settings.data_dir.clone();
        let directories = std::iter::once(data_dir).chain(of_engine);
        // A hung file system must not block a runtime thread.
        let disks = spawn_blocking(|| {
            let mut distinct = Vec::from_iter(directories.clone());
            distinct
                .dedup_by_key(|directory| directory.metadata().ok().map(|metadata| metadata.dev()));
            let low: Vec<_> = distinct.iter().filter_map(|directory| low_disk(directory)).collect();
            (low, directories.filter_map(|directory| measure_disk(&directory)).collect())
        });
        let disks = tokio::time::timeout(DISK_TIMEOUT, disks).await.ok().and_then(Result::ok);
        let (disks, disk_usage) = disks.unwrap_or_else(|| {
            (
                vec![format!("a disk did not report its free space within {DISK_TIMEOUT:?}")],
                Vec::new(),
            )
        });
        let mut warnings = self.local_status().warnings.persistent();
        warnings.extend(second_writers);
        warnings.extend(self.driver_warnings());
        let warnings = warnings.into_iter().take(MAX_ENTRIES).map(HostWarning::from).collect();
        let timing_profile = self.timing_profile().name().to_owned();
        let images =
            self.images.iter().flat_map(|images| images.unprotected()).take(MAX_ENTRIES).collect();
        HostReport { frozen, disks, warnings, images, disk_usage, timing_profile }
    }

    async fn second_writers(&self) -> Vec<Problem> {
        match &self.volume_admin {
            Some(admin) => admin.second_writer_warnings().await,
            None => Vec::new(),
        }
    }

    /// The warnings that components outside the core keep themselves.
    pub(super) fn driver_warnings(&self) -> Vec<Problem> {
        let of = |topic: &'static str| move |text: String| Problem::local_warning(topic, text);
        let mut warnings =
            Vec::from_iter(self.networks.borrow().warnings.iter().cloned().map(of("networks")));
        warnings.extend(self.audit.journal.warning().map(of("audit log")));
        warnings.extend(self.history.journal.warning().map(of("event history")));
        warnings.extend(locked(&self.lock_problem).clone().map(of("key lock")));
        warnings.extend(self.volume_admin.iter().flat_map(|admin| admin.warnings()));
        let outdated = self.gossip.outdated_nodes().into_iter().map(|error| error.to_string());
        warnings.extend(outdated.map(of("outdated nodes")));
        warnings.extend(supervisor::panic_warning().map(of("panic")));
        warnings
    }

    pub(super) fn timing_profile(&self) -> Profile {
        self.local_status().settings.profile
    }

    fn local_status(&self) -> MutexGuard<'_, LocalStatus> {
        locked(&self.local_status)
    }

    /// Asks the engine for its data directories, and keeps them for the reports, which do not wait for the engine.
    pub(super) async fn find_engine_directories(&self) -> Option<Vec<PathBuf>> {
        let features = self.engine.as_ref()?.features().await.ok()?;
        let directories = engine_directories::find(&features).await;
        self.local_status().engine_directories.clone_from(&directories);
        (!directories.is_empty()).then_some(directories)
    }
}

/// A directory that this process cannot see, as from inside a container, is not reported.
pub(super) fn low_disk(directory: &Path) -> Option<String> {
    let disk = statvfs(directory).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    let space = (bytes(disk.blocks_available()), bytes(disk.blocks()));
    let shortage = shortage(space, (disk.files_available(), disk.files()))?;
    Some(format!("the disk of {} has {shortage}", directory.display()))
}

fn measure_disk(directory: &Path) -> Option<DiskUsage> {
    let disk = statvfs(directory).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
    Some(DiskUsage {
        path: directory.display().to_string(),
        used_bytes: bytes(disk.blocks().saturating_sub(disk.blocks_free())),
        free_bytes: bytes(disk.blocks_available()),
    })
}

/// Both pairs are (free, total). File systems without a fixed number of inodes report a total of 0.
fn shortage(bytes: (u64, u64), inodes: (u64, u64)) -> Option<String> {
    let is_low = |(free, total): (u64, u64), low: u64| free < (total / 20).min(low);
    if is_low(bytes, LOW_BYTES) {
        return Some(format!("{} of {} free", format_size(bytes.0), format_size(bytes.1)));
    }
    is_low(inodes, LOW_INODES).then(|| format!("{} of {} inodes free", inodes.0, inodes.1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_low_in_both_relative_and_absolute_terms() {
        const GB: u64 = 1_000_000_000;
        assert!(shortage((GB / 2, 20 * GB), (0, 0)).is_some());
        assert_eq!(shortage((GB, 5 * GB), (0, 0)), None);
        assert_eq!(shortage((40 * GB, 4_000 * GB), (50_000, 9_000_000)), None);
        assert_eq!(shortage((GB, 5 * GB), (3, 900)).unwrap(), "3 of 900 inodes free");
    }
}
