//! A file system of a test's own: one that is full, and one whose power is cut. Mounted in a namespace of the test's thread, so
//! that nobody else sees it and nothing of it stays.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use super::{NEW, OLD, keep_until_each_point, look, prepare, round_until};
use crate::{Copy, Error, Mark, Original};

/// `EXT4_IOC_SHUTDOWN` of linux/ext4.h: nothing that waits in memory reaches the disk any more.
mod call {
    nix::ioctl_read!(shut_down, b'X', 125, u32);
}

fn private_mounts() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)
        .unwrap();
}

#[test]
fn a_full_disk_costs_no_state_that_was_whole() {
    private_mounts();
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("disk");
    std::fs::create_dir(&disk).unwrap();
    let flags = MsFlags::empty();
    mount(Some("none"), &disk, Some("tmpfs"), flags, Some("size=4m")).unwrap();

    let volume = dir.path().join("volume");
    std::fs::create_dir(&volume).unwrap();
    let mut original = Original::new(&volume);
    let mut copy = Copy::open(&disk.join("copy"), &disk.join("beside")).unwrap();
    // Bytes that no program makes smaller.
    let mut seed = 1u64;
    let mut chance = |len: usize| -> Vec<u8> {
        let next = || {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            seed as u8
        };
        std::iter::repeat_with(next).take(len).collect()
    };
    let round = |original: &mut Original, copy: &mut Copy, position| {
        let mut stream = Vec::new();
        let difference = original.difference(&mut stream, None).unwrap();
        let done = copy.round(&mut stream.as_slice(), position);
        if copy.position() == Some(position) {
            original.accept(difference);
        }
        done
    };
    std::fs::write(volume.join("file"), chance(500_000)).unwrap();
    round(&mut original, &mut copy, OLD).unwrap();
    let old = look(&disk.join("copy"));

    // Too much for the journal: as if it had never come.
    std::fs::write(volume.join("much"), chance(5_000_000)).unwrap();
    let full = round(&mut original, &mut copy, NEW);
    assert!(matches!(full, Err(Error::Full { .. })), "{full:?}");
    assert!(full.unwrap_err().to_string().starts_with("no room on the disk"));
    assert_eq!((copy.position(), look(&disk.join("copy"))), (Some(OLD), old));

    // Room for the journal, and not for what it says: it counts, and waits for room.
    std::fs::write(volume.join("much"), chance(2_000_000)).unwrap();
    let full = round(&mut original, &mut copy, NEW);
    assert!(matches!(full, Err(Error::Unapplied { position: NEW, .. })), "{full:?}");
    assert_eq!(copy.position(), Some(NEW));
    drop(copy);
    assert!(Copy::open(&disk.join("copy"), &disk.join("beside")).is_err());
    assert_eq!(Copy::mark_of(&disk.join("beside")).unwrap(), Some(Mark::Copy(NEW)));
    mount(Some("none"), &disk, None::<&str>, flags | MsFlags::MS_REMOUNT, Some("size=9m")).unwrap();
    let copy = Copy::open(&disk.join("copy"), &disk.join("beside")).unwrap();
    assert_eq!((copy.position(), look(&disk.join("copy"))), (Some(NEW), look(&volume)));
    umount2(&disk, MntFlags::MNT_DETACH).unwrap();
}

/// Cuts the power of the disk that this folder is on.
#[allow(unsafe_code, reason = "there is no other way to ask for it")]
fn cut_power(disk: &Path) {
    // Without writing what waits, not even the file system's journal.
    let mut how = 2;
    let disk = File::open(disk).unwrap();
    // SAFETY: the descriptor is open, and the kernel reads one number.
    unsafe { call::shut_down(disk.as_raw_fd(), &raw mut how) }.unwrap();
}

