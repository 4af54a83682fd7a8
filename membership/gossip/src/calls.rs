//! Request/response calls to one peer with a streamed response, used for example to read the logs of a remote task.
//! Calls bypass the core. Each has its own stream on the existing connection, so a slow reader blocks only its own call
//! (QUIC flow control applies backpressure to the writer).
//!
//! ```text
//! caller:    request (at most MAX_REQUEST_BYTES), end of stream
//! responder: frames (a four-byte length, then the payload), end of stream
//! ```
//!
//! Either side ends a call by dropping its half.

use bytes::Bytes;
use quinn::{RecvStream, SendStream, VarInt};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Maximum concurrent calls from one peer to this node. Further calls wait at the caller.
pub const CALLS_PER_PEER: u32 = 64;
/// Maximum request size in bytes.
pub const MAX_REQUEST_BYTES: usize = 16 * 1024;
/// Maximum size of a response frame in bytes.
pub const MAX_FRAME_BYTES: usize = 256 * 1024;
/// Timeout for sending or receiving a request.
const REQUEST_DEADLINE: Duration = Duration::from_secs(5);

const ABANDONED: VarInt = VarInt::from_u32(1);

/// The reason a call could not be started or ended early.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("there is no connection to the host")]
    NotConnected,
    #[error("the request is {0} bytes, which exceeds the limit of {MAX_REQUEST_BYTES}")]
    TooLarge(usize),
    #[error("the host did not accept the request within {REQUEST_DEADLINE:?}")]
    Timeout,
    #[error("the connection to the host was lost")]
    Lost,
    #[error("the host sent a frame of {0} bytes, which exceeds the limit of {MAX_FRAME_BYTES}")]
    FrameTooLarge(usize),
}

/// The caller's half of a call.
#[derive(Debug)]
pub struct CallReader {
    stream: RecvStream,
    /// Counts this call among those that keep a blob connection open.
    pub(crate) usage: Option<Arc<()>>,
}

/// The responder's half of a call. The response ends when this is dropped or the caller disconnects.
#[derive(Debug)]
pub struct CallWriter {
    stream: SendStream,
}

pub(crate) async fn send_request(
    quic: &quinn::Connection,
    request: &[u8],
) -> Result<CallReader, CallError> {
    if request.len() > MAX_REQUEST_BYTES {
        return Err(CallError::TooLarge(request.len()));
    }
    let open = async {
        let (mut send, stream) = quic.open_bi().await.map_err(|_| CallError::Lost)?;
        send.write_all(request).await.map_err(|_| CallError::Lost)?;
        send.finish().map_err(|_| CallError::Lost)?;
        Ok(CallReader { stream, usage: None })
    };
    timeout(REQUEST_DEADLINE, open).await.map_err(|_| CallError::Timeout)?
}

/// Reads the request of an incoming call. Returns `None` if it is aborted, times out or is too large.
pub(crate) async fn read_request(
    send: SendStream,
    mut receive: RecvStream,
) -> Option<(Bytes, CallWriter)> {
    let read = timeout(REQUEST_DEADLINE, receive.read_to_end(MAX_REQUEST_BYTES)).await;
    let request = read.ok()?.ok()?;
    Some((request.into(), CallWriter { stream: send }))
}

impl CallReader {
    /// Returns the next frame, or `None` at the end of the response.
    ///
    /// # Errors
    /// [`CallError::Lost`] or [`CallError::FrameTooLarge`]; no further frames follow.
    pub async fn next(&mut self) -> Option<Result<Bytes, CallError>> {
        let mut length = [0; 4];
        match self.stream.read_exact(&mut length).await {
            Ok(()) => {}
            Err(quinn::ReadExactError::FinishedEarly(0)) => return None,
            Err(_) => return Some(Err(CallError::Lost)),
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_FRAME_BYTES {
            return Some(Err(CallError::FrameTooLarge(length)));
        }
        let mut frame = vec![0; length];
        match self.stream.read_exact(&mut frame).await {
            Ok(()) => Some(Ok(frame.into())),
            Err(_) => Some(Err(CallError::Lost)),
        }
    }
}

impl Drop for CallReader {
    fn drop(&mut self) {
        // Signals the responder to stop. Fails only if the stream has already ended.
        let _ = self.stream.stop(ABANDONED);
    }
}

impl CallWriter {
    /// Sends one frame, waiting while the caller is not reading.
    ///
    /// # Errors
    /// [`CallError`] if the caller is gone or the frame is too large.
    pub async fn send(&mut self, frame: &[u8]) -> Result<(), CallError> {
        if frame.len() > MAX_FRAME_BYTES {
            return Err(CallError::FrameTooLarge(frame.len()));
        }
        let length = u32::try_from(frame.len()).unwrap_or(u32::MAX).to_be_bytes();
        self.stream.write_all(&length).await.map_err(|_| CallError::Lost)?;
        self.stream.write_all(frame).await.map_err(|_| CallError::Lost)
    }

    /// Waits until the caller drops the call. Lets an idle responder detect cancellation.
    pub async fn abandoned(&mut self) {
        let _ = self.stream.stopped().await;
    }
}
