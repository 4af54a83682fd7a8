//! Where tests end the process, to see what is there afterwards. Without tests there is nothing here.

#[cfg(not(test))]
pub(crate) fn point() {}

/// Ends the process without cleaning up, as `kill -9` does, at the point whose number the environment names.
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
    mod groups;
    #[cfg(feature = "own-disks")]
    mod own_disk;

    use std::collections::BTreeMap;
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use std::path::{Path, PathBuf};
    use std::process::Command;

    use crate::pages::hashes;
    use crate::{Copy, Kept, Mark, Original, Position};

    /// Hashes of content by name, and how many names it has.
    fn look(root: &Path) -> BTreeMap<PathBuf, (Option<Vec<u64>>, u64)> {
        let (mut seen, mut left) = (BTreeMap::new(), vec![root.to_owned()]);
        while let Some(folder) = left.pop() {
            for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
                let about = entry.metadata().unwrap();
                if about.is_dir() {
                    left.push(entry.path());
                }
                let content = about.is_file().then(|| hashes(&fs::read(entry.path()).unwrap()));
                let links = if about.is_dir() { 0 } else { about.nlink() };
                seen.insert(entry.path().strip_prefix(root).unwrap().into(), (content, links));
            }
        }
        seen
    }

    const OLD: Position = Position { epoch: 1, round: 1 };
    const NEW: Position = Position { epoch: 1, round: 2 };

    /// A volume, its copy of the position `OLD`, and the next round as a file.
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

        // Two files change places, and everything that is done twice after a crash could go wrong in some way.
        fs::rename(at("one"), at("between")).unwrap();
        fs::rename(at("other"), at("one")).unwrap();
        fs::rename(at("between"), at("other")).unwrap();
        fs::write(at("one"), "shorter").unwrap();
        fs::remove_dir_all(at("folder/inner")).unwrap();
        fs::write(at("folder/inner"), "a file now").unwrap();
        fs::create_dir(at("new")).unwrap();
        fs::hard_link(at("folder/inner"), at("new/link")).unwrap();
        let mut stream = fs::File::create(dir.join("stream")).unwrap();
        original.difference(&mut stream, None).unwrap();
    }

    /// What the child process does, if this is one.
    #[test]
    fn take_a_round_and_crash() {
        let Some(dir) = std::env::var_os("SHOAL_CRASH_IN").map(PathBuf::from) else { return };
        let mut copy = Copy::open(&dir.join("copy"), &dir.join("beside")).unwrap();
        copy.round(&mut fs::File::open(dir.join("stream")).unwrap(), NEW).unwrap();
    }

    /// The same for one that keeps what is in the copy.
    #[test]
    fn keep_and_crash() {
        let Some(dir) = std::env::var_os("SHOAL_CRASH_IN").map(PathBuf::from) else { return };
        kept(&dir).take(&dir.join("copy"), &dir.join("beside")).unwrap();
    }

    fn kept(dir: &Path) -> Kept {
        Kept::at(&dir.join("kept/data"), &dir.join("kept/beside"))
    }

    /// Has the copy kept until each point in turn. `after` is what else happens when the process has ended.
    fn keep_until_each_point(disk: &Path, after: impl Fn()) {
        let mut moved = Vec::new();
        for point in 0.. {
            let home = disk.join(format!("keep-{point}"));
            prepare(&home);
            let (copy, beside, there) =
                (home.join("copy"), home.join("beside"), home.join("kept/data"));
            fs::create_dir_all(&there).unwrap();
            rustix::fs::syncfs(fs::File::open(&there).unwrap()).unwrap();
            let all = look(&copy);
            let ended_well = until("keep_and_crash", &home, point);
            after();
            let is_moved = look(&copy).is_empty();
            assert!(look(if is_moved { &there } else { &copy }) == all, "{point}");
            assert_eq!(kept(&home).is_listed(), is_moved, "{point}");
            assert!(!is_moved || Copy::mark_of(&beside).unwrap().is_none(), "an empty copy");
            // The next process goes on, and never puts anything back.
            assert_eq!(kept(&home).take(&copy, &beside).is_err(), is_moved, "{point}");
            assert!(look(&there) == all && look(&copy).is_empty(), "{point}");
            kept(&home).dismiss().unwrap();
            assert!(!kept(&home).is_listed());
            moved.push(is_moved);
            if ended_well {
                break;
            }
        }
        assert!(moved.len() > 3 && !moved[0] && moved[moved.len() - 1], "{moved:?}");
    }

    #[test]
    fn what_is_kept_is_whole_and_is_told_of_after_a_crash_at_any_point() {
        keep_until_each_point(in_memory().path(), || {});
    }

    #[test]
    fn a_copy_knows_whether_it_was_written_here() {
        let dir = in_memory();
        prepare(dir.path());
        let beside = dir.path().join("beside");
        assert!(!Copy::was_marked_here(&beside).unwrap());
        let mut copy = Copy::open(&dir.path().join("copy"), &beside).unwrap();
        copy.begin_writing(NEW.epoch).unwrap();
        copy.mark(NEW).unwrap();
        assert!(Copy::was_marked_here(&beside).unwrap());
    }

    /// A process that is killed leaves the same on any file system, and this one does not wait for a disk.
    fn in_memory() -> tempfile::TempDir {
        let memory = Some(Path::new("/dev/shm")).filter(|memory| memory.is_dir());
        tempfile::tempdir_in(memory.unwrap_or(&std::env::temp_dir())).unwrap()
    }

    fn round_until(dir: &Path, point: u64) -> bool {
        until("take_a_round_and_crash", dir, point)
    }

    /// Whether the child process came to its end. It does not if it passes the point of this number.
    fn until(child: &str, dir: &Path, point: u64) -> bool {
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
    fn a_crash_at_any_point_leaves_the_state_of_one_moment() {
        let dir = in_memory();
        prepare(dir.path());
        let (copy, beside) = (dir.path().join("copy"), dir.path().join("beside"));
        let (old, new) = (look(&copy), look(&dir.path().join("volume")));
        let (mut point, mut reached) = (0, Vec::new());
        loop {
            let ended_well = round_until(dir.path(), point);
            let marked = Copy::mark_of(&beside).unwrap();
            if !ended_well {
                // Once more while what the first crash left is put right.
                round_until(dir.path(), point / 2);
            }
            let opened = Copy::open(&copy, &beside).unwrap();
            let position = opened.position().unwrap();
            assert_eq!(look(&copy), if position == OLD { old.clone() } else { new.clone() });
            assert!(marked == Some(Mark::Copy(OLD)) || position == NEW, "it was of {marked:?}");
            let left = fs::read_dir(&beside).unwrap().count();
            assert!(position == OLD || left == 2, "only the mark and the seal are left");
            reached.push(position);
            if ended_well {
                break;
            }
            point += 1;
            fs::remove_dir_all(dir.path()).unwrap();
            prepare(dir.path());
        }
        assert!(reached.len() > 15 && reached.contains(&OLD), "{reached:?}");
    }
}
