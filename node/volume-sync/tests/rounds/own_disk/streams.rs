//! The cost and consistency of rounds, and how streams continue after failures.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use shoal_volume_sync::{
    Bases, Dirs, Error, Position, Relocation, Source, btrfs, damage, find_skipped, inspect, peek,
    release_snapshots,
};

use super::{Disk, Link, Mapping, count_snapshots, replicated, run};

fn start(disk: &Disk) -> (Dirs, Dirs, Link) {
    let (writer, standby) = (disk.volume("a"), disk.volume("b"));
    run(&writer.data, "mkdir dir; head -c 4M /dev/urandom >dir/table; echo small >note");
    let mut link = Link::open(&writer, &standby);
    link.round();
    (writer, standby, link)
}

#[test]
fn a_round_has_only_the_changed_pages() {
    let disk = Disk::new("");
    let (writer, _, mut link) = start(&disk);
    run(&writer.data, "printf x | dd of=dir/table bs=1 seek=3M conv=notrunc");
    assert_eq!(link.round(), 4096);
    let mapping = Mapping::new(&writer.data.join("dir/table"));
    for byte in [1, 2] {
        mapping.write(byte);
        // The kernel writes back a whole folio.
        assert!(link.round() <= 2 << 20);
    }
    for script in [
        "mv dir moved",
        "ln moved/table link",
        "rm moved/table",
        "fallocate -p -o 1M -l 1M link",
        "rm link",
    ] {
        run(&writer.data, script);
        assert_eq!(link.round(), 0, "{script}");
    }
    assert!(link.source.capture(Duration::ZERO, &mut |take| take()).unwrap().is_redundant);
    // This many links do not fit into one item of the tree.
    run(&writer.data, "for n in $(seq 40); do ln note $(printf %0200d $n); done");
    link.round();
    run(&writer.data, "echo more >>note");
    assert_eq!(link.round(), 11);
    let updated = peek(&writer).unwrap().fingerprint;
    assert!(!release_snapshots(&writer.data).unwrap(), "the stream still needs one");
    assert_eq!(peek(&writer).unwrap().fingerprint, updated);
}

#[test]
fn synced_writes_arrive_in_order_without_a_freeze() {
    let disk = Disk::new("");
    let (writer, standby, mut link) = start(&disk);
    run(&writer.data, "truncate -s 8K first second");
    let names = ["first", "second"];
    let files = names.map(|name| File::options().write(true).open(writer.data.join(name)).unwrap());
    std::thread::scope(|scope| {
        let rounds = scope.spawn(|| {
            for _ in 0..15 {
                link.try_round().unwrap();
                let [first, second] = names.map(|name| {
                    u64::from_le_bytes(
                        *fs::read(standby.data.join(name)).unwrap().first_chunk().unwrap(),
                    )
                });
                assert!(first == second || first == second + 1, "{first} and {second}");
            }
        });
        for count in (1_u64..).take_while(|_| !rounds.is_finished()) {
            for file in &files {
                file.write_all_at(&count.to_le_bytes(), 0).and_then(|()| file.sync_data()).unwrap();
            }
        }
    });
    link.round();
}

#[test]
fn a_stream_resumes_after_a_power_cut_and_with_reused_inodes() {
    let disk = Disk::new("");
    let (writer, standby, link) = start(&disk);
    drop(link);
    // A synced write is only in the log of the copied image, which the mount replays.
    let cut_power = || {
        run(
            disk.0.path(),
            "cp image cut; umount disk; cp cut image; mount -o loop,noatime image disk",
        )
    };
    for (before, after) in [
        ("echo new | dd of=dir/table conv=notrunc,fdatasync", "true"),
        ("rm -r dir note; sync -f .", "mkdir dir; truncate -s 4M dir/table; mkdir note"),
        (
            "rm -r dir note; sync -f .",
            "mkdir other; head -c 1M /dev/urandom >dir; echo x >other/table",
        ),
    ] {
        run(&writer.data, before);
        cut_power();
        run(&writer.data, after);
        let mut link = Link::open(&writer, &standby);
        assert!(link.is_resumed);
        link.round();
    }
}

#[test]
fn standbys_continue_from_each_other_after_a_failover() {
    let disk = Disk::new("");
    let (writer, newer, mut first) = start(&disk);
    let older = disk.volume("c");
    let mut second = Link::open(&writer, &older);
    second.round();
    run(&writer.data, "echo one >note");
    first.round();
    run(&writer.data, "echo two >note");
    let (shared, _) = second.write(Duration::MAX);
    second.apply(&shared).unwrap();
    first.round();
    let mut fetch = Link::open(&newer, &older);
    assert!(fetch.is_resumed);
    assert_eq!(fetch.round(), 4);
}

