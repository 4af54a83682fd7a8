//! What the log keeps, and what applies, ignores or removes it. [`crate::crash`] has the tests that interrupt it.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use super::*;
use crate::{ConflictCopyDir, Original, Relocation, Target, inspect, peek, unmark};

pub(crate) type Files = Vec<BTreeMap<PathBuf, Vec<u8>>>;

const VOLUMES: [&str; 2] = ["one", "two"];

pub(crate) fn at(round: u64) -> Position {
    Position { epoch: 1, round }
}

pub(crate) fn standby_dirs(home: &Path) -> [Dirs; 2] {
    VOLUMES.map(|name| Dirs {
        data: home.join(name).join("data"),
        meta_dir: home.join(name).join("meta"),
    })
}

fn read_files(root: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = fs::read_dir(root).unwrap().map(Result::unwrap);
    entries.map(|entry| (entry.file_name().into(), fs::read(entry.path()).unwrap())).collect()
}

pub(crate) fn standby_files(home: &Path) -> Files {
    standby_dirs(home).iter().map(|dirs| read_files(&dirs.data)).collect()
}

/// A writer with two volumes, and the directory of its standby.
pub(crate) struct Pair {
    pub(crate) home: PathBuf,
    originals: [Original; 2],
    round: u64,
}

impl Pair {
    /// Returns the standby at round 1.
    pub(crate) fn new(home: &Path) -> (Self, Target) {
        let originals = VOLUMES.map(|name| {
            let root = home.join("writer").join(name);
            fs::create_dir_all(&root).unwrap();
            fs::write(root.join("table"), name.repeat(5_000)).unwrap();
            Original::new(&root)
        });
        let mut pair = Self { home: home.into(), originals, round: 0 };
        let mut target = Target::open(&standby_dirs(home)).unwrap();
        pair.send(&mut target).unwrap();
        (pair, target)
    }

    pub(crate) fn paths(&self, file: &str) -> [PathBuf; 2] {
        VOLUMES.map(|name| self.home.join("writer").join(name).join(file))
    }

    /// Gives the table of each volume this length, and then overwrites a part of it.
    pub(crate) fn edit(&self, len: u64, offset: u64, bytes: &[u8]) {
        for path in self.paths("table") {
            let file = File::options().write(true).open(path).unwrap();
            file.set_len(len).and_then(|()| file.write_all_at(bytes, offset)).unwrap();
        }
    }

    pub(crate) fn files(&self) -> Files {
        self.paths("").iter().map(|root| read_files(root)).collect()
    }

    pub(crate) fn take_round(&mut self) -> Vec<u8> {
        let mut stream = Vec::new();
        for original in &mut self.originals {
            let difference = original.difference(&mut stream, None).unwrap();
            original.accept(difference);
        }
        self.round += 1;
        stream
    }

    fn send(&mut self, target: &mut Target) -> Result<(), Error> {
        let stream = self.take_round();
        target.log_round(&self.home, &|_| u64::MAX, &mut stream.as_slice(), at(self.round))
    }

    /// Sends a small edit, and asserts that it is only logged.
    fn log(&mut self, target: &mut Target) {
        let before = standby_files(&self.home);
        self.edit(20_000 + self.round, 100, &self.round.to_le_bytes());
        self.send(target).unwrap();
        assert!(standby_files(&self.home) == before, "round {} was applied", self.round);
        assert_eq!(target.position(), Some(at(self.round)));
        assert_eq!(self.marks(), [Some(Mark::Copy(at(self.round))); 2]);
    }

    fn marks(&self) -> [Option<Mark>; 2] {
        standby_dirs(&self.home).map(|dirs| Copy::mark_of(&dirs.meta_dir).unwrap())
    }

    fn is_applied(&self) -> bool {
        standby_files(&self.home) == self.files()
    }

    fn logs(&self) -> Vec<PathBuf> {
        LogFile::list(&self.home).unwrap()
    }
}

/// Returns a standby that has applied round 1, and logged rounds 2 and 3.
fn logged() -> (tempfile::TempDir, Pair, Target) {
    let home = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let (mut pair, mut target) = Pair::new(home.path());
    (0..2).for_each(|_| pair.log(&mut target));
    (home, pair, target)
}

