//! Chooses the repository that a command reads, and the backup in it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use membership::time::{Millis, Wall};
use serde_json::Value;
use shoal_backups::{
    BackupId, CLUSTER_SERIES, Listing, Manifest, Repository, Stream, StreamKind, Target,
};
use shoal_model::io::backups::VOLUME_SERIES_PREFIX;
use shoal_model::io::retention::MIN_COMPARED_BYTES;
use shoal_model::rfc3339;
use shoal_model::spec::backup::is_directory;
use shoal_model::units::parse_duration;
use shoal_system::clock::wall_now;
use shoal_wire::v1::{BackupSeries, BackupTarget};

use super::history::History;
use super::location::{S3Flags, read_key};
use super::relay;
use super::schedule::{SERIES, TARGETS};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::note;

const MAX_COMPARED_AGE: Millis = Millis::from_secs(30 * 24 * 3_600);

#[derive(Args, Clone, Debug)]
pub(crate) struct SourceFlags {
    /// A target's name, or s3://BUCKET/PREFIX, a directory's absolute path or restic:LOCATION [default: the cluster's only target]
    #[arg(long, value_name = "TARGET")]
    pub(super) from: Option<String>,
    /// Read the key of a bucket or directory from this file [default: standard input]
    #[arg(long, value_name = "FILE")]
    pub(super) key_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) s3: S3Flags,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct AtFlag {
    /// Use the latest backup taken by this time, such as 2026-01-31T12:00:00Z, or this long ago, such as 2h
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(super) at: Option<Wall>,
    /// Use the backups of this cluster, as in `shoal backup ls`, if several have written to the target
    #[arg(long, value_name = "NAME")]
    pub(super) cluster: Option<String>,
}

impl AtFlag {
    /// The history to use from a location that is not one of the cluster's targets.
    pub(super) fn history(&self) -> History {
        self.cluster.clone().map_or(History::Only, History::Named)
    }
}

/// A time without a zone is refused, because a guess could select a backup from after the damage.
fn parse_time(text: &str) -> Result<Wall, String> {
    let has_zone = text.split_once('T').is_some_and(|(_, time)| time.contains(['Z', '+', '-']));
    let time = if has_zone {
        rfc3339::to_wall(text)
    } else {
        parse_duration(text).ok().map(|age| Wall(wall_now().0.saturating_sub(age.0)))
    };
    time.ok_or_else(|| {
        "expected a time with its zone, such as 2026-01-31T12:00:00Z, or an age, such as 2h"
            .to_owned()
    })
}

pub(super) async fn fetch_targets(client: &Client) -> Result<BTreeMap<String, Target>, Failure> {
    Ok(client.post_as("/shoal/v1/backup-credentials", &Value::Null).await?)
}

/// The name of a target has neither of these characters.
fn is_location(from: &str) -> bool {
    from.contains(['/', ':'])
}

impl SourceFlags {
    pub(super) async fn open(&self, client: &Client) -> Result<Repository, Failure> {
        match &self.from {
            Some(location) if is_location(location) => {
                let location = self.s3.location(location)?;
                let key = read_key(self.key_file.as_deref().unwrap_or("-".as_ref()))?;
                relay::open_named(client, &Target { location, key }).await
            }
            _ => relay::open(client, &self.find_target(client).await?).await,
        }
    }

    pub(super) async fn history(
        &self,
        client: &Client,
        choice: &AtFlag,
    ) -> Result<History, Failure> {
        if choice.cluster.is_some() || self.from.as_ref().is_some_and(|from| is_location(from)) {
            return Ok(choice.history());
        }
        let mut targets: Vec<BackupTarget> = client.get_as(TARGETS).await?;
        Ok(History::Own(targets.pop().unwrap_or_default().restores))
    }

    pub(super) fn is_given(&self) -> bool {
        self.from.is_some()
    }

    /// The series that the cluster now takes to the target. A location has none.
    pub(super) async fn list_series(&self, client: &Client) -> Result<Vec<BackupSeries>, Failure> {
        if self.from.as_ref().is_some_and(|from| is_location(from)) {
            return Ok(Vec::new());
        }
        let mut all: Vec<BackupSeries> = client.get_as(SERIES).await?;
        all.retain(|series| self.from.as_ref().is_none_or(|name| series.target == *name));
        Ok(all)
    }

