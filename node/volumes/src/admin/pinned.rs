//! Reads local volumes and the host's directories for a scheduled backup.
//!
//! Live data is read in place. So is data that seems quiet, and the backup then counts only if nothing has changed by its end.
//! Busy data is first copied to a snapshot in the data directory, with a short freeze of its containers. A snapshot beside
//! the data, as for an export, would write into the user's directories.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use shoal_model::spec::backup::{LIVE_PATHS, PinnedData, is_directory};
use shoal_model::units::format_size;
use shoal_system::lock::locked;
use shoal_system::mounts::require_mounted;
use shoal_volume_sync::{Dirs, FreezeError, Frozen, Survey, WriterProbe, Writers};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::warn;

use super::{VolumeAdmin, blocking};
use crate::disk::describe_skipped;
use crate::disk_space::available_for_copy;
use crate::freezer::RESTARTING;
use crate::writers::{lister, probe_of};

/// Data that does not change for this long is worth reading in place.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

/// The directories from which a backup reads pinned data. They must only be read.
#[derive(Debug)]
pub struct PinnedFiles {
    /// Each source with the directory that has its files.
    pub directories: Vec<(String, PathBuf)>,
    /// No source has a file.
    pub is_empty: bool,
    /// For data that is read in place and must not change, the fingerprint of each directory.
    fingerprints: Vec<u64>,
    _snapshot: Option<TemporaryDir>,
}

impl PinnedFiles {
    /// Whether what has been read is not of one moment.
    ///
    /// # Errors
    /// A directory cannot be read.
    pub async fn has_changed(&self) -> Result<bool, String> {
        let (directories, before) = (self.directories.clone(), self.fingerprints.clone());
        blocking(move || has_changed(&directories, &before)).await
    }
}

fn has_changed(directories: &[(String, PathBuf)], fingerprints: &[u64]) -> Result<bool, String> {
    for ((_, path), before) in directories.iter().zip(fingerprints) {
        if Survey::take(path).map_err(|error| error.to_string())?.fingerprint != *before {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A directory that is removed in the background when this is dropped.
#[derive(Debug)]
struct TemporaryDir(PathBuf);

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        let remove = move || match std::fs::remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                warn!(path = %path.display(), %error, "cannot remove a snapshot");
            }
            _ => {}
        };
        if let Err(error) = std::thread::Builder::new().spawn(remove) {
            warn!(%error, "cannot remove a snapshot before the next start");
        }
    }
}

impl VolumeAdmin {
    /// `needs_snapshot`: an earlier attempt has shown that the data changes.
    ///
    /// # Errors
    /// A source is missing or has something that no backup can hold, or its snapshot fails.
    pub fn open_pinned<'a>(
        self: &'a Arc<Self>,
        data: &'a PinnedData,
        needs_snapshot: bool,
    ) -> BoxFuture<'a, Result<PinnedFiles, String>> {
        Box::pin(async move {
            let mut directories = Vec::new();
            for source in &data.sources {
                let is_optional = data.optional.contains(source);
                directories.push((source.clone(), self.locate(source, is_optional).await?));
            }
            let reader = PinnedReader {
                admin: Arc::clone(self),
                runtime: Handle::current(),
                directories,
                invalid_reason: None,
            };
            // Use a plain thread, because the Tokio runtime would wait for a long snapshot before exiting.
            let ((finished, result), is_live) = (oneshot::channel(), data.is_live);
            let thread = std::thread::Builder::new().name("pinned backup".to_owned());
            let spawned =
                thread.spawn(move || drop(finished.send(reader.open(is_live, needs_snapshot))));
            spawned.map_err(|error| error.to_string())?;
            result.await.map_err(|error| error.to_string())?
        })
    }

    async fn locate(&self, source: &str, is_optional: bool) -> Result<PathBuf, String> {
        if is_directory(source) {
            require_mounted(vec![source.into()]).await.map_err(|error| error.to_string())?;
            return Ok(source.into());
        }
        match self.engine.inspect(source).await? {
            Some(Some(dirs)) => Ok(crate::engine::require_visible(dirs)?.data),
            Some(None) => Err(format!(
                "the data of volume {source} is on a share, a device or a plugin's storage"
            )),
            None if is_optional => {
                let empty = self.scratch.join(format!("{:08x}-empty/_data", self.run));
                blocking(move || match std::fs::create_dir_all(&empty) {
                    Ok(()) => Ok(empty),
                    Err(error) => Err(format!("cannot create {}: {error}", empty.display())),
                })
                .await
            }
            None => Err(format!("this host has no volume {source}")),
        }
    }

    /// Removes the snapshots that an earlier process left behind.
    pub(super) fn remove_pinned_snapshots(&self) {
        let current = format!("{:08x}-", self.run);
        for entry in self.scratch.read_dir().into_iter().flatten().flatten() {
            if !entry.file_name().to_string_lossy().starts_with(&current) {
                drop(TemporaryDir(entry.path()));
            }
        }
    }
}

/// Prepares one backup, on a thread that may block.
struct PinnedReader {
    admin: Arc<VolumeAdmin>,
    runtime: Handle,
    directories: Vec<(String, PathBuf)>,
    /// Why the snapshot cannot be used.
    invalid_reason: Option<String>,
}

