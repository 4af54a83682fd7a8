//! The plan and the progress of a restore from a backup target. They are part of the API.

use std::collections::{BTreeMap, BTreeSet};

use membership::time::Wall;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::spec::files::AssetKind;
use crate::spec::registry_auth::RegistryAuth;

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
    /// For each volume that has had a writer or is backed up as pinned data, the volumes of its bundle, including itself.
    #[serde(rename = "groups")]
    pub bundles: BTreeMap<String, BTreeSet<String>>,
    /// The volumes and directories that services back up as pinned data.
    pub pinned_sources: BTreeSet<String>,
    /// The ids of the members that have not been removed.
    pub members: BTreeSet<String>,
}

/// A stack as a backup of the cluster state defines it. It has no services if the stack did not exist.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SavedStack {
    pub services: Vec<SavedService>,
    /// The specs of the networks, by the ids with which the services refer to them.
    pub networks: BTreeMap<String, Value>,
    /// The secrets and configs, by their ids.
    pub assets: BTreeMap<String, SavedAsset>,
    /// The volumes and directories that the services' labels included in backups.
    pub backed_up: BTreeSet<String>,
    /// The names of the series that had the stack's data. `None` if the node is too old to tell.
    #[serde(default)]
    pub series: Option<BTreeSet<String>>,
    /// Whether the stack's namespace in the restoring cluster, if there is one, allows the labels `shoal.backup*`.
    pub allows_backup_labels: bool,
    /// For a Compose project: the ids of the hosts that had all its ports open.
    #[serde(default)]
    pub hosts_with_ports: Option<Vec<String>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedService {
    pub spec: Value,
    pub registry_auth: Option<RegistryAuth>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SavedAsset {
    pub kind: AssetKind,
    pub spec: Value,
    /// That of a secret is encrypted with the key of the backup's cluster.
    pub content: Vec<u8>,
}
