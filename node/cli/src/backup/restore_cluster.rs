//! `shoal restore --from`: restores the cluster state with all services held, imports the volumes, and ends the holds.
//!
//! The command keeps no state. When it is repeated, [`RestoreProgress`] tells from the node's records what is left to do.
//!
//! A repeated command uses the same backups and skips the finished volumes, but imports a group of several volumes
//! again while its services are held. `--at` selects earlier backups, together with the cluster state that was saved
//! right after them.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::TryStreamExt;
use membership::time::Wall;
use serde_json::Value;
use shoal_backups::{Listing, Manifest, Repository, StreamKind, Target};
use shoal_compose::data::pinned_host;
use shoal_core::{RestorePlan, RestoreProgress, hold_for_restore};
use shoal_model::rfc3339;
use shoal_model::spec::backup::is_directory;
use shoal_store::backup::ClusterState;
use shoal_system::clock::wall_now;
use shoal_wire::v1::{CLUSTER_RESTORE, Volume};

use super::location::read_key;
use super::source::{self, describe_backup};
use super::{RestoreFlags, file, restore_volume};
use crate::client::Client;
use crate::client::docker::Service;
use crate::exit::{Failure, Outcome};
use crate::operation::{Ending, Operation, Tracker};
use crate::output::{note, print_line};
use crate::volumes::way_back::Attempt;

/// A volume's backup that is this much older than the newest backup may be from a schedule that has ended.
const MAX_AGE_DAYS: u64 = 8;

pub(super) async fn run(client: &Client, location: &str, flags: &RestoreFlags) -> Outcome {
    let target = Target { location: flags.s3.location(location)?, key: read_key(&flags.key_file)? };
    let repository = super::relay::open_named(client, &target).await?;
    // This fails on an older node, which would ignore the holds.
    source::fetch_targets(client).await?;
    let current = file::fetch_state(client).await?;
    let progress = RestoreProgress::read(&current.records, wall_now());
    let at = flags.time.at.or(progress.until);
    let listing = source::list_for_restore(&repository, at, &flags.time.history()).await?;
    let taken = listing.latest(at, |_| true).first().map(|backup| backup.taken);
    let until = taken.unwrap_or_default();
    if let Some(started) =
        progress.until.filter(|started| flags.time.at.is_some() && *started != until)
    {
        return Err(Failure::failed(format!(
            "this node is being restored to {}: continue without --at, or start again with an empty data directory",
            rfc3339::with_seconds(started)
        )));
    }
    let backup =
        listing.matching_state(at).ok_or_else(|| source::no_backup(StreamKind::State, "", at))?;
    let chunks: Vec<Bytes> = repository.read(backup, 0).try_collect().await?;
    let state = ClusterState::decode(&chunks.concat()).map_err(|error| unusable(backup, &error))?;

    let saved = RestoreProgress::read(&state.records, wall_now());
    if !current.continues(&state.origin()) {
        let plan = RestorePlan {
            until,
            volumes: check_backups(&listing, &saved, until),
            keeps_holds: flags.hold,
        };
        restore_state(client, backup, state.clone(), &plan).await?;
    } else {
        check_repeat(&progress, &saved, flags.hold)?;
        note("the cluster state has already been restored: continuing with the volumes");
    }
    // The restore of the state replaces all records, so this one comes after it. The holds cover the moment in between.
    let tracker = Tracker::begin(client, describe_operation(backup, until, flags)).await;
    let tracker = tracker.map_err(|failure| failure.after_change("The cluster state is restored, and its services are held. Run the command again to continue"))?;
    let outcome = Box::pin(restore_volumes_and_resume(client, &repository, &listing, until)).await;
    tracker.end(if outcome.is_ok() { Ending::Finished } else { Ending::Unfinished }).await;
    outcome?;
    print_line(format!(
        "restored the cluster from {} ({})",
        target.location,
        file::describe(&state)
    ))?;
    note("\nThe cluster has a new join token. Join the other hosts with empty data directories.");
    file::print_next_steps(&client.get_as("/shoal/v1/status").await?, &state);
    print_misplaced_volumes(client).await
}

