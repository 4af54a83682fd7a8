//! `shoal restore --from`: restores the cluster state with all services held, imports the volumes, and ends the holds.
//!
//! The command keeps no state. When it is repeated, the [`planner`] tells from the node's records what is left to do, and
//! [`plan`] makes the decisions.
//!
//! A repeated command uses the same backups and skips the finished volumes, but imports a bundle of several volumes
//! again while its services are held. `--at` selects earlier backups, together with the cluster state that was saved
//! right after them.

mod plan;

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::TryStreamExt;
use membership::time::Wall;
use serde_json::Value;
use shoal_backups::state::ClusterState;
use shoal_backups::{Listing, Manifest, Repository, Target};
use shoal_compose::data::pinned_host;
use shoal_model::io::restore::RestorePlan;
use shoal_model::rfc3339;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_wire::v1::{CLUSTER_RESTORE, Volume};

use self::plan::Import;
use super::location::read_key;
use super::source::{self, describe_backup};
use super::{RestoreFlags, file, planner, restore_volume};
use crate::client::Client;
use crate::client::docker::Service;
use crate::exit::{Failure, Outcome};
use crate::operation::{Ending, Operation, Tracker};
use crate::other_copies::Reports;
use crate::output::{note, print_line};
use crate::volumes::way_back::Attempt;

pub(super) async fn run(client: &Client, location: &str, flags: &RestoreFlags) -> Outcome {
    let target = Target { location: flags.s3.location(location)?, key: read_key(&flags.key_file)? };
    let repository = super::relay::open_named(client, &target).await?;
    let progress = planner::fetch_progress(client).await?;
    let current = file::fetch_state(client).await?;
    let at = flags.time.at.or(progress.until);
    let listing = source::list_for_restore(&repository, &flags.time.history()).await?;
    source::check_readable(&listing, at, |_| true)?;
    let (until, backup) = plan::choose_state(&listing, &progress, flags.time.at)?;
    let chunks: Vec<Bytes> = repository.read(backup, 0).try_collect().await?;
    let state = ClusterState::decode(&chunks.concat()).map_err(|error| unusable(backup, &error))?;

    let saved = planner::read_progress(client, &state).await?;
    if current.continues(&state.origin()) {
        plan::check_repeat(&progress, &saved, flags.hold)?;
        note("the cluster state has already been restored: continuing with the volumes");
    } else {
        plan::check_state_age(backup, until, flags.hold)?;
        let (plan, notes) = plan::plan_holds(&listing, &saved, until, flags.hold);
        notes.iter().for_each(note);
        restore_state(client, backup, &state, &plan).await?;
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
    crate::project_ports::warn_of_closed(client, None).await;
    print_misplaced_volumes(client).await
}

/// All volumes are restored on this node, and nothing moves one that has no standby copy.
async fn print_misplaced_volumes(client: &Client) -> Outcome {
    let volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
    for spec in client.services().await?.iter().map(Service::fields) {
        let Some(host) = pinned_host(&spec) else { continue };
        let names = restore_volume::plan::pinned_volumes(&spec);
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
    check_no_compose(client).await?;
    restore_volumes(client, repository, listing, until).await?;
    let progress = planner::fetch_progress(client).await?;
    for service in progress.held {
        client.post(&format!("/shoal/v1/services/{service}/resume"), &Value::Null).await?;
    }
    Ok(())
}

/// Compose may have stood in for the lost cluster, and then has newer data than the backups.
async fn check_no_compose(client: &Client) -> Outcome {
    let progress = planner::fetch_progress(client).await?;
    let mut held = client.services().await?;
    held.retain(|service| progress.starts_services && progress.held.contains(&service.id));
    let specs = Vec::from_iter(held.iter().map(Service::fields));
    for stack in BTreeSet::from_iter(specs.iter().filter_map(SubmittedSpec::stack)) {
        let reports = Reports::read(client, stack).await?;
        if let Some(names) = reports.name_compose_containers(|_, one| one.is_running) {
            return Err(Failure::failed(format!(
                "the services stay held, because `docker compose` runs project {stack}: {names}. Stop these containers, and run the command again"
            )));
        }
    }
    Ok(())
}

fn unusable(backup: &Manifest, error: &dyn std::fmt::Display) -> Failure {
    Failure::failed(format!(
        "cannot restore {}: {error}. Nothing was changed",
        describe_backup(backup)
    ))
}

async fn restore_state(
    client: &Client,
    backup: &Manifest,
    state: &ClusterState,
    plan: &RestorePlan,
) -> Outcome {
    let held = planner::hold_services(client, state, plan).await;
    let held = held.map_err(|error| Failure { code: error.code, ..unusable(backup, &error) })?;
    file::upload_state(client, state, held).await?;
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
    let progress = planner::fetch_progress(client).await?;
    let mut failed = Vec::new();
    for Import { volume, source, is_required } in plan::plan_imports(listing, &progress, until) {
        let Some((backup, index)) = source else {
            note(format!(
                "warning: volume {volume} has no backup on this target, and is not restored"
            ));
            if is_required {
                failed.push(volume);
            }
            continue;
        };
        if crate::interrupt::check().is_err() {
            failed.push(volume);
        } else if let Err(error) = restore_volume::import(
            client,
            repository,
            (backup, index),
            &volume,
            None,
            Attempt::First,
        )
        .await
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
