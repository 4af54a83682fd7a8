//! What a folder is: a copy of one moment, a copy on its way, or what somebody writes to. Kept beside the folder, on the disk.

use std::fmt;
use std::io;
use std::path::Path;

use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};

use crate::Error;

/// A moment in the history of a volume: `epoch` is who wrote, `round` rises within it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position {
    pub epoch: u64,
    pub round: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "round {} of epoch {}", self.round, self.epoch)
    }
}

/// What a folder is, as [`crate::Copy::mark_of`] tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mark {
    /// All of it is of this moment.
    Copy(Position),
    /// It is being filled, and of no one moment.
    Filling,
    /// Somebody writes to it since this epoch began.
    Written { epoch: u64 },
}

impl Mark {
    /// Who wrote last what is in the folder; None where it is of no one moment.
    pub fn epoch(self) -> Option<u64> {
        match self {
            Self::Copy(Position { epoch, .. }) | Self::Written { epoch } => Some(epoch),
            Self::Filling => None,
        }
    }
}

/// The file: the mark, and which stream was applied last, so that only one that follows it is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) mark: Mark,
    pub(crate) last: Option<u64>,
}

impl Versioned for Stored {
    const TAG: u8 = b'v';
    const VERSION: u8 = 1;
    const LIMIT: usize = 64;
}

const NAME: &str = "mark";

impl Stored {
    /// Whether it marks a copy that was written on this host, not received.
    pub(crate) fn is_own(self) -> bool {
        matches!(self, Self { mark: Mark::Copy(_), last: None })
    }

    /// None where there was none.
    pub(crate) fn read(beside: &Path) -> Result<Option<Self>, Error> {
        let path = beside.join(NAME);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(Error::file("read", &path))?,
        };
        wire::decode(&bytes)
            .map(Some)
            .map_err(|error| Error::Damaged(format!("{}: {error}", path.display())))
    }

    pub(crate) fn remove(beside: &Path) -> Result<(), Error> {
        crate::journal::remove_if_present(&beside.join(NAME))
    }

    pub(crate) fn write(self, beside: &Path) -> Result<(), Error> {
        let path = beside.join(NAME);
        let bytes = wire::encode(&self).map_err(|error| Error::Damaged(error.to_string()))?;
        files::write_whole(&path, &bytes).map_err(Error::file("write", &path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_on_disks_stands_still() {
        let position = Position { epoch: 7, round: 300 };
        for (mark, last, golden) in [
            (Mark::Copy(position), Some(1), &[b'v', 1, 0, 7, 251, 44, 1, 1, 1][..]),
            (Mark::Filling, None, &[b'v', 1, 1, 0]),
            (Mark::Written { epoch: 9 }, None, &[b'v', 1, 2, 9, 0]),
        ] {
            let stored = Stored { mark, last };
            assert_eq!(wire::encode(&stored).unwrap(), golden);
            assert_eq!(wire::decode::<Stored>(golden).unwrap(), stored);
        }
    }
}
