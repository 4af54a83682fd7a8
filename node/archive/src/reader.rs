//! Reads the entries of a tar archive: ustar, pax and GNU, with all of GNU's sparse formats.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;

use crate::Error;
use crate::SELINUX_XATTR;
use crate::digest::Verifier;
use crate::header::{self, BLOCK, GID, Header, LINK, MODE, MTIME, SIZE, UID, XATTR, decimal};
use crate::{acl, invalid, quoted};

/// Bounds the memory for the extended headers of one entry.
const MAX_EXTENSIONS: u64 = 32 * 1024 * 1024;
/// Bounds the memory for the map of one sparse file.
const MAX_EXTENTS: usize = 4 * 1024 * 1024;
const SALVAGE: &str = "To use the files that it has, unpack it with tar, and pack them again";
/// By default, tar pads an archive with zeros to a multiple of this many bytes.
pub const RECORD: u64 = 20 * BLOCK as u64;
/// The other usual sizes of records are this one, and the powers of two up to [`MAX_RECORD`].
const TAPE_RECORD: u64 = 126 * BLOCK as u64;
const MAX_RECORD: u64 = 4 << 20;

#[derive(Debug)]
pub struct Entry {
    pub name: Vec<u8>,
    pub meta: EntryMeta,
    pub body: Body,
    pub is_allocated: bool,
}

/// The metadata in an entry's headers.
#[derive(Debug)]
pub struct EntryMeta {
    /// Permissions with setuid, setgid and sticky.
    pub mode: u16,
    pub owner: u32,
    pub group: u32,
    /// Modification time, in seconds and nanoseconds.
    pub time: (i64, u32),
    /// Extended attributes, including ACLs, sorted by name.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

#[derive(Debug)]
pub enum Body {
    Directory,
    /// The data of the extents (offset, length) follows; [`Reader::read`] must consume all of it.
    File {
        len: u64,
        extents: Vec<(u64, u64)>,
    },
    HardLink(Vec<u8>),
    Symlink(Vec<u8>),
    Pipe,
    Device,
}

/// The pax records of one entry. The last record with a given key wins.
#[derive(Default)]
struct Records(Vec<(Vec<u8>, Vec<u8>)>);

impl Records {
    fn get(&self, key: impl AsRef<[u8]>) -> Option<&[u8]> {
        self.0.iter().rfind(|(known, _)| known == key.as_ref()).map(|(_, value)| &value[..])
    }

    /// The record if there is one, otherwise the header's field.
    fn number(&self, key: &str, header: &Header, field: Range<usize>) -> Option<u64> {
        match self.get(key) {
            Some(text) => decimal(text),
            None => header::number(&header.0[field])?.try_into().ok(),
        }
    }

    fn meta(&self, header: &Header) -> Option<EntryMeta> {
        // The highest id means "no change" to the kernel.
        let id = |key, field| {
            u32::try_from(self.number(key, header, field)?).ok().filter(|id| *id != u32::MAX)
        };
        Some(EntryMeta {
            mode: (header::number(&header.0[MODE])? & 0o7777) as u16,
            owner: id("uid", UID)?,
            group: id("gid", GID)?,
            time: match self.get("mtime") {
                Some(text) => header::parse_time(text)?,
                None => (header::number(&header.0[MTIME])?, 0),
            },
            attributes: Vec::new(),
        })
    }

    /// None if an access control list cannot be converted.
    fn attributes(&self) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut all: BTreeMap<_, _> = (self.0.iter())
            .filter_map(|(key, value)| {
                Some((header::unescape_key(key.strip_prefix(XATTR)?), value.clone()))
            })
            .collect();
        all.remove(SELINUX_XATTR);
        for (key, name) in acl::KINDS {
            if let Some(text) =
                self.get(key).filter(|text| !text.is_empty() && !all.contains_key(name))
            {
                all.insert(name.to_vec(), acl::from_text(text)?);
            }
        }
        Some(all.into_iter().collect())
    }
}

pub struct Reader<'a> {
    from: Box<dyn Read + 'a>,
    /// Bytes read so far.
    pub offset: u64,
    reads_attributes: bool,
    verifier: Verifier,
}

impl std::fmt::Debug for Reader<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Reader at byte {}", self.offset)
    }
}

impl<'a> Reader<'a> {
    pub fn new(from: Box<dyn Read + 'a>) -> Self {
        Self { from, offset: 0, reads_attributes: true, verifier: Verifier::default() }
    }

    /// Ignores extended attributes and ACLs, including malformed ones.
    pub fn without_attributes(self) -> Self {
        Self { reads_attributes: false, ..self }
    }

    pub fn read(&mut self, into: &mut [u8]) -> Result<(), Error> {
        self.read_unhashed(into)?;
        self.verifier.update(into);
        Ok(())
    }

