//! The records of backups: targets, requests to run, and the progress of each series.
//!
//! They use kinds that members of every version store and forward, under ids that those members do not read. A target is a
//! `Kind::Cluster` record, so a concurrent edit is kept as a conflict. The others are `Kind::Hosts` records, which cause no
//! conflicts and which a restore drops. Restricted hosts receive neither.

use membership::id::NodeId;
use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::Wall;
use serde::{Deserialize, Serialize};
use shoal_model::io::backups::TargetSettings;
use shoal_model::io::retention::Findings;
use shoal_model::record_keys;

use crate::desired::typed_keys::{TypedKey, decode};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTarget {
    pub(crate) v: u16,
    /// Random and not 0, so that a new target inherits no progress from an earlier one of the same name.
    pub(crate) id: u64,
    pub settings: TargetSettings,
    pub location: String,
    /// Encrypted like a secret.
    pub credentials: Vec<u8>,
    /// When it was added, or last updated or resumed.
    pub(crate) since: Wall,
    pub is_paused: bool,
}

impl BackupTarget {
    pub(crate) fn key(name: &str) -> Key {
        record_keys::backup_target(name)
    }

    pub(crate) fn of(record: &Record) -> Option<Self> {
        if record.key.kind != Kind::Cluster {
            return None;
        }
        decode::<Self>(record).filter(|target| record.key == Self::key(&target.settings.name))
    }

    pub(crate) fn named(registers: &Registers, name: &str) -> Option<Self> {
        Self::of(registers.get(&Self::key(name))?)
    }

    /// Sorted by name.
    pub(crate) fn all(registers: &Registers) -> Vec<Self> {
        let records = registers.live(Kind::Cluster);
        let mut targets: Vec<Self> = records.filter_map(|(_, record)| Self::of(record)).collect();
        targets.sort_by(|a, b| a.settings.name.cmp(&b.settings.name));
        targets
    }

    /// Its request and the progress of all its series, also of those that no longer exist.
    pub(crate) fn state_records<'r>(&self, registers: &'r Registers) -> Vec<&'r Record> {
        let Key { kind, id: first } = self.request_key().untyped();
        registers.live_within(kind, first..=(first | u128::from(u64::MAX))).collect()
    }

    pub(crate) fn request_key(&self) -> TypedKey<RunRequest> {
        TypedKey::new(record_keys::target_state(self.id))
    }

    /// The request for one series. No series has a space in its name.
    pub(crate) fn series_request_key(&self, series: &str) -> TypedKey<RunRequest> {
        TypedKey::new(record_keys::backup_progress(self.id, &format!("request {series}")))
    }

    /// The time of the latest request that concerns a series, or 0 if there was none.
    pub(crate) fn last_request(&self, registers: &Registers, series: &str) -> Wall {
        let read = |key: TypedKey<RunRequest>| key.read(registers).unwrap_or_default().at;
        read(self.request_key()).max(read(self.series_request_key(series)))
    }

    pub(crate) fn progress_key(&self, series: &str) -> TypedKey<Progress> {
        TypedKey::new(record_keys::backup_progress(self.id, series))
    }
}

/// The latest `shoal backup run`. Its time also identifies it, and rises with each request.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RunRequest {
    pub v: u16,
    pub at: Wall,
}

/// The latest attempts of a series. Losing an update of this record only causes an extra backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub v: u16,
    pub running: Option<Attempt>,
    pub success: Option<Success>,
    /// Cleared by a success.
    pub failure: Option<BackupFailure>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub id: u64,
    pub host: NodeId,
    pub started: Wall,
    /// The scheduled time that this backup stands for in the retention rules.
    pub tick: Wall,
    /// The latest request that its host knew.
    pub request: Wall,
    /// For the cluster state: a checksum of the other backups that were complete.
    pub follows: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Success {
    pub attempt: Attempt,
    pub ended: Wall,
    pub bytes: u64,
    pub retention_error: Option<String>,
    #[serde(default)]
    pub findings: Findings,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupFailure {
    pub attempt: Attempt,
    pub ended: Wall,
    /// The number of failures since the last success or request.
    pub count: u32,
    pub error: String,
}