#[test]
fn a_stream_continues_across_batches_and_other_rounds() {
    let (_home, mut pair, mut target) = logged();
    let bundle = standby_dirs(&pair.home);
    for number in 0..3 {
        assert!(target.is_log_due(Instant::now() + Duration::from_secs(30)));
        if number == 1 {
            fs::write(&pair.paths("new")[1], "a new file").unwrap();
            pair.send(&mut target).unwrap();
        } else {
            target.apply_log().unwrap();
        }
        assert!(pair.is_applied() && !target.is_log_due(Instant::now() + Duration::from_secs(99)));
        let found = peek(&bundle[0]).unwrap();
        assert_eq!(found.mark, Some(Mark::Copy(at(pair.round))));
        assert!(found.seal == Some(found.fingerprint) && !target.follows_snapshots(0));
        // The second record of the first batch is still in the file.
        pair.log(&mut target);
    }
    assert_eq!(pair.logs().len(), 1);
}

#[test]
fn random_edits_are_applied_as_the_writer_made_them() {
    let (_home, mut pair, mut target) = logged();
    let mut state = 1u64;
    let mut random = |limit: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % limit
    };
    for _ in 0..80 {
        // Zeros become holes, and some rounds are empty.
        for _ in 0..random(3) {
            let bytes = vec![random(3) as u8; random(12_000) as usize];
            pair.edit(random(40_000), random(40_000), &bytes);
        }
        pair.send(&mut target).unwrap();
        match random(12) {
            0 => target.apply_log().unwrap(),
            1 => apply_logs(&pair.home).unwrap(),
            2 => drop(Target::open(&standby_dirs(&pair.home)[1..]).unwrap()),
            _ => continue,
        }
        assert!(pair.is_applied(), "round {}", pair.round);
    }
}

#[test]
fn everything_that_needs_the_files_applies_the_log_of_the_whole_bundle() {
    type Operation = fn(&mut Target, &Dirs);
    let operations: [Operation; 8] = [
        |_, dirs| drop(inspect(std::slice::from_ref(dirs)).unwrap()),
        |_, dirs| unmark(std::slice::from_ref(dirs)).unwrap(),
        |_, dirs| drop(Copy::open(&dirs.data, &dirs.meta_dir).unwrap()),
        |_, dirs| apply_logs(dirs.data.ancestors().nth(2).unwrap()).unwrap(),
        |target, _| target.begin_writing(2).unwrap(),
        |target, _| target.inventory(&mut Vec::new()).unwrap(),
        |target, _| drop(target.fill(&mut io::empty(), &mut |_| {}).unwrap_err()),
        |target, _| drop(target.catch_up(&mut io::empty()).unwrap_err()),
    ];
    for (number, operation) in operations.into_iter().enumerate() {
        let (_home, pair, mut target) = logged();
        operation(&mut target, &standby_dirs(&pair.home)[number % 2]);
        assert!(pair.is_applied(), "operation {number}");
    }
}

#[test]
fn a_conflict_copy_and_a_relocation_have_the_logged_rounds() {
    let (_home, mut pair, mut target) = logged();
    let ([_, old], new) = (standby_dirs(&pair.home), standby_dirs(&pair.home.join("new")));
    let mut relocation = Relocation::new(&old, &new[1]).unwrap();
    let copy = Copy::open(&old.data, &old.meta_dir).unwrap();
    relocation.copy_changes(true, &|| false).unwrap();
    copy.mark_duplicate(&new[1]).unwrap();
    fs::remove_dir_all(pair.home.join("two")).unwrap();
    fs::rename(pair.home.join("new/two"), pair.home.join("two")).unwrap();
    assert!(pair.is_applied());

    pair.log(&mut target);
    assert_eq!(pair.logs().len(), 1, "the first log is removed");
    fs::create_dir_all(&new[0].data).unwrap();
    ConflictCopyDir::at(&new[0].data, &new[0].meta_dir).take(&old.data, &old.meta_dir).unwrap();
    assert!(read_files(&new[0].data) == pair.files()[1]);
}

