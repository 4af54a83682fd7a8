//! The API's Unix socket: accessible to the `docker` group, with limits that keep one bad client from disturbing the
//! node.
//!
//! A container that bind-mounts the socket keeps its inode, so recreating the socket at each start would break it. With
//! systemd socket activation (the unit `shoal.socket`), the inherited socket is therefore served and never removed.

use std::convert::Infallible;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::backend::Backend;
use crate::api::engine::Engine;
use crate::api::engine_networks::NetworkIds;
use crate::api::event_log::EventLog;
use crate::api::failed_lookups::FailedLookups;
use crate::api::route::{self, Origin};
use crate::api::state::{Api, ApiState, ConnectionPermit};
use crate::api::timeline::Timeline;

/// Maximum number of concurrent connections, including hijacked ones (`exec`, `attach`). A further connection waits
/// briefly for a permit, and otherwise gets a 503 and is closed.
pub const MAX_CONNECTIONS: usize = 1024;
/// Maximum number of concurrent forwarded container requests, from all peers together.
const MAX_SESSIONS: usize = 256;
/// How long a new connection waits for a permit at the limit. Enough for a burst of a thousand short requests to
/// finish.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for an idle connection, and for receiving a request's headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Docker's own clients send fewer than twenty headers.
const MAX_HEADERS: usize = 100;
/// Grace period for in-flight requests at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// Connect timeout when probing an existing socket for another server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed accept (such as too many open files), to avoid a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The complete response for a connection over the limit.
fn too_many_connections() -> String {
    let body = r#"{"message":"too many connections to this node: close some, or try again"}"#;
    format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

/// The API socket could not be created. The attempt has no effect on the rest of the node.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "another process is already listening on {}: stop it, or choose another socket with --api", .0.display()
    )]
    InUse(PathBuf),
    #[error(
        "{} exists and is neither a socket nor an empty directory: remove it, or choose another socket with --api", .0.display()
    )]
    NotASocket(PathBuf),
    #[error(
        "cannot {operation} {}: {source}. Choose a socket path that this user can create with --api unix:///path", path.display()
    )]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
}

/// A socket that is bound but not yet served, so that a node fails early if binding fails.
#[derive(Debug)]
pub struct ApiSocket {
    listener: UnixListener,
    path: PathBuf,
    /// The socket belongs to systemd and outlives this process.
    inherited: bool,
}

impl ApiSocket {
    /// Creates the socket with mode 0660 and group `docker` (if that group exists), or inherits it from systemd. An
    /// existing socket is removed only if no process is listening on it.
    ///
    /// # Errors
    /// Returns [`BindError`] and leaves any existing file untouched.
    pub async fn bind(path: &Path) -> Result<Self, BindError> {
        let io = |operation: &'static str| {
            move |source: io::Error| BindError::Io { operation, path: path.to_owned(), source }
        };
        if let Some(activated) = systemd_socket(path) {
            let listener = activated
                .set_nonblocking(true)
                .and_then(|()| UnixListener::from_std(activated))
                .map_err(io("take over"))?;
            return Ok(Self { listener, path: path.to_owned(), inherited: true });
        }
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent).map_err(io("create the directory of"))?;
        }
        clear_stale(path).await?;
        let listener = UnixListener::bind(path).map_err(io("listen on"))?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))
            .map_err(io("set the mode of"))?;
        give_to_docker_group(path);
        Ok(Self { listener, path: path.to_owned(), inherited: false })
    }

    /// Serves until `stop` is cancelled, removes the socket, and gives in-flight requests one second to finish.
    pub async fn serve(self, backend: Arc<dyn Backend>, stop: CancellationToken) {
        self.serve_reusable(backend, stop, Arc::default()).await;
    }

    /// Like [`ApiSocket::serve`], but keeps the socket if `keep_socket` is set at shutdown. New clients then wait until
    /// it is served again.
    pub(crate) async fn serve_reusable(
        self,
        backend: Arc<dyn Backend>,
        stop: CancellationToken,
        keep_socket: Arc<AtomicBool>,
    ) -> Self {
        let engine = Engine::new(backend.engine());
        engine.refresh().await;
        let api: Api = Arc::new(ApiState {
            backend,
            engine,
            events: EventLog::new(),
            timeline: Timeline::new(),
            network_ids: NetworkIds::default(),
            failed_lookups: FailedLookups::default(),
            doubtful_lookups: FailedLookups::default(),
        });
        let tasks = TaskTracker::new();
        let background = stop.child_token();
        tasks.spawn({
            let (api, stop) = (Arc::clone(&api), background.clone());
            async move { api.engine.refresh_periodically(stop).await }
        });
        tasks.spawn({
            let (api, stop) = (Arc::clone(&api), background.clone());
            async move {
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = api.events.listen(&*api.backend) => {}
                    () = api.timeline.record(&*api.backend) => {}
                }
            }
        });
        tasks.spawn(accept_sessions(Arc::clone(&api), tasks.clone(), stop.clone()));
        self.accept_all(&api, &tasks, &stop).await;
        if !keep_socket.load(Ordering::Relaxed) && !self.inherited {
            // Unlink first, so that no new client connects during shutdown. A failure is harmless: the next start
            // removes the stale socket.
            let _ = std::fs::remove_file(&self.path);
        }
        background.cancel();
        tasks.close();
        if tokio::time::timeout(SHUTDOWN_GRACE, tasks.wait()).await.is_err() {
            tracing::debug!(open = tasks.len(), "closing API connections that are still busy");
        }
        self
    }

    async fn accept_all(&self, api: &Api, tasks: &TaskTracker, stop: &CancellationToken) {
        let router = route::router(Arc::clone(api));
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        // Set after a wait for a permit timed out, so that later connections are rejected immediately.
        let mut saturated = false;
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => return,
                accepted = self.listener.accept() => accepted,
            };
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an API connection; retrying");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let free = Arc::clone(&permits).acquire_owned();
            let wait = if saturated { Duration::ZERO } else { PERMIT_TIMEOUT };
            let Ok(Ok(permit)) = tokio::time::timeout(wait, free).await else {
                saturated = true;
                // Best effort: never block on a client that does not read.
                let _ = stream.try_write(too_many_connections().as_bytes());
                continue;
            };
            saturated = false;
            let permit = ConnectionPermit(Arc::new(permit));
            let (api, router, stop) = (Arc::clone(api), router.clone(), stop.clone());
            tasks.spawn(serve_connection(stream, Origin::Socket, api, router, permit, stop));
        }
    }
}