#[test]
fn frequent_rounds_leave_a_limited_number_of_snapshots() {
    let disk = Disk::new("");
    let (writer, standby, mut link) = start(&disk);
    for count in 0..25 {
        run(&writer.data, &format!("echo {count} >note"));
        link.round();
    }
    for volume in [&writer, &standby] {
        let count = count_snapshots(volume);
        assert!((3..=16).contains(&count), "{volume:?}: {count}");
    }
}

#[test]
fn the_scrub_finds_a_damaged_block_and_the_next_stream_repairs_it() {
    let (disk, other) = (Disk::new(""), Disk::new(""));
    let (writer, standby) = (disk.volume("a"), other.volume("b"));
    run(&writer.data, "yes needle | head -c 64K >table");
    Link::open(&writer, &standby).round();
    run(
        other.0.path(),
        "grep -abo needle image | cut -d: -f1 | sed -n 5000p >at; printf x | dd of=image bs=1 seek=$(cat at) conv=notrunc",
    );
    let verify = || Link::open_bundle(&[(&writer, &standby)], true);
    let mut link = verify();
    assert!(link.is_resumed && link.source.is_verifying());
    assert!(matches!(link.try_round(), Err(Error::Differs(_))));
    assert!(peek(&standby).unwrap().is_damaged);
    assert!(Link::open(&writer, &standby).round() > 0);
    assert!(!peek(&standby).unwrap().is_damaged);
    link = verify();
    assert_eq!(link.round(), 0);
    assert!(link.is_resumed && !link.source.is_verifying());
}

#[test]
fn a_change_on_the_standby_is_noticed_before_and_during_a_round() {
    struct Editor<'a>(&'a Dirs);
    impl std::io::Read for Editor<'_> {
        fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
            fs::write(self.0.data.join("dir/extra"), "").map(|()| 0)
        }
    }
    let disk = Disk::new("");
    let (writer, standby, mut link) = start(&disk);
    run(&writer.data, "echo changed >note");
    let (stream, _) = link.write(Duration::ZERO);
    let mut stream = std::io::Read::chain(Editor(&standby), stream.as_slice());
    assert!(matches!(
        link.target.round_within(u64::MAX, &mut stream, Position::default()),
        Err(Error::Modified)
    ));
    assert!(!Link::open(&writer, &standby).is_resumed);

    let standby = disk.volume("c");
    link = Link::open(&writer, &standby);
    link.round();
    run(&standby.data, "echo edited >>dir/table");
    assert!(matches!(link.try_round(), Err(Error::Modified)));
}

#[test]
fn a_bundle_is_captured_in_one_pause_and_may_have_a_plain_standby() {
    let disk = Disk::new("");
    let [data, log, copy] = ["a", "b", "c"].map(|name| disk.volume(name));
    let plain = Dirs { data: disk.0.path().join("plain"), meta_dir: disk.0.path().join("meta") };
    let mut link = Link::open_bundle(&[(&data, &copy), (&log, &plain)], false);
    link.round();
    assert_eq!(Bases::find(&[data.clone(), plain.clone()]).unwrap().scanned(), [1]);
    run(&data.data, "echo 1 >count");
    let alone = link.source.capture(Duration::ZERO, &mut |_| panic!("only one volume has changed"));
    assert!(!alone.unwrap().is_redundant);
    run(&data.data, "echo 1 >count");
    run(&log.data, "echo 0 >count");
    let before = count_snapshots(&data);
    for _ in 0..5 {
        assert!(
            link.source
                .capture(Duration::ZERO, &mut |take| take().and(Err(Error::Thawed)))
                .is_err()
        );
    }
    assert_eq!(count_snapshots(&data), before);
    let capture = link.source.capture(Duration::ZERO, &mut |take| {
        run(&log.data, "echo 1 >count");
        take()
    });
    run(&log.data, "echo 2 >count");
    let mut stream = Vec::new();
    link.source.write(capture.unwrap(), true, &mut stream).unwrap();
    // Each file system has a limit of its own.
    let limit = |dir: &std::path::Path| if dir == plain.meta_dir { 2 } else { 1 << 20 };
    assert!(
        link.target
            .round_within_each(&|dir| limit(dir) - 1, &mut stream.as_slice(), Position::default())
            .unwrap_err()
            .is_full()
    );
    link.target.round_within_each(&limit, &mut stream.as_slice(), Position::default()).unwrap();
    assert_eq!(
        [&copy, &plain].map(|dirs| fs::read_to_string(dirs.data.join("count")).unwrap()),
        ["1\n"; 2]
    );
}

