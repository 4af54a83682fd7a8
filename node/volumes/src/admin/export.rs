//! Exports volumes on this host as tar archives, all of one point in time.
//!
//! Data that can change is first copied to a snapshot next to it, so containers are frozen only briefly however slowly the archive
//! is read. Idle data is read in place, and the export fails if its fingerprint has changed by the end. A sized volume gets a btrfs
//! snapshot instead, which copies nothing. Beside plain volumes, that is taken in the freeze that completes their copy.

mod archive;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_archive::digest::DigestWriter;
use shoal_core::Node;
use shoal_model::io::volumes::VolumeRole;
use shoal_model::units::format_size;
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use shoal_volume_sync::{Dirs, FreezeError, Frozen, Inspection, Mark, WriterProbe, btrfs};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tracing::{info, warn};

use self::archive::Archive;
use super::backup::{VolumeFiles, VolumeForm, wait_until_compared};
use super::messages::{AdminFailure, FailureKind, Status};
use super::transfers::Event;
use super::{VolumeAdmin, blocking};
use crate::disk::describe_skipped;
use crate::engine::{Volume, require_visible};
use crate::freezer::RESTARTING;
use crate::writers::{lister, probe_of};
use crate::{disk_space, wait_on};

/// Maximum number of snapshot attempts when the data is changed by a writer that was not frozen.
const SNAPSHOT_ATTEMPTS: usize = 3;
/// The longest freeze for the snapshots of sized volumes.
const IMAGE_FREEZE: Duration = Duration::from_secs(5);
/// Number and interval of the checks that wait for a replication round on a standby copy to finish.
const SEAL_CHECKS: usize = 20;
const SEAL_INTERVAL: Duration = Duration::from_millis(250);
/// Replication to a standby pauses for at most this long, and for at most half of the volume's allowed lag.
const MAX_PAUSE: Duration = Duration::from_secs(150);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Export,
    /// Reads a standby copy in place only with [`VolumeForm::FilesInPlace`], because a round invalidates the whole upload.
    Backup(VolumeForm),
}

/// One export, run on a thread that may block.
struct Export {
    admin: Arc<VolumeAdmin>,
    runtime: Handle,
    volumes: Vec<Volume>,
    /// The names of the volumes, for messages.
    name: String,
    host: String,
    /// The volumes are replicated, and another host is their writer.
    standby: bool,
    purpose: Purpose,
    events: mpsc::Sender<Event>,
    /// Receives the directory of each volume, in place of the data of its archive.
    files: Option<mpsc::Sender<VolumeFiles>>,
    /// Why the current snapshot cannot be used.
    invalid_reason: Option<String>,
    /// The data of each sized volume, and where the current attempt puts its btrfs snapshot.
    images: Vec<(PathBuf, PathBuf)>,
}

impl VolumeAdmin {
    /// Exports one volume, or those of a bundle. Each archive begins with [`Status::Ready`]. Returns their total length.
    pub(super) async fn export(
        self: Arc<Self>,
        names: &[String],
        purpose: Purpose,
        events: &mpsc::Sender<Event>,
        files: Option<mpsc::Sender<VolumeFiles>>,
    ) -> Result<u64, AdminFailure> {
        let (writers, host) = (self.core.volume_catalog().await.writers, self.host_name().await);
        let is_writer = names.iter().find_map(|name| writers.get(name)).map(|writer| writer.is_me);
        let (mut volumes, mut in_use) = (Vec::new(), false);
        for name in names {
            let (volume, is_written) = self.find_exportable(name, &host, is_writer).await?;
            volumes.push(volume);
            in_use |= is_written;
        }
        locked(&self.exported).extend_from_slice(names);
        let export = Export {
            admin: self,
            runtime: Handle::current(),
            volumes,
            name: names.join(", "),
            host,
            standby: is_writer == Some(false),
            purpose,
            events: events.clone(),
            files,
            invalid_reason: None,
            images: Vec::new(),
        };
        // Use a plain thread, because the Tokio runtime would wait for a long snapshot before exiting.
        let (finished, result) = oneshot::channel();
        let thread = std::thread::Builder::new().name("export".to_owned());
        thread.spawn(move || finished.send(export.run(in_use))).map_err(|e| e.to_string())?;
        let bytes = result.await.map_err(|_| cancelled().to_string())??;
        info!(volume = names.join(", "), bytes, "exported a volume");
        Ok(bytes)
    }

