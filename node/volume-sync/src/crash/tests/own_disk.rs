//! Tests on dedicated file systems: full disks, power loss and failed syncs. Each is mounted in the test thread's own
//! mount namespace, so it is invisible to other processes and leaves nothing behind.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use super::{NEW, OLD, keep_until_each_point, prepare, read_tree, round_until};
use crate::copy::log::tests::{Pair, at, standby_dirs, standby_files};
use crate::{Copy, Error, Mark, Original, Target, inspect};

/// `EXT4_IOC_SHUTDOWN` from linux/ext4.h: stops all further writeback to the disk.
mod call {
    nix::ioctl_read!(shut_down, b'X', 125, u32);
}

fn private_mounts() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)
        .unwrap();
}

#[test]
fn full_disk_preserves_the_last_complete_state() {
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
    // Incompressible bytes.
    let mut seed = 1u64;
    let mut random_bytes = |len: usize| -> Vec<u8> {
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
    std::fs::write(volume.join("file"), random_bytes(500_000)).unwrap();
    round(&mut original, &mut copy, OLD).unwrap();
    let old = read_tree(&disk.join("copy"));

    // The journal does not fit, so the round has no effect.
    std::fs::write(volume.join("much"), random_bytes(5_000_000)).unwrap();
    let full = round(&mut original, &mut copy, NEW);
    assert!(matches!(full, Err(Error::Full { .. })), "{full:?}");
    assert!(full.unwrap_err().to_string().starts_with("not enough disk space"));
    assert_eq!((copy.position(), read_tree(&disk.join("copy"))), (Some(OLD), old));

    // The journal fits but its contents do not, so the round is committed and waits for space.
    std::fs::write(volume.join("much"), random_bytes(2_000_000)).unwrap();
    let full = round(&mut original, &mut copy, NEW);
    assert!(matches!(full, Err(Error::Unapplied { position: NEW, .. })), "{full:?}");
    assert_eq!(copy.position(), Some(NEW));
    drop(copy);
    assert!(Copy::open(&disk.join("copy"), &disk.join("beside")).is_err());
    assert_eq!(Copy::mark_of(&disk.join("beside")).unwrap(), Some(Mark::Copy(NEW)));
    mount(Some("none"), &disk, None::<&str>, flags | MsFlags::MS_REMOUNT, Some("size=9m")).unwrap();
    let copy = Copy::open(&disk.join("copy"), &disk.join("beside")).unwrap();
    assert_eq!((copy.position(), read_tree(&disk.join("copy"))), (Some(NEW), read_tree(&volume)));
    umount2(&disk, MntFlags::MNT_DETACH).unwrap();
}

/// Simulates power loss on the file system that contains `disk`.
#[allow(unsafe_code, reason = "this ioctl has no safe wrapper")]
fn cut_power(disk: &Path) {
    // Flush neither data nor the file system's journal.
    let mut flags = 2;
    let disk = File::open(disk).unwrap();
    // SAFETY: the descriptor is open, and the kernel reads one number.
    unsafe { call::shut_down(disk.as_raw_fd(), &raw mut flags) }.unwrap();
}

/// Unmounts with retries: a process just forked by another test may briefly hold a file on this disk.
fn unmount(disk: &Path) {
    let started = Instant::now();
    while let Err(error) = umount2(disk, MntFlags::empty()) {
        assert!(error == Errno::EBUSY && started.elapsed() < Duration::from_secs(30), "{error}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn power_loss_at_any_point_leaves_a_consistent_copy() {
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
        let (old, new) = (read_tree(&home.join("copy")), read_tree(&home.join("volume")));
        let finished = round_until(&home, point);
        let promised = Copy::mark_of(&home.join("beside")).unwrap();
        cut_power(&disk);
        unmount(&disk);
        mounted();
        let copy = Copy::open(&home.join("copy"), &home.join("beside")).unwrap();
        let position = copy.position().unwrap();
        assert!(
            read_tree(&home.join("copy")) == if position == OLD { old } else { new },
            "{point}"
        );
        assert!(!finished || position == NEW && promised == Some(Mark::Copy(NEW)));
        reached.push(position);
        std::fs::remove_dir_all(&home).unwrap();
        unmount(&disk);
        if finished {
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
    super::divergence::rejoin_until_each_point(&disk, reboot);
    // Every point around the commit, and a sample of the later ones.
    super::bundles::round_until_each_point(&disk, (0..12).chain((12..).step_by(7)), reboot);
    unmount(&disk);
}

/// Creates and mounts an ext4 image of this size. Returns the image and the mount point.
fn mount_new_disk(dir: &Path, bytes: u64) -> (PathBuf, PathBuf) {
    let (image, disk) = (dir.join("image"), dir.join("disk"));
    std::fs::create_dir(&disk).unwrap();
    File::create(&image).unwrap().set_len(bytes).unwrap();
    let options = ["-q", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0"];
    assert!(Command::new("mkfs.ext4").args(options).arg(&image).status().unwrap().success());
    mount_image(&image, &disk);
    (image, disk)
}

fn mount_image(image: &Path, disk: &Path) {
    assert!(Command::new("mount").arg("-oloop").args([image, disk]).status().unwrap().success());
}

#[test]
fn power_loss_at_any_point_loses_no_logged_round() {
    private_mounts();
    let dir = super::in_memory();
    let (image, disk) = mount_new_disk(dir.path(), 32 << 20);
    super::log::log_until_each_point(&disk, 1, || {
        cut_power(&disk);
        unmount(&disk);
        mount_image(&image, &disk);
    });
    unmount(&disk);
}

#[test]
fn a_log_that_does_not_fit_is_kept_and_its_copy_is_not_opened() {
    private_mounts();
    let dir = super::in_memory();
    let (_, disk) = mount_new_disk(dir.path(), 32 << 20);
    let ((mut pair, mut target), bundle) = (Pair::new(&disk), standby_dirs(&disk));
    pair.edit(0, 0, &[1; 500_000]);
    target.log_round(&disk, &|_| u64::MAX, &mut pair.take_round().as_slice(), at(2)).unwrap();
    std::fs::write(disk.join("ballast"), vec![1; 32 << 20]).unwrap_err();
    for error in [Target::open(&bundle).unwrap_err(), inspect(&bundle).unwrap_err()] {
        assert!(matches!(error, Error::Unapplied { .. }) && error.is_full(), "{error}");
    }
    assert!(target.begin_writing(2).is_err());
    assert_eq!(Copy::mark_of(&bundle[1].meta_dir).unwrap(), Some(Mark::Copy(at(2))));
    std::fs::remove_file(disk.join("ballast")).unwrap();
    rustix::fs::syncfs(File::open(&disk).unwrap()).unwrap();
    assert_eq!(Target::open(&bundle).unwrap().position(), Some(at(2)));
    assert!(standby_files(&disk) == pair.files());
    unmount(&disk);
}

/// Uses an overcommitted image, like a thin volume: writes succeed, their sync fails once, and reads still return them.
#[test]
fn lost_writes_invalidate_the_copy_and_are_resent() {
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
    // Allocate the file system's own structures, so that only file data lacks space.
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
    assert!(
        matches!(copy.mark(NEW), Err(Error::Unfilled)),
        "the next sync does not report the lost writes"
    );
    let marked = Copy::mark_of(&disk.join("beside")).unwrap();
    assert!(copy.position().is_none() && matches!(marked, None | Some(Mark::Filling)));

    // Another host has all the data, and detects what is missing here.
    std::fs::create_dir(&other).unwrap();
    std::fs::write(other.join("file"), vec![2; 4 << 20]).unwrap();
    let mut inventory = Vec::new();
    copy.inventory(&mut inventory).unwrap();
    let mut original = Original::from_inventory(&other, &mut inventory.as_slice()).unwrap();
    let mut stream = Vec::new();
    assert!(
        original.difference(&mut stream, None).unwrap().changed_bytes > 1 << 20,
        "it is sent again"
    );
    copy.round(&mut stream.as_slice(), NEW).unwrap();
    assert!(read_tree(&data) == read_tree(&other));
    unmount(&disk);
    umount2(&pool, MntFlags::MNT_DETACH).unwrap();
}
