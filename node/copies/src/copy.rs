//! The copy on the other host, and how it goes from one moment to the next as a whole.
//!
//! A difference is written to a journal first. When that has its name and is on the disk the copy is of the new moment, and
//! whatever crashes then, the journal is applied again. Until then nothing of it is seen. Beside the folder stand:
//!
//! | name | what |
//! | --- | --- |
//! | `mark` | what the folder is, and which stream was applied last |
//! | `journal` | a whole difference that is being applied |
//! | `aside/` | files that it moves, under further names |

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use files::Draft;
use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};

use crate::apply::{Applying, Asides};
use crate::growth::Growth;
use crate::mark::Stored;
use crate::received::Received;
use crate::steps::Step;
use crate::tree::Tree;
use crate::{Error, Mark, Position, crash, inventory};

/// What stands before the difference in a journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Head {
    position: Position,
}

impl Versioned for Head {
    const TAG: u8 = b'r';
    const VERSION: u8 = 1;
    const LIMIT: usize = 64;
}

/// The copy on the other host. Only one may be open of a folder.
#[derive(Debug)]
pub struct Copy {
    root: PathBuf,
    beside: PathBuf,
    asides: Asides,
    stored: Option<Stored>,
    /// The journal is whole and not applied yet.
    pending: Option<Position>,
    /// The checksum of the last inventory; 0 if anything was changed since.
    inventoried: AtomicU64,
}

fn journal(beside: &Path) -> PathBuf {
    beside.join("journal")
}

/// The journal, and the position in its head; None if there is none.
fn open_journal(beside: &Path) -> Result<Option<(Position, BufReader<File>)>, Error> {
    let path = journal(beside);
    let file = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(Error::file("open", &path))?,
    };
    let mut file = BufReader::with_capacity(1024 * 1024, file);
    let mut len = [0];
    file.read_exact(&mut len).map_err(Error::Stream)?;
    let mut head = vec![0; len[0].into()];
    file.read_exact(&mut head).map_err(Error::Stream)?;
    let head: Head = wire::decode(&head).map_err(|error| Error::Damaged(error.to_string()))?;
    Ok(Some((head.position, file)))
}

/// Passes on what it reads, and writes it to a file as well.
struct Tee<'a> {
    from: &'a mut dyn Read,
    to: &'a mut File,
    /// Told apart from an error of the stream.
    failed: Option<io::Error>,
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

impl Copy {
    /// Finishes a whole journal that a crash left, drops half a one. `beside` is a folder on the same file system as `root`,
    /// and not in it; both are made if they are missing.
    ///
    /// # Errors
    /// When a disk fails or is full. A whole journal is kept then, for the next time.
    pub fn open(root: &Path, beside: &Path) -> Result<Self, Error> {
        for folder in [root, beside] {
            std::fs::create_dir_all(folder).map_err(Error::file("make", folder))?;
        }
        Draft::forget(&journal(beside)).map_err(Error::file("remove", beside))?;
        let mut copy = Self {
            root: root.into(),
            beside: beside.into(),
            asides: Asides::new(beside),
            stored: Stored::read(beside)?,
            pending: None,
            inventoried: AtomicU64::new(0),
        };
        match open_journal(beside) {
            Ok(journal) => copy.pending = journal.map(|(position, _)| position),
            Err(error) if error.is_of_the_stream() => copy.give_up(&error)?,
            Err(error) => return Err(error),
        }
        if copy.pending.is_none() {
            // Of half a journal.
            copy.asides.clear()?;
        }
        match copy.settle() {
            // It was given up, and the copy has to be filled anew.
            Err(error) if error.is_of_the_stream() => {}
            settled => settled?,
        }
        Ok(copy)
    }

    /// Of which moment the copy is; None while it is being filled or written to, or where there is none.
    ///
    /// After an error of [`Copy::round`] this says whether the round counts.
    pub fn position(&self) -> Option<Position> {
        match (self.pending, self.stored.map(|stored| stored.mark)) {
            (Some(position), _) | (None, Some(Mark::Copy(position))) => Some(position),
            _ => None,
        }
    }

    /// What is there, as hashes, for [`crate::Original::against`]. About 2 MiB for each GiB.
    ///
    /// # Errors
    /// When the folder cannot be read, or `out` fails, or a round waits for room on the disk.
    pub fn inventory(&self, out: &mut dyn Write) -> Result<(), Error> {
        if let Some(position) = self.pending {
            let path = journal(&self.beside);
            let cause = Error::file("apply", &path)(io::ErrorKind::ResourceBusy.into());
            return Err(Error::Unapplied { position, cause: Box::new(cause) });
        }
        // What was written, and is no copy, may never have reached the disk. Reads must not show it.
        let checksum = inventory::write(&self.root, out, self.position().is_none())?;
        self.inventoried.store(checksum, Ordering::Relaxed);
        Ok(())
    }