    /// Returns the volume, and whether a container can write to it.
    async fn find_exportable(
        &self,
        name: &str,
        host: &str,
        is_writer: Option<bool>,
    ) -> Result<(Volume, bool), AdminFailure> {
        let standby_hint = "`shoal volume ls` lists the standby copies that --node HOST can export";
        let Some(volume) = self.engine.volume(name).await? else {
            let hint =
                if is_writer.is_some() { format!(": {standby_hint}") } else { String::new() };
            return Err(FailureKind::NotFound.because(format!("no volume {name} on {host}{hint}")));
        };
        if !volume.is_plain() {
            return Err(FailureKind::Invalid.because(format!(
                "the data of volume {name} is on a share, a device or a plugin's storage: back it up there"
            )));
        }
        require_visible(volume.dirs())?;
        let in_use = !self.engine.writers(name).await?.is_empty();
        if is_writer == Some(true) && !in_use {
            let terms = self.core.read(Node::replicated_volumes).await.unwrap_or_default();
            let mark = shoal_volume_sync::Copy::mark_of(&volume.metadata())?;
            if terms.iter().any(|term| term.volume == name && term.restoring)
                || mark == Some(Mark::Filling)
                || mark.is_none() && volume.is_empty()
            {
                return Err(FailureKind::Conflict.because(format!(
                    "the data of volume {name} is missing or being replaced on {host}: {standby_hint}"
                )));
            }
        }
        Ok((volume, in_use))
    }

    /// Keeps replication rounds away from a standby copy until the result is dropped. The pause ends early if it lasts too
    /// long or if this host's role changes, as in a failover, so the caller must still check that the copy is unchanged.
    async fn pause_rounds(&self, volume: &str) -> Option<oneshot::Sender<()>> {
        let mut assignments = self.assignments.clone();
        let all = Arc::clone(&assignments.borrow());
        let (first, bundle) = all
            .iter()
            .find(|(_, bundle)| bundle.volumes.iter().any(|member| member.name == volume))?;
        let (first, role) = (first.clone(), bundle.role.clone());
        if !matches!(role, VolumeRole::Secondary { .. }) {
            return None;
        }
        let limit = Duration::from_millis(bundle.policy.max_lag().0 / 2).min(MAX_PAUSE);
        let guard = timeout(limit, self.disks.lock(&bundle.names())).await.ok()?;
        let (pause, dropped) = oneshot::channel();
        spawn_task(async move {
            let started = Instant::now();
            let role_changed = assignments
                .wait_for(|all| all.get(&first).is_none_or(|bundle| bundle.role != role));
            tokio::select! {
                _ = timeout(limit, dropped) => {}
                _ = role_changed => {}
            }
            drop(guard);
            info!(volume = first.as_str(), duration = ?started.elapsed(), "paused replication for a snapshot");
        });
        Some(pause)
    }

    /// Returns the name prefix of this node's snapshot directories.
    fn snapshot_prefix(&self) -> String {
        format!("shoal-export-{}-", self.transfers.me())
    }

    /// Removes the snapshots that an earlier process left behind.
    pub(super) async fn remove_old_snapshots(&self) -> Result<(), String> {
        let volumes = self.engine.local_volumes().await?;
        let prefix = self.snapshot_prefix();
        let current = format!("{prefix}{:08x}-", self.run);
        blocking(move || {
            volumes.iter().for_each(|volume| remove_snapshots(volume, &prefix, &current));
            Ok(())
        })
        .await
    }
}

