//! Serves HTTP on one connection of any listener.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use crate::caller::Caller;
use crate::dispatch::Dispatcher;
use crate::state::{ConnectionClosed, ConnectionPermit};

/// Timeout for an idle connection, and for receiving a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Docker's own clients send fewer than twenty headers.
const MAX_HEADERS: usize = 100;
/// How long the rest of a request is discarded after its response has closed the connection.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// Grace period for in-flight requests at shutdown.
pub(super) const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// Delay after a failed accept (such as too many open files), to avoid a busy loop.
pub(super) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

pub(super) struct Connection {
    pub(super) dispatcher: Dispatcher,
    /// Held for as long as the connection lasts, also after an upgrade.
    pub(super) permit: Option<ConnectionPermit>,
    pub(super) closed: ConnectionClosed,
    /// Limits the buffer, and with it the size of a request's headers.
    pub(super) max_buffer_bytes: Option<usize>,
    pub(super) stop: CancellationToken,
}

impl Connection {
    /// `identify` is called for each request, before its body is read.
    pub(super) async fn serve(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        identify: impl Fn(&mut HeaderMap) -> Arc<Caller>,
    ) {
        let Self { dispatcher, permit, closed, max_buffer_bytes, stop } = self;
        // A lingering connection still counts against the limit.
        let _permit = permit.clone();
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            request.extensions_mut().insert(closed.clone());
            if let Some(permit) = &permit {
                request.extensions_mut().insert(permit.clone());
            }
            let (dispatcher, caller) = (dispatcher.clone(), identify(request.headers_mut()));
            let is_anonymous = caller.credential().is_none();
            Box::pin(async move {
                let mut response = dispatcher.handle(caller, request.map(Body::new)).await;
                if is_anonymous && response.status() == StatusCode::UNAUTHORIZED {
                    let headers = response.headers_mut();
                    headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
                    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response)
            })
        });
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_headers(MAX_HEADERS);
        if let Some(bytes) = max_buffer_bytes {
            builder.max_buf_size(bytes).max_header_size(bytes);
        }
        let mut connection =
            builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
        let ended = tokio::select! {
            ended = &mut connection => ended,
            () = stop.cancelled() => {
                Pin::new(&mut connection).graceful_shutdown();
                tokio::time::timeout(SHUTDOWN_GRACE, &mut connection).await.unwrap_or(Ok(()))
            }
        };
        if let Err(error) = ended {
            tracing::debug!(%error, "API connection failed");
            return;
        }
        // After an upgrade, the stream belongs to the handler.
        let Some(stream) = connection.into_parts().map(|parts| parts.io.into_inner()) else {
            return;
        };
        stop.run_until_cancelled(linger(stream)).await;
    }
}

/// Discards the input of a half-closed connection until the client closes it too (RFC 9112, section 9.6). A client that is still
/// sending a refused upload would otherwise report a broken pipe instead of the refusal.
async fn linger(mut stream: impl AsyncRead + Unpin) {
    let mut sink = tokio::io::sink();
    // The response is complete, so the connection is closed after an error or the timeout as well.
    let _ = tokio::time::timeout(LINGER_TIMEOUT, tokio::io::copy(&mut stream, &mut sink)).await;
}
