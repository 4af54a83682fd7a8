//! The replication jobs that read or change volumes on this host's disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use copies::{Dirs, Kept, Target};
use membership::time::Wall;
use node::io::volumes::{Labels, Mark, Position};
use node::replication::{Failure, Inspection, VolumeState};
use tracing::{info, warn};

use super::engine::Folders;
use super::{Host, blocking, failure, locked, room};
use crate::api::show::rfc3339;

/// The label of a volume that was created as a copy.
const COPY_LABEL: &str = "shoal.copy";
const CONFLICT_LABEL: &str = "shoal.kept";
/// Separates a volume's name from the time in the name of its conflict copy.
const CONFLICT_INFIX: &str = ".kept-";

/// The open copy of a group. It stays open from the inventory on, because each difference follows the one before.
type OpenTarget = Arc<tokio::sync::Mutex<Option<Target>>>;

#[derive(Debug, Default)]
pub(super) struct Disks {
    /// By the group's first volume. The lock also makes a job wait for disk work that a cancelled job has left running.
    targets: Mutex<BTreeMap<String, OpenTarget>>,
    /// The directory in which the engine keeps volumes, once it is known.
    root: Mutex<Option<PathBuf>>,
}

pub(super) fn disk_failure(error: copies::Error) -> Failure {
    if error.is_full() { Failure::NoSpace } else { failure(error) }
}

pub(super) fn stored(Position { epoch, round }: Position) -> copies::Position {
    copies::Position { epoch, round }
}

fn position_of(copies::Position { epoch, round }: copies::Position) -> Position {
    Position { epoch, round }
}

fn mark_of(mark: copies::Mark) -> Mark {
    match mark {
        copies::Mark::Copy(position) => Mark::Copy(position_of(position)),
        copies::Mark::Filling => Mark::Filling,
        copies::Mark::Written { epoch } => Mark::Written { epoch },
    }
}

fn dirs_of(folders: Folders) -> Dirs {
    Dirs { data: folders.data, beside: folders.beside }
}

pub(super) fn has_files(dirs: &Dirs) -> Result<bool, Failure> {
    Ok(std::fs::read_dir(&dirs.data).map_err(failure)?.next().is_some())
}

impl Host {
    /// Runs `work` with the group's directories to itself.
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

    /// The directories of a volume. One that is missing is an error, unless there are labels to create it with.
    async fn dirs(
        &self,
        volume: &str,
        labels: Option<BTreeMap<String, String>>,
    ) -> Result<Dirs, Failure> {
        let folders = match (self.engine.find(volume).await?, labels) {
            (Some(folders), None) => folders,
            (Some(folders), Some(_)) => {
                if is_deleted(&folders.data) {
                    std::fs::create_dir_all(&folders.data).map_err(failure)?;
                }
                folders
            }
            (None, Some(labels)) => self.engine.create(volume, &labels).await?,
            (None, None) => {
                return Err(failure(format!("there is no volume {volume} on this host")));
            }
        };
        Ok(dirs_of(folders.seen()?))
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
        Ok(Inspection { volumes: states, free: root.map_or(0, |root| room::free(&root)) })
    }

    async fn inspect_volume(&self, group: &[String], volume: &str) -> Result<VolumeState, Failure> {
        let Some(found) = self.engine.inspect(volume).await? else {
            return Ok(VolumeState::default());
        };
        let Some(folders) = found else {
            return Ok(VolumeState { exists: true, external: true, ..VolumeState::default() });
        };
        *locked(&self.disks.root) = folders.data.ancestors().nth(2).map(Path::to_owned);
        if is_deleted(&folders.data) {
            return Ok(VolumeState::default());
        }
        let dirs = [dirs_of(folders.seen()?)];
        let in_use = !self.engine.users(volume).await?.is_empty();
        let found =
            self.on_disk(group, move |_| copies::inspect(&dirs).map_err(disk_failure)).await?;
        let state = |found: &copies::Inspection| VolumeState {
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
        self.change(group, move || copies::unmark(&dirs)).await
    }

    /// Changes the directories outside of a stream, which ends the sequence of differences.
    async fn change(
        &self,
        group: &[String],
        work: impl FnOnce() -> Result<(), copies::Error> + Send + 'static,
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
        let here = self.dirs(volume, None).await?;
        let mut seconds =
            SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let conflict = loop {
            let time = rfc3339::from_wall(Wall(seconds * 1_000));
            let digits: String = time.chars().filter(char::is_ascii_digit).take(14).collect();
            let name = format!("{volume}{CONFLICT_INFIX}{digits}");
            if self.engine.inspect(&name).await?.is_none() {
                break name;
            }
            seconds += 1;
        };
        let there = self.engine.make(&conflict, CONFLICT_LABEL).await?;
        let kept = Kept::at(&there.data, &there.beside);
        self.change(group, move || kept.take(&here.data, &here.beside)).await?;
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
            if !self.engine.users(name).await?.is_empty() {
                return Err(failure(format!("a container is writing volume {name}")));
            }
        }
        let here = self.dirs(volume, Some([(COPY_LABEL.to_owned(), String::new())].into())).await?;
        if has_files(&here)? {
            self.keep_as_conflict(group, volume).await?;
        }
        self.change(group, move || {
            copies::unmark(std::slice::from_ref(&here))?;
            Kept::at(&source.data, &source.beside).restore(&here.data, &here.beside)
        })
        .await?;
        info!(volume, from, "the volume's content was replaced");
        if let Err(error) = self.anchor.remove_volume(from).await {
            warn!(volume = from, %error, "an emptied volume was not removed");
        }
        Ok(())
    }

    pub(super) async fn remove(&self, volumes: &[String]) -> Result<(), Failure> {
        self.change(volumes, || Ok(())).await?;
        for volume in volumes {
            self.anchor.remove_volume(volume).await?;
            info!(volume, "a copy that is no longer needed was removed");
        }
        Ok(())
    }

    pub(super) async fn find_conflicts(&self) -> Result<Vec<(String, String)>, Failure> {
        let all = self.engine.labelled(CONFLICT_LABEL).await?;
        blocking(move || {
            let listed =
                all.into_iter().filter(|(_, it)| Kept::at(&it.data, &it.beside).is_listed());
            let pair = |(name, _): (String, _)| {
                Some((name.rsplit_once(CONFLICT_INFIX)?.0.to_owned(), name))
            };
            Ok(listed.filter_map(pair).collect())
        })
        .await
    }

    pub(super) async fn mark_dismissed(&self, conflict: &str) -> Result<(), Failure> {
        let dirs = self.dirs(conflict, None).await?;
        blocking(move || Kept::at(&dirs.data, &dirs.beside).dismiss().map_err(failure)).await
    }
}

/// Whether a volume's directory was deleted behind the engine's back. The engine's index tells that from a directory of volumes
/// that this process does not see.
fn is_deleted(data: &Path) -> bool {
    !data.exists() && data.ancestors().nth(2).is_some_and(|root| root.join("metadata.db").exists())
}
