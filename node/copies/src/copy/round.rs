//! Receives a round for a group of volumes, and commits it for all of them or none.
//!
//! Receiving changes nothing in the data directories. Every volume but the last stores its journal as staged; the last one stores
//! it as committed, which is the commit point of the group.

use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;

use files::Draft;

use super::Copy;
use crate::footprint::{Expected, Footprint, Watch};
use crate::growth::Growth;
use crate::journal::{self, Plan, Stage, Tee};
use crate::received::Received;
use crate::steps::Step;
use crate::tree::{Found, Kind, Tree};
use crate::{Error, Position, crash, seal};

/// One volume's part of a round, in a journal that has no name yet.
struct Part<'a> {
    draft: Draft,
    /// Entries that the round will change, as they were when the seal was checked.
    touched: Vec<&'a Found>,
    growth: u64,
}

pub(crate) fn round(
    copies: &mut [Copy],
    room: u64,
    from: &mut dyn Read,
    position: Position,
) -> Result<(), Error> {
    copies.iter_mut().try_for_each(Copy::settle)?;
    let before = copies.iter().map(Copy::check_seal).collect::<Result<Vec<_>, _>>()?;
    if let Err(error) = commit(copies, &before, room, from, position) {
        for copy in copies.iter().rev() {
            // A journal whose placing failed may have its name all the same.
            let _ = Stage::Committed.remove(&copy.beside);
            let _ = Stage::Staged.remove(&copy.beside);
        }
        return Err(error);
    }
    let mut result = Ok(());
    for (copy, before) in copies.iter_mut().zip(&before) {
        copy.pending = Some(position);
        let is_intact = copy.finish(Watch::new(before));
        result = result.and(is_intact.and_then(|is| is.then_some(()).ok_or(Error::Modified)));
    }
    result
}

fn commit(
    copies: &[Copy],
    before: &[Vec<Found>],
    mut room: u64,
    from: &mut dyn Read,
    position: Position,
) -> Result<(), Error> {
    let mut parts = Vec::new();
    for (at, (copy, before)) in copies.iter().zip(before).enumerate() {
        let stage = if at + 1 == copies.len() { Stage::Committed } else { Stage::Staged };
        let peers = copies.iter().filter(|peer| peer.beside != copy.beside);
        let peers = peers.map(|peer| peer.beside.as_os_str().as_bytes().to_vec()).collect();
        let part = copy.receive(from, position, stage, before, peers)?;
        let full = || Error::file("write", &copy.root)(io::ErrorKind::StorageFull.into());
        room = room.checked_sub(part.growth).ok_or_else(full)?;
        parts.push(part);
    }
    for (copy, part) in copies.iter().zip(&parts) {
        copy.check_unchanged(&part.touched)?;
    }
    for (copy, part) in copies.iter().zip(parts) {
        crash::point();
        part.draft.place().map_err(Error::file("write a journal in", &copy.beside))?;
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
        before: &'a [Found],
        peers: Vec<Vec<u8>>,
    ) -> Result<Part<'a>, Error> {
        let path = stage.path(&self.beside);
        let failed = |error| Error::file("write", &path)(error);
        let mut draft = Draft::new(&path).map_err(failed)?;
        journal::write_head(draft.file(), position).map_err(failed)?;
        crash::point();
        let mut tee = Tee { from, to: draft.file(), failed: None };
        let checked = self.check_stream(&mut tee, before);
        if let Some(error) = tee.failed {
            return Err(failed(error));
        }
        let (expected, touched, growth) = checked?;
        Plan { from: self.stored, peers, expected }.append_to(draft.file()).map_err(failed)?;
        Ok(Part { draft, touched, growth })
    }

    /// Reads a whole difference. Returns its expected result, the entries that it touches, and the disk space that it needs.
    fn check_stream<'a>(
        &self,
        from: &mut dyn Read,
        before: &'a [Found],
    ) -> Result<(Expected, Vec<&'a Found>, u64), Error> {
        let mut received = Received::new(from)?;
        self.check_basis(received.after(), before)?;
        let tree = Tree::open(&self.root)?;
        let mut footprint = Footprint::new(received.after().is_none());
        let mut growth = match received.after() {
            Some(_) => Growth::default(),
            None => Growth::of_a_whole_copy(before),
        };
        while let Some(step) = received.next()? {
            growth.see(&step, &tree);
            footprint.see(&step);
            if let Step::Aside { name, .. } = step {
                let at = before.binary_search_by(|found| found.name.cmp(&name));
                if !at.is_ok_and(|at| before[at].kind == Kind::File) {
                    return Err(Error::OtherBasis);
                }
            }
        }
        let (expected, touched) = footprint.expect(before);
        Ok((expected, touched, growth.bytes()))
    }

    /// Keeps a round from overwriting a foreign change that was made while it was received.
    fn check_unchanged(&self, touched: &[&Found]) -> Result<(), Error> {
        let tree = Tree::open(&self.root)?;
        let is_unchanged = |old: &&Found| {
            old.kind == Kind::Other || tree.look(&old.name).is_ok_and(|now| now.stamp == old.stamp)
        };
        if touched.iter().all(is_unchanged) {
            return Ok(());
        }
        let is_sealed = seal::read(&self.beside, self.stored)?.is_some();
        Err(if is_sealed { Error::Modified } else { Error::OtherBasis })
    }
}
