//! Finds the data extents of a sparse file, and encodes them in GNU's sparse format 1.0.

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use shoal_archive::header::{self, BLOCK};

/// Files with fewer bytes in holes are stored in full, because busybox reads no sparse format.
const MIN_SAVED_BYTES: u64 = 1024 * 1024;
/// A hole that is smaller than this fraction of its file is stored as zeros, which keeps the map within the reader's limit.
const MAX_HOLES: u64 = 1024 * 1024;

pub(super) struct SparseMap {
    /// The last extent ends at the file's end, and may be empty. GNU tar takes the file's length from it.
    pub(super) extents: Vec<Range<u64>>,
}

impl SparseMap {
    /// Returns `None` if the file should be stored in full.
    pub(super) fn read(file: &File, len: u64) -> io::Result<Option<Self>> {
        if len < MIN_SAVED_BYTES {
            return Ok(None);
        }
        let (mut extents, mut end) = (Vec::<Range<u64>>::new(), 0);
        while end < len {
            let start = match seek(file, SeekFrom::Data(end)) {
                Err(Errno::NXIO) => len,
                Err(Errno::INVAL | Errno::NOTSUP) => return Ok(None),
                start => start?.min(len),
            };
            end = if start < len { seek(file, SeekFrom::Hole(start))? } else { len };
            // GNU tar reads each extent from a new block, and other readers do not, so extents must fill their blocks.
            end = start + end.saturating_sub(start).max(1).next_multiple_of(BLOCK as u64);
            end = end.min(len);
            match extents.last_mut() {
                Some(last) if start - last.end <= len / MAX_HOLES => last.end = end,
                _ => extents.push(start..end),
            }
        }
        let map = Self { extents };
        Ok((len - map.data_bytes() >= MIN_SAVED_BYTES).then_some(map))
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.extents.iter().map(|extent| extent.end - extent.start).sum()
    }

    /// Returns the blocks that precede the data.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut map = format!("{}\n", self.extents.len()).into_bytes();
        for extent in &self.extents {
            map.extend(format!("{}\n{}\n", extent.start, extent.end - extent.start).bytes());
        }
        map.resize(map.len() + header::padding(map.len() as u64), 0);
        map
    }
}
