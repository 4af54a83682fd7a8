//! The scrub: a background comparison of all content, which finds damage on a standby and changes that a round has missed.
//!
//! A round may carry the digest of one slice of its snapshot. The standby hashes the same slice after applying the round. Both
//! use ordinary reads, so the result does not depend on change tracking, and no snapshot is held for a whole pass.
//!
//! In five seconds the scrub reads 32 MiB or 2,000 files, so more frequent rounds have smaller slices. Before a planned move
//! stops the task, a whole pass runs in slices of 512 MiB, without pauses between the rounds. Up to six more rounds follow,
//! until one takes less than a second.
//!
//! Nothing is scrubbed while no task runs. If the task has been stopped for over a minute and there is no recent pass,
//! the new writer receives the final round, and then reconnects with the hashes of all its pages before it starts the
//! task. A pass is recent for two minutes, plus four times the age of its stream when it ended, up to 32 minutes in
//! all. After a mismatch, the standby reconnects in the same way, so that the next round repairs it.
//!
//! A stream that scans has no scrub. Its standby reconnects after six hours, or after 200 times as long as its last
//! comparison took. If the volume is large, that compares [cached hashes](crate::hash_cache), which each host verifies itself.
//! A file that then differs despite the same length and modification time counts as a mismatch.

use std::hash::Hasher;
use std::io;
use std::time::Duration;

use rustix::fs::{OFlags, SeekFrom, seek};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::store::wall_time;
use super::view::View;
use crate::Error;
use crate::pages::{self, PAGE, PART};
use crate::reading::read_padded;
use crate::steps::{Cursor, FileSource, Slice, StreamStep};
use crate::tree::{FileKind, TreeEntry};

/// The pause between two passes over a volume.
const PASS_INTERVAL: Duration = Duration::from_secs(6 * 3_600);
/// In the background, the scrub reads this many bytes in each `BACKGROUND_PERIOD`, and at most that in one slice.
const BACKGROUND_BYTES: u64 = 32 << 20;
pub(super) const BACKGROUND_PERIOD: Duration = Duration::from_secs(5);
/// An unchanged volume gets a round for the scrub alone if it has had no slice for this long. That is less than the usual
/// interval of rounds, so that none of those is skipped.
pub(super) const SLICE_INTERVAL: Duration = Duration::from_secs(4);
/// The bytes of a slice while a planned move waits for the pass.
pub(super) const URGENT_BYTES: u64 = 512 << 20;
/// Each entry counts as this many bytes, in addition to its data.
const ENTRY_BYTES: u64 = 16 << 10;

/// The state of the comparison with one standby. Times are since the Unix epoch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    next: Cursor,
    /// When the last pass ended or failed; `None` during a pass.
    paused_at: Option<Duration>,
    completed_at: Option<Duration>,
}

impl Progress {
    pub(super) fn completed() -> Self {
        let now = Some(wall_time());
        Self { next: Cursor::default(), paused_at: now, completed_at: now }
    }

    pub(super) fn restart(&mut self) {
        (self.next, self.paused_at) = (Cursor::default(), None);
    }

    pub(super) fn is_due(&self) -> bool {
        self.paused_at.is_none_or(|at| wall_time().abs_diff(at) > PASS_INTERVAL)
    }

    /// The time since the last complete pass.
    pub(super) fn age(&self) -> Option<Duration> {
        self.completed_at.map(|at| wall_time().saturating_sub(at))
    }

    /// Hashes the next slice. An error ends the pass.
    pub(super) fn advance(&mut self, view: &View, budget: u64) -> Result<Slice, Error> {
        let from = std::mem::take(&mut self.next);
        self.paused_at = Some(wall_time());
        let (digest, to) = hash(view, &from, &|_, spent| spent >= budget)?;
        match &to {
            Some(to) => (self.next, self.paused_at) = (to.clone(), None),
            None => *self = Self::completed(),
        }
        Ok(Slice { from, to, digest })
    }
}

/// The bytes of a background slice that begins `elapsed` after the previous one. Every slice makes progress.
pub(super) fn background_bytes(elapsed: Duration) -> u64 {
    let elapsed_ms = elapsed.min(BACKGROUND_PERIOD).as_millis() as u64;
    (BACKGROUND_BYTES * elapsed_ms / BACKGROUND_PERIOD.as_millis() as u64).max(1)
}

/// Fails with [`Error::Differs`] unless a standby copy has the writer's content in this slice.
pub(crate) fn verify(view: &View, slice: &Slice) -> Result<(), Error> {
    match hash(view, &slice.from, &|at, _| slice.to.as_ref().is_some_and(|to| at >= to)) {
        Ok((digest, _)) if digest == slice.digest => Ok(()),
        Ok(_) => Err(Error::Differs(format!(
            "at or after {:?}",
            std::path::Path::new("/").join(slice.from.name.path())
        ))),
        // btrfs reports a wrong checksum as an IO error.
        Err(error) => Err(Error::Differs(error.to_string())),
    }
}

