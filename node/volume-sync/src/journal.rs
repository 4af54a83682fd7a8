//! Journal files, which hold a received round until it has been applied to a copy.
//!
//! ```text
//! length of the head (1 byte)  head  difference stream  [plan  length of the plan (8, little endian)  "shoalpln"]
//! ```
//!
//! A large plan is stored in several parts. Each after the first ends with "shoalpl+" instead.
//!
//! The file's name is its [`Stage`]. A stored journal may lack the plan. It is then finished only from [`Stage::Applying`], and leaves the copy
//! without a seal until the next round.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};

use crate::footprint::Expected;
use crate::mark::StoredMark;
use crate::{Error, Position};

const PLAN_MAGIC: [u8; 8] = *b"shoalpln";
const CONTINUED_MAGIC: [u8; 8] = *b"shoalpl+";
/// A part has at most this many names of each set, at nine bytes each.
const NAMES_PER_PART: usize = 100_000;

/// The progress of a round in one volume. A rename advances it to the next stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Received. It takes effect only if another volume of the bundle has committed the same round.
    Staged,
    /// Committed. No content has changed yet.
    Committed,
    /// Moved files are stashed, and the steps are being applied.
    Applying,
    /// Applied and marked, but not sealed yet.
    Applied,
}

impl Stage {
    pub(crate) const ALL: [Self; 4] =
        [Self::Staged, Self::Committed, Self::Applying, Self::Applied];

    pub(crate) fn path(self, meta_dir: &Path) -> PathBuf {
        meta_dir.join(match self {
            Self::Staged => "staged",
            Self::Committed => "committed",
            Self::Applying => "journal",
            Self::Applied => "applied",
        })
    }

    /// Not durable before [`sync_directory`].
    pub(crate) fn advance(self, to: Self, meta_dir: &Path) -> Result<(), Error> {
        let path = self.path(meta_dir);
        fs::rename(&path, to.path(meta_dir)).map_err(Error::file("rename", &path))
    }

    pub(crate) fn remove(self, meta_dir: &Path) -> Result<(), Error> {
        remove_if_present(&self.path(meta_dir))
    }
}

pub(crate) fn remove_if_present(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Error::file("remove", path)(error))
        }
        _ => Ok(()),
    }
}

pub(crate) fn sync_directory(path: &Path) -> Result<(), Error> {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(Error::file("sync", path))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Head {
    position: Position,
}

impl Versioned for Head {
    const TAG: u8 = b'r';
    const VERSION: u8 = 1;
    const LIMIT: usize = 64;
}

/// The facts that recovery needs to commit and seal a round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The mark that the round starts from. A different mark means that the copy has changed since.
    pub(crate) from: Option<StoredMark>,
    /// The metadata directories of the bundle's other volumes, so that a volume recovers correctly even when opened
    /// alone.
    pub(crate) peers: Vec<Vec<u8>>,
    pub(crate) expected: Expected,
}

impl Versioned for Plan {
    const TAG: u8 = b'l';
    const VERSION: u8 = 1;
    const LIMIT: usize = 1 << 22;
}

impl Plan {
    pub(crate) fn peers(&self) -> impl Iterator<Item = &Path> {
        self.peers.iter().map(|peer| Path::new(OsStr::from_bytes(peer)))
    }

    pub(crate) fn append_to(&self, file: &mut File) -> io::Result<()> {
        let Expected { untouched, required, optional } = &self.expected;
        let parts = required.len().max(optional.len()).div_ceil(NAMES_PER_PART).max(1);
        let (mut required, mut optional) = (required.iter().copied(), optional.iter().copied());
        for number in 0..parts {
            let expected = Expected {
                untouched: *untouched,
                required: required.by_ref().take(NAMES_PER_PART).collect(),
                optional: optional.by_ref().take(NAMES_PER_PART).collect(),
            };
            let part = Self { from: self.from, peers: self.peers.clone(), expected };
            let part = wire::encode(&part).map_err(io::Error::other)?;
            let magic = if number == 0 { PLAN_MAGIC } else { CONTINUED_MAGIC };
            file.write_all(&[&part[..], &(part.len() as u64).to_le_bytes(), &magic].concat())?;
        }
        Ok(())
    }
}

pub(crate) fn write_head(file: &mut File, position: Position) -> io::Result<()> {
    let head = wire::encode(&Head { position }).map_err(io::Error::other)?;
    file.write_all(&[&[head.len() as u8], &*head].concat())
}

/// An open journal.
pub(crate) struct Journal {
    pub(crate) position: Position,
    /// Positioned at the start of the difference.
    pub(crate) stream: BufReader<File>,
}

