//! The replication jobs that read or change volumes on this host's disk.

mod divergence;
#[cfg(test)]
mod released_tests;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use membership::time::Wall;
use serde_json::json;
use shoal_model::io::volumes::{Labels, Position, VolumeRole};
use shoal_model::rfc3339;
use shoal_model::spec::volume_size::SIZE;
use shoal_model::spec::volumes::{PARTIAL_COPY_INFIX, is_partial_copy, refuse_partial_copy};
use shoal_replication::{Inspection, JobFailure, VolumeState};
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use shoal_volume_sync::{ConflictCopyDir, Dirs, DivergentRound, Extent, Target, damage};
use tokio::sync::OwnedMutexGuard;
use tracing::{info, warn};

use super::engine::{Engine, require_visible};
use super::sized::{self, Image, SizedVolumes, reserve};
use super::{Anchor, AssignmentWatch, SharedStatus, blocking, disk_space, failure};

/// Internal label: Marks a volume that was created as a standby copy.
const COPY_LABEL: &str = "shoal.copy";
/// Internal label: Marks a conflict copy. Its value is `partial` if the copy has only the files that differed.
pub(super) const CONFLICT_LABEL: &str = "shoal.conflict-copy";
/// Separates a volume's name from the time in the name of its conflict copy.
const CONFLICT_INFIX: &str = ".kept-";
/// The file next to a conflict copy's data that holds its retained time in milliseconds.
pub(crate) const RETAINED_FILE: &str = "shoal-retained";
/// This file next to a staging volume's data shows that the import is complete, and has become a conflict copy.
pub(crate) const IMPORTED_FILE: &str = "shoal-imported";

/// The open copy of a bundle. It stays open after the inventory, because each diff builds on the previous diff.
type OpenTarget = Arc<tokio::sync::Mutex<Option<Target>>>;

#[derive(Debug, Default)]
pub(super) struct Disks {
    /// Keyed by the bundle's first volume. The lock also makes a job wait for disk work that a cancelled job has left
    /// running.
    pub(super) targets: Mutex<BTreeMap<String, OpenTarget>>,
    /// The directory in which the engine keeps volumes, once it is known.
    root: Mutex<Option<PathBuf>>,
    /// Held while a round lists its conflict copies and commits. A search waits for it, because a cancelled job may still do that.
    listing: tokio::sync::Mutex<()>,
}

impl Disks {
    pub(super) fn root(&self) -> Option<PathBuf> {
        locked(&self.root).clone()
    }

    /// Replication does not touch the bundle's directories while the result exists.
    pub(super) async fn lock(&self, bundle: &[String]) -> OwnedMutexGuard<Option<Target>> {
        let first = bundle.first().cloned().unwrap_or_default();
        let target = {
            let mut targets = locked(&self.targets);
            // Unused entries would add up, because each conflict copy has a new name.
            targets.retain(|_, target| {
                Arc::strong_count(target) > 1 || target.try_lock().is_ok_and(|open| open.is_some())
            });
            Arc::clone(targets.entry(first).or_default())
        };
        target.lock_owned().await
    }
}

/// This host's volumes.
#[derive(Debug)]
pub(super) struct LocalVolumes {
    pub(super) engine: Engine,
    pub(super) anchor: Anchor,
    pub(super) disks: Arc<Disks>,
    pub(super) sized: Arc<SizedVolumes>,
    pub(super) status: SharedStatus,
}

fn has_only_images(bundle: &[Dirs]) -> bool {
    bundle.iter().all(|dirs| Image::of(&dirs.data).exists())
}

/// The failure of a job that stores another host's data in `bundle`.
pub(super) fn disk_failure(bundle: &[Dirs], error: shoal_volume_sync::Error) -> JobFailure {
    let is_in_image = |path: &Path| {
        let is_inside = |dirs: &&Dirs| dirs.data.parent().is_some_and(|dir| path.starts_with(dir));
        bundle.iter().filter(is_inside).any(|dirs| Image::of(&dirs.data).exists())
    };
    if !error.is_full() {
        failure(error)
    } else if has_only_images(bundle) || error.full_path().is_some_and(is_in_image) {
        JobFailure::ImageFull
    } else {
        JobFailure::NoSpace
    }
}

