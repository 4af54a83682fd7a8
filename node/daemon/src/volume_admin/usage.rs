//! Measures a directory tree from its metadata alone: its size on disk, and a fingerprint that changes with any write.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// Allocated bytes: holes do not count, and hard links count once.
    pub(super) bytes: u64,
    /// Covers every inode's number, length and change time. Comparable within one process only.
    fingerprint: u64,
}

impl Usage {
    /// Symbolic links are not followed. Entries that vanish during the walk are skipped.
    pub(super) fn of(root: &Path) -> Result<Self, String> {
        let (mut usage, mut linked) = (Self::default(), BTreeSet::new());
        let mut pending = vec![root.to_owned()];
        while let Some(path) = pending.pop() {
            let visited = fs::symlink_metadata(&path).and_then(|metadata| {
                if metadata.is_dir() {
                    for entry in fs::read_dir(&path)? {
                        pending.push(entry?.path());
                    }
                } else if metadata.nlink() > 1 && !linked.insert(metadata.ino()) {
                    return Ok(());
                }
                usage.add(&metadata);
                Ok(())
            });
            match visited {
                Err(error) if error.kind() != io::ErrorKind::NotFound || path == root => {
                    return Err(format!("cannot read {path:?}: {error}"));
                }
                _ => {}
            }
        }
        Ok(usage)
    }

    fn add(&mut self, metadata: &fs::Metadata) {
        let mut hasher = DefaultHasher::new();
        (metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec()).hash(&mut hasher);
        // A sum does not depend on the order of directory entries.
        self.fingerprint = self.fingerprint.wrapping_add(hasher.finish());
        self.bytes = self.bytes.saturating_add(metadata.blocks().saturating_mul(512));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_and_holes_take_no_space_and_a_write_changes_the_fingerprint() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::create_dir(root.join("sub")).unwrap();
        let content: Vec<u8> = (0..1_000_000).map(|_| rand::random()).collect();
        fs::write(root.join("sub/file"), content).unwrap();
        fs::File::open(root.join("sub/file")).unwrap().sync_all().unwrap();
        fs::hard_link(root.join("sub/file"), root.join("link")).unwrap();
        std::os::unix::fs::symlink("/usr", root.join("outside")).unwrap();
        let sparse = fs::File::create(root.join("sparse")).unwrap();
        sparse.set_len(1 << 30).unwrap();
        let before = Usage::of(root).unwrap();
        assert!((1_000_000..1_500_000).contains(&before.bytes), "{before:?}");
        assert_eq!(Usage::of(root), Ok(before));
        sparse.set_len(1 << 29).unwrap();
        assert_ne!(Usage::of(root), Ok(before));
        assert!(Usage::of(&root.join("missing")).is_err());
    }
}
