//! Gives plain volumes an image: new ones before their first use, and standby copies in the background.
//!
//! A writer's data is never converted, because its service would be down for the whole copy. It gets its turn when the
//! service has moved and the data has become a standby copy.
//!
//! A standby's image must be at least twice as large as its data. The plain copy keeps receiving rounds, and can take
//! over at any time; after a crash, the conversion starts again from it. Rounds pause only at the end, while the files
//! that changed in the last minute or during the previous pass are read again. If a catch-up is pending just then, the
//! standby also reconnects, which reads all data.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_model::io::volumes::{VolumeAssignment, VolumeAssignments, VolumeRole};
use shoal_model::units::format_size;
use shoal_system::lock::locked;
use shoal_system::task::spawn_blocking;
use shoal_volume_sync::{Copy, Mark, Relocation, btrfs};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::draft::Draft;
use super::{CHECK_INTERVAL, Image, SizedVolumes};
use crate::{ANCHOR_LABEL, AssignmentWatch};

const RETRY_DELAY: Duration = Duration::from_secs(30);
/// A conversion keeps the disk busy, so failing ones take at most 1/`RETRY_SHARE` of the time.
const RETRY_SHARE: u32 = 20;
/// Rounds wait for the final pass, so passes are repeated until one is this short, at most [`MAX_PASSES`] times.
const SHORT_PASS: Duration = Duration::from_secs(2);
const MAX_PASSES: usize = 4;

/// A draft that is being filled from a standby copy.
struct Conversion {
    relocation: Relocation,
    draft: Draft,
}

impl Conversion {
    /// Copies the bulk of the data, while rounds continue.
    async fn start(image: &Image, draft: Draft) -> io::Result<Self> {
        let (plain, duplicate) = (image.dirs(), draft.dirs());
        let created = spawn_blocking(move || {
            Relocation::new(&plain, &duplicate).map(|relocation| Self { relocation, draft })
        });
        let mut conversion = created.await?.map_err(io::Error::other)?;
        for _ in 0..MAX_PASSES {
            let started = Instant::now();
            conversion = conversion.copy_changes(false).await?;
            if started.elapsed() < SHORT_PASS {
                break;
            }
        }
        Ok(conversion)
    }

    /// Dropping the future cancels the pass. Its thread owns the draft, which must stay mounted while it is written.
    async fn copy_changes(mut self, is_final: bool) -> io::Result<Self> {
        let token = CancellationToken::new();
        let _guard = token.clone().drop_guard();
        let pass = spawn_blocking(move || {
            self.relocation.copy_changes(is_final, &|| token.is_cancelled()).map(|()| self)
        });
        pass.await?.map_err(io::Error::other)
    }
}

fn is_sized_standby(bundle: &VolumeAssignment) -> bool {
    matches!(bundle.role, VolumeRole::Secondary { .. })
        && bundle.volumes.iter().any(|volume| volume.size.is_some())
}

/// Whether the volume is a plain directory without files or a mark.
fn is_new(image: &Image) -> bool {
    let dirs = image.dirs();
    !btrfs::is_subvolume(&dirs.data)
        && dirs.data.read_dir().is_ok_and(|mut entries| entries.next().is_none())
        && matches!(Copy::mark_of(&dirs.meta_dir), Ok(None))
}

impl SizedVolumes {
    /// Gives a volume an image if it is new. No task may be starting with it.
    pub(crate) async fn create_image(&self, volume: &str, image: &Image, size: u64) {
        if !is_new(image) {
            return;
        }
        let creation = Box::pin(async {
            if image.exists() {
                // The engine has removed the volume, and created it again inside the mounted image.
                self.check_unused(volume).await?;
                std::fs::remove_dir(image.dirs().data)?;
                return image.create_subvolume().await;
            }
            let draft = Draft::create(image, size).await?;
            draft.copy_attributes().await?;
            self.check_unused(volume).await?;
            if !is_new(image) {
                return Err(io::Error::other("files have appeared in the volume"));
            }
            draft.commit().await
        });
        self.record_result(volume, creation.await);
    }

