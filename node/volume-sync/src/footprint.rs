//! Distinguishes the changes made by a difference from concurrent changes by other processes.
//!
//! Entries that the difference does not touch must keep their fingerprint. That check is stored in the journal and survives a
//! crash. Files that it does touch are compared by [`Watch`] just before and after they are written, in memory only.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::seal::fingerprint;
use crate::steps::{FileSource, RelPath, StreamStep};
use crate::tree::{FileKind, TreeEntry};

/// At most this many names or files of a difference are kept in memory for a snapshot.
const MAX_TRACKED: usize = 100_000;

pub(crate) fn key(name: &[u8]) -> u64 {
    XxHash3_64::oneshot(name)
}

/// The names that a difference touches, as hashes.
#[derive(Debug, Default)]
pub(crate) struct Footprint {
    /// Names that exist afterwards.
    required: BTreeSet<u64>,
    /// Names whose stamps may change if they still exist.
    optional: BTreeSet<u64>,
    /// Names that are removed with everything below them.
    cleared: HashSet<u64>,
    clears_all: bool,
    /// The names behind all these hashes, unless there are too many.
    pub(crate) names: Option<BTreeSet<RelPath>>,
}

/// The state that a directory must be in once a difference is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Expected {
    /// The fingerprint of all entries that are in neither set.
    pub(crate) untouched: u64,
    pub(crate) required: BTreeSet<u64>,
    pub(crate) optional: BTreeSet<u64>,
}

impl Footprint {
    /// `clears_all`: the difference empties the directory first.
    pub(crate) fn new(clears_all: bool) -> Self {
        Self { clears_all, names: (!clears_all).then(BTreeSet::new), ..Self::default() }
    }

    pub(crate) fn record(&mut self, step: &StreamStep) {
        match step {
            StreamStep::Begin { .. }
            | StreamStep::Data { .. }
            | StreamStep::Hole { .. }
            | StreamStep::Spooled { .. }
            | StreamStep::Trailer(_)
            | StreamStep::Allocate => {}
            StreamStep::Stash { name, .. } => self.allow(name),
            StreamStep::Remove { name } => self.clear(name),
            StreamStep::Finish { name, .. }
            | StreamStep::File { name, source: FileSource::Same, .. } => self.require(name),
            StreamStep::Directory { name } => {
                self.allow(&name.parent().unwrap_or_default());
                self.require(name);
            }
            StreamStep::File { name, .. }
            | StreamStep::Symlink { name, .. }
            | StreamStep::Pipe { name, .. } => {
                self.clear(name);
                self.require(name);
            }
            StreamStep::Link { name, to } => {
                self.clear(name);
                self.require(name);
                self.require(to);
            }
        }
    }

    fn remember(&mut self, name: &RelPath) {
        self.names.take_if(|names| names.len() >= MAX_TRACKED);
        if let Some(names) = &mut self.names {
            names.insert(name.clone());
        }
    }

    fn require(&mut self, name: &RelPath) {
        self.remember(name);
        self.required.insert(key(&name.0));
    }

    fn allow(&mut self, name: &RelPath) {
        self.remember(name);
        self.optional.insert(key(&name.0));
    }

    fn clear(&mut self, name: &RelPath) {
        self.remember(name);
        self.cleared.insert(key(&name.0));
        self.allow(&name.parent().unwrap_or_default());
    }

    pub(crate) fn clears(&self, name: &RelPath) -> bool {
        self.cleared.contains(&key(&name.0))
    }

    pub(crate) fn touches(&self, name: &RelPath) -> bool {
        let (own, path) = (key(&name.0), &name.0);
        let mut ancestors = (0..path.len()).filter(|at| path[*at] == b'/').map(|at| &path[..at]);
        self.required.contains(&own)
            || self.optional.contains(&own)
            || self.cleared.contains(&own)
            || self.clears_all && !name.is_root()
            || ancestors.any(|ancestor| self.cleared.contains(&key(ancestor)))
    }

