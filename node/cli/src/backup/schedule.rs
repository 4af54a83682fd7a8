//! `shoal backup target`, `run` and `status`: the targets of scheduled backups, and the state of their series.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use shoal_backups::{Location, Target};
use shoal_model::io::backups::{SeriesState, SettingsUpdate, TargetSettings};
use shoal_model::units::format_size;
use shoal_secrets::secret_key::{BACKUP_PREFIX, SecretKey};
use shoal_wire::v1::{
    BackupSeries, BackupTarget, BackupTargetUpdate, NewBackupTarget, RequestedBackups, Warnings,
};

use super::location::{S3Flags, read_key};
use super::run_stack;
use super::source::fetch_targets;
use crate::age::ago;
use crate::client::{Client, decode, url_encode};
use crate::exit::{Failure, Outcome};
use crate::output::{self, Colour, note, print_line, print_secret};
use crate::service::FormatFlag;
use crate::{escape, prompt};

pub(super) const TARGETS: &str = "/shoal/v1/backup-targets";
pub(super) const SERIES: &str = "/shoal/v1/backup-series";
/// It is repeated after the other series, so the last of its backups is the one to wait for.
pub(super) const CLUSTER_SERIES: &str = "cluster";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Each check runs restic on the node, so the interval doubles.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_secs(15);
const MAX_LOCK_CHECK_INTERVAL: Duration = Duration::from_secs(240);

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum TargetCommand {
    /// Test a target, and back up the cluster state and the services' data to it from now on. Prints a new key
    Add(Box<AddFlags>),
    /// Change a target's credentials or settings. Whatever you do not name stays as it is
    Update(Box<UpdateFlags>),
    /// List targets
    #[command(alias = "list")]
    Ls(FormatFlag),
    /// Print the key of a target's backups
    Key(TargetName),
    /// Remove a target. Its backups remain, and need its key
    #[command(alias = "remove")]
    Rm {
        #[command(flatten)]
        target: TargetName,
        /// Do not ask whether the key is saved
        #[arg(long, short = 'y')]
        yes: bool,
    },
    /// Stop taking and deleting backups on a target
    Pause(TargetName),
    /// Continue after a pause or a restore
    Resume {
        #[command(flatten)]
        target: TargetName,
        /// Resume although another cluster has written to the target since the restore
        #[arg(long)]
        force: bool,
    },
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
    /// s3://BUCKET/PREFIX, or a directory that all hosts share. For a restic repository, put restic: before one of these, rest:URL or sftp:USER@HOST:/PATH
    location: String,
    /// When to back up, as a cron expression
    #[arg(long, value_name = "CRON", default_value = "@daily")]
    schedule: String,
    /// The time zone of the schedule
    #[arg(long = "time-zone", default_value = "UTC")]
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
    /// Delete nothing from a restic repository, because its server forbids that
    #[arg(long, conflicts_with = "keep")]
    append_only: bool,
    /// Add the target although the latest of its backups is from another cluster
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    s3: S3Flags,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct UpdateFlags {
    /// The target's name
    name: String,
    /// When to back up, as a cron expression
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// The time zone of the schedule
    #[arg(long = "time-zone")]
    zone: Option<String>,
    /// How many scheduled backups to keep. The earlier number also applies until `shoal backup prune`
    #[arg(long, value_name = "N")]
    keep: Option<u32>,
    /// Back up only the services that name this target in their label shoal.backup
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    opt_in: Option<bool>,
    #[command(flatten)]
    s3: S3Flags,
}

pub(super) fn target_path(name: &str) -> String {
    format!("{TARGETS}/{}", url_encode(name))
}

async fn post_action(client: &Client, name: &str, action: &str) -> Outcome {
    client.post(&format!("{}/{action}", target_path(name)), &json!({})).await?;
    Ok(())
}

pub(super) async fn manage_targets(client: &Client, command: TargetCommand) -> Outcome {
    match command {
        TargetCommand::Add(flags) => add(client, *flags).await,
        TargetCommand::Update(flags) => update(client, *flags).await,
        TargetCommand::Ls(flags) => {
            output::show(flags.format, client.get(TARGETS).await?, print_targets)
        }
        TargetCommand::Key(TargetName { name }) => match fetch_targets(client).await?.get(&name) {
            Some(target) => print_line(target.key.reveal()),
            None => Err(Failure::failed(format!("there is no backup target {name:?}"))),
        },
        TargetCommand::Rm { target: TargetName { name }, yes } => remove(client, &name, yes).await,
        TargetCommand::Pause(TargetName { name }) => {
            post_action(client, &name, "pause").await?;
            print_line(name)
        }
        TargetCommand::Resume { target: TargetName { name }, force } => {
            let path = format!("{}/resume?force={force}", target_path(&name));
            client.post_and_wait(&path, &json!({})).await?;
            print_line(name)
        }
    }
}

async fn add(client: &Client, flags: AddFlags) -> Outcome {
    let AddFlags { name, location, schedule, zone, keep, opt_in, key_file, append_only, force, s3 } =
        flags;
    let settings = TargetSettings { name, schedule, zone, keep, opt_in };
    settings.check().map_err(Failure::usage)?;
    let key = match &key_file {
        Some(path) => read_key(path)?,
        None => SecretKey::generate(BACKUP_PREFIX)
            .map_err(|error| Failure::failed(error.to_string()))?,
    };
    let mut location = s3.location(&location)?;
    match &mut location {
        Location::Restic(restic) => restic.append_only = append_only,
        _ if append_only => return Err(Failure::usage("--append-only needs a restic repository")),
        _ => {}
    }
    let repository = Target { location, key };
    let request = NewBackupTarget { settings, repository };
    let response = client.post_and_wait(&format!("{TARGETS}?force={force}"), &json!(request)).await;
    // After any other error the target may exist nevertheless, so its key must not be lost.
    let is_refused =
        response.as_ref().is_err_and(|error| error.is_client_error() || error.is_unsent());
    let name = &request.settings.name;
    let with_state = |failure: Failure| {
        if is_refused {
            failure
        } else {
            failure.with_state(format!("If `shoal backup target ls` lists {name}, it takes backups until `shoal backup target rm {name}`, and `shoal backup target key {name}` prints its key"))
        }
    };
    if key_file.is_none() && !is_refused {
        print_secret(request.repository.key.reveal()).map_err(with_state)?;
    }
    for warning in decode::<Warnings>(response.map_err(|error| with_state(error.into()))?)?.warnings
    {
        note(format!("warning: {warning}"));
    }
    note(
        "The first backups begin now: see `shoal backup status`. Keep the key outside the cluster, because a restore needs it.",
    );
    Ok(())
}

async fn update(client: &Client, flags: UpdateFlags) -> Outcome {
    let UpdateFlags { name, schedule, zone, keep, opt_in, s3 } = flags;
    let changes_policy = schedule.is_some() || zone.is_some() || keep.is_some();
    let settings = SettingsUpdate { schedule, zone, keep, opt_in };
    let request = BackupTargetUpdate { settings, s3: s3.to_update()? };
    if request.settings == SettingsUpdate::default() && request.s3.is_none() {
        return Err(Failure::usage("name what to change, such as --credentials-file or --keep"));
    }
    let path = format!("{}/update", target_path(&name));
    for warning in decode::<Warnings>(client.post_and_wait(&path, &json!(request)).await?)?.warnings
    {
        note(format!("warning: {warning}"));
    }
    if changes_policy {
        note(format!(
            "Whatever the earlier settings keep stays until you run `shoal backup prune {name}`."
        ));
    }
    print_line(name)
}

/// The key is not printed, because the output of scripts is often logged.
async fn remove(client: &Client, name: &str, yes: bool) -> Outcome {
    let is_named = |target: &BackupTarget| target.settings.name == name;
    if !yes && client.get_as::<Vec<BackupTarget>>(TARGETS).await?.iter().any(is_named) {
        note(format!(
            "The cluster forgets the key of {name}, without which nobody can read its backups. `shoal backup target key {name}` prints it."
        ));
        prompt::confirm(client, "Have you saved the key?", "nothing was removed", "--yes").await?;
    }
    client.delete(&target_path(name)).await?;
    note("The cluster has forgotten the key. The backups remain, and need your copy of it.");
    print_line(name)
}

fn print_targets(targets: Vec<BackupTarget>) -> Outcome {
    let row = |BackupTarget { settings, location, paused, .. }| {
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
    let surplus = all.iter().filter(|series| series.surplus > 0).map(|series| {
        let BackupSeries { target, series: name, surplus, .. } = series;
        format!(
            "{}: {surplus}; `shoal backup prune {target} {name}` deletes them",
            describe(series)
        )
    });
    output::section("Backups beyond the retention", Colour::Yellow, &Vec::from_iter(surplus))?;
    output::section("Problems", Colour::Red, &problems)
}

/// Requests backups, and waits until each series has succeeded or failed.
pub(super) async fn run_now(
    client: &Client,
    target: Option<String>,
    stack: Option<&str>,
) -> Outcome {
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
    // The series that were requested of each target, unless all were.
    let mut requested = BTreeMap::new();
    if let Some(stack) = stack {
        run_stack::check(client, stack).await?;
    }
    for name in &names {
        let Some(stack) = stack else {
            post_action(client, name, "run").await?;
            continue;
        };
        let path = format!("{}/run?stack={}", target_path(name), url_encode(stack));
        let RequestedBackups { series, .. } = client.post_as(&path, &json!({})).await?;
        requested.extend(series.map(|series| (name.clone(), series)));
    }
    let results = tokio::select! {
        results = wait_for_results(client, &names, &requested) => results,
        never = report_locks(client, &names) => match never {},
    };
    let results = results.map_err(|failure| {
        failure.with_state("The backups stay requested: see `shoal backup status`")
    })?;
    print_series(&results)?;
    if let Some(stack) = stack {
        let targets = Vec::from_iter(requested.into_keys());
        run_stack::list_warnings(stack, &targets, &results).iter().for_each(note);
    }
    let is_stopped = |series: &BackupSeries| series.state == SeriesState::Stopped.name();
    for series in results.iter().filter(|series| is_stopped(series)) {
        let series = describe(series);
        note(format!("warning: {series} was not taken, because its service has no replicas"));
    }
    let has_succeeded = |series: &BackupSeries| {
        (series.last.is_some() || is_stopped(series))
            && series.problem.is_none()
            && series.state != SeriesState::Paused.name()
    };
    if !results.iter().all(has_succeeded) {
        return Err(Failure::failed("not all backups have succeeded, or one needs attention"));
    }
    stack.map_or(Ok(()), |stack| run_stack::check_has_data(stack, &results))
}

/// Says when a target is locked, because its backups then wait for minutes. It is only advice, so errors are ignored.
async fn report_locks(client: &Client, targets: &[String]) -> Infallible {
    let (mut reported, mut pause) = (BTreeSet::new(), LOCK_CHECK_INTERVAL);
    loop {
        tokio::time::sleep(pause).await;
        pause = MAX_LOCK_CHECK_INTERVAL.min(pause * 2);
        for target in targets {
            let lock = client.get_as::<Warnings>(&format!("{}/lock", target_path(target))).await;
            for text in lock.unwrap_or_default().warnings {
                if reported.insert(text.clone()) {
                    note(escape::line(&format!("the backups to {target} are waiting: {text}")));
                }
            }
        }
    }
}

async fn wait_for_results(
    client: &Client,
    targets: &[String],
    requested: &BTreeMap<String, Vec<String>>,
) -> Result<Vec<BackupSeries>, Failure> {
    let mut trackers = BTreeMap::<String, SeriesTracker>::new();
    loop {
        let mut all: Vec<BackupSeries> = client.get_as(SERIES).await?;
        all.retain(|BackupSeries { target, series, .. }| {
            targets.contains(target) && requested.get(target).is_none_or(|all| all.contains(series))
        });
        for (target, names) in requested {
            let exists = |name: &&String| {
                all.iter().any(|one| one.target == *target && one.series == **name)
            };
            if let Some(name) = names.iter().find(|name| !exists(name)) {
                return Err(Failure::failed(format!(
                    "the series {name} on {target} has ended, because the stack or the target has changed: run the command again"
                )));
            }
        }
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
        if series.state == SeriesState::Failed.name() && !self.has_failed {
            let problem = series.problem.as_deref().unwrap_or("it has failed");
            note(escape::line(&format!("{}: {problem}", describe(series))));
            self.has_failed = true;
        }
        self.backups.insert(series.last.as_ref().map(|last| last.started.clone()));
        // A series whose backups outlast its interval is never idle. Its second new backup began after the request.
        let is_busy = is_running || series.state == SeriesState::Pending.name();
        !is_busy || self.has_failed || self.backups.len() > 2 && series.series != CLUSTER_SERIES
    }
}