    /// Applies a difference at once; the copy is of no one moment from now on (also after a crash), until the next round.
    /// `progress` is told how many bytes of the stream have come.
    ///
    /// # Errors
    /// [`Error::OtherBasis`] and a stream that is none change nothing. After any other error what arrived stays, and an
    /// inventory says what is missing.
    pub fn fill(
        &mut self,
        from: &mut dyn Read,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), Error> {
        self.settle()?;
        let mut received = Received::new(from)?;
        self.follows(received.after())?;
        self.store(Mark::Filling, None)?;
        self.asides.clear()?;
        Applying::new(&self.root, &self.asides)?.all(&mut received, true, progress)?;
        self.asides.clear()?;
        self.store(Mark::Filling, received.last())
    }

    /// All or nothing: the whole difference goes to a journal and is synced; from then on the copy counts as of `position`,
    /// whatever crashes. Then it is applied. Nothing of a cut-off or damaged stream ever shows.
    ///
    /// # Errors
    /// After [`Error::Unapplied`] the round counts, and the next call applies it before it does anything else. After any
    /// other error the copy is as it was.
    pub fn round(&mut self, from: &mut dyn Read, position: Position) -> Result<(), Error> {
        self.round_within(u64::MAX, from, position)
    }

    /// As [`Copy::round`]. The copy may grow by so much: a journal which the disk has no room to apply would fill it.
    ///
    /// # Errors
    /// [`Error::Full`] where it takes more; the copy is as it was.
    pub fn round_within(
        &mut self,
        room: u64,
        from: &mut dyn Read,
        position: Position,
    ) -> Result<(), Error> {
        self.settle()?;
        self.asides.clear()?;
        let path = journal(&self.beside);
        let failed = |error| Error::file("write", &path)(error);
        let mut draft = Draft::new(&path).map_err(failed)?;
        let head = wire::encode(&Head { position }).map_err(|e| Error::Damaged(e.to_string()))?;
        draft.file().write_all(&[&[head.len() as u8], &*head].concat()).map_err(failed)?;
        crash::point();
        let mut tee = Tee { from, to: draft.file(), failed: None };
        let checked = self.check(&mut tee, room);
        if let Some(error) = tee.failed {
            return Err(failed(error));
        }
        checked?;
        self.asides.sync()?;
        crash::point();
        if let Err(error) = draft.place() {
            // It may have its name already, without being sure to keep it.
            let _ = std::fs::remove_file(&path);
            return Err(failed(error));
        }
        crash::point();
        self.pending = Some(position);
        self.settle()
    }

    /// Reads a whole difference, and sets aside what it needs later.
    fn check(&self, from: &mut dyn Read, room: u64) -> Result<(), Error> {
        let mut received = Received::new(from)?;
        self.follows(received.after())?;
        let tree = Tree::open(&self.root)?;
        let mut growth = match received.after() {
            Some(_) => Growth::default(),
            None => Growth::of_a_whole_copy(&tree)?,
        };
        while let Some(step) = received.next()? {
            growth.see(&step, &tree, &self.asides);
            if let Step::Aside { number, name } = step {
                self.asides.add(&tree, number, &name)?;
                crash::point();
            }
        }
        if growth.bytes() > room {
            return Err(Error::file("write", &self.root)(io::ErrorKind::StorageFull.into()));
        }
        Ok(())
    }

    /// Whether a difference that follows this stream begins with what is here.
    fn follows(&self, after: Option<u64>) -> Result<(), Error> {
        let Some(after) = after else { return Ok(()) };
        let inventoried = self.inventoried.load(Ordering::Relaxed);
        if self.stored.and_then(|stored| stored.last) == Some(after) || inventoried == after {
            return Ok(());
        }
        Err(Error::OtherBasis)
    }

