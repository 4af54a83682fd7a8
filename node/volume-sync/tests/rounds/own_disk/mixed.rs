//! Bundles with subvolumes on btrfs and plain directories on ext4. `SHOAL_SEEDS` sets the number of seeds of the random test.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use membership::id::NodeId;
use shoal_volume_sync::{
    Bases, Dirs, Error, MixedRound, MixedSource, Position, Target, btrfs, inspect, unmark,
};

use super::random::{alias, change_existing};
use super::{Disk, count_snapshots, replicated, run};
use crate::random::{Rng, change};

/// A btrfs and an ext4.
struct Disks {
    btrfs: Disk,
    ext4: PathBuf,
}

impl Disks {
    fn new() -> Self {
        let btrfs = Disk::new("");
        let top = btrfs.0.path();
        run(top, "truncate -s 200M ext4.image; mkfs.ext4 -q -b 4096 -I 256 ext4.image");
        run(top, "mkdir ext4; mount -o loop ext4.image ext4");
        Self { ext4: top.join("ext4"), btrfs }
    }

    /// Creates a sized volume for each `s` in `kinds`, and a plain one for each `p`.
    fn bundle(&self, host: &str, kinds: &str) -> Vec<Dirs> {
        let create = |(index, kind)| {
            let name = format!("{host}{index}");
            if kind == 's' {
                return self.btrfs.volume(&name);
            }
            let dir = self.ext4.join(name);
            fs::create_dir_all(dir.join("data")).unwrap();
            Dirs { data: dir.join("data"), meta_dir: dir.join("meta") }
        };
        kinds.chars().enumerate().map(create).collect()
    }
}

/// A stream from a writer to a standby.
struct Link {
    source: MixedSource,
    target: Target,
    writer: Vec<Dirs>,
    standby: Vec<Dirs>,
    /// The standby has named a snapshot for every volume that has them on the writer.
    is_resumed: bool,
    /// Where the standby logs small rounds, if it does.
    log: Option<PathBuf>,
}

impl Link {
    fn open(writer: &[Dirs], standby: &[Dirs], verify: bool) -> Self {
        let (bases, target) = (Bases::find(writer).unwrap(), Target::open(standby).unwrap());
        let respond = |target: &Target, ids: &[u64]| {
            let mut response = Vec::new();
            target.resume(ids, &mut response).map(|()| response).unwrap()
        };
        let mut sized = (0..writer.len()).filter(|index| !bases.scanned().contains(index));
        let is_resumed = sized.all(|index| {
            let one = Target::open(&standby[index..=index]).unwrap();
            respond(&one, &bases.ids()) != respond(&one, &[])
        });
        let response = respond(&target, &bases.ids());
        let name = standby[0].data.as_os_str().as_encoded_bytes();
        let peer = NodeId(name.iter().copied().map(u128::from).sum());
        let source =
            MixedSource::new(writer, bases, peer, &mut response.as_slice(), verify, |plain| plain);
        let (writer, standby) = (writer.to_vec(), standby.to_vec());
        Self { source: source.unwrap(), target, writer, standby, is_resumed, log: None }
    }

    /// Returns a link whose next round needs no freeze.
    fn settled(writer: &[Dirs], standby: &[Dirs]) -> Self {
        let mut link = Self::open(writer, standby, false);
        wait_for_clock();
        link.round();
        link
    }

    /// Runs `before_freeze` if the round needs a freeze.
    fn take(&mut self, max_age: Duration, before_freeze: impl FnOnce()) -> MixedRound {
        self.source.prepare(max_age).unwrap().unwrap_or_else(|| {
            before_freeze();
            self.source.lock().unwrap().read(None, None).unwrap()
        })
    }

    fn write(&mut self, round: MixedRound) -> Vec<u8> {
        let mut stream = Vec::new();
        self.source.write(round, true, &mut stream).unwrap();
        stream
    }

    fn apply(&mut self, mut stream: &[u8]) -> Result<(), Error> {
        let round = self.target.position().map_or(1, |position| position.round + 1);
        let position = Position { epoch: 1, round };
        match &self.log {
            Some(log) => self.target.log_round(log, &|_| u64::MAX, &mut stream, position),
            None => self.target.round_within(u64::MAX, &mut stream, position),
        }
    }

    fn send(&mut self, round: MixedRound) {
        let stream = self.write(round);
        self.apply(&stream).unwrap();
    }

    /// Runs a round, and asserts that both sides are equal.
    fn round(&mut self) {
        let round = self.take(Duration::ZERO, || {});
        self.send(round);
        self.assert_equal();
    }