/// Explains why a volume's copies and archives are incomplete, if they are.
pub(crate) fn describe_skipped(data: &Path) -> Result<Option<String>, shoal_volume_sync::Error> {
    Ok(shoal_volume_sync::find_skipped(data)?.map(|path| format!(
        "{:.200} is a btrfs subvolume or a mount point, or its path is too long, so no copy or backup has it: replace it with an ordinary directory, or remove it",
        path.to_string_lossy()
    )))
}

pub(super) fn has_files(dirs: &Dirs) -> Result<bool, JobFailure> {
    Ok(std::fs::read_dir(&dirs.data).map_err(failure)?.next().is_some())
}

impl LocalVolumes {
    pub(super) fn new(anchor: Anchor, status: SharedStatus) -> Self {
        let (engine, disks) = (anchor.engine.clone(), Arc::<Disks>::default());
        let sized = Arc::new(SizedVolumes::new(engine.clone(), Arc::clone(&disks), status.clone()));
        Self { engine, anchor, disks, sized, status }
    }

    /// Runs `work` on a blocking thread, with exclusive access to the bundle's directories.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        bundle: &[String],
        work: impl FnOnce(&mut Option<Target>) -> Result<T, JobFailure> + Send + 'static,
    ) -> Result<T, JobFailure> {
        let mut target = self.disks.lock(bundle).await;
        blocking(move || work(&mut target)).await
    }

    /// Returns a volume's directories. A missing volume is an error, unless `labels` are given to create it with.
    async fn dirs(
        &self,
        volume: &str,
        labels: Option<BTreeMap<String, String>>,
    ) -> Result<Dirs, JobFailure> {
        let paths = match (self.engine.find(volume).await?, labels) {
            (Some(paths), None) => paths,
            (Some(paths), Some(_)) => {
                let image = Image::of(&paths.data);
                if is_deleted(&paths.data) && image.exists() {
                    image.create_subvolume().await.map_err(failure)?;
                } else if is_deleted(&paths.data) {
                    std::fs::create_dir_all(&paths.data).map_err(failure)?;
                }
                paths
            }
            (None, Some(labels)) => self.engine.create(volume, json!(labels)).await?,
            (None, None) => {
                return Err(failure(format!("there is no volume {volume} on this host")));
            }
        };
        Ok(require_visible(paths)?)
    }

    pub(super) async fn bundle_dirs(
        &self,
        volumes: &[String],
        create: Option<&Labels>,
    ) -> Result<Vec<Dirs>, JobFailure> {
        let mut bundle = Vec::new();
        for volume in volumes {
            let as_copy = || [(COPY_LABEL.to_owned(), String::new())].into();
            let labels = create.map(|labels| labels.get(volume).cloned().unwrap_or_else(as_copy));
            bundle.push(self.dirs(volume, labels).await?);
        }
        Ok(bundle)
    }

    /// Gives the bundle's new volumes their images. `create` is as for [`Self::bundle_dirs`].
    pub(super) async fn create_images(
        &self,
        volumes: &[String],
        create: Option<&Labels>,
        assignments: &AssignmentWatch,
    ) -> Result<(), JobFailure> {
        let role =
            volumes.first().and_then(|first| Some(assignments.borrow().get(first)?.role.clone()));
        // In any other role, a task may be starting.
        if !matches!(role, Some(VolumeRole::Promoting(_) | VolumeRole::Secondary { .. })) {
            return Ok(());
        }
        for volume in volumes {
            let Some(size) = sized::size_of(assignments, volume) else { continue };
            for dirs in self.bundle_dirs(std::slice::from_ref(volume), create).await? {
                let _guard = self.disks.lock(volumes).await;
                *locked(&self.disks.root) = dirs.data.ancestors().nth(2).map(Path::to_owned);
                self.sized.create_image(volume, &Image::of(&dirs.data), size).await;
            }
        }
        Ok(())
    }

    pub(super) async fn inspect(&self, volumes: &[String]) -> Result<Inspection, JobFailure> {
        let (mut states, mut writers) = (Vec::new(), Vec::new());
        for volume in volumes {
            let state = self.inspect_volume(volumes, volume).await?;
            if state.in_use {
                writers.extend(self.engine.classify_writers(volume).await?);
            }
            states.push(state);
        }
        // A sized volume has a file system of its own.
        let free = self.disks.root().map_or(0, |root| {
            let stats =
                volumes.iter().filter_map(|volume| disk_space::disk_stats(&root.join(volume)));
            stats.map(|(_, free)| free).min().unwrap_or_else(|| disk_space::free(&root))
        });
        Ok(Inspection { volumes: states, free, writers })
    }

    async fn inspect_volume(
        &self,
        bundle: &[String],
        volume: &str,
    ) -> Result<VolumeState, JobFailure> {
        let Some(found) = self.engine.inspect(volume).await? else {
            return Ok(VolumeState::default());
        };
        let Some(paths) = found else {
            return Ok(VolumeState { exists: true, external: true, ..VolumeState::default() });
        };
        *locked(&self.disks.root) = paths.data.ancestors().nth(2).map(Path::to_owned);
        if is_deleted(&paths.data) {
            return Ok(VolumeState::default());
        }
        let dirs = [require_visible(paths)?];
        let in_use = !self.engine.writer_pids(volume).await?.is_empty();
        let untracked = shoal_volume_sync::track_changes(&dirs[0].data);
        // A standby's reason would make its copy count as unhealthy, so there the log has to do.
        self.status.set_tracking_problem(volume, if in_use { untracked } else { None });
        let inspecting = self.on_disk(bundle, move |target| {
            let found = match target {
                Some(target) => target.inspect(&dirs),
                None => shoal_volume_sync::inspect(&dirs),
            };
            let found = found.map_err(|error| disk_failure(&dirs, error))?;
            let has_skipped = found.iter().any(|found| found.has_skipped);
            let skipped = if has_skipped { describe_skipped(&dirs[0].data) } else { Ok(None) };
            Ok((found, skipped.map_err(failure)?, has_only_images(&dirs)))
        });
        let (found, skipped, has_image) = inspecting.await?;
        self.status.set_skipped_problem(volume, skipped);
        let state = |found: &shoal_volume_sync::Inspection| VolumeState {
            exists: true,
            external: false,
            has_image,
            has_files: !found.empty,
            mark: found.mark,
            own: found.own,
            fingerprint: found.fingerprint,
            seal: found.seal,
            former: found.former,
            in_use,
            is_damaged: found.is_damaged,
            has_skipped: found.has_skipped,
            bytes: found.bytes,
        };
        Ok(found.first().map(state).unwrap_or_default())
    }

    pub(super) async fn mark_written(
        &self,
        volumes: &[String],
        epoch: u64,
        create: Option<Labels>,
        accept_damage: bool,
    ) -> Result<(), JobFailure> {
        let bundle = self.bundle_dirs(volumes, create.as_ref()).await?;
        self.mark(volumes, bundle, move |bundle| {
            DivergentRound::remove_drafts(bundle);
            Target::open(bundle)?.begin_writing(epoch)?;
            if accept_damage {
                bundle.iter().try_for_each(|dirs| damage::clear(&dirs.data, &dirs.meta_dir))?;
            }
            Ok(())
        })
        .await
    }

    pub(super) async fn seal(
        &self,
        volumes: &[String],
        position: Position,
        fingerprints: Vec<u64>,
    ) -> Result<(), JobFailure> {
        let bundle = self.bundle_dirs(volumes, None).await?;
        let seal = move |bundle: &[Dirs]| Target::open(bundle)?.seal(position, &fingerprints);
        self.mark(volumes, bundle, seal).await
    }

    /// Writes the marks of a bundle, also into a full image.
    async fn mark(
        &self,
        volumes: &[String],
        bundle: Vec<Dirs>,
        write: impl Fn(&[Dirs]) -> Result<(), shoal_volume_sync::Error> + Send + 'static,
    ) -> Result<(), JobFailure> {
        self.on_disk(volumes, move |target| {
            *target = None;
            let images = bundle.iter().map(|dirs| Image::of(&dirs.data)).filter(Image::exists);
            match reserve::spend_on(&Vec::from_iter(images), || write(&bundle)) {
                Err(error) if error.is_full() && has_only_images(&bundle) => Err(failure(format!(
                    "the image has no space to record the volume's state: raise the label {SIZE}"
                ))),
                Err(error) if error.is_full() => {
                    Err("the disk has no space to record the volume's state: free some".into())
                }
                written => written.map_err(failure),
            }
        })
        .await
    }

    pub(super) async fn unmark(&self, bundle: &[String], volume: &str) -> Result<(), JobFailure> {
        let dirs = [self.dirs(volume, None).await?];
        self.change(bundle, move || shoal_volume_sync::unmark(&dirs)).await
    }

    /// Changes the directories outside of a stream, which invalidates the sequence of diffs.
    async fn change(
        &self,
        bundle: &[String],
        work: impl FnOnce() -> Result<(), shoal_volume_sync::Error> + Send + 'static,
    ) -> Result<(), JobFailure> {
        self.on_disk(bundle, move |target| {
            *target = None;
            work().map_err(failure)
        })
        .await
    }

    pub(super) async fn keep_as_conflict(
        &self,
        bundle: &[String],
        volume: &str,
    ) -> Result<(), JobFailure> {
        let volume_dirs = self.dirs(volume, None).await?;
        let (conflict, conflict_dirs) =
            create_conflict_volume(&self.engine, volume, Extent::Whole).await?;
        let conflict_dir = ConflictCopyDir::at(&conflict_dirs.data, &conflict_dirs.meta_dir);
        // A conversion must not come between this check and the move.
        let mut target = self.disks.lock(bundle).await;
        *target = None;
        let image = Image::of(&volume_dirs.data);
        if image.exists() {
            blocking(move || prepare_conflict_image(&volume_dirs)).await?;
            image.exchange(&Image::of(&conflict_dirs.data)).await.map_err(failure)?;
        } else {
            blocking(move || {
                conflict_dir.take(&volume_dirs.data, &volume_dirs.meta_dir).map_err(failure)
            })
            .await?;
        }
        warn!(volume, %conflict, "local data that is not part of the volume was moved to a conflict copy");
        Ok(())
    }

    pub(super) async fn restore(
        &self,
        bundle: &[String],
        volume: &str,
        from: &str,
    ) -> Result<(), JobFailure> {
        if is_partial_copy(from) {
            return Err(refuse_partial_copy(from).into());
        }
        // A compaction must not exchange the source's directory meanwhile.
        let _source_guard = self.disks.lock(&[from.to_owned()]).await;
        let source = self.dirs(from, None).await?;
        let imported = source.data.with_file_name(IMPORTED_FILE);
        // A repetition would otherwise exchange the data that it has just put in place for nothing.
        if !has_files(&source)? && !imported.exists() {
            return Err(failure(format!("{from} is empty")));
        }
        for name in [volume, from] {
            if !self.engine.writer_pids(name).await?.is_empty() {
                return Err(failure(format!("a container is writing volume {name}")));
            }
        }
        let volume_dirs =
            self.dirs(volume, Some([(COPY_LABEL.to_owned(), String::new())].into())).await?;
        if has_files(&volume_dirs)? {
            self.keep_as_conflict(bundle, volume).await?;
        }
        let both = [volume_dirs.clone(), source.clone()];
        self.change(bundle, move || shoal_volume_sync::unmark(&both)).await?;
        let (image, source_image) = (Image::of(&volume_dirs.data), Image::of(&source.data));
        if image.exists() || source_image.exists() {
            let _guard = self.disks.lock(bundle).await;
            if has_files(&volume_dirs)? {
                return Err("files have appeared in the volume".into());
            }
            image.exchange(&source_image).await.map_err(failure)?;
            // An import has no marker, and one that stays only protects the volume from pruning.
            let _ = ConflictCopyDir::at(&volume_dirs.data, &volume_dirs.meta_dir).dismiss();
        } else {
            let source = ConflictCopyDir::at(&source.data, &source.meta_dir);
            self.change(bundle, move || source.restore(&volume_dirs.data, &volume_dirs.meta_dir))
                .await?;
        }
        info!(volume, from, "the volume's content was replaced");
        // Only an import has this file. Without it, housekeeping repeats a removal that fails.
        let _ = std::fs::remove_file(imported);
        if let Err(error) = self.anchor.remove_volume(from).await {
            warn!(volume = from, %error, "cannot remove an emptied volume");
        }
        Ok(())
    }

    pub(super) async fn remove(
        &self,
        volumes: &[String],
        fingerprints: &[u64],
    ) -> Result<(), JobFailure> {
        // A deletion must not depend on events.
        for volume in volumes {
            if let Some(Some(paths)) = self.engine.inspect(volume).await? {
                let verify = move |_: &mut Option<Target>| {
                    shoal_volume_sync::verify_tracking(&paths.data);
                    Ok(())
                };
                self.on_disk(volumes, verify).await?;
            }
        }
        let inspection = self.inspect(volumes).await?;
        if inspection.fingerprints() != fingerprints {
            return Err("the copy has just been changed, and is not removed".into());
        }
        self.change(volumes, || Ok(())).await?;
        for (volume, state) in volumes.iter().zip(&inspection.volumes) {
            let removal = async {
                // While this has waited for the anchor, a user may have removed the volume and reused its name.
                let is_new = self.engine.describe(volume).await?.is_some_and(|found| {
                    !found.image().exists() && !shoal_volume_sync::is_marked(&found.dirs())
                });
                if is_new && state.mark.is_some() {
                    return Err("the volume has just been replaced, and is not removed".to_owned());
                }
                self.engine.remove_volume(volume).await
            };
            self.anchor.without(volume, removal).await??;
            info!(volume, "removed a copy that is no longer needed");
        }
        Ok(())
    }

    pub(super) async fn find_conflicts(&self) -> Result<Vec<(String, String)>, JobFailure> {
        drop(self.disks.listing.lock().await);
        let all = crate::stored::list_conflict_volumes(&self.engine).await?;
        blocking(move || {
            let listed = all.into_iter().filter(|(_, volume)| {
                ConflictCopyDir::at(&volume.data, &volume.meta_dir).is_listed()
            });
            let pair = |(name, _): (String, _)| {
                let infix =
                    if is_partial_copy(&name) { PARTIAL_COPY_INFIX } else { CONFLICT_INFIX };
                Some((name.rsplit_once(infix)?.0.to_owned(), name))
            };
            Ok(listed.filter_map(pair).collect())
        })
        .await
    }

    pub(super) async fn mark_dismissed(&self, conflict: &str) -> Result<(), JobFailure> {
        let dirs = self.dirs(conflict, None).await?;
        blocking(move || ConflictCopyDir::at(&dirs.data, &dirs.meta_dir).dismiss().map_err(failure))
            .await
    }
}

