//! Takes the backups that the core assigns to this host, and reports their results.

mod dump;

use std::sync::Arc;
use std::time::Duration;

use shoal_api::backend::Backend;
use shoal_api::backup_repository::{decrypt_target, identity_of};
use shoal_backups::{CLUSTER_SERIES, Repository, StreamKind, Upload};
use shoal_model::io::backups::{BackupJob, BackupSource, MAX_DURATION, StoredBackup};
use shoal_model::io::command::Command;
use shoal_store::backup::ClusterState;
use shoal_volumes::admin::ArchivePart;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use zeroize::Zeroizing;

use crate::LocalNode;

const REPORT_RETRY: Duration = Duration::from_secs(5);
const NO_ENGINE: &str = "volumes and dumps need the docker runtime";

/// Only its message is used.
type BackupError = Box<dyn std::error::Error + Send + Sync>;

/// Runs until the core stops. A change of the job cancels the previous one.
pub(crate) async fn run(node: LocalNode, mut jobs: watch::Receiver<Option<Arc<BackupJob>>>) {
    loop {
        let job = jobs.borrow_and_update().clone();
        let work = async {
            if let Some(job) = job {
                Box::pin(take_and_report(&node, &job)).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = work => {}
            changed = jobs.changed() => if changed.is_err() { return },
        }
    }
}

async fn take_and_report(node: &LocalNode, job: &BackupJob) {
    let result =
        match timeout(Duration::from_millis(MAX_DURATION.0), Box::pin(take(node, job))).await {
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

async fn take(node: &LocalNode, job: &BackupJob) -> Result<StoredBackup, BackupError> {
    let target = decrypt_target(&node.vault, &job.target, &job.credentials)?;
    let repository = Repository::open(&target).await?;
    let identity = identity_of(&read_state(node).await?);
    let series =
        if job.source == BackupSource::ClusterState { CLUSTER_SERIES } else { &job.series };
    let mut upload = repository.begin(&identity, series, job.tick).await?;
    if let Err(error) = Box::pin(write_source(node, &job.source, &mut upload)).await {
        upload.abort().await;
        return Err(error);
    }
    let manifest = upload.finish().await?;
    let mut stored = StoredBackup { bytes: manifest.bytes(), retention_error: None };
    if let Some(keep) = job.keep
        && let Err(error) = repository.prune(&manifest, keep as usize).await
    {
        stored.retention_error = Some(error.to_string());
    }
    Ok(stored)
}

async fn read_state(node: &LocalNode) -> Result<ClusterState, &'static str> {
    node.cluster_state().await.ok_or("this node is stopping")
}

async fn write_source(
    node: &LocalNode,
    source: &BackupSource,
    upload: &mut Upload,
) -> Result<(), BackupError> {
    match source {
        BackupSource::ClusterState => {
            let state = Zeroizing::new(read_state(node).await?.encode()?);
            upload.start_stream(StreamKind::State, "cluster").await?;
            upload.write(&state).await?;
        }
        BackupSource::Volumes { names, is_standby } => {
            let admin = node.volume_admin.as_ref().ok_or(NO_ENGINE)?;
            let mut archives = admin.archive_group(names, *is_standby).await?;
            while let Some(part) = archives.next_part().await? {
                match part {
                    ArchivePart::Start(name) => {
                        upload.start_stream(StreamKind::Volume, &name).await?
                    }
                    ArchivePart::Data(data) => upload.write(&data).await?,
                }
            }
            if archives.is_empty {
                upload.mark_empty();
            }
        }
        BackupSource::Dump { task, container, hook } => {
            let (engine, admin) =
                node.engine.as_ref().zip(node.volume_admin.as_ref()).ok_or(NO_ENGINE)?;
            upload.start_stream(StreamKind::Dump, task).await?;
            dump::run(engine, &admin.freezer, container, hook, upload).await?;
        }
    }
    Ok(())
}
