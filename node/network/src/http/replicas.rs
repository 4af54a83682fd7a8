//! The HTTP client for requests to replicas.
//!
//! Idle connections are kept briefly. A replica may close one just as a request is sent. It is then unknown whether the
//! request was read, and the retry uses a new connection.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::Scheme;
use hyper::{Method, Request, Response, Uri, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use membership::id::ServiceId;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_system::error_chain::with_causes;
use shoal_system::lock::locked;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use super::pool::{Connection, Outgoing, Pool};

/// Timeout for connecting to a replica.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// TCP keepalive settings for replica connections: idle time, probe interval and probe count.
const KEEPALIVE_TIME: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 3;

/// Why a replica did not respond.
#[derive(Debug)]
pub(super) struct UpstreamError {
    /// The connection could not be established, or the replica no longer exists.
    pub(super) unreachable: bool,
    pub(super) reason: String,
}

pub(super) struct ReplicaClient {
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    http1: Arc<Pool>,
    /// One multiplexed connection per HTTP/2 replica.
    http2: Mutex<BTreeMap<SocketAddrV4, http2::SendRequest<Outgoing>>>,
}

impl ReplicaClient {
    pub(super) fn new(configs: watch::Receiver<Arc<DesiredNetworkConfig>>) -> Self {
        Self { configs, http1: Arc::default(), http2: Mutex::default() }
    }

    /// Sends a request, over a new connection if `fresh` is set.
    pub(super) async fn send(
        &self,
        replica: SocketAddrV4,
        mut request: Request<Outgoing>,
        fresh: bool,
    ) -> Result<Response<Incoming>, UpstreamError> {
        // Rare steps are boxed, because every request moves this future.
        if request.version() == Version::HTTP_2 {
            return Box::pin(self.send_http2(replica, request, fresh)).await;
        }
        loop {
            let pooled = if fresh { None } else { self.http1.take(replica) };
            let reused = pooled.is_some();
            let mut connection = match pooled {
                Some(connection) => connection,
                None => Box::pin(connect_http1(replica)).await?,
            };
            match connection.send(request).await {
                Ok(response) => {
                    self.http1.release(replica, connection, !fresh);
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
        Self { unreachable: true, reason: reason.to_string() }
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

async fn connect_http1(replica: SocketAddrV4) -> Result<Connection, UpstreamError> {
    Connection::new(connect(replica).await?).await.map_err(|error| upstream_error(&error))
}

fn upstream_error(error: &(dyn std::error::Error + 'static)) -> UpstreamError {
    UpstreamError { unreachable: false, reason: with_causes(error) }
}

/// Builds the request for a replica. With HTTP/2, the requested host moves into the URI.
pub(super) fn build_request(
    head: &Parts,
    mut headers: HeaderMap,
    replica: SocketAddrV4,
    body: Outgoing,
    h2c: bool,
) -> Option<Request<Outgoing>> {
    let path = head.uri.path_and_query().filter(|path| *path != "/");
    let uri = if h2c {
        let host = headers.remove(header::HOST);
        let host = host.and_then(|host| host.to_str().map(str::to_owned).ok());
        Uri::builder()
            .scheme(Scheme::HTTP)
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
        if head.method == Method::CONNECT {
            replica.to_string().parse().ok()?
        } else {
            path.cloned().map(Uri::from).unwrap_or_default()
        }
    };
    let mut request = Request::new(body);
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = uri;
    *request.version_mut() = if h2c { Version::HTTP_2 } else { Version::HTTP_11 };
    *request.headers_mut() = headers;
    Some(request)
}
