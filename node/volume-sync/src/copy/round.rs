//! Receives a round for a group of volumes, and commits it for all of them or none.
//!
//! Receiving changes nothing in the data directories. Every volume but the last stores its journal as staged; the last one stores
//! it as committed, which is the commit point of the group.

use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;

use shoal_files::AtomicFile;

use super::Copy;
use crate::footprint::{Expected, Footprint, Watch};
use crate::growth::Growth;
use crate::journal::{self, Plan, Stage, Tee};
use crate::received::StepReader;
use crate::steps::Step;
use crate::tree::{FileKind, Tree, TreeEntry};
use crate::{Error, Position, crash, seal};

/// One volume's part of a round, in a journal that has not been renamed into place yet.
struct ReceivedPart<'a> {
    draft: AtomicFile,
    /// Entries that the round will change, as they were when the seal was checked.
    touched: Vec<&'a TreeEntry>,
    growth: u64,
}

pub(crate) fn catch_up(copies: &mut [Copy], from: &mut dyn Read) -> Result<(), Error> {
    copies.iter_mut().try_for_each(Copy::recover)?;
    let received = copies.iter().try_for_each(|copy| copy.spool.receive(from));
    received.inspect_err(|_| clear_spools(copies))
}

fn clear_spools(copies: &[Copy]) {
    for copy in copies.iter().filter(|copy| copy.pending.is_none()) {
        if let Err(error) = copy.spool.clear() {
            tracing::warn!(%error, "cannot free the space of a catch-up");
        }
    }
}

pub(crate) fn round(
    copies: &mut [Copy],
    max_growth: u64,
    from: &mut dyn Read,
    position: Position,
) -> Result<(), Error> {
    copies.iter_mut().try_for_each(Copy::recover)?;
    let before = copies.iter().map(Copy::check_seal).collect::<Result<Vec<_>, _>>()?;
    if let Err(error) = commit(copies, &before, max_growth, from, position) {
        for copy in copies.iter().rev() {
            // A journal may exist under its final name even though placing it failed.
            let _ = Stage::Committed.remove(&copy.meta_dir);
            let _ = Stage::Staged.remove(&copy.meta_dir);
        }
        clear_spools(copies);
        return Err(error);
    }
    let mut result = Ok(());
    for (copy, before) in copies.iter_mut().zip(&before) {
        copy.pending = Some(position);
        let is_intact = copy.finish(Watch::new(before));
        result = result.and(is_intact.and_then(|is| is.then_some(()).ok_or(Error::Modified)));
    }
    clear_spools(copies);
    result
}

fn commit(
    copies: &[Copy],
    before: &[Vec<TreeEntry>],
    mut max_growth: u64,
    from: &mut dyn Read,
    position: Position,
) -> Result<(), Error> {
    let mut parts = Vec::new();
    for (at, (copy, before)) in copies.iter().zip(before).enumerate() {
        let stage = if at + 1 == copies.len() { Stage::Committed } else { Stage::Staged };
        let peers = copies.iter().filter(|peer| peer.meta_dir != copy.meta_dir);
        let peers = peers.map(|peer| peer.meta_dir.as_os_str().as_bytes().to_vec()).collect();
        let part = copy.receive(from, position, stage, before, peers)?;
        let full = || Error::file("write", &copy.root)(io::ErrorKind::StorageFull.into());
        max_growth = max_growth.checked_sub(part.growth).ok_or_else(full)?;
        parts.push(part);
    }
    for (copy, part) in copies.iter().zip(&parts) {
        copy.check_unchanged(&part.touched)?;
    }
    for (copy, part) in copies.iter().zip(parts) {
        crash::point();
        part.draft.commit().map_err(Error::file("write a journal in", &copy.meta_dir))?;
    }
    crash::point();
    Ok(())
}

impl Copy {
    fn receive<'a>(
        &self,
        from: &mut dyn Read,
        position: Position,
        stage: Stage,
        before: &'a [TreeEntry],
        peers: Vec<Vec<u8>>,
    ) -> Result<ReceivedPart<'a>, Error> {
        let path = stage.path(&self.meta_dir);
        let failed = |error| Error::file("write", &path)(error);
        let mut draft = AtomicFile::new(&path).map_err(failed)?;
        journal::write_head(draft.file(), position).map_err(failed)?;
        crash::point();
        let mut tee = Tee { from, to: draft.file(), failed: None };
        let checked = self.check_stream(&mut tee, before);
        if let Some(error) = tee.failed {
            return Err(failed(error));
        }
        let (expected, touched, growth) = checked?;
        Plan { from: self.stored, peers, expected }.append_to(draft.file()).map_err(failed)?;
        Ok(ReceivedPart { draft, touched, growth })
    }

    /// Reads a whole difference. Returns its expected result, the entries that it touches, and the disk space that it needs.
    fn check_stream<'a>(
        &self,
        from: &mut dyn Read,
        before: &'a [TreeEntry],
    ) -> Result<(Expected, Vec<&'a TreeEntry>, u64), Error> {
        let mut received = StepReader::new(from)?;
        self.check_basis(received.after(), before)?;
        let tree = Tree::open(&self.root)?;
        let mut footprint = Footprint::new(received.after().is_none());
        let mut growth = match received.after() {
            Some(_) => Growth::default(),
            None => Growth::for_full_transfer(before),
        };
        while let Some(step) = received.next()? {
            growth.record(&step, &tree);
            footprint.record(&step);
            if let Step::Spooled { file, at, len } = step
                && !self.spool.has(file, at + u64::from(len))
            {
                return Err(Error::BasisMismatch);
            }
            if let Step::Stash { name, .. } = step {
                let at = before.binary_search_by(|found| found.name.cmp(&name));
                if !at.is_ok_and(|at| before[at].kind == FileKind::File) {
                    return Err(Error::BasisMismatch);
                }
            }
        }
        let (expected, touched) = footprint.expect(before);
        Ok((expected, touched, growth.bytes()))
    }

    /// Prevents a round from overwriting an external change made while the round was being received.
    fn check_unchanged(&self, touched: &[&TreeEntry]) -> Result<(), Error> {
        let tree = Tree::open(&self.root)?;
        let is_unchanged = |old: &&TreeEntry| {
            old.kind == FileKind::Other
                || tree.lookup(&old.name).is_ok_and(|now| now.stamp == old.stamp)
        };
        if touched.iter().all(is_unchanged) {
            return Ok(());
        }
        let is_sealed = seal::read(&self.meta_dir, self.stored)?.is_some();
        Err(if is_sealed { Error::Modified } else { Error::BasisMismatch })
    }
}