impl Export {
    fn run(mut self, in_use: bool) -> Result<u64, AdminFailure> {
        let before = if self.standby { self.wait_until_sealed()?.0 } else { self.inspect()? };
        // An export is allowed, because it is the way to rescue what is left.
        if self.purpose != Purpose::Export && before.iter().any(|found| found.is_damaged) {
            let (name, host) = (&self.name, &self.host);
            return Err(format!("volume {name} is damaged on {host}: see `shoal status`").into());
        }
        let skipped = self.find_skipped(&before)?;
        if let (Purpose::Backup(_), Some(problem)) = (self.purpose, &skipped) {
            return Err(problem.clone().into());
        }
        let needs_snapshot = in_use || self.standby;
        let snapshots = if needs_snapshot { self.snapshot(&before, in_use)? } else { Vec::new() };
        let mut snapshots = snapshots.into_iter();
        let volumes = self.volumes.iter().zip(&before);
        let sent = volumes
            .map(|(volume, before)| self.send_archive(volume, before, snapshots.next().flatten()));
        let bytes = sent.sum::<Result<u64, AdminFailure>>()?;
        // As with tar, the reader gets everything else before the error.
        skipped.map_or(Ok(bytes), |problem| Err(FailureKind::Conflict.because(problem)))
    }

    /// Replication continues during such a read, so that a failover loses no more than at any other time.
    fn is_worth_reading_in_place(&self, before: &[Inspection]) -> bool {
        if self.purpose != Purpose::Backup(VolumeForm::FilesInPlace) {
            return false;
        }
        let (status, names) = (self.admin.status.clone(), self.names());
        let compared = wait_on(&self.runtime, async move {
            wait_until_compared(&status, &names).await;
            Ok(())
        });
        compared.and_then(|()| self.inspect()).is_ok_and(|after| {
            let mut volumes = self.volumes.iter().zip(before.iter().zip(after));
            volumes
                .all(|(volume, (old, new))| is_sized(volume) || old.fingerprint == new.fingerprint)
        })
    }

    fn find_skipped(&self, found: &[Inspection]) -> Result<Option<String>, AdminFailure> {
        let mut volumes = self.volumes.iter().zip(found);
        let Some((volume, _)) = volumes.find(|(_, found)| found.has_skipped) else {
            return Ok(None);
        };
        let problem = describe_skipped(&volume.mountpoint)?;
        Ok(problem.map(|problem| format!("in volume {}, {problem}", volume.name)))
    }

    fn send_archive(
        &self,
        volume: &Volume,
        before: &Inspection,
        snapshot: Option<SnapshotDir>,
    ) -> Result<u64, AdminFailure> {
        let source = snapshot.as_ref().map_or_else(|| volume.dirs(), SnapshotDir::dirs);
        let ready = Event::Status(Status::Ready { bytes: before.bytes });
        self.events.blocking_send(ready).map_err(|_| cancelled().to_string())?;
        let mut archive = Archive::new(&self.events);
        match &self.files {
            Some(reader) => VolumeFiles::lend(&source.data, reader),
            None if self.purpose == Purpose::Export => {
                let mut digested = DigestWriter::new(&mut archive);
                shoal_volume_sync::export(&source.data, &mut digested, &mut |_| {})?;
                digested.finish().map_err(|error| error.to_string())?;
            }
            // The encryption of a backup reveals damage.
            None => drop(shoal_volume_sync::export(&source.data, &mut archive, &mut |_| {})?),
        }

        // The engine responds only after a removal in progress has finished.
        let name = &volume.name;
        let (engine, volume_name) = (self.admin.engine.clone(), name.clone());
        if wait_on(&self.runtime, async move { engine.volume(&volume_name).await })?.is_none()
            || !source.data.exists()
        {
            return Err(format!("volume {name} was removed during the export").into());
        }
        if snapshot.is_none() && shoal_volume_sync::peek(&source)?.fingerprint != before.fingerprint
        {
            let text =
                format!("volume {name} was modified during the export: run the export again");
            return Err(FailureKind::Conflict.because(text));
        }
        drop(snapshot);
        Ok(archive.finish().map_err(|error| error.to_string())?)
    }

