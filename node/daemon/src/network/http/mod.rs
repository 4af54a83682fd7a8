//! HTTP requests from outside, to services by host and path.
//!
//! Any node takes them, on the addresses that its settings name, and hands them to a replica that is ready, wherever it
//! runs. Which requests are for whom follows from the services' labels (`node::spec::routes`) and is in the picture
//! of the moment. HTTP itself is hyper's, TLS rustls': here are the choice of the replica, what is passed on
//! of a request, and what is done when a replica does not answer.
//!
//! ```text
//! accept (this file), as places.rs and pace.rs allow -> certificates.rs and issued.rs, for HTTPS
//!     -> forward.rs -> choice.rs: which route and replica -> head.rs and through.rs: what is passed on -> replicas.rs
//! ```

mod answer;
mod certificates;
mod choice;
mod forward;
mod head;
mod issued;
mod pace;
mod passwords;
mod rates;
mod replicas;
mod through;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use node::io::network::picture::Picture;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::places::{Places, Seat};
use crate::metrics::Requests;
use answer::Until;
pub use certificates::CertificateError;
use certificates::Certificates;
use forward::Forwarder;
pub use issued::FromAuthority;
use pace::{HEAD_DEADLINE, Pace, PacedStream};

/// How long a connection over which nothing is under way is kept, where nothing is said: as long as Traefik does.
pub const IDLE: Duration = Duration::from_secs(180);
/// What a client that took too long is still given, to read what it was sent.
const FAREWELL: Duration = Duration::from_secs(2);
/// A client that says nothing for so long is asked whether it is still there.
const SILENCE: Duration = Duration::from_secs(60);
/// The largest head of a request, in bytes.
const HEAD_BYTES: usize = 64 * 1024;
/// When accepting fails, mostly for want of file descriptors, it is tried again after so long.
const PAUSE: Duration = Duration::from_millis(200);

/// Where requests are taken.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// HTTP; none: not at all.
    pub plain: Option<SocketAddr>,
    /// HTTPS; none: not at all.
    pub secure: Option<SocketAddr>,
    /// A folder of certificates: see [`certificates`](self) on what belongs there.
    pub certificates: Option<PathBuf>,
    /// An authority may issue certificates: HTTPS needs no folder.
    pub acme: bool,
    /// How long a connection of a client is kept while nothing is under way; none: [`IDLE`].
    pub idle: Option<Duration>,
}

/// Why no requests are taken.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(
        "cannot take HTTP requests at {addr} ({source}): free the address, or choose another with --http or --https"
    )]
    Listen { addr: SocketAddr, source: io::Error },
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    #[error(
        "HTTPS needs certificates: name their folder with --certificates, or an authority with --acme"
    )]
    NoCertificates,
}

/// Takes requests until it is dropped.
#[derive(Debug)]
pub struct Http {
    tasks: JoinSet<()>,
    plain: Option<SocketAddr>,
    secure: Option<SocketAddr>,
    requests: Arc<Requests>,
}

impl Http {
    /// Listens, and serves by the latest picture.
    ///
    /// # Errors
    /// [`StartError`]; nothing is listened on then.
    pub async fn start(
        settings: &Settings,
        pictures: watch::Receiver<Arc<Picture>>,
        authority: FromAuthority,
    ) -> Result<Self, StartError> {
        let folder = settings.certificates.as_deref();
        let certificates = match (&settings.secure, folder) {
            (None, _) => None,
            (Some(_), None) if !settings.acme => return Err(StartError::NoCertificates),
            (Some(_), _) => Some(Arc::new(Certificates::load(folder, authority.clone())?)),
        };
        let (plain, secure) = (listen(settings.plain).await?, listen(settings.secure).await?);
        let requests = Arc::new(Requests::default());
        let forwarder =
            Arc::new(Forwarder::new(pictures, authority.clone(), Arc::clone(&requests)));
        let places = Arc::new(Places::new());
        if plain.is_some() || secure.is_some() {
            tracing::info!(connections = places.all(), "requests over HTTP are taken");
        }
        let idle = settings.idle.unwrap_or(IDLE);
        let bound = |listener: &Option<TcpListener>| listener.as_ref()?.local_addr().ok();
        let (plain_at, secure_at) = (bound(&plain), bound(&secure));
        let mut http = Self { tasks: JoinSet::new(), plain: plain_at, secure: secure_at, requests };
        if let Some(listener) = plain {
            http.tasks.spawn(accept(listener, None, forwarder.clone(), places.clone(), idle));
        }
        if let (Some(listener), Some(certificates)) = (secure, certificates) {
            let acceptor = TlsAcceptor::from(certificates.config());
            let provider = certificates.config().crypto_provider().clone();
            http.tasks.spawn(authority.follow(provider));
            http.tasks.spawn(accept(listener, Some(acceptor), forwarder, places, idle));
            http.tasks.spawn(certificates::keep_fresh(certificates));
        }
        Ok(http)
    }

