//! Sends a JSON list while it is being built, so that its length does not decide the memory that it takes.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde::Serialize;
use shoal_system::task::spawn_task;
use tokio::sync::mpsc;

use crate::error::ApiError;

const CHUNK_BYTES: usize = 64 * 1024;
/// A client that reads nothing for this long loses its response, which frees the state behind it.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

struct Chunk {
    bytes: Vec<u8>,
    is_last: bool,
}

/// Its methods return `None` once the client is gone.
pub(crate) struct ListWriter {
    buffer: Vec<u8>,
    has_items: bool,
    chunks: mpsc::Sender<Chunk>,
}

impl ListWriter {
    /// Takes `None` for an item that a filter has rejected, so that a long search also yields to other requests.
    pub(crate) async fn push(&mut self, item: Option<impl Serialize>) -> Option<()> {
        if let Some(item) = item {
            if std::mem::replace(&mut self.has_items, true) {
                self.buffer.push(b',');
            }
            serde_json::to_writer(&mut self.buffer, &item).ok()?;
        }
        if self.buffer.len() >= CHUNK_BYTES {
            self.flush(false).await?;
        }
        tokio::task::coop::consume_budget().await;
        (!self.chunks.is_closed()).then_some(())
    }

    /// `closing` is the text after the last item.
    pub(crate) async fn finish(mut self, closing: &str) -> Option<()> {
        self.buffer.extend(closing.as_bytes());
        self.flush(true).await
    }

    async fn flush(&mut self, is_last: bool) -> Option<()> {
        let chunk = Chunk { bytes: std::mem::take(&mut self.buffer), is_last };
        self.chunks.send_timeout(chunk, STALL_TIMEOUT).await.ok()
    }
}

/// `opening` is the text before the first item. If `write` does not finish, the response is aborted.
pub(crate) async fn respond<F>(opening: &str, write: impl FnOnce(ListWriter) -> F) -> Response
where
    F: Future<Output = Option<()>> + Send + 'static,
{
    let (chunks, mut receiver) = mpsc::channel(1);
    spawn_task(write(ListWriter { buffer: opening.into(), has_items: false, chunks }));
    let body = match receiver.recv().await {
        None => return ApiError::unavailable("the list could not be built").into_response(),
        Some(Chunk { bytes, is_last: true }) => Body::from(bytes),
        first => {
            Body::from_stream(stream::try_unfold(Some((first, receiver)), |rest| async move {
                let Some((first, mut receiver)) = rest else { return io::Result::Ok(None) };
                let next = if first.is_some() { first } else { receiver.recv().await };
                let chunk = next.ok_or(io::ErrorKind::UnexpectedEof)?;
                Ok(Some((chunk.bytes, (!chunk.is_last).then_some((None, receiver)))))
            }))
        }
    };
    ([(CONTENT_TYPE, "application/json")], body).into_response()
}
