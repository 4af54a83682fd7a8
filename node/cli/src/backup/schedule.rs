//! `shoal backup target`, `run` and `status`: the targets of scheduled backups, and the state of their series.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use shoal_api::v1::{BackupSeries, BackupTarget, NewBackupTarget, Warnings};
use shoal_backups::Target;
use shoal_model::io::backups::{SeriesState, TargetSettings};
use shoal_model::units::format_size;
use shoal_secrets::secret_key::{BACKUP_PREFIX, SecretKey};

use super::location::{S3Flags, read_key};
use super::source::fetch_targets;
use crate::age::ago;
use crate::client::{Client, ClientError, decode, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::{self, Colour, note, print_line};
use crate::service::FormatFlag;

const TARGETS: &str = "/shoal/v1/backup-targets";
const SERIES: &str = "/shoal/v1/backup-series";
/// It is repeated after the other series, so the last of its backups is the one to wait for.
const CLUSTER_SERIES: &str = "cluster";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum TargetCommand {
    /// Test a target, and back up the cluster state and the replicated volumes to it from now on. Prints a new key
    Add(Box<AddFlags>),
    /// List targets
    Ls(FormatFlag),
    /// Print the key of a target's backups
    Key(TargetName),
    /// Remove a target. Its backups remain, and need its key
    Rm(TargetName),
    /// Stop taking and deleting backups on a target
    Pause(TargetName),
    /// Continue after a pause or a restore
    Resume(TargetName),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct TargetName {
    /// The target's name
    pub(crate) name: String,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct AddFlags {
    /// The target's name
    name: String,
    /// s3://BUCKET/PREFIX, or a directory that all hosts share
    location: String,
    /// When to back up, as a cron expression
    #[arg(long, value_name = "CRON", default_value = "@daily")]
    schedule: String,
    /// The time zone of the schedule
    #[arg(long, default_value = "UTC")]
    zone: String,
    /// How many scheduled backups to keep of each volume, each dump and the cluster state
    #[arg(long, value_name = "N", default_value_t = 7)]
    keep: u32,
    /// Back up only the services that name this target in their label shoal.backup
    #[arg(long)]
    opt_in: bool,
    /// Use this key instead of a new one, for example to continue with existing backups
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    s3: S3Flags,
}

fn target_path(name: &str) -> String {
    format!("{TARGETS}/{}", url_encode(name))
}

async fn post_action(client: &Client, name: &str, action: &str) -> Outcome {
    client.post(&format!("{}/{action}", target_path(name)), &json!({})).await?;
    Ok(())
}

pub(super) async fn manage_targets(client: &Client, command: TargetCommand) -> Outcome {
    match command {
        TargetCommand::Add(flags) => add(client, *flags).await,
        TargetCommand::Ls(flags) => {
            output::show(flags.format, client.get(TARGETS).await?, print_targets)
        }
        TargetCommand::Key(TargetName { name }) => match fetch_targets(client).await?.get(&name) {
            Some(target) => print_line(target.key.reveal()),
            None => Err(Failure::failed(format!("there is no backup target {name:?}"))),
        },
        TargetCommand::Rm(TargetName { name }) => {
            client.delete(&target_path(&name)).await?;
            print_line(name)
        }
        TargetCommand::Pause(TargetName { name }) => {
            post_action(client, &name, "pause").await?;
            print_line(name)
        }
        TargetCommand::Resume(TargetName { name }) => {
            post_action(client, &name, "resume").await?;
            print_line(name)
        }
    }
}

async fn add(client: &Client, flags: AddFlags) -> Outcome {
    let AddFlags { name, location, schedule, zone, keep, opt_in, key_file, s3 } = flags;
    let settings = TargetSettings { name, schedule, zone, keep, opt_in };
    settings.check().map_err(Failure::usage)?;
    let key = match &key_file {
        Some(path) => read_key(path)?,
        None => SecretKey::generate(BACKUP_PREFIX)
            .map_err(|error| Failure::failed(error.to_string()))?,
    };
    let repository = Target { location: s3.location(&location)?, key };
    let request = NewBackupTarget { settings, repository };
    let response = client.post_and_wait(TARGETS, &json!(request)).await;
    // After any other error the target may exist nevertheless, so its key must not be lost.
    let is_refused =
        matches!(&response, Err(ClientError::Refused { status, .. }) if status.is_client_error());
    if key_file.is_none() && !is_refused {
        print_line(request.repository.key.reveal())?;
    }
    for warning in decode::<Warnings>(response?)?.warnings {
        note(format!("warning: {warning}"));
    }
    note(
        "The first backups begin now: see `shoal backup status`. Keep the key outside the cluster, because a restore needs it.",
    );
    Ok(())
}

fn print_targets(targets: Vec<BackupTarget>) -> Outcome {
    let row = |BackupTarget { settings, location, paused }| {
        vec![
            settings.name,
            location,
            format!("{} ({})", settings.schedule, settings.zone),
            settings.keep.to_string(),
            if settings.opt_in { "opt-in" } else { "all" }.to_owned(),
            if paused { "paused" } else { "active" }.to_owned(),
        ]
    };
    let rows = Vec::from_iter(targets.into_iter().map(row));
    output::table(&["TARGET", "LOCATION", "SCHEDULE", "KEEP", "SERVICES", "STATE"], &rows)
}

pub(super) async fn show_status(client: &Client, flags: FormatFlag) -> Outcome {
    output::show(flags.format, client.get(SERIES).await?, |all: Vec<BackupSeries>| {
        print_series(&all)
    })
}

fn describe(series: &BackupSeries) -> String {
    format!("{} to {}", series.series, series.target)
}

fn print_series(all: &[BackupSeries]) -> Outcome {
    let (mut rows, mut problems) = (Vec::new(), Vec::new());
    for series in all {
        let mut row = vec![series.target.clone(), series.series.clone(), series.state.clone()];
        row.extend(match &series.last {
            Some(last) => [ago(&last.started), last.host.clone(), format_size(last.bytes)],
            None => ["none", "-", "-"].map(str::to_owned),
        });
        row.push(series.due.as_deref().unwrap_or("-").to_owned());
        rows.push(row);
        problems.extend(series.problem.iter().map(|text| format!("{}: {text}", describe(series))));
    }
    output::table(&["TARGET", "SERIES", "STATE", "LAST BACKUP", "HOST", "SIZE", "DUE"], &rows)?;
    output::section("Problems", Colour::Red, &problems)
}

/// Requests backups, and waits until each series has succeeded or failed.
pub(super) async fn run_now(client: &Client, target: Option<String>) -> Outcome {
    let names = match target {
        Some(name) => vec![name],
        None => {
            let targets: Vec<BackupTarget> = client.get_as(TARGETS).await?;
            targets
                .into_iter()
                .filter(|target| !target.paused)
                .map(|target| target.settings.name)
                .collect()
        }
    };
    if names.is_empty() {
        return Err(Failure::failed("no backup target is active: see `shoal backup target ls`"));
    }
    for name in &names {
        post_action(client, name, "run").await?;
    }
    let results = wait_for_results(client, &names).await?;
    print_series(&results)?;
    let has_succeeded = |series: &BackupSeries| {
        series.last.is_some()
            && series.problem.is_none()
            && series.state != SeriesState::Paused.name()
    };
    if !results.iter().all(has_succeeded) {
        return Err(Failure::failed("not all backups have succeeded"));
    }
    Ok(())
}

async fn wait_for_results(
    client: &Client,
    targets: &[String],
) -> Result<Vec<BackupSeries>, Failure> {
    let mut trackers = BTreeMap::<String, SeriesTracker>::new();
    loop {
        let mut all: Vec<BackupSeries> = client.get_as(SERIES).await?;
        all.retain(|series| targets.contains(&series.target));
        if let Some(name) =
            targets.iter().find(|name| all.iter().all(|series| series.target != **name))
        {
            return Err(Failure::failed(format!(
                "backup target {name} was removed, or the node is stopping"
            )));
        }
        let mut is_done = true;
        for series in &all {
            is_done &= trackers.entry(describe(series)).or_default().observe(series);
        }
        if is_done {
            return Ok(all);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The progress of one series, as observed by `shoal backup run`.
#[derive(Default)]
struct SeriesTracker {
    was_running: bool,
    has_failed: bool,
    /// The start times that were reported for its last backup.
    backups: BTreeSet<Option<String>>,
}

impl SeriesTracker {
    /// Reports progress, and returns whether the requested backup has ended.
    fn observe(&mut self, series: &BackupSeries) -> bool {
        let is_running = series.state == SeriesState::Running.name();
        if is_running && !self.was_running {
            note(format!("backing up {}", describe(series)));
        }
        self.was_running = is_running;
        self.has_failed |= series.state == SeriesState::Failed.name();
        self.backups.insert(series.last.as_ref().map(|last| last.started.clone()));
        // A series whose backups outlast its interval is never idle. Its second new backup began after the request.
        let is_busy = is_running || series.state == SeriesState::Pending.name();
        !is_busy || self.has_failed || self.backups.len() > 2 && series.series != CLUSTER_SERIES
    }
}
