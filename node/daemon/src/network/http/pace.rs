//! How long a client may take, and how long its connection is kept while nothing is under way.
//!
//! The head of a request has to be there soon after its first byte, and the first one soon after the connection. Between
//! requests a connection is kept for longer, since the load balancers in front of shoal rely on that. While a request is
//! under way there is no limit: it is the replica's business how long it lets a client wait.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::network::places::Places;

/// How long a client may take for a TLS handshake, and for the head of a request.
pub(super) const HEAD_DEADLINE: Duration = Duration::from_secs(10);

/// What a client is doing.
#[derive(Debug)]
pub(super) struct Pace {
    idle: Duration,
    places: Arc<Places>,
    state: Mutex<State>,
    /// A request has begun or ended.
    turned: Notify,
}

#[derive(Debug)]
struct State {
    under_way: usize,
    /// Since when it has been doing what it does.
    since: Instant,
    /// The head of a request is on its way, or the first one is waited for.
    speaks: bool,
    /// Its frames say nothing of whether a request is on its way.
    http2: bool,
}

impl Pace {
    pub(super) fn new(idle: Duration, places: Arc<Places>) -> Self {
        let state = State { under_way: 0, since: Instant::now(), speaks: true, http2: false };
        Self { idle, places, state: Mutex::new(state), turned: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Whole between any two statements.
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn on_bytes(&self, bytes: &[u8]) {
        let mut state = self.state();
        if state.under_way > 0 || state.http2 {
            return;
        }
        // The first words of HTTP/2, which no request of HTTP/1 begins with.
        state.http2 = bytes.starts_with(b"PRI ");
        if !state.speaks {
            (state.speaks, state.since) = (true, Instant::now());
            self.turned.notify_one();
        }
    }

    /// A request is under way until what comes back is dropped.
    pub(super) fn begin(self: &Arc<Self>) -> UnderWay {
        self.state().under_way += 1;
        self.turned.notify_one();
        UnderWay(self.clone())
    }

    /// Until when the client may go on like this.
    fn until(&self) -> Option<Instant> {
        let state = self.state();
        let hurried = state.speaks && !state.http2 || self.places.is_crowded();
        let patience = if hurried { HEAD_DEADLINE.min(self.idle) } else { self.idle };
        (state.under_way == 0).then_some(state.since + patience)
    }

    /// Waits until the client has taken too long.
    pub(super) async fn over(&self) {
        loop {
            let Some(until) = self.until() else {
                self.turned.notified().await;
                continue;
            };
            let now = Instant::now();
            if until <= now {
                return;
            }
            // How crowded it is changes meanwhile.
            tokio::select! {
                () = sleep_until(until.min(now + HEAD_DEADLINE)) => {}
                () = self.turned.notified() => {}
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct UnderWay(Arc<Pace>);

impl Drop for UnderWay {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.under_way -= 1;
        (state.speaks, state.since) = (false, Instant::now());
        self.0.turned.notify_one();
    }
}

/// A connection that tells its pace what is heard on it.
pub(super) struct PacedStream<S> {
    pub(super) stream: S,
    pub(super) pace: Arc<Pace>,
}

impl<S: AsyncRead + Unpin> AsyncRead for PacedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, into);
        if let Some(new) = into.filled().get(before..).filter(|new| !new.is_empty()) {
            self.pace.on_bytes(new);
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PacedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        all: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, all)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Whether it is over now: the time stands still.
    async fn is_over(pace: &Pace) -> bool {
        tokio::select! {
            biased;
            () = pace.over() => true,
            () = std::future::ready(()) => false,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_says_nothing_is_not_waited_for_and_who_was_answered_may_rest() {
        let idle = Duration::from_secs(180);
        let new = || Arc::new(Pace::new(idle, Arc::new(Places::new())));
        let silent = new();
        advance(HEAD_DEADLINE - Duration::from_secs(1)).await;
        // One byte now and then does not buy time.
        silent.on_bytes(b"G");
        assert!(!is_over(&silent).await);
        advance(Duration::from_secs(1)).await;
        assert!(is_over(&silent).await);

        let asks = new();
        let first = asks.begin();
        advance(Duration::from_secs(3600)).await;
        assert!(!is_over(&asks).await, "a request is under way");
        drop(first);
        advance(idle - Duration::from_secs(1)).await;
        assert!(!is_over(&asks).await);
        asks.on_bytes(b"GET /");
        advance(HEAD_DEADLINE - Duration::from_secs(1)).await;
        assert!(!is_over(&asks).await);
        advance(Duration::from_secs(1)).await;
        assert!(is_over(&asks).await);

        let http2 = new();
        http2.on_bytes(b"PRI * HTTP/2.0\r\n");
        advance(idle - Duration::from_secs(1)).await;
        assert!(!is_over(&http2).await);
        advance(Duration::from_secs(1)).await;
        assert!(is_over(&http2).await);
    }
}
