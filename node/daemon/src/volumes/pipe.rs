//! Between the connections, which wait, and the disk, which blocks: frames in a short queue.

use std::io::{self, Read, Write};

use bytes::{Buf, Bytes, BytesMut};
use gossip::{CallReader, CallWriter};
use tokio::sync::mpsc;

use crate::rate::Rate;

/// Frames that wait for the slower side.
const WAITING: usize = 16;
const FRAME_BYTES: usize = 128 * 1024;

/// What is written here comes out of the receiver.
pub(crate) fn out() -> (Filling, mpsc::Receiver<Bytes>) {
    let (frames, receiver) = mpsc::channel(WAITING);
    (Filling { frames, frame: BytesMut::new() }, receiver)
}

#[derive(Debug)]
pub(crate) struct Filling {
    frames: mpsc::Sender<Bytes>,
    frame: BytesMut,
}

impl Write for Filling {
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

/// Reads what is sent.
pub(crate) fn into() -> (mpsc::Sender<io::Result<Bytes>>, Draining) {
    let (frames, receiver) = mpsc::channel(WAITING);
    (frames, Draining { frames: receiver, frame: Bytes::new() })
}

#[derive(Debug)]
pub(crate) struct Draining {
    frames: mpsc::Receiver<io::Result<Bytes>>,
    frame: Bytes,
}

impl Read for Draining {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.frame.is_empty() {
            match self.frames.blocking_recv() {
                Some(frame) => self.frame = frame?,
                None => return Ok(0),
            }
        }
        let read = into.len().min(self.frame.len());
        self.frame.copy_to_slice(&mut into[..read]);
        Ok(read)
    }
}

/// Sends bytes in frames, without the empty one that ends them.
pub(crate) async fn send(writer: &mut CallWriter, bytes: &[u8], rate: &Rate) -> Result<(), String> {
    for frame in bytes.chunks(FRAME_BYTES) {
        rate.pass(frame.len()).await;
        writer.send(frame).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Hands frames on up to the empty one, or to the end where there is none. Whoever reads them learns of a connection that broke.
pub(crate) async fn receive(reader: &mut CallReader, to: mpsc::Sender<io::Result<Bytes>>) -> bool {
    loop {
        let frame = match reader.next().await {
            Some(Ok(frame)) if frame.is_empty() => return true,
            Some(Ok(frame)) => Ok(frame),
            Some(Err(error)) => Err(io::Error::new(io::ErrorKind::ConnectionReset, error)),
            None => return false,
        };
        let broke = frame.is_err();
        if to.send(frame).await.is_err() || broke {
            return false;
        }
    }
}
