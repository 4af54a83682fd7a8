//! A test fixture with an original and its copy, and a full comparison of the two.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use shoal_volume_sync::{Copy, Difference, Original, Position};

/// Returns a temporary directory on tmpfs, if available.
pub(crate) fn in_memory() -> tempfile::TempDir {
    let memory = Some(Path::new("/dev/shm")).filter(|memory| memory.is_dir());
    tempfile::tempdir_in(memory.unwrap_or(Path::new(env!("CARGO_TARGET_TMPDIR")))).unwrap()
}

pub(crate) struct Pair {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) original: Original,
    pub(crate) copy: Copy,
    pub(crate) round: u64,
}

impl Pair {
    /// Creates a pair on a real disk, which /tmp is not on many hosts.
    pub(crate) fn new() -> Self {
        Self::within(tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap())
    }

    pub(crate) fn in_memory() -> Self {
        Self::within(in_memory())
    }

    pub(crate) fn within(dir: tempfile::TempDir) -> Self {
        fs::create_dir(dir.path().join("volume")).unwrap();
        let original = Original::new(&dir.path().join("volume"));
        let copy = Copy::open(&dir.path().join("copy"), &dir.path().join("beside")).unwrap();
        Self { dir, original, copy, round: 0 }
    }

    pub(crate) fn at(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join("volume").join(name)
    }

    pub(crate) fn in_copy(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join("copy").join(name)
    }

    /// Runs one round, and asserts that both sides are equal.
    pub(crate) fn replicate(&mut self) -> Difference {
        self.original.prescan().unwrap();
        let mut stream = Vec::new();
        let difference = self.original.difference(&mut stream, None).unwrap();
        self.round += 1;
        let position = Position { epoch: 1, round: self.round };
        self.copy.round(&mut stream.as_slice(), position).unwrap();
        assert_eq!(self.copy.position(), Some(position));
        self.assert_equal();
        difference
    }

    /// Sends the changed pages ahead, and asserts that the copy stays as it was. Returns their size.
    pub(crate) fn catch_up(&mut self) -> u64 {
        let before = (self.copy.position(), read_tree(&self.in_copy("")));
        let mut stream = Vec::new();
        let bytes = self.original.catch_up(&mut stream).unwrap();
        self.copy.catch_up(&mut stream.as_slice()).unwrap();
        assert!((self.copy.position(), read_tree(&self.in_copy(""))) == before);
        bytes
    }

    pub(crate) fn replicate_and_accept(&mut self) {
        let difference = self.replicate();
        self.original.accept(difference);
    }

    pub(crate) fn assert_equal(&self) {
        let (expected, actual) = (read_tree(&self.at("")), read_tree(&self.in_copy("")));
        for (name, seen) in &expected {
            assert_eq!(Some(seen), actual.get(name), "{}", name.display());
        }
        assert_eq!(expected.len(), actual.len(), "the copy has extra entries");
    }
}

/// The observable state of an entry: mode, owner, time, extended attributes, content, and the first name of its inode.
pub(crate) type EntryState =
    (u32, (u32, u32), (i64, i64), Vec<(Vec<u8>, Vec<u8>)>, Vec<u8>, PathBuf);

pub(crate) fn read_tree(root: &Path) -> BTreeMap<PathBuf, EntryState> {
    let (mut seen, mut first, mut left) = (BTreeMap::new(), BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = left.pop() {
        let metadata = fs::symlink_metadata(&path).unwrap();
        let kind = metadata.file_type();
        let content = if kind.is_dir() {
            let mut names: Vec<_> =
                fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()).collect();
            names.sort_by(|a, b| b.cmp(a));
            left.extend(names);
            Vec::new()
        } else if kind.is_symlink() {
            fs::read_link(&path).unwrap().as_os_str().as_bytes().to_vec()
        } else if kind.is_socket() {
            continue;
        } else if kind.is_file() {
            fs::read(&path).unwrap()
        } else {
            Vec::new()
        };
        let name = path.strip_prefix(root).unwrap().to_owned();
        let same = first.entry((metadata.dev(), metadata.ino())).or_insert(name.clone()).clone();
        let attributes = if kind.is_symlink() { Vec::new() } else { attributes(&path) };
        let owner = (metadata.uid(), metadata.gid());
        let time = (metadata.mtime(), metadata.mtime_nsec());
        seen.insert(name, (metadata.mode(), owner, time, attributes, content, same));
    }
    seen
}

pub(crate) fn attributes(path: &Path) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut names = vec![0; 4096];
    let len = rustix::fs::listxattr(path, &mut names[..]).unwrap_or(0);
    let mut all = Vec::new();
    for name in names[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let mut value = vec![0; 4096];
        let len = rustix::fs::getxattr(path, name, &mut value[..]).unwrap();
        all.push((name.to_vec(), value[..len].to_vec()));
    }
    all.sort();
    all
}