#[test]
fn the_streams_own_inspection_reports_the_logged_position_and_applies_nothing() {
    let (_home, pair, target) = logged();
    let bundle = standby_dirs(&pair.home);
    let found = target.inspect(&bundle).unwrap()[1];
    assert_eq!((found.mark, found.seal), (Some(Mark::Copy(at(3))), Some(found.fingerprint)));
    assert!(!pair.is_applied() && found.fingerprint != peek(&bundle[1]).unwrap().fingerprint);
    apply_log(&bundle[0].meta_dir).unwrap();
    assert_eq!(target.inspect(&bundle).unwrap(), inspect(&bundle).unwrap());
}

#[test]
fn an_external_change_is_neither_acknowledged_nor_overwritten() {
    let (_home, mut pair, mut target) = logged();
    let bundle = standby_dirs(&pair.home);
    fs::write(bundle[1].data.join("table"), "edited").unwrap();
    let edited = standby_files(&pair.home);
    pair.edit(10, 0, b"x");
    assert!(matches!(pair.send(&mut target), Err(Error::Modified)));
    for found in [target.inspect(&bundle), inspect(&bundle)].map(Result::unwrap) {
        assert!(found[1].seal.is_some_and(|seal| seal != found[1].fingerprint));
    }
    Copy::open(&bundle[0].data, &bundle[0].meta_dir).unwrap();
    assert!(standby_files(&pair.home) == edited);
    assert_eq!(pair.marks(), [Some(Mark::Copy(at(1))); 2]);
}

#[test]
fn an_external_change_that_is_undone_loses_no_logged_round() {
    let (_home, mut pair, mut target) = logged();
    let bundle = standby_dirs(&pair.home);
    let stray = bundle[1].data.join(".table.swp");
    for is_stream_next in [false, true] {
        fs::write(&stray, "an editor's file").unwrap();
        target.apply_log().unwrap();
        apply_logs(&pair.home).unwrap();
        let found = inspect(&bundle).unwrap()[1];
        assert!(found.seal.is_some_and(|seal| seal != found.fingerprint));
        fs::remove_file(&stray).unwrap();
        if is_stream_next {
            pair.edit(30_000, 25_000, b"after the change");
            pair.send(&mut target).unwrap();
        }
        let found = target.inspect(&bundle).unwrap()[1];
        assert_eq!(found.mark, Some(Mark::Copy(at(pair.round))));
        assert!(found.seal == Some(found.fingerprint) && pair.is_applied());
        pair.log(&mut target);
    }
}

