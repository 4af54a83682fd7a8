//! The HTTP client and connection pool for requests to replicas.
//!
//! Idle connections are kept briefly. A replica may close one just as a request is sent. It is then unknown whether the
//! request was read, and the retry uses a new connection.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::header;
use hyper::http::request::Parts;
use hyper::http::uri::Scheme;
use hyper::{Request, Response, Uri, Version};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use membership::id::ServiceId;
use node::io::network::config::DesiredNetworkConfig;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::error_chain::with_causes;

/// Timeout for connecting to a replica.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Idle timeout for pooled connections. It is below the shortest common server timeout (5 s in Node.js and Uvicorn),
/// because a request that races with the close cannot always be retried.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// TCP keepalive settings for replica connections: idle time, probe interval and probe count.
const KEEPALIVE_TIME: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 3;

/// The outgoing body: either the client's body, or an empty body that can be resent.
pub(super) type Outgoing = Either<Incoming, Empty<Bytes>>;

/// Why a replica did not respond.
#[derive(Debug)]
pub(super) struct UpstreamError {
    /// The connection could not be established, or the replica no longer exists.
    pub(super) unreachable: bool,
    pub(super) why: String,
}

pub(super) struct ReplicaClient {
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    http1: Client<HttpConnector, Outgoing>,
    /// A client without connection pooling.
    unpooled: Client<HttpConnector, Outgoing>,
    /// One multiplexed connection per HTTP/2 replica.
    http2: Mutex<BTreeMap<SocketAddrV4, http2::SendRequest<Outgoing>>>,
}

impl ReplicaClient {
    pub(super) fn new(configs: watch::Receiver<Arc<DesiredNetworkConfig>>) -> Self {
        let client = |max_idle| {
            let mut connector = HttpConnector::new();
            connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
            connector.set_nodelay(true);
            connector.set_keepalive(Some(KEEPALIVE_TIME));
            connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
            connector.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
            Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(POOL_IDLE_TIMEOUT)
                .pool_max_idle_per_host(max_idle)
                .build(connector)
        };
        Self { configs, http1: client(usize::MAX), unpooled: client(0), http2: Mutex::default() }
    }

    /// Sends a request, over a new connection if `fresh` is set.
    pub(super) async fn send(
        &self,
        service: ServiceId,
        replica: SocketAddrV4,
        request: Request<Outgoing>,
        fresh: bool,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let sending = async {
            if request.version() == Version::HTTP_2 {
                let mut sender = self.http2_sender(replica, fresh).await?;
                return sender.send_request(request).await.map_err(|error| upstream_error(&error));
            }
            let client = if fresh { &self.unpooled } else { &self.http1 };
            client.request(request).await.map_err(|error| {
                let unreachable = error.is_connect();
                UpstreamError { unreachable, ..upstream_error(&error) }
            })
        };
        tokio::select! {
            answer = sending => answer,
            () = self.wait_until_removed(service, *replica.ip()) => {
                Err(UpstreamError { unreachable: true, why: "the replica exited or its host is down".to_owned() })
            }
        }
    }

    /// Waits until a replica is removed from its service's backends. A crashed host does not close its connections.
    pub(super) fn wait_until_removed(
        &self,
        service: ServiceId,
        replica: Ipv4Addr,
    ) -> impl Future<Output = ()> + Send + Sync + use<> {
        let mut configs = self.configs.clone();
        let is_gone = move |config: &Arc<DesiredNetworkConfig>| {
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
        self.http2.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    async fn http2_sender(
        &self,
        replica: SocketAddrV4,
        fresh: bool,
    ) -> Result<http2::SendRequest<Outgoing>, UpstreamError> {
        let known = self.senders().get(&replica).filter(|one| !one.is_closed()).cloned();
        if let Some(known) = known.filter(|_| !fresh) {
            return Ok(known);
        }
        let unreachable = |why: String| UpstreamError { unreachable: true, why };
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(replica))
            .await
            .map_err(|_| unreachable("connection timed out".to_owned()))?
            .map_err(|error| unreachable(error.to_string()))?;
        // On failure the system defaults apply.
        let _ = stream.set_nodelay(true);
        let alive = TcpKeepalive::new().with_time(KEEPALIVE_TIME).with_interval(KEEPALIVE_INTERVAL);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&alive.with_retries(KEEPALIVE_RETRIES));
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

fn upstream_error(error: &(dyn std::error::Error + 'static)) -> UpstreamError {
    UpstreamError { unreachable: false, why: with_causes(error) }
}

/// Builds the request for a replica. With HTTP/2, the requested host moves into the URI.
pub(super) fn build_request(
    head: &Parts,
    replica: SocketAddrV4,
    body: Outgoing,
    h2c: bool,
) -> Option<Request<Outgoing>> {
    let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
    let mut headers = head.headers.clone();
    let host = if h2c { headers.remove(header::HOST) } else { None };
    let host = host.and_then(|host| host.to_str().map(str::to_owned).ok());
    let uri = Uri::builder()
        .scheme(Scheme::HTTP)
        .authority(host.unwrap_or_else(|| replica.to_string()))
        .path_and_query(path)
        .build()
        .ok()?;
    let mut request = Request::new(body);
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = uri;
    *request.version_mut() = if h2c { Version::HTTP_2 } else { Version::HTTP_11 };
    *request.headers_mut() = headers;
    Some(request)
}
