//! Receives a round for a bundle of volumes, and commits it for all of them or none.
//!
//! Receiving changes nothing in the data directories. Every volume but the last stores its journal as staged; the last one stores
//! it as committed, which is the commit point of the bundle.

use std::collections::HashMap;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering;

use shoal_files::AtomicFile;

use super::Copy;
use crate::contents::Contents;
use crate::footprint::{Footprint, Watch};
use crate::growth::Growth;
use crate::journal::{self, Plan, Stage, Tee};
use crate::received::StepReader;
use crate::steps::{FileSource, StreamStep};
use crate::subvolume::scrub;
use crate::subvolume::store::{Store, current_snapshot};
use crate::subvolume::view::View;
use crate::tree::{FileKind, Tree, TreeEntry};
use crate::{Error, Position, crash, damage, seal};

/// One volume's part of a round, in a journal that has not been renamed into place yet.
struct ReceivedPart {
    draft: AtomicFile,
    /// Entries that the round will change, as they were when the seal was checked.
    touched: Vec<TreeEntry>,
    watch: Watch,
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
    max_growth: &dyn Fn(&Path) -> u64,
    from: &mut dyn Read,
    position: Position,
) -> Result<(), Error> {
    copies.iter_mut().try_for_each(Copy::recover)?;
    apply(copies, max_growth, from, position)?;
    copies.iter().try_for_each(Copy::scrub)
}

/// Commits and applies a round. The copies must have no unfinished one.
pub(super) fn apply(
    copies: &mut [Copy],
    max_growth: &dyn Fn(&Path) -> u64,
    from: &mut dyn Read,
    position: Position,
) -> Result<(), Error> {
    let before = copies.iter().map(Copy::check_seal).collect::<Result<Vec<_>, _>>()?;
    let watches = commit(copies, before, max_growth, from, position).inspect_err(|error| {
        for copy in copies.iter().rev() {
            // A journal may exist under its final name even though placing it failed.
            let _ = Stage::Committed.remove(&copy.meta_dir);
            let _ = Stage::Staged.remove(&copy.meta_dir);
            if error.is_full()
                && Store::exists(&copy.root)
                && let Err(error) = Store::lock(&copy.root).and_then(Store::release_outdated)
            {
                tracing::warn!(%error, "cannot free the space of snapshots");
            }
        }
        clear_spools(copies);
    })?;
    let mut result = Ok(());
    for (copy, watch) in copies.iter_mut().zip(watches) {
        copy.pending = Some(position);
        let is_intact = copy.finish(watch);
        result = result.and(is_intact.and_then(|is| is.then_some(()).ok_or(Error::Modified)));
    }
    clear_spools(copies);
    result
}

fn commit(
    copies: &[Copy],
    before: Vec<Contents>,
    max_growth: &dyn Fn(&Path) -> u64,
    from: &mut dyn Read,
    position: Position,
) -> Result<Vec<Watch>, Error> {
    let mut parts = Vec::new();
    let mut budgets = HashMap::new();
    for (at, (copy, before)) in copies.iter().zip(&before).enumerate() {
        let stage = if at + 1 == copies.len() { Stage::Committed } else { Stage::Staged };
        let peers = copies.iter().filter(|peer| peer.meta_dir != copy.meta_dir);
        let peers = peers.map(|peer| peer.meta_dir.as_os_str().as_bytes().to_vec()).collect();
        let device = copy.meta_dir.metadata().map_err(Error::file("read", &copy.meta_dir))?.dev();
        let budget = budgets.entry(device).or_insert_with(|| max_growth(&copy.meta_dir));
        let part = copy.receive(from, position, stage, before, peers)?;
        let full = || Error::file("write", &copy.root)(io::ErrorKind::StorageFull.into());
        *budget = budget.checked_sub(part.growth).ok_or_else(full)?;
        parts.push(part);
    }
    for (copy, part) in copies.iter().zip(&parts) {
        copy.check_unchanged(&part.touched)?;
    }
    let mut watches = Vec::new();
    for (copy, part) in copies.iter().zip(parts) {
        crash::point();
        part.draft.commit().map_err(Error::file("write a journal in", &copy.meta_dir))?;
        watches.push(part.watch);
    }
    crash::point();
    Ok(watches)
}

