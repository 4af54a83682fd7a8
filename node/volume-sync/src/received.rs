//! Reads a difference from a peer, validating every step before it is used.

use std::io::Read;

use crate::Error;
use crate::packing::{BlockReader, StreamKind};
use crate::pages::PART;
use crate::steps::{FileSource, StreamStep, Trailer};

/// A reader of the steps of a difference. After a `Data` step, its payload is in `bytes`.
pub(crate) struct StepReader<'a> {
    from: BlockReader<'a>,
    pub(crate) bytes: Vec<u8>,
    pub(crate) trailer: Option<Trailer>,
    after: Option<u64>,
    stashed: u32,
    /// The length of the current file. The next field records whether any step other than `Stash` has been read.
    file: Option<u64>,
    has_begun: bool,
}

impl<'a> StepReader<'a> {
    pub(crate) fn new(from: &'a mut dyn Read) -> Result<Self, Error> {
        let mut from = BlockReader::new(StreamKind::Difference, from)?;
        let Some(StreamStep::Begin { after }) = from.next()? else {
            return Err(Error::Damaged("the difference does not start with a Begin step".into()));
        };
        Ok(Self {
            from,
            bytes: Vec::new(),
            trailer: None,
            after,
            stashed: 0,
            file: None,
            has_begun: false,
        })
    }

    /// Returns the stream that this one follows. `None` means that the directory is emptied first.
    pub(crate) fn after(&self) -> Option<u64> {
        self.after
    }

    /// Returns the stream that the next one must follow: this one, unless it changes nothing. Valid once all steps are
    /// read.
    pub(crate) fn last(&self) -> Option<u64> {
        if let Some(trailer) = &self.trailer {
            return Some(trailer.id);
        }
        if self.has_begun || self.stashed > 0 { Some(self.from.checksum()) } else { self.after }
    }

    /// Returns the number of stream bytes read so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.from.bytes_read()
    }

    /// Returns the next step, or `None` at the end of the stream after verifying its checksum.
    pub(crate) fn next(&mut self) -> Result<Option<StreamStep>, Error> {
        let Some(step) = self.from.next()? else { return Ok(None) };
        if !self.validate(&step) {
            return Err(Error::Damaged(format!("invalid step: {step:?}")));
        }
        if let StreamStep::Data { len, .. } = step {
            self.bytes.resize(len as usize, 0);
            self.from.fill(&mut self.bytes)?;
        }
        Ok(Some(step))
    }

    fn validate(&mut self, step: &StreamStep) -> bool {
        let within = |file: Option<u64>, at: u64, len: u64| {
            file.is_some_and(|file| at.checked_add(len).is_some_and(|end| end <= file))
        };
        match step {
            StreamStep::Allocate => return self.file.is_some(),
            StreamStep::Data { at, len } | StreamStep::Spooled { at, len, .. } => {
                return *len as usize <= PART && within(self.file, *at, u64::from(*len));
            }
            StreamStep::Hole { at, len } => return within(self.file, *at, *len),
            _ => self.file = None,
        }
        if let StreamStep::Stash { number, name } = step {
            let is_next = *number == self.stashed && !self.has_begun;
            self.stashed += 1;
            return is_next && !name.is_root() && name.is_valid();
        }
        self.has_begun = true;
        match step {
            StreamStep::File { name, source, len, .. } => {
                self.file = Some(*len);
                let is_source_valid =
                    !matches!(source, FileSource::Stash(number) if *number >= self.stashed);
                // Offsets are signed in the kernel.
                is_source_valid && i64::try_from(*len).is_ok() && !name.is_root() && name.is_valid()
            }
            StreamStep::Remove { name }
            | StreamStep::Symlink { name, .. }
            | StreamStep::Pipe { name, .. } => !name.is_root() && name.is_valid(),
            StreamStep::Link { name, to } => {
                !name.is_root() && name.is_valid() && !to.is_root() && to.is_valid()
            }
            StreamStep::Directory { name } | StreamStep::Finish { name, .. } => name.is_valid(),
            StreamStep::Trailer(trailer) => self.trailer.replace(trailer.clone()).is_none(),
            StreamStep::Begin { .. }
            | StreamStep::Stash { .. }
            | StreamStep::Data { .. }
            | StreamStep::Hole { .. }
            | StreamStep::Spooled { .. }
            | StreamStep::Allocate => false,
        }
    }
}
