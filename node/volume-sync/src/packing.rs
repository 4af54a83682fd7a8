//! The stream format of differences and inventories: compressed blocks, followed by a checksum of the whole stream.
//!
//! ```text
//! "shoal"  content type (1 byte)  version (1)
//! each block: its compressed length (4, little endian), then at most 1 MiB compressed with zstd
//! a length of 0, then the XXH3 of all lengths and compressed blocks (8)
//! ```
//!
//! Decompressed, it is a sequence of values (a 4-byte length, then the [`membership::wire`] encoding) with raw bytes
//! between them. The input is read on a separate thread, so that frozen writers wait only for the reading.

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
/// Uncompressed size of a block.
const BLOCK: usize = 1024 * 1024;
/// Maximum compressed size of a block. Incompressible data grows slightly.
const MAX_COMPRESSED: usize = BLOCK + BLOCK / 64;
/// Number of blocks that may be queued for the compression thread.
const QUEUE_LEN: usize = 8;
/// Number of blocks buffered until reading is complete. Compressing them earlier would take CPU time from the readers,
/// and so prolong the freeze.
const MAX_BUFFERED: usize = 256;

/// When throttled, the compression thread sleeps this many times as long as it works, so that a burst does not starve
/// the writers of CPU.
const SLEEP_FACTOR: u32 = 3;
/// Limit on the total sleep time, because the data grows stale meanwhile.
const MAX_SLEEP: Duration = Duration::from_secs(1);

/// The content type of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    Difference = b'D' as isize,
    Inventory = b'I' as isize,
    CatchUp = b'C' as isize,
}

enum Message {
    Begin,
    Block(Vec<u8>),
    End,
    /// Reading has succeeded.
    Done,
}

/// Collects the reading thread's output into blocks for the compression thread.
pub(crate) struct BlockWriter {
    block: Vec<u8>,
    /// Up to `MAX_BUFFERED` messages. `None` after an overflow, or if no writers are frozen.
    buffered: Option<Vec<Message>>,
    to: SyncSender<Message>,
}

impl BlockWriter {
    /// A writer without a stream, whose output is collected by [`Self::take`].
    pub(crate) fn in_memory() -> Self {
        Self { block: Vec::new(), buffered: Some(Vec::new()), to: sync_channel(0).0 }
    }

    /// Returns what has been written since the last call.
    pub(crate) fn take(&mut self) -> Box<[u8]> {
        let mut bytes = Vec::new();
        for message in self.buffered.iter_mut().flat_map(|buffered| buffered.drain(..)) {
            if let Message::Block(block) = message {
                bytes.extend(block);
            }
        }
        bytes.append(&mut self.block);
        bytes.into()
    }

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

    /// Wraps the data that `read` produces in one complete stream.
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
        match &mut self.buffered {
            Some(buffered) if buffered.len() < MAX_BUFFERED => buffered.push(message),
            _ => {
                self.flush_buffered()?;
                self.send(message)?;
            }
        }
        Ok(())
    }

    fn flush_buffered(&mut self) -> Result<(), Error> {
        let buffered = self.buffered.take().unwrap_or_default();
        buffered.into_iter().try_for_each(|message| self.send(message))
    }

    fn send(&self, message: Message) -> Result<(), Error> {
        // The receiver is gone if writing the stream failed. That error is reported instead of this one.
        self.to.send(message).map_err(|_| Error::Stream(io::ErrorKind::BrokenPipe.into()))
    }
}

/// Writes the data that `read` produces to `out`. If `is_frozen`, compression is deferred until reading is done.
/// Afterwards it is throttled while `may_throttle` returns true. Also returns the checksum, which identifies the
/// stream.
pub(crate) fn write<T: Send>(
    content: StreamKind,
    out: &mut dyn Write,
    is_frozen: bool,
    may_throttle: &dyn Fn() -> bool,
    read: impl FnOnce(&mut BlockWriter) -> Result<T, Error> + Send,
) -> Result<(T, u64), Error> {
    let (read, checksums) =
        write_all(content, out, is_frozen, may_throttle, |all| all.stream(read))?;
    Ok((read, checksums[0]))
}