    async fn find_target(&self, client: &Client) -> Result<Target, Failure> {
        if self.key_file.is_some() || self.s3 != S3Flags::default() {
            return Err(Failure::usage(
                "--key-file and the S3 options need --from with s3://BUCKET/PREFIX or a directory",
            ));
        }
        let targets = fetch_targets(client).await?;
        let target = match &self.from {
            Some(name) => targets.get(name),
            None if targets.len() == 1 => targets.values().next(),
            None => None,
        };
        let names = Vec::from_iter(targets.keys().map(String::as_str)).join(", ");
        target.cloned().ok_or_else(|| {
            Failure::failed(if names.is_empty() {
                "this cluster has no backup target: give a location with --from".to_owned()
            } else {
                format!("choose one of the cluster's backup targets with --from: {names}")
            })
        })
    }
}

pub(super) fn warn_of_unreadable(listing: &Listing) {
    for (id, error) in &listing.unreadable {
        note(format!("warning: {} cannot be read: {error}", describe_unreadable(listing, *id)));
    }
}

fn describe_unreadable(listing: &Listing, id: BackupId) -> String {
    let series = listing.latest_beside(id).map(|other| format!(" of {}", other.series));
    format!("backup {id}{}", series.unwrap_or_default())
}

/// Lists the backups to restore from. The caller must [check](check_readable) that none of the unreadable ones matters.
pub(super) async fn list_for_restore(
    repository: &Repository,
    history: &History,
) -> Result<Listing, Failure> {
    let mut listing = repository.list().await?;
    history.narrow(&mut listing)?;
    warn_of_unreadable(&listing);
    Ok(listing)
}

/// An older backup takes the place of an unreadable one only if a time was given.
pub(super) fn check_readable(
    listing: &Listing,
    at: Option<Wall>,
    may_be_needed: impl Fn(BackupId) -> bool,
) -> Outcome {
    match (at, listing.unreadable_latest().find(|(id, _)| may_be_needed(*id))) {
        (None, Some((id, error))) => Err(Failure::failed(format!(
            "cannot tell whether {} has newer data, because {error}. To use the readable backups, give a time from `shoal backup ls` with --at",
            describe_unreadable(listing, *id)
        ))),
        _ => Ok(()),
    }
}

/// Like [`select`], but fails if an unreadable backup may have newer data of the stream.
pub(super) async fn select_checked<'a>(
    client: &Client,
    listing: &'a Listing,
    kind: StreamKind,
    name: &str,
    at: Option<Wall>,
) -> Result<(&'a Manifest, usize), Failure> {
    let selected = select(listing, kind, name, at);
    let mut current = Vec::new();
    if at.is_none() && !listing.unreadable.is_empty() {
        // Without a cluster, every unknown series counts as one that may have the stream.
        let all: Vec<BackupSeries> = client.get_as(SERIES).await.unwrap_or_default();
        current.extend(all.into_iter().map(|one| one.series));
    }
    let chosen = selected.as_ref().ok().map(|(backup, _)| *backup);
    check_readable(listing, at, |id| may_have_stream(listing, id, (kind, name), chosen, &current))?;
    selected
}

/// Whether an unreadable backup may have a later version of a stream than the `chosen` one. `current` has the cluster's series.
fn may_have_stream(
    listing: &Listing,
    id: BackupId,
    (kind, name): (StreamKind, &str),
    chosen: Option<&Manifest>,
    current: &[String],
) -> bool {
    if let Some(other) = listing.latest_beside(id) {
        return other.find(kind, name).is_some();
    }
    // A volume begins a new series when its bundle changes, and the earlier one then ends. A dump never does.
    let has_ended =
        |backup: &Manifest| kind != StreamKind::Dump && !current.contains(&backup.series);
    let mut bundles = current.iter().filter(|series| id.is_of_series(series));
    match bundles.find_map(|series| series.strip_prefix(VOLUME_SERIES_PREFIX)) {
        Some(volumes) => volumes.split(',').any(|volume| volume == name),
        None => !id.is_of_series(CLUSTER_SERIES) && chosen.is_none_or(has_ended),
    }
}

pub(super) fn describe_stream(kind: StreamKind, name: &str) -> String {
    match kind {
        StreamKind::Volume if is_directory(name) => format!("directory {name}"),
        StreamKind::Volume => format!("volume {name}"),
        StreamKind::Dump => format!("dump {name}"),
        StreamKind::State => "cluster state".to_owned(),
    }
}

pub(super) fn describe_backup(backup: &Manifest) -> String {
    format!("backup {} of {}", backup.id, rfc3339::with_seconds(backup.taken))
}