impl Journal {
    /// None if there is no journal at this stage.
    pub(crate) fn open(meta_dir: &Path, stage: Stage) -> Result<Option<Self>, Error> {
        let path = stage.path(meta_dir);
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.map_err(Error::file("open", &path))?,
        };
        let mut stream = BufReader::with_capacity(256 * 1024, file);
        let mut len = [0];
        stream.read_exact(&mut len).map_err(Error::Stream)?;
        let mut head = vec![0; len[0].into()];
        stream.read_exact(&mut head).map_err(Error::Stream)?;
        let head: Head = wire::decode(&head).map_err(|error| Error::Damaged(error.to_string()))?;
        Ok(Some(Self { position: head.position, stream }))
    }

    /// None if the journal ends without one.
    pub(crate) fn plan(&self) -> Result<Option<Plan>, Error> {
        let size = self.stream.get_ref().metadata().map_err(Error::Stream)?.len();
        let Some((mut plan, mut previous)) = self.plan_part(size)? else { return Ok(None) };
        while let Some(end) = previous {
            let incomplete = || Error::Damaged("a journal's plan is incomplete".into());
            let (part, before) = self.plan_part(end)?.ok_or_else(incomplete)?;
            plan.expected.required.extend(part.expected.required);
            plan.expected.optional.extend(part.expected.optional);
            previous = before;
        }
        Ok(Some(plan))
    }

    /// Reads the last part within the first `size` bytes. Also returns the end of the previous part, if there is one.
    fn plan_part(&self, size: u64) -> Result<Option<(Plan, Option<u64>)>, Error> {
        let file = self.stream.get_ref();
        let Some(end) = size.checked_sub(16) else { return Ok(None) };
        let mut tail = [[0; 8]; 2];
        file.read_exact_at(tail.as_flattened_mut(), end).map_err(Error::Stream)?;
        if ![PLAN_MAGIC, CONTINUED_MAGIC].contains(&tail[1]) {
            return Ok(None);
        }
        let len = u64::from_le_bytes(tail[0]);
        if len > end.min(Plan::LIMIT as u64) {
            return Err(Error::Damaged(format!("a journal's plan claims {len} bytes")));
        }
        let mut plan = vec![0; len as usize];
        file.read_exact_at(&mut plan, end - len).map_err(Error::Stream)?;
        let plan = wire::decode(&plan).map_err(|error| Error::Damaged(error.to_string()))?;
        Ok(Some((plan, (tail[1] == CONTINUED_MAGIC).then_some(end - len))))
    }
}

/// A reader that also writes everything it reads to a file.
pub(crate) struct Tee<'a> {
    pub(crate) from: &'a mut dyn Read,
    pub(crate) to: &'a mut File,
    /// An error of the file, as opposed to an error of the stream.
    pub(crate) failed: Option<io::Error>,
}

impl Read for Tee<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(into)?;
        self.to.write_all(&into[..read]).map_err(|error| {
            let kind = error.kind();
            self.failed = Some(error);
            io::Error::from(kind)
        })?;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Copy, Mark, Original};

    #[test]
    fn the_layout_of_a_journal_is_stable() {
        let head = Head { position: Position { epoch: 7, round: 300 } };
        let golden = [b'r', 1, 7, 251, 44, 1];
        assert_eq!(wire::encode(&head).unwrap(), golden);
        assert_eq!(wire::decode::<Head>(&golden).unwrap(), head);

        let plan = Plan {
            from: Some(StoredMark { mark: Mark::Filling, last: Some(5) }),
            peers: vec![b"/b".to_vec()],
            expected: Expected { untouched: 9, required: [3].into(), optional: [4].into() },
        };
        let golden = [b'l', 1, 1, 1, 1, 5, 1, 2, b'/', b'b', 9, 1, 3, 1, 4];
        assert_eq!(wire::encode(&plan).unwrap(), golden);
        assert_eq!(wire::decode::<Plan>(&golden).unwrap(), plan);
    }

    #[test]
    fn a_plan_may_exceed_the_limit_of_one_value() {
        let dir = tempfile::tempdir().unwrap();
        let required = (u64::MAX - 500_000..u64::MAX).collect();
        let plan = Plan {
            from: None,
            peers: Vec::new(),
            expected: Expected { untouched: 9, required, optional: [4].into() },
        };
        let mut file = File::create(Stage::Committed.path(dir.path())).unwrap();
        write_head(&mut file, Position::default())
            .and_then(|()| plan.append_to(&mut file))
            .unwrap();
        let journal = Journal::open(dir.path(), Stage::Committed).unwrap().unwrap();
        assert!(journal.plan().unwrap() == Some(plan));
    }

    #[test]
    fn a_stored_journal_without_a_plan_is_finished() {
        let dir = tempfile::tempdir().unwrap();
        let [writer, root, meta_dir] = ["writer", "copy", "beside"].map(|it| dir.path().join(it));
        fs::create_dir(&writer).and_then(|()| fs::write(writer.join("table"), "rows")).unwrap();
        Copy::open(&root, &meta_dir).unwrap();
        let position = Position { epoch: 7, round: 300 };
        let mut file = File::create(Stage::Applying.path(&meta_dir)).unwrap();
        write_head(&mut file, position).unwrap();
        Original::new(&writer).difference(&mut file, None).unwrap();

        assert_eq!(Copy::open(&root, &meta_dir).unwrap().position(), Some(position));
        assert_eq!(fs::read(root.join("table")).unwrap(), b"rows");
        assert!(Stage::ALL.iter().all(|stage| !stage.path(&meta_dir).exists()));
    }

    #[test]
    fn corrupt_journal_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let (root, meta_dir) = (dir.path().join("copy"), dir.path().join("beside"));
        let journal = Stage::Applying.path(&meta_dir);
        Copy::open(&root, &meta_dir).unwrap().mark(Position::default()).unwrap();
        for corrupt in
            [&b""[..], b"\x06r\x01\x07\xfb\x2c\x01", b"\x06r\x01\x07\xfb\x2c\x01 and nonsense"]
        {
            fs::write(&journal, corrupt).unwrap();
            let copy = Copy::open(&root, &meta_dir).unwrap();
            assert_eq!((copy.position(), journal.exists()), (None, false));
            assert_eq!(Copy::mark_of(&meta_dir).unwrap(), Some(Mark::Filling));
        }
    }
}
