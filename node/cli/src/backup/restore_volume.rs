//! `shoal volume restore`: imports a volume and the rest of its group from one backup.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use clap::Args;
use futures_util::TryStreamExt;
use http_body_util::StreamBody;
use hyper::body::Frame;
use shoal_backups::{Listing, Manifest, Repository, StreamKind};
use shoal_compose::data::pinned_host;
use shoal_core::RestoreProgress;
use shoal_model::rfc3339::with_seconds;
use shoal_model::spec::backup::{BackupPolicy, is_directory};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::units::format_size;
use shoal_system::clock::wall_now;
use shoal_wire::v1::Volume;

use super::source::{self, AtFlag, SourceFlags, describe_backup};
use super::{file, inspect};
use crate::client::docker::Service;
use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};
use crate::operation::{Operation, Tracker};
use crate::output::note;
use crate::service::downtime::{OperationError, count_replicas, run_while_stopped};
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
    let listing = source::list_for_restore(&repository, flags.time.at, &history).await?;
    let (backup, _) = source::select(&listing, StreamKind::Volume, volume, flags.time.at)?;
    if !flags.allow_empty {
        check_not_empty(&listing, backup, volume)?;
        if flags.time.at.is_none() {
            check_not_shrunk(&listing, backup)?;
        }
    }
    let RestoreProgress { groups, pending, .. } =
        RestoreProgress::read(&file::fetch_state(client).await?.records, wall_now());
    let names = backup.streams.iter().map(|stream| stream.name.clone());
    let saved = BTreeSet::from_iter(names.filter(|name| !is_directory(name)));
    let group = groups.get(volume).unwrap_or(&saved);
    if let Some(other) = group.difference(&saved).next() {
        return Err(Failure::failed(format!(
            "volume {volume} is backed up together with {other}, which {} lacks. Nothing was changed. To restore {volume} alone, pipe `shoal backup fetch {volume}` into `shoal volume import {volume}`",
            describe_backup(backup)
        )));
    }
    if saved.len() > 1 || flags.stop {
        // A damaged backup must not stop services, or leave the volumes of a group at different times.
        let checked = inspect::read_back(&repository, backup).await;
        checked.map_err(|failure| Failure::failed(format!("{failure}. Nothing was changed")))?;
    }
    let volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
    let specs = Vec::from_iter(client.services().await?.iter().map(Service::fields));
    let services_of = |name: &str| -> BTreeSet<String> {
        match volumes.iter().find(|listed| listed.name == name) {
            Some(listed) => listed.services.iter().cloned().collect(),
            None if find_owner(&specs, name).is_none() => BTreeSet::new(),
            None => mounting(&specs, name).map(|spec| spec.name.clone()).collect(),
        }
    };
    let (mut streams, mut services) = (Vec::new(), BTreeSet::new());
    for (index, stream) in backup.streams.iter().enumerate() {
        let (name, users) = (&stream.name, services_of(&stream.name));
        if is_directory(name) {
            note(format!(
                "directory {name} is in the same backup, and is not restored: get it with `shoal backup fetch {name}`"
            ));
        } else if !group.contains(name)
            && !users.is_empty()
            && users.is_disjoint(&services_of(volume))
        {
            note(format!(
                "volume {name} no longer belongs to the services of {volume}, and is not restored"
            ));
        } else {
            streams.push((backup, index));
            services.extend(users);
        }
    }
    let owner = find_owner(&specs, volume);
    let siblings = owner.map(pinned_volumes).unwrap_or_default();
    check_writer_responds(client, &volumes, &siblings).await?;
    for name in siblings.difference(&saved) {
        // The first import would give such a volume an empty directory, which would become its latest backup.
        if pending.contains(name) {
            note(format!(
                "volume {name} of the same service has lost its host, and is restored too"
            ));
            streams.push(source::select(&listing, StreamKind::Volume, name, flags.time.at)?);
            services.extend(services_of(name));
        } else {
            note(format!(
                "volume {name} of the same service has its own backups, and is not restored"
            ));
        }
    }
    for &(backup, index) in &streams {
        check_one_host(&specs, &backup.streams[index].name)?;
    }
    let mut operation = describe_operation(flags, backup, group.first().unwrap_or(volume));
    if flags.stop {
        check_no_one_offs(&specs, &services)?;
        operation.stopped = count_replicas(client, &services).await?;
    }
    let names =
        Vec::from_iter(streams.iter().map(|(backup, index)| backup.streams[*index].name.as_str()));
    operation.earlier_copies = way_back::list_ids(client, &names).await;
    let node = flags.node.clone().or(owner.and_then(pinned_host));
    let tracker = Tracker::begin(client, operation).await?;
    if flags.stop {
        for name in services.iter().filter(|name| !tracker.stopped().contains_key(*name)) {
            note(format!("{name} is a job or already has 0 replicas, and will not be started"));
        }
    }
    let imports = import_all(client, &repository, &streams, node.as_deref(), tracker.attempt());
    Box::pin(run_while_stopped(client, tracker, imports)).await
}

