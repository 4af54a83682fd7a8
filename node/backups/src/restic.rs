//! Stores a repository's objects as the snapshots of a restic repository, by running restic 0.14 or later.
//!
//! A volume is one snapshot of its files, and one of its [outline](shoal_archive::outline). A dump and the cluster state
//! are snapshots of one file. As in the built-in format, only a manifest makes them a backup. restic also stores a snapshot
//! when it could not read some files, so a snapshot alone proves nothing.

mod catalog;
#[cfg(feature = "node")]
mod files;
mod location;
mod maintenance;
mod process;
mod reading;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join;
use serde::Deserialize;
use shoal_model::spec::backup::is_directory;
use shoal_secrets::secret_key::SecretKey;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::timeout;

use self::catalog::{Catalog, ResticSnapshot, content_tag, object_tag, tombstone_tag};
pub use self::location::{RestLocation, ResticBackend, ResticLocation};
pub(crate) use self::process::Process;
pub use self::process::restic_version;
use self::process::{Input, Launcher};
pub(crate) use self::reading::ChunkWriter;
use crate::cipher::random_bytes;
use crate::manifest::{MANIFESTS, MARKER, ObjectSizes};
use crate::storage::Storage;
use crate::{BackupId, Error, Location, Stream, StreamKind};

/// The directory of a volume's files, on the host and in its snapshot.
pub(crate) const VOLUME_ROOT: &str = "_data";
/// The parts of a volume's stream.
const FILES_PART: usize = 0;
const OUTLINE_PART: usize = 1;
/// restic retries an unreachable server for up to 15 minutes for each request.
const READ_TIMEOUT: Duration = Duration::from_secs(300);
/// For a small object. restic first loads the index of the whole repository.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1_800);

#[derive(Debug)]
pub(crate) struct Restic {
    pub(crate) launcher: Launcher,
    pub(crate) is_append_only: bool,
    /// Each run of restic repeats the slow key derivation, so the listing is kept until data is uploaded.
    catalog: Mutex<Option<Catalog>>,
}

/// The last line of `restic backup --json`.
#[derive(Debug, Deserialize)]
struct Summary {
    snapshot_id: String,
    total_files_processed: u64,
    data_added: u64,
    /// The size after compression, since version 0.17.
    data_added_packed: Option<u64>,
}

impl Summary {
    fn added_bytes(&self) -> u64 {
        self.data_added_packed.unwrap_or(self.data_added)
    }
}

/// Identifies the stream that is being uploaded.
#[derive(Clone, Copy)]
pub(crate) struct StreamRef<'a> {
    pub(crate) backup: BackupId,
    pub(crate) index: usize,
    pub(crate) stream: &'a Stream,
}

impl StreamRef<'_> {
    /// The tag by which people find the stream's snapshots.
    fn label(&self) -> String {
        let kind = match self.stream.kind {
            StreamKind::Volume if is_directory(&self.stream.name) => "directory",
            StreamKind::Volume => "volume",
            StreamKind::Dump => "dump",
            StreamKind::State => "state",
        };
        self.label_as(kind)
    }

    /// restic splits a tag at commas.
    fn label_as(&self, kind: &str) -> String {
        format!("{kind}={}", self.stream.name.replace(',', "_"))
    }

    fn root(&self) -> &str {
        self.stream.root.as_deref().unwrap_or(VOLUME_ROOT)
    }

    fn tags(&self, part: usize, label: String) -> [String; 3] {
        let name = self.backup.part_name(self.index, part);
        [label, format!("backup={}", self.backup), object_tag(&name)]
    }
}

/// `host` only groups the snapshots. Without `file`, the caller adds what to back up.
fn backup_arguments(host: &str, tags: &[String], file: Option<&str>) -> Vec<String> {
    let mut arguments =
        Vec::from(["backup", "--json", "--quiet", "--host", host].map(String::from));
    arguments.extend(tags.iter().map(|tag| format!("--tag={tag}")));
    if let Some(file) = file {
        arguments.extend(["--force".into(), "--stdin".into(), format!("--stdin-filename={file}")]);
    }
    arguments
}

/// `restic forget` groups snapshots by their paths. With a name of its own, a snapshot survives a policy such as
/// `--keep-daily`, which would otherwise keep one manifest a day for all series together.
fn unique_file(stem: &str) -> Result<String, Error> {
    Ok(format!("{stem}-{:016x}", u64::from_be_bytes(random_bytes()?)))
}

fn find_omitted(ids: &BTreeSet<String>, snapshots: &[ResticSnapshot]) -> BTreeSet<String> {
    let mut omitted = ids.clone();
    for snapshot in snapshots {
        omitted.remove(&snapshot.id);
    }
    omitted
}

