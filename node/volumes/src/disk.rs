//! The replication jobs that read or change volumes on this host's disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use membership::time::Wall;
use serde_json::json;
use shoal_model::io::volumes::{Labels, Position, VolumeMark};
use shoal_model::rfc3339;
use shoal_replication::{Failure, Inspection, VolumeState};
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use shoal_volume_sync::{ConflictCopyDir, Dirs, Target};
use tracing::{info, warn};

use super::engine::VolumeDirs;
use super::{JobContext, blocking, disk_space, failure};

/// The label of a volume that was created as a copy.
const COPY_LABEL: &str = "shoal.copy";
/// The label of a conflict copy, for operators.
const CONFLICT_LABEL: &str = "shoal.conflict-copy";
/// The released name of that label. shoal sets both and looks for this one: labels are immutable, so volumes that an
/// older version created have no other.
const RELEASED_CONFLICT_LABEL: &str = "shoal.kept";
/// Separates a volume's name from the time in the name of its conflict copy.
const CONFLICT_INFIX: &str = ".kept-";

/// The open copy of a volume group. It stays open after the inventory, because each diff builds on the previous diff.
type OpenTarget = Arc<tokio::sync::Mutex<Option<Target>>>;

#[derive(Debug, Default)]
pub(super) struct Disks {
    /// Keyed by the group's first volume. The lock also makes a job wait for disk work that a cancelled job has left
    /// running.
    targets: Mutex<BTreeMap<String, OpenTarget>>,
    /// The directory in which the engine keeps volumes, once it is known.
    root: Mutex<Option<PathBuf>>,
}

pub(super) fn disk_failure(error: shoal_volume_sync::Error) -> Failure {
    if error.is_full() { Failure::NoSpace } else { failure(error) }
}

pub(super) fn stored(Position { epoch, round }: Position) -> shoal_volume_sync::Position {
    shoal_volume_sync::Position { epoch, round }
}

fn position_of(
    shoal_volume_sync::Position { epoch, round }: shoal_volume_sync::Position,
) -> Position {
    Position { epoch, round }
}

fn mark_of(mark: shoal_volume_sync::Mark) -> VolumeMark {
    match mark {
        shoal_volume_sync::Mark::Copy(position) => VolumeMark::Copy(position_of(position)),
        shoal_volume_sync::Mark::Filling => VolumeMark::Filling,
        shoal_volume_sync::Mark::Written { epoch } => VolumeMark::Written { epoch },
    }
}

fn dirs_of(paths: VolumeDirs) -> Dirs {
    Dirs { data: paths.data, meta_dir: paths.metadata }
}

pub(super) fn has_files(dirs: &Dirs) -> Result<bool, Failure> {
    Ok(std::fs::read_dir(&dirs.data).map_err(failure)?.next().is_some())
}