/// Like [`write`], for any number of [`BlockWriter::stream`]s. The last stream ends only if `read` succeeds, so a
/// receiver never
/// gets a complete bundle from a failed read.
pub(crate) fn write_all<T: Send>(
    content: StreamKind,
    out: &mut dyn Write,
    is_frozen: bool,
    may_throttle: &dyn Fn() -> bool,
    read: impl FnOnce(&mut BlockWriter) -> Result<T, Error> + Send,
) -> Result<(T, Vec<u64>), Error> {
    let (to, blocks) = sync_channel(QUEUE_LEN);
    let buffered = is_frozen.then(Vec::new);
    let is_frozen = &AtomicBool::new(is_frozen);
    thread::scope(|scope| {
        let reading = scope.spawn(move || {
            let mut writer = BlockWriter { block: Vec::new(), buffered, to };
            let read = read(&mut writer)?;
            is_frozen.store(false, Ordering::Relaxed);
            writer.flush_buffered()?;
            writer.send(Message::Done)?;
            Ok(read)
        });
        let may_throttle = || !is_frozen.load(Ordering::Relaxed) && may_throttle();
        let packed = pack(content, blocks, out, &may_throttle);
        let read = reading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        match packed.map_err(Error::Stream)? {
            Some(checksums) => Ok((read?, checksums)),
            None => Err(read.err().unwrap_or(Error::Stream(io::ErrorKind::BrokenPipe.into()))),
        }
    })
}

/// Returns how long to sleep after `work`, given the time already slept. The cap matters because a suspended host
/// appears to have worked the whole time.
fn throttle_delay(work: Duration, slept: Duration) -> Duration {
    (work * SLEEP_FACTOR).min(MAX_SLEEP.saturating_sub(slept))
}

