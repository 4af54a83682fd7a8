//! Decides which backups the restore of a cluster uses, and which services may start afterwards. This module does no IO.

use std::collections::BTreeSet;

use membership::time::Wall;
use shoal_backups::{Listing, Manifest, StreamKind};
use shoal_model::io::restore::{RestorePlan, RestoreProgress};
use shoal_model::rfc3339;
use shoal_model::spec::backup::is_directory;

use crate::backup::source::{self, describe_backup};
use crate::exit::{Failure, Outcome};

/// A volume's backup that is this much older than the newest backup may be from a schedule that has ended.
const MAX_AGE_DAYS: u64 = 8;

/// A volume that has not got its data yet.
pub(super) struct Import<'a> {
    pub(super) volume: String,
    /// Its backup and the index of its stream, if it has one.
    pub(super) source: Option<(&'a Manifest, usize)>,
    /// Whether a service that starts after the restore needs it.
    pub(super) is_required: bool,
}

/// Returns the time of the latest backup that is used, and the backup of the cluster state that matches it.
pub(super) fn choose_state<'a>(
    listing: &'a Listing,
    progress: &RestoreProgress,
    requested: Option<Wall>,
) -> Result<(Wall, &'a Manifest), Failure> {
    let at = requested.or(progress.until);
    let taken = listing.latest(at, |_| true).first().map(|backup| backup.taken);
    let until = taken.unwrap_or_default();
    if let Some(started) = progress.until.filter(|started| requested.is_some() && *started != until)
    {
        return Err(Failure::failed(format!(
            "this node is being restored to {}: continue without --at, or start again with an empty data directory",
            rfc3339::with_seconds(started)
        )));
    }
    let backup =
        listing.matching_state(at).ok_or_else(|| source::no_backup(StreamKind::State, "", at))?;
    Ok((until, backup))
}

/// A much later state may have services that did not exist at the requested time, or versions that do not suit its data.
pub(super) fn check_state_age(state: &Manifest, until: Wall, hold: bool) -> Outcome {
    if hold || !state.is_much_later_than(until) {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "the data is of {}, but the earliest cluster state is of {}. Add --hold, and check the services before you resume them. Nothing was changed",
        rfc3339::with_seconds(until),
        rfc3339::with_seconds(state.taken)
    )))
}

pub(super) fn plan_imports<'a>(
    listing: &'a Listing,
    progress: &RestoreProgress,
    until: Wall,
) -> Vec<Import<'a>> {
    let import = |volume: &String| Import {
        volume: volume.clone(),
        source: source::select(listing, StreamKind::Volume, volume, Some(until)).ok(),
        is_required: progress.required.contains(volume),
    };
    progress.pending.iter().map(import).collect()
}

/// Checks that a node that already has the backup's cluster is in the middle of its restore.
pub(super) fn check_repeat(
    progress: &RestoreProgress,
    saved: &RestoreProgress,
    hold: bool,
) -> Outcome {
    let reason = if hold && progress.starts_services {
        "this restore was started without --hold, which cannot be added now"
    } else if progress.until.is_some() {
        return Ok(());
    } else if !saved.members.is_disjoint(&progress.members) {
        "this node belongs to the running cluster that took the backup"
    } else if progress.pending.is_empty() {
        "this cluster has already been restored"
    } else {
        return Ok(());
    };
    Err(Failure::failed(format!(
        "{reason}. Nothing was changed. Restore on a node with an empty data directory, or use `shoal volume restore`"
    )))
}

/// Decides with whose backups a service may start, and returns a note about each other backup.
pub(super) fn plan_holds(
    listing: &Listing,
    saved: &RestoreProgress,
    until: Wall,
    keeps_holds: bool,
) -> (RestorePlan, Vec<String>) {
    let mut notes = Vec::new();
    let (mut seen, mut usable) = (BTreeSet::new(), BTreeSet::new());
    for backup in listing.latest(Some(until), |_| true) {
        for stream in
            backup.streams.iter().filter(|stream| seen.insert((stream.kind, stream.name.clone())))
        {
            let name = &stream.name;
            match (stream.kind, saved.bundles.get(name)) {
                (StreamKind::State, _) => {}
                (StreamKind::Dump, _) => notes.push(format!(
                    "dump {name} is not loaded: get it with `shoal backup fetch --dump {name}`"
                )),
                (StreamKind::Volume, _)
                    if is_directory(name) && !saved.pinned_sources.contains(name) =>
                {
                    notes.push(format!(
                        "directory {name} has a backup, but no service lists it any more. If you need it, run `shoal backup fetch {name}`"
                    ))
                }
                (StreamKind::Volume, _) if is_directory(name) => notes.push(format!(
                    "directory {name} is not restored, and its service will stay held: unpack the archive from `shoal backup fetch {name}` on its host, and then run `shoal service resume`"
                )),
                (StreamKind::Volume, None) => notes.push(format!(
                    "warning: volume {name} has a backup, but the cluster state does not list it. If you need it, run `shoal volume restore {name}`"
                )),
                (StreamKind::Volume, Some(bundle)) => {
                    match find_problem(listing, backup, bundle, until) {
                        Some(problem) => notes.push(format!(
                            "warning: the services of volume {name} will stay held, because {} {problem}",
                            describe_backup(backup)
                        )),
                        None => usable.extend([name.clone()]),
                    }
                }
            }
        }
    }
    (RestorePlan { until, volumes: usable, keeps_holds }, notes)
}

