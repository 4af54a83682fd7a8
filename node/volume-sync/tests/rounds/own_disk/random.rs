//! Seeded random changes, lost rounds and changes of the writer. `SHOAL_SEEDS` sets the number of seeds.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{
    CWD, FallocateFlags, RenameFlags, XattrFlags, copy_file_range, fallocate, lremovexattr,
    lsetxattr, renameat_with,
};
use shoal_volume_sync::{Dirs, Position, Target, btrfs, peek, release_snapshots, unmark};

use super::{Disk, Link, Mapping, count_snapshots};
use crate::random::{Rng, change};

const PAGE: u64 = 4096;

/// Descends at random to an entry that exists.
fn pick(root: &Path, rng: &mut Rng) -> PathBuf {
    let mut path = root.to_owned();
    while let Ok(entries) = fs::read_dir(&path) {
        let mut names = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
        names.sort();
        if names.is_empty() || path != root && rng.below(4) == 0 {
            break;
        }
        path = names.swap_remove(rng.below(names.len() as u64) as usize);
    }
    path
}

/// Many of these operations fail, because the entries are of the wrong kind.
pub(super) fn change_existing(root: &Path, rng: &mut Rng) -> io::Result<()> {
    let (one, other) = (pick(root, rng), pick(root, rng));
    let beside = other.with_file_name(rng.below(6).to_string());
    if one == root || other == root {
        return Ok(());
    }
    let (at, len, byte) = (rng.below(150_000), 1 + rng.below(90_000), rng.below(256) as u8);
    let open = || File::options().write(true).open(&one);
    match rng.below(18) {
        0 => fallocate(open()?, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, len)?,
        1 => fallocate(open()?, FallocateFlags::empty(), at, len)?,
        2 => fallocate(open()?, FallocateFlags::ZERO_RANGE, at, len)?,
        3 => open()?.set_len(at >> rng.below(10))?,
        4 => {
            let (mut from, mut to) = (rng.below(8) * PAGE, at / PAGE * PAGE);
            // On btrfs, this makes a reflink.
            copy_file_range(
                File::open(&other)?,
                Some(&mut from),
                open()?,
                Some(&mut to),
                (len / PAGE * PAGE) as usize,
            )?;
        }
        5 if open()?.metadata()?.len() > 0 => Mapping::new(&one).write(byte),
        6 => lsetxattr(&one, "user.test", &[byte], XattrFlags::empty())?,
        7 => lremovexattr(&one, "user.test")?,
        8 => renameat_with(CWD, &one, CWD, &other, RenameFlags::EXCHANGE)?,
        9 => fs::rename(&one, &beside)?,
        10 if !one.is_symlink() => fs::hard_link(&one, &beside)?,
        11 => fs::create_dir_all(beside.join("d"))?,
        12 if byte < 60 => btrfs::create_snapshot(&root.join("../../empty/data"), &beside)?,
        12 if byte < 120 => symlink("nowhere/at/all", &beside)?,
        12 => btrfs::delete_subvolume(&one)?,
        13 | 14 => fs::write(&beside, Vec::from_iter((0..at).map(|at| (at / 999) as u8 ^ byte)))?,
        _ => {
            let file = open()?;
            let modified = file.metadata()?.modified()?;
            file.write_all_at(&vec![byte; len as usize / 8], at)?;
            file.set_modified(modified)?;
        }
    }
    Ok(())
}

#[test]
fn copy_equals_the_volume_after_random_changes() {
    let seeds = std::env::var("SHOAL_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let disk = Disk::new(["datacow", "compress-force", "nodatacow"][seed as usize % 3]);
        let [mut writer, mut standby, _] =
            [&format!("seed-{seed}-a"), &format!("seed-{seed}-b"), "empty"]
                .map(|name| disk.volume(name));
        let (mut link, mut rng) = (Link::open(&writer, &standby), Rng(seed));
        link.round();
        for _ in 0..25 {
            let root = alias(&disk, &writer);
            for _ in 0..rng.below(25) {
                change(&root, &mut rng);
                let _ = change_existing(&root, &mut rng);
            }
            match rng.below(10) {
                0 | 1 => {
                    let (stream, _) = link.write(Duration::ZERO);
                    assert!(
                        link.apply(&stream[..rng.below(stream.len() as u64) as usize]).is_err()
                    );
                    link = Link::open_bundle(&[(&writer, &standby)], true);
                    assert!(link.is_resumed, "seed {seed}");
                }
                2 => {
                    unmark(std::slice::from_ref(&standby)).unwrap();
                    let root = alias(&disk, &standby);
                    (0..20).for_each(|_| change(&root, &mut rng));
                    link = Link::open(&writer, &standby);
                    let (stream, _) = link.write(Duration::ZERO);
                    link.target.fill(&mut stream.as_slice(), &mut |_| {}).unwrap();
                }
                3 => {
                    link.round();
                    hand_over(&writer, &standby);
                    (writer, standby) = (standby, writer);
                    link = Link::open(&writer, &standby);
                    assert!(link.is_resumed, "seed {seed}");
                }
                _ => {}
            }
            link.round();
        }
        drop(link);
        for volume in [&writer, &standby] {
            // A volume has sent and received rounds, and retains up to 15 of each.
            assert!(count_snapshots(volume) <= 32, "seed {seed}");
            let updated = peek(volume).unwrap().fingerprint;
            release_snapshots(&volume.data).unwrap();
            assert_eq!(peek(volume).unwrap().fingerprint, updated, "seed {seed}: a walk disagrees");
        }
    }
}

/// Gives a volume the path that all absolute symbolic links use, so that no change reaches another volume through them.
pub(super) fn alias(disk: &Disk, volume: &Dirs) -> PathBuf {
    let path = disk.0.path().join("alias");
    let _ = fs::remove_file(&path);
    symlink(&volume.data, &path).unwrap();
    path
}

fn hand_over(writer: &Dirs, standby: &Dirs) {
    let open = |dirs| Target::open(std::slice::from_ref(dirs)).unwrap();
    open(writer).seal(Position::default(), &[peek(writer).unwrap().fingerprint]).unwrap();
    open(standby).begin_writing(1).unwrap();
}
