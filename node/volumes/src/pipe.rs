//! Bounded frame queues between async peer connections and blocking disk IO.

use std::io::{self, Read, Write};

use bytes::{Buf, Bytes, BytesMut};
use gossip::{CallReader, CallWriter};
use shoal_system::rate::BandwidthLimiter;
use tokio::sync::mpsc;

/// Queue capacity, in frames.
const QUEUE_FRAMES: usize = 16;
const FRAME_BYTES: usize = 128 * 1024;

/// Returns a blocking writer and the receiver of its frames.
pub(crate) fn writer() -> (FrameWriter, mpsc::Receiver<Bytes>) {
    let (frames, receiver) = mpsc::channel(QUEUE_FRAMES);
    (FrameWriter { frames, frame: BytesMut::new() }, receiver)
}

#[derive(Debug)]
pub(crate) struct FrameWriter {
    frames: mpsc::Sender<Bytes>,
    frame: BytesMut,
}

impl Write for FrameWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(FRAME_BYTES - self.frame.len());
        self.frame.extend_from_slice(&bytes[..taken]);
        if self.frame.len() == FRAME_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.frame.is_empty() {
            return Ok(());
        }
        let frame = self.frame.split().freeze();
        self.frames.blocking_send(frame).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Returns a frame sender and a blocking reader of its frames.
pub(crate) fn reader() -> (mpsc::Sender<io::Result<Bytes>>, FrameReader) {
    let (frames, receiver) = mpsc::channel(QUEUE_FRAMES);
    (frames, FrameReader { frames: receiver, frame: Bytes::new() })
}

#[derive(Debug)]
pub(crate) struct FrameReader {
    frames: mpsc::Receiver<io::Result<Bytes>>,
    frame: Bytes,
}

impl Read for FrameReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.frame.is_empty() {
            match self.frames.blocking_recv() {
                Some(frame) => self.frame = frame?,
                None => return Ok(0),
            }
        }
        let read = buf.len().min(self.frame.len());
        self.frame.copy_to_slice(&mut buf[..read]);
        Ok(read)
    }
}

/// Sends bytes as frames, without the terminating empty frame.
pub(crate) async fn send(
    writer: &mut CallWriter,
    bytes: &[u8],
    rate: &BandwidthLimiter,
) -> Result<(), String> {
    for frame in bytes.chunks(FRAME_BYTES) {
        rate.acquire(frame.len()).await;
        writer.send(frame).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Forwards frames and connection errors to `to`. Returns whether the terminating empty frame arrived.
pub(crate) async fn receive(reader: &mut CallReader, to: mpsc::Sender<io::Result<Bytes>>) -> bool {
    loop {
        let frame = match reader.next().await {
            Some(Ok(frame)) if frame.is_empty() => return true,
            Some(Ok(frame)) => Ok(frame),
            Some(Err(error)) => Err(io::Error::new(io::ErrorKind::ConnectionReset, error)),
            None => return false,
        };
        let failed = frame.is_err();
        if to.send(frame).await.is_err() || failed {
            return false;
        }
    }
}