/// A process that another test has just begun may have a file of this disk for a moment.
fn unmount(disk: &Path) {
    let began = Instant::now();
    while let Err(error) = umount2(disk, MntFlags::empty()) {
        assert!(error == Errno::EBUSY && began.elapsed() < Duration::from_secs(30), "{error}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_power_cut_at_any_point_leaves_the_state_of_one_moment() {
    private_mounts();
    let dir = tempfile::tempdir().unwrap();
    let (image, disk) = (dir.path().join("image"), dir.path().join("disk"));
    std::fs::create_dir(&disk).unwrap();
    let run = |program: &str, arguments: &[&Path]| {
        assert!(Command::new(program).args(arguments).status().unwrap().success(), "{program}");
    };
    let mounted = || run("mount", &[Path::new("-oloop"), &image, &disk]);
    File::create(&image).unwrap().set_len(32 << 20).unwrap();
    run("mkfs.ext4", &[Path::new("-q"), &image]);
    let mut reached = Vec::new();
    for point in 0.. {
        mounted();
        let home = disk.join(point.to_string());
        std::fs::create_dir(&home).unwrap();
        prepare(&home);
        nix::unistd::sync();
        let (old, new) = (look(&home.join("copy")), look(&home.join("volume")));
        let ended_well = round_until(&home, point);
        let promised = Copy::mark_of(&home.join("beside")).unwrap();
        cut_power(&disk);
        unmount(&disk);
        mounted();
        let copy = Copy::open(&home.join("copy"), &home.join("beside")).unwrap();
        let position = copy.position().unwrap();
        assert!(look(&home.join("copy")) == if position == OLD { old } else { new }, "{point}");
        assert!(!ended_well || position == NEW && promised == Some(Mark::Copy(NEW)));
        reached.push(position);
        std::fs::remove_dir_all(&home).unwrap();
        unmount(&disk);
        if ended_well {
            break;
        }
    }
    assert!(reached.contains(&OLD) && reached.contains(&NEW), "{reached:?}");

    mounted();
    let reboot = || {
        cut_power(&disk);
        unmount(&disk);
        mounted();
    };
    keep_until_each_point(&disk, reboot);
    // Every point around the commit, and a sample of the later ones.
    super::groups::round_until_each_point(&disk, (0..12).chain((12..).step_by(7)), reboot);
    unmount(&disk);
}

/// An image that promises more than there is, as a thin volume does: writes are taken, their sync fails once, and reads show
/// them all the same.
#[test]
fn what_never_reached_the_disk_is_no_copy_and_is_not_read() {
    private_mounts();
    let dir = tempfile::tempdir().unwrap();
    let pool = dir.path().join("pool");
    std::fs::create_dir(&pool).unwrap();
    mount(Some("none"), &pool, Some("tmpfs"), MsFlags::empty(), Some("size=24m")).unwrap();
    let (image, ballast, disk) = (pool.join("image"), pool.join("ballast"), pool.join("disk"));
    std::fs::create_dir(&disk).unwrap();
    File::create(&image).unwrap().set_len(64 << 20).unwrap();
    let run = |line: &str| {
        let line = line.replace("IMAGE", image.to_str().unwrap());
        let status = Command::new("sh").args(["-ec", &line]).current_dir(&pool).status();
        assert!(status.unwrap().success(), "{line}");
    };
    // What the file system itself needs is there: it is the files' space that is missing.
    run("mkfs.ext4 -q -F -m 0 -b 4096 -J size=4,location=15000 IMAGE; fallocate -n -l 2M IMAGE");
    run("fallocate -n -o 61440000 -l 5M IMAGE; mount -o loop,noinit_itable,commit=300 IMAGE disk");

    let (data, other) = (disk.join("data"), dir.path().join("other"));
    let mut copy = Copy::open(&data, &disk.join("beside")).unwrap();
    std::fs::write(data.join("file"), vec![1; 1 << 20]).unwrap();
    copy.mark(OLD).unwrap();
    copy.begin_writing(NEW.epoch).unwrap();
    std::fs::write(&ballast, vec![1; 64 << 20]).unwrap_err();
    std::fs::write(data.join("file"), vec![2; 4 << 20]).unwrap();
    assert!(matches!(copy.mark(NEW), Err(Error::File { .. } | Error::Full { .. })));
    std::fs::remove_file(&ballast).unwrap();
    while rustix::fs::syncfs(File::open(&disk).unwrap()).is_err() {}
    assert!(matches!(copy.mark(NEW), Err(Error::Unfilled)), "the next sync knows of nothing");
    let marked = Copy::mark_of(&disk.join("beside")).unwrap();
    assert!(copy.position().is_none() && matches!(marked, None | Some(Mark::Filling)));

    // Another host's copy has everything, and sees what is missing here.
    std::fs::create_dir(&other).unwrap();
    std::fs::write(other.join("file"), vec![2; 4 << 20]).unwrap();
    let mut inventory = Vec::new();
    copy.inventory(&mut inventory).unwrap();
    let whole = Original::against(&other, &mut inventory.as_slice()).unwrap();
    let mut stream = Vec::new();
    assert!(whole.difference(&mut stream, None).unwrap().differ > 1 << 20, "it is sent again");
    copy.round(&mut stream.as_slice(), NEW).unwrap();
    assert!(look(&data) == look(&other));
    unmount(&disk);
    umount2(&pool, MntFlags::MNT_DETACH).unwrap();
}