impl Restic {
    pub(crate) fn new(
        location: &ResticLocation,
        key: &SecretKey,
        cache: Option<&Path>,
    ) -> Result<Self, Error> {
        let launcher = Launcher::new(&location.backend, key, cache)?;
        Ok(Self { launcher, is_append_only: location.append_only, catalog: Mutex::default() })
    }

    /// Creates the restic repository unless it exists. Returns whether it did.
    pub(crate) async fn initialise(&self) -> Result<bool, Error> {
        restic_version().await?;
        self.probe_storage().await?;
        match self.catalog().await.map(drop) {
            Err(Error::NoRepository(_)) => {}
            opened => return opened.map(|()| false),
        }
        // restic would create a mistyped bucket, or a directory below the mount point of a share that is not mounted.
        match &self.launcher.backend {
            ResticBackend::Directory(path) => {
                let found = self.limit(READ_TIMEOUT, async { Ok(tokio::fs::read_dir(path).await) });
                let missing = |error| {
                    self.launcher.error("use", format!("the directory must exist: {error}"))
                };
                drop(found.await?.map_err(missing)?);
            }
            ResticBackend::S3(s3) => {
                drop(Storage::new(&Location::S3(s3.clone()))?.list("keys/").await?)
            }
            _ => {}
        }
        self.limit(READ_TIMEOUT, self.run("create", &["init"])).await.map(|_| true)
    }

    /// Reports a wrong bucket or address, which restic would retry for minutes.
    pub(crate) async fn probe_storage(&self) -> Result<(), Error> {
        match &self.launcher.backend {
            // The built-in client retries this name only briefly. It need not exist.
            ResticBackend::S3(s3) => {
                match Storage::new(&Location::S3(s3.clone()))?.get(MARKER).await {
                    Ok(_) => return Ok(()),
                    Err(error) if error.to_string().contains("NoSuchBucket") => return Err(error),
                    // restic may still succeed: some policies deny a request for a missing object.
                    Err(_) => {}
                }
            }
            ResticBackend::Rest(_) => {}
            ResticBackend::Directory(_) | ResticBackend::Sftp(_) => return Ok(()),
        }
        let process = self.launcher.start("reach", &["--no-lock", "cat", "config"], Input::None);
        self.limit(READ_TIMEOUT, process.await?.check_reachable()).await
    }

