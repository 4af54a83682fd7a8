//! The bounded channel between a log reader and its consumer.

use bytes::Bytes;
use futures_util::stream;
use shoal_engine::logs::{LogFrame, LogSource, LogStream, LogsUnavailable, MAX_LOG_FRAME_BYTES};
use shoal_system::task::spawn_task;
use tokio::sync::mpsc;

/// Number of frames read ahead. Reading pauses while the channel is full.
const LOG_QUEUE: usize = 64;

/// The sending half of a log stream.
#[derive(Debug)]
pub(super) struct FrameSender(mpsc::Sender<Result<LogFrame, LogsUnavailable>>);

/// Spawns `read` and returns the stream that it feeds. The task ends when the stream is dropped.
pub(super) fn stream<F>(read: impl FnOnce(FrameSender) -> F) -> LogStream
where
    F: Future<Output = ()> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(LOG_QUEUE);
    spawn_task(read(FrameSender(sender)));
    Box::pin(stream::unfold(receiver, |mut receiver| async move {
        Some((receiver.recv().await?, receiver))
    }))
}

impl FrameSender {
    /// Sends a frame. Returns `false` if the stream has been dropped.
    pub(super) async fn send(&self, frame: Result<LogFrame, LogsUnavailable>) -> bool {
        self.0.send(frame).await.is_ok()
    }

    /// Sends one line, split if it exceeds the frame size. Returns `false` if the stream has been dropped.
    pub(super) async fn line(&self, source: LogSource, timestamp: &str, line: &Bytes) -> bool {
        for piece in line.chunks(MAX_LOG_FRAME_BYTES) {
            let frame = LogFrame { source, timestamp: timestamp.to_owned(), line: piece.to_vec() };
            if !self.send(Ok(frame)).await {
                return false;
            }
        }
        true
    }

    /// Waits until the stream is dropped.
    pub(super) async fn closed(&self) {
        self.0.closed().await;
    }
}