/// Compresses and writes the blocks. Returns `None` if the reader failed: the stream then has no end, and receivers
/// reject it.
fn pack(
    content: StreamKind,
    blocks: Receiver<Message>,
    out: &mut dyn Write,
    may_throttle: &dyn Fn() -> bool,
) -> io::Result<Option<Vec<u64>>> {
    // zstd's own checksums are unnecessary, because the stream has one.
    let mut compressor = Compressor::new(1)?;
    let mut checksum = XxHash3_64::new();
    let mut slept = Duration::ZERO;
    let mut checksums: Vec<u64> = Vec::new();
    for message in blocks {
        // The end of a stream is written only once reading is known to have continued successfully.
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
                let started = Instant::now();
                let packed = compressor.compress(&block)?;
                let len = (packed.len() as u32).to_le_bytes();
                for bytes in [&len, packed.as_slice()] {
                    checksum.write(bytes);
                    out.write_all(bytes)?;
                }
                if may_throttle() {
                    let rest = throttle_delay(started.elapsed(), slept);
                    thread::sleep(rest);
                    slept += rest;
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

/// Removes the first stream from the output of [`write_all`], and returns it. Returns `None` if it is incomplete.
pub(crate) fn split_off_stream<'a>(streams: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut at = MAGIC.len() + 2;
    loop {
        let len = u32::from_le_bytes(*streams.get(at..)?.first_chunk()?) as usize;
        at += size_of::<u32>() + len;
        if len == 0 {
            return streams.split_off(..at + size_of::<u64>());
        }
    }
}

/// Reads a stream. Validates every length, and buffers at most two blocks.
pub(crate) struct BlockReader<'a> {
    from: &'a mut dyn Read,
    decompressor: Decompressor<'static>,
    packed: Vec<u8>,
    block: Vec<u8>,
    at: usize,
    checksum: XxHash3_64,
    /// Number of stream bytes read so far.
    bytes_read: u64,
    ended: bool,
}

impl<'a> BlockReader<'a> {
    pub(crate) fn new(content: StreamKind, from: &'a mut dyn Read) -> Result<Self, Error> {
        let mut head = [0; 7];
        from.read_exact(&mut head).map_err(Error::Stream)?;
        let [magic @ .., kind, version] = head;
        if magic != *MAGIC || kind != content as u8 {
            return Err(Error::Damaged(format!("invalid header for a stream of type {content:?}")));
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
            bytes_read: head.len() as u64,
            ended: false,
        })
    }

    pub(crate) fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    /// Returns the checksum that identifies the stream. Valid once the whole stream has been read.
    pub(crate) fn checksum(&self) -> u64 {
        self.checksum.finish()
    }

    /// Returns the next value, or `None` at the end of the stream after verifying its checksum.
    pub(crate) fn next<T: Versioned>(&mut self) -> Result<Option<T>, Error> {
        if !self.has_more()? {
            return Ok(None);
        }
        let mut len = [0; 4];
        self.fill(&mut len)?;
        let len = u32::from_le_bytes(len) as usize;
        if len > T::LIMIT {
            return Err(Error::Damaged(format!("a value of {len} bytes exceeds the limit")));
        }
        let mut bytes = vec![0; len];
        self.fill(&mut bytes)?;
        wire::decode(&bytes).map(Some).map_err(|error| Error::Damaged(error.to_string()))
    }

    /// Fills `into` with the next raw bytes.
    pub(crate) fn fill(&mut self, mut into: &mut [u8]) -> Result<(), Error> {
        while !into.is_empty() {
            if !self.has_more()? {
                return Err(Error::Damaged("it ends in the middle of a value".into()));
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
                len if len > MAX_COMPRESSED => {
                    return Err(Error::Damaged(format!(
                        "a block of {len} bytes exceeds the limit"
                    )));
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
        // The output is limited to the buffer's capacity.
        self.decompressor
            .decompress_to_buffer(&packed, &mut self.block)
            .map_err(|error| Error::Damaged(format!("a block cannot be decompressed: {error}")))?;
        self.checksum.write(&(len as u32).to_le_bytes());
        self.checksum.write(&packed);
        self.packed = packed;
        Ok(())
    }

    fn take(&mut self, into: &mut [u8]) -> Result<(), Error> {
        self.from.read_exact(into).map_err(Error::Stream)?;
        self.bytes_read += into.len() as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::steps::StreamStep;

    /// Streams from other versions of shoal must stay readable. The compressed bytes that this version writes may
    /// differ.
    #[test]
    fn version_1_stream_is_readable() {
        let step = StreamStep::Data { at: 1, len: 2 };
        let mut written = Vec::new();
        let put = |writer: &mut BlockWriter| writer.put(&step);
        let ((), checksum) =
            write(StreamKind::Difference, &mut written, true, &|| true, put).unwrap();
        for stream in [&written[..], GOLDEN] {
            let mut from = stream;
            let mut read = BlockReader::new(StreamKind::Difference, &mut from).unwrap();
            assert_eq!(read.next().unwrap(), Some(step.clone()), "{written:?}");
            assert_eq!(read.next::<StreamStep>().unwrap(), None);
            assert!(stream == GOLDEN || read.checksum() == checksum);
        }
        let mut other = GOLDEN;
        assert!(BlockReader::new(StreamKind::Inventory, &mut other).is_err());
    }

    const GOLDEN: &[u8] = &[
        115, 104, 111, 97, 108, 68, 1, 22, 0, 0, 0, 40, 181, 47, 253, 36, 9, 73, 0, 0, 5, 0, 0, 0,
        100, 1, 5, 1, 2, 138, 81, 72, 33, 0, 0, 0, 0, 183, 152, 241, 238, 198, 222, 47, 186,
    ];

    #[test]
    fn throttle_delay_is_capped_after_a_suspend() {
        let (second, hour) = (Duration::from_secs(1), Duration::from_secs(3_600));
        assert_eq!(throttle_delay(second / 100, Duration::ZERO), second / 100 * SLEEP_FACTOR);
        assert_eq!(throttle_delay(hour, second / 4), MAX_SLEEP - second / 4);
        assert_eq!(throttle_delay(hour, MAX_SLEEP), Duration::ZERO);
    }

    #[test]
    fn invalid_lengths_are_rejected() {
        let begin = |rest: &[u8]| [&b"shoalD\x01"[..], rest].concat();
        for (stream, expected) in [
            (begin(&[255; 40]), "a block of"),
            (begin(&[4, 0, 0, 0, 1, 2, 3, 4]), "cannot be decompressed"),
            (begin(&[0; 12]), "checksum"),
            (begin(&[9, 0, 0, 0]), "was interrupted"),
        ] {
            let mut from = stream.as_slice();
            let mut read = BlockReader::new(StreamKind::Difference, &mut from).unwrap();
            let error = read.next::<StreamStep>().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
