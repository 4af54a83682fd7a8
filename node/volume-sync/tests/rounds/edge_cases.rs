//! Edge cases: misleading timestamps, invalid streams and full disks.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use nix::libc;
use shoal_volume_sync::{Copy, Dirs, Error, Mark, Original, Position, Source, Target};

use crate::pair::Pair;

/// Replicates until the pre-scan finds no changes, which requires stamps to be a few milliseconds old.
fn settle(pair: &mut Pair) {
    let started = Instant::now();
    while pair.original.prescan().unwrap() {
        assert!(started.elapsed() < Duration::from_secs(30), "the volume never settles");
        pair.replicate_and_accept();
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
#[allow(unsafe_code, reason = "mmap has no safe interface")]
fn mmap_writes_are_detected() {
    let mut pair = Pair::new();
    fs::write(pair.at("mapped"), vec![1; 3 * 4096]).unwrap();
    let file = File::options().read(true).write(true).open(pair.at("mapped")).unwrap();
    // SAFETY: a new mapping within the file's length, at an address that the kernel chooses.
    let memory = unsafe {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        libc::mmap(std::ptr::null_mut(), 4096, access, libc::MAP_SHARED, file.as_raw_fd(), 0)
    };
    assert_ne!(memory, libc::MAP_FAILED);
    let memory = memory.cast::<u8>();
    for value in 2..12 {
        pair.original.prescan().unwrap();
        // SAFETY: the memory is mapped, and nothing else in this process accesses it.
        unsafe { memory.write_volatile(value) };
        let mut stream = Vec::new();
        let difference = pair.original.difference(&mut stream, None).unwrap();
        // The page has not been written back since, so this write does not update the timestamp.
        // SAFETY: as above.
        unsafe { memory.add(1).write_volatile(value) };
        pair.copy.round(&mut stream.as_slice(), Position::default()).unwrap();
        pair.original.accept(difference);
        pair.replicate_and_accept();
        if value % 4 == 0 {
            settle(&mut pair);
        }
    }
    // SAFETY: nothing uses it any more.
    unsafe { libc::munmap(memory.cast(), 4096) };
}

#[test]
fn change_with_restored_mtime_is_detected() {
    let mut pair = Pair::new();
    fs::write(pair.at("file"), "before").unwrap();
    settle(&mut pair);
    let time = fs::metadata(pair.at("file")).unwrap().modified().unwrap();
    let file = File::options().write(true).open(pair.at("file")).unwrap();
    for text in ["after ", "later ", "latest"] {
        // These writes are faster than the file system's clock ticks.
        file.write_all_at(text.as_bytes(), 0).unwrap();
        file.set_modified(time).unwrap();
        pair.replicate_and_accept();
        assert_eq!(fs::read_to_string(pair.in_copy("file")).unwrap(), text);
    }
    settle(&mut pair);
    assert!(!pair.original.prescan().unwrap());
}

#[test]
fn a_damaged_stream_changes_nothing() {
    let mut pair = Pair::in_memory();
    fs::write(pair.at("file"), vec![7; 50_000]).unwrap();
    pair.replicate_and_accept();
    let position = pair.copy.position();
    fs::write(pair.at("file"), (0..50_000).map(|n| (n % 251) as u8).collect::<Vec<_>>()).unwrap();
    let mut stream = Vec::new();
    pair.original.difference(&mut stream, None).unwrap();
    let mut refused = 0;
    for at in (0..stream.len()).step_by(stream.len() / 150 + 1) {
        let mut damaged = stream.clone();
        damaged[at] ^= 0x10;
        let bad = [&damaged[..], &stream[..at]].map(|mut bad| {
            let result = pair.copy.round(&mut bad, Position { epoch: 9, round: 9 });
            assert!(result.is_err(), "byte {at}");
            result.unwrap_err()
        });
        refused += bad.len();
        assert_eq!(pair.copy.position(), position);
        assert_eq!(fs::read(pair.in_copy("file")).unwrap(), [7; 50_000]);
    }
    assert!(refused > 100);
    assert!(matches!(
        pair.copy.round(&mut &b"shoalD\x02 of a later version"[..], Position::default()),
        Err(Error::Version { found: 2, known: 1 })
    ));
    pair.copy.round(&mut stream.as_slice(), Position::default()).unwrap();
    pair.assert_equal();
}

#[test]
fn mark_tracks_the_directory_state() {
    let mut pair = Pair::in_memory();
    let meta_dir = pair.dir.path().join("beside");
    assert_eq!(Copy::mark_of(&meta_dir).unwrap(), None);
    fs::write(pair.at("file"), "text").unwrap();
    let mut stream = Vec::new();
    let difference = pair.original.difference(&mut stream, None).unwrap();
    let mut reported = 0;
    pair.copy.fill(&mut stream.as_slice(), &mut |bytes| reported = bytes).unwrap();
    assert_eq!(reported, stream.len() as u64);
    assert_eq!(Copy::mark_of(&meta_dir).unwrap(), Some(Mark::Filling));
    assert_eq!(pair.copy.position(), None);
    pair.original.accept(difference);
    // Even an empty round turns the filled directory into a consistent copy.
    pair.replicate_and_accept();
    let position = Position { epoch: 1, round: 1 };
    assert_eq!(Copy::mark_of(&meta_dir).unwrap(), Some(Mark::Copy(position)));

    // A handover: the copy becomes the writer, and the old original becomes the copy.
    pair.copy.begin_writing(2).unwrap();
    assert_eq!(Copy::mark_of(&meta_dir).unwrap(), Some(Mark::Written { epoch: 2 }));
    assert_eq!(pair.copy.position(), None);
    let mut old = Copy::open(&pair.at(""), &pair.dir.path().join("beside it")).unwrap();
    old.mark(position).unwrap();
    fs::write(pair.in_copy("file"), "new text").unwrap();
    let mut inventory = Vec::new();
    old.inventory(&mut inventory).unwrap();
    let mut original =
        Original::from_inventory(&pair.in_copy(""), &mut inventory.as_slice()).unwrap();
    let mut stream = Vec::new();
    assert_eq!(original.difference(&mut stream, None).unwrap().changed_bytes, 8);
    old.round(&mut stream.as_slice(), Position { epoch: 2, round: 1 }).unwrap();
    pair.assert_equal();
}

#[test]
fn difference_fails_on_timeout_or_broken_output() {
    let mut pair = Pair::in_memory();
    fs::write(pair.at("file"), "text").unwrap();
    let late = pair.original.difference(&mut Vec::new(), Some(Instant::now()));
    assert!(matches!(late, Err(Error::Timeout)));

    struct Broken;
    impl Write for Broken {
        fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
            Err(std::io::ErrorKind::ConnectionReset.into())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let broken = pair.original.difference(&mut Broken, None);
    assert!(matches!(broken, Err(Error::Stream(_))));
}

/// The data compresses to almost nothing, so a disk could accept the stream and still have no space to apply it.
#[test]
fn copy_growth_is_limited() {
    let mut pair = Pair::in_memory();
    let mut round = 0;
    let mut within = |pair: &mut Pair, max_growth: u64| {
        pair.original.prescan().unwrap();
        let mut stream = Vec::new();
        let difference = pair.original.difference(&mut stream, None).unwrap();
        assert!(stream.len() < 100_000, "{}", stream.len());
        round += 1;
        let result = pair.copy.round_within(
            max_growth,
            &mut stream.as_slice(),
            Position { epoch: 1, round },
        );
        match result {
            Ok(()) => pair.original.accept(difference),
            Err(error) => assert!(error.is_full(), "{error}"),
        }
        pair.copy.position().is_some_and(|position| position.round == round)
    };
    fs::write(pair.at("text"), "shoal\n".repeat(500_000)).unwrap();
    assert!(!within(&mut pair, 2_900_000));
    assert!(!pair.in_copy("text").exists());
    assert!(within(&mut pair, 3_100_000));
    // Overwriting or replacing a file needs no extra space.
    fs::write(pair.at("text"), "fish!\n".repeat(500_000)).unwrap();
    assert!(within(&mut pair, 0));
    fs::write(pair.at("next"), "coral\n".repeat(500_000)).unwrap();
    fs::rename(pair.at("next"), pair.at("text")).unwrap();
    assert!(within(&mut pair, 0));
    fs::write(pair.at("more"), "coral\n".repeat(500_000)).unwrap();
    assert!(!within(&mut pair, 2_900_000));
    assert!(within(&mut pair, 3_100_000));
    pair.assert_equal();
}

#[test]
fn a_hard_link_survives_the_rename_of_its_directory() {
    let mut pair = Pair::in_memory();
    fs::create_dir(pair.at("z")).unwrap();
    fs::write(pair.at("file"), "text").unwrap();
    fs::hard_link(pair.at("file"), pair.at("z/link")).unwrap();
    for (from, to) in [("z", "a"), ("a", "b"), ("b", "z")] {
        settle(&mut pair);
        fs::rename(pair.at(from), pair.at(to)).unwrap();
        pair.replicate_and_accept();
    }
}

#[test]
fn a_comparison_tells_damage_from_the_writes_since_the_last_round() {
    let directory = crate::pair::in_memory();
    let [writer, standby] = ["writer", "standby"].map(|name| {
        let data = directory.path().join(name);
        [Dirs { meta_dir: data.with_extension("meta"), data }]
    });
    let (table, mut round) = (writer[0].data.join("table"), 0);
    fs::create_dir(&writer[0].data).unwrap();
    fs::write(&table, [[0; 8192], [1; 8192]].concat()).unwrap();
    let mut reconnect_repairs = || {
        let (mut target, mut inventory) = (Target::open(&standby).unwrap(), Vec::new());
        target.inventory(&mut inventory).unwrap();
        let mut source = Source::from_inventory(&writer, &mut inventory.as_slice()).unwrap();
        let (mut catch_up, mut stream) = (vec![], vec![]);
        source.catch_up(&mut catch_up).unwrap();
        target.catch_up(&mut catch_up.as_slice()).unwrap();
        source.difference(&mut stream, None).unwrap();
        round += 1;
        target.round_within(u64::MAX, &mut &stream[..], Position { epoch: 1, round }).unwrap();
        target.take_repair()
    };
    assert_eq!([reconnect_repairs(), reconnect_repairs()], [false, false]);
    let file = File::options().write(true).open(&table).unwrap();
    let later = file.metadata().unwrap().modified().unwrap() + Duration::from_secs(1);
    for (byte, is_damage) in [(2, false), (3, true)] {
        // The second time, the two sides differ although their metadata is the same.
        file.write_all_at(&[byte], 9_000).unwrap();
        file.set_modified(later).unwrap();
        assert_eq!(reconnect_repairs(), is_damage);
    }
    assert!(!reconnect_repairs());
}

#[test]
fn a_directory_that_disappears_while_it_is_sent_is_removed_later() {
    /// Removes a directory when the data that follows it begins to arrive.
    struct Remover(Vec<u8>, Option<std::path::PathBuf>);
    impl Write for Remover {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            if let Some(dir) = self.1.take_if(|_| self.0.len() + bytes.len() > 1_000) {
                fs::remove_dir(dir)?;
            }
            self.0.write(bytes)
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    let (mut pair, mut rng) = (Pair::in_memory(), crate::random::Rng(0));
    fs::create_dir(pair.at("a")).unwrap();
    fs::create_dir(pair.at("b")).unwrap();
    // More than the queue between reading and writing holds.
    let noise = Vec::from_iter((0..4_096).map(|_| rng.below(256) as u8));
    fs::write(pair.at("b/file"), noise.repeat(4_096)).unwrap();
    let mut out = Remover(Vec::new(), Some(pair.at("a")));
    let difference = pair.original.difference(&mut out, None).unwrap();
    pair.copy.fill(&mut out.0.as_slice(), &mut |_| {}).unwrap();
    pair.original.accept(difference);
    assert!(pair.in_copy("a").exists() && !pair.at("a").exists());
    pair.replicate();
}
