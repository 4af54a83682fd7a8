//! Crash tests for bundles, seals and conflict copies.

use std::fs;
use std::path::{Path, PathBuf};

use super::{NEW, OLD, conflict_copy, in_memory, prepare, read_tree, run_until};
use crate::{Dirs, Inspection, Mark, Target, inspect, peek, unmark};

const VOLUMES: [&str; 3] = ["one", "two", "three"];

fn bundle(dir: &Path) -> [Dirs; 3] {
    let dirs = |home: PathBuf| Dirs { data: home.join("copy"), meta_dir: home.join("beside") };
    VOLUMES.map(|name| dirs(dir.join(name)))
}

fn child_directory() -> Option<PathBuf> {
    std::env::var_os("SHOAL_CRASH_IN").map(PathBuf::from)
}

fn is_intact(found: &Inspection) -> bool {
    found.seal == Some(found.fingerprint)
}

#[test]
fn round_and_crash() {
    let Some(dir) = child_directory() else { return };
    let read = |file| VOLUMES.map(|name| fs::read(dir.join(name).join(file)).unwrap()).concat();
    let mut target = Target::open(&bundle(&dir)).unwrap();
    target.catch_up(&mut &read("catch-up")[..]).unwrap();
    target.round_within(u64::MAX, &mut &read("stream")[..], NEW).unwrap();
}

/// Crashes a round at each of the points in turn, until it completes. `after` runs after each child process has exited.
pub(super) fn round_until_each_point(
    disk: &Path,
    points: impl Iterator<Item = u64>,
    after: impl Fn(),
) {
    let mut reached = Vec::new();
    for point in points {
        let home = disk.join("bundle");
        std::thread::scope(|scope| {
            for dir in VOLUMES.map(|name| home.join(name)) {
                scope.spawn(move || prepare(&dir));
            }
        });
        rustix::fs::syncfs(fs::File::open(&home).unwrap()).unwrap();
        let bundle = bundle(&home);
        let old = bundle.clone().map(|dirs| read_tree(&dirs.data));
        let finished = run_until("bundles::round_and_crash", &home, point);
        after();
        for ((dirs, name), old) in bundle.iter().zip(VOLUMES).zip(&old) {
            let found = peek(dirs).unwrap();
            let is_old = found.mark == Some(Mark::Copy(OLD));
            let marked =
                if is_old { old.clone() } else { read_tree(&home.join(name).join("volume")) };
            assert!(!is_intact(&found) || read_tree(&dirs.data) == marked, "{point}");
        }
        // Each volume recovers by itself, in any order.
        let order = [0, 1, 2].map(|n| (n + point as usize) % 3);
        let found = order.map(|at| inspect(&bundle[at..=at]).unwrap()[0]);
        assert!(
            found.iter().all(|volume| is_intact(volume) && volume.mark == found[0].mark),
            "{point}"
        );
        let is_new = found[0].mark == Some(Mark::Copy(NEW));
        assert!(is_new || !finished && found[0].mark == Some(Mark::Copy(OLD)), "{point}");
        for ((dirs, name), old) in bundle.iter().zip(VOLUMES).zip(old) {
            let expected = if is_new { read_tree(&home.join(name).join("volume")) } else { old };
            assert!(read_tree(&dirs.data) == expected, "{point}");
        }
        reached.push(is_new);
        fs::remove_dir_all(&home).unwrap();
        if finished {
            break;
        }
    }
    assert!(reached.len() > 15 && !reached[0] && reached.is_sorted(), "{reached:?}");
}

#[test]
fn a_crash_at_any_point_leaves_a_bundle_sealed_at_one_position() {
    round_until_each_point(in_memory().path(), 0.., || {});
}

#[test]
fn external_change_after_a_crash_breaks_the_seal() {
    for point in 0.. {
        let dir = in_memory();
        prepare(dir.path());
        let dirs = Dirs { data: dir.path().join("copy"), meta_dir: dir.path().join("beside") };
        let finished = super::round_until(dir.path(), point);
        fs::write(dirs.data.join("foreign"), "text").unwrap();
        let found = inspect(&[dirs]).unwrap()[0];
        assert!(found.seal.is_some() && !is_intact(&found), "{point}");
        if finished {
            break;
        }
    }
}

#[test]
fn seal_and_crash() {
    let Some(dir) = child_directory() else { return };
    let bundle = bundle(&dir);
    let fingerprints =
        Vec::from_iter(inspect(&bundle).unwrap().iter().map(|volume| volume.fingerprint));
    Target::open(&bundle).unwrap().seal(NEW, &fingerprints).unwrap();
}

#[test]
fn a_crash_while_sealing_leaves_every_copy_sealed() {
    let dir = in_memory();
    VOLUMES.iter().for_each(|name| prepare(&dir.path().join(name)));
    for point in 0..3 {
        assert!(!run_until("bundles::seal_and_crash", dir.path(), point));
        assert!(inspect(&bundle(dir.path())).unwrap().iter().all(is_intact), "{point}");
    }
}

#[test]
fn restore_and_crash() {
    let Some(dir) = child_directory() else { return };
    conflict_copy(&dir).restore(&dir.join("copy"), &dir.join("beside")).unwrap();
}

#[test]
fn a_conflict_copy_is_restored_after_a_crash_at_any_point() {
    for point in 0..3 {
        let dir = in_memory();
        let home = dir.path();
        prepare(home);
        let dirs = [Dirs { data: home.join("copy"), meta_dir: home.join("beside") }];
        let [Dirs { data, meta_dir }] = &dirs;
        let all = read_tree(data);
        fs::create_dir_all(home.join("kept/data")).unwrap();
        conflict_copy(home).take(data, meta_dir).unwrap();

        fs::write(data.join("other"), "data").unwrap();
        assert!(conflict_copy(home).restore(data, meta_dir).is_err(), "it has files");
        fs::remove_file(data.join("other")).unwrap();
        Target::open(&dirs).unwrap().begin_writing(2).unwrap();
        assert!(conflict_copy(home).restore(data, meta_dir).is_err(), "it has a mark");
        unmark(&dirs).unwrap();

        assert_eq!(run_until("bundles::restore_and_crash", home, point), point == 2);
        conflict_copy(home).restore(data, meta_dir).unwrap();
        assert!(read_tree(data) == all && read_tree(&home.join("kept/data")).is_empty(), "{point}");
    }
}
