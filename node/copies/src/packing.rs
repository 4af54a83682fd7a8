//! The stream that differences and inventories travel in: compressed blocks, with a checksum of the whole at the end.
//!
//! ```text
//! "shoal"  what it is (1 byte)  version (1)
//! each block: its packed length (4, little endian), then at most 1 MiB packed by zstd
//! a length of 0, then the XXH3 of all lengths and packed blocks (8)
//! ```
//!
//! Unpacked it is a row of values (length in 4 bytes, then as [`membership::wire`] writes them) with plain bytes between
//! them. What is packed is read by a thread of its own, so that those who stand still while it is read wait for nothing else.

use std::hash::Hasher;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use membership::wire::{self, Versioned};
use twox_hash::XxHash3_64;
use zstd::bulk::{Compressor, Decompressor};

use crate::Error;

const MAGIC: &[u8; 5] = b"shoal";
const VERSION: u8 = 1;
/// Bytes of a block, unpacked.
const BLOCK: usize = 1024 * 1024;
/// The largest packed block: what cannot be packed grows a little.
const MOST_PACKED: usize = BLOCK + BLOCK / 64;
/// Blocks that may wait for the packing thread.
const WAITING: usize = 8;
/// Blocks that are kept until everything is read. Packing them earlier would take the processor from those who read, and from
/// the writers that stand still for it.
const KEPT: usize = 256;

/// So many times as long as it works the packing thread rests where it may: a burst of work would take the processors from the writers.
const RESTS: u32 = 3;
/// In all it rests no longer than this: what it packs grows older meanwhile.
const RESTS_AT_MOST: Duration = Duration::from_secs(1);

/// What a stream is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Difference = b'D' as isize,
    Inventory = b'I' as isize,
}

enum Message {
    Begin,
    Block(Vec<u8>),
    End,
    /// Reading has succeeded.
    Done,
}

/// Where the reading thread puts what it finds.
pub(crate) struct Gathering {
    block: Vec<u8>,
    /// Not more than `KEPT`. None once there were too many, or where nobody waits.
    kept: Option<Vec<Message>>,
    to: SyncSender<Message>,
}

impl Gathering {
    pub(crate) fn put<T: Versioned>(&mut self, value: &T) -> Result<(), Error> {
        let bytes = wire::encode(value).map_err(|error| Error::Damaged(error.to_string()))?;
        self.bytes(&(bytes.len() as u32).to_le_bytes())?;
        self.bytes(&bytes)
    }

    pub(crate) fn bytes(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(BLOCK - self.block.len()));
            self.block.extend_from_slice(now);
            bytes = later;
            if self.block.len() == BLOCK {
                let full = std::mem::replace(&mut self.block, Vec::with_capacity(BLOCK));
                self.queue(Message::Block(full))?;
            }
        }
        Ok(())
    }

    /// Makes one complete stream of the data that `read` puts.
    pub(crate) fn stream<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.queue(Message::Begin)?;
        let read = read(self)?;
        let rest = std::mem::take(&mut self.block);
        if !rest.is_empty() {
            self.queue(Message::Block(rest))?;
        }
        self.queue(Message::End)?;
        Ok(read)
    }

    fn queue(&mut self, message: Message) -> Result<(), Error> {
        match &mut self.kept {
            Some(kept) if kept.len() < KEPT => kept.push(message),
            _ => {
                self.let_go()?;
                self.send(message)?;
            }
        }
        Ok(())
    }

    fn let_go(&mut self) -> Result<(), Error> {
        let kept = self.kept.take().unwrap_or_default();
        kept.into_iter().try_for_each(|message| self.send(message))
    }

    fn send(&self, message: Message) -> Result<(), Error> {
        // Nobody takes it when the stream could not be written. That error is the one that is told.
        self.to.send(message).map_err(|_| Error::Stream(io::ErrorKind::BrokenPipe.into()))
    }
}

/// Writes to `out` what `read` gathers; if somebody `waits` for that, not before it is done. Rests in between for as long as it `may_rest`
/// and nobody waits. Also returns the checksum, by which the stream is known later.
pub(crate) fn write<T: Send>(
    content: Content,
    out: &mut dyn Write,
    waits: bool,
    may_rest: &dyn Fn() -> bool,
    read: impl FnOnce(&mut Gathering) -> Result<T, Error> + Send,
) -> Result<(T, u64), Error> {
    let (read, checksums) = write_all(content, out, waits, may_rest, |all| all.stream(read))?;
    Ok((read, checksums[0]))
}

