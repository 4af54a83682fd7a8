//! Turns the data of a former writer into a standby copy, and keeps what that overwrites.
//!
//! The host leaves its data and its mark in place and sends an inventory, so only the difference travels. The first round
//! then takes these steps:
//!
//! 1. It is stored in a temporary file. Its steps show which entries it would overwrite or remove.
//! 2. Those entries, or all of them, are copied into a draft in each volume's metadata directory, and synced.
//! 3. Each draft becomes a listed conflict copy ([`super::ConflictCopyDir::take_draft`]).
//! 4. The round is committed like any other, for all volumes or none. That fails if anything has changed since the inventory.
//!
//! The volumes are untouched until the last step. A crash between the last two leaves a redundant conflict copy.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;

use super::draft;
use super::selection::{Extent, Overwrites};
use crate::journal::{Stage, Tee, sync_directory};
use crate::received::StepReader;
use crate::tree::Tree;
use crate::{Copy, Dirs, Error, Mark, Position, Target, crash, skipped};

/// The limits on the conflict copies of a [`DivergentRound`].
#[derive(Clone, Copy)]
pub struct DraftLimits<'a> {
    /// A volume with fewer allocated bytes is kept as a whole.
    pub min_partial_bytes: u64,
    /// How many bytes may be added to the file system of a directory.
    pub max_growth: &'a dyn Fn(&Path) -> u64,
    /// Is asked while files are copied, which may take long.
    pub is_cancelled: &'a dyn Fn() -> bool,
}

impl std::fmt::Debug for DraftLimits<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DraftLimits").finish_non_exhaustive()
    }
}

/// A first round that has arrived, with the drafts of its conflict copies. Dropping it deletes the remaining drafts.
#[derive(Debug)]
pub struct DivergentRound {
    bundle: Vec<Dirs>,
    stream: File,
    extents: Vec<Option<Extent>>,
}

impl DivergentRound {
    /// Reads a round for a bundle of volumes, and drafts their conflict copies.
    ///
    /// # Errors
    /// When the stream or a disk fails, the drafts do not fit, or a volume has data that cannot be copied. The volumes are
    /// unchanged.
    pub fn receive(
        bundle: &[Dirs],
        from: &mut dyn Read,
        limits: DraftLimits<'_>,
    ) -> Result<Self, Error> {
        let path = bundle.first().ok_or(Error::BasisMismatch)?.meta_dir.join("first-round");
        let stream = File::options().read(true).write(true).create(true).truncate(true).open(&path);
        let stream = stream.and_then(|stream| fs::remove_file(&path).map(|()| stream));
        let stream = stream.map_err(Error::file("create", &path))?;
        let mut round = Self { bundle: bundle.to_vec(), stream, extents: Vec::new() };

        let mut tee = Tee { from, to: &mut round.stream, failed: None };
        let read = |dirs: &Dirs| {
            Overwrites::read(&mut StepReader::new(&mut tee)?, &Tree::open(&dirs.data)?)
        };
        let all: Result<Vec<_>, _> = bundle.iter().map(read).collect();
        if let Some(error) = tee.failed {
            return Err(Error::file("write", &path)(error));
        }
        for (dirs, overwrites) in bundle.iter().zip(all?) {
            crash::point();
            round.extents.push(write_draft(dirs, &overwrites, limits)?);
        }
        round.stream.rewind().map_err(Error::file("read", &path))?;
        Ok(round)
    }

    /// How much each volume's draft has. `None` if the volume has nothing to keep.
    pub fn extents(&self) -> &[Option<Extent>] {
        &self.extents
    }

    /// Applies the round, as [`Target::round_within_each`] does.
    ///
    /// # Errors
    /// See [`Copy::round`]. Nothing is changed while a draft has not become a conflict copy.
    pub fn commit(
        self,
        target: &mut Target,
        max_growth: &dyn Fn(&Path) -> u64,
        position: Position,
    ) -> Result<(), Error> {
        for (dirs, extent) in self.bundle.iter().zip(&self.extents) {
            if extent.is_some() && draft::path(&dirs.meta_dir).exists() {
                let cause = io::Error::other("its conflict copy is not listed yet");
                return Err(Error::file("overwrite", &dirs.data)(cause));
            }
        }
        target.round_within_each(max_growth, &mut BufReader::new(&self.stream), position)
    }

    /// Whether a round has left the volumes as their writer had them, and no power cut can change that. Its conflict copies are
    /// redundant then.
    pub fn has_left_untouched(bundle: &[Dirs]) -> bool {
        bundle.iter().all(|Dirs { meta_dir, .. }| {
            sync_directory(meta_dir).is_ok()
                && Stage::ALL
                    .iter()
                    .all(|stage| stage.path(meta_dir).try_exists().ok() == Some(false))
                && matches!(Copy::mark_of(meta_dir), Ok(Some(Mark::Written { .. })))
        })
    }

    /// Deletes the drafts, which a crash may have left. A failure only wastes space, and is logged.
    pub fn remove_drafts(bundle: &[Dirs]) {
        for dirs in bundle {
            if let Err(error) = draft::remove(&dirs.meta_dir) {
                tracing::warn!(%error, "cannot free the space of an unfinished conflict copy");
            }
        }
    }
}

impl Drop for DivergentRound {
    fn drop(&mut self) {
        Self::remove_drafts(&self.bundle);
    }
}

fn write_draft(
    dirs: &Dirs,
    overwrites: &Overwrites,
    limits: DraftLimits<'_>,
) -> Result<Option<Extent>, Error> {
    draft::remove(&dirs.meta_dir)?;
    if let Some(path) = skipped::find_by_walking(&dirs.data)? {
        let cause = io::Error::other("it is a subvolume or a mount point, or too long a path");
        return Err(Error::file("copy", &dirs.data.join(path))(cause));
    }
    let tree = Tree::open(&dirs.data)?;
    let all = tree.walk(None)?;
    let Some(selection) = overwrites.select(&all, limits.min_partial_bytes) else {
        return Ok(None);
    };
    if selection.bytes > (limits.max_growth)(&dirs.meta_dir) {
        let full = io::ErrorKind::StorageFull.into();
        return Err(Error::file("make a conflict copy of", &dirs.data)(full));
    }
    draft::write(&tree, &selection.entries, &dirs.meta_dir, limits.is_cancelled)?;
    Ok(Some(selection.extent))
}
