//! Decides which backups of a series are deleted. No rule depends on the time, so a wrong clock deletes nothing early.

use std::collections::{BTreeMap, BTreeSet};

use crate::manifest::{BackupId, Manifest, ObjectSizes};

/// The cluster state is backed up again under the same tick after every backup of a volume.
const MAX_PER_TICK: usize = 24;

/// Returns the backups that are older than the `keep` latest intact ones. `backups` is one series, oldest first.
///
/// Counting starts at the caller's own backup, `completed`, so two senders cannot delete each other's. Several backups of
/// one tick count once. The last intact backup of each stream stays, for example that of a volume that has left its group.
/// A backup of empty volumes does not count, and stays only until the next backup.
pub(crate) fn select_expired(
    backups: &[Manifest],
    parts: &ObjectSizes,
    completed: BackupId,
    keep: usize,
) -> Vec<BackupId> {
    let (mut ticks, mut streams, mut expired) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
    for backup in backups.iter().rev().filter(|backup| backup.id <= completed) {
        let contents = || backup.streams.iter().map(|stream| (stream.kind, &stream.name));
        let is_surplus =
            ticks.len() >= keep.max(1) || ticks.get(&backup.tick) >= Some(&MAX_PER_TICK);
        if backup.is_empty {
            if backup.id != completed {
                expired.push(backup.id);
            }
        } else if is_surplus && contents().all(|stream| streams.contains(&stream)) {
            expired.push(backup.id);
        } else if backup.find_missing_part(parts).is_none() {
            *ticks.entry(backup.tick).or_insert(0) += 1;
            streams.extend(contents());
        }
    }
    expired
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
