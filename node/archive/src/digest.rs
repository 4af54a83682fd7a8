//! The digest that reveals damage to an exported archive. It does not protect against deliberate changes.
//!
//! The archive begins with a pax global header whose comment announces the digest, so that the loss of its end is noticed too.
//! A second such header near the end has the XXH3-128 of all other bytes. Other programs ignore comments, but Python's `tarfile`
//! refuses a header that no entry follows, so the entry of the root directory is repeated after it.

use std::io::{self, Write};

use twox_hash::XxHash3_128;

use crate::header::{self, BLOCK, Header, SIZE};

const ANNOUNCEMENT: &[u8] = b"shoal.digest.follows";
const DIGEST_PREFIX: &str = "shoal.digest.xxh3-128:";
const END_MARKER: [u8; 2 * BLOCK] = [0; 2 * BLOCK];

fn comment(text: &[u8]) -> Vec<u8> {
    let mut record = Vec::new();
    header::push_record(&mut record, b"comment", text);
    record
}

fn digest_record(digest: u128) -> Vec<u8> {
    comment(format!("{DIGEST_PREFIX}{digest:032x}").as_bytes())
}

fn global_header(record: &[u8]) -> [u8; BLOCK] {
    Header::new(b'g', b"pax_global_header", record.len() as u64).finish()
}

fn padding(record: &[u8]) -> &'static [u8] {
    &END_MARKER[..header::padding(record.len() as u64)]
}

/// The bytes with which an archive that has a digest begins.
pub fn preamble() -> Vec<u8> {
    let record = comment(ANNOUNCEMENT);
    [&global_header(&record)[..], &record, padding(&record)].concat()
}

/// Adds the digest to an archive that shoal has written, whose first entry is the root directory.
pub struct DigestWriter<W> {
    out: W,
    hasher: XxHash3_128,
    /// The headers of the root directory. It is empty until all of them have arrived.
    root: Vec<u8>,
    /// The last bytes, which may be the end marker.
    pending: Vec<u8>,
}

impl<W> std::fmt::Debug for DigestWriter<W> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("DigestWriter")
    }
}

impl<W: Write> DigestWriter<W> {
    pub fn new(out: W) -> Self {
        Self { out, hasher: XxHash3_128::new(), root: Vec::new(), pending: Vec::new() }
    }

    pub fn get_mut(&mut self) -> &mut W {
        &mut self.out
    }

    /// # Errors
    /// The input was not a complete archive, or the output fails.
    pub fn finish(mut self) -> io::Result<W> {
        if self.root.is_empty() || self.pending != END_MARKER {
            return Err(io::Error::other("the archive lacks its root directory or its end marker"));
        }
        // All digests have the same length.
        let placeholder = digest_record(0);
        let before = global_header(&placeholder);
        let after = [padding(&placeholder), &self.root, &END_MARKER].concat();
        self.hasher.write(&before);
        self.hasher.write(&after);
        let record = digest_record(self.hasher.finish_128());
        self.out.write_all(&[&before[..], &record, &after].concat())?;
        Ok(self.out)
    }
}

/// Returns the headers of the first entry, if it is a directory and they are complete.
fn find_root(archive: &[u8]) -> Option<&[u8]> {
    let header_at = |offset: usize| Some(Header(*archive.get(offset..)?.first_chunk()?));
    let (first, mut offset) = (header_at(0)?, 0);
    if first.kind() == b'x' {
        let records = usize::try_from(header::number(&first.0[SIZE])?).ok()?;
        offset = records.checked_next_multiple_of(BLOCK)?.checked_add(BLOCK)?;
    }
    (header_at(offset)?.kind() == b'5').then(|| &archive[..offset + BLOCK])
}

impl<W: Write> Write for DigestWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pending.extend_from_slice(bytes);
        if self.root.is_empty() {
            let Some(root) = find_root(&self.pending) else { return Ok(bytes.len()) };
            self.root = root.to_vec();
            self.pending.splice(..0, preamble());
        }
        let ready = self.pending.len().saturating_sub(END_MARKER.len());
        self.hasher.write(&self.pending[..ready]);
        self.out.write_all(&self.pending[..ready])?;
        self.pending.drain(..ready);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Follows the bytes of an archive that may have a digest.
#[derive(Default)]
pub(crate) struct Verifier {
    hasher: XxHash3_128,
    is_announced: bool,
    /// The record that has the digest.
    found: Option<Vec<u8>>,
}

impl Verifier {
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.hasher.write(bytes);
    }

    /// Like [`Self::update`], for the records of a global header.
    pub(crate) fn update_with_global(&mut self, records: &[u8]) {
        let parsed = header::parse_records(records).unwrap_or_default();
        if matches!(&parsed[..], [(_, text)] if text.starts_with(DIGEST_PREFIX.as_bytes())) {
            self.found = Some(records.to_vec());
        } else {
            self.is_announced |= records == comment(ANNOUNCEMENT);
            self.update(records);
        }
    }

    /// Call it after the end marker. Returns whether the archive has a digest, or else what is wrong with it.
    pub(crate) fn verify(&self) -> Result<bool, &'static str> {
        match &self.found {
            Some(record) if *record == digest_record(self.hasher.finish_128()) => Ok(true),
            Some(_) => Err("it does not match the digest that the export gave it"),
            None if self.is_announced => Err("its end, which had the digest, is lost"),
            None => Ok(false),
        }
    }
}
