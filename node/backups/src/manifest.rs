//! The description of a backup, and the names of its objects.

use std::collections::BTreeMap;
use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use membership::time::Wall;
use serde::{Deserialize, Serialize};
use shoal_model::io::retention::Position;

/// The series of the cluster state. It contains a space, so it cannot be the name of a volume or a service.
pub const CLUSTER_SERIES: &str = "cluster state";
pub(crate) const MARKER: &str = "shoal-repository";
pub(crate) const MANIFESTS: &str = "manifests/";
pub(crate) const DATA: &str = "data/";
pub(crate) const RETENTION: &str = "retention/";

/// The sizes of objects by their names.
pub(crate) type ObjectSizes = BTreeMap<String, u64>;

/// Identifies one attempt at a backup. Within a series, ids are ordered by their start, independently of any clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BackupId {
    /// See [`hash_series`].
    pub(crate) series: u64,
    /// One more than the highest that the series had when the attempt started.
    pub(crate) sequence: u64,
    /// 48 random bits, which are the id that users see.
    pub(crate) attempt: u64,
}

/// Objects are named after a hash of their series, whose name may be long or contain any character.
pub(crate) fn hash_series(series: &str) -> u64 {
    let hash = digest(&SHA256, series.as_bytes());
    hash.as_ref().iter().take(8).fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

pub(crate) fn series_prefix(directory: &str, series: u64) -> String {
    format!("{directory}{series:016x}-")
}

impl BackupId {
    /// The name of its manifest tells this even if the content cannot be read.
    pub fn is_of_series(self, series: &str) -> bool {
        self.series == hash_series(series)
    }

    pub(crate) fn position(self) -> Position {
        Position(self.sequence, self.attempt)
    }

    pub(crate) fn name_in(self, directory: &str) -> String {
        format!("{}{:08}-{self}", series_prefix(directory, self.series), self.sequence)
    }

    pub(crate) fn part_name(self, stream: usize, part: usize) -> String {
        format!("{}.{stream}.{part:06}", self.name_in(DATA))
    }

    /// Returns the backup that an object belongs to, or `None` if shoal did not name the object.
    pub(crate) fn from_object_name(name: &str) -> Option<Self> {
        let mut fields = name.split(['/', '-', '.']).skip(1);
        let mut number = |radix| u64::from_str_radix(fields.next()?, radix).ok();
        let id = Self { series: number(16)?, sequence: number(10)?, attempt: number(16)? };
        (name == id.name_in(MANIFESTS) || name.starts_with(&id.name_in(DATA))).then_some(id)
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}", self.attempt)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub id: BackupId,
    /// Names what is backed up repeatedly, such as a bundle of volumes. Retention applies to each series.
    pub series: String,
    /// The time for which the backup was scheduled.
    pub tick: Wall,
    /// The sender's time when the first data arrived, but at least `tick`. A snapshot contains no later write.
    pub taken: Wall,
    /// The volumes had no files, possibly because their data was lost.
    #[serde(default)]
    pub is_empty: bool,
    pub streams: Vec<Stream>,
    /// The name of the original cluster, and the name that each restore has given it since. The last took the backup.
    #[serde(default)]
    pub lineage: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stream {
    pub kind: StreamKind,
    pub name: String,
    /// The size before compression.
    pub bytes: u64,
    /// The stored size of each part. It is 0 for a restic snapshot.
    pub(crate) parts: Vec<u64>,
    /// The bytes that the stream has added to a restic repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) added: Option<u64>,
    /// The directory of a restic snapshot that has the files, unless it is that of a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) root: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StreamKind {
    /// A tar archive, named after its volume or after the absolute path of a host's directory.
    Volume,
    /// The output of a hook, named after its service.
    Dump,
    /// The cluster state.
    State,
}

impl Manifest {
    /// The name of the cluster that took the backup.
    pub fn cluster(&self) -> &str {
        self.lineage.last().map_or("", String::as_str)
    }

    /// The restores from which that cluster has resulted. They identify it within a repository.
    pub fn restores(&self) -> &[String] {
        self.lineage.get(1..).unwrap_or_default()
    }

    pub fn bytes(&self) -> u64 {
        self.streams.iter().map(|stream| stream.bytes).sum()
    }

    pub fn stored_bytes(&self) -> u64 {
        self.streams.iter().flat_map(|stream| stream.parts.iter().chain(&stream.added)).sum()
    }

    /// Returns the index of a stream.
    pub fn find(&self, kind: StreamKind, name: &str) -> Option<usize> {
        self.streams.iter().position(|stream| stream.kind == kind && stream.name == name)
    }

    /// Returns the name of a part that is absent from `objects` or has the wrong size.
    pub(crate) fn find_missing_part(&self, objects: &ObjectSizes) -> Option<String> {
        for (index, stream) in self.streams.iter().enumerate() {
            for (part, size) in stream.parts.iter().enumerate() {
                let name = self.id.part_name(index, part);
                if objects.get(&name) != Some(size) {
                    return Some(name);
                }
            }
        }
        None
    }
}
