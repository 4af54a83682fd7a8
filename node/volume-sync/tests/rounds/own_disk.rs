//! Tests of rounds from snapshots, on a real btrfs that is mounted in the test thread's own mount namespace. They need root.

mod log;
mod mixed;
mod random;
mod streams;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use membership::id::NodeId;
use nix::libc;
use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use shoal_volume_sync::{Bases, Dirs, Error, Position, SnapshotSource, Target, btrfs};

use crate::pair::{EntryState, read_tree};

/// A tmpfs with a btrfs image, which is mounted at `disk`.
struct Disk(tempfile::TempDir);

impl Disk {
    fn new(options: &str) -> Self {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let memory = tempfile::tempdir().unwrap();
        run(memory.path(), "mount --make-rprivate /; mount -t tmpfs none \"$PWD\"");
        // With small nodes, a few files span many leaves.
        run(
            memory.path(),
            "truncate -s 320M image; mkfs.btrfs -q -n $(getconf PAGESIZE) image; mkdir disk",
        );
        run(memory.path(), &format!("mount -o loop,noatime,{options} image disk"));
        Self(memory)
    }

    fn volume(&self, name: &str) -> Dirs {
        let disk = self.0.path().join("disk");
        run(&disk, &format!("btrfs subvolume create {name}; btrfs subvolume create {name}/data"));
        Dirs { data: disk.join(name).join("data"), meta_dir: disk.join(name).join("meta") }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

/// A stream from a writer to a standby.
struct Link {
    source: SnapshotSource,
    target: Target,
    pairs: Vec<(Dirs, Dirs)>,
    /// The standby has named a snapshot instead of listing its files.
    is_resumed: bool,
}

impl Link {
    fn open(writer: &Dirs, standby: &Dirs) -> Self {
        Self::open_bundle(&[(writer, standby)], false)
    }

    fn open_bundle(pairs: &[(&Dirs, &Dirs)], verify: bool) -> Self {
        let pairs = Vec::from_iter(pairs.iter().map(|&(from, to)| (from.clone(), to.clone())));
        let (writer, standby): (Vec<_>, Vec<_>) = pairs.iter().cloned().unzip();
        let (bases, target) = (Bases::find(&writer).unwrap(), Target::open(&standby).unwrap());
        let (mut full, mut response) = (Vec::new(), Vec::new());
        target.inventory(&mut full).unwrap();
        target.resume(&bases.ids(), &mut response).unwrap();
        let peer = NodeId(
            standby[0].data.as_os_str().as_encoded_bytes().iter().copied().map(u128::from).sum(),
        );
        let source = SnapshotSource::new(bases, peer, &mut response.as_slice(), verify).unwrap();
        Self { source, target, pairs, is_resumed: response != full }
    }

    /// Returns a round, and the bytes of file data in it.
    fn write(&mut self, max_age: Duration) -> (Vec<u8>, u64) {
        let (capture, mut stream) =
            (self.source.capture(max_age, &mut |take| take()).unwrap(), Vec::new());
        let sent = self.source.write(capture, true, &mut stream).unwrap();
        (stream, sent.changed_bytes)
    }

    fn apply(&mut self, mut stream: &[u8]) -> Result<(), Error> {
        self.target.round_within(u64::MAX, &mut stream, Position::default())
    }

    fn try_round(&mut self) -> Result<u64, Error> {
        let (stream, bytes) = self.write(Duration::ZERO);
        self.apply(&stream).map(|()| bytes)
    }

    /// Runs a round, and asserts that both sides are equal.
    fn round(&mut self) -> u64 {
        let bytes = self.try_round().unwrap();
        for (writer, standby) in &self.pairs {
            let (expected, actual) = (replicated(&writer.data), replicated(&standby.data));
            for name in expected.keys().chain(actual.keys()) {
                assert!(expected.get(name) == actual.get(name), "{name:?} differs in {standby:?}");
            }
        }
        bytes
    }
}

/// Reads a volume without its nested subvolumes.
fn replicated(root: &Path) -> BTreeMap<PathBuf, EntryState> {
    let mut all = read_tree(root);
    all.retain(|name, _| {
        !name.ancestors().any(|dir| dir != Path::new("") && btrfs::is_subvolume(&root.join(dir)))
    });
    all
}

fn count_snapshots(volume: &Dirs) -> usize {
    let entries = fs::read_dir(volume.data.with_file_name("snapshots")).unwrap();
    entries.filter(|entry| entry.as_ref().unwrap().path().is_dir()).count()
}

fn run(dir: &Path, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// A shared mapping of the first page of a file, whose descriptor is closed.
struct Mapping(*mut libc::c_void);

#[allow(unsafe_code, reason = "mmap has no safe interface")]
impl Mapping {
    fn new(path: &Path) -> Self {
        let file = File::options().read(true).write(true).open(path).unwrap();
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping, at an address that the kernel chooses.
        let memory = unsafe {
            libc::mmap(std::ptr::null_mut(), 4096, access, libc::MAP_SHARED, file.as_raw_fd(), 0)
        };
        assert_ne!(memory, libc::MAP_FAILED);
        Self(memory)
    }

    fn write(&self, byte: u8) {
        // SAFETY: the memory is mapped, and no reference to it exists.
        unsafe { self.0.cast::<u8>().write_volatile(byte) };
    }
}

#[allow(unsafe_code, reason = "mmap has no safe interface")]
impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: nothing uses the memory any more.
        unsafe { libc::munmap(self.0, 4096) };
    }
}