    /// Returns no snapshot for a plain standby copy that is quiet, or whose disk lacks the space. That copy is read in place, which
    /// succeeds if no replication round changes it meanwhile. It is then of the same moment as the snapshots of the sized volumes.
    fn snapshot(
        &mut self,
        found: &[Inspection],
        in_use: bool,
    ) -> Result<Vec<Option<SnapshotDir>>, AdminFailure> {
        if self.volumes.iter().all(is_sized) || !in_use && self.is_worth_reading_in_place(found) {
            return self.snapshot_images();
        }
        let admin = Arc::clone(&self.admin);
        // Take one snapshot at a time, so that two do not count on the same free space.
        let _guard = locked(&admin.snapshotting);
        let volumes = self.volumes.clone();
        let (bytes, available) = self.space_for_copies(found);
        if bytes > available && !in_use && self.purpose == Purpose::Export {
            return self.snapshot_images();
        }
        if bytes > available {
            let alternatives = match self.purpose {
                Purpose::Export => {
                    ", export a standby copy with --node HOST, or stop the service: an idle volume needs no snapshot"
                }
                Purpose::Backup(_) => ", or back up a dump instead",
            };
            return Err(format!(
                "a snapshot of volume {} needs {}, and its disk has {} to spare. Free some space{alternatives}",
                self.name,
                format_size(bytes),
                format_size(available)
            )
            .into());
        }
        for _ in 0..SNAPSHOT_ATTEMPTS {
            let snapshots = self.name_snapshots();
            let plain = volumes.iter().zip(&snapshots).filter(|(volume, _)| !is_sized(volume));
            let (data, into): (Vec<_>, Vec<_>) = plain
                .map(|(volume, snapshot)| (volume.mountpoint.as_path(), snapshot.dirs()))
                .unzip();
            let result = shoal_volume_sync::snapshot(&data, &into, self, &mut |_| {});
            if self.invalid_reason.is_none() {
                result?;
                return Ok(snapshots.into_iter().map(Some).collect());
            }
            if result.is_err() {
                break;
            }
        }
        let reason = self.invalid_reason.take().unwrap_or_default();
        Err(format!("cannot take a snapshot of volume {}: {reason}", self.name).into())
    }

    /// Returns the bytes that the copies of the plain volumes need, and those that are available.
    fn space_for_copies(&self, found: &[Inspection]) -> (u64, u64) {
        let plain = || self.volumes.iter().zip(found).filter(|(volume, _)| !is_sized(volume));
        let available =
            plain().map(|(volume, _)| disk_space::available_for_copy(&volume.mountpoint));
        (plain().map(|(_, found)| found.bytes).sum(), available.min().unwrap_or_default())
    }

    /// Chooses the directories of the next attempt.
    fn name_snapshots(&mut self) -> Vec<SnapshotDir> {
        let (prefix, run, number) =
            (self.admin.snapshot_prefix(), self.admin.run, rand::random::<u32>());
        let directory = format!("{prefix}{run:08x}-{number:08x}");
        let snapshots = Vec::from_iter(
            self.volumes.iter().map(|volume| SnapshotDir(volume.sibling(&directory))),
        );
        let sized = self.volumes.iter().zip(&snapshots).filter(|(volume, _)| is_sized(volume));
        self.images =
            sized.map(|(volume, to)| (volume.mountpoint.clone(), to.dirs().data)).collect();
        snapshots
    }

