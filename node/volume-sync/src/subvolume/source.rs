//! The writer's side of a stream for a bundle of subvolumes. A round is captured as snapshots, and read while it is sent.

use std::io::{Read, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use membership::id::NodeId;
use nix::time::{ClockId, clock_gettime};

use super::difference;
use super::encoder::Encoder;
use super::scrub::{BACKGROUND_PERIOD, Progress, SLICE_INTERVAL, URGENT_BYTES, background_bytes};
use super::store::{Store, SubvolumeSnapshot, current_snapshot};
use crate::inventory::InventoryReader;
use crate::packing::{self, BlockWriter, StreamKind};
use crate::spill::Buffer;
use crate::steps::{StreamStep, Trailer};
use crate::{Dirs, Error};

/// The snapshots from which a new stream could start.
#[derive(Debug)]
pub struct Bases(Vec<Option<(PathBuf, Vec<SubvolumeSnapshot>)>>);

impl Bases {
    /// Returns `None` if no snapshots can be taken of any volume. The bundle then needs a [`crate::Source`].
    pub fn find(bundle: &[Dirs]) -> Option<Self> {
        let volumes = bundle.iter().map(|Dirs { data, .. }| {
            if !Store::supports(data) {
                return None;
            }
            // Open them first, so that the new snapshot does not displace the one that the standby has.
            let retained = Store::lock(data).and_then(|store| store.open_all()).unwrap_or_default();
            current_snapshot(data)?;
            // A volume that is full or read-only must still be handed over.
            Store::lock(data).and_then(Store::require_writable).ok()?;
            Some((data.clone(), retained))
        });
        let volumes = Vec::from_iter(volumes);
        volumes.iter().any(Option::is_some).then_some(Self(volumes))
    }

    /// The indexes of the volumes without snapshots. If there are any, the bundle needs a [`crate::MixedSource`].
    pub fn scanned(&self) -> Vec<usize> {
        (0..self.0.len()).filter(|index| self.0[*index].is_none()).collect()
    }

    /// The ids for [`crate::Target::resume`].
    pub fn ids(&self) -> Vec<u64> {
        let snapshots = self.0.iter().flatten().flat_map(|(_, all)| all);
        snapshots.map(|snapshot| snapshot.record.id).collect()
    }
}

/// The standby's content.
#[derive(Debug)]
enum Base {
    Snapshot(SubvolumeSnapshot),
    /// Compressed, as it was received.
    Inventory(Buffer),
}

#[derive(Debug)]
struct Volume {
    data: PathBuf,
    base: Base,
    /// Identifies the stream that the next one follows.
    after: u64,
    scrub: Progress,
}

impl Volume {
    fn lacks(&self, snapshot: &SubvolumeSnapshot) -> bool {
        !matches!(&self.base, Base::Snapshot(base) if base.record.generation >= snapshot.record.generation)
    }
}

/// A bundle of subvolumes, and their known contents on one standby.
#[derive(Debug)]
pub struct SnapshotSource {
    peer: NodeId,
    volumes: Vec<Volume>,
    is_verifying: bool,
    /// When the last round began that could have a slice of the scrub.
    sliced_at: Option<Instant>,
}

/// The state of a bundle at one moment.
#[derive(Debug)]
pub struct Capture {
    snapshots: Vec<SubvolumeSnapshot>,
    /// It has everything that was written until this long before it was requested.
    pub age: Duration,
    /// The standby already has this state, and no slice of the scrub is due.
    pub is_redundant: bool,
}

/// The result of writing a round.
#[derive(Debug, Default)]
pub struct SentRound {
    /// Bytes of file data, before compression.
    pub changed_bytes: u64,
    /// Set when a pass of the scrub has ended: whether the writer could read its own data. The round is valid either way.
    pub scrub: Option<Result<(), Error>>,
}

/// Calls its argument once, while nothing writes to the volumes.
pub type Pause<'a> = &'a mut dyn FnMut(&mut dyn FnMut() -> Result<(), Error>) -> Result<(), Error>;

/// Reads the inventory of the scanned volume with this index.
type ReadOther<'a> = &'a mut dyn FnMut(usize, &mut dyn Read) -> Result<(), Error>;
/// Writes the stream of the next scanned volume.
type WriteOther<'a> = &'a mut dyn FnMut(&mut dyn Write) -> Result<(), Error>;

pub(super) fn boot_time() -> Result<Duration, Error> {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME);
    now.map(Duration::from).map_err(|error| Error::Stream(error.into()))
}

