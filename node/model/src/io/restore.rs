//! The plan and the progress of a restore from a backup target. They are part of the API.

use std::collections::{BTreeMap, BTreeSet};

use membership::time::Wall;
use serde::{Deserialize, Serialize};

/// The steps of a restore from a backup target that follow the restore of the records.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestorePlan {
    /// No later backup is used.
    pub until: Wall,
    /// The volumes that have a recent backup.
    pub volumes: BTreeSet<String>,
    /// Whether all services stay held afterwards.
    pub keeps_holds: bool,
}

/// The work that a restore has left to do. No key has a default, because an empty list would let a restore skip a step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreProgress {
    /// The time that an unfinished restore goes back to.
    pub until: Option<Wall>,
    /// The ids of the services that wait for the end of that restore.
    pub held: Vec<String>,
    /// Whether any of them starts then, instead of staying held for another reason.
    pub starts_services: bool,
    /// The volumes of the services that start then.
    pub required: BTreeSet<String>,
    /// The volumes that may lack their data, and that no task has written to since the restore began.
    pub pending: BTreeSet<String>,
    /// For each volume that has had a writer or is backed up as pinned data, the volumes of its group, including itself.
    pub groups: BTreeMap<String, BTreeSet<String>>,
    /// The volumes and directories that services back up as pinned data.
    pub pinned_sources: BTreeSet<String>,
    /// The ids of the members that have not been removed.
    pub members: BTreeSet<String>,
}
