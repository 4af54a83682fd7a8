//! Refreshes, during a freeze, a directory listing that was made before the freeze.
//!
//! Listing a hundred thousand files from scratch takes longer than a freeze may last. A directory with an unchanged
//! stamp still has the same names, so those entries are only stat'ed again, by several threads. A directory's stamp is
//! trusted if the file system's clock had advanced past it before the directory was listed.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Instant;

use crate::Error;
use crate::steps::RelPath;
use crate::tree::{FileKind, Tree, TreeEntry, TreeHandle, is_gone};

/// Number of a directory's entries in one unit of work.
const CHUNK_ENTRIES: usize = 1024;
/// Maximum number of threads, which leaves CPUs for other work on the host.
const MAX_THREADS: usize = 4;

#[derive(Debug)]
pub(crate) struct Listing {
    /// Sorted by path.
    all: Vec<TreeEntry>,
    dirs: Vec<ListedDir>,
    chunks: Vec<(usize, Range<usize>)>,
}

#[derive(Debug)]
struct ListedDir {
    /// The directory's index in `all`. The next field has the indexes of its entries.
    at: usize,
    children: Vec<usize>,
    settled: bool,
}

/// The results of one thread.
#[derive(Debug, Default)]
struct RescanResult {
    /// Refreshed entries by index, without their names, which are already known.
    same: Vec<(usize, TreeEntry)>,
    gone: Vec<usize>,
    listed: Vec<TreeEntry>,
}

impl Listing {
    /// Indexes `all`, which must be sorted by path. Returns `None` if an entry's parent disappeared during the walk.
    pub(crate) fn of(all: Vec<TreeEntry>, is_settled: impl Fn(&TreeEntry) -> bool) -> Option<Self> {
        let mut dirs: Vec<ListedDir> = Vec::new();
        let mut numbers: HashMap<&[u8], usize> = HashMap::new();
        for (at, found) in all.iter().enumerate() {
            if !found.name.is_root() {
                dirs[*numbers.get(found.name.split().0)?].children.push(at);
            }
            if found.kind == FileKind::Directory {
                numbers.insert(&found.name.0, dirs.len());
                dirs.push(ListedDir { at, children: Vec::new(), settled: is_settled(found) });
            }
        }
        let chunks = dirs.iter().enumerate().flat_map(|(number, dir)| {
            let count = dir.children.len();
            (0..count.max(1))
                .step_by(CHUNK_ENTRIES)
                .map(move |from| (number, from..count.min(from + CHUNK_ENTRIES)))
        });
        let chunks = chunks.collect();
        Some(Self { all, dirs, chunks })
    }

    /// Returns the current entries, sorted by path. Nothing may write to the tree meanwhile.
    pub(crate) fn rescan(
        mut self,
        tree: &Tree,
        until: Option<Instant>,
    ) -> Result<Vec<TreeEntry>, Error> {
        let (root, next) = (tree.handle(), AtomicUsize::new(0));
        let threads = thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
        let seen: Vec<Result<RescanResult, Error>> = thread::scope(|scope| {
            let work = || self.run_worker(&root, &next, until);
            // The calling thread does a share of the work.
            let others: Vec<_> = (1..threads).map(|_| scope.spawn(work)).collect();
            let mut all = vec![work()];
            all.extend(others.into_iter().map(|one| one.join().unwrap_or(Err(Error::Thawed))));
            all
        });
        let (mut gone, mut listed) = (Vec::new(), Vec::new());
        for seen in seen {
            let seen = seen?;
            for (at, found) in seen.same {
                let before = &mut self.all[at];
                let name = std::mem::take(&mut before.name);
                // An entry whose path cannot be opened stays `Other`.
                let kind = if before.kind == FileKind::Other && !name.is_valid() {
                    FileKind::Other
                } else {
                    found.kind
                };
                *before = TreeEntry { name, kind, ..found };
            }
            gone.extend(seen.gone);
            listed.extend(seen.listed);
        }
        if gone.is_empty() && listed.is_empty() {
            return Ok(self.all);
        }
        let mut keep = vec![true; self.all.len()];
        gone.into_iter().for_each(|at| keep[at] = false);
        let mut keep = keep.into_iter();
        self.all.retain(|_| keep.next().unwrap_or(true));
        self.all.extend(listed);
        // The list is nearly sorted already.
        self.all.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(self.all)
    }

