//! The HTTP client for requests to replicas.
//!
//! Idle connections are kept briefly. A replica may close one just as a request is sent. It is then unknown whether the
//! request was read, and the retry uses a new connection.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::{IpAddr, SocketAddrV4};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use http_body_util::LengthLimitError;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http2;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, Response, Uri, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use shoal_model::spec::routes::Scheme;
use shoal_system::error_chain::with_causes;
use shoal_system::lock::locked;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::open_requests::{MAX_STREAM_BUFFER_BYTES, RequestLimiter};
use super::pool::{Connection, Outgoing, Pool};
use super::socket::Socket;
use super::stalls::Stalled;
use super::timeouts::HEAD_TIMEOUT;
use super::workers::MAX_WORKERS;
use crate::task_tls;

/// Timeout for connecting to a replica.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// What an HTTP/2 replica may send ahead of a client. Its streams share 5 MiB, which a few slow clients must not use up.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// TCP keepalive settings for replica connections: idle time, probe interval and probe count. They outlast the minute
/// for which a silent host is awaited.
const KEEPALIVE_TIME: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 14;

/// Why a replica did not respond.
#[derive(Debug)]
pub(super) struct UpstreamError {
    pub(super) kind: ReplicaFailure,
    pub(super) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplicaFailure {
    /// The connection could not be established, or the replica no longer exists.
    Unreachable,
    Closed,
    Handshake,
    InvalidResponse,
    /// The client's body exceeds the route's limit.
    BodyTooLarge,
    /// The client's body is malformed or incomplete.
    InvalidBody,
    /// The client has stopped sending its body.
    StalledBody,
    InvalidUri,
}

/// A connection to a replica that is ready for a request.
pub(super) enum Link {
    Http1 { connection: Connection, is_reused: bool },
    Http2(http2::SendRequest<Outgoing>),
}

pub(super) enum Outcome {
    Response(Response<Incoming>),
    /// The replica had closed the pooled connection, so the request can be sent again whatever its method.
    Unsent(Box<Request<Outgoing>>),
}

pub(super) struct ReplicaClient {
    limiter: Arc<RequestLimiter>,
    http1: Arc<Pool>,
    https: Arc<Pool>,
    /// One multiplexed connection per HTTP/2 replica.
    http2: Mutex<BTreeMap<SocketAddrV4, http2::SendRequest<Outgoing>>>,
}

impl ReplicaClient {
    /// Returns the client of one worker. The idle connections of all workers stay within the limit on requests.
    pub(super) fn new(limiter: &Arc<RequestLimiter>) -> Self {
        let pool = || Pool::new(limiter.limit() / (2 * MAX_WORKERS));
        Self { limiter: limiter.clone(), http1: pool(), https: pool(), http2: Mutex::default() }
    }

    fn pool(&self, scheme: Scheme) -> &Arc<Pool> {
        if scheme == Scheme::Https { &self.https } else { &self.http1 }
    }

    /// Returns an existing connection, if there is one.
    pub(super) fn reuse(&self, replica: SocketAddrV4, scheme: Scheme) -> Option<Link> {
        if scheme == Scheme::H2c {
            let open = self.senders().get(&replica).filter(|sender| !sender.is_closed()).cloned();
            return open.map(Link::Http2);
        }
        Some(Link::Http1 { connection: self.pool(scheme).take(replica)?, is_reused: true })
    }

    /// Opens a new connection.
    pub(super) async fn open(
        &self,
        replica: SocketAddrV4,
        scheme: Scheme,
    ) -> Result<Link, UpstreamError> {
        if scheme == Scheme::H2c {
            return self.connect_http2(replica).await.map(Link::Http2);
        }
        let connection = connect_http1(replica, scheme, self.limiter.clone()).await?;
        Ok(Link::Http1 { connection, is_reused: false })
    }

    /// Sends a request. An HTTP/1 connection then joins the pool, unless `is_single_use` is set.
    pub(super) async fn send(
        &self,
        link: Link,
        replica: SocketAddrV4,
        request: Request<Outgoing>,
        scheme: Scheme,
        is_single_use: bool,
    ) -> Result<Outcome, UpstreamError> {
        let (mut connection, is_reused) = match link {
            Link::Http1 { connection, is_reused } => (connection, is_reused),
            Link::Http2(mut sender) => {
                // Boxed, because every request moves this future.
                let response = Box::pin(sender.send_request(request)).await;
                return response.map(Outcome::Response).map_err(|error| upstream_error(&error));
            }
        };
        // A write that is retried elsewhere must not reach this replica when a network partition heals.
        let is_retried_write = request.method().is_idempotent() && !request.method().is_safe();
        connection.resets_on_drop.store(is_retried_write, Ordering::Relaxed);
        match connection.send(request).await {
            Ok(response) => {
                connection.resets_on_drop.store(false, Ordering::Relaxed);
                self.pool(scheme).release(replica, connection, !is_single_use);
                Ok(Outcome::Response(response))
            }
            Err(mut error) => match error.take_message() {
                Some(unsent) if is_reused => Ok(Outcome::Unsent(Box::new(unsent))),
                _ => Err(upstream_error(error.error())),
            },
        }
    }