fn keeps_length_and_time(step: &StreamStep, tree: &Tree) -> bool {
    let StreamStep::File { name, source: FileSource::Same, len, meta } = step else { return false };
    tree.lookup(name).is_ok_and(|file| (file.stamp.len, file.stamp.modified) == (*len, meta.time))
}

impl Copy {
    fn receive(
        &self,
        from: &mut dyn Read,
        position: Position,
        stage: Stage,
        before: &Contents,
        peers: Vec<Vec<u8>>,
    ) -> Result<ReceivedPart, Error> {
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
        let (mut footprint, growth) = checked?;
        let growth = match before {
            Contents::Listing(_) | Contents::Tracked(..) => growth.bytes(),
            Contents::Snapshot(_) => {
                growth.written + draft.file().metadata().map_err(failed)?.len()
            }
        };
        let (expected, touched) = before.expect(&mut footprint)?;
        let mut watch = before.watch(&touched);
        watch.names = footprint.names;
        Plan { from: self.stored, peers, expected }.append_to(draft.file()).map_err(failed)?;
        Ok(ReceivedPart { draft, touched, watch, growth })
    }

    /// Reads a whole difference. Returns the names that it touches, and the disk space that it needs.
    fn check_stream(
        &self,
        from: &mut dyn Read,
        before: &Contents,
    ) -> Result<(Footprint, Growth), Error> {
        let mut received = StepReader::new(from)?;
        self.check_basis(received.after(), before)?;
        let tree = Tree::open(&self.root)?;
        let mut footprint = Footprint::new(received.after().is_none());
        let mut growth = match (received.after(), before) {
            (None, Contents::Listing(entries)) => Growth::for_full_transfer(entries),
            _ => Growth::default(),
        };
        let follows_inventory = received.after() == Some(self.inventoried.load(Ordering::Relaxed));
        let mut looks_unchanged = false;
        while let Some(step) = received.next()? {
            match step {
                StreamStep::File { .. } => {
                    looks_unchanged = follows_inventory && keeps_length_and_time(&step, &tree)
                }
                // A write by the service would have changed the file's time.
                StreamStep::Data { .. } | StreamStep::Spooled { .. } | StreamStep::Hole { .. }
                    if looks_unchanged =>
                {
                    self.has_repaired.store(true, Ordering::Relaxed)
                }
                _ => {}
            }
            growth.record(&step, &tree);
            footprint.record(&step);
            if let StreamStep::Spooled { file, at, len } = step
                && !self.spool.has(file, at + u64::from(len))
            {
                return Err(Error::BasisMismatch);
            }
            if let StreamStep::Stash { name, .. } = step
                && !tree.lookup(&name).is_ok_and(|found| found.kind == FileKind::File)
            {
                return Err(Error::BasisMismatch);
            }
        }
        Ok((footprint, growth))
    }

    /// Compares the slice that came with the last round. A difference ends the stream, and makes the next one start from a
    /// full inventory, so the next round that succeeds has repaired it.
    fn scrub(&self) -> Result<(), Error> {
        let is_repaired = self.is_repairing.swap(false, Ordering::Relaxed);
        if let Some(slice) = self.trailer.as_ref().and_then(|trailer| trailer.slice.as_ref()) {
            // A snapshot is read from the disk, so the volume's cached pages cannot hide damage.
            let snapshot = current_snapshot(&self.root);
            let view = snapshot
                .as_ref()
                .map_or_else(|| View::open(&self.root), |snapshot| snapshot.view())?;
            if let Err(difference) = scrub::verify(&view, slice) {
                damage::record_failed_scrub(&self.meta_dir);
                return Err(difference);
            }
        }
        if !is_repaired && damage::exists(&self.root, &self.meta_dir) {
            return Err(Error::Differs("writes did not reach its disk".to_owned()));
        }
        self.has_repaired.fetch_or(is_repaired, Ordering::Relaxed);
        damage::clear(&self.root, &self.meta_dir)
    }

    /// Prevents a round from overwriting an external change made while the round was being received.
    fn check_unchanged(&self, touched: &[TreeEntry]) -> Result<(), Error> {
        let tree = Tree::open(&self.root)?;
        let is_unchanged = |old: &TreeEntry| {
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
