//! Programs that can write late are recognised, and others are not. It needs a kernel that permits io_uring.
#![allow(unsafe_code, reason = "these system calls have no safe interface")]

use std::fs::File;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::ptr::null_mut;
use std::sync::Arc;
use std::time::Duration;

use nix::libc::{self, c_long, c_void};
use shoal_volume_sync::{
    Dirs, FreezeError, Freezer, Frozen, LateWrites, Survey, WriterProbe, Writers, snapshot,
};

use crate::group::TestCgroup;
use crate::{for_each_version, freezer};

const PAGE: usize = 4096;
const IORING_REGISTER_FILES: usize = 2;
const IOCB_CMD_PWRITE: u16 = 1;

fn inspect_self() -> LateWrites {
    LateWrites::of_processes([std::process::id()])
}

fn may_write_any_file() -> bool {
    inspect_self() == LateWrites::AnyFile
}

fn open(path: &Path, flags: i32) -> File {
    let mut options = File::options();
    options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .custom_flags(flags)
        .open(path)
        .unwrap()
}

fn call(number: c_long, [first, second, third, fourth, fifth]: [usize; 5]) -> c_long {
    // SAFETY: each caller passes the addresses of live values that have the layout which the call expects.
    let result = unsafe { libc::syscall(number, first, second, third, fourth, fifth) };
    assert!(result >= 0, "system call {number}: {}", std::io::Error::last_os_error());
    result
}

fn address<T>(value: &mut T) -> usize {
    std::ptr::from_mut(value).expose_provenance()
}

struct SharedMapping(*mut c_void);

impl SharedMapping {
    fn new(file: &impl AsRawFd, access: i32) -> Self {
        // SAFETY: the kernel chooses the address.
        let at =
            unsafe { libc::mmap(null_mut(), PAGE, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        assert_ne!(at, libc::MAP_FAILED);
        Self(at)
    }

    fn store(&self, first_byte: u8) {
        // SAFETY: the callers have mapped an existing page for writing.
        unsafe { self.0.cast::<u8>().write_volatile(first_byte) };
    }
}

impl Drop for SharedMapping {
    fn drop(&mut self) {
        // SAFETY: nothing refers to the memory.
        unsafe { libc::munmap(self.0, PAGE) };
    }
}

fn check_mappings(path: &Path) {
    let file = open(path, 0);
    let inode = file.metadata().unwrap().ino();
    for (access, is_exposed) in
        [(libc::PROT_READ, false), (libc::PROT_READ | libc::PROT_WRITE, true)]
    {
        let _mapping = SharedMapping::new(&file, access);
        let LateWrites::Mapped(inodes) = inspect_self() else { panic!("no file is cleared") };
        assert_eq!(inodes.contains(&inode), is_exposed);
    }
}

fn check_aio(path: &Path) {
    let mut context = 0_usize;
    call(libc::SYS_io_setup, [1, address(&mut context), 0, 0, 0]);
    assert!(!may_write_any_file(), "an unused context, as nginx has");
    let direct = open(path, libc::O_DIRECT);
    assert!(may_write_any_file(), "the first write may be in flight");
    // `struct iocb` for a write of no bytes, with the operation and the descriptor in its third word.
    let mut request = [0_u64; 8];
    request[2] = u64::from(IOCB_CMD_PWRITE) | u64::from(direct.as_raw_fd().cast_unsigned()) << 32;
    let (mut requests, mut event) = ([address(&mut request)], [0_u64; 4]);
    call(libc::SYS_io_submit, [context, 1, address(&mut requests), 0, 0]);
    call(libc::SYS_io_getevents, [context, 1, 1, address(&mut event), 0]);
    drop(direct);
    assert!(may_write_any_file(), "a write may outlast its descriptor");
    call(libc::SYS_io_destroy, [context, 0, 0, 0, 0]);
}

fn check_io_uring(path: &Path) {
    let mut parameters = [0_u64; 15];
    let ring = call(libc::SYS_io_uring_setup, [1, address(&mut parameters), 0, 0, 0]) as usize;
    // SAFETY: the descriptor is new.
    let owned = unsafe { OwnedFd::from_raw_fd(ring as i32) };
    let _mapping = SharedMapping::new(&owned, libc::PROT_READ | libc::PROT_WRITE);
    let _buffered = open(path, 0);
    assert!(!may_write_any_file(), "a buffered write holds the inode's lock");
    let direct = open(path, libc::O_DIRECT);
    assert!(may_write_any_file());
    let mut files = [direct.as_raw_fd()];
    call(libc::SYS_io_uring_register, [ring, IORING_REGISTER_FILES, address(&mut files), 1, 0]);
    drop(direct);
    assert!(may_write_any_file(), "the flags of a registered file are unknown");
    drop(owned);
    assert!(may_write_any_file(), "a ring without a descriptor cannot be inspected");
}

/// One test, because all its steps inspect the same process.
#[test]
fn a_process_is_judged_by_its_mappings_and_descriptors() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = dir.path().join("a name with spaces");
    for check in [check_mappings, check_aio, check_io_uring] {
        let direct = open(&path, libc::O_DIRECT);
        assert!(!may_write_any_file(), "blocking direct I/O is waited for");
        drop(direct);
        check(&path);
    }
}

#[test]
fn a_container_is_cleared_only_if_its_processes_are_visible() {
    for_each_version(|_, [group, _]| {
        let process = group.process();
        assert!(matches!(LateWrites::of_containers([process]), LateWrites::Mapped(_)));
        drop(group);
        assert_eq!(LateWrites::of_containers([process]), LateWrites::none());
    });
    assert_eq!(LateWrites::of_processes([0]), LateWrites::AnyFile);
}

/// A container that completes a late write just before it is frozen.
struct LateWriter<'a> {
    freezer: Freezer,
    group: &'a TestCgroup,
    mapping: SharedMapping,
}

impl Writers for LateWriter<'_> {
    fn probe(&self) -> WriterProbe {
        Arc::new(|| LateWrites::AnyFile)
    }

    fn with_frozen(
        &mut self,
        at_most: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<(), FreezeError> {
        self.mapping.store(2);
        read(Some(self.freezer.freeze(&[self.group.path()], at_most)?));
        Ok(())
    }
}

/// On tmpfs, only the first store to a page sets the timestamp.
#[test]
fn a_snapshot_has_a_write_that_completes_after_its_prescan() {
    for_each_version(|dir, [group, _]| {
        let data = tempfile::tempdir_in("/dev/shm").unwrap();
        let file = open(&data.path().join("table"), 0);
        file.set_len(PAGE as u64).unwrap();
        let mapping = SharedMapping::new(&file, libc::PROT_READ | libc::PROT_WRITE);
        mapping.store(1);
        // This returns when the timestamps have settled.
        let survey = Survey::take(data.path()).unwrap();
        assert!(survey.awaits(&LateWrites::AnyFile) && !survey.awaits(&LateWrites::none()));
        let into = [Dirs { data: dir.join("copy"), meta_dir: dir.join("beside") }];
        let mut writer = LateWriter { freezer: freezer(dir), group: &group, mapping };
        snapshot(&[data.path()], &into, &mut writer, &mut |_| {}).unwrap();
        assert_eq!(Survey::take(data.path()).unwrap().fingerprint, survey.fingerprint);
        assert_eq!(std::fs::read(dir.join("copy/table")).unwrap()[0], 2);
    });
}