    fn store(&mut self, mark: Mark, last: Option<u64>) -> Result<(), Error> {
        let stored = Stored { mark, last };
        stored.write(&self.beside)?;
        self.stored = Some(stored);
        self.inventoried.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Applies the journal, if there is one.
    fn settle(&mut self) -> Result<(), Error> {
        let Some(position) = self.pending else { return Ok(()) };
        match self.apply() {
            Ok(last) => {
                self.store(Mark::Copy(position), last)?;
                crash::point();
                self.drop_journal()
            }
            Err(error) if error.is_of_the_stream() => {
                self.give_up(&error)?;
                Err(error)
            }
            Err(cause) => Err(Error::Unapplied { position, cause: Box::new(cause) }),
        }
    }

    fn apply(&self) -> Result<Option<u64>, Error> {
        let Some((_, mut journal)) = open_journal(&self.beside)? else {
            return Err(Error::Damaged("the journal is gone".into()));
        };
        let mut received = Received::new(&mut journal)?;
        let applying = Applying::new(&self.root, &self.asides)?;
        applying.all(&mut received, false, &mut |_| {})?;
        Ok(received.last())
    }

    /// A journal that cannot be applied, now or later: a disk spoiled it, or somebody changed the folder.
    fn give_up(&mut self, why: &Error) -> Result<(), Error> {
        let folder = self.root.display();
        tracing::warn!(%why, %folder, "a round cannot be applied, the copy has to be filled anew");
        self.store(Mark::Filling, None)?;
        self.drop_journal()
    }

    fn drop_journal(&mut self) -> Result<(), Error> {
        let path = journal(&self.beside);
        std::fs::remove_file(&path).map_err(Error::file("remove", &path))?;
        self.pending = None;
        crash::point();
        if self.asides.are_there() {
            // Else a power cut could bring the journal back without what it needs. Without them it may come back: it is
            // applied again then, unless a mark was written since, which syncs the folder.
            File::open(&self.beside)
                .and_then(|folder| folder.sync_all())
                .map_err(Error::file("sync", &self.beside))?;
            self.asides.clear()?;
        }
        Ok(())
    }

    /// Marks what is in the folder as of this moment. The host that writes does it when its container has stopped for good,
    /// and others have all of it.
    ///
    /// # Errors
    /// When the disk fails. What was written is not on it then, though reads may show it, and the next sync says that all is
    /// well: it is no copy until it has been filled from another one.
    pub fn mark(&mut self, position: Position) -> Result<(), Error> {
        self.settle()?;
        if self.stored.is_some_and(|stored| stored.mark == Mark::Filling) {
            return Err(Error::Unfilled);
        }
        let tree = Tree::open(&self.root)?;
        // Before the mark: it must not outlive what it speaks of.
        if let Err(error) = rustix::fs::syncfs(tree.root()) {
            let filling = Stored { mark: Mark::Filling, last: None };
            // A disk that takes no mark lets go of the present one, and without any it is no copy either.
            if filling.write(&self.beside).is_err() {
                Stored::remove(&self.beside)?;
            }
            self.stored = Some(filling);
            self.inventoried.store(0, Ordering::Relaxed);
            return Err(Error::file("sync", &self.root)(error.into()));
        }
        self.store(Mark::Copy(position), None)
    }

    /// It did not come to writing: the folder is the copy that it was when [`Copy::begin_writing`] was called.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn nothing_written(&mut self, position: Position) -> Result<(), Error> {
        self.settle()?;
        self.store(Mark::Copy(position), None)
    }

    /// Somebody begins to write here: the folder is no copy any more, until it is marked again.
    ///
    /// # Errors
    /// When the disk fails, or a round waits that cannot be applied.
    pub fn begin_writing(&mut self, epoch: u64) -> Result<(), Error> {
        self.settle()?;
        self.store(Mark::Written { epoch }, None)
    }

    /// What the folder is that belongs to `beside`, without opening it. None where nothing was ever marked.
    ///
    /// # Errors
    /// When the mark cannot be read.
    pub fn mark_of(beside: &Path) -> Result<Option<Mark>, Error> {
        // A whole journal counts, and is there until the mark says the same.
        if let Ok(Some((position, _))) = open_journal(beside) {
            return Ok(Some(Mark::Copy(position)));
        }
        Ok(Stored::read(beside)?.map(|stored| stored.mark))
    }

    /// Whether the folder is a copy that came by no stream: it was written here, and marked when that had ended.
    ///
    /// # Errors
    /// When the mark cannot be read.
    pub fn was_marked_here(beside: &Path) -> Result<bool, Error> {
        Ok(matches!(Stored::read(beside)?, Some(Stored { mark: Mark::Copy(_), last: None })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_of_a_journal_stands_still() {
        let head = Head { position: Position { epoch: 7, round: 300 } };
        let golden = [b'r', 1, 7, 251, 44, 1];
        assert_eq!(wire::encode(&head).unwrap(), golden);
        assert_eq!(wire::decode::<Head>(&golden).unwrap(), head);
    }

    #[test]
    fn a_journal_that_the_disk_spoiled_is_given_up() {
        let dir = tempfile::tempdir().unwrap();
        let (root, beside) = (dir.path().join("copy"), dir.path().join("beside"));
        Copy::open(&root, &beside).unwrap().mark(Position::default()).unwrap();
        for spoiled in
            [&b""[..], b"\x06r\x01\x07\xfb\x2c\x01", b"\x06r\x01\x07\xfb\x2c\x01 and nonsense"]
        {
            std::fs::write(journal(&beside), spoiled).unwrap();
            let copy = Copy::open(&root, &beside).unwrap();
            assert_eq!((copy.position(), journal(&beside).exists()), (None, false));
            assert_eq!(Copy::mark_of(&beside).unwrap(), Some(Mark::Filling));
        }
    }
}