impl PinnedReader {
    fn open(mut self, is_live: bool, needs_snapshot: bool) -> Result<PinnedFiles, String> {
        let (mut surveys, mut bytes, mut is_empty) = (Vec::new(), 0, true);
        for (source, path) in &mut self.directories {
            *path = resolve(path)?;
            if let Some(problem) = describe_skipped(path).map_err(|error| error.to_string())? {
                return Err(format!("in {source}, {problem}"));
            }
            if is_live {
                is_empty &= path.read_dir().is_ok_and(|mut entries| entries.next().is_none());
                continue;
            }
            let survey = Survey::take_after_sync(path).map_err(|error| error.to_string())?;
            bytes += survey.bytes;
            is_empty &= survey.is_empty();
            surveys.push(survey);
        }
        let fingerprints = Vec::from_iter(surveys.iter().map(|survey| survey.fingerprint));
        if is_live || !needs_snapshot && self.is_quiet(surveys, &fingerprints)? {
            return Ok(PinnedFiles {
                directories: self.directories,
                is_empty,
                fingerprints,
                _snapshot: None,
            });
        }
        let (snapshot, directories) = self.snapshot(bytes)?;
        Ok(PinnedFiles {
            directories,
            is_empty,
            fingerprints: Vec::new(),
            _snapshot: Some(snapshot),
        })
    }

    fn is_quiet(&self, surveys: Vec<Survey>, fingerprints: &[u64]) -> Result<bool, String> {
        // restic would store the old content under the new stamp, and skip the file in all later backups.
        let late_writes = self.probe()();
        if surveys.into_iter().any(|survey| survey.awaits(&late_writes)) {
            return Ok(false);
        }
        std::thread::sleep(QUIET_PERIOD);
        Ok(!has_changed(&self.directories, fingerprints)?)
    }

    fn snapshot(&mut self, bytes: u64) -> Result<(TemporaryDir, Vec<(String, PathBuf)>), String> {
        let (admin, directories) = (Arc::clone(&self.admin), self.directories.clone());
        // Take one snapshot at a time, so that two do not count on the same free space.
        let _guard = locked(&admin.snapshotting);
        let name = format!("{:08x}-{:08x}", admin.run, rand::random::<u32>());
        let snapshot = TemporaryDir(
            std::path::absolute(admin.scratch.join(name)).map_err(|error| error.to_string())?,
        );
        std::fs::create_dir_all(&snapshot.0)
            .map_err(|error| format!("cannot create {}: {error}", snapshot.0.display()))?;
        let available = available_for_copy(&snapshot.0);
        if bytes > available {
            return Err(format!(
                "its files are changing, and a snapshot of them needs {}, but the disk of shoal's data directory has {} to spare. Free some space, or move the paths that hold no database to the label {LIVE_PATHS}",
                format_size(bytes),
                format_size(available)
            ));
        }
        let into = Vec::from_iter(directories.iter().enumerate().map(|(index, (_, path))| {
            let root = snapshot.0.join(index.to_string());
            // The copy keeps the directory's name, so that restic stores both under one path.
            Dirs {
                data: root.join("files").join(path.file_name().unwrap_or_default()),
                meta_dir: root.join("metadata"),
            }
        }));
        let data = Vec::from_iter(directories.iter().map(|(_, path)| path.as_path()));
        let result = shoal_volume_sync::snapshot(&data, &into, self, &mut |_| {});
        if let Some(reason) =
            self.invalid_reason.take().or(result.err().map(|error| error.to_string()))
        {
            return Err(format!("cannot take a snapshot: {reason}"));
        }
        let sources = directories.into_iter().map(|(source, _)| source);
        Ok((snapshot, sources.zip(into.into_iter().map(|dirs| dirs.data)).collect()))
    }

    fn lister(&self) -> impl Fn() -> Result<BTreeSet<u32>, String> + use<> {
        let sources = self.directories.iter().map(|(source, _)| source.clone());
        lister(&self.admin.engine, &self.runtime, sources.collect())
    }
}

impl Writers for PinnedReader {
    fn probe(&self) -> WriterProbe {
        probe_of(self.lister())
    }

    fn with_frozen(
        &mut self,
        max_freeze: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<(), FreezeError> {
        let frozen = self.admin.freezer.with_writers(&self.lister(), max_freeze, read);
        // This kind of error makes the snapshot give up.
        let (result, has_restarted) =
            frozen.map_err(|reason| FreezeError::Guard(io::Error::other(reason)))?;
        self.invalid_reason = has_restarted.then(|| RESTARTING.to_owned());
        result
    }
}

/// Follows symbolic links, as the engine does for the source of a mount.
fn resolve(path: &Path) -> Result<PathBuf, String> {
    let shown = path.display();
    match path.canonicalize() {
        Ok(real) if real.is_dir() => Ok(real),
        Ok(_) => Err(format!("{shown} is not a directory: mount the directory that contains it")),
        Err(error) => Err(format!(
            "cannot read {shown}: {error}. If shoal runs in a container, start it with -v {shown}:{shown}"
        )),
    }
}
