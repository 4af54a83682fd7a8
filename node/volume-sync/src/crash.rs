//! Crash injection points for tests. They do nothing in other builds.

#[cfg(not(test))]
pub(crate) fn point() {}

/// Aborts the process without cleanup, like `kill -9`, if this is the crash point numbered `SHOAL_CRASH_AT`.
#[cfg(test)]
pub(crate) fn point() {
    use std::sync::atomic::{AtomicU64, Ordering};

    static PASSED: AtomicU64 = AtomicU64::new(0);
    let at = std::env::var("SHOAL_CRASH_AT").ok().and_then(|at| at.parse().ok());
    if at == Some(PASSED.fetch_add(1, Ordering::Relaxed)) {
        std::process::abort();
    }
}

#[cfg(test)]
mod tests {
    mod bundles;
    mod divergence;
    mod log;
    #[cfg(feature = "own-disks")]
    mod own_disk;

    use std::collections::BTreeMap;
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use std::path::{Path, PathBuf};
    use std::process::Command;

    use crate::pages::hashes;
    use crate::{ConflictCopyDir, Copy, Mark, Original, Position};

    /// Returns the content hashes and link count of each path.
    fn read_tree(root: &Path) -> BTreeMap<PathBuf, (Option<Vec<u64>>, u64)> {
        let (mut seen, mut left) = (BTreeMap::new(), vec![root.to_owned()]);
        while let Some(dir) = left.pop() {
            for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
                let metadata = entry.metadata().unwrap();
                if metadata.is_dir() {
                    left.push(entry.path());
                }
                let content = metadata.is_file().then(|| hashes(&fs::read(entry.path()).unwrap()));
                let links = if metadata.is_dir() { 0 } else { metadata.nlink() };
                seen.insert(entry.path().strip_prefix(root).unwrap().into(), (content, links));
            }
        }
        seen
    }

    const OLD: Position = Position { epoch: 1, round: 1 };
    const NEW: Position = Position { epoch: 1, round: 2 };

    /// Creates a volume, its copy at position `OLD`, and a file with the next round's stream.
    fn prepare(dir: &Path) {
        let volume = dir.join("volume");
        let at = |name: &str| volume.join(name);
        fs::create_dir_all(at("folder/inner")).unwrap();
        for (name, len) in [("one", 100_000), ("other", 200_000), ("folder/inner/file", 9_000)] {
            fs::write(at(name), name.repeat(len / name.len())).unwrap();
        }
        fs::hard_link(at("one"), at("folder/one")).unwrap();
        let mut copy = Copy::open(&dir.join("copy"), &dir.join("beside")).unwrap();
        let mut original = Original::new(&volume);
        let mut stream = Vec::new();
        let difference = original.difference(&mut stream, None).unwrap();
        copy.round(&mut stream.as_slice(), OLD).unwrap();
        original.accept(difference);

        // Swap two files, and make other changes that would break if replaying the journal were not idempotent.
        fs::rename(at("one"), at("between")).unwrap();
        fs::rename(at("other"), at("one")).unwrap();
        fs::rename(at("between"), at("other")).unwrap();
        fs::write(at("one"), "shorter").unwrap();
        fs::remove_dir_all(at("folder/inner")).unwrap();
        fs::write(at("folder/inner"), "a file now").unwrap();
        fs::create_dir(at("new")).unwrap();
        fs::hard_link(at("folder/inner"), at("new/link")).unwrap();
        fs::write(at("early"), "this file is sent ahead of the round").unwrap();
        original.catch_up(&mut fs::File::create(dir.join("catch-up")).unwrap()).unwrap();
        fs::write(at("late"), "this one is not").unwrap();
        let mut stream = fs::File::create(dir.join("stream")).unwrap();
        original.difference(&mut stream, None).unwrap();
    }

    /// Entry point of the child process that applies a round. Does nothing in a normal test run.
    #[test]
    fn take_a_round_and_crash() {
        let Some(dir) = std::env::var_os("SHOAL_CRASH_IN").map(PathBuf::from) else { return };
        let mut copy = Copy::open(&dir.join("copy"), &dir.join("beside")).unwrap();
        copy.catch_up(&mut fs::File::open(dir.join("catch-up")).unwrap()).unwrap();
        copy.round(&mut fs::File::open(dir.join("stream")).unwrap(), NEW).unwrap();
    }

    /// Entry point of the child process that moves the data into a conflict copy.
    #[test]
    fn keep_and_crash() {
        let Some(dir) = std::env::var_os("SHOAL_CRASH_IN").map(PathBuf::from) else { return };
        conflict_copy(&dir).take(&dir.join("copy"), &dir.join("beside")).unwrap();
    }

    fn conflict_copy(dir: &Path) -> ConflictCopyDir {
        ConflictCopyDir::at(&dir.join("kept/data"), &dir.join("kept/beside"))
    }

    /// Crashes the creation of a conflict copy at each point in turn. `after` runs after each child process has exited.
    fn keep_until_each_point(disk: &Path, after: impl Fn()) {
        let mut moved = Vec::new();
        for point in 0.. {
            let home = disk.join(format!("keep-{point}"));
            prepare(&home);
            let (copy, meta_dir, moved_to) =
                (home.join("copy"), home.join("beside"), home.join("kept/data"));
            fs::create_dir_all(&moved_to).unwrap();
            rustix::fs::syncfs(fs::File::open(&moved_to).unwrap()).unwrap();
            let all = read_tree(&copy);
            let finished = run_until("keep_and_crash", &home, point);
            after();
            let is_moved = read_tree(&copy).is_empty();
            assert!(read_tree(if is_moved { &moved_to } else { &copy }) == all, "{point}");
            assert_eq!(conflict_copy(&home).is_listed(), is_moved, "{point}");
            assert!(!is_moved || Copy::mark_of(&meta_dir).unwrap().is_none(), "an empty copy");
            // The next process resumes the move, and never moves anything back.
            assert_eq!(conflict_copy(&home).take(&copy, &meta_dir).is_err(), is_moved, "{point}");
            assert!(read_tree(&moved_to) == all && read_tree(&copy).is_empty(), "{point}");
            conflict_copy(&home).dismiss().unwrap();
            assert!(!conflict_copy(&home).is_listed());
            moved.push(is_moved);
            if finished {
                break;
            }
        }
        assert!(moved.len() > 3 && !moved[0] && moved[moved.len() - 1], "{moved:?}");
    }

    #[test]
    fn conflict_copy_is_complete_and_listed_after_any_crash() {
        keep_until_each_point(in_memory().path(), || {});
    }

    #[test]
    fn copy_records_whether_it_was_written_locally() {
        let dir = in_memory();
        prepare(dir.path());
        let meta_dir = dir.path().join("beside");
        let is_own = || crate::mark::StoredMark::read(&meta_dir).unwrap().unwrap().is_own();
        assert!(!is_own());
        let mut copy = Copy::open(&dir.path().join("copy"), &meta_dir).unwrap();
        copy.begin_writing(NEW.epoch).unwrap();
        copy.mark(NEW).unwrap();
        assert!(is_own());
    }

    /// Returns a directory on tmpfs if possible: it is faster, and a process crash has the same effect on any file
    /// system.
    fn in_memory() -> tempfile::TempDir {
        let memory = Some(Path::new("/dev/shm")).filter(|memory| memory.is_dir());
        tempfile::tempdir_in(memory.unwrap_or(&std::env::temp_dir())).unwrap()
    }

    fn round_until(dir: &Path, point: u64) -> bool {
        run_until("take_a_round_and_crash", dir, point)
    }

    /// Runs a child process that crashes at the given point. Returns whether it finished before reaching that point.
    fn run_until(child: &str, dir: &Path, point: u64) -> bool {
        Command::new(std::env::current_exe().unwrap())
            .args(["--exact", &format!("crash::tests::{child}")])
            .envs([("SHOAL_CRASH_IN", dir.as_os_str())])
            .env("SHOAL_CRASH_AT", point.to_string())
            .output()
            .unwrap()
            .status
            .success()
    }

    #[test]
    fn crash_at_any_point_leaves_a_consistent_copy() {
        let dir = in_memory();
        prepare(dir.path());
        let (copy, meta_dir) = (dir.path().join("copy"), dir.path().join("beside"));
        let (old, new) = (read_tree(&copy), read_tree(&dir.path().join("volume")));
        let (mut point, mut reached) = (0, Vec::new());
        loop {
            let finished = round_until(dir.path(), point);
            let marked = Copy::mark_of(&meta_dir).unwrap();
            if !finished {
                // Crash again during recovery.
                round_until(dir.path(), point / 2);
            }
            let opened = Copy::open(&copy, &meta_dir).unwrap();
            let position = opened.position().unwrap();
            assert_eq!(read_tree(&copy), if position == OLD { old.clone() } else { new.clone() });
            assert!(marked == Some(Mark::Copy(OLD)) || position == NEW, "the mark was {marked:?}");
            let left = fs::read_dir(&meta_dir).unwrap().count();
            assert!(position == OLD || left == 2, "only the mark and the seal are left");
            reached.push(position);
            if finished {
                break;
            }
            point += 1;
            fs::remove_dir_all(dir.path()).unwrap();
            prepare(dir.path());
        }
        assert!(reached.len() > 15 && reached.contains(&OLD), "{reached:?}");
    }
}