impl JobContext {
    /// Runs `work` on a blocking thread, with exclusive access to the group's directories.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        group: &[String],
        work: impl FnOnce(&mut Option<Target>) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let first = group.first().cloned().unwrap_or_default();
        let target = Arc::clone(locked(&self.disks.targets).entry(first).or_default());
        let mut target = target.lock_owned().await;
        blocking(move || work(&mut target)).await
    }

    /// Returns a volume's directories. A missing volume is an error, unless `labels` are given to create it with.
    async fn dirs(
        &self,
        volume: &str,
        labels: Option<BTreeMap<String, String>>,
    ) -> Result<Dirs, Failure> {
        let paths = match (self.engine.find(volume).await?, labels) {
            (Some(paths), None) => paths,
            (Some(paths), Some(_)) => {
                if is_deleted(&paths.data) {
                    std::fs::create_dir_all(&paths.data).map_err(failure)?;
                }
                paths
            }
            (None, Some(labels)) => self.engine.create(volume, json!(labels)).await?,
            (None, None) => {
                return Err(failure(format!("there is no volume {volume} on this host")));
            }
        };
        Ok(dirs_of(paths.require_visible()?))
    }

    pub(super) async fn group_dirs(
        &self,
        volumes: &[String],
        create: Option<&Labels>,
    ) -> Result<Vec<Dirs>, Failure> {
        let mut group = Vec::new();
        for volume in volumes {
            let as_copy = || [(COPY_LABEL.to_owned(), String::new())].into();
            let labels = create.map(|labels| labels.get(volume).cloned().unwrap_or_else(as_copy));
            group.push(self.dirs(volume, labels).await?);
        }
        Ok(group)
    }

    pub(super) async fn inspect(&self, volumes: &[String]) -> Result<Inspection, Failure> {
        let mut states = Vec::new();
        for volume in volumes {
            states.push(self.inspect_volume(volumes, volume).await?);
        }
        let root = locked(&self.disks.root).clone();
        Ok(Inspection { volumes: states, free: root.map_or(0, |root| disk_space::free(&root)) })
    }

    async fn inspect_volume(&self, group: &[String], volume: &str) -> Result<VolumeState, Failure> {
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
        let dirs = [dirs_of(paths.require_visible()?)];
        let in_use = !self.engine.writer_pids(volume).await?.is_empty();
        let found = self
            .on_disk(group, move |_| shoal_volume_sync::inspect(&dirs).map_err(disk_failure))
            .await?;
        let state = |found: &shoal_volume_sync::Inspection| VolumeState {
            exists: true,
            external: false,
            has_files: !found.empty,
            mark: found.mark.map(mark_of),
            own: found.own,
            fingerprint: found.fingerprint,
            seal: found.seal,
            former: found.former.map(position_of),
            in_use,
            bytes: found.bytes,
        };
        Ok(found.first().map(state).unwrap_or_default())
    }

    pub(super) async fn mark_written(
        &self,
        volumes: &[String],
        epoch: u64,
        create: Option<Labels>,
    ) -> Result<(), Failure> {
        let group = self.group_dirs(volumes, create.as_ref()).await?;
        self.change(volumes, move || Target::open(&group)?.begin_writing(epoch)).await
    }

    pub(super) async fn seal(
        &self,
        volumes: &[String],
        position: Position,
        fingerprints: Vec<u64>,
    ) -> Result<(), Failure> {
        let group = self.group_dirs(volumes, None).await?;
        self.change(volumes, move || Target::open(&group)?.seal(stored(position), &fingerprints))
            .await
    }

    pub(super) async fn unmark(&self, group: &[String], volume: &str) -> Result<(), Failure> {
        let dirs = [self.dirs(volume, None).await?];
        self.change(group, move || shoal_volume_sync::unmark(&dirs)).await
    }

    /// Changes the directories outside of a stream, which invalidates the sequence of diffs.
    async fn change(
        &self,
        group: &[String],
        work: impl FnOnce() -> Result<(), shoal_volume_sync::Error> + Send + 'static,
    ) -> Result<(), Failure> {
        self.on_disk(group, move |target| {
            *target = None;
            work().map_err(failure)
        })
        .await
    }

    pub(super) async fn keep_as_conflict(
        &self,
        group: &[String],
        volume: &str,
    ) -> Result<(), Failure> {
        let volume_dirs = self.dirs(volume, None).await?;
        let mut seconds = wall_now().0 / 1_000;
        let conflict = loop {
            let time = rfc3339::from_wall(Wall(seconds * 1_000));
            let digits: String = time.chars().filter(char::is_ascii_digit).take(14).collect();
            let name = format!("{volume}{CONFLICT_INFIX}{digits}");
            if self.engine.inspect(&name).await?.is_none() {
                break name;
            }
            seconds += 1;
        };
        let labels = json!({ CONFLICT_LABEL: "", RELEASED_CONFLICT_LABEL: "" });
        let conflict_dirs = self.engine.create(&conflict, labels).await?;
        let conflict_dir = ConflictCopyDir::at(&conflict_dirs.data, &conflict_dirs.metadata);
        self.change(group, move || conflict_dir.take(&volume_dirs.data, &volume_dirs.meta_dir))
            .await?;
        warn!(volume, %conflict, "local data that is not part of the volume was moved to a conflict copy");
        Ok(())
    }

    pub(super) async fn restore(
        &self,
        group: &[String],
        volume: &str,
        from: &str,
    ) -> Result<(), Failure> {
        let source = self.dirs(from, None).await?;
        for name in [volume, from] {
            if !self.engine.writer_pids(name).await?.is_empty() {
                return Err(failure(format!("a container is writing volume {name}")));
            }
        }
        let volume_dirs =
            self.dirs(volume, Some([(COPY_LABEL.to_owned(), String::new())].into())).await?;
        if has_files(&volume_dirs)? {
            self.keep_as_conflict(group, volume).await?;
        }
        self.change(group, move || {
            shoal_volume_sync::unmark(std::slice::from_ref(&volume_dirs))?;
            ConflictCopyDir::at(&source.data, &source.meta_dir)
                .restore(&volume_dirs.data, &volume_dirs.meta_dir)
        })
        .await?;
        info!(volume, from, "the volume's content was replaced");
        if let Err(error) = self.anchor.remove_volume(from).await {
            warn!(volume = from, %error, "cannot remove an emptied volume");
        }
        Ok(())
    }

    pub(super) async fn remove(
        &self,
        volumes: &[String],
        fingerprints: &[u64],
    ) -> Result<(), Failure> {
        if self.inspect(volumes).await?.fingerprints() != fingerprints {
            return Err("the copy has just been changed, and is not removed".into());
        }
        self.change(volumes, || Ok(())).await?;
        for volume in volumes {
            self.anchor.remove_volume(volume).await?;
            info!(volume, "removed a copy that is no longer needed");
        }
        Ok(())
    }

    pub(super) async fn find_conflicts(&self) -> Result<Vec<(String, String)>, Failure> {
        let all = self.engine.labelled(RELEASED_CONFLICT_LABEL).await?;
        blocking(move || {
            let listed = all.into_iter().filter(|(_, volume)| {
                ConflictCopyDir::at(&volume.data, &volume.metadata).is_listed()
            });
            let pair = |(name, _): (String, _)| {
                Some((name.rsplit_once(CONFLICT_INFIX)?.0.to_owned(), name))
            };
            Ok(listed.filter_map(pair).collect())
        })
        .await
    }

    pub(super) async fn mark_dismissed(&self, conflict: &str) -> Result<(), Failure> {
        let dirs = self.dirs(conflict, None).await?;
        blocking(move || ConflictCopyDir::at(&dirs.data, &dirs.meta_dir).dismiss().map_err(failure))
            .await
    }
}

/// Whether a volume's directory was deleted without the engine's knowledge. The presence of the engine's `metadata.db`
/// distinguishes this from a volume root that this process cannot see.
fn is_deleted(data: &Path) -> bool {
    !data.exists() && data.ancestors().nth(2).is_some_and(|root| root.join("metadata.db").exists())
}