/// Serves the container requests that other nodes forward. They have a limit of their own, so they cannot lock local clients out.
async fn accept_sessions(api: Api, tasks: TaskTracker, stop: CancellationToken) {
    let Some(mut sessions) = api.backend.sessions() else { return };
    let router = route::router(Arc::clone(&api));
    let permits = Arc::new(Semaphore::new(MAX_SESSIONS));
    while let Some(Some((peer, session))) = stop.run_until_cancelled(sessions.recv()).await {
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            tracing::warn!(%peer, "a forwarded container request was refused: {MAX_SESSIONS} are open");
            continue;
        };
        let permit = ConnectionPermit(Arc::new(permit));
        let (api, router, stop) = (Arc::clone(&api), router.clone(), stop.clone());
        tasks.spawn(serve_connection(session, Origin::Peer, api, router, permit, stop));
    }
}

async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    origin: Origin,
    api: Api,
    router: axum::Router,
    permit: ConnectionPermit,
    stop: CancellationToken,
) {
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(permit.clone());
        let (api, router) = (Arc::clone(&api), router.clone());
        async move {
            Ok::<_, Infallible>(route::handle(api, router, origin, request.map(Body::new)).await)
        }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_headers(MAX_HEADERS)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            tokio::time::timeout(SHUTDOWN_GRACE, connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "API connection failed");
    }
}

/// The socket at this path, if systemd handed it to this process.
fn systemd_socket(path: &Path) -> Option<std::os::unix::net::UnixListener> {
    let mut fds = listenfd::ListenFd::from_env();
    for index in 0..fds.len() {
        let Ok(Some(listener)) = fds.take_unix_listener(index) else { continue };
        let at = listener.local_addr().ok().and_then(|at| at.as_pathname().map(Path::to_owned));
        // `/var/run` is a symlink to `/run`.
        let same = at.as_deref().is_some_and(|at| {
            at == path
                || std::fs::canonicalize(at)
                    .is_ok_and(|at| std::fs::canonicalize(path).is_ok_and(|path| at == path))
        });
        if same {
            return Some(listener);
        }
        tracing::warn!(held = ?at, api = %path.display(), "ignoring a socket from systemd that does not match --api");
    }
    None
}

async fn clear_stale(path: &Path) -> Result<(), BindError> {
    let kind = match std::fs::symlink_metadata(path) {
        Ok(metadata) => metadata.file_type(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(source) => {
            return Err(BindError::Io { operation: "stat", path: path.to_owned(), source });
        }
    };
    // An engine that started first creates a directory here for a container that mounts the socket.
    if kind.is_dir() && std::fs::remove_dir(path).is_ok() {
        return Ok(());
    }
    if !kind.is_socket() {
        return Err(BindError::NotASocket(path.to_owned()));
    }
    match tokio::time::timeout(PROBE_TIMEOUT, UnixStream::connect(path)).await {
        // The connection was accepted, or a server is listening but busy.
        Ok(Ok(_)) | Err(_) => Err(BindError::InUse(path.to_owned())),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).map_err(|source| BindError::Io {
                operation: "remove the stale socket",
                path: path.to_owned(),
                source,
            })
        }
        Ok(Err(source)) => Err(BindError::Io {
            operation: "probe the existing socket",
            path: path.to_owned(),
            source,
        }),
    }
}

/// Gives the socket to the `docker` group, as dockerd does, so that docker users can use shoal. If the group is missing
/// or `chown` is not permitted, the socket keeps its owner.
fn give_to_docker_group(path: &Path) {
    let Ok(Some(group)) = nix::unistd::Group::from_name("docker") else { return };
    if let Err(error) = nix::unistd::chown(path, None, Some(group.gid)) {
        tracing::debug!(%error, "cannot change the API socket's group to docker");
    }
}