    /// What was answered so far.
    pub(crate) fn requests(&self) -> Arc<Requests> {
        Arc::clone(&self.requests)
    }

    /// Takes no more requests, and lets go of its addresses before it returns.
    pub async fn end(mut self) {
        self.tasks.shutdown().await;
    }

    /// Where HTTP is taken, with the port that the system chose.
    #[must_use]
    pub fn plain(&self) -> Option<SocketAddr> {
        self.plain
    }

    /// Where HTTPS is taken, with the port that the system chose.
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

async fn accept(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    forwarder: Arc<Forwarder>,
    places: Arc<Places>,
    idle: Duration,
) {
    // Its connections end with it.
    let mut connections = JoinSet::new();
    loop {
        let Some(place) = places.free().await else { return };
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept connections for HTTP at the moment");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        let Some(seat) = places.take(place, client.ip()) else {
            tracing::debug!(%client, "an address has as many connections as one may have");
            continue;
        };
        let pace = Arc::new(Pace::new(idle, places.clone()));
        let visit = Visit { client, seat: Arc::new(seat), pace };
        connections.spawn(connection(stream, visit, tls.clone(), forwarder.clone()));
    }
}

/// One connection of a client.
struct Visit {
    client: SocketAddr,
    seat: Arc<Seat>,
    pace: Arc<Pace>,
}

async fn connection(
    stream: TcpStream,
    visit: Visit,
    tls: Option<TlsAcceptor>,
    forwarder: Arc<Forwarder>,
) {
    // What cannot be set is as the host has it.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE));
    let client = visit.client;
    match tls {
        None => serve(stream, visit, false, forwarder).await,
        Some(tls) => match timeout(HEAD_DEADLINE, tls.accept(stream)).await {
            Ok(Ok(stream)) => serve(stream, visit, true, forwarder).await,
            Ok(Err(error)) => tracing::debug!(%client, %error, "a TLS handshake failed"),
            Err(_) => tracing::debug!(%client, "a TLS handshake took too long"),
        },
    }
}

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    visit: Visit,
    secure: bool,
    forwarder: Arc<Forwarder>,
) {
    let Visit { client, seat, pace } = visit;
    let begins = pace.clone();
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        let (forwarder, under_way) = (forwarder.clone(), begins.begin());
        // What the connection may become keeps its place.
        request.extensions_mut().insert(seat.clone());
        async move {
            let response = forwarder.answer(request, client, secure).await;
            let until = |body| Until { body, end: None, _held: under_way };
            Ok::<_, Infallible>(response.map(|body| until(body).boxed()))
        }
    });
    let mut server = auto::Builder::new(TokioExecutor::new());
    server
        .http1()
        .timer(TokioTimer::new())
        // `pace` knows what is the head of a request, and what only a pause.
        .header_read_timeout(None)
        .max_buf_size(HEAD_BYTES)
        .http2()
        .timer(TokioTimer::new())
        .max_header_list_size(HEAD_BYTES as u32)
        .keep_alive_interval(Some(Duration::from_secs(30)));
    let stream = TokioIo::new(PacedStream { stream, pace: pace.clone() });
    let mut connection = pin!(server.serve_connection_with_upgrades(stream, service));
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = pace.over() => {
            connection.as_mut().graceful_shutdown();
            timeout(FAREWELL, connection).await.unwrap_or(Ok(()))
        }
    };
    // A client that breaks off is no news.
    if let Err(error) = ended {
        tracing::debug!(%client, error, "a connection for HTTP ended early");
    }
}