    fn senders(&self) -> MutexGuard<'_, BTreeMap<SocketAddrV4, http2::SendRequest<Outgoing>>> {
        // The map is always consistent, so poisoning is harmless.
        locked(&self.http2)
    }

    async fn connect_http2(
        &self,
        replica: SocketAddrV4,
    ) -> Result<http2::SendRequest<Outgoing>, UpstreamError> {
        let stream = connect(replica).await?;
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .max_send_buf_size(MAX_STREAM_BUFFER_BYTES)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| upstream_error(&error))?;
        tokio::spawn(async move {
            // Errors are reported through the individual requests.
            let _ = connection.await;
        });
        let mut senders = self.senders();
        senders.retain(|_, sender| !sender.is_closed());
        senders.insert(replica, sender.clone());
        Ok(sender)
    }
}

impl UpstreamError {
    pub(super) fn unreachable(reason: impl ToString) -> Self {
        Self { kind: ReplicaFailure::Unreachable, reason: reason.to_string() }
    }
}

async fn connect(replica: SocketAddrV4) -> Result<TcpStream, UpstreamError> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(replica))
        .await
        .map_err(|_| UpstreamError::unreachable("connection timed out"))?
        .map_err(UpstreamError::unreachable)?;
    // On failure the system defaults apply.
    let _ = stream.set_nodelay(true);
    let alive = TcpKeepalive::new().with_time(KEEPALIVE_TIME).with_interval(KEEPALIVE_INTERVAL);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&alive.with_retries(KEEPALIVE_RETRIES));
    Ok(stream)
}

async fn connect_http1(
    replica: SocketAddrV4,
    scheme: Scheme,
    limiter: Arc<RequestLimiter>,
) -> Result<Connection, UpstreamError> {
    let resets_on_drop = Arc::new(AtomicBool::new(false));
    let stream = Socket::new(connect(replica).await?, limiter, resets_on_drop.clone());
    let connection = if scheme == Scheme::Https {
        // There is no server name, because a pooled connection serves all hosts of the replica.
        let name = IpAddr::from(*replica.ip()).into();
        let handshake =
            async { timeout(HEAD_TIMEOUT, task_tls::connector()?.connect(name, stream)).await? };
        let failed = |error: std::io::Error| UpstreamError {
            kind: ReplicaFailure::Handshake,
            reason: error.to_string(),
        };
        Connection::new(handshake.await.map_err(failed)?, resets_on_drop).await
    } else {
        Connection::new(stream, resets_on_drop).await
    };
    connection.map_err(|error| upstream_error(&error))
}

fn upstream_error(error: &hyper::Error) -> UpstreamError {
    let kind = match error.source() {
        Some(cause) if cause.is::<LengthLimitError>() => ReplicaFailure::BodyTooLarge,
        Some(cause) if cause.is::<Stalled>() => ReplicaFailure::StalledBody,
        Some(cause) if error.is_user() && cause.is::<hyper::Error>() => ReplicaFailure::InvalidBody,
        _ if error.is_parse() => ReplicaFailure::InvalidResponse,
        _ => ReplicaFailure::Closed,
    };
    UpstreamError { kind, reason: with_causes(error) }
}

/// Builds the request for a replica. With HTTP/2, the requested host moves into the URI.
pub(super) fn build_request(
    head: &Parts,
    mut headers: HeaderMap,
    replica: SocketAddrV4,
    body: Outgoing,
    scheme: Scheme,
) -> Option<Request<Outgoing>> {
    let h2c = scheme == Scheme::H2c;
    let path = head.uri.path_and_query().filter(|path| *path != "/");
    let uri = if h2c {
        let host = headers.remove(header::HOST);
        let host = host.and_then(|host| host.to_str().map(str::to_owned).ok());
        Uri::builder()
            .scheme(hyper::http::uri::Scheme::HTTP)
            .authority(host.unwrap_or_else(|| replica.to_string()))
            .path_and_query(path.map_or("/", |path| path.as_str()))
            .build()
            .ok()?
    } else {
        if !headers.contains_key(header::HOST) {
            let host = replica.to_string();
            let host = HeaderValue::from_str(host.strip_suffix(":80").unwrap_or(&host)).ok()?;
            headers.insert(header::HOST, host);
        }
        // Otherwise hyper assumes that a GET has no body.
        if !body.is_end_stream() && !headers.contains_key(header::CONTENT_LENGTH) {
            headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        path.cloned().map(Uri::from).unwrap_or_default()
    };
    let mut request = Request::new(body);
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = uri;
    *request.version_mut() = if h2c { Version::HTTP_2 } else { Version::HTTP_11 };
    *request.headers_mut() = headers;
    Some(request)
}
