//! HTTP ingress: a reverse proxy that routes external requests to services by host and path.
//!
//! Every node accepts requests on its configured addresses and forwards them to a ready replica on any host. Routes
//! come from service labels (`shoal_model::spec::routes`) and are part of the desired network config. hyper implements HTTP
//! and rustls implements TLS. This module handles load balancing, request rewriting and retries.
//!
//! ```text
//! accept (this file, ipv6.rs), limited by limits.rs and timeouts.rs -> workers.rs -> certificates.rs and issued.rs, for HTTPS
//!     -> forward.rs -> routing.rs: route and replica -> open_requests.rs and stalls.rs: limits -> head.rs and middleware.rs: rewriting
//!     -> attempts.rs and replay.rs: retries -> replicas.rs, pool.rs -> relay.rs and compression.rs: the response
//!     -> access_log.rs
//! ```

mod access_log;
#[cfg(test)]
mod allocations;
mod attempts;
mod body;
mod certificates;
mod compression;
mod early;
mod forward;
mod head;
mod ipv6;
mod issued;
mod maintenance_page;
mod middleware;
mod namespace_shares;
mod open_requests;
mod origin;
mod password_files;
mod passwords;
mod pool;
mod proxy_header;
mod rates;
mod refusals;
mod relay;
mod replay;
mod replicas;
mod routing;
mod socket;
mod stalls;
mod sticky;
mod subrequest;
mod timeouts;
mod workers;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Method, Request, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use shoal_metrics::Requests;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_settings::HttpSettings;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::limits::{ConnectionLimiter, ConnectionPermit};
use body::empty_body;
pub use certificates::CertificateError;
use certificates::CertificateStore;
use forward::{Forwarder, Permits};
use head::MAX_HEAD_BYTES;
use ipv6::Ipv6Listener;
pub use issued::AcmeCertificates;
use open_requests::MAX_STREAM_BUFFER_BYTES;
use origin::{Origin, is_in};
use socket::Socket;
use stalls::{Download, StreamExecutor};
use timeouts::{ConnectionTimer, HEAD_TIMEOUT, TimedStream};
use workers::Worker;

/// Default timeout for idle connections, the same as Traefik's.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Grace period in which a timed-out client can still read data already sent.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// Idle time before TCP keepalive probes are sent to a client.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);
/// Bounds on the concurrent streams of an HTTP/2 connection. Clients assume the lower one until they are told (RFC 9113, section 6.5.2).
const MIN_STREAMS: u64 = 100;
const MAX_STREAMS: u64 = 200;
/// What an HTTP/2 stream may upload ahead of its replica. The small window is for connections that open on a busy node. A
/// connection has twice as much, so that one upload to a slow replica does not block the others.
const LARGE_WINDOW_BYTES: u32 = 1024 * 1024;
const SMALL_WINDOW_BYTES: u32 = 64 * 1024;
/// What the kernel queues for a client beyond the data in flight. With its default of megabytes, a slow reader would use that
/// much memory, and would seem stalled until it had read a third of it.
const MAX_UNSENT_BYTES: u32 = 128 * 1024;
/// Delay after a failed accept, which usually means that file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why the HTTP ingress could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(
        "cannot listen for HTTP requests on {addr} ({source}): free the address, or choose another with --http or --https"
    )]
    Listen { addr: SocketAddr, source: io::Error },
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    #[error(
        "HTTPS needs certificates: specify their directory with --certificates, or a CA with --acme"
    )]
    NoCertificates,
    #[error("cannot start the threads of the HTTP ingress ({0}): raise the process's limits")]
    Threads(io::Error),
}

/// The HTTP ingress. Serves requests until dropped.
#[derive(Debug)]
pub struct HttpIngress {
    tasks: JoinSet<()>,
    plain: Option<SocketAddr>,
    secure: Option<SocketAddr>,
    requests: Arc<Requests>,
}

