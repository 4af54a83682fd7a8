//! The interface between the core, which decides which host takes which backup when, and the driver that takes it.

use std::collections::BTreeSet;

use membership::time::{Millis, Wall};
use serde::{Deserialize, Serialize};

use crate::io::retention::{Findings, Rule};
use crate::spec::backup::{DumpHook, PinnedData, check_keep, check_schedule, check_target_name};
use crate::spec::files::RedactedBytes;

/// The driver abandons a backup after this long, and other hosts stop waiting for it.
pub const MAX_DURATION: Millis = Millis::from_secs(24 * 3_600);
/// Begins the name of each series of replicated volumes.
pub const VOLUME_SERIES_PREFIX: &str = "volume/";
/// Begins the name of the series that stands for the data of a service that no backup has. It is always blocked.
pub const MISSING_SERIES_PREFIX: &str = "missing/";
/// See [`catch_up_timeout`].
const MIN_CATCH_UP_TIMEOUT: Millis = Millis::from_secs(60);

/// The settings of a backup target. They are stored, and are part of the API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetSettings {
    pub name: String,
    /// A cron expression in the time zone `zone`.
    pub schedule: String,
    pub zone: String,
    /// The number of backups to keep of each series.
    pub keep: u32,
    /// Only services that name the target are backed up to it.
    #[serde(default)]
    pub opt_in: bool,
}

impl TargetSettings {
    /// # Errors
    /// Describes the first invalid setting.
    pub fn check(&self) -> Result<(), String> {
        check_target_name(&self.name)?;
        check_keep(self.keep)?;
        check_schedule(&self.schedule, &self.zone)
    }
}

/// The settings that an update changes. It is part of the API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SettingsUpdate {
    pub schedule: Option<String>,
    pub zone: Option<String>,
    pub keep: Option<u32>,
    pub opt_in: Option<bool>,
}

impl SettingsUpdate {
    pub fn apply_to(self, old: &TargetSettings) -> TargetSettings {
        TargetSettings {
            name: old.name.clone(),
            schedule: self.schedule.unwrap_or_else(|| old.schedule.clone()),
            zone: self.zone.unwrap_or_else(|| old.zone.clone()),
            keep: self.keep.unwrap_or(old.keep),
            opt_in: self.opt_in.unwrap_or(old.opt_in),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetChange {
    /// `location` is for listings. `credentials` has all that a driver needs to use the target, encrypted.
    Add {
        settings: TargetSettings,
        location: String,
        credentials: RedactedBytes,
    },
    /// Fails if `Add` would, and changes nothing.
    Validate(TargetSettings),
    Update {
        name: String,
        settings: SettingsUpdate,
        credentials: Option<RedactedBytes>,
    },
    /// Clears the findings that an operator has dealt with by pruning these series.
    Pruned {
        name: String,
        series: Vec<String>,
        accepts_size: bool,
    },
    Remove {
        name: String,
    },
    SetPaused {
        name: String,
        is_paused: bool,
    },
    /// Makes all backups of the target due.
    Run {
        name: String,
    },
    /// Makes the backups of these series due.
    RunSeries {
        name: String,
        series: Vec<String>,
    },
}

/// A series of replicated volumes that a target has now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeSeries {
    pub name: String,
    pub volumes: Vec<String>,
    pub rules: Vec<Rule>,
}

/// One attempt to take a backup on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupJob {
    pub id: u64,
    pub target: String,
    pub credentials: RedactedBytes,
    /// Names the successive backups of one source, to which the retention applies.
    pub series: String,
    /// See [`SeriesInfo::subject`].
    pub subject: String,
    /// The time that the backup is for. Backups with the same tick count once in the retention.
    pub tick: Wall,
    /// `None` if no backup may be deleted.
    pub rules: Option<Vec<Rule>>,
    pub source: BackupSource,
    /// For the cluster state, whose job also applies the retention to the series that these have replaced.
    pub volume_series: Vec<VolumeSeries>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupSource {
    ClusterState,
    /// Sorted volumes of one bundle.
    Volumes {
        names: Vec<String>,
        is_standby: bool,
    },
    /// `task` has the form `SERVICE.SLOT`.
    Dump {
        task: String,
        container: String,
        hook: DumpHook,
    },
    Pinned(PinnedData),
}

/// Whether a standby copy has every write from before its job began. The record that calls it in sync allows minutes of lag.
pub fn has_caught_up(lag: Option<Millis>, job_age: Millis) -> bool {
    lag.is_some_and(|lag| lag < job_age)
}

/// How long a standby waits for the writes that preceded its job. While its replication works, rounds may be as far apart as the
/// volume's `max_lag` allows.
pub fn catch_up_timeout(max_lag: Millis, is_replicating: bool) -> Millis {
    if is_replicating { max_lag.max(MIN_CATCH_UP_TIMEOUT) } else { MIN_CATCH_UP_TIMEOUT }
}

/// A backup that is complete on its target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredBackup {
    /// The size before compression.
    pub bytes: u64,
    /// Why older backups could not be deleted.
    pub retention_error: Option<String>,
    /// `None` if the earlier backups were not examined.
    pub findings: Option<Findings>,
}

/// The state of one series on one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeriesInfo {
    pub target: String,
    pub series: String,
    /// The volume or service whose name decides who may see the series. Empty for the cluster state.
    pub subject: String,
    /// The stacks whose data it has.
    pub stacks: BTreeSet<String>,
    /// Empty unless it is a series of replicated volumes.
    pub volumes: Vec<String>,
    pub last: Option<BackupInfo>,
    /// When the next backup is or was due.
    pub due: Option<Wall>,
    pub state: SeriesState,
    pub problem: Option<SeriesProblem>,
    pub rules: Vec<Rule>,
    /// See [`Findings::surplus`].
    pub surplus: usize,
}

/// Why a series needs attention.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeriesProblem {
    /// The event history has it, so viewers can read it.
    pub summary: String,
    /// It can quote the output of a dump command and the location of a target.
    pub error: Option<String>,
}

impl SeriesProblem {
    pub fn new(summary: impl Into<String>, error: impl Into<String>) -> Self {
        Self { summary: summary.into(), error: Some(error.into()) }
    }
}

impl std::fmt::Display for SeriesProblem {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.summary)?;
        self.error.iter().try_for_each(|error| write!(formatter, ": {error}"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupInfo {
    pub started: Wall,
    pub host: String,
    pub bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeriesState {
    /// No backup is due.
    Idle,
    /// A backup is due, and some host has yet to try it.
    Pending,
    Running,
    /// The hosts have tried and failed. They keep retrying.
    Failed,
    /// No host can take the backup that is due.
    Blocked,
    Paused,
    /// A dump whose service has no replicas.
    Stopped,
}

impl SeriesState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Pending => "pending",
            Self::Running => "running",
            Self::Failed => "failed",
            Self::Blocked => "blocked",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
        }
    }
}
