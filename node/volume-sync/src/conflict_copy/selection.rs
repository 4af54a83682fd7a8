//! Chooses the entries of a volume that become its conflict copy, given the round that is about to overwrite it.
//!
//! A part of a database is useless, because the files that were left out go on changing. A volume is therefore kept as a whole
//! if it has the files of a known database. So is a small volume, and one of which most would be kept anyway.

use std::collections::{BTreeSet, HashSet};

use rustix::fs::OFlags;

use crate::Error;
use crate::metadata::FileMeta;
use crate::received::StepReader;
use crate::steps::{FileSource, RelPath, StreamStep};
use crate::tree::{BLOCK, FileKind, Tree, TreeEntry};

/// An entry with one of these names, at any depth, shows a database that consists of several files.
const DATABASE_MARKERS: [&str; 19] = [
    "PG_VERSION",         // PostgreSQL
    "ibdata1",            // MySQL and MariaDB
    "aria_log_control",   // MariaDB
    "master.mdf",         // SQL Server
    "WiredTiger",         // MongoDB
    "_dbs.couch",         // CouchDB
    "neostore",           // Neo4j
    "commitlog",          // Cassandra and ScyllaDB
    "CURRENT",            // LevelDB, RocksDB and Pebble
    "KEYREGISTRY",        // Badger
    "data.mdb",           // LMDB
    "appendonlydir",      // Redis and Valkey
    "appendonly.aof",     // Redis before version 7
    "write.lock",         // Lucene, as in Elasticsearch and Solr
    "format_version.txt", // ClickHouse
    "chunks_head",        // Prometheus
    "influxd.bolt",       // InfluxDB
    "meta.properties",    // Kafka
    "mnesia",             // RabbitMQ
];
/// The files of a SQLite database have its name with these suffixes. Each is useless without the others.
const SQLITE_SUFFIXES: [&[u8]; 4] = [b"-wal", b"-shm", b"-journal", b""];

/// How much of a volume a conflict copy has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    Whole,
    /// Only the entries that differed from the writer's, and their directories.
    Partial,
}

/// The entries of one conflict copy.
#[derive(Debug)]
pub(super) struct Selection<'a> {
    pub(super) extent: Extent,
    /// Sorted by path, with the root and all other parents.
    pub(super) entries: Vec<&'a TreeEntry>,
    /// Their allocated size.
    pub(super) bytes: u64,
}

/// The names whose present state a difference destroys.
#[derive(Debug, Default)]
pub(super) struct Overwrites {
    /// These are changed or removed, with everything below them.
    replaced: HashSet<RelPath>,
    /// These directories get another owner, mode or attribute.
    restyled: Vec<RelPath>,
}

impl Overwrites {
    /// Reads a whole difference for `tree`.
    pub(super) fn read(steps: &mut StepReader<'_>, tree: &Tree) -> Result<Self, Error> {
        // Only a difference that follows an inventory is checked against the volume's state when it is committed.
        steps.after().ok_or(Error::BasisMismatch)?;
        let mut all = Self::default();
        // The current file, while its steps have changed nothing. A file with pages of zeros is named only to be allocated.
        let mut unchanged = None;
        while let Some(step) = steps.next()? {
            match step {
                StreamStep::File { name, source: FileSource::Same, len, ref meta }
                    if has_length_and_metadata(tree, &name, len, meta) =>
                {
                    unchanged = Some(name);
                }
                StreamStep::Data { .. } | StreamStep::Hole { .. } | StreamStep::Spooled { .. } => {
                    all.replaced.extend(unchanged.take());
                }
                StreamStep::File { name, .. } => {
                    unchanged = None;
                    all.replaced.insert(name);
                }
                StreamStep::Stash { name, .. }
                | StreamStep::Remove { name }
                | StreamStep::Directory { name }
                | StreamStep::Link { name, .. }
                | StreamStep::Symlink { name, .. }
                | StreamStep::Pipe { name, .. } => _ = all.replaced.insert(name),
                StreamStep::Finish { name, meta } => {
                    // A directory's time changes with its entries, and is no data of its own.
                    let local = tree.lookup(&name).and_then(|found| {
                        Ok(FileMeta {
                            time: meta.time,
                            ..FileMeta::of(&found, tree.dir(&name.0)?)?
                        })
                    });
                    if local.ok() != Some(meta) {
                        all.restyled.push(name);
                    }
                }
                StreamStep::Begin { .. } | StreamStep::Allocate | StreamStep::Trailer(_) => {}
            }
        }
        Ok(all)
    }