    fn read_unhashed(&mut self, into: &mut [u8]) -> Result<(), Error> {
        self.from.read_exact(into).map_err(|error| self.failed(error))?;
        self.offset += into.len() as u64;
        Ok(())
    }

    fn failed(&self, error: io::Error) -> Error {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                invalid(format!("it is truncated after about {} bytes", self.offset))
            }
            _ => Error::Stream(error),
        }
    }

    fn skip_padding(&mut self) -> Result<(), Error> {
        self.read(&mut [0; BLOCK][..header::padding(self.offset)])
    }

    fn block(&mut self) -> Result<Header, Error> {
        self.skip_padding()?;
        let mut block = Header([0; BLOCK]);
        self.read(&mut block.0)?;
        Ok(block)
    }

    fn damaged(&self, detail: &str) -> Error {
        invalid(format!("it is damaged near byte {}: {detail}", self.offset))
    }

    /// None at the end marker.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, Error> {
        let (mut records, mut extended) = (Records::default(), 0u64);
        loop {
            let header = self.block()?;
            let is_first = self.offset == BLOCK as u64;
            if header.is_zeros() && is_first {
                return Err(invalid("it has no entries"));
            } else if header.is_zeros() && records.0.is_empty() {
                return self.finish().map(|()| None);
            } else if !header.has_valid_checksum() {
                let bad_header = self.damaged("a header has a wrong checksum");
                return Err(if is_first { not_a_tar(&header.0) } else { bad_header });
            }
            let kind = header.kind();
            if !b"xXgLKV".contains(&kind) {
                return self.entry(&header, &records).map(Some);
            }
            let size = Records::default().number("size", &header, SIZE).unwrap_or(u64::MAX);
            extended = extended.saturating_add(size);
            if extended > MAX_EXTENSIONS {
                return Err(self.damaged("an extended header is too large"));
            }
            let mut data = vec![0; size as usize];
            if kind == b'g' {
                self.read_unhashed(&mut data)?;
                self.verifier.update_with_global(&data);
            } else {
                self.read(&mut data)?;
            }
            match kind {
                b'L' => records.0.insert(0, (b"path".into(), header::until_nul(&data).into())),
                b'K' => records.0.insert(0, (b"linkpath".into(), header::until_nul(&data).into())),
                // Global headers and volume labels hold comments.
                b'g' | b'V' => {}
                _ => {
                    let parsed = header::parse_records(&data);
                    records.0.extend(parsed.ok_or_else(|| self.damaged("a malformed pax record"))?);
                }
            }
        }
    }

    /// Reads to the end of the input, which also verifies the checksum of compressed input.
    fn finish(&mut self) -> Result<(), Error> {
        let mut block = self.block()?;
        let end = self.offset;
        while block.is_zeros() {
            match self.from.read(&mut block.0) {
                Ok(0) => return self.check_complete(self.offset - end),
                Ok(read) => self.offset += read as u64,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.failed(error)),
            }
        }
        Err(self.damaged("data follows the end marker"))
    }

    /// Zeros that have replaced the end of an archive look like its end marker. Without a digest, only their number reveals them.
    fn check_complete(&self, zeros_after_marker: u64) -> Result<(), Error> {
        let has_digest = self.verifier.verify().map_err(|problem| {
            invalid(format!("it is damaged or was edited: {problem}. {SALVAGE}"))
        })?;
        if has_digest || is_padding(zeros_after_marker, self.offset) {
            return Ok(());
        }
        Err(invalid(format!(
            "it looks damaged: it ends with {zeros_after_marker} more zeros than its entries need, which may have replaced files. {SALVAGE}"
        )))
    }

    fn entry(&mut self, header: &Header, records: &Records) -> Result<Entry, Error> {
        let name = records.get("GNU.sparse.name").or(records.get("path"));
        let name = name.map_or_else(|| header.name(), Vec::from);
        let link = records.get("linkpath").unwrap_or(header::until_nul(&header.0[LINK])).to_vec();
        let numbers = records.meta(header).zip(records.number("size", header, SIZE));
        let (mut meta, size) = numbers.ok_or_else(|| self.damaged("an invalid number"))?;
        let attributes =
            if self.reads_attributes { records.attributes() } else { Some(Vec::new()) };
        meta.attributes = attributes.ok_or_else(|| {
            let name = quoted(&name);
            invalid(format!("the ACL of {name} is malformed, or names an unknown user or group"))
        })?;
        let body = match header.kind() {
            b'0' | 0 if name.ends_with(b"/") && size == 0 => Body::Directory,
            b'0' | 0 | b'7' | b'S' => self.file(header, records, size)?,
            b'1' => Body::HardLink(link),
            b'2' => Body::Symlink(link),
            b'3' | b'4' => Body::Device,
            b'5' => Body::Directory,
            b'6' => Body::Pipe,
            kind => {
                let (name, kind) = (quoted(&name), kind.escape_ascii());
                return Err(invalid(format!(
                    "{name} has the entry type '{kind}': incremental and multi-volume archives are not supported"
                )));
            }
        };
        let is_allocated = records.get("comment") == Some(crate::ALLOCATED);
        Ok(Entry { name, meta, body, is_allocated })
    }

    fn file(&mut self, header: &Header, records: &Records, size: u64) -> Result<Body, Error> {
        let real_size = records.get("GNU.sparse.realsize").or(records.get("GNU.sparse.size"));
        let (mut stored, start) = (Some(size), self.offset);
        let (len, map) = if header.kind() == b'S' {
            let len = header::number(&header.0[483..495]).and_then(|len| len.try_into().ok());
            (len, self.map_in_headers(header)?)
        } else if records.get("GNU.sparse.major").is_some() {
            let map = self.map_in_data()?;
            stored = size.checked_sub(self.offset - start);
            (real_size.and_then(decimal), map)
        } else if let Some(real_size) = real_size {
            let keys = [&b"GNU.sparse.map"[..], b"GNU.sparse.offset", b"GNU.sparse.numbytes"];
            let lists = records.0.iter().filter(|(key, _)| keys.contains(&&key[..]));
            let numbers = lists.flat_map(|(_, list)| list.split(|byte| *byte == b','));
            (decimal(real_size), numbers.map(decimal).collect())
        } else {
            (Some(size), Some(vec![0, size]))
        };
        checked_file(len, map, stored).ok_or_else(|| self.damaged("an invalid size or sparse map"))
    }

    /// GNU's own format: offsets and lengths in the header, continued in further blocks.
    fn map_in_headers(&mut self, header: &Header) -> Result<Option<Vec<u64>>, Error> {
        let (mut fields, mut continues) = (header.0[386..482].to_vec(), header.0[482] != 0);
        while continues {
            if fields.len() > 24 * MAX_EXTENTS {
                return Ok(None);
            }
            let block = self.block()?;
            fields.extend(&block.0[..504]);
            continues = block.0[504] != 0;
        }
        Ok(fields.chunks(12).map(|field| header::number(field)?.try_into().ok()).collect())
    }

    /// Format 1.0: decimal lines before the data, the first with the number of extents.
    fn map_in_data(&mut self) -> Result<Option<Vec<u64>>, Error> {
        let Some(count) = self.line()?.filter(|count| *count <= MAX_EXTENTS as u64) else {
            return Ok(None);
        };
        let map = (0..2 * count).map(|_| self.line()).collect::<Result<_, _>>()?;
        self.skip_padding()?;
        Ok(map)
    }

    fn line(&mut self) -> Result<Option<u64>, Error> {
        let mut line = [0; 21];
        for at in 0..line.len() {
            self.read(&mut line[at..=at])?;
            if line[at] == b'\n' {
                return Ok(decimal(&line[..at]));
            }
        }
        Ok(None)
    }
}