/// The service that backs a volume up as pinned data.
fn find_owner<'a>(specs: &'a [SubmittedSpec], volume: &str) -> Option<&'a SubmittedSpec> {
    specs.iter().find(|spec| {
        BackupPolicy::parse(spec)
            .is_ok_and(|policy| policy.pinned_sources().any(|source| source == volume))
    })
}

pub(super) fn pinned_volumes(spec: &SubmittedSpec) -> BTreeSet<String> {
    let policy = BackupPolicy::parse(spec).unwrap_or_default();
    policy.pinned_sources().filter(|source| !is_directory(source)).cloned().collect()
}

/// Volumes that were imported before form a group, and the import of one would wait for the others.
async fn check_writer_responds(
    client: &Client,
    volumes: &[Volume],
    names: &BTreeSet<String>,
) -> Outcome {
    let mut listed = volumes.iter().filter(|listed| names.contains(&listed.name));
    let Some(Volume { host, .. }) = listed.nth(1) else { return Ok(()) };
    let nodes = client.nodes().await?;
    if !nodes.iter().any(|node| node.description.hostname == *host && node.is_down()) {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "the service's volumes are on {host}, which is down. Start it, or if it is gone for good, remove it with `shoal node rm {host}`. Nothing was changed"
    )))
}

fn mounting<'a>(
    specs: &'a [SubmittedSpec],
    volume: &'a str,
) -> impl Iterator<Item = &'a SubmittedSpec> {
    specs.iter().filter(move |spec| spec.task_template.volume_names().any(|name| name == volume))
}

/// After an import the cluster has one volume of that name, which would replace the local volumes of other hosts.
fn check_one_host(specs: &[SubmittedSpec], volume: &str) -> Outcome {
    let Some(host) = find_owner(specs, volume).and_then(pinned_host) else { return Ok(()) };
    let is_elsewhere = |spec: &&SubmittedSpec| pinned_host(spec).is_some_and(|other| other != host);
    let Some(other) = mounting(specs, volume).find(is_elsewhere) else { return Ok(()) };
    Err(Failure::failed(format!(
        "service {} has its own volume {volume} on another host, which a restore would replace. Nothing was changed. Unpack the archive from `shoal backup fetch {volume}` on {host} yourself",
        other.name
    )))
}

/// It would keep the volume in use after the services have been stopped.
fn check_no_one_offs(specs: &[SubmittedSpec], users: &BTreeSet<String>) -> Outcome {
    match specs.iter().find(|spec| spec.one_off_origin().is_some() && users.contains(&spec.name)) {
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

pub(super) fn check_not_shrunk(listing: &Listing, backup: &Manifest) -> Outcome {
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
    streams: &[(&Manifest, usize)],
    node: Option<&str>,
    attempt: Attempt,
) -> Result<(), OperationError> {
    let mut restored: Vec<&str> = Vec::new();
    for &(backup, index) in streams {
        if let Err(mut error) =
            import(client, repository, backup, index, node, attempt.clone()).await
        {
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
    attempt: Attempt,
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restore_is_refused_if_another_host_has_a_volume_of_the_same_name() {
        let spec = |host: &str, labels| {
            let mounts = json!([{ "Type": "volume", "Source": "data", "Target": "/data" }]);
            let placement = json!({ "Constraints": [format!("node.hostname=={host}")] });
            let task = json!({ "ContainerSpec": { "Mounts": mounts }, "Placement": placement });
            SubmittedSpec::of(&json!({ "Name": host, "Labels": labels, "TaskTemplate": task }))
        };
        for (other, is_allowed) in [("h0", true), ("h1", false)] {
            let specs =
                [spec("h0", json!({ "shoal.backup.paths": "/data" })), spec(other, json!({}))];
            assert_eq!(check_one_host(&specs, "data").is_ok(), is_allowed);
        }
    }
}
