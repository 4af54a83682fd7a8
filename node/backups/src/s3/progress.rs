//! Limits the time in which an S3 request moves no data, so that a part may take as long as a slow link needs.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio::sync::Notify;
use tokio::time::timeout;

const FRAME_BYTES: usize = 16 * 1024;

/// The progress of one attempt.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress(Arc<Notify>);

impl Progress {
    pub(super) fn note(&self) {
        self.0.notify_one();
    }

    /// Returns `None` if no progress is noted for `limit`.
    pub(super) async fn unless_idle<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                result = &mut work => return Some(result),
                noted = timeout(limit, self.0.notified()) => noted.ok()?,
            }
        }
    }

    pub(super) fn body(&self, data: Bytes) -> RequestBody {
        RequestBody { data, progress: self.clone() }
    }
}

/// A body that notes progress whenever the connection takes a frame, which it does only while its buffers have room.
#[derive(Debug)]
pub(super) struct RequestBody {
    data: Bytes,
    progress: Progress,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.progress.note();
        let length = self.data.len().min(FRAME_BYTES);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.data.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty()
    }

    /// S3 requires a `Content-Length`.
    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.data.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_upload_may_take_any_time_while_its_frames_are_taken() {
        let limit = Duration::from_secs(180);
        let upload = async |pause| {
            let progress = Progress::default();
            let mut body = progress.body(vec![0; 1_000_000].into());
            assert_eq!(body.size_hint().exact(), Some(1_000_000));
            let sending = async {
                let mut sent = 0;
                while let Some(Ok(frame)) = body.frame().await {
                    sent += frame.into_data().unwrap().len();
                    tokio::time::sleep(pause).await;
                }
                sent
            };
            progress.unless_idle(limit, sending).await
        };
        assert_eq!(upload(limit / 2).await, Some(1_000_000));
        assert_eq!(upload(limit * 2).await, None);
    }
}
