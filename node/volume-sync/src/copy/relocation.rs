//! Duplicates a standby copy on another file system while it receives rounds, and carries its position over.
//!
//! The duplicate has other inode numbers and ctimes, so it needs a seal of its own.

use std::io::{self, Read};
use std::slice;

use super::Copy;
use crate::snapshot::piped;
use crate::spool::Spool;
use crate::{Dirs, Error, Source, Target, damage, seal, skipped};

/// A duplicate in progress. It only reads the original.
#[derive(Debug)]
pub struct Relocation {
    source: Source,
    duplicate: Target,
}

struct CancellableReader<'a> {
    from: &'a mut dyn Read,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl Read for CancellableReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if (self.is_cancelled)() {
            return Err(io::Error::other("cancelled"));
        }
        self.from.read(buffer)
    }
}

impl Relocation {
    /// # Errors
    /// When the original has data that the duplicate would lack, or a disk fails.
    pub fn new(original: &Dirs, duplicate: &Dirs) -> Result<Self, Error> {
        if let Some(path) = skipped::find_by_walking(&original.data)? {
            let cause = io::Error::other("it is a subvolume or a mount point, or too long a path");
            return Err(Error::file("copy", &original.data.join(path))(cause));
        }
        let (duplicate, mut inventory) = (Target::open(slice::from_ref(duplicate))?, Vec::new());
        duplicate.inventory(&mut inventory)?;
        let source = Source::from_inventory(slice::from_ref(original), &mut inventory.as_slice())?;
        Ok(Self { source, duplicate })
    }

    /// Copies the changes since the previous pass. No round may be applied during the final one, which makes both equal.
    ///
    /// # Errors
    /// When a disk fails or is full, or the pass is cancelled.
    pub fn copy_changes(
        &mut self,
        is_final: bool,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), Error> {
        let Self { source, duplicate } = self;
        if is_final {
            source.distrust_recent();
        } else {
            source.prescan()?;
        }
        let copied = piped(
            |out| source.difference(out, None),
            |from| duplicate.fill(&mut CancellableReader { from, is_cancelled }, &mut |_| {}),
        )?;
        source.accept(copied);
        Ok(())
    }
}

impl Copy {
    /// Whether a catch-up waits for its round. Opening the copy discards it, so its stream cannot continue.
    pub fn has_catch_up(dirs: &Dirs) -> bool {
        Spool::new(&dirs.meta_dir).exists()
    }

    /// Syncs `duplicate`, and gives it this copy's mark. The caller must have duplicated the files after opening this copy,
    /// and have applied no round since.
    ///
    /// # Errors
    /// [`Error::Modified`] unless this is a sealed copy that nothing has changed; otherwise when it is damaged, or a
    /// disk fails.
    pub fn mark_duplicate(&self, duplicate: &Dirs) -> Result<(), Error> {
        let (Some(stored), Some(_)) = (self.stored, seal::read(&self.meta_dir, self.stored)?)
        else {
            return Err(Error::Modified);
        };
        if damage::exists(&self.root, &self.meta_dir) {
            return Err(Error::Differs("found by the scrub".to_owned()));
        }
        let mut new = Self::open(&duplicate.data, &duplicate.meta_dir)?;
        new.sync()?;
        new.store(stored.mark, stored.last)?;
        new.adopt_seal()?;
        self.check_seal().map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Mark, Original, Position, peek};

    #[test]
    fn a_stream_continues_during_and_after_a_relocation() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let [old, new] = ["old", "new"]
            .map(|name| Dirs { data: path(name).join("data"), meta_dir: path(name).join("meta") });
        fs::create_dir(path("writer")).unwrap();
        let mut writer = Original::new(&path("writer"));
        let mut standby = Copy::open(&old.data, &old.meta_dir).unwrap();
        let mut replicate = |name: &str, round| {
            fs::write(path("writer").join(name), name).unwrap();
            let mut stream = Vec::new();
            let difference = writer.difference(&mut stream, None).unwrap();
            standby.round(&mut stream.as_slice(), Position { epoch: 1, round }).unwrap();
            writer.accept(difference);
        };
        replicate("before", 1);
        assert!(Relocation::new(&old, &new).unwrap().copy_changes(false, &|| true).is_err());
        let mut relocation = Relocation::new(&old, &new).unwrap();
        relocation.copy_changes(false, &|| false).unwrap();
        replicate("during", 2);
        assert!(!Copy::has_catch_up(&old));
        relocation.copy_changes(true, &|| false).unwrap();
        Copy::open(&old.data, &old.meta_dir).unwrap().mark_duplicate(&new).unwrap();
        fs::remove_dir_all(path("old")).unwrap();
        fs::rename(path("new"), path("old")).unwrap();
        replicate("after", 3);
        for name in ["before", "during", "after"] {
            assert_eq!(fs::read_to_string(old.data.join(name)).unwrap(), name);
        }
    }

    #[test]
    fn only_the_duplicate_of_an_intact_copy_is_accepted() {
        let root = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| {
            let data = root.path().join(name);
            fs::create_dir(&data).unwrap();
            fs::write(data.join("file"), "a").unwrap();
            Dirs { meta_dir: data.with_extension("meta"), data }
        });
        let mut copy = Copy::open(&old.data, &old.meta_dir).unwrap();
        assert!(matches!(copy.mark_duplicate(&new), Err(Error::Modified)));
        let position = Position { epoch: 3, round: 7 };
        copy.mark(position).unwrap();
        copy.mark_duplicate(&new).unwrap();
        let found = peek(&new).unwrap();
        assert_eq!((found.mark, found.own), (Some(Mark::Copy(position)), true));
        assert_eq!(found.seal, Some(found.fingerprint));
        fs::write(old.data.join("file"), "changed").unwrap();
        assert!(matches!(copy.mark_duplicate(&new), Err(Error::Modified)));
    }
}
