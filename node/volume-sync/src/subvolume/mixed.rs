//! The writer's side of a stream for a bundle that has both subvolumes and plain directories.
//!
//! A bundle's stream is the streams of its volumes, so each volume keeps its own method. A round is of one moment if its snapshots
//! are taken while the plain volumes have the content that it carries. There are three ways to ensure that, from the cheapest on:
//!
//! | the plain volumes | the snapshots are taken | the freeze |
//! | --- | --- | --- |
//! | equal the standby's, before the snapshots and after them | without a freeze | is not needed |
//! | have the same settled stamps in the freeze as in the pre-scan | between the two | only reads the changes |
//! | keep changing, or may get [late writes](crate::late_writes) | in the freeze | does both |
//!
//! One snapshot is atomic, so the writers of a single subvolume are never frozen on its account. If there are several, a freeze
//! includes all writers, and a change of more than one takes the third way. The snapshots are compared after the thaw, while the round is sent.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use membership::id::NodeId;

use super::source::{Bases, Capture, SentRound, SnapshotSource, boot_time};
use super::store::Store;
use crate::packing::{self, StreamKind};
use crate::{BundleDifference, Dirs, Error, Frozen, Original, Source};

/// A bundle of subvolumes and plain directories, and their known contents on one standby.
#[derive(Debug)]
pub struct MixedSource {
    plain: Source,
    sized: SnapshotSource,
    /// For each volume of the bundle, whether it belongs to `plain`.
    is_scanned: Vec<bool>,
    /// Snapshots that were taken after the last pre-scan.
    early: Option<Capture>,
}

/// The state of a bundle at one moment, for [`MixedSource::write`].
#[derive(Debug)]
pub struct MixedRound {
    capture: Capture,
    /// The streams of the plain volumes.
    streams: Vec<u8>,
    difference: BundleDifference,
}

impl MixedRound {
    /// Whether the standby already has this state, and no slice of the scrub is due.
    pub fn is_redundant(&self) -> bool {
        self.capture.is_redundant && self.difference.is_empty()
    }

    /// See [`Capture::age`].
    pub fn age(&self) -> Duration {
        self.capture.age
    }

    /// The part of the plain volumes.
    pub fn scanned(&self) -> &BundleDifference {
        &self.difference
    }
}

impl MixedSource {
    /// Starts from the standby's response to the ids of `bases`. `configure` gets the source of the volumes that are
    /// [scanned](Bases::scanned), in the order of the bundle. `verify` is as for [`SnapshotSource::new`].
    ///
    /// # Errors
    /// When the response is damaged, or has fewer volumes than the bundle.
    pub fn new(
        bundle: &[Dirs],
        bases: Bases,
        peer: NodeId,
        response: &mut dyn Read,
        verify: bool,
        configure: impl FnOnce(Source) -> Source,
    ) -> Result<Self, Error> {
        let (scanned, mut originals) = (bases.scanned(), Vec::new());
        let is_scanned = (0..bundle.len()).map(|index| scanned.contains(&index)).collect();
        let sized = SnapshotSource::among(bases, peer, response, verify, &mut |index, from| {
            let dirs = bundle.get(index).ok_or(Error::BasisMismatch)?;
            originals.push(Original::from_inventory(&dirs.data, from)?);
            Ok(())
        })?;
        Ok(Self { plain: configure(Source { originals }), sized, is_scanned, early: None })
    }

    /// See [`SnapshotSource::is_verifying`].
    pub fn is_verifying(&self) -> bool {
        self.sized.is_verifying()
    }

    /// Whether a freeze has to include the writers of the volume with this index.
    pub fn needs_freeze_of(&self, index: usize) -> bool {
        let subvolumes = self.is_scanned.iter().filter(|is_scanned| !**is_scanned).count();
        subvolumes > 1 || self.is_scanned.get(index) != Some(&false)
    }

    /// See [`Original::distrust_recent`].
    pub fn distrust_recent(&mut self) {
        self.plain.distrust_recent();
    }

    /// Writes a difference for [`crate::Target::fill`], which is not of one moment. Returns how many bytes differed.
    ///
    /// # Errors
    /// When a volume cannot be read, or `out` fails. The source cannot be used any further.
    pub fn fill(&mut self, out: &mut dyn Write) -> Result<u64, Error> {
        self.early = None;
        self.plain.prescan()?;
        let capture = self.sized.capture(Duration::ZERO, &mut |take| take())?;
        let (mut originals, mut bytes) = (self.plain.originals.iter_mut(), 0);
        let sent = self.sized.write_among(capture, false, &self.is_scanned, out, &mut |out| {
            let original = originals.next().ok_or(Error::BasisMismatch)?;
            let difference = original.difference(out, None)?;
            bytes += difference.changed_bytes;
            original.accept(difference);
            Ok(())
        })?;
        Ok(bytes + sent.changed_bytes)
    }