impl HttpIngress {
    /// Starts listening, and routes requests by the latest desired network config.
    ///
    /// # Errors
    /// [`StartError`]. No listener remains open in that case.
    pub fn start(
        settings: &HttpSettings,
        configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
        acme: AcmeCertificates,
    ) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(Self::bind_and_serve(settings, configs, acme))
    }

    async fn bind_and_serve(
        settings: &HttpSettings,
        mut configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
        mut acme: AcmeCertificates,
    ) -> Result<Self, StartError> {
        let dir = settings.certificates.as_deref();
        let certificates = match (&settings.secure, dir) {
            (None, _) => None,
            (Some(_), None) if !settings.acme => return Err(StartError::NoCertificates),
            (Some(_), _) => Some(Arc::new(CertificateStore::load(dir, acme.clone())?)),
        };
        let (plain, secure) = (listen(settings.plain).await?, listen(settings.secure).await?);
        let requests = Arc::new(Requests::default());
        let limiter = Arc::new(ConnectionLimiter::for_ingress());
        let mut tasks = JoinSet::new();
        let mut workers = Arc::<[Worker]>::default();
        if plain.is_some() || secure.is_some() {
            let forwarder = Forwarder::new(
                configs.clone(),
                acme.clone(),
                Arc::clone(&requests),
                settings,
                limiter.limit(),
            );
            tasks.spawn(
                forwarder.password_files.clone().watch(configs.clone(), acme.problems.clone()),
            );
            tasks.spawn(access_log::prune(Arc::clone(&requests.log), configs.clone()));
            tasks.spawn(refusals::report(requests.clone(), limiter.clone(), acme.problems.clone()));
            workers = workers::start(&forwarder).await.map_err(StartError::Threads)?.into();
            tracing::info!(connections = limiter.limit(), "accepting HTTP requests");
        }
        let admission =
            Arc::new(Admission { limiter, settings: settings.clone(), requests: requests.clone() });
        let bound = |listener: &Option<TcpListener>| listener.as_ref()?.local_addr().ok();
        let (plain_at, secure_at) = (bound(&plain), bound(&secure));
        let mut http = Self { tasks, plain: plain_at, secure: secure_at, requests };
        let ipv6 = |at: Option<SocketAddr>, is_dual_stack: bool, name: &'static str| {
            let port = if is_dual_stack { at?.port() } else { return None };
            Some(Ipv6Listener {
                port,
                name,
                configs: configs.clone(),
                problems: acme.problems.clone(),
            })
        };
        let plain_ipv6 = ipv6(plain_at, settings.is_plain_dual_stack, "HTTP over IPv6");
        let secure_ipv6 = ipv6(secure_at, settings.is_secure_dual_stack, "HTTPS over IPv6");
        if let Some(listener) = plain {
            let (workers, admission) = (workers.clone(), admission.clone());
            http.tasks.spawn(accept_all(listener, plain_ipv6, None, workers, admission));
        }
        if let (Some(listener), Some(certificates)) = (secure, certificates) {
            let acceptor = TlsAcceptor::from(certificates.config());
            let provider = certificates.config().crypto_provider().clone();
            http.tasks.spawn(async move {
                // Connections wait in the backlog until the node has its state. A handshake would fail or get the wrong
                // certificate, and browsers retry neither.
                let _ = timeout(forward::STARTUP_HOLD, configs.wait_for(|config| config.is_synced))
                    .await;
                acme.load(&provider);
                tokio::join!(
                    acme.watch_updates(provider),
                    accept_all(listener, secure_ipv6, Some(acceptor), workers, admission)
                );
            });
            http.tasks.spawn(certificates::watch_directory(certificates, http.requests()));
        }
        Ok(http)
    }

    /// Returns the request metrics.
    pub fn requests(&self) -> Arc<Requests> {
        Arc::clone(&self.requests)
    }

    /// Stops serving. The listeners are closed before this returns.
    pub async fn shutdown(mut self) {
        self.tasks.shutdown().await;
    }

    /// Returns the bound HTTP address, including a port assigned by the system.
    #[must_use]
    pub fn plain(&self) -> Option<SocketAddr> {
        self.plain
    }

    /// Returns the bound HTTPS address, including a port assigned by the system.
    #[must_use]
    pub fn secure(&self) -> Option<SocketAddr> {
        self.secure
    }
}

async fn listen(addr: Option<SocketAddr>) -> Result<Option<TcpListener>, StartError> {
    match addr {
        None => Ok(None),
        Some(addr) => TcpListener::bind(addr)
            .await
            .map(Some)
            .map_err(|source| StartError::Listen { addr, source }),
    }
}

/// Accepts the connections to one port, on its own listener and on the one for IPv6.
async fn accept_all(
    listener: TcpListener,
    ipv6: Option<Ipv6Listener>,
    tls: Option<TlsAcceptor>,
    workers: Arc<[Worker]>,
    admission: Arc<Admission>,
) {
    let accept_on =
        |listener: TcpListener| accept(listener, tls.clone(), workers.clone(), admission.clone());
    match ipv6 {
        Some(ipv6) => {
            tokio::join!(accept_on(listener), ipv6.serve(accept_on));
        }
        None => accept_on(listener).await,
    }
}

async fn accept(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    workers: Arc<[Worker]>,
    admission: Arc<Admission>,
) {
    loop {
        let Some(reserved) = admission.limiter.acquire().await else { return };
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        if let Some(worker) = workers::least_busy(&workers) {
            hand_over(worker, stream, client, reserved, tls.clone(), admission.clone());
        }
    }
}

/// Moves a connection to a worker. This function is not async, so the request path is compiled in this crate and not
/// in each crate that awaits [`HttpIngress::start`].
fn hand_over(
    worker: &Worker,
    stream: TcpStream,
    client: SocketAddr,
    reserved: OwnedSemaphorePermit,
    tls: Option<TlsAcceptor>,
    admission: Arc<Admission>,
) {
    let Ok(stream) = stream.into_std() else { return };
    let forwarder = worker.forwarder.clone();
    worker.runtime.spawn(async move {
        let Ok(mut stream) = TcpStream::from_std(stream) else { return };
        match admission.admit(&mut stream, client.ip(), reserved).await {
            Ok(conn) => connection(stream, conn, tls, forwarder).await,
            Err(error) => tracing::debug!(%client, %error, "rejected an HTTP connection"),
        }
    });
}

