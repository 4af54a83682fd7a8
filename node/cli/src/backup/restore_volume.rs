//! `shoal volume restore`: imports a volume and the rest of its group from one backup.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use clap::Args;
use futures_util::TryStreamExt;
use http_body_util::StreamBody;
use hyper::body::Frame;
use shoal_api::v1::Volume;
use shoal_backups::{Listing, Manifest, Repository, StreamKind};
use shoal_core::RestoreProgress;
use shoal_model::rfc3339::with_seconds;
use shoal_model::units::format_size;
use shoal_system::clock::wall_now;

use super::source::{self, AtFlag, SourceFlags, describe_backup};
use super::{file, inspect};
use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};
use crate::json::{items, service_spec};
use crate::operation::{Operation, Tracker};
use crate::output::note;
use crate::service::downtime::{OperationError, count_replicas, run_while_stopped};
use crate::volumes::archive::{restore_failure, upload};
use crate::volumes::progress::Progress;

#[derive(Args, Clone, Debug)]
pub(crate) struct VolumeRestoreFlags {
    /// Name of the volume
    volume: String,
    /// Put the data on this host [default: the last writer if it is reachable, else this node]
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
    let repository = flags.source.open(client).await?;
    let history = flags.source.history(client, &flags.time).await?;
    let listing = source::list_for_restore(&repository, flags.time.at, &history).await?;
    let (backup, _) = source::select(&listing, StreamKind::Volume, volume, flags.time.at)?;
    if !flags.allow_empty {
        check_not_empty(&listing, backup, volume)?;
        if flags.time.at.is_none() {
            check_not_shrunk(&listing, backup)?;
        }
    }
    let groups =
        RestoreProgress::read(&file::fetch_state(client).await?.records, wall_now()).groups;
    let saved = BTreeSet::from_iter(backup.streams.iter().map(|stream| stream.name.clone()));
    let group = groups.get(volume).unwrap_or(&saved);
    if let Some(other) = group.difference(&saved).next() {
        return Err(Failure::failed(format!(
            "volume {volume} is replicated together with {other}, which {} lacks. Nothing was changed. To restore {volume} alone, pipe `shoal backup fetch {volume}` into `shoal volume import {volume}`",
            describe_backup(backup)
        )));
    }
    if saved.len() > 1 || flags.stop {
        // A damaged backup must not stop services, or leave the volumes of a group at different times.
        let checked = inspect::read_back(&repository, backup).await;
        checked.map_err(|failure| Failure::failed(format!("{failure}. Nothing was changed")))?;
    }
    let volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
    let services_of = |name: &str| -> BTreeSet<String> {
        let named = volumes.iter().filter(|listed| listed.name == name);
        named.flat_map(|listed| listed.services.clone()).collect()
    };
    let (mut streams, mut services) = (Vec::new(), BTreeSet::new());
    for (index, stream) in backup.streams.iter().enumerate() {
        let (name, users) = (&stream.name, services_of(&stream.name));
        if !group.contains(name) && !users.is_empty() && users.is_disjoint(&services_of(volume)) {
            note(format!(
                "volume {name} no longer belongs to the services of {volume}, and is not restored"
            ));
        } else {
            streams.push(index);
            services.extend(users);
        }
    }
    let mut operation = describe_operation(flags, backup, group.first().unwrap_or(volume));
    if flags.stop {
        check_no_one_offs(client, &services).await?;
        operation.stopped = count_replicas(client, &services).await?;
    }
    let tracker = Tracker::begin(client, operation).await?;
    if flags.stop {
        for name in services.iter().filter(|name| !tracker.stopped().contains_key(*name)) {
            note(format!("{name} is a job or already has 0 replicas, and will not be started"));
        }
    }
    let imports = import_all(client, &repository, backup, &streams, flags.node.as_deref());
    Box::pin(run_while_stopped(client, tracker, imports)).await
}

/// It would keep the volume in use after the services have been stopped.
async fn check_no_one_offs(client: &Client, users: &BTreeSet<String>) -> Outcome {
    let services = client.get("/services").await?;
    let mut specs = items(&services).map(service_spec);
    match specs.find(|spec| spec.one_off_origin().is_some() && users.contains(&spec.name)) {
        Some(job) => Err(Failure::failed(format!(
            "a one-off container uses the volume: wait for it, or end it with `shoal service rm {}`. Nothing was changed",
            job.name
        ))),
        None => Ok(()),
    }
}

/// After a volume was wiped, its latest backup is of the wiped volume.
fn check_not_empty(listing: &Listing, backup: &Manifest, volume: &str) -> Outcome {
    let Some(other) = source::find_nonempty_alternative(listing, backup) else { return Ok(()) };
    Err(Failure::failed(format!(
        "volume {volume} was empty in {}. Nothing was changed. To restore the latest backup with data, use --at {}. To empty the volume, add --allow-empty",
        describe_backup(backup),
        with_seconds(other.taken)
    )))
}

fn check_not_shrunk(listing: &Listing, backup: &Manifest) -> Outcome {
    let Some(larger) = source::find_larger_predecessor(listing, backup) else { return Ok(()) };
    let [small, large] = [backup, larger].map(|choice| {
        format!("--at {} ({})", with_seconds(choice.taken), format_size(choice.bytes()))
    });
    Err(Failure::failed(format!(
        "the latest backup is much smaller than an earlier one, so it may be from after a loss. Nothing was changed. Choose {large} or {small}"
    )))
}

/// The operation is named after the group's first volume, because the restore of any of them continues it.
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
    backup: &Manifest,
    streams: &[usize],
    node: Option<&str>,
) -> Result<(), OperationError> {
    let mut restored: Vec<&str> = Vec::new();
    for &index in streams {
        if let Err(mut error) = import(client, repository, backup, index, node).await {
            if !restored.is_empty() {
                error.is_unchanged = false;
                error.failure.message += &format!(
                    ". The group is only partly restored ({}): run the command again before you start its services",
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
    backup: &Manifest,
    index: usize,
    node: Option<&str>,
) -> Result<(), OperationError> {
    let (volume, bytes) = (&backup.streams[index].name, backup.streams[index].bytes);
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
    let work = Box::pin(upload(client, volume, node, StreamBody::new(frames)));
    let origin = describe_backup(backup);
    let imported =
        progress.show_during(false, work).await.map_err(|error| match read_error.get() {
            Some(error) => OperationError { is_unchanged: true, failure: Failure::failed(format!(
                "cannot read {origin}: {error}. Volume {volume} is unchanged"
            )) },
            None => OperationError { is_unchanged: matches!(&error, ClientError::Refused { status, .. } if status.is_client_error()), failure: restore_failure(error) },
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
