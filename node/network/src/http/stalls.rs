//! Drops clients that make no progress in sending or reading.
//!
//! A timer runs only while the proxy waits for the client, and never while it waits for a replica. There are three such waits:
//!
//! - for more of a request's body ([`Upload`]),
//! - for room in the client's socket, also after an upgrade ([`TimedStream`](super::timeouts::TimedStream)),
//! - for an HTTP/2 client to open a stream's flow-control window ([`StreamExecutor`]). If only the last frame of
//!   a response is left, the stream cannot be reset any more, and [`ConnectionTimer`] closes the connection.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{self, HeaderMap};
use hyper::rt::Executor;
use shoal_model::spec::routes::Scheme;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::body::{BodyError, ResponseBody};
use super::open_requests::RequestPermit;
use super::timeouts::{ConnectionTimer, QueuedFrame, RequestGuard};

/// The same as nginx's `client_body_timeout` and `send_timeout`.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The content types of calls in which the client may stay silent while it waits for the server's messages.
const STREAMING_CALLS: [&[u8]; 2] = [b"application/grpc", b"application/connect+"];

#[derive(Debug, thiserror::Error)]
#[error("the client has made no progress for {} s", STALL_TIMEOUT.as_secs())]
pub(super) struct Stalled;

/// Measures one uninterrupted wait for the client. It costs nothing while there is no wait.
#[derive(Default)]
pub(super) struct StallTimer(Option<Pin<Box<Sleep>>>);

impl StallTimer {
    /// Passes on the result of polling the client, unless that has been pending for too long.
    pub(super) fn check<T>(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<T>,
    ) -> Poll<Result<T, Stalled>> {
        if polled.is_ready() {
            self.0 = None;
            return polled.map(Ok);
        }
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)));
        timer.as_mut().poll(context).map(|()| Err(Stalled))
    }
}

/// A client's request body, which fails with [`Stalled`]. It is polled only when the replica can take more.
pub(super) struct Upload {
    body: Incoming,
    /// `None` for a streaming call.
    timer: Option<StallTimer>,
    /// An upload keeps its socket to the replica, even if that has already responded.
    _permit: Option<RequestPermit>,
}

impl Upload {
    pub(super) fn new(
        body: Incoming,
        headers: &HeaderMap,
        scheme: Scheme,
        permit: Option<&mut RequestPermit>,
    ) -> Self {
        // The client chooses its headers, so they count only on a route whose replicas can take such calls.
        let is_streaming_call = scheme == Scheme::H2c
            && body.size_hint().exact().is_none()
            && headers.get(header::CONTENT_TYPE).is_some_and(|kind| {
                STREAMING_CALLS.iter().any(|prefix| kind.as_bytes().starts_with(prefix))
            });
        let permit = if body.is_end_stream() { None } else { permit.map(RequestPermit::share) };
        Self { body, timer: (!is_streaming_call).then(StallTimer::default), _permit: permit }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context).map_err(BodyError::from);
        let Some(timer) = &mut self.timer else { return polled };
        timer
            .check(context, polled)
            .map(|frame| frame.unwrap_or_else(|error| Some(Err(error.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

tokio::task_local! {
    /// Whether an HTTP/2 stream waits for its client. hyper stops polling a body that it cannot send, so that is the case if the
    /// last poll of the body returned a frame.
    static AWAITS_CLIENT: Cell<bool>;
}

/// The body of a response on its way to the client. It keeps the request open.
pub(super) struct Download {
    pub(super) body: ResponseBody,
    pub(super) permit: Option<RequestPermit>,
    pub(super) in_flight: RequestGuard,
}

/// A part of a response. Over HTTP/2, it keeps its request open until it is sent, and reports the client's progress. A stream ends
/// as soon as its last frame is queued, so a client that never reads could otherwise collect such frames without limit.
pub(super) struct Chunk {
    data: Bytes,
    queued: Option<(QueuedFrame, Option<RequestPermit>)>,
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, count: usize) {
        self.data.advance(count);
        if let Some((frame, _)) = &self.queued {
            frame.note_progress();
        }
    }
}

impl Body for Download {
    type Data = Chunk;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, BodyError>>> {
        let Self { body, permit, in_flight } = &mut *self;
        let polled = Pin::new(body).poll_frame(context);
        let is_http2 = AWAITS_CLIENT.try_with(|awaits| awaits.set(polled.is_ready())).is_ok();
        let queue = || (in_flight.queue_frame(), permit.as_mut().map(RequestPermit::share));
        polled.map_ok(|frame| frame.map_data(|data| Chunk { data, queued: is_http2.then(queue) }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Runs the streams of one HTTP/2 connection, and resets those that wait for a client that reads from none of them. The connection
/// stays open, because its other streams may be waiting for the server.
#[derive(Clone)]
pub(super) struct StreamExecutor(pub(super) Arc<ConnectionTimer>);

impl StreamExecutor {
    /// Follows a poll that has left a stream pending. Returns `Ready` if the stream has stalled.
    fn poll_stalled(
        &self,
        context: &mut Context<'_>,
        timer: &mut Option<Pin<Box<Sleep>>>,
    ) -> Poll<()> {
        if !AWAITS_CLIENT.with(Cell::get) {
            return Poll::Pending;
        }
        let deadline = || self.0.last_progress() + STALL_TIMEOUT;
        let timer = timer.get_or_insert_with(|| Box::pin(sleep_until(deadline())));
        loop {
            ready!(timer.as_mut().poll(context));
            let deadline = deadline();
            if deadline <= Instant::now() {
                return Poll::Ready(());
            }
            timer.as_mut().reset(deadline);
        }
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let (executor, mut stream, mut timer) = (self.clone(), Box::pin(stream), None);
        // Dropping an unfinished stream resets it.
        let run = poll_fn(move |context| match stream.as_mut().poll(context) {
            Poll::Ready(()) => Poll::Ready(()),
            Poll::Pending => executor.poll_stalled(context, &mut timer),
        });
        tokio::spawn(AWAITS_CLIENT.scope(Cell::new(false), run));
    }
}

#[cfg(test)]
mod tests;