/// As [`write`], for any number of [`Gathering::stream`]s. The last stream ends only if `read` succeeds, so a receiver never
/// gets a complete group from a failed read.
pub(crate) fn write_all<T: Send>(
    content: Content,
    out: &mut dyn Write,
    waits: bool,
    may_rest: &dyn Fn() -> bool,
    read: impl FnOnce(&mut Gathering) -> Result<T, Error> + Send,
) -> Result<(T, Vec<u64>), Error> {
    let (to, blocks) = sync_channel(WAITING);
    let kept = waits.then(Vec::new);
    let waits = &AtomicBool::new(waits);
    thread::scope(|scope| {
        let reading = scope.spawn(move || {
            let mut gathering = Gathering { block: Vec::new(), kept, to };
            let read = read(&mut gathering)?;
            waits.store(false, Ordering::Relaxed);
            gathering.let_go()?;
            gathering.send(Message::Done)?;
            Ok(read)
        });
        let may_rest = || !waits.load(Ordering::Relaxed) && may_rest();
        let packed = pack(content, blocks, out, &may_rest);
        let read = reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        match packed.map_err(Error::Stream)? {
            Some(checksums) => Ok((read?, checksums)),
            None => Err(read.err().unwrap_or(Error::Stream(io::ErrorKind::BrokenPipe.into()))),
        }
    })
}

/// After so much work, where it has rested for so long already. A host that stood still in the middle seems to have worked all the while.
fn rest_after(work: Duration, rested: Duration) -> Duration {
    (work * RESTS).min(RESTS_AT_MOST.saturating_sub(rested))
}

/// None if the reader gave up. The stream has no end then, and nobody takes it.
fn pack(
    content: Content,
    blocks: Receiver<Message>,
    out: &mut dyn Write,
    may_rest: &dyn Fn() -> bool,
) -> io::Result<Option<Vec<u64>>> {
    // Without the checksums of its own: there is one of the whole.
    let mut compressor = Compressor::new(1)?;
    let mut checksum = XxHash3_64::new();
    let mut rested = Duration::ZERO;
    let mut checksums: Vec<u64> = Vec::new();
    for message in blocks {
        // The end of a stream is written only when reading is known to have gone on.
        if let (Message::Begin | Message::Done, Some(last)) = (&message, checksums.last()) {
            out.write_all(&[0; 4])?;
            out.write_all(&last.to_le_bytes())?;
        }
        match message {
            Message::Begin => {
                out.write_all(MAGIC)?;
                out.write_all(&[content as u8, VERSION])?;
            }
            Message::Block(block) => {
                let begun = Instant::now();
                let packed = compressor.compress(&block)?;
                let len = (packed.len() as u32).to_le_bytes();
                for bytes in [&len, packed.as_slice()] {
                    checksum.write(bytes);
                    out.write_all(bytes)?;
                }
                if may_rest() {
                    let rest = rest_after(begun.elapsed(), rested);
                    thread::sleep(rest);
                    rested += rest;
                }
            }
            Message::End => checksums.push(std::mem::take(&mut checksum).finish()),
            Message::Done => {
                out.flush()?;
                return Ok(Some(checksums));
            }
        }
    }
    Ok(None)
}

/// Reads a stream. Believes no length, and takes no more memory than two blocks.
pub(crate) struct Unpacking<'a> {
    from: &'a mut dyn Read,
    decompressor: Decompressor<'static>,
    packed: Vec<u8>,
    block: Vec<u8>,
    at: usize,
    checksum: XxHash3_64,
    /// Bytes of the stream so far.
    taken: u64,
    ended: bool,
}

impl<'a> Unpacking<'a> {
    pub(crate) fn new(content: Content, from: &'a mut dyn Read) -> Result<Self, Error> {
        let mut head = [0; 7];
        from.read_exact(&mut head).map_err(Error::Stream)?;
        let [magic @ .., what, version] = head;
        if magic != *MAGIC || what != content as u8 {
            return Err(Error::Damaged(format!("it does not begin as {content:?} does")));
        }
        if version != VERSION {
            return Err(Error::Version { found: version, known: VERSION });
        }
        Ok(Self {
            from,
            decompressor: Decompressor::new().map_err(Error::Stream)?,
            packed: Vec::new(),
            block: Vec::with_capacity(BLOCK),
            at: 0,
            checksum: XxHash3_64::new(),
            taken: head.len() as u64,
            ended: false,
        })
    }

    pub(crate) fn taken(&self) -> u64 {
        self.taken
    }

    /// By which the stream is known later. Right when all was read.
    pub(crate) fn checksum(&self) -> u64 {
        self.checksum.finish()
    }

    /// The next value, or None at the end, when the whole has proved right.
    pub(crate) fn next<T: Versioned>(&mut self) -> Result<Option<T>, Error> {
        if !self.has_more()? {
            return Ok(None);
        }
        let mut len = [0; 4];
        self.fill(&mut len)?;
        let len = u32::from_le_bytes(len) as usize;
        if len > T::LIMIT {
            return Err(Error::Damaged(format!("a value of {len} bytes")));
        }
        let mut bytes = vec![0; len];
        self.fill(&mut bytes)?;
        wire::decode(&bytes).map(Some).map_err(|error| Error::Damaged(error.to_string()))
    }