    /// `all` is the volume's sorted listing. Returns `None` if there is nothing to keep. Sockets and devices are never kept.
    pub(super) fn select<'a>(
        &self,
        all: &'a [TreeEntry],
        min_partial_bytes: u64,
    ) -> Option<Selection<'a>> {
        let all = Vec::from_iter(all.iter().filter(|found| found.kind != FileKind::Other));
        let differing = self.find_differing(&all);
        let (total, bytes) = (allocated_bytes(&all), allocated_bytes(&differing));
        let selection = if total < min_partial_bytes || bytes > total / 2 || has_database(&all) {
            Selection { extent: Extent::Whole, entries: all, bytes: total }
        } else {
            Selection { extent: Extent::Partial, entries: differing, bytes }
        };
        selection.entries.iter().any(|found| !found.name.is_root()).then_some(selection)
    }

    fn find_differing<'a>(&self, all: &[&'a TreeEntry]) -> Vec<&'a TreeEntry> {
        let index_of = |name: &RelPath| all.binary_search_by(|found| found.name.cmp(name)).ok();
        let is_replaced =
            |found: &TreeEntry| lineage(&found.name).any(|name| self.replaced.contains(&name));
        let mut kept = BTreeSet::from_iter((0..all.len()).filter(|at| is_replaced(all[*at])));

        // A write through one name of a file changes it under all others.
        let files = kept.iter().map(|at| all[*at]).filter(|found| found.kind == FileKind::File);
        let inodes: HashSet<u64> = files.map(|found| found.stamp.inode).collect();
        let names =
            Vec::from_iter((0..all.len()).filter(|at| inodes.contains(&all[*at].stamp.inode)));
        for at in names {
            kept.insert(at);
            kept.extend(sqlite_files(&all[at].name).filter_map(|name| index_of(&name)));
        }
        kept.extend(self.restyled.iter().filter_map(index_of));
        let parents = kept.iter().flat_map(|at| lineage(&all[*at].name).skip(1));
        let parents = BTreeSet::from_iter(parents.filter_map(|name| index_of(&name)));
        kept.union(&parents).map(|at| all[*at]).collect()
    }
}

fn has_length_and_metadata(tree: &Tree, name: &RelPath, len: u64, meta: &FileMeta) -> bool {
    let local = tree.lookup(name).and_then(|found| {
        Ok((found.stamp.len, FileMeta::of(&found, tree.file(name, OFlags::RDONLY)?)?))
    });
    local.is_ok_and(|local| local.0 == len && local.1 == *meta)
}

/// The path itself, followed by each of its parents up to the root.
fn lineage(name: &RelPath) -> impl Iterator<Item = RelPath> {
    std::iter::successors(Some(name.clone()), RelPath::parent)
}

/// The names that belong together with this one if it is a file of a SQLite database.
fn sqlite_files(name: &RelPath) -> impl Iterator<Item = RelPath> {
    let database = SQLITE_SUFFIXES.iter().find_map(|suffix| name.0.strip_suffix(*suffix));
    let database = database.unwrap_or(&name.0);
    SQLITE_SUFFIXES.iter().map(move |suffix| RelPath([database, suffix].concat().into()))
}

fn has_database(all: &[&TreeEntry]) -> bool {
    let is_marker = |last: &[u8]| DATABASE_MARKERS.iter().any(|marker| marker.as_bytes() == last);
    all.iter().any(|found| is_marker(found.name.split().1))
}

fn allocated_bytes(entries: &[&TreeEntry]) -> u64 {
    let mut linked = HashSet::new();
    let is_first = |found: &&&TreeEntry| found.stamp.links == 1 || linked.insert(found.stamp.inode);
    entries.iter().filter(is_first).map(|found| found.blocks * BLOCK).sum()
}
