//! Archives and outlines of a directory that changes while it is read.
//!
//! The result is a valid archive, but not of one moment. A file that disappears is left out, and one that is being written
//! may have parts of several versions.
//!
//! An outline must agree with the contents that another program has stored. It therefore leaves out only the contents of
//! files that have not changed since before that program began, and includes the others.

use std::collections::HashMap;
use std::io::Write;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use shoal_archive::outline::Outline;

use super::export::{Form, write_archive, write_outline};
use crate::original::{LONGEST_WRITE, age};
use crate::seal::{fingerprint, settled_walk};
use crate::tree::{FileStamp, Tree, TreeEntry};
use crate::{Error, LateWrites};

/// The state of a directory's entries, by which later changes are recognised.
#[derive(Debug)]
pub struct Survey {
    stamps: HashMap<Box<[u8]>, FileStamp>,
    pub fingerprint: u64,
    /// The allocated size of all entries.
    pub bytes: u64,
}

impl Survey {
    /// # Errors
    /// When the directory cannot be read.
    pub fn take(data: &Path) -> Result<Self, Error> {
        let entries = settled_walk(data)?;
        let bytes = entries.iter().map(|entry| entry.blocks * crate::tree::BLOCK).sum();
        let fingerprint = fingerprint(&entries);
        let stamps = entries.into_iter().map(|entry| (entry.name.0, entry.stamp)).collect();
        Ok(Self { stamps, fingerprint, bytes })
    }

    /// Like [`Self::take`], but a later write through a memory mapping is recognised too. Such a write changes a file's times
    /// only if its page was clean.
    ///
    /// # Errors
    /// When the directory cannot be read, or its file system cannot be written back.
    pub fn take_after_sync(data: &Path) -> Result<Self, Error> {
        let synced = rustix::fs::syncfs(Tree::open(data)?.root());
        synced.map_err(|error| Error::file("sync", data)(error.into()))?;
        Self::take(data)
    }

    pub fn is_empty(&self) -> bool {
        self.stamps.len() <= 1
    }

    /// The root does not count, because the engine sets its times when it mounts an empty volume.
    pub fn has_changes_after(&self, time: SystemTime) -> bool {
        let time = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let time = (time.as_secs().cast_signed(), time.subsec_nanos());
        self.stamps.iter().any(|(name, stamp)| !name.is_empty() && stamp.changed > time)
    }

    /// Whether a file can still change without getting a new stamp.
    pub fn awaits(&self, writes: &LateWrites) -> bool {
        let now = SystemTime::now();
        (self.stamps.values())
            .any(|stamp| age(stamp.changed, now) <= LONGEST_WRITE && writes.includes(stamp.inode))
    }

    pub(super) fn has_unchanged(&self, found: &TreeEntry) -> bool {
        self.stamps.get(&found.name.0[..]) == Some(&found.stamp)
    }

    /// Like [`crate::outline`], for contents that were stored after this survey.
    ///
    /// # Errors
    /// Also when the files that have changed since are larger than `max_changed_bytes` in all.
    pub fn outline(&self, data: &Path, max_changed_bytes: u64) -> Result<Outline, Error> {
        write_outline(data, Form::LiveOutline { survey: self, max_changed_bytes })
    }
}

/// Like [`crate::export`], but a change of the directory is no error.
///
/// # Errors
/// When the directory cannot be read, or `out` fails.
pub fn export_live(data: &Path, out: &mut dyn Write) -> Result<u64, Error> {
    write_archive(data, out, &mut |_| {}, Form::LiveArchive).map(|(bytes, _)| bytes)
}

#[cfg(test)]
mod tests {
    use std::{fs, io};

    use shoal_archive::outline::{OutlinedFile, fill_outline, find_in_outline};

    use super::*;
    use crate::export;

    fn archive_of(data: &Path) -> Vec<u8> {
        let mut archive = Vec::new();
        export(data, &mut archive, &mut |_| {}).unwrap();
        archive
    }

    #[test]
    fn an_outline_includes_the_files_that_have_changed_since_the_survey() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path();
        for name in ["grown", "kept", "removed", "rewritten"] {
            fs::write(data.join(name), "old").unwrap();
        }
        let survey = Survey::take(data).unwrap();
        let stored = archive_of(data);
        fs::write(data.join("grown"), "longer").unwrap();
        fs::write(data.join("rewritten"), "new").unwrap();
        fs::write(data.join("added"), "new").unwrap();
        fs::hard_link(data.join("added"), data.join("linked")).unwrap();
        fs::remove_file(data.join("removed")).unwrap();

        let outline = survey.outline(data, 15).unwrap();
        let mut filled = Vec::new();
        fill_outline(&outline.encoded, ".", &mut stored.as_slice(), &mut filled).unwrap();
        assert_eq!((filled, outline.files), (archive_of(data), 1));
        let find = |name: &str| find_in_outline(&outline.encoded, name.as_bytes()).unwrap();
        assert_eq!(find("kept"), Some(OutlinedFile { len: 3, has_changed: false }));
        assert_eq!(find("grown"), Some(OutlinedFile { len: 6, has_changed: true }));
        assert_eq!(find("removed"), None);
        let error = survey.outline(data, 14).unwrap_err().to_string();
        assert!(error.contains("rewritten") && error.contains("keep changing"), "{error}");
    }

    /// Changes the directory when the first data arrives.
    struct Saboteur<'a>(&'a Path, Vec<u8>);

    impl Write for Saboteur<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.1.is_empty() {
                fs::write(self.0.join("a"), "short")?;
                fs::remove_dir_all(self.0.join("b"))?;
                fs::rename(self.0.join("d"), self.0.join("0"))?;
                fs::write(self.0.join("c"), "longer than it was")?;
            }
            self.1.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_live_archive_is_valid_although_files_shrink_grow_move_and_disappear() {
        let (root, restored) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let data = root.path();
        fs::write(data.join("a"), vec![1; 3 * shoal_archive::CHUNK]).unwrap();
        for directory in ["b", "d"] {
            fs::create_dir(data.join(directory)).unwrap();
            fs::write(data.join(directory).join("file"), "old").unwrap();
        }
        fs::write(data.join("c"), "old").unwrap();
        let mut out = Saboteur(data, Vec::new());
        export_live(data, &mut out).unwrap();
        crate::import(&mut out.1.as_slice(), restored.path(), &mut |_| {}).unwrap();
        assert_eq!(fs::read(restored.path().join("a")).unwrap().last(), Some(&0));
        assert!(!restored.path().join("b").exists());
        assert_eq!(fs::read(restored.path().join("0/file")).unwrap(), b"old");
        assert_eq!(fs::read(restored.path().join("c")).unwrap(), b"longer than it was");
    }
}