    /// Converts standby copies, one at a time, until the core stops.
    pub(crate) async fn convert_standbys(&self, mut assignments: AssignmentWatch) {
        let mut retries: BTreeMap<(String, u64), Instant> = BTreeMap::new();
        while assignments.wait_for(|all| all.values().any(is_sized_standby)).await.is_ok() {
            retries.retain(|_, at| *at > Instant::now());
            let all = Arc::clone(&assignments.borrow());
            for bundle in Vec::from_iter(all.values().filter(|bundle| is_sized_standby(bundle))) {
                for volume in &bundle.volumes {
                    let (Some(size), Some(image)) = (volume.size, self.image_of(&volume.name))
                    else {
                        continue;
                    };
                    let (key, started) = ((volume.name.clone(), size), Instant::now());
                    if image.exists()
                        || retries.contains_key(&key)
                        || !matches!(Copy::mark_of(&image.dirs().meta_dir), Ok(Some(Mark::Copy(_))))
                    {
                        continue;
                    }
                    let conversion =
                        self.convert(bundle, &volume.name, &image, size, assignments.clone());
                    self.record_result(&volume.name, Box::pin(conversion).await);
                    retries.insert(
                        key,
                        Instant::now() + RETRY_DELAY.max(started.elapsed() * RETRY_SHARE),
                    );
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// The copy stays usable and keeps its stream, and a failover interrupts the conversion.
    async fn convert(
        &self,
        bundle: &VolumeAssignment,
        volume: &str,
        image: &Image,
        size: u64,
        mut assignments: AssignmentWatch,
    ) -> io::Result<()> {
        let bytes = self.bytes_of(volume);
        if bytes > size / 2 {
            return Err(io::Error::other(format!(
                "its data would fill more than half of {}",
                format_size(size)
            )));
        }
        self.check_unused(volume).await?;
        let draft = Draft::create(image, size).await?;
        let (plain, duplicate) = (image.dirs(), draft.dirs());
        let has_ended = |all: &Arc<VolumeAssignments>| {
            !all.values().any(|current| {
                is_sized_standby(current)
                    && current.role == bundle.role
                    && current.names() == bundle.names()
            })
        };
        let interrupted = || io::Error::other("its conversion was interrupted");
        let conversion = tokio::select! {
            started = Conversion::start(image, draft) => started?,
            _ = assignments.wait_for(has_ended) => return Err(interrupted()),
        };
        let mut target = self.disks.lock(&bundle.names()).await;
        if Copy::has_catch_up(&plain) {
            *target = None;
        }
        plain.data.metadata()?;
        let opened = spawn_blocking(move || Copy::open(&plain.data, &plain.meta_dir));
        let copy = opened.await?.map_err(io::Error::other)?;
        let draft = tokio::select! {
            copied = conversion.copy_changes(true) => copied?.draft,
            _ = assignments.wait_for(has_ended) => return Err(interrupted()),
        };
        spawn_blocking(move || copy.mark_duplicate(&duplicate)).await?.map_err(io::Error::other)?;
        self.check_unused(volume).await?;
        if has_ended(&assignments.borrow()) {
            return Err(interrupted());
        }
        draft.commit().await
    }

    pub(super) async fn check_unused(&self, volume: &str) -> io::Result<()> {
        let users = self.engine.containers("volume", volume).await.map_err(io::Error::other)?;
        let mut running = users.iter().filter(|user| user.is_running());
        if running.all(|user| {
            user.labels.as_ref().is_some_and(|labels| labels.contains_key(ANCHOR_LABEL))
        }) {
            return Ok(());
        }
        Err(io::Error::other("a container is using it"))
    }

    pub(super) fn record_result(&self, volume: &str, result: io::Result<()>) {
        let mut failures = locked(&self.failures);
        match result {
            Ok(()) => {
                failures.remove(volume);
                info!(volume, "the volume is now kept in an image");
            }
            Err(error) => {
                if failures.insert(volume.to_owned(), error.to_string()).is_none() {
                    warn!(volume, %error, "cannot give a volume an image");
                }
            }
        }
    }
}
