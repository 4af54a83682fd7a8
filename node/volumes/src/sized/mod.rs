//! Sized volumes: replicated volumes that each host keeps in a btrfs [`Image`], so that rounds can read snapshots.
//!
//! Whether a copy is in an image is local to its host, and replication works between both kinds. A host that cannot create
//! an image therefore keeps a plain directory and warns, instead of holding up a task or leaving a volume without a copy.
//! An image that exists but cannot be mounted is an error in every job.

mod compaction;
mod conversion;
mod draft;
mod image;
pub(crate) mod reserve;
mod suggestion;
mod support;
mod tools;
mod usage;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use shoal_model::io::problem::{Problem, ProblemKind};
use shoal_model::io::volumes::{BundleVolume, VolumeAssignment, VolumeRole};
use shoal_model::spec::volume_size::SIZE;
use shoal_model::units::format_size;
use shoal_system::lock::locked;
use shoal_volume_sync::btrfs;
use tracing::{debug, warn};

pub(crate) use self::compaction::Scratch;
use self::draft::Draft;
pub(crate) use self::image::Image;
use self::suggestion::RecentFreezes;
use self::usage::Usage;
use crate::disk::Disks;
use crate::engine::Engine;
use crate::{AssignmentWatch, SharedStatus, blocking};

/// The checks read only this host's disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Creates, converts and grows this host's images, and reports their problems.
#[derive(Debug)]
pub(crate) struct SizedVolumes {
    engine: Engine,
    disks: Arc<Disks>,
    status: SharedStatus,
    /// Why the last attempt to give a volume an image failed.
    failures: Mutex<BTreeMap<String, String>>,
    freezes: Mutex<BTreeMap<String, RecentFreezes>>,
    pub(crate) problems: Mutex<Vec<Problem>>,
}

/// Returns the size that the volume's services ask for.
pub(crate) fn size_of(assignments: &AssignmentWatch, name: &str) -> Option<u64> {
    let all = assignments.borrow();
    all.values().flat_map(|bundle| &bundle.volumes).find(|volume| volume.name == name)?.size
}

impl SizedVolumes {
    pub(crate) fn new(engine: Engine, disks: Arc<Disks>, status: SharedStatus) -> Self {
        let (failures, freezes, problems) = Default::default();
        Self { engine, disks, status, failures, freezes, problems }
    }

    /// Returns `None` until replication has found the engine's directory.
    fn image_of(&self, volume: &str) -> Option<Image> {
        Some(Image { dir: self.disks.root()?.join(volume) })
    }

    /// The size of the data at the last inspection.
    fn bytes_of(&self, volume: &str) -> u64 {
        self.status.all().0.get(volume).and_then(|state| state.bytes).unwrap_or(0)
    }

    /// Keeps the reason why a staging volume has no image for the volume that it is about to become.
    pub(crate) fn transfer_failure(&self, staging: &str, volume: &str) {
        let mut failures = locked(&self.failures);
        if let Some(failure) = failures.remove(staging) {
            failures.insert(volume.to_owned(), failure);
        }
    }

