//! Exports a volume on this host as a point-in-time tar archive.
//!
//! Data that can change is first copied to a snapshot next to it, so containers are frozen only briefly however slowly the archive
//! is read. Idle data is read in place, and the export fails if its fingerprint has changed by the end.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use shoal_core::Node;
use shoal_model::units::format_size;
use shoal_system::lock::locked;
use shoal_volume_sync::{Dirs, FreezeError, Frozen, Inspection, Mark};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tracing::{info, warn};

use super::messages::{Failure, FailureKind, Status};
use super::transfers::{CHUNK_BYTES, Event};
use super::{VolumeAdmin, blocking};
use crate::disk_space;
use crate::engine::{Volume, VolumeDirs};

/// Maximum number of snapshot attempts when the data is changed by a writer that was not frozen.
const SNAPSHOT_ATTEMPTS: usize = 3;
/// Number and interval of the checks that wait for a replication round on a standby copy to finish.
const SEAL_CHECKS: usize = 20;
const SEAL_INTERVAL: Duration = Duration::from_millis(250);

/// One export, run on a thread that may block.
struct Export {
    admin: Arc<VolumeAdmin>,
    runtime: Handle,
    volume: Volume,
    host: String,
    /// The volume is replicated, and another host is its writer.
    standby: bool,
    events: mpsc::Sender<Event>,
    /// Why the current snapshot cannot be used.
    invalid_reason: Option<String>,
}

impl VolumeAdmin {
    /// Returns the length of the archive.
    pub(super) async fn export(
        self: Arc<Self>,
        name: &str,
        events: &mpsc::Sender<Event>,
    ) -> Result<u64, Failure> {
        let is_writer =
            self.core.volume_catalog().await.writers.get(name).map(|writer| writer.is_me);
        let host = self.host_name().await;
        let standby_hint = "`shoal volume ls` lists the standby copies that --from HOST can export";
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
        VolumeDirs { data: volume.mountpoint.clone(), metadata: volume.metadata() }
            .require_visible()?;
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
        let (standby, events) = (is_writer == Some(false), events.clone());
        let runtime = Handle::current();
        let export =
            Export { admin: self, runtime, volume, host, standby, events, invalid_reason: None };
        // Use a plain thread, because the Tokio runtime would wait for a long snapshot before exiting.
        let (finished, result) = oneshot::channel();
        let thread = std::thread::Builder::new().name("export".to_owned());
        thread.spawn(move || finished.send(export.run(in_use))).map_err(|e| e.to_string())?;
        let bytes = result.await.map_err(|_| cancelled().to_string())??;
        info!(volume = name, bytes, "exported a volume");
        Ok(bytes)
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
            let parents = volumes.iter().filter_map(|volume| volume.mountpoint.parent());
            for entry in parents.filter_map(|parent| parent.read_dir().ok()).flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                if name.starts_with(&prefix) && !name.starts_with(&current) {
                    drop(Snapshot(entry.path()));
                }
            }
            Ok(())
        })
        .await
    }
}

