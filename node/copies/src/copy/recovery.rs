//! Takes a journal through its remaining stages. The same code runs right after a commit and after a crash.
//!
//! Setting files aside and dropping those links both change ctimes. So the old seal is removed before the first, and the new seal
//! is taken after the second; in between, the journal's plan says which entries must not have changed.

use std::path::Path;

use super::Copy;
use crate::apply::Applying;
use crate::footprint::Watch;
use crate::journal::{Journal, Stage, sync_directory};
use crate::mark::Stored;
use crate::received::Received;
use crate::steps::Step;
use crate::tree::Tree;
use crate::{Error, Mark, Position, crash, seal};

/// Whether a volume has the round of this position at this stage.
fn has(beside: &Path, stage: Stage, position: Position) -> Result<bool, Error> {
    match Journal::open(beside, stage) {
        Err(error) if error.is_of_the_stream() => Ok(false),
        journal => Ok(journal?.is_some_and(|journal| journal.position == position)),
    }
}

fn commit_staged(beside: &Path) -> Result<(), Error> {
    Stage::Staged.advance(Stage::Committed, beside)?;
    crash::point();
    sync_directory(beside)
}

impl Copy {
    /// Reads the mark again, and finishes or drops an interrupted round.
    pub(crate) fn settle(&mut self) -> Result<(), Error> {
        if self.lost_writes {
            self.store(Mark::Filling, None)?;
            self.lost_writes = false;
        }
        self.stored = Stored::read(&self.beside)?;
        self.pending = None;
        self.finish(Watch::default()).map(drop)
    }

    /// Returns false if it sealed a round during which another program changed the directory.
    pub(super) fn finish(&mut self, mut watch: Watch) -> Result<bool, Error> {
        let finished = self
            .resolve_staged()
            .and_then(|()| self.prepare_committed())
            .and_then(|()| self.apply_journal(&mut watch))
            .and_then(|()| self.seal_applied(&watch));
        match (finished, self.pending) {
            (Ok(is_intact), _) => {
                self.pending = None;
                self.asides.clear()?;
                Ok(is_intact)
            }
            (Err(error), _) if error.is_of_the_stream() => {
                self.give_up(&error)?;
                Err(error)
            }
            (Err(cause), Some(position)) => {
                Err(Error::Unapplied { position, cause: Box::new(cause) })
            }
            (Err(error), None) => Err(error),
        }
    }

    fn resolve_staged(&self) -> Result<(), Error> {
        let Some(journal) = Journal::open(&self.beside, Stage::Staged)? else { return Ok(()) };
        if let Some(plan) = journal.plan()? {
            for peer in plan.peers() {
                if has(peer, Stage::Committed, journal.position)? {
                    return commit_staged(&self.beside);
                }
            }
        }
        Stage::Staged.remove(&self.beside)
    }

    fn prepare_committed(&mut self) -> Result<(), Error> {
        let Some(mut journal) = Journal::open(&self.beside, Stage::Committed)? else {
            return Ok(());
        };
        let plan = journal.plan()?.filter(|plan| plan.from == self.stored);
        let Some(plan) = plan.filter(|_| !Stage::Applying.path(&self.beside).exists()) else {
            // An older release has gone on with the directory.
            return Stage::Committed.remove(&self.beside);
        };
        self.pending = Some(journal.position);
        // This file is the peers' evidence of the commit, and is about to be renamed.
        for peer in plan.peers() {
            if has(peer, Stage::Staged, journal.position)? {
                commit_staged(peer)?;
            }
        }
        seal::remove(&self.beside)?;
        self.asides.clear()?;
        let tree = Tree::open(&self.root)?;
        let mut received = Received::new(&mut journal.stream)?;
        while let Some(Step::Aside { number, name }) = received.next()? {
            self.asides.add(&tree, number, &name)?;
            crash::point();
        }
        self.asides.sync()?;
        Stage::Committed.advance(Stage::Applying, &self.beside)?;
        crash::point();
        sync_directory(&self.beside)
    }

    fn apply_journal(&mut self, watch: &mut Watch) -> Result<(), Error> {
        let Some(mut journal) = Journal::open(&self.beside, Stage::Applying)? else {
            return Ok(());
        };
        self.pending = Some(journal.position);
        let mut received = Received::new(&mut journal.stream)?;
        Applying::new(&self.root, &self.asides, watch)?.all(&mut received, None, &mut |_| {})?;
        let last = received.last();
        self.store(Mark::Copy(journal.position), last)?;
        crash::point();
        Stage::Applying.advance(Stage::Applied, &self.beside)?;
        crash::point();
        Ok(())
    }

    fn seal_applied(&mut self, watch: &Watch) -> Result<bool, Error> {
        let Some(journal) = Journal::open(&self.beside, Stage::Applied)? else { return Ok(true) };
        if self.asides.are_there() {
            // Otherwise a power cut could bring the journal back without the files that it needs.
            sync_directory(&self.beside)?;
            self.asides.clear()?;
            crash::point();
        }
        let mut is_intact = true;
        if let Some(stored) = self.stored
            && stored.mark == Mark::Copy(journal.position)
            && !stored.is_own()
            && let Some(plan) = journal.plan()?
            && seal::read(&self.beside, self.stored)?.is_none()
        {
            let after = seal::settled_walk(&self.root)?;
            is_intact = plan.expected.is_met_by(&after) && watch.is_met_by(&after);
            let fingerprint = seal::fingerprint(&after);
            if moves_files(journal)? {
                // Dropping the links changed ctimes after the last sync.
                self.sync()?;
            }
            // A seal that cannot match records the foreign change durably.
            let seal = if is_intact { fingerprint } else { !fingerprint };
            seal::write(&self.beside, None, stored, seal)?;
            crash::point();
        }
        Stage::Applied.remove(&self.beside)?;
        Ok(is_intact)
    }

    /// For a journal that can never be applied: the disk corrupted it, or another program changed the directory.
    fn give_up(&mut self, why: &Error) -> Result<(), Error> {
        let directory = self.root.display();
        tracing::warn!(%why, %directory, "a round cannot be applied, the copy has to be filled anew");
        self.store(Mark::Filling, None)?;
        self.pending = None;
        Stage::ALL.into_iter().try_for_each(|stage| stage.remove(&self.beside))?;
        seal::remove(&self.beside)?;
        sync_directory(&self.beside)?;
        self.asides.clear()
    }
}

fn moves_files(mut journal: Journal) -> Result<bool, Error> {
    Ok(matches!(Received::new(&mut journal.stream)?.next()?, Some(Step::Aside { .. })))
}
