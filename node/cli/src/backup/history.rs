//! Chooses whose backups a restore uses. A cluster and those that were restored from it can all have written to a target.
//!
//! A restore from the cluster's own target uses its backups, and the earlier ones of the clusters that it was restored
//! from. A restore from a location uses the latest cluster's history, and needs `--cluster` if clusters have written
//! side by side. A copied data directory counts as the same cluster. A backup's time comes from the host that took it.

use std::collections::BTreeMap;

use shoal_backups::{Listing, Manifest};
use shoal_model::rfc3339::with_seconds;

use crate::exit::Failure;
use crate::output::note;

#[derive(Clone, Debug)]
pub(super) enum History {
    /// That of the cluster which the command talks to, and which has resulted from these restores.
    Own(Vec<String>),
    /// That of the cluster with this name.
    Named(String),
    /// The only one on the target.
    Only,
}

impl History {
    /// Removes the backups that are not part of this history, and says whose are left.
    pub(super) fn narrow(&self, listing: &mut Listing) -> Result<(), Failure> {
        let restores = self.find_restores(listing)?;
        let history = Vec::from_iter(listing.history_of(&restores).cloned());
        let ignored = listing.backups.len() - history.len();
        if ignored > 0 && matches!(self, Self::Own(_)) {
            note(format!(
                "warning: backups of other clusters are ignored ({ignored}): see `shoal backup ls`, and choose them with --cluster"
            ));
        }
        listing.backups = history;
        if listing.backups.iter().any(|backup| backup.restores() != restores) {
            note(format!(
                "the backups of this history are from cluster {}. To use another history, add --cluster",
                describe_clusters(listing)
            ));
        }
        Ok(())
    }

    fn find_restores(&self, listing: &Listing) -> Result<Vec<String>, Failure> {
        let refuse = |reason: &str| {
            let clusters = describe_clusters(listing);
            Failure::failed(format!("{reason}. Choose one with --cluster: {clusters}"))
        };
        match self {
            Self::Own(restores) => Ok(restores.clone()),
            Self::Named(name) => {
                let found = listing.backups.iter().find_map(|backup| {
                    let generation = backup.lineage.iter().position(|cluster| cluster == name)?;
                    Some(backup.restores()[..generation].to_vec())
                });
                found.ok_or_else(|| refuse(&format!("the target has no backups of cluster {name}")))
            }
            Self::Only if listing.is_linear() => {
                let all = listing.backups.iter().map(Manifest::restores);
                Ok(all.max_by_key(|restores| restores.len()).unwrap_or_default().to_vec())
            }
            Self::Only => Err(refuse("several clusters have used this target side by side")),
        }
    }
}

/// Lists the clusters, each with the time of its latest backup.
fn describe_clusters(listing: &Listing) -> String {
    let mut latest = BTreeMap::new();
    for backup in &listing.backups {
        let generation = backup.restores().len();
        let taken = latest.entry((generation, backup.cluster())).or_insert(backup.taken);
        *taken = backup.taken.max(*taken);
    }
    let texts = latest.into_iter().map(|((generation, name), taken)| {
        let kind = if generation == 0 { "original" } else { "restored" };
        format!("{name} ({kind}, until {})", with_seconds(taken))
    });
    Vec::from_iter(texts).join(", ")
}
