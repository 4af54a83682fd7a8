//! `shoal volume restore`: imports a volume, and those that its services mount with it, from one backup. [`plan`] makes the
//! decisions.

pub(super) mod plan;

use std::sync::{Arc, OnceLock};

use clap::Args;
use futures_util::TryStreamExt;
use http_body_util::StreamBody;
use hyper::body::Frame;
use shoal_backups::{Manifest, Repository, StreamKind};
use shoal_model::rfc3339::with_seconds;
use shoal_model::spec::backup::is_directory;
use shoal_model::units::format_size;
use shoal_wire::v1::Volume;

use self::plan::{Cluster, Plan, Request, check_host_is_up, check_not_empty, check_not_shrunk};
use super::source::{self, AtFlag, SourceFlags, describe_backup};
use super::{inspect, planner};
use crate::client::docker::Service;
use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};
use crate::operation::{Ending, Operation, Tracker};
use crate::other_copies::{Reports, check_no_writers};
use crate::output::note;
use crate::service::downtime::{OperationError, count_replicas, run_while_stopped, wait_for_jobs};
use crate::volumes::archive::{restore_failure, upload};
use crate::volumes::progress::Progress;
use crate::volumes::way_back::{self, Attempt};

#[derive(Args, Clone, Debug)]
pub(crate) struct VolumeRestoreFlags {
    /// Name of the volume
    volume: String,
    /// Put the data on this host [default: a pinned service's host, the last writer if it is reachable, or this node]
    #[arg(long, value_name = "HOST")]
    node: Option<String>,
    /// Verify the backup, stop the volume's services, and start them again after the restore
    #[arg(long)]
    stop: bool,
    /// Restore an empty backup although other backups of the volume have data
    #[arg(long)]
    allow_empty: bool,
    #[command(flatten)]
    time: AtFlag,
    #[command(flatten)]
    source: SourceFlags,
}

pub(crate) async fn run(client: &Client, flags: &VolumeRestoreFlags) -> Outcome {
    let volume = &flags.volume;
    if is_directory(volume) {
        return Err(Failure::usage(format!(
            "shoal does not overwrite a host's directory. Stop its service, and unpack the archive from `shoal backup fetch {volume}` on that host"
        )));
    }
    let repository = flags.source.open(client).await?;
    let history = flags.source.history(client, &flags.time).await?;
    let listing = source::list_for_restore(&repository, &history).await?;
    let (backup, _) =
        source::select_checked(client, &listing, StreamKind::Volume, volume, flags.time.at).await?;
    if !flags.allow_empty {
        check_not_empty(&listing, backup, volume)?;
        if flags.time.at.is_none() {
            check_not_shrunk(&listing, backup)?;
        }
    }
    let progress = planner::fetch_progress(client).await?;
    let specs = Vec::from_iter(client.services().await?.iter().map(Service::fields));
    let request = Request::new(volume, flags.time.at, &listing, backup, &progress, &specs)?;
    if request.saved.len() > 1 || flags.stop {
        // A damaged backup must not stop services, or leave the volumes of a bundle at different times.
        let checked = inspect::read_back(&repository, backup).await;
        checked.map_err(|failure| Failure::failed(format!("{failure}. Nothing was changed")))?;
    }
    let volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
    let mut cluster = Cluster { volumes, specs, nodes: Vec::new() };
    let (plan, skipped) = Plan::select(&request, &cluster);
    skipped.iter().for_each(note);
    if plan::find_shared_writer(volume, &cluster.volumes, &cluster.specs).is_some() {
        cluster.nodes = client.nodes().await?;
    }
    let mut notes = Vec::new();
    let plan = plan.complete(&request, &cluster, flags.stop, &mut notes);
    notes.iter().for_each(note);
    let Plan { streams, services, pinned_host } = plan?;
    let node = flags.node.clone().or(pinned_host);
    if let Some(host) = &node {
        check_host_is_up(&client.nodes().await?, host, volume)?;
    }
    let mut operation = describe_operation(flags, backup, request.bundle.first().unwrap_or(volume));
    if flags.stop {
        operation.stopped = count_replicas(client, &services).await?;
    }
    let names =
        Vec::from_iter(streams.iter().map(|(backup, index)| backup.streams[*index].name.as_str()));
    operation.earlier_copies = way_back::list_ids(client, &names).await;
    let tracker = Tracker::begin(client, operation).await?;
    let prepared = async {
        if flags.stop {
            wait_for_jobs(client, &services).await?;
        }
        Reports::read(client, "").await?.check_majority()?;
        check_no_writers(client, &names).await
    };
    if let Err(failure) = prepared.await {
        tracker.end(Ending::Unchanged).await;
        return Err(failure);
    }
    if flags.stop {
        for name in services.iter().filter(|name| !tracker.stopped().contains_key(*name)) {
            note(format!("{name} is a job or already has 0 replicas, and will not be started"));
        }
    }
    let imports = async |tracker: &Tracker| {
        import_all(client, &repository, &streams, node.as_deref(), tracker).await
    };
    Box::pin(run_while_stopped(client, tracker, imports)).await
}

