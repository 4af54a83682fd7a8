//! The name of a cluster, and the identity by which a client recognises it.

use serde::{Deserialize, Serialize};

const MAX_NAME_BYTES: usize = 63;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewClusterName {
    pub name: String,
    /// Whether it may replace another name.
    #[serde(default)]
    pub force: bool,
}

responses! {
    pub struct ClusterIdentity {
        /// A restored cluster has the id of the one that took the backup.
        pub id: String,
        /// Changes with each restore, and is empty before the first. `None` only in a roster that a client has stored without it.
        pub lineage: Option<String>,
        pub name: Option<String>,
        /// The name in the backup that this cluster was restored from, until it gets a name itself.
        pub restored_from: Option<String>,
    }
}

/// Accepts the names that a docker context can have too.
pub fn check_cluster_name(name: &str) -> Result<(), String> {
    let is_inner = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
    let is_valid = (2..=MAX_NAME_BYTES).contains(&name.len())
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(is_inner);
    if is_valid && name != "default" {
        return Ok(());
    }
    Err(format!(
        "a cluster's name has 2 to {MAX_NAME_BYTES} letters, digits, dots, hyphens and underscores, begins with a letter or a digit, and is not 'default'"
    ))
}