#[test]
fn a_log_is_stale_once_any_volume_has_changed_without_it() {
    type Change = fn(&mut Copy);
    let changes: [Change; 3] = [
        |copy| copy.begin_writing(2).unwrap(),
        |copy| copy.begin_writing(2).and_then(|()| copy.mark(at(1))).unwrap(),
        |copy| {
            let (mut inventory, mut stream) = (Vec::new(), Vec::new());
            copy.inventory(&mut inventory).unwrap();
            let original = Original::from_inventory(&copy.root, &mut inventory.as_slice());
            original.unwrap().difference(&mut stream, None).unwrap();
            copy.round(&mut stream.as_slice(), at(2)).unwrap();
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let (_home, pair, _) = logged();
        let (bundle, log) = (standby_dirs(&pair.home), pair.logs().remove(0));
        let (hidden, before) = (pair.home.join("hidden"), standby_files(&pair.home));
        fs::rename(&log, &hidden).unwrap();
        change(&mut Copy::open_without_log(&bundle[0].data, &bundle[0].meta_dir).unwrap());
        let marks = pair.marks();
        fs::rename(&hidden, &log).unwrap();
        assert_eq!(pair.marks(), marks, "change {number}");
        Target::open(&bundle).unwrap();
        assert!(standby_files(&pair.home) == before && pair.logs().is_empty(), "change {number}");
    }
}

#[test]
fn a_log_ends_before_a_damaged_record() {
    let (_home, mut pair, mut target) = logged();
    let expected = pair.files();
    (0..2).for_each(|_| pair.log(&mut target));
    let log = File::options().write(true).open(&pair.logs()[0]).unwrap();
    log.write_all_at(b"torn", 3 * 4096 + 50).unwrap();
    assert_eq!(pair.marks(), [Some(Mark::Copy(at(3))); 2]);
    target.apply_log().unwrap();
    assert!(standby_files(&pair.home) == expected);
    assert!(matches!(pair.send(&mut target), Err(Error::BasisMismatch)));
}

#[test]
fn a_volume_that_is_not_mounted_catches_up_later() {
    let (_home, pair, _) = logged();
    let (bundle, hidden) = (standby_dirs(&pair.home), pair.home.join("hidden"));
    let directory = pair.home.join("two");
    fs::rename(&directory, &hidden).unwrap();
    fs::create_dir(&directory).unwrap();
    std::os::unix::fs::symlink("not-mounted", &bundle[1].data).unwrap();
    inspect(&bundle[..1]).unwrap();
    Target::open(&bundle[..1]).unwrap();
    remove_unused_logs(&pair.home);
    fs::remove_dir_all(&directory).unwrap();
    fs::rename(&hidden, &directory).unwrap();
    assert_eq!(pair.marks(), [Some(Mark::Copy(at(3))); 2]);
    assert_eq!(Target::open(&bundle).unwrap().position(), Some(at(3)));
    assert!(pair.is_applied() && pair.logs().is_empty());
}

#[test]
fn a_log_is_removed_with_its_last_volume() {
    let (_home, pair, _) = logged();
    for (name, left) in [("one", 1), ("two", 0)] {
        fs::remove_dir_all(pair.home.join(name)).unwrap();
        apply_logs(&pair.home).unwrap();
        remove_unused_logs(&pair.home);
        assert!(pair.logs().len() == left && !pair.home.join(name).exists());
    }
}

#[test]
fn a_log_is_not_removed_because_it_was_opened_before_it_had_a_header() {
    let (_home, pair, _) = logged();
    let path = pair.logs().remove(0);
    let bytes = fs::read(&path).unwrap();
    fs::write(&path, "").unwrap();
    let opened = LogFile::open(&path).unwrap().unwrap();
    fs::write(&path, bytes).unwrap();
    remove_opened_if_unused(&opened).unwrap();
    assert_eq!(pair.marks(), [Some(Mark::Copy(at(3))); 2]);
}

#[test]
fn a_round_is_applied_at_once_without_a_log_or_the_space_for_a_batch() {
    for (directory, free) in [("missing", u64::MAX), ("", 1 << 20)] {
        let (_home, mut pair, _) = logged();
        let mut target = Target::open(&standby_dirs(&pair.home)).unwrap();
        pair.edit(10, 0, b"x");
        let (stream, directory) = (pair.take_round(), pair.home.join(directory));
        target.log_round(&directory, &|_| free, &mut stream.as_slice(), at(4)).unwrap();
        assert!(pair.is_applied() && pair.logs().is_empty());
    }
}

#[test]
fn a_batch_is_bounded_by_the_file_and_by_its_data() {
    let noise = |seed: u64| {
        let hash = |n: u64| twox_hash::XxHash3_64::oneshot_with_seed(seed, &n.to_le_bytes());
        Vec::from_iter((0..15_000).flat_map(|n| hash(n).to_le_bytes()))
    };
    for is_compressible in [false, true] {
        let (_home, mut pair, mut target) = logged();
        let is_applied = |seed: u64| {
            let bytes = if is_compressible { vec![seed as u8; 1 << 20] } else { noise(seed) };
            pair.edit(0, 0, &bytes);
            pair.send(&mut target).unwrap();
            pair.is_applied()
        };
        let count = (1..10).position(is_applied);
        assert!(count.is_some_and(|count| count > 0), "{count:?}");
        assert_eq!(fs::metadata(&pair.logs()[0]).unwrap().len(), 2 << 20);
    }
}

#[test]
fn a_truncated_round_is_not_logged() {
    let (_home, mut pair, mut target) = logged();
    let expected = pair.files();
    pair.edit(10, 0, b"x");
    let stream = pair.take_round();
    let mut truncated = &stream[..stream.len() - 1];
    assert!(target.log_round(&pair.home, &|_| u64::MAX, &mut truncated, at(4)).is_err());
    assert!(standby_files(&pair.home) == expected && target.position() == Some(at(3)));
}