impl Export {
    fn run(mut self, in_use: bool) -> Result<u64, Failure> {
        let before = if self.standby {
            self.wait_until_sealed()?
        } else {
            shoal_volume_sync::peek(&self.volume.dirs())?
        };
        let snapshot =
            if in_use || self.standby { self.snapshot(before.bytes, in_use)? } else { None };
        let source = snapshot.as_ref().map_or_else(|| self.volume.dirs(), Snapshot::dirs);
        let ready = Event::Status(Status::Ready { bytes: before.bytes });
        self.events.blocking_send(ready).map_err(|_| cancelled().to_string())?;
        let mut archive = Archive { events: &self.events, pending: BytesMut::new(), sent: 0 };
        shoal_volume_sync::export(&source.data, &mut archive, &mut |_| {})?;

        // The engine responds only after a removal in progress has finished.
        let name = &self.volume.name;
        let (engine, volume_name) = (self.admin.engine.clone(), name.clone());
        if self.wait_for(async move { engine.volume(&volume_name).await })?.is_none()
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

    /// Returns `None` for a standby copy on a disk without enough space. That copy is read in place, which succeeds if no
    /// replication round arrives meanwhile.
    fn snapshot(&mut self, bytes: u64, in_use: bool) -> Result<Option<Snapshot>, Failure> {
        let admin = Arc::clone(&self.admin);
        // Take one snapshot at a time, so that two do not count on the same free space.
        let _guard = locked(&admin.snapshotting);
        let available = disk_space::available_for_copy(&self.volume.mountpoint);
        if bytes > available && !in_use {
            return Ok(None);
        }
        if bytes > available {
            return Err(format!(
                "a snapshot of volume {} needs {}, and its disk has {} to spare. Free some space, export a standby copy with --from HOST, or stop the service: an idle volume needs no snapshot",
                self.volume.name,
                format_size(bytes),
                format_size(available)
            )
            .into());
        }
        let data = self.volume.mountpoint.clone();
        for _ in 0..SNAPSHOT_ATTEMPTS {
            let (prefix, run, number) = (admin.snapshot_prefix(), admin.run, rand::random::<u32>());
            let snapshot =
                Snapshot(self.volume.sibling(&format!("{prefix}{run:08x}-{number:08x}")));
            let result = shoal_volume_sync::snapshot(&data, &snapshot.dirs(), self, &mut |_| {});
            if self.invalid_reason.is_none() {
                result?;
                return Ok(Some(snapshot));
            }
            if result.is_err() {
                break;
            }
        }
        let reason = self.invalid_reason.take().unwrap_or_default();
        Err(format!("cannot take a snapshot of volume {}: {reason}", self.volume.name).into())
    }

    /// Waits until the standby copy matches its seal, which shows that it is complete, unmodified and between two rounds.
    fn wait_until_sealed(&self) -> Result<Inspection, String> {
        for _ in 0..SEAL_CHECKS {
            let found =
                shoal_volume_sync::peek(&self.volume.dirs()).map_err(|error| error.to_string())?;
            if found.seal == Some(found.fingerprint) {
                return Ok(found);
            }
            std::thread::sleep(SEAL_INTERVAL);
        }
        Err(format!(
            "volume {} on {} is not an intact standby copy: it is still syncing, or was modified",
            self.volume.name, self.host
        ))
    }

    /// Returns the main PIDs of the containers that can write to the volume.
    fn users(&self) -> Result<Vec<u32>, String> {
        let engine = self.admin.engine.clone();
        let name = self.volume.name.clone();
        self.wait_for(async move { engine.writer_pids(&name).await })
    }

    /// Runs an engine call as a task. Unlike `Handle::block_on`, this does not panic when the runtime shuts down.
    fn wait_for<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<T, String>> + Send + 'static,
    ) -> Result<T, String> {
        let (finished, result) = oneshot::channel();
        self.runtime.spawn(async move { drop(finished.send(call.await)) });
        result.blocking_recv().map_err(|_| cancelled().to_string())?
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
        let users = self.users()?;
        let groups: Option<Vec<PathBuf>> =
            users.iter().map(|pid| shoal_volume_sync::cgroup_of(*pid)).collect();
        let result = match groups {
            None if self.users()? != users => Err(FreezeError::Gone(PathBuf::new())),
            None => return Err("the control groups of its containers are not visible. If shoal runs in a container, start that with -v /sys/fs/cgroup:/sys/fs/cgroup".to_owned()),
            Some(groups) if groups.is_empty() => {
                read(None);
                Ok(())
            }
            Some(groups) => self.admin.freezer.with(|freezer| {
                freezer.freeze(&groups, max_freeze).map(|frozen| read(Some(frozen)))
            })?,
        };
        if self.users()?.iter().any(|pid| !users.contains(pid)) {
            self.invalid_reason = Some("its containers keep restarting".to_owned());
        } else if sealed.is_some() && sealed != shoal_volume_sync::peek(&self.volume.dirs()).ok() {
            self.invalid_reason = Some("replication keeps changing this standby copy".to_owned());
        }
        Ok(result)
    }
}

impl shoal_volume_sync::Writers for Export {
    fn with_frozen(
        &mut self,
        max_freeze: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<(), FreezeError> {
        self.invalid_reason = None;
        self.read_frozen(max_freeze, read).unwrap_or_else(|reason| {
            self.invalid_reason = Some(reason.clone());
            // This kind of error makes the snapshot give up.
            Err(FreezeError::Guard(io::Error::other(reason)))
        })
    }
}

/// A snapshot's directory, removed on drop. It lies inside the engine's directory for the volume, so it is on the same file
/// system and is protected from pruning together with the volume.
struct Snapshot(PathBuf);

impl Snapshot {
    fn dirs(&self) -> Dirs {
        Dirs { data: self.0.join("data"), meta_dir: self.0.join("metadata") }
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        match std::fs::remove_dir_all(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                warn!(path = %self.0.display(), %error, "cannot remove a snapshot");
            }
            _ => {}
        }
    }
}

/// Sends an archive as events, and withholds its last chunk until [`Archive::finish`]. An export that fails its final checks thus
/// lacks the end marker, and `shoal volume import` rejects it.
struct Archive<'a> {
    events: &'a mpsc::Sender<Event>,
    pending: BytesMut,
    sent: u64,
}

impl Archive<'_> {
    fn send_chunk(&mut self) -> io::Result<()> {
        let chunk = self.pending.split_to(self.pending.len().min(CHUNK_BYTES)).freeze();
        self.sent += chunk.len() as u64;
        self.events.blocking_send(Event::Data(chunk)).map_err(|_| cancelled())
    }

    fn finish(mut self) -> io::Result<u64> {
        while !self.pending.is_empty() {
            self.send_chunk()?;
        }
        Ok(self.sent)
    }
}

impl Write for Archive<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pending.extend_from_slice(bytes);
        while self.pending.len() >= 2 * CHUNK_BYTES {
            self.send_chunk()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn cancelled() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the export was cancelled")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_an_archive_is_sent_only_when_it_is_finished() {
        let (events, mut received) = mpsc::channel(8);
        let mut drain = || {
            let data = std::iter::from_fn(|| received.try_recv().ok());
            data.map(|event| if let Event::Data(data) = event { data.len() } else { 0 })
                .sum::<usize>()
        };
        let mut archive = Archive { events: &events, pending: BytesMut::new(), sent: 0 };
        archive.write_all(&vec![0; 3 * CHUNK_BYTES]).unwrap();
        archive.flush().unwrap();
        assert_eq!(drain(), 2 * CHUNK_BYTES);
        assert_eq!(archive.finish().unwrap(), 3 * CHUNK_BYTES as u64);
        assert_eq!(drain(), CHUNK_BYTES);
    }
}