/// The operation is named after the bundle's first volume, because the restore of any of them continues it.
fn describe_operation(flags: &VolumeRestoreFlags, backup: &Manifest, first: &str) -> Operation {
    let volume = &flags.volume;
    let mut command = format!("shoal volume restore {volume} --at {}", with_seconds(backup.taken));
    command.extend(flags.node.iter().map(|node| format!(" --node {node}")));
    command.extend(flags.time.cluster.iter().map(|name| format!(" --cluster {name}")));
    for (flag, is_set) in [(" --stop", flags.stop), (" --allow-empty", flags.allow_empty)] {
        if is_set {
            command += flag;
        }
    }
    // Viewers see the remedy, but must not see a location.
    let source = if flags.source.is_given() { " with the same --from" } else { "" };
    let caveat =
        if backup.streams.len() > 1 { ". Until then, its volumes may not match" } else { "" };
    Operation {
        name: Operation::restore_name(first),
        subject: volume.clone(),
        description: format!("the restore of volume {volume} from {}", describe_backup(backup)),
        remedy: format!(
            "To finish it, run `{command}`{source}{caveat}. Any data that it has replaced is in `shoal volume ls --conflicts`"
        ),
        ..Operation::default()
    }
}

async fn import_all(
    client: &Client,
    repository: &Repository,
    streams: &[(&Manifest, usize)],
    node: Option<&str>,
    tracker: &Tracker,
) -> Result<(), OperationError> {
    let mut restored: Vec<&str> = Vec::new();
    for &(backup, index) in streams {
        let volume = &backup.streams[index].name;
        if let Err(mut error) =
            import(client, repository, (backup, index), volume, node, tracker.attempt()).await
        {
            if !restored.is_empty() {
                error.is_unchanged = false;
                error.failure.message += &format!(
                    ". The bundle is only partly restored ({}): run the command again before you start its services",
                    restored.join(", ")
                );
            }
            return Err(error);
        }
        restored.push(&backup.streams[index].name);
    }
    Ok(())
}

/// Replaces a volume's data with one of a backup's streams.
pub(super) async fn import(
    client: &Client,
    repository: &Repository,
    (backup, index): (&Manifest, usize),
    volume: &str,
    node: Option<&str>,
    attempt: Attempt,
) -> Result<(), OperationError> {
    let bytes = backup.streams[index].bytes;
    let progress = Progress::default();
    progress.phase(format!("restoring {volume}"), Some(bytes));
    let read_error = Arc::new(OnceLock::<shoal_backups::Error>::new());
    let (counter, first_error) = (progress.clone(), Arc::clone(&read_error));
    // An error aborts the request, so the node discards what it has received.
    let frames = repository
        .read(backup, index)
        .inspect_ok(move |chunk| counter.add(chunk.len()))
        .map_ok(Frame::data)
        .map_err(move |error| first_error.get_or_init(|| error).clone());
    let work = Box::pin(upload(client, volume, node, attempt, StreamBody::new(frames)));
    let origin = describe_backup(backup);
    let imported =
        progress.show_during(false, work).await.map_err(|error| match read_error.get() {
            Some(error) => OperationError {
                is_unchanged: true,
                failure: Failure::failed(format!(
                    "cannot read {origin}: {error}. Volume {volume} is unchanged"
                )),
            },
            None => OperationError {
                is_unchanged: error.is_client_error() || error == ClientError::Cancelled,
                failure: restore_failure(error),
            },
        })?;
    // This goes to standard error, so that a closed pipe cannot end a restore halfway.
    note(format!(
        "restored volume {volume} on {} from {origin}: {}",
        imported.host,
        format_size(bytes)
    ));
    if backup.is_empty {
        note(format!("warning: volume {volume} was empty when this backup was taken"));
    }
    imported.notes.iter().for_each(note);
    Ok(())
}
