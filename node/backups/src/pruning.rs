//! Deletes the backups that the [retention](shoal_model::io::retention) releases, and abandoned attempts.

use std::collections::BTreeSet;

use shoal_model::io::retention::{Backup, Findings, Position, RetentionState, Rule};

use crate::manifest::{DATA, MANIFESTS, RETENTION, hash_series, series_prefix};
use crate::{BackupId, Error, Identity, Manifest, Repository};

/// The backups of a series, and what one cluster remembers about them.
#[derive(Debug)]
pub struct Pruning {
    repository: Repository,
    manifests: Vec<Manifest>,
    pub(crate) backups: Vec<Backup>,
    state_name: String,
    pub(crate) state: RetentionState,
    pub(crate) released: BTreeSet<Position>,
}

impl Pruning {
    pub(crate) async fn read(
        repository: &Repository,
        identity: &Identity,
        series: u64,
    ) -> Result<Self, Error> {
        if let Some(restic) = repository.storage.restic() {
            Box::pin(restic.require_complete_listing()).await?;
        }
        let manifests = repository.read_manifests(&series_prefix(MANIFESTS, series)).await?.backups;
        let parts = repository.storage.list(&series_prefix(DATA, series)).await?;
        let describe = |manifest: &Manifest| Backup {
            position: manifest.id.position(),
            tick: manifest.tick,
            taken: manifest.taken,
            other_cluster: (manifest.restores() != identity.restores)
                .then(|| manifest.cluster().to_owned()),
            is_empty: manifest.is_empty,
            is_damaged: manifest.find_missing_part(&parts).is_some(),
            sizes: manifest
                .streams
                .iter()
                .map(|stream| (stream.name.clone(), stream.bytes))
                .collect(),
        };
        let state_name = series_prefix(RETENTION, series) + identity.name();
        let state = match repository.get_json(&state_name).await {
            // Without a state, the history keeps its length.
            Err(Error::Damaged(_)) => None,
            state => state?,
        };
        Ok(Self {
            repository: repository.clone(),
            backups: manifests.iter().map(describe).collect(),
            manifests,
            state_name,
            state: state.unwrap_or_default(),
            released: BTreeSet::new(),
        })
    }

    pub fn spare_other_clusters(&mut self) {
        for backup in self.backups.iter().filter(|backup| backup.other_cluster.is_some()) {
            self.released.remove(&backup.position);
        }
    }

    /// The backups that [`Self::execute`] deletes, oldest first.
    pub fn released(&self) -> impl Iterator<Item = &Manifest> {
        self.manifests.iter().filter(|manifest| self.released.contains(&manifest.id.position()))
    }

    /// # Errors
    /// The target fails. `on_delete` has been called for each backup that is gone.
    pub async fn execute(&self, on_delete: &(impl Fn(&Manifest) + Sync)) -> Result<(), Error> {
        self.repository.put_json(&self.state_name, &self.state).await?;
        self.delete_released(on_delete).await
    }

    pub(crate) async fn delete_released(
        &self,
        on_delete: &(impl Fn(&Manifest) + Sync),
    ) -> Result<(), Error> {
        for manifest in Vec::from_iter(self.released()) {
            self.repository.storage.delete(&manifest.id.name_in(MANIFESTS)).await?;
            on_delete(manifest);
            self.repository.delete_parts(manifest.id).await?;
        }
        Ok(())
    }
}

impl Repository {
    /// Applies the retention to the series of a backup that the caller has just completed, and deletes abandoned attempts.
    /// The findings are valid even if a deletion fails.
    pub async fn apply_retention(
        &self,
        identity: &Identity,
        completed: &Manifest,
        rules: &[Rule],
        on_delete: &(impl Fn(&Manifest) + Sync),
    ) -> (Option<Findings>, Result<(), Error>) {
        let series = completed.id.series;
        let mut pruning = match Pruning::read(self, identity, series).await {
            Ok(pruning) => pruning,
            Err(error) => return (None, Err(error)),
        };
        pruning.backups.retain(|backup| backup.position <= completed.id.position());
        let stored = pruning.state.clone();
        let (released, mut findings) = pruning.state.advance(&pruning.backups, rules);
        if self.is_append_only() {
            findings.surplus = 0;
        } else {
            pruning.released = released;
        }
        let deleting = async {
            // Storing the state takes a run of restic. Without it, the next backup only compares the same sizes again.
            if !pruning.released.is_empty() || !pruning.state.keeps_same_as(&stored) {
                pruning.execute(on_delete).await?;
            }
            let (attempts, complete) = self.list_attempts(series).await?;
            self.delete_abandoned(&attempts, &complete).await
        };
        (Some(findings), deleting.await)
    }

    /// Plans to reduce a series to what its current rules keep. With `accepts_size`, that also releases the backups from
    /// before a drop in size.
    ///
    /// # Errors
    /// The target fails.
    pub async fn plan_pruning(
        &self,
        identity: &Identity,
        series: &str,
        rules: &[Rule],
        accepts_size: bool,
    ) -> Result<Pruning, Error> {
        self.check_owner(identity).await?;
        let mut pruning = Pruning::read(self, identity, hash_series(series)).await?;
        pruning.released = pruning.state.confirm(&pruning.backups, rules, accepts_size);
        if self.is_append_only() {
            pruning.released.clear();
        }
        Ok(pruning)
    }

    pub(crate) fn is_append_only(&self) -> bool {
        self.storage.restic().is_some_and(|restic| restic.is_append_only)
    }
}

/// Returns the attempts of a series that have no manifest, and are followed by a complete backup or by two more attempts.
///
/// The second condition keeps repeated crashes from filling the target, while two senders can still work side by side.
pub(crate) fn select_abandoned(
    attempts: &BTreeSet<BackupId>,
    complete: &BTreeSet<BackupId>,
) -> Vec<BackupId> {
    let is_abandoned = |id: &BackupId| {
        let is_later = |other: &&BackupId| other.sequence > id.sequence;
        complete.last().is_some_and(|last| is_later(&last))
            || attempts.iter().filter(is_later).count() >= 2
    };
    attempts.difference(complete).copied().filter(is_abandoned).collect()
}