impl SnapshotSource {
    /// Starts from the standby's response to the ids of `bases`. With `verify`, the first rounds compare all content.
    ///
    /// # Errors
    /// When the response is damaged or has fewer volumes than the bundle, or a volume is [scanned](Bases::scanned).
    pub fn new(
        bases: Bases,
        peer: NodeId,
        response: &mut dyn Read,
        verify: bool,
    ) -> Result<Self, Error> {
        Self::among(bases, peer, response, verify, &mut |_, _| Err(Error::BasisMismatch))
    }

    /// Like [`Self::new`], for the subvolumes of a bundle that has other volumes too.
    pub(super) fn among(
        bases: Bases,
        peer: NodeId,
        response: &mut dyn Read,
        verify: bool,
        read_other: ReadOther<'_>,
    ) -> Result<Self, Error> {
        let (mut rest, mut volumes) = (Buffer::fill(response).map_err(Error::Stream)?, Vec::new());
        for (index, volume) in bases.0.into_iter().enumerate() {
            let Some((data, retained)) = volume else {
                read_other(index, &mut rest)?;
                continue;
            };
            let start = rest.clone();
            let (after, id) = InventoryReader::new(&mut rest)?.finish()?;
            let (base, scrub) = match id {
                None => (Base::Inventory(start), Progress::completed()),
                Some(id) => {
                    let base = retained.into_iter().rfind(|snapshot| snapshot.record.id == id);
                    let mut scrub = Store::lock(&data)?.scrub_progress(peer.0);
                    if verify {
                        scrub.restart();
                    }
                    (Base::Snapshot(base.ok_or(Error::BasisMismatch)?), scrub)
                }
            };
            volumes.push(Volume { data, base, after, scrub });
        }
        Ok(Self { peer, volumes, is_verifying: verify, sliced_at: None })
    }

    /// Whether the requested verification needs further rounds.
    pub fn is_verifying(&self) -> bool {
        self.is_verifying
    }

    fn since_last_slice(&self) -> Duration {
        self.sliced_at.map_or(BACKGROUND_PERIOD, |at| at.elapsed())
    }

    /// Captures the current state. A snapshot is atomic, so `pause` is used only if several volumes change.
    ///
    /// A single volume reuses the snapshot of another standby's round if that is younger than `max_age`. The standbys then
    /// have snapshots in common, from which they can continue after a failover.
    ///
    /// # Errors
    /// When a volume is full or has been replaced, or `pause` fails.
    pub fn capture(&self, max_age: Duration, pause: Pause<'_>) -> Result<Capture, Error> {
        let (now, mut stores) = (boot_time()?, self.lock()?);
        let (snapshots, at) = if let ([store], [volume]) = (&stores[..], &self.volumes[..])
            && let Some((snapshot, at)) = store.latest_round()
            && now.abs_diff(at) < max_age
            && volume.lacks(&snapshot)
        {
            (vec![snapshot], at)
        } else {
            (take_snapshots(&mut stores, pause)?, now)
        };
        let capture = self.retain(&mut stores, snapshots, at, max_age.is_zero())?;
        Ok(Capture { age: now.saturating_sub(at), ..capture })
    }

    pub(super) fn lock(&self) -> Result<Vec<Store>, Error> {
        self.volumes.iter().map(|volume| Store::lock(&volume.data)).collect()
    }

    /// Keeps the snapshots of the next round, which equalled the volumes at the time `at` since boot. With `is_current`, that is now.
    pub(super) fn retain(
        &self,
        stores: &mut [Store],
        snapshots: Vec<SubvolumeSnapshot>,
        at: Duration,
        is_current: bool,
    ) -> Result<Capture, Error> {
        let wants_slice = self.is_verifying || self.since_last_slice() >= SLICE_INTERVAL;
        let mut is_redundant = true;
        for ((store, volume), snapshot) in stores.iter_mut().zip(&self.volumes).zip(&snapshots) {
            if let Base::Snapshot(base) = &volume.base {
                if base.subvolume != snapshot.subvolume {
                    return Err(Error::BasisMismatch);
                }
                store.forget_unsent(self.peer.0, base);
            }
            // The first round of a stream also replaces a time from before a reboot.
            if volume.lacks(snapshot) || is_current {
                store.set_latest_round(snapshot, at);
            }
            store.retain_for(self.peer.0, snapshot, volume.scrub.clone());
            store.save()?;
            let is_slice_due = wants_slice && volume.scrub.is_due();
            is_redundant &= !volume.lacks(snapshot) && !is_slice_due;
        }
        Ok(Capture { snapshots, age: Duration::ZERO, is_redundant })
    }

