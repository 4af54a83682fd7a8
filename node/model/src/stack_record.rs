//! The record of a stack: what its commands have to remember, and its services' specs cannot hold. A changed label of a service
//! would rerun its jobs, a rollback would replace it, and some of the state outlasts the services.
//!
//! Each part is stored as JSON in the content of a config, which has the stack's label. It is therefore replicated, backed up,
//! authorised and removed like the stack's other configs. The parts cannot share a config: of two concurrent writes on different
//! nodes only one remains, and both sides of a partition may hold the stack's lock.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The end of the name of each config that has a part.
pub const CONFIG_SUFFIX: &str = "shoal-state";

/// Each field is a part that commands change on its own.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StackRecord {
    /// The directories and repositories that the stack was deployed from, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<String>,
    /// `None` if a command without options reads the project as it was deployed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<ProjectFiles>,
    /// The directories that the stack has had as volumes, by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub directories: BTreeMap<String, DirectoryVolume>,
    /// Set for as long as an adoption may have to start Compose's containers again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Adoption>,
    /// Set before the services are removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Ownership>,
}

impl StackRecord {
    /// The return to Compose that is in progress or was interrupted.
    pub fn returning(&self) -> Option<&Returning> {
        self.volumes.as_ref()?.returning.as_ref()
    }
}

/// How an adopted stack is read. Paths in the directory in which Compose looks for its default files are relative to it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectFiles {
    pub files: Vec<PathBuf>,
    pub env_files: Vec<PathBuf>,
    /// The profiles of the stack's services are enabled.
    pub has_profiles: bool,
    /// The names of the variables whose values came from the shell.
    pub variables: Vec<String>,
    /// Those of them that had another value in an environment file, which may be a placeholder.
    pub overridden: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DirectoryVolume {
    pub volume: String,
    pub files: Option<Decided>,
}

/// The fingerprint of the files that the user has last decided on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Decided {
    Filled(String),
    Ignored(String),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Adoption {
    /// Compose's containers, by id.
    pub containers: BTreeMap<String, OriginalState>,
    /// The API paths of the networks, secrets and configs that the adoption has added.
    pub created: BTreeSet<String>,
}

/// The state of a container before its adoption.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OriginalState {
    pub name: String,
    pub is_running: bool,
    pub restart_policy: RestartPolicy,
    #[serde(default)]
    pub port_use: PortUse,
}

/// A container's restart policy, in the engine's format.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RestartPolicy {
    pub name: String,
    #[serde(default)]
    pub maximum_retry_count: u64,
}

/// Whether a container listens on the ports that its service's tasks would wait for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortUse {
    /// One of the ports is open, or the container has not been examined.
    #[default]
    Likely,
    /// The container listens on nothing, but may be slow to start.
    NotYet,
    Never,
}

/// The volumes that a stack's services have mounted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ownership {
    pub own: BTreeSet<String>,
    /// These are never deleted, even if the stack has once created them.
    pub external: BTreeSet<String>,
    /// The external volumes that replace directories of the project, which `docker compose down -v` would keep too.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub directories: BTreeSet<String>,
    /// The own volumes that Compose would keep anonymous.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, ImageMount>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returning: Option<Returning>,
}

impl Ownership {
    pub fn list_all(&self) -> BTreeSet<String> {
        let of_file = self.returning.iter().flat_map(|returning| &returning.volumes);
        self.own.iter().chain(&self.external).chain(of_file).cloned().collect()
    }
}

/// Where a replica has mounted a volume for a `VOLUME` of its image.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ImageMount {
    pub service: String,
    pub slot: u32,
    pub target: String,
}

/// The stack's data is on the way to Compose.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Returning {
    pub host: String,
    /// The project's directory.
    pub directory: String,
    /// The volumes of the Compose file, which the stack's services need not have mounted.
    pub volumes: BTreeSet<String>,
    /// Some data may have left its volume, so the command must be completed.
    pub has_moved: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_stored_form_does_not_change() {
        let stored = json!({
            "origins": ["pc:/shop"],
            "files": {
                "files": ["a.yaml"], "env_files": ["a.env"], "has_profiles": true, "variables": ["A"], "overridden": ["A"],
            },
            "directories": {
                "./a": {"volume": "a", "files": {"filled": "1"}},
                "./b": {"volume": "b", "files": {"ignored": "2"}},
            },
            "adoption": {"created": ["/networks/n"], "containers": {"c": {
                "name": "web", "is_running": true, "port_use": "not_yet",
                "restart_policy": {"Name": "always", "MaximumRetryCount": 0},
            }}},
            "volumes": {
                "own": ["i"], "external": ["a"], "directories": ["a"],
                "images": {"i": {"service": "shop_db", "slot": 1, "target": "/db"}},
                "returning": {"host": "h1", "directory": "/shop", "volumes": ["b"], "has_moved": true},
            },
        });
        assert_eq!(json!(StackRecord::deserialize(&stored).unwrap()), stored);
        assert_eq!(json!(StackRecord::default()), json!({}));
    }
}