/// All volumes are restored on this node, and nothing moves one that has no standby copy.
async fn print_misplaced_volumes(client: &Client) -> Outcome {
    let volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
    for spec in client.services().await?.iter().map(Service::fields) {
        let Some(host) = pinned_host(&spec) else { continue };
        let names = restore_volume::pinned_volumes(&spec);
        let misplaced = volumes.iter().filter(|one| names.contains(&one.name) && one.host != host);
        for Volume { name, host: current, .. } in misplaced {
            note(format!(
                "  volume {name} is on {current}, but service {} is pinned to {host}. When that host has joined, run `shoal volume restore {name} --stop`",
                spec.name
            ));
        }
    }
    Ok(())
}

fn describe_operation(state: &Manifest, until: Wall, flags: &RestoreFlags) -> Operation {
    let mut options = if flags.hold { " --hold" } else { "" }.to_owned();
    options.extend(flags.time.cluster.iter().map(|name| format!(" --cluster {name}")));
    Operation {
        name: CLUSTER_RESTORE.to_owned(),
        description: format!(
            "the restore of the cluster to {} (state from {})",
            rfc3339::with_seconds(until),
            describe_backup(state)
        ),
        remedy: format!(
            "To finish it, run `shoal restore{options}` again with the same --from. To start over, use a node with an empty data directory"
        ),
        ..Operation::default()
    }
}

async fn restore_volumes_and_resume(
    client: &Client,
    repository: &Repository,
    listing: &Listing,
    until: Wall,
) -> Outcome {
    restore_volumes(client, repository, listing, until).await?;
    for service in fetch_progress(client).await?.held {
        client.post(&format!("/shoal/v1/services/{service}/resume"), &Value::Null).await?;
    }
    Ok(())
}

fn unusable(backup: &Manifest, error: &dyn std::fmt::Display) -> Failure {
    Failure::failed(format!(
        "cannot restore {}: {error}. Nothing was changed",
        describe_backup(backup)
    ))
}

/// Checks that a node that already has the backup's cluster is in the middle of its restore.
fn check_repeat(progress: &RestoreProgress, saved: &RestoreProgress, hold: bool) -> Outcome {
    let reason = if hold && progress.starts_services {
        "this restore was started without --hold, which cannot be added now"
    } else if progress.until.is_some() {
        return Ok(());
    } else if !saved.members.is_disjoint(&progress.members) {
        "this node belongs to the running cluster that took the backup"
    } else if progress.pending.is_empty() {
        "this cluster has already been restored"
    } else {
        return Ok(());
    };
    Err(Failure::failed(format!(
        "{reason}. Nothing was changed. Restore on a node with an empty data directory, or use `shoal volume restore`"
    )))
}

/// Returns the volumes with whose backups a service may start, and warns about all other backups.
fn check_backups(listing: &Listing, saved: &RestoreProgress, until: Wall) -> BTreeSet<String> {
    let (mut seen, mut usable) = (BTreeSet::new(), BTreeSet::new());
    for backup in listing.latest(Some(until), |_| true) {
        for stream in
            backup.streams.iter().filter(|stream| seen.insert((stream.kind, stream.name.clone())))
        {
            let name = &stream.name;
            match (stream.kind, saved.groups.get(name)) {
                (StreamKind::State, _) => {}
                (StreamKind::Dump, _) => note(format!(
                    "dump {name} is not loaded: get it with `shoal backup fetch --dump {name}`"
                )),
                (StreamKind::Volume, _)
                    if is_directory(name) && !saved.pinned_sources.contains(name) =>
                {
                    note(format!(
                        "directory {name} has a backup, but no service lists it any more. If you need it, run `shoal backup fetch {name}`"
                    ))
                }
                (StreamKind::Volume, _) if is_directory(name) => note(format!(
                    "directory {name} is not restored, and its service will stay held: unpack the archive from `shoal backup fetch {name}` on its host, and then run `shoal service resume`"
                )),
                (StreamKind::Volume, None) => note(format!(
                    "warning: volume {name} has a backup, but the cluster state does not list it. If you need it, run `shoal volume restore {name}`"
                )),
                (StreamKind::Volume, Some(group)) => {
                    match find_problem(listing, backup, group, until) {
                        Some(problem) => note(format!(
                            "warning: the services of volume {name} will stay held, because {} {problem}",
                            describe_backup(backup)
                        )),
                        None => usable.extend([name.clone()]),
                    }
                }
            }
        }
    }
    usable
}

