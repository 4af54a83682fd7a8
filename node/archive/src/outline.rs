//! An outline is a tar archive without the contents of its files, for backups that store those contents elsewhere.
//!
//! `restic dump` writes an archive too, but it loses hard links, pipes and the root's owner. If a directory cannot be loaded,
//! it also ends early and reports success. Filling an outline gives exactly the exported archive, or an error.
//!
//! The format is [`MAGIC`], followed by a zstd frame of records. Each has a kind and two big-endian numbers of 64 bits.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::ops::Range;

use crate::Error;
use crate::reader::{Body, Reader};
use crate::{CHUNK, quoted};

pub const MAGIC: &[u8; 16] = b"shoal outline 1\n";
/// Limits the memory for a name.
const MAX_NAME_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug, Default)]
pub struct Outline {
    pub encoded: Vec<u8>,
    /// The length of the complete archive.
    pub archive_bytes: u64,
    /// The number of regular files whose contents are stored elsewhere. Each hard link counts.
    pub files: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutlinedFile {
    pub len: u64,
    /// The content that is stored elsewhere is another version, or is missing.
    pub has_changed: bool,
}

#[derive(Debug)]
pub enum Record {
    /// This many bytes follow, and belong to the archive.
    Literal(u64),
    /// Selects a regular file. Its name follows.
    File { name_bytes: u64, len: u64 },
    /// Names a regular file whose content is in the outline. Its name follows.
    ChangedFile { name_bytes: u64, len: u64 },
    /// This range of the selected file belongs to the archive. Ranges ascend.
    Extent(Range<u64>),
}

impl Record {
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let (kind, first, second) = match self {
            Self::Literal(len) => (b'L', *len, 0),
            Self::File { name_bytes, len } => (b'F', *name_bytes, *len),
            Self::ChangedFile { name_bytes, len } => (b'C', *name_bytes, *len),
            Self::Extent(range) => (b'E', range.start, range.end),
        };
        out.write_all(&[&[kind][..], &first.to_be_bytes(), &second.to_be_bytes()].concat())
    }
}

fn malformed() -> Error {
    Error::Damaged("the outline of the archive is malformed".to_owned())
}

struct Records<'a>(BufReader<zstd::Decoder<'static, &'a [u8]>>);

impl<'a> Records<'a> {
    fn new(encoded: &'a [u8]) -> Result<Self, Error> {
        let frame = encoded.strip_prefix(MAGIC).ok_or_else(malformed)?;
        Ok(Self(BufReader::new(zstd::Decoder::with_buffer(frame).map_err(Error::Stream)?)))
    }

    fn next(&mut self) -> Result<Option<Record>, Error> {
        if self.0.fill_buf().map_err(|_| malformed())?.is_empty() {
            return Ok(None);
        }
        let (mut kind, mut first, mut second) = ([0], [0; 8], [0; 8]);
        for field in [&mut kind[..], &mut first, &mut second] {
            self.0.read_exact(field).map_err(|_| malformed())?;
        }
        let (first, second) = (u64::from_be_bytes(first), u64::from_be_bytes(second));
        match kind {
            [b'L'] => Ok(Some(Record::Literal(first))),
            [b'F'] if first <= MAX_NAME_BYTES => {
                Ok(Some(Record::File { name_bytes: first, len: second }))
            }
            [b'C'] if first <= MAX_NAME_BYTES => {
                Ok(Some(Record::ChangedFile { name_bytes: first, len: second }))
            }
            [b'E'] if first <= second => Ok(Some(Record::Extent(first..second))),
            _ => Err(malformed()),
        }
    }

    fn copy(&mut self, len: u64, out: &mut dyn Write) -> Result<(), Error> {
        let copied = io::copy(&mut (&mut self.0).take(len), out).map_err(Error::Stream)?;
        if copied == len { Ok(()) } else { Err(malformed()) }
    }

    fn name(&mut self, len: u64) -> Result<Vec<u8>, Error> {
        let mut name = Vec::new();
        self.copy(len, &mut name)?;
        Ok(name)
    }
}

/// Reads the regular files of a tar archive, in order.
struct Contents<'a> {
    reader: Reader<'a>,
    /// The part of the current file that has not been read.
    unread: Range<u64>,
    buffer: Vec<u8>,
}

impl Contents<'_> {
    fn advance(&mut self, to: u64, out: &mut dyn Write) -> Result<(), Error> {
        if to < self.unread.start || to > self.unread.end {
            return Err(malformed());
        }
        while self.unread.start < to {
            let chunk = &mut self.buffer[..(to - self.unread.start).min(CHUNK as u64) as usize];
            self.reader.read(chunk)?;
            out.write_all(chunk).map_err(Error::Stream)?;
            self.unread.start += chunk.len() as u64;
        }
        Ok(())
    }

    /// Returns the name of the next regular file.
    fn next_file(&mut self) -> Result<Option<Vec<u8>>, Error> {
        self.advance(self.unread.end, &mut io::sink())?;
        while let Some(entry) = self.reader.next_entry()? {
            if let Body::File { len, extents } = entry.body {
                if extents != [(0, len)] {
                    return Err(Error::Damaged("a file is stored with holes".to_owned()));
                }
                self.unread = 0..len;
                return Ok(Some(entry.name));
            }
        }
        Ok(None)
    }

    fn select(&mut self, name: &[u8], len: u64) -> Result<(), Error> {
        while let Some(found) = self.next_file()? {
            if found == name && self.unread.end == len {
                return Ok(());
            }
        }
        Err(Error::Damaged(format!("file {} is missing or has the wrong size", quoted(name))))
    }
}

/// Writes the archive that an outline describes. `contents` is a tar archive that has the files below the directory `root`,
/// sorted by name within each directory.
///
/// # Errors
/// `contents` lacks a file or cannot be read, or `out` fails. The output then lacks its end marker.
pub fn fill_outline(
    encoded: &[u8],
    root: &str,
    contents: &mut dyn Read,
    out: &mut dyn Write,
) -> Result<(), Error> {
    let mut records = Records::new(encoded)?;
    let reader = Reader::new(Box::new(BufReader::new(contents))).without_attributes();
    let mut contents = Contents { reader, unread: 0..0, buffer: vec![0; CHUNK] };
    while let Some(record) = records.next()? {
        match record {
            Record::Literal(len) => records.copy(len, out)?,
            Record::File { name_bytes, len } => {
                let name = [root.as_bytes(), b"/", &records.name(name_bytes)?].concat();
                contents.select(&name, len)?;
            }
            Record::ChangedFile { name_bytes, .. } => records.copy(name_bytes, &mut io::sink())?,
            Record::Extent(Range { start, end }) => {
                contents.advance(start, &mut io::sink())?;
                contents.advance(end, out)?;
            }
        }
    }
    out.flush().map_err(Error::Stream)
}

/// Returns the regular file with this relative path, if the outline has one.
///
/// # Errors
/// The outline is malformed.
pub fn find_in_outline(encoded: &[u8], path: &[u8]) -> Result<Option<OutlinedFile>, Error> {
    let mut records = Records::new(encoded)?;
    while let Some(record) = records.next()? {
        match record {
            Record::Literal(len) => records.copy(len, &mut io::sink())?,
            Record::File { name_bytes, len } | Record::ChangedFile { name_bytes, len } => {
                if records.name(name_bytes)? == path {
                    let has_changed = matches!(record, Record::ChangedFile { .. });
                    return Ok(Some(OutlinedFile { len, has_changed }));
                }
            }
            Record::Extent(_) => {}
        }
    }
    Ok(None)
}