/// Identifies the client of each new connection, and applies its limit.
struct Admission {
    limiter: Arc<ConnectionLimiter>,
    settings: HttpSettings,
    requests: Arc<Requests>,
}

impl Admission {
    async fn admit(
        &self,
        stream: &mut TcpStream,
        mut client: IpAddr,
        reserved: OwnedSemaphorePermit,
    ) -> io::Result<ClientConnection> {
        let Self { limiter, settings, requests } = self;
        if is_in(&settings.proxy_protocol_from, client) {
            client = timeout(HEAD_TIMEOUT, proxy_header::read(stream)).await??.unwrap_or(client);
        }
        let permit = if is_in(&settings.trusted_proxies, client) {
            limiter.assign_to_proxy(reserved)
        } else {
            limiter.assign(reserved, client).ok_or_else(|| {
                requests.record_refused_connection();
                io::Error::other("the address has reached its connection limit")
            })?
        };
        let timer = ConnectionTimer::new(settings.idle.unwrap_or(IDLE_TIMEOUT), limiter.clone());
        Ok(ClientConnection { client, permit: Arc::new(permit), timer: Arc::new(timer) })
    }
}

/// State of one client connection.
struct ClientConnection {
    client: IpAddr,
    permit: Arc<ConnectionPermit>,
    timer: Arc<ConnectionTimer>,
}

async fn connection(
    stream: TcpStream,
    conn: ClientConnection,
    tls: Option<TlsAcceptor>,
    forwarder: Arc<Forwarder>,
) {
    // On failure the system defaults apply.
    let _ = stream.set_nodelay(true);
    let _ =
        SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME));
    let _ = SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
    let stream = Socket::new(stream, forwarder.limiter.clone(), conn.timer.has_stalled.clone());
    let client = conn.client;
    match tls {
        None => serve(stream, conn, false, forwarder).await,
        Some(tls) => match timeout(HEAD_TIMEOUT, tls.accept(stream)).await {
            Ok(Ok(stream)) => serve(stream, conn, true, forwarder).await,
            Ok(Err(error)) => tracing::debug!(%client, %error, "a TLS handshake failed"),
            Err(_) => tracing::debug!(%client, "a TLS handshake timed out"),
        },
    }
}

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    conn: ClientConnection,
    secure: bool,
    forwarder: Arc<Forwarder>,
) {
    let ClientConnection { client, permit, timer } = conn;
    let window =
        if permit.allows_large_buffers() { LARGE_WINDOW_BYTES } else { SMALL_WINDOW_BYTES };
    // A browser queues the requests beyond this number, whereas those beyond its address's share would be refused.
    let max_streams = forwarder.smallest_client_share().clamp(MIN_STREAMS, MAX_STREAMS) as u32;
    let request_timer = timer.clone();
    let shared = Arc::new((forwarder, Origin::new(client, secure), permit));
    let service = service_fn(move |request: Request<Incoming>| {
        let (shared, in_flight) = (shared.clone(), request_timer.begin());
        async move {
            let (forwarder, origin, connection) = &*shared;
            // hyper omits the body of a response to HEAD only in HTTP/1.
            let omits_body =
                request.version() == Version::HTTP_2 && request.method() == Method::HEAD;
            let mut permits = Permits { connection, request: None };
            let mut response = forwarder.handle(request, origin, &mut permits).await;
            if omits_body {
                *response.body_mut() = empty_body();
            }
            let download = |body| Download { body, permit: permits.request, in_flight };
            Ok::<_, Infallible>(response.map(download))
        }
    });
    let mut server = auto::Builder::new(StreamExecutor(timer.clone()));
    server
        .http1()
        .timer(TokioTimer::new())
        // `ConnectionTimer` enforces this, since it can distinguish a slow request head from an idle connection.
        .header_read_timeout(None)
        .max_buf_size(MAX_HEAD_BYTES)
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(MAX_HEAD_BYTES as u32)
        .max_concurrent_streams(max_streams)
        .max_send_buf_size(MAX_STREAM_BUFFER_BYTES)
        .initial_connection_window_size(2 * window)
        .initial_stream_window_size(window)
        .keep_alive_interval(Some(Duration::from_secs(30)));
    let stream = TokioIo::new(TimedStream::new(stream, timer.clone()));
    let mut connection = pin!(server.serve_connection_with_upgrades(stream, service));
    let ended = tokio::select! {
        biased;
        ended = connection.as_mut() => ended,
        () = timer.expired() => {
            connection.as_mut().graceful_shutdown();
            timeout(SHUTDOWN_GRACE, connection).await.unwrap_or(Ok(()))
        }
    };
    // Client disconnects are routine.
    if let Err(error) = ended {
        tracing::debug!(%client, error, "an HTTP connection closed prematurely");
    }
}