    fn assert_equal(&mut self) {
        self.target.apply_log().unwrap();
        for (writer, standby) in self.writer.iter().zip(&self.standby) {
            let (expected, actual) = (replicated(&writer.data), replicated(&standby.data));
            for name in expected.keys().chain(actual.keys()) {
                assert!(expected.get(name) == actual.get(name), "{name:?} differs in {standby:?}");
            }
        }
    }

    fn catch_up(&mut self) -> u64 {
        let mut stream = Vec::new();
        let bytes = self.source.catch_up(&mut stream).unwrap();
        self.target.catch_up(&mut stream.as_slice()).unwrap();
        bytes
    }

    /// The file `count` of each standby copy.
    fn counts(&self) -> Vec<u64> {
        self.standby.iter().map(|dirs| read_count(&dirs.data)).collect()
    }
}

/// Lets the clock for timestamps advance, so that a pre-scan settles the stamps of earlier writes.
fn wait_for_clock() {
    std::thread::sleep(Duration::from_millis(30));
}

fn write_count(volume: &Dirs, count: u64) {
    run(&volume.data, &format!("echo {count} >>count"));
}

fn read_count(data: &Path) -> u64 {
    let text = fs::read_to_string(data.join("count")).unwrap_or_default();
    text.lines().last().map_or(0, |line| line.parse().unwrap())
}

#[test]
fn the_changes_of_one_sized_volume_need_no_freeze_and_can_be_logged() {
    let disks = Disks::new();
    let (writer, standby) = (disks.bundle("a", "psp"), disks.bundle("b", "psp"));
    writer.iter().for_each(|volume| write_count(volume, 1));
    let mut link = Link::settled(&writer, &standby);
    assert_eq!([0, 1, 2].map(|index| link.source.needs_freeze_of(index)), [true, false, true]);
    assert!(link.source.prepare(Duration::ZERO).unwrap().unwrap().is_redundant());
    link.log = Some(disks.ext4.clone());
    for count in 2..5 {
        write_count(&writer[1], count);
        let round = link.take(Duration::ZERO, || panic!("the round needs a freeze"));
        link.send(round);
    }
    assert_eq!(link.counts(), [1, 1, 1]);
    assert_eq!([0, 1].map(|index| link.target.follows_snapshots(index)), [false, true]);
    assert!(link.target.scrubbed_ago(1).is_some() && link.target.verified_ago().is_none());
    drop(link);

    let mut link = Link::open(&writer, &standby, false);
    assert!(link.is_resumed && link.counts() == [1, 4, 1]);
    link.round();
}

#[test]
fn the_snapshot_is_taken_again_only_if_a_plain_volume_changes_before_the_freeze() {
    let disks = Disks::new();
    let (writer, standby) = (disks.bundle("a", "sp"), disks.bundle("b", "sp"));
    run(&writer[1].data, "mkdir dir; touch dir/old");
    let mut link = Link::settled(&writer, &standby);
    for (count, script) in (1..).zip(["true", "echo more >>dir/old", "rm dir/old", "mv dir new"]) {
        writer.iter().for_each(|volume| write_count(volume, count));
        wait_for_clock();
        let round = link.take(Duration::ZERO, || {
            write_count(&writer[0], 100 + count);
            run(&writer[1].data, script);
        });
        // The snapshot is read after the thaw.
        write_count(&writer[0], 200 + count);
        link.send(round);
        let expected = if script == "true" { count } else { 100 + count };
        assert_eq!(link.counts(), [expected, count], "{script}");
    }
}

#[test]
fn rounds_are_of_one_moment_while_a_database_and_a_plain_library_are_written() {
    assert_rounds_of_one_moment("sp");
}

#[test]
fn rounds_are_of_one_moment_while_a_database_and_a_sized_library_are_written() {
    assert_rounds_of_one_moment("ssp");
}

#[test]
fn an_upload_between_the_prescan_and_the_snapshot_is_in_the_round_as_a_whole() {
    let disks = Disks::new();
    let (writer, standby) = (disks.bundle("a", "sp"), disks.bundle("b", "sp"));
    let mut link = Link::settled(&writer, &standby);
    let mut other = Link::open(&writer, &disks.bundle("c", "sp"), false);
    std::thread::scope(|scope| {
        // The round waits for this lock after its pre-scan. If it is not there yet, it sees the upload earlier.
        let locked = other.source.lock().unwrap();
        scope.spawn(|| {
            let round = link.take(Duration::ZERO, || {});
            link.send(round);
        });
        std::thread::sleep(Duration::from_millis(300));
        writer.iter().rev().for_each(|volume| write_count(volume, 1));
        drop(locked);
    });
    assert_eq!(link.counts(), [1, 1]);
}

