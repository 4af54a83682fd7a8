//! The HTTP client for requests to replicas.
//!
//! Idle connections are kept briefly. A replica may close one just as a request is sent. It is then unknown whether the
//! request was read, and the retry uses a new connection.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use http_body_util::LengthLimitError;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http2;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, Response, Uri, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use membership::id::ServiceId;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::spec::routes::Scheme;
use shoal_system::error_chain::with_causes;
use shoal_system::lock::locked;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use super::pool::{Connection, Outgoing, Pool};
use super::socket::Socket;
use super::timeouts::HEAD_TIMEOUT;
use crate::task_tls;

/// Timeout for connecting to a replica.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// TCP keepalive settings for replica connections: idle time, probe interval and probe count.
const KEEPALIVE_TIME: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 3;

/// Why a replica did not respond.
#[derive(Debug)]
pub(super) struct UpstreamError {
    pub(super) kind: Failure,
    pub(super) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The connection could not be established, or the replica no longer exists.
    Unreachable,
    Closed,
    Handshake,
    InvalidResponse,
    /// The client's body exceeds the route's limit.
    BodyTooLarge,
    /// The client's body is malformed or incomplete.
    InvalidBody,
}

pub(super) struct ReplicaClient {
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    http1: Arc<Pool>,
    https: Arc<Pool>,
    /// One multiplexed connection per HTTP/2 replica.
    http2: Mutex<BTreeMap<SocketAddrV4, http2::SendRequest<Outgoing>>>,
}

impl ReplicaClient {
    pub(super) fn new(configs: watch::Receiver<Arc<DesiredNetworkConfig>>) -> Self {
        Self { configs, http1: Arc::default(), https: Arc::default(), http2: Mutex::default() }
    }

    /// Sends a request, over a new connection if `fresh` is set.
    pub(super) async fn send(
        &self,
        replica: SocketAddrV4,
        mut request: Request<Outgoing>,
        scheme: Scheme,
        fresh: bool,
    ) -> Result<Response<Incoming>, UpstreamError> {
        // Rare steps are boxed, because every request moves this future.
        let pool = match scheme {
            Scheme::Http => &self.http1,
            Scheme::Https => &self.https,
            Scheme::H2c => return Box::pin(self.send_http2(replica, request, fresh)).await,
        };
        loop {
            let pooled = if fresh { None } else { pool.take(replica) };
            let reused = pooled.is_some();
            let mut connection = match pooled {
                Some(connection) => connection,
                None => Box::pin(connect_http1(replica, scheme)).await?,
            };
            match connection.send(request).await {
                Ok(response) => {
                    pool.release(replica, connection, !fresh);
                    return Ok(response);
                }
                Err(mut error) => match error.take_message() {
                    // The replica closed the connection while it was idle, so any request can be sent again.
                    Some(unsent) if reused => request = unsent,
                    _ => return Err(upstream_error(error.error())),
                },
            }
        }
    }

    async fn send_http2(
        &self,
        replica: SocketAddrV4,
        request: Request<Outgoing>,
        fresh: bool,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let mut sender = self.http2_sender(replica, fresh).await?;
        sender.send_request(request).await.map_err(|error| upstream_error(&error))
    }

    /// Waits until a replica is removed from its service's backends. A crashed host does not close its connections.
    /// `listed_in` is a config that contains the replica.
    pub(super) fn wait_until_removed(
        &self,
        service: ServiceId,
        replica: Ipv4Addr,
        listed_in: Arc<DesiredNetworkConfig>,
    ) -> impl Future<Output = ()> + Send + Sync + use<> {
        let mut configs = self.configs.clone();
        let is_gone = move |config: &Arc<DesiredNetworkConfig>| {
            if Arc::ptr_eq(config, &listed_in) {
                return false;
            }
            let mut routes = config.routes.iter().filter(|one| one.service == service).peekable();
            // The backends of a service without routes are unknown, so let in-flight requests continue.
            routes.peek().is_some()
                && !routes.any(|one| one.backends.iter().any(|one| one.address == replica))
        };
        async move {
            // Without config updates, assume that the replica still exists.
            if configs.wait_for(is_gone).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    fn senders(&self) -> MutexGuard<'_, BTreeMap<SocketAddrV4, http2::SendRequest<Outgoing>>> {
        // The map is always consistent, so poisoning is harmless.
        locked(&self.http2)
    }

    async fn http2_sender(
        &self,
        replica: SocketAddrV4,
        fresh: bool,
    ) -> Result<http2::SendRequest<Outgoing>, UpstreamError> {
        let known = self.senders().get(&replica).filter(|one| !one.is_closed()).cloned();
        if let Some(known) = known
            && !fresh
        {
            return Ok(known);
        }
        let stream = connect(replica).await?;
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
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
        Self { kind: Failure::Unreachable, reason: reason.to_string() }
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

async fn connect_http1(replica: SocketAddrV4, scheme: Scheme) -> Result<Connection, UpstreamError> {
    let stream = Socket(connect(replica).await?);
    let connection = if scheme == Scheme::Https {
        // There is no server name, because a pooled connection serves all hosts of the replica.
        let name = IpAddr::from(*replica.ip()).into();
        let handshake =
            async { timeout(HEAD_TIMEOUT, task_tls::connector()?.connect(name, stream)).await? };
        let failed = |error: std::io::Error| UpstreamError {
            kind: Failure::Handshake,
            reason: error.to_string(),
        };
        Connection::new(handshake.await.map_err(failed)?).await
    } else {
        Connection::new(stream).await
    };
    connection.map_err(|error| upstream_error(&error))
}

fn upstream_error(error: &hyper::Error) -> UpstreamError {
    let kind = match error.source() {
        Some(cause) if cause.is::<LengthLimitError>() => Failure::BodyTooLarge,
        Some(cause) if error.is_user() && cause.is::<hyper::Error>() => Failure::InvalidBody,
        _ if error.is_parse() => Failure::InvalidResponse,
        _ => Failure::Closed,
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
