//! Takes the backups that the core assigns to this host, and reports their results.
//!
//! A standby's record allows minutes of lag, so a backup from a standby waits until the copy is younger than the job.
//! Rounds are paused while the snapshot's last changes are read. A failover ends that pause, so only the copy's seal
//! decides whether the snapshot is valid.

mod dump;
mod sender;
pub(crate) mod shares;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use shoal_api::backend::Backend;
use shoal_api::backup_repository::{
    decrypt_target, deletion_recorder, identity_of, stored_series_name,
};
use shoal_backups::state::ClusterState;
use shoal_backups::{EndedFindings, Repository, StreamKind, restic_version};
use shoal_files::since_boot;
use shoal_model::io::backups::{BackupJob, BackupSource, MAX_DURATION, StoredBackup};
use shoal_model::io::command::Command;
use shoal_system::clock::wall_now;
use shoal_volumes::admin::{ArchivePart, BundleArchives, PinnedFiles, VolumeForm};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use zeroize::Zeroizing;

use self::sender::Sender;
use crate::LocalNode;

const REPORT_RETRY: Duration = Duration::from_secs(5);
/// In the data directory.
const RESTIC_CACHE: &str = "restic-cache";
const NO_ENGINE: &str = "volumes and dumps need the docker runtime";

/// Only its message is used.
type BackupError = Box<dyn std::error::Error + Send + Sync>;

/// A volume that was read in place has changed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct VolumeChanged(BackupError);

struct RunningJob {
    series: String,
    /// Shared by the jobs of one series; see [`Sender`].
    source_lock: Arc<Mutex<()>>,
    handle: AbortHandle,
}

/// Runs until the core stops. A job is cancelled when the core no longer lists it.
pub(crate) async fn run(node: LocalNode, mut jobs: watch::Receiver<Vec<Arc<BackupJob>>>) {
    let (mut running, mut work) = (BTreeMap::<u64, RunningJob>::new(), FuturesUnordered::new());
    loop {
        let wanted = jobs.borrow_and_update().clone();
        running.retain(|id, job| {
            let is_wanted = wanted.iter().any(|wanted| wanted.id == *id);
            if !is_wanted {
                job.handle.abort();
            }
            is_wanted
        });
        for job in wanted {
            if running.contains_key(&job.id) {
                continue;
            }
            let sibling = running.values().find(|other| other.series == job.series);
            let source_lock =
                sibling.map(|other| Arc::clone(&other.source_lock)).unwrap_or_default();
            let (id, series) = (job.id, job.series.clone());
            let (task, handle) =
                abortable(Box::pin(take_and_report(&node, job, Arc::clone(&source_lock))));
            running.insert(id, RunningJob { series, source_lock, handle });
            work.push(task);
        }
        tokio::select! {
            Some(_) = work.next() => {}
            changed = jobs.changed() => if changed.is_err() { return },
        }
    }
}

async fn take_and_report(node: &LocalNode, job: Arc<BackupJob>, source_lock: Arc<Mutex<()>>) {
    let taking = Box::pin(take(node, &job, &source_lock));
    let result = match timeout(Duration::from_millis(MAX_DURATION.0), taking).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("it did not finish within {MAX_DURATION}")),
    };
    let (series, to) = (job.series.as_str(), job.target.as_str());
    match &result {
        Ok(stored) => info!(series, to, bytes = stored.bytes, "took a backup"),
        Err(error) => warn!(series, to, ?error, "a backup failed"),
    }
    let report = Command::BackupResult { id: job.id, result };
    while let Err(error) = node.core.command(report.clone()).await {
        warn!(%error, "cannot report the result of a backup; retrying");
        sleep(REPORT_RETRY).await;
    }
}