/// Each upload is stored in the second volume, and then recorded in the first.
fn assert_rounds_of_one_moment(kinds: &str) {
    let disks = Disks::new();
    let (writer, standby) = (disks.bundle("a", kinds), disks.bundle("b", kinds));
    let mut link = Link::settled(&writer, &standby);
    // Holding this stands for a freeze of the library's writer.
    let library = std::sync::Mutex::new(());
    std::thread::scope(|scope| {
        let rounds = scope.spawn(|| {
            for _ in 0..40 {
                let round = link.source.prepare(Duration::ZERO).unwrap().unwrap_or_else(|| {
                    let (source, _frozen) = (link.source.lock().unwrap(), library.lock().unwrap());
                    source.read(None, None).unwrap()
                });
                link.send(round);
                let [rows, files, ..] = link.counts()[..] else { unreachable!() };
                assert!(files == rows || files == rows + 1, "{rows} rows and {files} files");
            }
        });
        let mut rng = Rng(1);
        for count in (1_u64..).take_while(|_| !rounds.is_finished()) {
            let store = |volume: &Dirs| {
                let draft = volume.data.join("draft");
                fs::write(&draft, count.to_string()).unwrap();
                fs::File::open(&draft).unwrap().sync_all().unwrap();
                fs::rename(&draft, volume.data.join("count")).unwrap();
                fs::File::open(&volume.data).unwrap().sync_all().unwrap();
            };
            let running = library.lock().unwrap();
            store(&writer[1]);
            drop(running);
            store(&writer[0]);
            // The database keeps writing between two uploads.
            let next = Instant::now() + Duration::from_millis(rng.below(300));
            while Instant::now() < next {
                store(&writer[0]);
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    });
    link.round();
}

#[test]
fn several_sized_volumes_are_captured_in_the_freeze_unless_only_one_has_changed() {
    let disks = Disks::new();
    let (writer, standby) = (disks.bundle("a", "sps"), disks.bundle("b", "sps"));
    let mut link = Link::settled(&writer, &standby);
    assert!((0..3).all(|index| link.source.needs_freeze_of(index)));
    assert!(link.source.prepare(Duration::ZERO).unwrap().unwrap().is_redundant());
    write_count(&writer[2], 1);
    let round = link.take(Duration::ZERO, || panic!("the round needs a freeze"));
    link.send(round);
    assert_eq!(link.counts(), [0, 0, 1]);
    write_count(&writer[0], 2);
    write_count(&writer[2], 2);
    let round = link.take(Duration::ZERO, || write_count(&writer[2], 3));
    link.send(round);
    assert_eq!(link.counts(), [2, 0, 3]);
}

#[test]
fn failed_freezes_leave_no_snapshots_and_keep_the_one_to_resume_from() {
    let disks = Disks::new();
    let (writer, standby) = (disks.bundle("a", "sp"), disks.bundle("b", "sp"));
    let mut link = Link::settled(&writer, &standby);
    for count in 1..20 {
        writer.iter().for_each(|volume| write_count(volume, count));
        assert!(link.source.prepare(Duration::ZERO).unwrap().is_none());
        let failed = link.source.lock().unwrap().read(None, Some(Instant::now()));
        assert!(matches!(failed, Err(Error::Timeout)), "{failed:?}");
    }
    assert!(count_snapshots(&writer[0]) <= 4);
    drop(link);
    let mut link = Link::open(&writer, &standby, false);
    assert!(link.is_resumed);
    link.round();
}

#[test]
fn a_catch_up_carries_only_the_plain_volumes_and_changes_no_copy() {
    let disks = Disks::new();
    let (writer, standby) = (disks.bundle("a", "sp"), disks.bundle("b", "sp"));
    let mut link = Link::settled(&writer, &standby);
    writer.iter().for_each(|volume| run(&volume.data, "head -c 1M /dev/urandom >large"));
    wait_for_clock();
    let before = inspect(&standby).unwrap();
    assert_eq!(link.catch_up(), 1 << 20);
    assert_eq!(inspect(&standby).unwrap(), before);
    let round = link.take(Duration::ZERO, || {});
    assert_eq!(round.scanned().changed_bytes, 0);
    link.send(round);
    link.assert_equal();
}

#[test]
fn standbys_share_a_snapshot_unless_it_is_older_than_the_plain_volumes() {
    let disks = Disks::new();
    let [writer, newer, older] = ["a", "b", "c"].map(|host| disks.bundle(host, "sp"));
    let (mut first, mut second) = (Link::settled(&writer, &newer), Link::settled(&writer, &older));
    for (count, has_upload) in [(10, true), (20, false)] {
        write_count(&writer[0], count);
        wait_for_clock();
        first.round();
        write_count(&writer[0], count + 1);
        if has_upload {
            write_count(&writer[1], 1);
            wait_for_clock();
        }
        let round = second.take(Duration::MAX, || {});
        second.send(round);
        assert_eq!(second.counts(), [count + u64::from(has_upload), 1]);
    }
    first.round();
    // After a failover, one standby fetches from the other.
    let mut fetch = Link::open(&newer, &older, false);
    assert!(fetch.is_resumed);
    fetch.round();
}

#[test]
fn the_scrub_finds_a_damaged_block_beside_a_plain_volume() {
    let (disks, other) = (Disks::new(), Disks::new());
    let (writer, standby) = (disks.bundle("a", "ps"), other.bundle("b", "ps"));
    run(&writer[1].data, "yes needle | head -c 64K >table");
    drop(Link::settled(&writer, &standby));
    run(
        other.btrfs.0.path(),
        "grep -abo needle image | cut -d: -f1 | sed -n 5000p >at; printf x | dd of=image bs=1 seek=$(cat at) conv=notrunc",
    );
    let mut link = Link::open(&writer, &standby, true);
    assert!(link.is_resumed && link.source.is_verifying());
    let round = link.take(Duration::ZERO, || {});
    let stream = link.write(round);
    assert!(matches!(link.apply(&stream), Err(Error::Differs(_))));
    Link::open(&writer, &standby, false).round();
    assert!(inspect(&standby).unwrap().iter().all(|found| !found.is_damaged));
}

#[test]
fn copies_equal_the_volumes_after_random_changes() {
    let seeds = std::env::var("SHOAL_SEEDS").map_or(4, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        // In the last two, the conversion of a volume has reached only one of the hosts.
        let kinds = [("sp", "sp"), ("psps", "psps"), ("ps", "ss"), ("sp", "pp")];
        let (disks, (here, there)) = (Disks::new(), kinds[seed as usize % kinds.len()]);
        let (mut writer, mut standby) = (disks.bundle("a", here), disks.bundle("b", there));
        disks.btrfs.volume("empty");
        let (mut link, mut rng) = (Link::open(&writer, &standby, false), Rng(seed));
        link.round();
        let change_bundle = |bundle: &[Dirs], rng: &mut Rng, has_snapshots: bool| {
            for volume in bundle {
                let root = alias(&disks.btrfs, volume);
                for _ in 0..rng.below(2) * rng.below(20) {
                    change(&root, rng);
                    // Some of these are only for a volume that has snapshots on both hosts.
                    if has_snapshots && btrfs::is_subvolume(&volume.data) {
                        let _ = change_existing(&root, rng);
                    }
                }
            }
            if rng.below(3) > 0 {
                wait_for_clock();
            }
        };
        let change_some =
            |bundle: &[Dirs], rng: &mut Rng| change_bundle(bundle, rng, here == there);
        for _ in 0..20 {
            change_some(&writer, &mut rng);
            match rng.below(10) {
                0 | 1 => {
                    let (before, round) =
                        (inspect(&standby).unwrap(), link.take(Duration::ZERO, || {}));
                    let stream = link.write(round);
                    let cut = rng.below(stream.len() as u64) as usize;
                    assert!(link.apply(&stream[..cut]).is_err(), "seed {seed}");
                    assert_eq!(inspect(&standby).unwrap(), before, "seed {seed}");
                    link = Link::open(&writer, &standby, true);
                    assert!(link.is_resumed || there == "pp", "seed {seed}");
                }
                2 => {
                    unmark(&standby).unwrap();
                    change_bundle(&standby, &mut rng, false);
                    link = Link::open(&writer, &standby, false);
                    for _ in 0..2 {
                        let mut stream = Vec::new();
                        link.source.fill(&mut stream).unwrap();
                        link.target.fill(&mut stream.as_slice(), &mut |_| {}).unwrap();
                        change_some(&writer, &mut rng);
                    }
                }
                3 | 4 => {
                    link.catch_up();
                    change_some(&writer, &mut rng);
                }
                5 if here == there => {
                    link.source.distrust_recent();
                    link.round();
                    let sums =
                        Vec::from_iter(inspect(&writer).unwrap().iter().map(|it| it.fingerprint));
                    Target::open(&writer).unwrap().seal(Position::default(), &sums).unwrap();
                    link.target.begin_writing(1).unwrap();
                    (writer, standby) = (standby, writer);
                    link = Link::open(&writer, &standby, false);
                    assert!(link.is_resumed, "seed {seed}");
                }
                _ => {}
            }
            link.log = (rng.below(2) == 0).then(|| disks.ext4.clone());
            if rng.below(3) == 0 {
                // A change that comes between the snapshot and the freeze may have to wait for the next round.
                let round = link.take(Duration::ZERO, || change_some(&writer, &mut rng));
                link.send(round);
            }
            link.round();
        }
    }
}
