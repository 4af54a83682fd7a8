//! The mark: a directory's replication state (a consistent copy, being filled, or being written), stored in its
//! metadata directory.

use std::io;
use std::path::Path;

use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};
pub use shoal_model::io::volumes::{Position, VolumeMark as Mark};

use crate::Error;

/// The contents of the mark file: the mark, and the checksum of the last applied stream, so that only its successor is
/// accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredMark {
    pub(crate) mark: Mark,
    pub(crate) last: Option<u64>,
}

impl Versioned for StoredMark {
    const TAG: u8 = b'v';
    const VERSION: u8 = 1;
    const LIMIT: usize = 64;
}

const NAME: &str = "mark";

impl StoredMark {
    /// Whether it marks a copy that was written on this host, not received.
    pub(crate) fn is_own(self) -> bool {
        matches!(self, Self { mark: Mark::Copy(_), last: None })
    }

    /// Returns `None` if there is no mark file.
    pub(crate) fn read(meta_dir: &Path) -> Result<Option<Self>, Error> {
        let path = meta_dir.join(NAME);
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(Error::file("read", &path))?,
        };
        wire::decode(&bytes)
            .map(Some)
            .map_err(|error| Error::Damaged(format!("{}: {error}", path.display())))
    }

    pub(crate) fn remove(meta_dir: &Path) -> Result<(), Error> {
        crate::journal::remove_if_present(&meta_dir.join(NAME))
    }

    pub(crate) fn write(self, meta_dir: &Path) -> Result<(), Error> {
        let path = meta_dir.join(NAME);
        let bytes = wire::encode(&self).map_err(|error| Error::Damaged(error.to_string()))?;
        shoal_files::write_atomic(&path, &bytes).map_err(Error::file("write", &path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_format_is_stable() {
        let position = Position { epoch: 7, round: 300 };
        for (mark, last, golden) in [
            (Mark::Copy(position), Some(1), &[b'v', 1, 0, 7, 251, 44, 1, 1, 1][..]),
            (Mark::Filling, None, &[b'v', 1, 1, 0]),
            (Mark::Written { epoch: 9 }, None, &[b'v', 1, 2, 9, 0]),
        ] {
            let stored = StoredMark { mark, last };
            assert_eq!(wire::encode(&stored).unwrap(), golden);
            assert_eq!(wire::decode::<StoredMark>(golden).unwrap(), stored);
        }
    }
}
