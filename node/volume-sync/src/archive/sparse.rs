//! Finds the data extents of a sparse file, and encodes them in GNU's sparse format 1.0.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use shoal_archive::CHUNK;
use shoal_archive::header::{self, BLOCK};

use super::unwritten::find_unwritten;
use crate::pages::{PAGE, is_zeros};

/// Files with fewer bytes in holes are stored in full, because busybox reads no sparse format.
const MIN_SAVED_BYTES: u64 = 1024 * 1024;
/// A hole that is smaller than this fraction of its file is stored as zeros, which keeps the map within the reader's limit.
const MAX_HOLES: u64 = 1024 * 1024;

pub(super) struct SparseMap {
    /// The last extent ends at the file's end, and may be empty. GNU tar takes the file's length from it.
    pub(super) extents: Vec<Range<u64>>,
    len: u64,
}

impl SparseMap {
    /// Returns `None` if the file should be stored in full.
    pub(super) fn read(file: &File, len: u64) -> io::Result<Option<Self>> {
        if len < MIN_SAVED_BYTES {
            return Ok(None);
        }
        let Some(reported) = Self::seek_data(file, len)? else { return Ok(None) };
        let map = reported.without_cached_zeros(file)?;
        Ok((len - map.data_bytes() >= MIN_SAVED_BYTES).then_some(map))
    }

    /// Returns `None` if the file system does not report holes.
    fn seek_data(file: &File, len: u64) -> io::Result<Option<Self>> {
        let (mut map, mut end) = (Self { extents: Vec::new(), len }, 0);
        while end < len {
            let start = match seek(file, SeekFrom::Data(end)) {
                Err(Errno::NXIO) => len,
                Err(Errno::INVAL | Errno::NOTSUP) => return Ok(None),
                start => start?.min(len),
            };
            end = match seek(file, SeekFrom::Hole(start)) {
                // There is no further data, or the file has just been truncated.
                Err(Errno::NXIO) => start,
                end => end?,
            };
            // GNU tar reads each extent from a new block, and other readers do not, so extents must fill their blocks.
            end = start + end.saturating_sub(start).max(1).next_multiple_of(BLOCK as u64);
            end = end.min(len);
            map.push(start..end);
        }
        Ok(Some(map))
    }

    /// ext4 and XFS report preallocated space as data while it is in the page cache. The size of a database's backup would
    /// then depend on whether something has read its log, and a sharp drop in that size raises an alert.
    fn without_cached_zeros(self, file: &File) -> io::Result<Self> {
        let mut map = Self { extents: Vec::new(), len: self.len };
        for extent in self.extents {
            let mut start = extent.start;
            for unwritten in find_unwritten(file, &extent) {
                map.push_unless_empty(start..unwritten.start);
                start = unwritten.end;
                map.push_pages_with_data(file, unwritten)?;
            }
            map.push_unless_empty(start..extent.end);
        }
        map.push(self.len..self.len);
        Ok(map)
    }

    fn push_pages_with_data(&mut self, file: &File, range: Range<u64>) -> io::Result<()> {
        let mut buffer = vec![0; (range.end - range.start).min(CHUNK as u64) as usize];
        for at in range.clone().step_by(CHUNK) {
            let chunk = &mut buffer[..(range.end - at).min(CHUNK as u64) as usize];
            match file.read_exact_at(chunk, at) {
                // The file has been truncated, which the caller handles when it reads the extent.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    self.push(at..range.end);
                    return Ok(());
                }
                read => read?,
            }
            for (page, start) in chunk.chunks(PAGE).zip((at..).step_by(PAGE)) {
                if !is_zeros(page) {
                    self.push(start..start + page.len() as u64);
                }
            }
        }
        Ok(())
    }

    fn push_unless_empty(&mut self, extent: Range<u64>) {
        if !extent.is_empty() {
            self.push(extent);
        }
    }

    fn push(&mut self, extent: Range<u64>) {
        match self.extents.last_mut() {
            Some(last) if extent.start - last.end <= self.len / MAX_HOLES => last.end = extent.end,
            _ => self.extents.push(extent),
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_be_truncated_while_its_holes_are_listed() {
        let file = tempfile::tempfile().unwrap();
        let len = 4 * MIN_SAVED_BYTES;
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for _ in 0..2_000 {
                    file.write_all_at(b"x", len - 1).unwrap();
                    file.set_len(0).unwrap();
                }
            });
            while !writer.is_finished() {
                let map = SparseMap::read(&file, len).unwrap();
                assert!(map.is_none_or(|map| map.extents.last().unwrap().end == len));
            }
        });
    }
}
