//! The log of a standby whose copy is a subvolume, and what small rounds write to a standby's disk.

use std::fs;
use std::path::Path;
use std::time::Duration;

use shoal_volume_sync::{Dirs, Original, Position, Target};

use super::{Disk, Link, count_snapshots, replicated, run};

/// As many as a batch of a plain volume has at one per second.
const ROUNDS: u64 = 30;

fn log(target: &mut Target, directory: &Path, mut stream: &[u8], round: u64) {
    target.log_round(directory, &|_| u64::MAX, &mut stream, Position { epoch: 0, round }).unwrap();
}

#[test]
fn logged_rounds_take_no_snapshots_and_a_new_stream_continues_after_them() {
    let disk = Disk::new("");
    let (writer, standby) = (disk.volume("a"), disk.volume("b"));
    run(&writer.data, "echo first >table");
    let mut link = Link::open(&writer, &standby);
    link.round();
    let before = (replicated(&standby.data), count_snapshots(&standby));
    for round in 1..4 {
        run(&writer.data, "echo more >>table");
        let (stream, _) = link.write(Duration::ZERO);
        log(&mut link.target, disk.0.path(), &stream, round);
    }
    assert!((replicated(&standby.data), count_snapshots(&standby)) == before);
    assert!(link.target.follows_snapshots(0) && link.target.verified_ago().is_some());
    drop(link);

    let mut link = Link::open_bundle(&[(&writer, &standby)], true);
    assert!(link.is_resumed && replicated(&standby.data) == replicated(&writer.data));
    // A first round is never logged, so the slice of the scrub comes with the second.
    let (capture, mut stream) =
        (link.source.capture(Duration::ZERO, &mut |take| take()), Vec::new());
    link.source.write(capture.unwrap(), false, &mut stream).unwrap();
    link.apply(&stream).unwrap();
    run(&writer.data, "echo more >>table");
    let (stream, _) = link.write(Duration::ZERO);
    log(&mut link.target, disk.0.path(), &stream, 1);
    assert!(replicated(&standby.data) == replicated(&writer.data), "a slice is compared at once");
}

/// Returns the bytes and the flushes that the disk of `host` has received.
fn written(host: &Path) -> (u64, u64) {
    let device = rustix::fs::stat(host).unwrap().st_dev;
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).unwrap();
    let fields = Vec::from_iter(stat.split_whitespace().map(|field| field.parse::<u64>().unwrap()));
    (fields[6] * 512, fields[15])
}

/// Prints the cost of a round without and with the log, and asserts that the log saves most of it.
#[allow(clippy::print_stderr, reason = "the measurement is shown with --nocapture")]
fn compare_wear(host: &Path, target: &mut Target, mut append: impl FnMut() -> Vec<u8>) {
    // The first logged round creates the log.
    for round in 1..3 {
        log(target, host, &append(), round);
    }
    target.apply_log().unwrap();
    let mut round = 2;
    let [logged, direct] = [true, false].map(|is_logged| {
        run(host, "sync -f .");
        let before = written(host);
        for _ in 0..ROUNDS {
            round += 1;
            if is_logged {
                log(target, host, &append(), round);
            } else {
                let position = Position { epoch: 0, round };
                target.round_within(u64::MAX, &mut append().as_slice(), position).unwrap();
            }
        }
        let since = |now: (u64, u64)| (now.0 - before.0, now.1 - before.1);
        let rounds = since(written(host));
        target.apply_log().unwrap();
        run(host, "sync -f .");
        let all = since(written(host));
        eprintln!(
            "log: {is_logged}; bytes and flushes of {ROUNDS} rounds: {rounds:?}; in all: {all:?}"
        );
        all
    });
    assert!(logged.0 * 4 < direct.0 && logged.1 * 4 < direct.1, "{logged:?}, {direct:?}");
}

#[test]
fn the_log_saves_most_writes_of_small_rounds() {
    let disk = Disk::new("");
    let (host, writer) = (disk.0.path().join("host"), disk.volume("a"));
    let mkfs = "mkfs.ext4 -q -b 4096 -E lazy_itable_init=0,lazy_journal_init=0 host.ext4";
    // Periodic commits would make the result depend on the time.
    let mount = "mkdir host; mount -o loop,commit=600 host.ext4 host";
    run(disk.0.path(), &format!("truncate -s 400M host.ext4; {mkfs}; {mount}"));
    let append = || run(&writer.data, "printf '%100s\\n' >>table");
    let dirs = |name: &str| Dirs {
        data: host.join(name).join("data"),
        meta_dir: host.join(name).join("meta"),
    };

    let mut original = Original::new(&writer.data);
    compare_wear(&host, &mut Target::open(&[dirs("plain")]).unwrap(), || {
        append();
        let mut stream = Vec::new();
        let difference = original.difference(&mut stream, None).unwrap();
        original.accept(difference);
        stream
    });

    run(&host, "fallocate -l 256M image; mkfs.btrfs -q --nodiscard --metadata single image");
    run(&host, "mkdir sized; mount -o loop,noatime,nodiscard image sized");
    run(&host, "btrfs subvolume create sized/data");
    let Link { mut source, mut target, .. } = Link::open(&writer, &dirs("sized"));
    compare_wear(&host, &mut target, || {
        append();
        let (capture, mut stream) =
            (source.capture(Duration::ZERO, &mut |take| take()), Vec::new());
        source.write(capture.unwrap(), true, &mut stream).unwrap();
        stream
    });
}