    /// Takes the snapshots of the sized volumes only.
    fn snapshot_images(&mut self) -> Result<Vec<Option<SnapshotDir>>, AdminFailure> {
        if !self.volumes.iter().any(is_sized) {
            return Ok(Vec::new());
        }
        let mut reason = String::new();
        for _ in 0..SNAPSHOT_ATTEMPTS {
            let (snapshots, mut was_thawed) = (self.name_snapshots(), false);
            let frozen = self.read_with_images(IMAGE_FREEZE, &mut |frozen| {
                was_thawed = frozen.is_some_and(|frozen| !frozen.thaw());
            })?;
            let thawed = "its containers were thawed before the snapshot was complete";
            let failure = frozen.err().map(|error| error.to_string());
            let failure = failure.or_else(|| was_thawed.then(|| thawed.to_owned()));
            let Some(failure) = self.invalid_reason.take().or(failure) else {
                let pairs = self.volumes.iter().zip(snapshots);
                return Ok(pairs
                    .map(|(volume, taken)| is_sized(volume).then_some(taken))
                    .collect());
            };
            reason = failure;
        }
        Err(format!("cannot take a snapshot of volume {}: {reason}", self.name).into())
    }

    /// Like [`Self::read_frozen`], but the freeze begins with the snapshots of the sized volumes, which replace any earlier ones.
    fn read_with_images(
        &mut self,
        max_freeze: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<Result<(), FreezeError>, String> {
        let images = self.images.clone();
        for (data, to) in &images {
            let cleared = if to.exists() {
                btrfs::delete_subvolume(to)
            } else {
                to.parent().map_or(Ok(()), std::fs::create_dir_all)
            };
            cleared.map_err(|error| format!("cannot prepare {}: {error}", to.display()))?;
            // The snapshot would otherwise write back these pages during the freeze.
            shoal_volume_sync::damage::sync_image(data).map_err(|error| error.to_string())?;
        }
        let mut created = Ok(());
        let frozen = self.read_frozen(max_freeze, &mut |frozen| {
            created = images.iter().try_for_each(|(data, to)| btrfs::create_snapshot(data, to));
            if created.is_ok() {
                read(frozen);
            }
        })?;
        if let Err(error) = created {
            self.invalid_reason = Some(error.to_string());
        }
        Ok(frozen)
    }

    /// Applies the log of a standby copy first, so that its files have all acknowledged rounds.
    fn inspect(&self) -> Result<Vec<Inspection>, String> {
        for volume in &self.volumes {
            shoal_volume_sync::apply_log(&volume.metadata()).map_err(|error| error.to_string())?;
        }
        let found = self.volumes.iter().map(|volume| shoal_volume_sync::peek(&volume.dirs()));
        found.collect::<Result<_, _>>().map_err(|error| error.to_string())
    }

    /// Waits until the standby copies match their seals at one position, which shows that they are complete, unmodified and
    /// between two rounds. Also returns the [pause](VolumeAdmin::pause_rounds) that keeps them so.
    fn wait_until_sealed(&self) -> Result<(Vec<Inspection>, Option<oneshot::Sender<()>>), String> {
        let (admin, name) = (Arc::clone(&self.admin), self.names().pop().unwrap_or_default());
        let pause = wait_on(&self.runtime, async move { Ok(admin.pause_rounds(&name).await) })?;
        for _ in 0..SEAL_CHECKS {
            let all = self.inspect()?;
            if all.iter().all(|found| {
                !found.is_damaged
                    && found.seal == Some(found.fingerprint)
                    && found.mark == all[0].mark
            }) {
                return Ok((all, pause));
            }
            std::thread::sleep(SEAL_INTERVAL);
        }
        Err(format!(
            "volume {} on {} is not an intact standby copy: it is still syncing, is damaged, or was modified",
            self.name, self.host
        ))
    }

    fn names(&self) -> Vec<String> {
        self.volumes.iter().map(|volume| volume.name.clone()).collect()
    }

    /// Returns a function that lists the main PIDs of the containers that can write to the volumes.
    fn lister(&self) -> impl Fn() -> Result<BTreeSet<u32>, String> + use<> {
        lister(&self.admin.engine, &self.runtime, self.names())
    }

    /// Ignores the allocated size, which a file system may change by itself.
    fn is_unchanged(&self, before: &[Inspection]) -> bool {
        let state = |found: &Inspection| (found.mark, found.seal, found.fingerprint);
        self.inspect().is_ok_and(|after| after.iter().map(state).eq(before.iter().map(state)))
    }

    /// Calls `read` while the volume's containers are frozen. The outer error aborts the export; after the inner error
    /// the snapshot may retry.
    fn read_frozen(
        &mut self,
        max_freeze: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<Result<(), FreezeError>, String> {
        if self.events.is_closed() {
            return Err(cancelled().to_string());
        }
        let sealed = self.standby.then(|| self.wait_until_sealed()).transpose()?;
        let (result, has_restarted) =
            self.admin.freezer.with_writers(&self.lister(), max_freeze, read)?;
        if has_restarted {
            self.invalid_reason = Some(RESTARTING.to_owned());
        } else if sealed.as_ref().is_some_and(|(before, _)| !self.is_unchanged(before)) {
            self.invalid_reason = Some("replication keeps changing this standby copy".to_owned());
        }
        Ok(result)
    }
}

fn is_sized(volume: &Volume) -> bool {
    btrfs::is_subvolume(&volume.mountpoint)
}

impl Drop for Export {
    fn drop(&mut self) {
        let mut exported = locked(&self.admin.exported);
        for volume in &self.volumes {
            if let Some(index) = exported.iter().position(|name| *name == volume.name) {
                exported.remove(index);
            }
        }
    }
}

impl shoal_volume_sync::Writers for Export {
    fn probe(&self) -> WriterProbe {
        probe_of(self.lister())
    }

    fn with_frozen(
        &mut self,
        max_freeze: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<(), FreezeError> {
        self.invalid_reason = None;
        self.read_with_images(max_freeze, read).unwrap_or_else(|reason| {
            self.invalid_reason = Some(reason.clone());
            // This kind of error makes the snapshot give up.
            Err(FreezeError::Guard(io::Error::other(reason)))
        })
    }
}

/// A snapshot's directory, removed on drop. It lies inside the engine's directory for the volume, so it is on the same file
/// system and is protected from pruning together with the volume.
struct SnapshotDir(PathBuf);

impl SnapshotDir {
    /// The data has the same name as in a volume, so that restic stores both under one path.
    fn dirs(&self) -> Dirs {
        Dirs { data: self.0.join("_data"), meta_dir: self.0.join("metadata") }
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        // This fails for the snapshot of a plain volume. One that a crash has left on the disk may have either name.
        for data in [self.dirs().data, self.0.join("data")] {
            let _ = btrfs::delete_subvolume(&data);
        }
        match std::fs::remove_dir_all(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                warn!(path = %self.0.display(), %error, "cannot remove a snapshot");
            }
            _ => {}
        }
    }
}

/// Removes the snapshots beside a volume whose names start with `prefix`, but not with `current`.
fn remove_snapshots(volume: &Volume, prefix: &str, current: &str) {
    let entries = volume.mountpoint.parent().and_then(|parent| parent.read_dir().ok());
    for entry in entries.into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(prefix) && !name.starts_with(current) {
            drop(SnapshotDir(entry.path()));
        }
    }
}

fn cancelled() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the export was cancelled")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_engine::names_in;

    #[test]
    fn only_the_snapshots_of_this_nodes_earlier_processes_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let volume = Volume { mountpoint: directory.path().join("_data"), ..Volume::default() };
        let kept = ["_data", "shoal", "shoal-export-me-now-1", "shoal-export-other-old-1"];
        for name in kept.into_iter().chain(["shoal-export-me-old-1/data/files"]) {
            std::fs::create_dir_all(volume.sibling(name)).unwrap();
        }
        for _ in 0..2 {
            remove_snapshots(&volume, "shoal-export-me-", "shoal-export-me-now-");
            assert_eq!(names_in(directory.path()), kept);
        }
    }
}
