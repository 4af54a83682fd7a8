//! Takes a journal through its remaining stages. The same code runs right after a commit and after a crash.
//!
//! Stashing files and dropping those links both change ctimes. The old seal is therefore removed before the former, and
//! the new seal is computed after the latter. In between, the journal's plan defines which entries must not have
//! changed.

use std::path::Path;

use super::{Copy, log};
use crate::apply::Applier;
use crate::contents::Contents;
use crate::footprint::Watch;
use crate::journal::{Journal, Stage, sync_directory};
use crate::mark::StoredMark;
use crate::received::StepReader;
use crate::steps::StreamStep;
use crate::subvolume::store::{Store, release_snapshots};
use crate::tree::Tree;
use crate::{Error, Mark, Position, crash, seal};

/// Whether a volume has a journal for `position` at `stage`.
fn has_journal(meta_dir: &Path, stage: Stage, position: Position) -> Result<bool, Error> {
    match Journal::open(meta_dir, stage) {
        Err(error) if error.is_stream_error() => Ok(false),
        journal => Ok(journal?.is_some_and(|journal| journal.position == position)),
    }
}

fn commit_staged(meta_dir: &Path) -> Result<(), Error> {
    Stage::Staged.advance(Stage::Committed, meta_dir)?;
    crash::point();
    sync_directory(meta_dir)
}

impl Copy {
    /// Brings the files to the copy's position.
    pub(crate) fn recover(&mut self) -> Result<(), Error> {
        log::drain(&self.meta_dir)?;
        self.reload()
    }

    /// Reloads the mark, and finishes or drops an interrupted round.
    pub(super) fn reload(&mut self) -> Result<(), Error> {
        if self.lost_writes {
            self.store(Mark::Filling, None)?;
            self.lost_writes = false;
        }
        self.stored = StoredMark::read(&self.meta_dir)?;
        (self.pending, self.logged) = (None, None);
        self.finish(Watch::default()).map(drop)
    }

    /// Finishes a round. Returns false if another process changed the directory during the round.
    pub(super) fn finish(&mut self, mut watch: Watch) -> Result<bool, Error> {
        let finished = self
            .resolve_staged()
            .and_then(|()| self.prepare_committed())
            .and_then(|()| self.apply_journal(&mut watch))
            .and_then(|()| self.seal_applied(&watch));
        match (finished, self.pending) {
            (Ok(is_intact), _) => {
                self.pending = None;
                self.stash.clear()?;
                Ok(is_intact)
            }
            (Err(error), _) if error.is_stream_error() => {
                self.discard_journal(&error)?;
                Err(error)
            }
            (Err(cause), Some(position)) => {
                if cause.is_full()
                    && let Err(error) = release_snapshots(&self.root)
                {
                    tracing::warn!(%error, "cannot free the space of snapshots");
                }
                Err(Error::Unapplied { position, cause: Box::new(cause) })
            }
            (Err(error), None) => Err(error),
        }
    }

    fn resolve_staged(&self) -> Result<(), Error> {
        let Some(journal) = Journal::open(&self.meta_dir, Stage::Staged)? else { return Ok(()) };
        if let Some(plan) = journal.plan()? {
            for peer in plan.peers() {
                if has_journal(peer, Stage::Committed, journal.position)? {
                    return commit_staged(&self.meta_dir);
                }
            }
        }
        Stage::Staged.remove(&self.meta_dir)
    }

    fn prepare_committed(&mut self) -> Result<(), Error> {
        let Some(mut journal) = Journal::open(&self.meta_dir, Stage::Committed)? else {
            return Ok(());
        };
        let is_applying = || Stage::Applying.path(&self.meta_dir).exists();
        let plan = journal.plan()?.filter(|plan| plan.from == self.stored && !is_applying());
        let Some(plan) = plan else {
            // The copy has changed since the commit, so the round does not fit it.
            return Stage::Committed.remove(&self.meta_dir);
        };
        self.pending = Some(journal.position);
        // This file is the peers' evidence of the commit, and is about to be renamed.
        for peer in plan.peers() {
            if has_journal(peer, Stage::Staged, journal.position)? {
                commit_staged(peer)?;
            }
        }
        seal::remove(&self.meta_dir)?;
        self.stash.clear()?;
        let tree = Tree::open(&self.root)?;
        let mut received = StepReader::new(&mut journal.stream)?;
        while let Some(StreamStep::Stash { number, name }) = received.next()? {
            self.stash.add(&tree, number, &name)?;
            crash::point();
        }
        self.stash.sync()?;
        Stage::Committed.advance(Stage::Applying, &self.meta_dir)?;
        crash::point();
        sync_directory(&self.meta_dir)
    }

    fn apply_journal(&mut self, watch: &mut Watch) -> Result<(), Error> {
        let Some(mut journal) = Journal::open(&self.meta_dir, Stage::Applying)? else {
            return Ok(());
        };
        self.pending = Some(journal.position);
        let mut received = StepReader::new(&mut journal.stream)?;
        Applier::new(&self.root, &self.stash, &self.spool, watch)?.apply_all(
            &mut received,
            None,
            &mut |_| {},
        )?;
        let last = received.last();
        self.trailer = received.trailer.take();
        self.store(Mark::Copy(journal.position), last)?;
        crash::point();
        Stage::Applying.advance(Stage::Applied, &self.meta_dir)?;
        crash::point();
        Ok(())
    }

    fn seal_applied(&mut self, watch: &Watch) -> Result<bool, Error> {
        let Some(journal) = Journal::open(&self.meta_dir, Stage::Applied)? else { return Ok(true) };
        if self.stash.exists() {
            // Otherwise a power cut could bring the journal back without the files that it needs.
            sync_directory(&self.meta_dir)?;
            self.stash.clear()?;
            crash::point();
        }
        let mut is_intact = true;
        if let Some(stored) = self.stored
            && stored.mark == Mark::Copy(journal.position)
            && !stored.is_own()
            && let Some(plan) = journal.plan()?
            && seal::read(&self.meta_dir, self.stored)?.is_none()
        {
            let after;
            (after, is_intact) = Contents::read_after(&self.root, &plan.expected, watch)?;
            let fingerprint = after.fingerprint();
            if is_intact && let Some((snapshot, id)) = after.snapshot().zip(stored.last) {
                Store::lock(&self.root)?.record_received(snapshot, id)?;
            }
            if moves_files(journal)? {
                // Dropping the links changed ctimes after the last sync.
                self.sync()?;
            }
            // A seal that cannot match records the external change durably.
            let seal = if is_intact { fingerprint } else { !fingerprint };
            seal::write(&self.meta_dir, None, stored, seal)?;
            crash::point();
        }
        Stage::Applied.remove(&self.meta_dir)?;
        Ok(is_intact)
    }

    /// Discards a journal that can never be applied, because it is corrupt or another process changed the directory.
    fn discard_journal(&mut self, reason: &Error) -> Result<(), Error> {
        let directory = self.root.display();
        tracing::warn!(%reason, %directory, "cannot apply a round; the copy needs a full resync");
        self.store(Mark::Filling, None)?;
        self.pending = None;
        Stage::ALL.into_iter().try_for_each(|stage| stage.remove(&self.meta_dir))?;
        seal::remove(&self.meta_dir)?;
        sync_directory(&self.meta_dir)?;
        self.stash.clear()
    }
}

fn moves_files(mut journal: Journal) -> Result<bool, Error> {
    Ok(matches!(StepReader::new(&mut journal.stream)?.next()?, Some(StreamStep::Stash { .. })))
}