    /// Returns the expected state and the entries that will be touched, given the fingerprint before the difference.
    /// `before` must include those entries and their hard links.
    pub(crate) fn expect(
        &mut self,
        before: &[TreeEntry],
        total: u64,
    ) -> (Expected, Vec<TreeEntry>) {
        let (mut touched, others): (Vec<_>, Vec<_>) =
            before.iter().partition(|found| self.touches(&found.name));
        // Hard links share their stamps.
        let is_linked =
            |found: &TreeEntry| found.kind != FileKind::Directory && found.stamp.links > 1;
        let linked = touched.iter().filter(|found| is_linked(found));
        let inodes: HashSet<u64> = linked.map(|found| found.stamp.inode).collect();
        for found in others {
            if is_linked(found) && inodes.contains(&found.stamp.inode) {
                self.require(&found.name);
                touched.push(found);
            }
        }
        let touched: Vec<TreeEntry> = touched.into_iter().cloned().collect();
        let (required, optional) =
            (std::mem::take(&mut self.required), std::mem::take(&mut self.optional));
        (
            Expected { untouched: total.wrapping_sub(fingerprint(&touched)), required, optional },
            touched,
        )
    }
}

/// The file metadata that linking and unlinking do not change.
#[derive(Debug, PartialEq, Eq)]
struct StableMeta {
    len: u64,
    modified: (i64, u32),
    access: (u16, u32, u32),
}

impl StableMeta {
    fn listed(found: &TreeEntry) -> Self {
        let access = (found.mode, found.owner, found.group);
        Self { len: found.stamp.len, modified: found.stamp.modified, access }
    }

    /// Returns the file's inode number and metadata.
    fn of(file: &File) -> io::Result<(u64, Self)> {
        let stat = file.metadata()?;
        let access = ((stat.mode() & 0o7777) as u16, stat.uid(), stat.gid());
        let modified = (stat.mtime(), stat.mtime_nsec() as u32);
        Ok((stat.ino(), Self { len: stat.len(), modified, access }))
    }
}

/// The last known metadata of regular files, by inode, while a difference is applied.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    shapes: HashMap<u64, StableMeta>,
    is_bounded: bool,
    pub(crate) saw_external_change: bool,
    /// See [`Footprint::names`]. They are unknown after a crash.
    pub(crate) names: Option<BTreeSet<RelPath>>,
}

impl Watch {
    pub(crate) fn new(before: &[TreeEntry]) -> Self {
        let files = before.iter().filter(|found| found.kind == FileKind::File);
        let shapes = files.map(|found| (found.stamp.inode, StableMeta::listed(found))).collect();
        Self { shapes, ..Self::default() }
    }

    /// Stops adding files at [`MAX_TRACKED`]. The scrub covers the rest.
    pub(crate) fn bounded(before: &[TreeEntry]) -> Self {
        Self { is_bounded: true, ..Self::new(before) }
    }

    /// Checks an existing file for external changes before it is written.
    pub(crate) fn before_writing(&mut self, file: &File) -> io::Result<()> {
        let (inode, shape) = StableMeta::of(file)?;
        self.saw_external_change |= self.shapes.get(&inode).is_some_and(|known| *known != shape);
        Ok(())
    }

    pub(crate) fn after_writing(&mut self, file: &File) -> io::Result<()> {
        let (inode, shape) = StableMeta::of(file)?;
        if !self.is_bounded || self.shapes.len() < MAX_TRACKED || self.shapes.contains_key(&inode) {
            self.shapes.insert(inode, shape);
        }
        Ok(())
    }

    pub(crate) fn is_met_by(&self, found: &TreeEntry) -> bool {
        found.kind != FileKind::File
            || self
                .shapes
                .get(&found.stamp.inode)
                .is_none_or(|shape| *shape == StableMeta::listed(found))
    }
}
