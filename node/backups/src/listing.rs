//! The backups of a repository, and the choice of those to restore.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use membership::time::Wall;

use crate::{BackupId, CLUSTER_SERIES, Error, Manifest};

/// How long after a backup of data the matching backup of the cluster state is expected.
const STATE_DELAY_MS: u64 = 3_600_000;

impl Manifest {
    /// Whether this backup of the cluster state is too late to have been taken with data of that time.
    pub fn is_much_later_than(&self, data: Wall) -> bool {
        self.taken.0.saturating_sub(data.0) > STATE_DELAY_MS
    }
}

#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// Grouped by series, oldest first.
    pub backups: Vec<Manifest>,
    /// Backups whose manifests are damaged or in a newer format.
    pub unreadable: Vec<(BackupId, Error)>,
}

impl Listing {
    /// Returns the latest wanted backup of each series, newest first. Backups taken after the second `at` are left out.
    pub fn latest(
        &self,
        at: Option<Wall>,
        is_wanted: impl Fn(&Manifest) -> bool,
    ) -> Vec<&Manifest> {
        let mut by_series = BTreeMap::new();
        for backup in &self.backups {
            if is_wanted(backup) && at.is_none_or(|at| backup.taken.0 / 1_000 <= at.0 / 1_000) {
                by_series.insert(&backup.series, backup);
            }
        }
        let mut latest = Vec::from_iter(by_series.into_values());
        latest.sort_by_key(|backup| Reverse(backup.taken));
        latest
    }

    /// Returns the backup of the cluster state that matches the data as of `at`. The state is backed up after the data, so
    /// it may be later than `at`.
    pub fn matching_state(&self, at: Option<Wall>) -> Option<&Manifest> {
        let is_state = |backup: &Manifest| backup.series == CLUSTER_SERIES;
        let earlier = self.latest(at, is_state).first().copied();
        let newest = self.latest(at, |_| true).first().copied()?;
        if at.is_none() || is_state(newest) {
            return earlier;
        }
        let later =
            self.backups.iter().find(|backup| is_state(backup) && backup.taken >= newest.taken);
        later
            .filter(|state| earlier.is_none() || !state.is_much_later_than(newest.taken))
            .or(earlier)
    }

    /// Returns the latest backup of another cluster, if it was taken after this cluster's restore and its last backup.
    pub fn find_other_writer(&self, restores: &[String], restored: Wall) -> Option<&Manifest> {
        let latest = self.backups.iter().max_by_key(|backup| backup.taken)?;
        (latest.restores() != restores && latest.taken > restored).then_some(latest)
    }

    /// Whether the backups form one history, in which each cluster has stopped before its restored successor began.
    pub fn is_linear(&self) -> bool {
        let longest = self.backups.iter().map(Manifest::restores).max_by_key(|all| all.len());
        longest.is_none_or(|restores| self.history_of(restores).count() == self.backups.len())
    }

    /// Returns the backups of a cluster, and those that its predecessors took before its own first one in each series.
    pub fn history_of(&self, restores: &[String]) -> impl Iterator<Item = &Manifest> {
        let mut previous = (0, 0);
        self.backups.iter().filter(move |backup| {
            let current = (backup.id.series, backup.restores().len());
            let belongs = restores.starts_with(backup.restores()) && current >= previous;
            if belongs {
                previous = current;
            }
            belongs
        })
    }

    /// Returns the unreadable backups that are later than all readable ones of their series, and that [`Self::latest`] would
    /// silently skip.
    pub fn unreadable_latest(&self) -> impl Iterator<Item = &(BackupId, Error)> {
        self.unreadable.iter().filter(|(id, _)| {
            !self.backups.iter().any(|backup| backup.id.series == id.series && backup.id > *id)
        })
    }

    /// Returns the latest readable backup in the series of another one.
    pub fn latest_beside(&self, id: BackupId) -> Option<&Manifest> {
        self.backups.iter().rfind(|backup| backup.id.series == id.series)
    }
}