async fn take(
    node: &LocalNode,
    job: &BackupJob,
    source_lock: &Mutex<()>,
) -> Result<StoredBackup, BackupError> {
    // A standby copy catches up with this moment while the repository is opened.
    let began = since_boot();
    let target = decrypt_target(&node.vault, &job.target, &job.credentials)?;
    if target.location.is_restic() {
        restic_version().await?;
    }
    // restic runs in the directory of a volume.
    let cache = std::path::absolute(node.joiner.settings.data_dir.join(RESTIC_CACHE))?;
    let repository = Repository::open_cached(&target, &cache).await?;
    let identity = identity_of(&read_state(node).await?);
    let takes_files = repository.is_restic() || matches!(job.source, BackupSource::Pinned(_));
    let mut form = if takes_files { VolumeForm::FilesInPlace } else { VolumeForm::Archive };
    let manifest = loop {
        let series = stored_series_name(&job.series);
        let mut upload = repository.begin(&identity, series, job.tick).await?;
        let sender = Sender::acquire(&mut upload, source_lock).await;
        let Err(error) = Box::pin(write_source(node, &job.source, form, began, sender)).await
        else {
            break upload.finish().await?;
        };
        upload.abort().await;
        if form != VolumeForm::FilesInPlace || !error.is::<VolumeChanged>() {
            return Err(error);
        }
        info!(series, "a volume changed during its backup; starting again from a snapshot");
        form = VolumeForm::Files;
    };
    let mut stored = StoredBackup { bytes: manifest.bytes(), ..StoredBackup::default() };
    if let Some(rules) = &job.rules {
        let record = deletion_recorder(node, &job.target, &job.subject, "by the retention").await;
        let (mut findings, mut deleted) =
            Box::pin(repository.apply_retention(&identity, &manifest, rules, &record)).await;
        // One host at a time backs up the cluster state, and does so again after the other series have finished.
        let mut ended = EndedFindings::default();
        if deleted.is_ok() && job.source == BackupSource::ClusterState {
            let expiring =
                repository.apply_retention_to_ended(&identity, &job.volume_series, &record);
            let expired = Box::pin(expiring).await.map(|found| ended = found);
            deleted = expired.and(Box::pin(repository.free_space(wall_now())).await);
        }
        if let Some(findings) = &mut findings {
            findings.surplus += ended.surplus;
        }
        let shrinkage = ended.shrinkage.map(|text| {
            format!(
                "{text}. If no data was lost, run `shoal backup prune {} {} --accept-size`",
                job.target, job.series
            )
        });
        stored.findings = findings;
        stored.retention_error = deleted.err().map(|error| error.to_string()).or(shrinkage);
    }
    Ok(stored)
}

async fn read_state(node: &LocalNode) -> Result<ClusterState, &'static str> {
    node.cluster_state().await.ok_or("this node is stopping")
}

async fn write_source(
    node: &LocalNode,
    source: &BackupSource,
    form: VolumeForm,
    began: Duration,
    mut upload: Sender<'_>,
) -> Result<(), BackupError> {
    match source {
        BackupSource::ClusterState => {
            let state = Zeroizing::new(read_state(node).await?.encode()?);
            upload.start_stream(StreamKind::State, "cluster").await?;
            upload.write(&state).await?;
        }
        BackupSource::Volumes { names, is_standby } => {
            let admin = node.volume_admin.as_ref().ok_or(NO_ENGINE)?;
            let mut archives = admin.archive_bundle(names, *is_standby, form, began).await?;
            let written = write_volumes(&mut archives, &mut upload).await;
            written.map_err(|error| {
                if archives.has_changed { VolumeChanged(error).into() } else { error }
            })?;
        }
        BackupSource::Dump { task, container, hook } => {
            let (engine, admin) =
                node.engine.as_ref().zip(node.volume_admin.as_ref()).ok_or(NO_ENGINE)?;
            upload.start_stream(StreamKind::Dump, task).await?;
            dump::run(engine, &admin.freezer, container, hook, &mut upload).await?;
        }
        BackupSource::Pinned(data) => {
            let admin = node.volume_admin.as_ref().ok_or(NO_ENGINE)?;
            let files = admin.open_pinned(data, form == VolumeForm::Files).await?;
            let written = write_pinned(&files, data.is_live, &mut upload).await;
            if files.has_changed().await? {
                return Err(VolumeChanged("its files have changed".into()).into());
            }
            written?;
        }
    }
    Ok(())
}

async fn write_pinned(
    files: &PinnedFiles,
    is_live: bool,
    upload: &mut Sender<'_>,
) -> Result<(), BackupError> {
    for (source, path) in &files.directories {
        upload.write_directory(source, path, is_live).await?;
    }
    if files.is_empty {
        upload.mark_empty();
    }
    Ok(())
}

async fn write_volumes(
    archives: &mut BundleArchives,
    upload: &mut Sender<'_>,
) -> Result<(), BackupError> {
    while let Some(part) = archives.next_part().await? {
        match part {
            ArchivePart::Start(name) => upload.start_stream(StreamKind::Volume, &name).await?,
            ArchivePart::Data(data) => upload.write(&data).await?,
            ArchivePart::Files(name, files) => {
                if let Err(error) = upload.write_directory(&name, &files.path, false).await {
                    drop(files);
                    // The export now finds out whether a change of the files was the cause.
                    archives.next_part().await?;
                    return Err(error.into());
                }
            }
        }
    }
    if archives.is_empty {
        upload.mark_empty();
    }
    Ok(())
}