/// Returns the latest backup that has a stream, and the index of that stream.
pub(super) fn select<'a>(
    listing: &'a Listing,
    kind: StreamKind,
    name: &str,
    at: Option<Wall>,
) -> Result<(&'a Manifest, usize), Failure> {
    let latest = listing.latest(at, |backup| backup.find(kind, name).is_some());
    let found = latest.into_iter().find_map(|backup| Some((backup, backup.find(kind, name)?)));
    found.ok_or_else(|| no_backup(kind, name, at))
}

/// If `backup` is empty, returns the latest backup of the same volumes that has data.
pub(super) fn find_nonempty_alternative<'a>(
    listing: &'a Listing,
    backup: &Manifest,
) -> Option<&'a Manifest> {
    if !backup.is_empty {
        return None;
    }
    let has_data = |other: &&Manifest| {
        let is_shared = |stream: &Stream| backup.find(stream.kind, &stream.name).is_some();
        // In a larger bundle, the data may be that of another volume.
        !other.is_empty
            && (other.series == backup.series
                || is_recent(other, backup) && other.streams.iter().all(is_shared))
    };
    listing.backups.iter().filter(has_data).max_by_key(|other| rank(other, backup))
}

/// An ended series stays for good if one of its volumes was removed, so its sizes count only for a while.
fn is_recent(other: &Manifest, backup: &Manifest) -> bool {
    backup.taken.since(other.taken) <= MAX_COMPARED_AGE
}

/// Orders the backups that `backup` is compared with. Those of its own series come last, because their order needs no clock.
fn rank(other: &Manifest, backup: &Manifest) -> impl Ord + use<> {
    ((other.series == backup.series).then_some(other.id), other.taken)
}

/// Returns the latest earlier backup in which a volume was more than twice as large, also from before its bundle changed. A
/// wiped volume is rarely empty, because its service initialises it again.
pub(super) fn find_larger_predecessor<'a>(
    listing: &'a Listing,
    backup: &Manifest,
) -> Option<&'a Manifest> {
    let has_shrunk = |before: &Stream| {
        let after = backup.find(before.kind, &before.name).map(|index| backup.streams[index].bytes);
        before.bytes >= MIN_COMPARED_BYTES && after.is_some_and(|after| after < before.bytes / 2)
    };
    let is_larger = |other: &&Manifest| {
        let is_earlier = if other.series == backup.series {
            other.id < backup.id
        } else {
            other.taken < backup.taken && is_recent(other, backup)
        };
        is_earlier && other.streams.iter().any(has_shrunk)
    };
    listing.backups.iter().filter(is_larger).max_by_key(|other| rank(other, backup))
}

pub(super) fn no_backup(kind: StreamKind, name: &str, at: Option<Wall>) -> Failure {
    let time = at.map(|at| format!(" taken by {}", rfc3339::with_seconds(at))).unwrap_or_default();
    let stream = describe_stream(kind, name);
    Failure::failed(format!("the target has no backup of {stream}{time}: see `shoal backup ls`"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn id(series: &str, sequence: u64) -> BackupId {
        let hash = shoal_secrets::credentials::hash(series.as_bytes()).0;
        let series = u64::from_str_radix(&hash[..16], 16).unwrap();
        serde_json::from_value(json!({"series": series, "sequence": sequence, "attempt": 1}))
            .unwrap()
    }

    fn backup(volume: &str) -> Manifest {
        let series = format!("volume/{volume}");
        let streams = json!([{"kind": "volume", "name": volume, "bytes": 1, "parts": [1]}]);
        let manifest = json!({"id": id(&series, 1), "series": series, "tick": 1, "taken": 1, "streams": streams});
        serde_json::from_value(manifest).unwrap()
    }

    #[test]
    fn only_a_damaged_backup_that_may_have_a_volume_blocks_its_restore() {
        let listing = Listing { backups: vec![backup("db"), backup("blog")], ..Listing::default() };
        for (damaged, current, blocks) in [
            ("volume/db", "volume/db", true),
            ("volume/blog", "", false),
            (CLUSTER_SERIES, "", false),
            ("volume/wiki", "volume/db", false),
            ("volume/wiki", "volume/wiki", false),
            ("volume/db,wal", "volume/db,wal", true),
            ("pinned/db", "pinned/db", true),
            ("volume/wiki", "", true),
        ] {
            let (stream, chosen) = ((StreamKind::Volume, "db"), listing.backups.first());
            let found =
                may_have_stream(&listing, id(damaged, 2), stream, chosen, &[current.into()]);
            assert_eq!(found, blocks, "{damaged} with the series {current:?}");
        }
    }
}