    fn run_worker(
        &self,
        root: &TreeHandle<'_>,
        next: &AtomicUsize,
        until: Option<Instant>,
    ) -> Result<RescanResult, Error> {
        let tree = root.tree()?;
        let mut seen = RescanResult::default();
        while let Some((dir, children)) = self.chunks.get(next.fetch_add(1, Ordering::Relaxed)) {
            if until.is_some_and(|until| Instant::now() > until) {
                return Err(Error::Timeout);
            }
            self.rescan_chunk(&tree, &self.dirs[*dir], children.clone(), &mut seen, until)?;
        }
        Ok(seen)
    }

    fn rescan_chunk(
        &self,
        tree: &Tree,
        dir: &ListedDir,
        children: Range<usize>,
        seen: &mut RescanResult,
        until: Option<Instant>,
    ) -> Result<(), Error> {
        let (before, first) = (&self.all[dir.at], children.start == 0);
        let children = &dir.children[children];
        let failed = |cause| Error::file("read", &tree.full_path(&before.name))(cause);
        let open = match tree.dir(&before.name.0) {
            // Its parent has changed too, and is listed again.
            Err(error) if is_gone(&error) && !before.name.is_root() => {
                seen.gone.extend(children);
                return Ok(());
            }
            open => open.map_err(failed)?,
        };
        let now = tree.stat(&open, OsStr::new("")).map_err(failed)?;
        let (kind, same) = (now.kind, dir.settled && now.stamp == before.stamp);
        if before.name.is_root() && first {
            seen.same.push((dir.at, now));
        }
        if same {
            for at in children {
                let last = OsStr::from_bytes(self.all[*at].name.split().1);
                // A failure means that an unfrozen process is writing here.
                let found = tree.stat(&open, last).map_err(|_| Error::Thawed)?;
                seen.same.push((*at, found));
            }
            return Ok(());
        }
        seen.gone.extend(children);
        if !first || kind != FileKind::Directory {
            return Ok(());
        }
        let mut dirs = Vec::new();
        tree.list(&before.name, &mut seen.listed, &mut dirs, until)?;
        // Previously known subdirectories have their own units of work.
        dirs.retain(|name| !self.was_dir(name));
        tree.walk_below(dirs, &mut seen.listed, until)
    }

    fn was_dir(&self, name: &RelPath) -> bool {
        let at = self.all.binary_search_by(|found| found.name.cmp(name));
        at.is_ok_and(|at| self.all[at].kind == FileKind::Directory)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::original::has_clock_advanced;

    /// Returns a deterministic pseudo-random number below `end`.
    fn draw(state: &mut u64, end: usize) -> usize {
        *state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*state >> 33) as usize % end
    }

    /// Returns a random path from a small set, so that paths often collide.
    fn name(root: &Path, state: &mut u64) -> PathBuf {
        let mut path = root.to_owned();
        for _ in 0..=draw(state, 3) {
            path.push(["a", "a-", "b", "c"][draw(state, 4)]);
        }
        path
    }

    #[test]
    fn rescan_matches_a_full_walk() {
        let dir = tempfile::tempdir().unwrap();
        let mut state = 1;
        for round in 0..150 {
            let tree = Tree::open(dir.path()).unwrap();
            if round % 3 == 0 {
                // After this delay, all stamps are trusted.
                thread::sleep(Duration::from_millis(25));
            }
            let started = SystemTime::now();
            let all = tree.walk(None).unwrap();
            let listing =
                Listing::of(all, |found| has_clock_advanced(found.stamp.changed, started)).unwrap();
            for _ in 0..draw(&mut state, 4) {
                let (one, other) = (name(dir.path(), &mut state), name(dir.path(), &mut state));
                // These operations often fail, because the paths are random.
                let _ = match draw(&mut state, 6) {
                    0 | 1 => fs::create_dir_all(&one),
                    2 => fs::write(&one, "text"),
                    3 => fs::rename(&one, &other),
                    4 => fs::hard_link(&one, &other),
                    _ => fs::remove_dir_all(&one).or_else(|_| fs::remove_file(&one)),
                };
            }
            let seen = listing.rescan(&tree, None).unwrap();
            let expected = Tree::open(dir.path()).unwrap().walk(None).unwrap();
            assert_eq!(format!("{seen:#?}"), format!("{expected:#?}"), "round {round}");
        }
    }
}