#[test]
fn a_writer_that_cannot_take_snapshots_is_scanned() {
    let (disk, other) = (Disk::new(""), Disk::new(""));
    let (writer, standby) = ([disk.volume("a")], other.volume("b"));
    run(&writer[0].data, "head -c 1M /dev/urandom >table");
    let mut link = Link::open(&writer[0], &standby);
    link.round();
    run(&writer[0].data, "mv table moved");
    // The newest snapshot is current, but no round could be recorded.
    inspect(&writer).unwrap();
    run(&writer[0].data, "mount -o remount,bind,ro ../..");
    assert!(Bases::find(&writer).is_none() && inspect(&writer).is_ok());
    let (mut inventory, mut stream) = (Vec::new(), Vec::new());
    link.target.inventory(&mut inventory).unwrap();
    Source::from_inventory(&writer, &mut inventory.as_slice())
        .unwrap()
        .difference(&mut stream, None)
        .unwrap();
    link.apply(&stream).unwrap();
    assert!(replicated(&writer[0].data) == replicated(&standby.data));
}

#[test]
fn a_standby_without_space_keeps_its_copy_and_frees_outdated_snapshots() {
    let disk = Disk::new("");
    let (writer, standby, mut link) = start(&disk);
    run(&writer.data, "rm note");
    link.round();
    run(&writer.data, "yes | head -c 2M | dd of=dir/table conv=notrunc");
    let (before, (stream, _)) = (peek(&standby).unwrap(), link.write(Duration::ZERO));
    assert!(
        link.target
            .round_within(1 << 20, &mut stream.as_slice(), Position::default())
            .unwrap_err()
            .is_full()
    );
    assert_eq!((peek(&standby).unwrap(), count_snapshots(&standby)), (before, 1));
    link = Link::open(&writer, &standby);
    assert_eq!((link.is_resumed, link.round()), (true, 2 << 20));
}

#[test]
fn a_writeback_error_is_remembered_until_the_data_is_accepted() {
    let (disk, other) = (Disk::new(""), Disk::new(""));
    let (top, standby) = (disk.0.path().join("disk"), other.volume("b"));
    run(&top, "btrfs subvolume create data; echo intact >data/note");
    let writer = Dirs { data: top.join("data"), meta_dir: top.join("meta") };
    let mut link = Link::open(&writer, &standby);
    link.round();
    // The image is sparse, like a thinly provisioned disk whose pool runs out.
    run(disk.0.path(), "mount -o remount,size=$(($(du -k image | cut -f1) + 1024))k \"$PWD\"");
    run(&writer.data, "yes | head -c 16M >table");
    assert!(link.source.capture(Duration::ZERO, &mut |take| take()).is_err());
    assert!(damage::exists(&writer.data, &writer.meta_dir) && !peek(&standby).unwrap().is_damaged);
    run(disk.0.path(), "test -e .shoal-lost-writes-*");
    damage::clear(&writer.data, &writer.meta_dir).unwrap();
    assert!(!damage::exists(&writer.data, &writer.meta_dir));
}

#[test]
fn nested_subvolumes_and_mounts_are_found_without_a_walk() {
    let disk = Disk::new("");
    let (writer, _, _link) = start(&disk);
    for (script, expected) in [
        ("btrfs subvolume create dir/nested", Some("dir/nested")),
        ("rmdir dir/nested; mount -t tmpfs none dir", Some("dir")),
        ("umount dir", None),
    ] {
        run(&writer.data, script);
        assert_eq!(find_skipped(&writer.data).unwrap(), expected.map(Into::into), "{script}");
        assert_eq!(peek(&writer).unwrap().has_skipped, expected.is_some(), "{script}");
    }
}

#[test]
fn a_subvolume_with_too_long_a_path_is_not_relocated() {
    let disk = Disk::new("");
    let (writer, _, _link) = start(&disk);
    run(&writer.data, &format!("mkdir -p {}", vec!["d".repeat(200); 21].join("/")));
    let data = writer.data.with_file_name("duplicate");
    let duplicate = Dirs { meta_dir: data.with_extension("meta"), data };
    let error = Relocation::new(&writer, &duplicate).unwrap_err();
    assert!(format!("{error:?}").contains("too long a path"), "{error:?}");
}

#[test]
fn the_allocation_matches_the_report_of_btrfs() {
    let disk = Disk::new("");
    let (writer, ..) = start(&disk);
    run(&writer.data, "sync -f .");
    let found = btrfs::read_allocation(&writer.data).unwrap();
    assert!(0 < found.metadata_used && found.metadata_used < found.metadata, "{found:?}");
    assert!(found.allocated > found.metadata + (4 << 20), "{found:?}");
    let line = format!("^Metadata.*total={},", found.metadata);
    run(&writer.data, &format!("btrfs filesystem df --raw . | grep '{line}'"));
}
