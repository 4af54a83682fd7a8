//! The writer's side of a bundle of volumes. All of them are read under one freeze, so a round is consistent across the
//! bundle.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::original::{self, BeforeThaw, Difference};
use crate::{Dirs, Error, Frozen, HashCache, Original, WriterProbe};

/// A bundle of volumes that tasks write to, and their known contents on one standby.
#[derive(Debug)]
pub struct Source {
    pub(crate) originals: Vec<Original>,
}

/// The differences of all volumes of a bundle.
#[derive(Debug)]
pub struct BundleDifference {
    /// Bytes that were read.
    pub read: u64,
    /// Bytes of pages that differ, before compression.
    pub changed_bytes: u64,
    /// Sockets, devices and mounts, which are not replicated.
    pub skipped: u64,
    /// How long the writers were frozen.
    pub frozen_for: Duration,
    parts: Vec<Difference>,
}

impl BundleDifference {
    fn new(parts: Vec<Difference>) -> Self {
        Self {
            read: parts.iter().map(|part| part.read).sum(),
            changed_bytes: parts.iter().map(|part| part.changed_bytes).sum(),
            skipped: parts.iter().map(|part| part.skipped).sum(),
            frozen_for: parts.first().map_or(Duration::ZERO, |part| part.frozen_for),
            parts,
        }
    }

    /// Whether the standby is already up to date. Sending the stream is then optional.
    pub fn is_empty(&self) -> bool {
        self.parts.iter().all(Difference::is_empty)
    }
}

impl Source {
    /// Starts from the standby's inventory ([`crate::Target::inventory`]).
    ///
    /// # Errors
    /// When the inventory is damaged or has fewer volumes than the bundle.
    pub fn from_inventory(bundle: &[Dirs], inventory: &mut dyn Read) -> Result<Self, Error> {
        let originals = bundle.iter().map(|dirs| Original::from_inventory(&dirs.data, inventory));
        Ok(Self { originals: originals.collect::<Result<_, _>>()? })
    }

    /// See [`Original::throttle_while`].
    #[must_use]
    pub fn throttle_while(self, throttle: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        let throttle = Arc::new(throttle);
        let originals = self.originals.into_iter().map(|original| {
            let throttle = Arc::clone(&throttle);
            original.throttle_while(move || (*throttle)())
        });
        Self { originals: originals.collect() }
    }

    /// See [`Original::watch_writers`]. `probe_of` gets the index of each volume in the bundle.
    #[must_use]
    pub fn watch_writers(mut self, probe_of: impl Fn(usize) -> WriterProbe) -> Self {
        for (index, original) in self.originals.iter_mut().enumerate() {
            original.watch_writers(probe_of(index));
        }
        self
    }

    /// Takes hashes from each volume's cache instead of reading its files, and adds to it.
    #[must_use]
    pub fn use_caches(mut self, caches: &[Option<Arc<HashCache>>]) -> Self {
        for (original, cache) in self.originals.iter_mut().zip(caches) {
            original.cache.clone_from(cache);
        }
        self
    }

    /// Runs [`Original::catch_up`] for each volume, and returns the total.
    ///
    /// # Errors
    /// When a directory cannot be read, or `out` fails.
    pub fn catch_up(&mut self, out: &mut dyn Write) -> Result<u64, Error> {
        self.originals.iter_mut().map(|original| original.catch_up(out)).sum()
    }

    /// Runs [`Original::prescan`] for each volume, and returns whether any may have changed.
    ///
    /// # Errors
    /// When a directory cannot be read.
    pub fn prescan(&mut self) -> Result<bool, Error> {
        let found = self.originals.iter_mut().map(Original::find_changes);
        let found = found.collect::<Result<Vec<_>, _>>()?;
        let differs = found.iter().any(|(differs, _)| *differs);
        // The freeze checks the unchanged volumes too.
        if differs {
            for (original, (_, walk)) in self.originals.iter_mut().zip(found) {
                original.keep_for_freeze(walk);
            }
        }
        Ok(differs)
    }

    /// See [`Original::distrust_recent`].
    pub fn distrust_recent(&mut self) {
        self.originals.iter_mut().for_each(Original::distrust_recent);
    }

    /// Writes the difference to `out`, without freezing.
    ///
    /// # Errors
    /// See [`Original::difference`].
    pub fn difference(
        &mut self,
        out: &mut dyn Write,
        until: Option<Instant>,
    ) -> Result<BundleDifference, Error> {
        self.write(out, until, None, &mut |_| Ok(()))
    }

    /// Writes the difference to `out`, and thaws the writers as soon as the last volume is read.
    ///
    /// # Errors
    /// See [`Original::frozen_difference`].
    pub fn frozen_difference(
        &mut self,
        frozen: Frozen<'_>,
        out: &mut dyn Write,
        until: Option<Instant>,
    ) -> Result<BundleDifference, Error> {
        self.write(out, until, Some(frozen), &mut |_| Ok(()))
    }

    pub(crate) fn write(
        &mut self,
        out: &mut dyn Write,
        until: Option<Instant>,
        frozen: Option<Frozen<'_>>,
        before_thaw: BeforeThaw<'_>,
    ) -> Result<BundleDifference, Error> {
        original::write(&mut self.originals, out, until, frozen, before_thaw)
            .map(BundleDifference::new)
    }

    /// Writes an empty difference, for volumes in which a pre-scan has found no change.
    pub(crate) fn write_unchanged(&self, out: &mut dyn Write) -> Result<BundleDifference, Error> {
        original::write_unchanged(&self.originals, out).map(BundleDifference::new)
    }

    /// Records that the standby has applied the difference.
    pub fn accept(&mut self, difference: BundleDifference) {
        for (original, part) in self.originals.iter_mut().zip(difference.parts) {
            original.accept(part);
        }
    }
}