    /// Grows images and updates the warnings, until the core stops.
    pub(crate) async fn maintain(&self, mut assignments: AssignmentWatch) {
        loop {
            let all = Arc::clone(&assignments.borrow());
            let is_kept = |bundle: &&VolumeAssignment| {
                !matches!(bundle.role, VolumeRole::Idle { .. } | VolumeRole::Removed)
            };
            let kept = Vec::from_iter(all.values().filter(is_kept));
            let mut warnings = Vec::new();
            for bundle in &kept {
                for volume in &bundle.volumes {
                    let image =
                        self.image_of(&volume.name).filter(|image| image.device().is_some());
                    let usage = image.and_then(|image| Usage::read(&image).ok());
                    let is_standby = matches!(bundle.role, VolumeRole::Secondary { .. });
                    let problem = usage.and_then(|usage| usage.write_problem(is_standby));
                    self.status.set_image_problem(&volume.name, problem);
                    let problem = self.check(volume, bundle).await;
                    warnings.extend(problem.map(|text| {
                        Problem::of_volume(ProblemKind::HostWarning, &volume.name, text)
                            .with_instance(format!("volume {}", volume.name))
                    }));
                }
            }
            let before = std::mem::replace(&mut *locked(&self.problems), warnings.clone());
            for warning in warnings.iter().filter(|warning| !before.contains(warning)) {
                warn!("{warning}");
            }
            let names = Vec::from_iter(kept.iter().flat_map(|bundle| bundle.names()));
            // During an import, this host has no role for the volume yet.
            let known = Vec::from_iter(all.values().flat_map(VolumeAssignment::names));
            locked(&self.failures).retain(|name, _| known.contains(name));
            locked(&self.freezes).retain(|name, _| names.contains(name));
            if all.is_empty() && assignments.changed().await.is_err() {
                return;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn check(&self, volume: &BundleVolume, bundle: &VolumeAssignment) -> Option<String> {
        let role = &bundle.role;
        let image = self.image_of(&volume.name).filter(|image| image.dir.exists())?;
        let is_standby = matches!(role, VolumeRole::Secondary { .. });
        if image.exists()
            && let Err(problem) = check_image(&image, volume.size, is_standby).await
        {
            return Some(problem);
        }
        // This host's storage may be larger than the image that a new standby would get.
        if let Some(size) = volume.size
            && self.bytes_of(&volume.name) > size / 5 * 4
        {
            return Some(format!(
                "its data is too large for a new standby copy of {}: raise the label {SIZE}",
                format_size(size)
            ));
        }
        if image.exists() {
            return None;
        }
        let is_writer = matches!(role, VolumeRole::Primary { .. });
        if volume.size.is_none() {
            return if is_writer {
                self.suggest_size(&volume.name, bundle.policy.max_freeze())
            } else {
                None
            };
        }
        let reason = match locked(&self.failures).get(&volume.name) {
            Some(failure) if is_writer => {
                format!("{failure}. Correct that, and move the service to another host")
            }
            Some(failure) => failure.clone(),
            None if is_writer => format!(
                "the writer is not converted in place. To move the service onto a converted copy, run `shoal volume convert {}`",
                volume.name
            ),
            None => "the standby copy has not been converted yet".to_owned(),
        };
        Some(format!("it has a size, but is a plain directory on this host: {reason}"))
    }

    /// Frees the space of interrupted conversions, and of volumes that were removed on the engine's own socket.
    pub(crate) async fn remove_leftovers(&self) {
        let Some(Ok(entries)) = self.disks.root().map(std::fs::read_dir) else { return };
        for entry in entries.flatten() {
            let image = Image { dir: entry.path() };
            Draft::remove_stale(&image);
            if let Err(error) = image.remove_if_emptied().await {
                debug!(%error, directory = %image.dir.display(), "cannot remove an emptied image");
            }
        }
    }
}

/// Mounts and grows an image. The error is a warning for the operator.
async fn check_image(image: &Image, size: Option<u64>, is_standby: bool) -> Result<(), String> {
    image.mount_briefly().await?;
    if let Some(size) = size {
        let grown = image.grow(size).await;
        grown
            .map_err(|error| format!("its image cannot grow to {}: {error}", format_size(size)))?;
    }
    let usage = Usage::read(image).map_err(|error| error.to_string())?;
    // That is reported as an outage.
    if usage.write_problem(is_standby).is_some() {
        return Ok(());
    }
    if let Some(warning) = usage.warning() {
        return Err(warning);
    }
    let image = image.clone();
    blocking(move || {
        // The image may have been unmounted, or emptied by the engine.
        if btrfs::is_subvolume(&image.dirs().data) {
            reserve::refill(&image);
        }
        Ok(())
    })
    .await
}