    /// The next bytes, as many as `into` has room for.
    pub(crate) fn fill(&mut self, mut into: &mut [u8]) -> Result<(), Error> {
        while !into.is_empty() {
            if !self.has_more()? {
                return Err(Error::Damaged("it ends in the middle of something".into()));
            }
            let rest = &self.block[self.at..];
            let (now, later) = into.split_at_mut(rest.len().min(into.len()));
            now.copy_from_slice(&rest[..now.len()]);
            self.at += now.len();
            into = later;
        }
        Ok(())
    }

    fn has_more(&mut self) -> Result<bool, Error> {
        while self.at == self.block.len() && !self.ended {
            let mut len = [0; 4];
            self.take(&mut len)?;
            match u32::from_le_bytes(len) as usize {
                0 => {
                    let mut checksum = [0; 8];
                    self.take(&mut checksum)?;
                    if u64::from_le_bytes(checksum) != self.checksum() {
                        return Err(Error::Damaged("its checksum is wrong".into()));
                    }
                    self.ended = true;
                }
                len if len > MOST_PACKED => {
                    return Err(Error::Damaged(format!("a block of {len} bytes")));
                }
                len => self.unpack(len)?,
            }
        }
        Ok(self.at < self.block.len())
    }

    fn unpack(&mut self, len: usize) -> Result<(), Error> {
        let mut packed = std::mem::take(&mut self.packed);
        packed.resize(len, 0);
        self.take(&mut packed)?;
        self.block.clear();
        self.at = 0;
        // Writes no more than there is room for.
        self.decompressor
            .decompress_to_buffer(&packed, &mut self.block)
            .map_err(|error| Error::Damaged(format!("a block cannot be unpacked: {error}")))?;
        self.checksum.write(&(len as u32).to_le_bytes());
        self.checksum.write(&packed);
        self.packed = packed;
        Ok(())
    }

    fn take(&mut self, into: &mut [u8]) -> Result<(), Error> {
        self.from.read_exact(into).map_err(Error::Stream)?;
        self.taken += into.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::steps::Step;

    /// What other versions of shoal have sent must stay readable. What is written may be packed otherwise.
    #[test]
    fn a_stream_of_the_first_version_is_read() {
        let step = Step::Data { at: 1, len: 2 };
        let mut written = Vec::new();
        let put = |gathering: &mut Gathering| gathering.put(&step);
        let ((), checksum) = write(Content::Difference, &mut written, true, &|| true, put).unwrap();
        for stream in [&written[..], GOLDEN] {
            let mut from = stream;
            let mut read = Unpacking::new(Content::Difference, &mut from).unwrap();
            assert_eq!(read.next().unwrap(), Some(step.clone()), "{written:?}");
            assert_eq!(read.next::<Step>().unwrap(), None);
            assert!(stream == GOLDEN || read.checksum() == checksum);
        }
        let mut other = GOLDEN;
        assert!(Unpacking::new(Content::Inventory, &mut other).is_err());
    }

    const GOLDEN: &[u8] = &[
        115, 104, 111, 97, 108, 68, 1, 22, 0, 0, 0, 40, 181, 47, 253, 36, 9, 73, 0, 0, 5, 0, 0, 0,
        100, 1, 5, 1, 2, 138, 81, 72, 33, 0, 0, 0, 0, 183, 152, 241, 238, 198, 222, 47, 186,
    ];

    #[test]
    fn a_host_that_stood_still_does_not_rest_for_long() {
        let (second, hour) = (Duration::from_secs(1), Duration::from_secs(3_600));
        assert_eq!(rest_after(second / 100, Duration::ZERO), second / 100 * RESTS);
        assert_eq!(rest_after(hour, second / 4), RESTS_AT_MOST - second / 4);
        assert_eq!(rest_after(hour, RESTS_AT_MOST), Duration::ZERO);
    }

    #[test]
    fn no_length_is_believed() {
        let begin = |rest: &[u8]| [&b"shoalD\x01"[..], rest].concat();
        for (stream, says) in [
            (begin(&[255; 40]), "a block of"),
            (begin(&[4, 0, 0, 0, 1, 2, 3, 4]), "cannot be unpacked"),
            (begin(&[0; 12]), "checksum"),
            (begin(&[9, 0, 0, 0]), "broke off"),
        ] {
            let mut from = stream.as_slice();
            let mut read = Unpacking::new(Content::Difference, &mut from).unwrap();
            let error = read.next::<Step>().unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }
}