fn find_problem(
    listing: &Listing,
    backup: &Manifest,
    bundle: &BTreeSet<String>,
    until: Wall,
) -> Option<String> {
    if until.0.saturating_sub(backup.taken.0) > MAX_AGE_DAYS * 86_400_000 {
        return Some(format!("is more than {MAX_AGE_DAYS} days older than the newest backup"));
    }
    if source::find_nonempty_alternative(listing, backup).is_some() {
        return Some("is empty, while other backups of the volume have data".to_owned());
    }
    if let Some(larger) = source::find_larger_predecessor(listing, backup) {
        return Some(format!("is much smaller than {}", describe_backup(larger)));
    }
    let other = bundle.iter().find(|name| backup.find(StreamKind::Volume, name).is_none())?;
    Some(format!("lacks volume {other} of the same bundle"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const DAY: u64 = 86_400_000;

    fn backup(day: u64, is_empty: bool) -> Manifest {
        let manifest = json!({
            "id": {"series": 1, "sequence": day, "attempt": 1},
            "series": "volume/data",
            "tick": day * DAY,
            "taken": day * DAY,
            "is_empty": is_empty,
            "streams": [{"kind": "volume", "name": "data", "bytes": 1, "parts": [1]}],
        });
        serde_json::from_value(manifest).expect("a valid manifest")
    }

    /// Whether a restore to day 10 starts the service of the volume `data`.
    fn starts(backups: &[Manifest], bundle: &[&str]) -> bool {
        let listing = Listing { backups: backups.to_vec(), ..Listing::default() };
        let bundle = bundle.iter().map(ToString::to_string).collect();
        let bundles = [("data".to_owned(), bundle)].into();
        let saved = RestoreProgress { bundles, ..RestoreProgress::default() };
        plan_holds(&listing, &saved, Wall(10 * DAY), false).0.volumes.contains("data")
    }

    #[test]
    fn a_stale_backup_keeps_its_service_held() {
        assert!(starts(&[backup(2, false)], &["data"]));
        assert!(!starts(&[backup(1, false)], &["data"]));
    }

    #[test]
    fn an_empty_backup_keeps_its_service_held_if_the_volume_once_had_data() {
        assert!(starts(&[backup(9, true), backup(10, true)], &["data"]));
        assert!(!starts(&[backup(9, false), backup(10, true)], &["data"]));
    }

    #[test]
    fn a_much_smaller_backup_keeps_its_service_held() {
        let sized = |day, megabytes: u64| {
            let mut manifest = backup(day, false);
            manifest.streams[0].bytes = megabytes << 20;
            manifest
        };
        assert!(starts(&[sized(9, 100), sized(10, 60), sized(11, 900)], &["data"]));
        assert!(!starts(&[sized(8, 100), sized(9, 40), sized(10, 40)], &["data"]));
    }

    #[test]
    fn a_backup_of_part_of_a_bundle_keeps_its_service_held() {
        assert!(!starts(&[backup(10, false)], &["data", "wal"]));
    }

    #[test]
    fn a_repeated_restore_cannot_choose_another_time() {
        let listing =
            Listing { backups: vec![backup(9, false), backup(10, false)], ..Listing::default() };
        let progress =
            RestoreProgress { until: Some(Wall(10 * DAY)), ..RestoreProgress::default() };
        let failure = choose_state(&listing, &progress, Some(Wall(9 * DAY))).unwrap_err();
        assert!(failure.message.starts_with("this node is being restored to"), "{failure}");
    }

    #[test]
    fn a_state_from_long_after_the_data_starts_no_service() {
        let state = backup(10, false);
        assert!(check_state_age(&state, Wall(10 * DAY - 60_000), false).is_ok());
        assert!(check_state_age(&state, Wall(9 * DAY), true).is_ok());
        let failure = check_state_age(&state, Wall(9 * DAY), false).unwrap_err();
        assert!(failure.message.contains("Add --hold"), "{failure}");
    }

    #[test]
    fn only_an_unfinished_restore_is_continued() {
        let continues =
            |progress, hold| check_repeat(progress, &RestoreProgress::default(), hold).is_ok();
        let finished = RestoreProgress::default();
        let unfinished =
            RestoreProgress { until: Some(Wall(1)), starts_services: true, ..finished.clone() };
        assert!(continues(&unfinished, false));
        assert!(!continues(&unfinished, true));
        assert!(!continues(&finished, false));
    }

    #[test]
    fn no_volume_is_imported_from_a_later_backup() {
        let listing =
            Listing { backups: vec![backup(9, false), backup(10, false)], ..Listing::default() };
        let progress = RestoreProgress {
            pending: ["data", "wal"].map(String::from).into(),
            required: ["wal".to_owned()].into(),
            ..RestoreProgress::default()
        };
        let imports = plan_imports(&listing, &progress, Wall(9 * DAY));
        let summary = imports
            .iter()
            .map(|import| (import.source.map(|(backup, _)| backup.taken), import.is_required));
        assert_eq!(Vec::from_iter(summary), [(Some(Wall(9 * DAY)), false), (None, true)]);
    }
}
