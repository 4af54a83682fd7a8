//! The labels with which a service chooses its backup targets, overrides their settings, or adds a dump.

use std::collections::BTreeSet;

use membership::time::{Millis, Wall};

use super::lifecycle::parse_command;
use super::schedule::Schedule;
use super::schema::SubmittedSpec;
use super::{SpecError, invalid};
use crate::units::parse_duration;

/// Service label: Comma-separated [backup targets](docs/operations/backup.md#settings-per-service), or `none`. The
/// default is all targets without `--opt-in`.
pub const TARGETS: &str = "shoal.backup";
/// Service label: Overrides the target's cron expression, in its time zone.
pub const SCHEDULE: &str = "shoal.backup.schedule";
/// Service label: Overrides the target's [retention](docs/operations/backup.md#retention): 1 to 1000.
pub const KEEP: &str = "shoal.backup.keep";
/// Service label: `false` backs up only the dump, and not the replicated volumes.
pub const VOLUMES: &str = "shoal.backup.volumes";
/// Service label: A [command](docs/operations/backup.md#dumps) whose standard output is backed up.
pub const DUMP: &str = "shoal.backup.dump";
/// Service label: The time limit of the dump and its upload: `1s` to `12h`, by default `1h`.
pub const DUMP_TIMEOUT: &str = "shoal.backup.dump.timeout";
pub const LABELS: [&str; 6] = [TARGETS, SCHEDULE, KEEP, VOLUMES, DUMP, DUMP_TIMEOUT];

/// Each replica's dump has a record on every node.
pub const MAX_DUMPED_REPLICAS: u32 = 64;
const NO_TARGET: &str = "none";
const MAX_NAME_BYTES: usize = 40;
const MAX_KEEP: u32 = 1_000;
const DEFAULT_DUMP_TIMEOUT: Millis = Millis::from_secs(3_600);
const MAX_DUMP_TIMEOUT: Millis = Millis::from_secs(12 * 3_600);

/// The backup settings of a service. Whatever is `None` is decided by the target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupPolicy {
    pub targets: Option<BTreeSet<String>>,
    /// A cron expression in the target's time zone.
    pub schedule: Option<String>,
    pub keep: Option<u32>,
    pub skips_volumes: bool,
    pub dump: Option<DumpHook>,
}

/// A command in a task's container whose standard output is the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DumpHook {
    pub command: Vec<String>,
    pub timeout: Millis,
}

impl BackupPolicy {
    /// # Errors
    /// Names the label and its valid values.
    pub fn parse(spec: &SubmittedSpec) -> Result<Self, SpecError> {
        let command = parse_label(spec, DUMP, |text| {
            parse_command(text.strip_prefix("exec:").unwrap_or(text))
        })?;
        let timeout = parse_label(spec, DUMP_TIMEOUT, parse_timeout)?;
        if timeout.is_some() && command.is_none() {
            return Err(invalid(format!("label {DUMP_TIMEOUT} has no effect without {DUMP}")));
        }
        let timeout = timeout.unwrap_or(DEFAULT_DUMP_TIMEOUT);
        let includes_volumes = parse_label(spec, VOLUMES, |text| {
            text.parse::<bool>().map_err(|_| format!("expected true or false, got {text:?}"))
        })?;
        Ok(Self {
            targets: parse_label(spec, TARGETS, parse_targets)?,
            schedule: parse_label(spec, SCHEDULE, |text| {
                check_schedule(text, "UTC").map(|()| text.to_owned())
            })?,
            keep: parse_label(spec, KEEP, |text| check_keep(text.parse().unwrap_or(0)))?,
            skips_volumes: includes_volumes == Some(false),
            dump: command.map(|command| DumpHook { command, timeout }),
        })
    }
}

fn parse_label<T>(
    spec: &SubmittedSpec,
    label: &str,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<Option<T>, SpecError> {
    let parsed = spec.label(label).map(str::trim).map(parse).transpose();
    parsed.map_err(|reason| invalid(format!("label {label}: {reason}")))
}

fn parse_targets(text: &str) -> Result<BTreeSet<String>, String> {
    if text == NO_TARGET {
        return Ok(BTreeSet::new());
    }
    let names = text.split(',').map(str::trim);
    names.map(|name| check_target_name(name).map(|()| name.to_owned())).collect()
}

fn parse_timeout(text: &str) -> Result<Millis, String> {
    let allowed = Millis::from_secs(1)..=MAX_DUMP_TIMEOUT;
    let timeout = parse_duration(text).ok().filter(|timeout| allowed.contains(timeout));
    timeout.ok_or_else(|| format!("expected a duration from 1s to 12h, got {text:?}"))
}

/// # Errors
/// States the rule. It does not quote the name, which may be a misplaced URL with credentials.
pub fn check_target_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let has_valid_length = (1..=MAX_NAME_BYTES).contains(&name.len());
    if has_valid_length && name.chars().all(is_allowed) && name != NO_TARGET {
        return Ok(());
    }
    Err(format!(
        "the name of a backup target has up to {MAX_NAME_BYTES} lower-case letters, digits and hyphens, and is not '{NO_TARGET}'"
    ))
}

pub(crate) fn check_keep(keep: u32) -> Result<u32, String> {
    if (1..=MAX_KEEP).contains(&keep) {
        return Ok(keep);
    }
    Err(format!("the number of backups to keep must be from 1 to {MAX_KEEP}"))
}

pub(crate) fn check_schedule(expression: &str, zone: &str) -> Result<(), String> {
    let first = Schedule::in_zone(expression, zone)?.next_after(Wall(0));
    first.map(drop).ok_or_else(|| format!("the schedule {expression:?} matches no date"))
}