    async fn limit<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let late = |_| self.launcher.error("use", format!("there was no result within {limit:?}"));
        timeout(limit, Box::pin(work)).await.map_err(late)?
    }

    async fn run(&self, action: &'static str, arguments: &[&str]) -> Result<Vec<u8>, Error> {
        self.launcher.start(action, arguments, Input::None).await?.finish().await
    }

    /// Reads take no lock, so that the lock of a dead host cannot delay a restore. A concurrent prune can make them fail,
    /// but cannot change what they return.
    async fn query(&self, arguments: &[&str]) -> Result<Vec<u8>, Error> {
        self.limit(READ_TIMEOUT, self.run("read", &[&["--no-lock"], arguments].concat())).await
    }

    /// `kind` is `snapshots` or `locks`.
    async fn list_ids(&self, kind: &str) -> Result<BTreeSet<String>, Error> {
        let output = self.query(&["list", kind]).await?;
        Ok(String::from_utf8_lossy(&output).split_whitespace().map(String::from).collect())
    }

    async fn catalog(&self) -> Result<MappedMutexGuard<'_, Catalog>, Error> {
        let mut catalog = self.catalog.lock().await;
        if catalog.is_none() {
            *catalog = Some(self.load_catalog().await?);
        }
        Ok(MutexGuard::map(catalog, Option::get_or_insert_default))
    }

    /// restic leaves out the snapshots that it cannot load, even after a transient error, and still reports success.
    async fn load_catalog(&self) -> Result<Catalog, Error> {
        let (ids, snapshots) =
            join(Box::pin(self.list_ids("snapshots")), Box::pin(self.read_snapshots())).await;
        let (ids, mut snapshots) = (ids?, snapshots?);
        if !find_omitted(&ids, &snapshots).is_empty() {
            // Another host may have added them after the snapshots were read.
            snapshots = self.read_snapshots().await?;
        }
        let mut unreadable = find_omitted(&ids, &snapshots);
        if !unreadable.is_empty() {
            // Another host may have removed them meanwhile.
            unreadable = &unreadable & &self.list_ids("snapshots").await?;
        }
        Ok(Catalog { unreadable, ..Catalog::new(&snapshots) })
    }

    async fn read_snapshots(&self) -> Result<Vec<ResticSnapshot>, Error> {
        let json = self.query(&["snapshots", "--json"]).await?;
        let snapshots: Option<Vec<ResticSnapshot>> =
            serde_json::from_slice(&json).map_err(|error| self.launcher.error("list", error))?;
        Ok(snapshots.unwrap_or_default())
    }

    async fn invalidate_catalog(&self) {
        *self.catalog.lock().await = None;
    }

    pub(crate) async fn find_unreadable(&self) -> Result<BTreeSet<String>, Error> {
        Ok(self.catalog().await?.unreadable.clone())
    }

    /// Nothing may be deleted on the basis of an incomplete listing: without its manifest, a backup looks abandoned.
    pub(crate) async fn require_complete_listing(&self) -> Result<(), Error> {
        let Some(id) = self.find_unreadable().await?.pop_first() else { return Ok(()) };
        let reason = format!("snapshot {id:.8} is unreadable: see `restic check`");
        Err(self.launcher.error("delete from", reason))
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.catalog().await?.objects.get(name).map(ResticSnapshot::content))
    }

    /// Snapshots share their data, so all sizes are 0.
    pub(crate) async fn list(&self, prefix: &str) -> Result<ObjectSizes, Error> {
        let catalog = self.catalog().await?;
        let names = catalog.objects.keys().filter(|name| name.starts_with(prefix));
        Ok(names.map(|name| (name.clone(), 0)).collect())
    }

    /// The object is on restic's command line, so it must be small and encrypted.
    pub(crate) async fn put(&self, name: &str, object: &[u8]) -> Result<(), Error> {
        let version = self.catalog().await?.objects.get(name).map_or(0, ResticSnapshot::version);
        let mut tags = vec![object_tag(name), content_tag(version.saturating_add(1), object)];
        if let Some(backup) = BackupId::from_object_name(name)
            && name.starts_with(MANIFESTS)
        {
            tags.push(format!("complete={backup}"));
        }
        // In a group of its own, the marker survives any policy of `restic forget`.
        let id =
            self.store_tags(if name == MARKER { MARKER } else { "shoal-metadata" }, &tags).await?;
        self.catalog()
            .await?
            .objects
            .insert(name.to_owned(), ResticSnapshot { id, tags: Some(tags), paths: None });
        Ok(())
    }

    /// Hides objects until [`Self::prune`] removes them.
    pub(crate) async fn delete(&self, names: &[String]) -> Result<(), Error> {
        if !names.is_empty() {
            self.require_complete_listing().await?;
            let tags = Vec::from_iter(names.iter().map(|name| tombstone_tag(name)));
            self.store_tags("shoal-metadata", &tags).await?;
            self.catalog().await?.objects.retain(|name, _| !names.contains(name));
        }
        Ok(())
    }

    async fn store_tags(&self, host: &str, tags: &[String]) -> Result<String, Error> {
        let arguments = backup_arguments(host, tags, Some(&unique_file("README")?));
        let input = Input::Bytes(b"The tags of this snapshot describe backups of shoal.\n");
        Ok(self.limit(WRITE_TIMEOUT, self.back_up(&arguments, input)).await?.snapshot_id)
    }

    async fn back_up(&self, arguments: &[String], input: Input<'_>) -> Result<Summary, Error> {
        let mut wait = self.lock_wait();
        loop {
            let attempt = async {
                self.summarise(self.launcher.start("write to", arguments, input).await?).await
            };
            match attempt.await {
                Err(error) => wait.pause_or_fail(error).await?,
                summary => return summary,
            }
        }
    }

    async fn summarise(&self, process: Process) -> Result<Summary, Error> {
        let output = process.finish().await?;
        let mut lines = output.rsplit(|byte| *byte == b'\n');
        let summary = lines.find_map(|line| serde_json::from_slice(line).ok());
        summary.ok_or_else(|| self.launcher.error("write to", "restic reported no snapshot"))
    }

    /// Stores a stream that is all in memory. Returns the number of bytes that it has added to the repository.
    pub(crate) async fn put_stream(&self, at: StreamRef<'_>, data: &[u8]) -> Result<u64, Error> {
        let arguments = backup_arguments("shoal", &at.tags(0, at.label()), Some(&at.stream.name));
        let summary = self.back_up(&arguments, Input::Bytes(data)).await?;
        self.invalidate_catalog().await;
        Ok(summary.added_bytes())
    }

    /// Begins a long stream. `head` must be more than a pipe holds: restic reads only once it has its lock, so a conflict
    /// shows while the start can still be repeated.
    pub(crate) async fn begin_stream(
        &self,
        at: StreamRef<'_>,
        head: &[u8],
    ) -> Result<Process, Error> {
        let arguments = backup_arguments("shoal", &at.tags(0, at.label()), Some(&at.stream.name));
        let mut wait = self.lock_wait();
        loop {
            match self.launcher.start("write to", &arguments, Input::Bytes(head)).await {
                Err(error) => wait.pause_or_fail(error).await?,
                process => return process,
            }
        }
    }

    /// Returns the number of bytes that the stream has added to the repository.
    pub(crate) async fn end_stream(&self, process: Process) -> Result<u64, Error> {
        let summary = self.summarise(process).await?;
        self.invalidate_catalog().await;
        Ok(summary.added_bytes())
    }
}
