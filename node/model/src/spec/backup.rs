//! The labels with which a service chooses its backup targets, overrides their settings, or adds a dump or pinned data.

use std::collections::BTreeSet;

use membership::time::{Millis, Wall};

use super::lifecycle::parse_command;
use super::schedule::Schedule;
use super::schema::{Mount, SubmittedSpec};
use super::{SpecError, invalid, written_data};
use crate::units::parse_duration;

/// Service label: Comma-separated [backup targets](docs/operations/backup.md#settings-per-service), or `none`. The
/// default is all targets without `--opt-in`.
pub const TARGETS: &str = "shoal.backup";
/// Service label: Overrides the target's cron expression, in its time zone.
pub const SCHEDULE: &str = "shoal.backup.schedule";
/// Service label: Overrides the target's [retention](docs/operations/backup.md#retention): 1 to 1000.
pub const KEEP: &str = "shoal.backup.keep";
/// Service label: `false` backs up only the dump and the listed paths, and no other volume.
pub const VOLUMES: &str = "shoal.backup.volumes";
/// Service label: A [command](docs/operations/backup.md#dumps) whose standard output is backed up.
pub const DUMP: &str = "shoal.backup.dump";
/// Service label: The time limit of the dump and its upload: `1s` to `12h`, by default `1h`.
pub const DUMP_TIMEOUT: &str = "shoal.backup.dump.timeout";
/// Service label: The comma-separated container paths of further [pinned data](docs/operations/backup.md#pinned-data),
/// which is backed up as of one moment.
pub const PATHS: &str = "shoal.backup.paths";
/// Service label: Like `shoal.backup.paths`, for files that may change while they are read.
pub const LIVE_PATHS: &str = "shoal.backup.paths.live";
/// Service label: The comma-separated container paths of unreplicated data that
/// [needs no backup](docs/operations/backup.md#what-is-backed-up).
pub const EXCLUDE: &str = "shoal.backup.exclude";
pub const LABELS: [&str; 9] =
    [TARGETS, SCHEDULE, KEEP, VOLUMES, DUMP, DUMP_TIMEOUT, PATHS, LIVE_PATHS, EXCLUDE];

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
    /// One for each of the labels [`PATHS`] and [`LIVE_PATHS`] that is set.
    pub pinned: Vec<PinnedData>,
    /// Paths in the container, without a final slash.
    pub excluded: BTreeSet<String>,
}

/// Data on the host of a pinned service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PinnedData {
    /// The names of local volumes, and the host's directories; see [`is_directory`].
    pub sources: BTreeSet<String>,
    /// Files are read while they may change, instead of as of one moment.
    pub is_live: bool,
    /// Those volumes that only jobs mount. They do not exist before the first run, and then count as empty.
    pub optional: BTreeSet<String>,
}

/// Whether the source of a mount is a directory of the host, rather than the name of a volume.
pub fn is_directory(source: &str) -> bool {
    source.starts_with('/')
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
        let mut pinned = Vec::new();
        for (label, is_live) in [(PATHS, false), (LIVE_PATHS, true)] {
            let sources = parse_label(spec, label, |text| {
                text.split(',').map(|path| find_source(spec, path.trim())).collect()
            })?;
            pinned.extend(sources.map(|sources| PinnedData {
                sources,
                is_live,
                ..PinnedData::default()
            }));
        }
        if let [whole, live] = pinned.as_slice()
            && let Some(source) = whole.sources.intersection(&live.sources).next()
        {
            return Err(invalid(format!("only one of {PATHS} and {LIVE_PATHS} can name {source}")));
        }
        let excluded = parse_label(spec, EXCLUDE, |text| {
            text.split(',').map(|path| check_excluded(spec, path.trim(), &pinned)).collect()
        })?;
        Ok(Self {
            pinned,
            excluded: excluded.unwrap_or_default(),
            targets: parse_label(spec, TARGETS, parse_targets)?,
            schedule: parse_label(spec, SCHEDULE, |text| {
                check_schedule(text, "UTC").map(|()| text.to_owned())
            })?,
            keep: parse_label(spec, KEEP, |text| check_keep(text.parse().unwrap_or(0)))?,
            skips_volumes: includes_volumes == Some(false),
            dump: command.map(|command| DumpHook { command, timeout }),
        })
    }

    pub fn opts_out(&self) -> bool {
        self.targets.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// Whether the labels would have no effect without a target. Leaving data out needs none.
    pub fn needs_target(&self) -> bool {
        !self.opts_out() && Self { excluded: BTreeSet::new(), ..self.clone() } != Self::default()
    }

    pub fn pinned_sources(&self) -> impl Iterator<Item = &String> {
        self.pinned.iter().flat_map(|data| &data.sources)
    }
}

fn find_mount(spec: &SubmittedSpec, path: &str) -> Result<Mount, String> {
    let mounts = written_data::list_mounts(spec);
    let is_at_path =
        |mount: &&Mount| mount.target.trim_end_matches('/') == path.trim_end_matches('/');
    mounts.iter().find(is_at_path).cloned().ok_or_else(|| {
        let targets = Vec::from_iter(mounts.iter().map(|mount| mount.target.as_str()));
        format!(
            "nothing is mounted at {path:?}. Name the paths of mounts in the container: {}",
            if targets.is_empty() { "the service has none".to_owned() } else { targets.join(", ") }
        )
    })
}

/// Returns the path without a final slash.
fn check_excluded(
    spec: &SubmittedSpec,
    path: &str,
    pinned: &[PinnedData],
) -> Result<String, String> {
    let mount = find_mount(spec, path)?;
    if pinned.iter().any(|data| data.sources.contains(mount.source.trim_end_matches('/'))) {
        return Err(format!("{path} is also in {PATHS} or {LIVE_PATHS}"));
    }
    Ok(path.trim_end_matches('/').to_owned())
}

/// Returns the volume or the host's directory that is mounted at a path of the container.
fn find_source(spec: &SubmittedSpec, path: &str) -> Result<String, String> {
    let mount = find_mount(spec, path)?;
    let (source, driver) =
        (mount.source.trim_end_matches('/'), &mount.volume_options.driver_config);
    let reason = if !matches!(mount.kind.as_str(), "bind" | "volume") {
        "is neither a volume nor a bind mount"
    } else if source.is_empty() {
        "is an anonymous volume, or the host's root directory"
    } else if source.contains("{{") {
        "has a template as its source"
    } else if !matches!(driver.name.as_str(), "" | "local") || !driver.options.is_empty() {
        "is a volume with a driver or options. Use a bind mount for a directory of the host"
    } else {
        return Ok(source.to_owned());
    };
    Err(format!("{path} {reason}"))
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
