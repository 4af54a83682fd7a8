//! The writing side of a group of volumes. All of them are read under one freeze, so a round is one moment of the whole group.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use crate::original::{self, Difference};
use crate::{Dirs, Error, Frozen, Original};

/// A group of volumes that tasks write to, and what one standby is known to have of them.
#[derive(Debug)]
pub struct Source {
    originals: Vec<Original>,
}

/// The differences of all volumes of a group.
#[derive(Debug)]
pub struct GroupDifference {
    /// Bytes that were read.
    pub read: u64,
    /// Bytes of pages that differ, before compression.
    pub differ: u64,
    /// Sockets, devices and mounts, which are not replicated.
    pub left_out: u64,
    /// How long the writers were frozen.
    pub stood: Duration,
    parts: Vec<Difference>,
}

impl GroupDifference {
    /// Whether the standby has everything already. Sending the stream is optional then.
    pub fn is_empty(&self) -> bool {
        self.parts.iter().all(Difference::is_empty)
    }
}

impl Source {
    /// The standby has what its inventory says ([`crate::Target::inventory`]).
    ///
    /// # Errors
    /// When the inventory is damaged or has fewer volumes than the group.
    pub fn against(group: &[Dirs], inventory: &mut dyn Read) -> Result<Self, Error> {
        let originals = group.iter().map(|dirs| Original::against(&dirs.data, inventory));
        Ok(Self { originals: originals.collect::<Result<_, _>>()? })
    }

    /// See [`Original::calm_while`].
    #[must_use]
    pub fn calm_while(self, calm: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        let mut originals = self.originals.into_iter();
        // The first volume sets the pace of the whole stream.
        let first = originals.next().map(|first| first.calm_while(calm));
        Self { originals: first.into_iter().chain(originals).collect() }
    }

    /// As [`Original::stir`] for each volume; says whether any may differ.
    ///
    /// # Errors
    /// When a directory cannot be read.
    pub fn stir(&mut self) -> Result<bool, Error> {
        let mut differs = false;
        for original in &mut self.originals {
            differs |= original.stir()?;
        }
        Ok(differs)
    }

    /// See [`Original::distrust_recent`].
    pub fn distrust_recent(&mut self) {
        self.originals.iter_mut().for_each(Original::distrust_recent);
    }

    /// Writes what differs to `out`, without freezing.
    ///
    /// # Errors
    /// See [`Original::difference`].
    pub fn difference(
        &self,
        out: &mut dyn Write,
        until: Option<Instant>,
    ) -> Result<GroupDifference, Error> {
        self.write(out, until, None)
    }

    /// Writes what differs to `out`, and thaws the writers as soon as the last volume is read.
    ///
    /// # Errors
    /// See [`Original::moment`].
    pub fn moment(
        &self,
        frozen: Frozen<'_>,
        out: &mut dyn Write,
        until: Option<Instant>,
    ) -> Result<GroupDifference, Error> {
        self.write(out, until, Some(frozen))
    }

    fn write(
        &self,
        out: &mut dyn Write,
        until: Option<Instant>,
        frozen: Option<Frozen<'_>>,
    ) -> Result<GroupDifference, Error> {
        let parts = original::write(&self.originals, out, until, frozen)?;
        Ok(GroupDifference {
            read: parts.iter().map(|part| part.read).sum(),
            differ: parts.iter().map(|part| part.differ).sum(),
            left_out: parts.iter().map(|part| part.left_out).sum(),
            stood: parts.first().map_or(Duration::ZERO, |part| part.stood),
            parts,
        })
    }

    /// The difference has arrived: the standby has it now.
    pub fn accept(&mut self, difference: GroupDifference) {
        for (original, part) in self.originals.iter_mut().zip(difference.parts) {
            original.accept(part);
        }
    }
}