/// Decides from a position, and the bytes spent before it, whether a slice ends there.
type EndTest<'a> = &'a dyn Fn(&Cursor, u64) -> bool;

/// Returns the digest of a slice, and its end unless that is the end of the volume.
fn hash(view: &View, from: &Cursor, is_end: EndTest<'_>) -> Result<(u64, Option<Cursor>), Error> {
    let mut digest = Digest { view, hasher: XxHash3_64::new(), spent: 0 };
    let mut walk = view.walk(from.name.clone());
    while let Some(found) = walk.next()? {
        let offset = if found.name == from.name { from.offset } else { 0 };
        let mut at = Cursor { name: found.name.clone(), offset };
        if is_end(&at, digest.spent) {
            return Ok((digest.hasher.finish(), Some(at)));
        }
        digest.add_metadata(&found)?;
        if found.kind == FileKind::File
            && !digest
                .add_data(&mut at, found.stamp.len, is_end)
                .map_err(view.failed(&found.name))?
        {
            return Ok((digest.hasher.finish(), Some(at)));
        }
        digest.spent += ENTRY_BYTES;
    }
    Ok((digest.hasher.finish(), None))
}

struct Digest<'a> {
    view: &'a View,
    hasher: XxHash3_64,
    spent: u64,
}

impl Digest<'_> {
    /// Hashes the step that would create the entry, because its encoding is the same in every version.
    fn add_metadata(&mut self, found: &TreeEntry) -> Result<(), Error> {
        let (name, mut meta) = (found.name.clone(), self.view.metadata(found)?);
        if name.is_root() {
            // Docker sets the times of an empty volume's root whenever it mounts it.
            meta.time = (0, 0);
        }
        let step = match found.kind {
            FileKind::Directory => StreamStep::Finish { name, meta },
            FileKind::File => {
                self.hasher.write(&found.stamp.links.to_le_bytes());
                StreamStep::File { name, source: FileSource::New, len: found.stamp.len, meta }
            }
            FileKind::Symlink => {
                StreamStep::Symlink { target: self.view.read_link(&name)?, name, meta }
            }
            FileKind::Pipe => StreamStep::Pipe { name, meta },
            FileKind::Other => return Ok(()),
        };
        self.hasher.write(
            &membership::wire::encode(&step).map_err(|error| Error::Damaged(error.to_string()))?,
        );
        Ok(())
    }

    /// Hashes a file from `at` on, and returns false if the slice ends within it. Holes equal pages of zeros.
    fn add_data(&mut self, at: &mut Cursor, len: u64, is_end: EndTest<'_>) -> io::Result<bool> {
        let file = self.view.tree.file(&at.name, OFlags::RDONLY)?;
        let mut buffer = vec![0; len.min(PART as u64) as usize];
        while at.offset < len {
            at.offset = match seek(&file, SeekFrom::Data(at.offset)) {
                Err(Errno::NXIO) => break,
                data => data? / PART as u64 * PART as u64,
            };
            if is_end(at, self.spent) {
                return Ok(false);
            }
            read_padded(&file, &mut buffer, at.offset)?;
            for (hash, page) in pages::hashes(&buffer).into_iter().zip(at.offset / PAGE as u64..) {
                if hash != 0 {
                    self.hasher.write([page, hash].map(u64::to_le_bytes).as_flattened());
                }
            }
            at.offset += PART as u64;
            self.spent += buffer.len() as u64;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn the_background_rate_does_not_depend_on_the_interval_of_rounds() {
        let bytes = |ms| background_bytes(Duration::from_millis(ms));
        assert_eq!([8 * bytes(625), bytes(5_000), bytes(60_000)], [32 << 20; 3]);
        assert!(bytes(0) > 0);
    }

    #[test]
    fn every_part_of_a_volume_is_in_exactly_one_slice() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("a")).unwrap();
        // In path order, `a-` is between `a` and its contents.
        let files = ["a-", "a/b", "c"].map(|name| File::create(dir.path().join(name)).unwrap());
        let offsets = [0, 5 * PART as u64];
        let write = |file: &File, at: u64, byte: u8| {
            file.write_all_at(&[byte], at).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        };
        let places = || files.iter().flat_map(|file| offsets.map(|at| (file, at)));
        places().for_each(|(file, at)| write(file, at, 1));
        let (view, mut progress, mut slices) =
            (View::open(dir.path()).unwrap(), Progress::default(), Vec::new());
        while progress.is_due() {
            slices.push(progress.advance(&view, 1).unwrap());
        }
        let differing = || slices.iter().filter(|slice| verify(&view, slice).is_err()).count();
        write(&files[0], 2 * PART as u64, 0);
        assert_eq!(differing(), 0, "zeros equal a hole");
        for (file, at) in places() {
            write(file, at, 2);
            assert_eq!(differing(), 1, "{file:?} at {at}");
            write(file, at, 1);
        }
    }
}