    /// Writes the difference to `out`, and assumes that the standby applies it. `may_scrub` adds a slice of the scrub, if one is due.
    ///
    /// # Errors
    /// When a snapshot cannot be read, or `out` fails. The source cannot be used any further.
    pub fn write(
        &mut self,
        capture: Capture,
        may_scrub: bool,
        out: &mut dyn Write,
    ) -> Result<SentRound, Error> {
        let is_scanned = vec![false; self.volumes.len()];
        self.write_among(capture, may_scrub, &is_scanned, out, &mut |_| Err(Error::BasisMismatch))
    }

    /// Like [`Self::write`], for a bundle in which some volumes are scanned.
    pub(super) fn write_among(
        &mut self,
        capture: Capture,
        may_scrub: bool,
        is_scanned: &[bool],
        out: &mut dyn Write,
        write_other: WriteOther<'_>,
    ) -> Result<SentRound, Error> {
        let bytes = if self.is_verifying {
            URGENT_BYTES
        } else {
            background_bytes(self.since_last_slice())
        };
        let budget = may_scrub.then_some(bytes);
        if may_scrub {
            self.sliced_at = Some(Instant::now());
        }
        let mut sent = SentRound::default();
        let mut parts = self.volumes.iter_mut().zip(capture.snapshots);
        for &is_scanned in is_scanned {
            if is_scanned {
                write_other(out)?;
                continue;
            }
            let (volume, snapshot) = parts.next().ok_or(Error::BasisMismatch)?;
            packing::write(StreamKind::Difference, out, false, &|| false, |writer| {
                volume.write(snapshot, budget, writer, &mut sent)
            })?;
        }
        self.is_verifying &= self.volumes.iter().any(|volume| volume.scrub.is_due());
        Ok(sent)
    }
}

fn take_snapshots(stores: &mut [Store], pause: Pause<'_>) -> Result<Vec<SubvolumeSnapshot>, Error> {
    match create_snapshots(stores, pause) {
        Ok(created) => {
            stores.iter_mut().zip(created).map(|(store, name)| store.register(name)).collect()
        }
        // This deletes the snapshots of the failed attempt.
        Err(error) => stores.iter_mut().try_for_each(Store::save).and(Err(error)),
    }
}

/// Returns the name of each volume's new snapshot, or `None` if its newest one is of the same moment as the others.
fn create_snapshots(stores: &[Store], pause: Pause<'_>) -> Result<Vec<Option<u64>>, Error> {
    // This syncs every volume, which leaves little to write back in the pause.
    let changed = stores.iter().map(Store::has_changed).collect::<Result<Vec<_>, _>>()?;
    let mut created = vec![None; stores.len()];
    let Some(first) = changed.iter().position(|has_changed| *has_changed) else {
        return Ok(created);
    };
    if !changed[first + 1..].contains(&true) {
        created[first] = Some(stores[first].create()?);
        let others = stores.iter().zip(&changed).filter(|(_, has_changed)| !**has_changed);
        let changed = others.map(|(store, _)| store.has_changed());
        if !changed.collect::<Result<Vec<_>, _>>()?.contains(&true) {
            return Ok(created);
        }
    }
    pause(&mut || {
        created = stores.iter().map(|store| store.create().map(Some)).collect::<Result<_, _>>()?;
        Ok(())
    })?;
    Ok(created)
}

impl Volume {
    fn write(
        &mut self,
        snapshot: SubvolumeSnapshot,
        scrub_budget: Option<u64>,
        writer: &mut BlockWriter,
        sent: &mut SentRound,
    ) -> Result<(), Error> {
        let (view, id) = (snapshot.view()?, snapshot.record.id);
        writer.put(&StreamStep::Begin { after: Some(self.after) })?;
        let mut encoder = Encoder::new(&view, writer);
        match &self.base {
            Base::Snapshot(base) => difference::from_snapshot(base, &mut encoder)?,
            Base::Inventory(inventory) => {
                difference::from_inventory(inventory.clone(), &mut encoder)?
            }
        }
        sent.changed_bytes += encoder.finish()?;
        let mut slice = None;
        if let Some(budget) = scrub_budget
            && self.scrub.is_due()
        {
            match self.scrub.advance(&view, budget) {
                Ok(next) => slice = Some(next),
                Err(error) => sent.scrub = Some(Err(error)),
            }
            if !self.scrub.is_due() {
                sent.scrub.get_or_insert(Ok(()));
            }
        }
        (self.base, self.after) = (Base::Snapshot(snapshot), id);
        writer.put(&StreamStep::Trailer(Trailer { id, slice, verified_ago: self.scrub.age() }))
    }
}