    /// Runs [`Original::catch_up`] for the plain volumes. A snapshot needs none, so the other streams are empty.
    ///
    /// # Errors
    /// When a directory cannot be read, or `out` fails. The source cannot be used any further.
    pub fn catch_up(&mut self, out: &mut dyn Write) -> Result<u64, Error> {
        self.early = None;
        let (mut originals, mut bytes) = (self.plain.originals.iter_mut(), 0);
        for &is_scanned in &self.is_scanned {
            if is_scanned {
                bytes += originals.next().ok_or(Error::BasisMismatch)?.catch_up(out)?;
            } else {
                packing::write(StreamKind::CatchUp, out, false, &|| false, |_| Ok(()))?;
            }
        }
        Ok(bytes)
    }

    /// Begins a round, and returns it if it needs no freeze. Otherwise continue with [`Self::lock`]. `max_age` is as for
    /// [`SnapshotSource::capture`].
    ///
    /// # Errors
    /// When a volume cannot be read, is full or has been replaced.
    pub fn prepare(&mut self, max_age: Duration) -> Result<Option<MixedRound>, Error> {
        self.early = None;
        if !self.plain.prescan()? {
            // The plain volumes have not changed since the last round, so any later snapshot goes with them.
            let Some(capture) = self.capture_without_freeze(max_age)? else { return Ok(None) };
            if capture.is_redundant || !self.plain.prescan()? {
                let mut streams = Vec::new();
                let difference = self.plain.write_unchanged(&mut streams)?;
                return Ok(Some(MixedRound { capture, streams, difference }));
            }
        }
        // The snapshot of another standby's round may be older than the changes.
        self.early = self.capture_without_freeze(Duration::ZERO)?;
        Ok(None)
    }

    /// Returns `None` if the snapshots have to be taken in a freeze. The volumes are synced either way.
    fn capture_without_freeze(&self, max_age: Duration) -> Result<Option<Capture>, Error> {
        match self.sized.capture(max_age, &mut |_| Err(Error::Thawed)) {
            Err(Error::Thawed) => Ok(None),
            captured => captured.map(Some),
        }
    }

    /// Waits until nothing else takes snapshots of the volumes, which must not happen in the freeze.
    ///
    /// # Errors
    /// When the snapshots of a volume cannot be opened.
    pub fn lock(&mut self) -> Result<LockedSource<'_>, Error> {
        Ok(LockedSource { stores: self.sized.lock()?, source: self })
    }

    /// Drops a [redundant](MixedRound::is_redundant) round instead of sending it.
    pub fn skip(&mut self, round: MixedRound) {
        debug_assert!(round.is_redundant());
        self.plain.accept(round.difference);
    }

    /// Writes a round to `out`, and assumes that the standby applies it. The result counts only the bytes from snapshots.
    ///
    /// # Errors
    /// See [`SnapshotSource::write`].
    pub fn write(
        &mut self,
        round: MixedRound,
        may_scrub: bool,
        out: &mut dyn Write,
    ) -> Result<SentRound, Error> {
        let mut streams = round.streams.as_slice();
        self.plain.accept(round.difference);
        self.sized.write_among(round.capture, may_scrub, &self.is_scanned, out, &mut |out| {
            let stream = packing::split_off_stream(&mut streams).ok_or(Error::BasisMismatch)?;
            out.write_all(stream).map_err(Error::Stream)
        })
    }
}

/// A source that can take snapshots without waiting for another.
#[derive(Debug)]
pub struct LockedSource<'a> {
    source: &'a mut MixedSource,
    stores: Vec<Store>,
}

impl LockedSource<'_> {
    /// Completes the round that [`MixedSource::prepare`] has begun. `frozen` holds the writers of the volumes that
    /// [need it](MixedSource::needs_freeze_of), if they have any.
    ///
    /// # Errors
    /// See [`Original::frozen_difference`], and when a snapshot cannot be taken. A later round can be tried.
    pub fn read(
        self,
        frozen: Option<Frozen<'_>>,
        until: Option<Instant>,
    ) -> Result<MixedRound, Error> {
        let Self { source: MixedSource { plain, sized, early, .. }, mut stores } = self;
        let (early, now) = (early.take(), boot_time()?);
        let (has_early, mut streams, mut created) = (early.is_some(), Vec::new(), Vec::new());
        let read = plain.write(&mut streams, until, frozen, &mut |is_as_prescanned| {
            if !(has_early && is_as_prescanned) {
                created = stores.iter().map(Store::create).collect::<Result<_, Error>>()?;
            }
            Ok(())
        });
        let difference = match read {
            Ok(difference) => difference,
            // This deletes the snapshots of the failed attempt.
            Err(error) => return stores.iter_mut().try_for_each(Store::save).and(Err(error)),
        };
        let capture = match early {
            Some(capture) if created.is_empty() => capture,
            _ => {
                let pairs = stores.iter_mut().zip(created);
                let snapshots = pairs.map(|(store, name)| store.register(Some(name)));
                let snapshots = snapshots.collect::<Result<_, _>>()?;
                sized.retain(&mut stores, snapshots, now, true)?
            }
        };
        Ok(MixedRound { capture, streams, difference })
    }
}
