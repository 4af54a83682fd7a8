//! Interprets the tags of a repository's snapshots as shoal's objects.
//!
//! | tag | meaning |
//! | --- | --- |
//! | `shoal-object=NAME` | the snapshot is this object |
//! | `shoal-content=VERSION:BASE64` | the content of a small object, so that one listing returns all of them |
//! | `shoal-deleted=NAME` | a tombstone: the object no longer exists, and its name is never used again |
//!
//! Removing a snapshot needs an exclusive lock, which any running backup prevents. A tombstone needs none.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde::Deserialize;

const OBJECT: &str = "shoal-object=";
const CONTENT: &str = "shoal-content=";
const DELETED: &str = "shoal-deleted=";

/// The fields of `restic snapshots --json` that all versions have.
#[derive(Clone, Debug, Default, Deserialize)]
pub(super) struct ResticSnapshot {
    pub(super) id: String,
    pub(super) tags: Option<Vec<String>>,
    pub(super) paths: Option<Vec<PathBuf>>,
}

pub(super) fn object_tag(name: &str) -> String {
    format!("{OBJECT}{name}")
}

pub(super) fn content_tag(version: u64, content: &[u8]) -> String {
    format!("{CONTENT}{version}:{}", STANDARD_NO_PAD.encode(content))
}

pub(super) fn tombstone_tag(name: &str) -> String {
    format!("{DELETED}{name}")
}

impl ResticSnapshot {
    fn values<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.tags.iter().flatten().filter_map(move |tag| tag.strip_prefix(key))
    }

    pub(super) fn has_tag(&self, tag: &str) -> bool {
        self.values(tag).any(str::is_empty)
    }

    pub(super) fn version(&self) -> u64 {
        let version = self.values(CONTENT).find_map(|value| value.split_once(':')?.0.parse().ok());
        version.unwrap_or_default()
    }

    /// Malformed content is returned as empty, which the caller reports as damage.
    pub(super) fn content(&self) -> Vec<u8> {
        let decode = |value: &str| STANDARD_NO_PAD.decode(value.split_once(':')?.1).ok();
        self.values(CONTENT).find_map(decode).unwrap_or_default()
    }
}

#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// The latest version of each object that has no tombstone.
    pub(super) objects: BTreeMap<String, ResticSnapshot>,
    /// The snapshots that can be removed in any order without changing `objects`. It never has one of another program.
    pub(super) garbage: BTreeSet<String>,
    /// The snapshots that exist, but that restic could not load.
    pub(super) unreadable: BTreeSet<String>,
}

impl Catalog {
    pub(super) fn new(snapshots: &[ResticSnapshot]) -> Self {
        let deleted = BTreeSet::from_iter(snapshots.iter().flat_map(|one| one.values(DELETED)));
        let mut versions = BTreeMap::<&str, Vec<&ResticSnapshot>>::new();
        for snapshot in snapshots {
            if let Some(name) = snapshot.values(OBJECT).next() {
                versions.entry(name).or_default().push(snapshot);
            }
        }
        let mut catalog = Self::default();
        for (name, all) in &versions {
            let latest = all.iter().max_by_key(|snapshot| (snapshot.version(), &snapshot.id));
            let kept = if deleted.contains(name) { None } else { latest };
            let obsolete =
                all.iter().filter(|old| kept.is_none_or(|new| old.version() < new.version()));
            catalog.garbage.extend(obsolete.map(|snapshot| snapshot.id.clone()));
            catalog.objects.extend(kept.map(|snapshot| ((*name).to_owned(), (*snapshot).clone())));
        }
        for snapshot in snapshots {
            let mut names = snapshot.values(DELETED).peekable();
            // Otherwise an interrupted removal could bring an object back.
            if names.peek().is_some() && names.all(|name| !versions.contains_key(name)) {
                catalog.garbage.insert(snapshot.id.clone());
            }
        }
        catalog
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SNAPSHOTS: &str = r#"[
        {"id": "foreign"},
        {"id": "tagged", "tags": ["volume=db"]},
        {"id": "old", "tags": ["shoal-object=state", "shoal-content=9:b2xk"]},
        {"id": "new", "tags": ["shoal-object=state", "shoal-content=10:bmV3"]},
        {"id": "kept", "tags": ["shoal-object=data/1"]},
        {"id": "deleted", "tags": ["shoal-object=data/2"]},
        {"id": "needed", "tags": ["shoal-deleted=data/2", "shoal-deleted=data/3"]},
        {"id": "spent", "tags": ["shoal-deleted=data/3"]}
    ]"#;

    #[test]
    fn removing_any_part_of_the_garbage_changes_no_object() {
        let snapshots: Vec<ResticSnapshot> = serde_json::from_str(SNAPSHOTS).unwrap();
        let garbage = Vec::from_iter(Catalog::new(&snapshots).garbage);
        assert_eq!(garbage, ["deleted", "old", "spent"]);
        for subset in 0..8 {
            let is_removed =
                |id: &str| (0..3).any(|bit| subset >> bit & 1 == 1 && garbage[bit] == id);
            let mut left = snapshots.clone();
            left.retain(|snapshot| !is_removed(&snapshot.id));
            let objects = Catalog::new(&left).objects;
            assert_eq!(Vec::from_iter(objects.keys()), ["data/1", "state"]);
            assert_eq!(objects["state"].content(), b"new");
        }
    }
}