fn find_problem(
    listing: &Listing,
    backup: &Manifest,
    group: &BTreeSet<String>,
    until: Wall,
) -> Option<String> {
    if until.0.saturating_sub(backup.taken.0) > MAX_AGE_DAYS * 86_400_000 {
        return Some(format!("is more than {MAX_AGE_DAYS} days older than the newest backup"));
    }
    if source::find_nonempty_alternative(listing, backup).is_some() {
        return Some("is empty, while other backups of the volume have data".to_owned());
    }
    if let Some(larger) = source::find_larger_predecessor(listing, backup) {
        return Some(format!("is much smaller than {}", describe_backup(larger)));
    }
    let other = group.iter().find(|name| backup.find(StreamKind::Volume, name).is_none())?;
    Some(format!("lacks volume {other} of the same group"))
}

async fn fetch_progress(client: &Client) -> Result<RestoreProgress, Failure> {
    Ok(RestoreProgress::read(&file::fetch_state(client).await?.records, wall_now()))
}

async fn restore_state(
    client: &Client,
    backup: &Manifest,
    mut state: ClusterState,
    plan: &RestorePlan,
) -> Outcome {
    hold_for_restore(&mut state.records, plan, wall_now())
        .map_err(|error| unusable(backup, &error.message))?;
    let bytes = state.encode().map_err(|error| unusable(backup, &error))?;
    file::upload_state(client, &state, bytes.into()).await?;
    note(format!("restored the cluster state from {}", describe_backup(backup)));
    Ok(())
}

/// Continues after a failure, so that one damaged backup does not keep the other volumes from being restored.
async fn restore_volumes(
    client: &Client,
    repository: &Repository,
    listing: &Listing,
    until: Wall,
) -> Outcome {
    let mut failed = Vec::new();
    let progress = fetch_progress(client).await?;
    for volume in progress.pending {
        let Ok((backup, index)) = source::select(listing, StreamKind::Volume, &volume, Some(until))
        else {
            note(format!(
                "warning: volume {volume} has no backup on this target, and is not restored"
            ));
            failed.extend(progress.required.get(&volume).cloned());
            continue;
        };
        if crate::interrupt::check().is_err() {
            failed.push(volume);
        } else if let Err(error) =
            restore_volume::import(client, repository, backup, index, None, Attempt::First).await
        {
            note(error.failure.message);
            failed.push(volume);
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "the services stay held, because these volumes were not restored: {}. Run the command again to continue. If a backup is damaged, first restore an earlier one with `shoal volume restore --at`, and resume its services",
        failed.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const DAY: u64 = 86_400_000;

    fn backup(day: u64, is_empty: bool) -> Manifest {
        let manifest = json!({
            "id": {"series": 1, "sequence": day, "attempt": 1},
            "series": "volume/data",
            "tick": day * DAY,
            "taken": day * DAY,
            "is_empty": is_empty,
            "streams": [{"kind": "volume", "name": "data", "bytes": 1, "parts": [1]}],
        });
        serde_json::from_value(manifest).expect("a valid manifest")
    }

    /// Whether a restore to day 10 starts the service of the volume `data`.
    fn starts(backups: &[Manifest], group: &[&str]) -> bool {
        let listing = Listing { backups: backups.to_vec(), ..Listing::default() };
        let group = group.iter().map(ToString::to_string).collect();
        let groups = [("data".to_owned(), group)].into();
        let saved = RestoreProgress { groups, ..RestoreProgress::default() };
        check_backups(&listing, &saved, Wall(10 * DAY)).contains("data")
    }

    #[test]
    fn a_stale_backup_keeps_its_service_held() {
        assert!(starts(&[backup(2, false)], &["data"]));
        assert!(!starts(&[backup(1, false)], &["data"]));
    }

    #[test]
    fn an_empty_backup_keeps_its_service_held_if_the_volume_once_had_data() {
        assert!(starts(&[backup(9, true), backup(10, true)], &["data"]));
        assert!(!starts(&[backup(9, false), backup(10, true)], &["data"]));
    }

    #[test]
    fn a_much_smaller_backup_keeps_its_service_held() {
        let sized = |day, megabytes: u64| {
            let mut manifest = backup(day, false);
            manifest.streams[0].bytes = megabytes << 20;
            manifest
        };
        assert!(starts(&[sized(9, 100), sized(10, 60), sized(11, 900)], &["data"]));
        assert!(!starts(&[sized(8, 100), sized(9, 40), sized(10, 40)], &["data"]));
    }

    #[test]
    fn a_backup_of_part_of_a_group_keeps_its_service_held() {
        assert!(!starts(&[backup(10, false)], &["data", "wal"]));
    }
}