/// Creates the empty volume for a conflict copy of `volume`, and returns its name and directories.
async fn create_conflict_volume(
    engine: &Engine,
    volume: &str,
    extent: Extent,
) -> Result<(String, Dirs), String> {
    let (infix, mut labels) = match extent {
        Extent::Whole => (CONFLICT_INFIX, json!({ CONFLICT_LABEL: "" })),
        Extent::Partial => (PARTIAL_COPY_INFIX, json!({ CONFLICT_LABEL: "partial" })),
    };
    crate::previous::add_conflict_label(&mut labels, extent);
    let mut seconds = wall_now().0 / 1_000;
    loop {
        let time = rfc3339::from_wall(Wall(seconds * 1_000));
        let digits: String = time.chars().filter(char::is_ascii_digit).take(14).collect();
        let name = format!("{volume}{infix}{digits}");
        if engine.inspect(&name).await?.is_none() {
            return engine.create(&name, labels).await.map(|dirs| (name, dirs));
        }
        seconds += 1;
    }
}

/// An image becomes a conflict copy as a whole, so it needs the metadata of one before it moves.
fn prepare_conflict_image(dirs: &Dirs) -> Result<(), JobFailure> {
    shoal_volume_sync::unmark(std::slice::from_ref(dirs)).map_err(failure)?;
    // The image may have been a conflict copy before.
    let retained = dirs.data.with_file_name(RETAINED_FILE);
    if retained.exists() {
        std::fs::remove_file(retained).map_err(failure)?;
    }
    ConflictCopyDir::at(&dirs.data, &dirs.meta_dir).list().map_err(failure)
}

/// Whether a volume's directory was deleted without the engine's knowledge. The presence of the engine's `metadata.db`
/// distinguishes this from a volume root that this process cannot see.
fn is_deleted(data: &Path) -> bool {
    // An unmounted image has a dangling link in this place.
    data.symlink_metadata().is_err()
        && data.ancestors().nth(2).is_some_and(|root| root.join("metadata.db").exists())
}