/// Whether a tar would write that many zeros after the end marker, to fill the last record of an archive of this length.
fn is_padding(zeros: u64, length: u64) -> bool {
    let binary_record = (zeros + 1).next_power_of_two().min(MAX_RECORD);
    let records = [RECORD, TAPE_RECORD, binary_record];
    records.into_iter().any(|record| zeros < record && length.is_multiple_of(record))
}

/// None unless the extents lie within the file and add up to the `stored` bytes.
fn checked_file(len: Option<u64>, map: Option<Vec<u64>>, stored: Option<u64>) -> Option<Body> {
    let (len, map) = (len.filter(|len| i64::try_from(*len).is_ok())?, map?);
    let (pairs, []) = map.as_chunks::<2>() else { return None };
    let mut left = stored?;
    for [at, count] in pairs {
        at.checked_add(*count).filter(|end| *end <= len)?;
        left = left.checked_sub(*count)?;
    }
    (left == 0)
        .then(|| Body::File { len, extents: pairs.iter().map(|pair| (*pair).into()).collect() })
}

/// Returns the error for non-tar input that begins with these bytes.
pub fn not_a_tar(start: &[u8]) -> Error {
    let formats = [(&b"\xfd7zXZ"[..], "xz"), (b"BZh", "bzip2"), (b"PK\x03\x04", "zip")];
    invalid(match formats.iter().find(|(magic, _)| start.starts_with(magic)) {
        Some((_, format)) => {
            format!("it is in {format} format; only tar, tar.gz and tar.zst are read")
        }
        None if start.is_empty() => "the input is empty".into(),
        None => "it is not a tar archive".into(),
    })
}
