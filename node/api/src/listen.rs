//! The API's Unix sockets, with limits that keep one bad client from disturbing the node. The main socket is accessible to
//! the `docker` group, and has the role admin. The read-only socket has the role discovery.
//!
//! A container that bind-mounts the socket keeps its inode, so recreating the socket at each start would break it. With
//! systemd socket activation (the unit `shoal.socket`), the inherited socket is therefore served and never removed.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use procfs::process::Process;
use shoal_system::lock::locked;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::backend::{Backend, Handles};
use crate::caller::{Caller, Identity};
use crate::connection::{ACCEPT_BACKOFF, Connection, SHUTDOWN_GRACE};
use crate::dispatch::Dispatcher;
use crate::docker_events::EventLog;
use crate::engine::Engine;
use crate::engine_networks::NetworkIds;
use crate::extensions::audit::record_joins;
use crate::failed_lookups::FailedLookups;
use crate::incidents::record_incidents;
use crate::node_view::NodeView;
use crate::state::{ApiState, ConnectionClosed, ConnectionPermit};
use crate::tls::{PodListener, TlsListener};

/// Maximum number of concurrent connections, including hijacked ones (`exec`, `attach`). A further connection waits
/// briefly for a permit, and otherwise gets a 503 and is closed.
pub const MAX_CONNECTIONS: usize = 1024;
/// The same for the read-only socket.
const MAX_READ_ONLY: usize = 64;
/// Maximum number of concurrent forwarded container requests, from all peers together.
const MAX_SESSIONS: usize = 256;
/// How long a new connection waits for a permit at the limit. Enough for a burst of a thousand short requests to
/// finish.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Connect timeout when probing an existing socket for another server.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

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
        std::fs::set_permissions(path, Permissions::from_mode(0o660))
            .map_err(io("set the mode of"))?;
        give_to_docker_group(path);
        Ok(Self { listener, path: path.to_owned(), inherited: false })
    }

    /// Creates the read-only socket. Any user who can reach its directory may connect, because containers run as any user.
    /// The directory above is therefore private.
    ///
    /// # Errors
    /// Same as [`Self::bind`].
    pub async fn bind_read_only(path: &Path) -> Result<Self, BindError> {
        let failed =
            |source| BindError::Io { operation: "set the mode of", path: path.to_owned(), source };
        let set_mode =
            |path: &Path, mode| std::fs::set_permissions(path, Permissions::from_mode(mode));
        // systemd creates the directories of the default path. Other existing ones are the operator's.
        let is_own = |dir: &Path| path.ends_with("tools/read/docker.sock") || !dir.exists();
        let dirs = path.ancestors().skip(1).zip([0o755, 0o700]).filter(|(dir, _)| is_own(dir));
        let dirs: Vec<_> = dirs.collect();
        let socket = Self::bind(path).await?;
        dirs.into_iter().rev().try_for_each(|(dir, mode)| set_mode(dir, mode)).map_err(failed)?;
        set_mode(path, 0o666).map_err(failed)?;
        Ok(socket)
    }

    /// Serves until `stop` is cancelled, removes the socket, and gives in-flight requests one second to finish.
    pub async fn serve(self, backend: Arc<dyn Backend>, stop: CancellationToken) {
        Listeners::new(self).serve(backend, stop, Arc::default()).await;
    }

    pub(super) async fn accept(&self) -> UnixStream {
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => return stream,
                Err(error) => tracing::warn!(%error, "cannot accept an API connection; retrying"),
            }
            tokio::time::sleep(ACCEPT_BACKOFF).await;
        }
    }

    async fn accept_all(
        &self,
        identity: Identity,
        dispatcher: &Dispatcher,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) {
        let limit =
            if matches!(identity, Identity::Tool) { MAX_READ_ONLY } else { MAX_CONNECTIONS };
        let permits = Arc::new(Semaphore::new(limit));
        // Set after a wait for a permit timed out, so that later connections are rejected immediately.
        let mut saturated = false;
        while let Some(stream) = accept_until(stop, self.accept()).await {
            let free = Arc::clone(&permits).acquire_owned();
            let wait = if saturated { Duration::ZERO } else { PERMIT_TIMEOUT };
            let Ok(Ok(permit)) = tokio::time::timeout(wait, free).await else {
                saturated = true;
                // Best effort: never block on a client that does not read.
                let _ = stream.try_write(too_many_connections().as_bytes());
                continue;
            };
            saturated = false;
            let source = describe_peer(&stream);
            tasks.spawn(serve_trusted(
                stream,
                identity.clone(),
                source,
                dispatcher.clone(),
                permit,
                stop.clone(),
            ));
        }
    }
}

/// The listeners of a node. They outlive a restart within the process, so that clients only wait.
#[derive(Debug)]
pub struct Listeners {
    pub socket: ApiSocket,
    pub read_only: Option<ApiSocket>,
    pub tls: Option<TlsListener>,
    pub pods: Option<PodListener>,
}

impl Listeners {
    pub fn new(socket: ApiSocket) -> Self {
        Self { socket, read_only: None, tls: None, pods: None }
    }

    /// Serves until `stop` is cancelled. Removes the sockets unless `keep_sockets` is set by then.
    pub fn serve(
        self,
        backend: Arc<dyn Backend>,
        stop: CancellationToken,
        keep_sockets: Arc<AtomicBool>,
    ) -> BoxFuture<'static, Self> {
        Box::pin(self.serve_until_stopped(backend, stop, keep_sockets))
    }

    async fn serve_until_stopped(
        self,
        backend: Arc<dyn Backend>,
        stop: CancellationToken,
        keep_sockets: Arc<AtomicBool>,
    ) -> Self {
        let Handles { engine, access, history, .. } = backend.handles();
        let engine = Engine::new(engine);
        engine.refresh_briefly().await;
        let dispatcher = Dispatcher::new(ApiState {
            access,
            node: NodeView::unrestricted(Arc::clone(&backend)),
            engine,
            events: EventLog::new(),
            history,
            user_limits: Default::default(),
            sessions: Default::default(),
            network_ids: NetworkIds::default(),
            failed_lookups: FailedLookups::default(),
            doubtful_lookups: FailedLookups::default(),
            recent_lists: Default::default(),
            recent_gets: Default::default(),
            recent_writes: Default::default(),
            feeds: Default::default(),
            one_offs: Default::default(),
            policy: Default::default(),
        });
        let (state, tasks) = (&*dispatcher.state, TaskTracker::new());
        let listen = async {
            tokio::select! {
                () = state.events.listen(&state.node) => {}
                () = record_incidents(backend.handles()) => {}
                () = record_joins(&state.node) => {}
                () = state.one_offs.remove_abandoned(&state.node) => {}
            }
        };
        let read_only = self
            .read_only
            .as_ref()
            .map(|listener| listener.accept_all(Identity::Tool, &dispatcher, &tasks, &stop));
        let tls = self
            .tls
            .as_ref()
            .map(|listener| Box::pin(listener.accept_all(&dispatcher, &tasks, &stop)));
        let pods =
            self.pods.as_ref().map(|listener| listener.accept_all(&dispatcher, &tasks, &stop));
        tokio::join!(
            stop.run_until_cancelled(state.engine.refresh_periodically(stop.clone())),
            stop.run_until_cancelled(Box::pin(listen)),
            accept_sessions(&*backend, &dispatcher, &tasks, &stop),
            self.socket.accept_all(Identity::Local, &dispatcher, &tasks, &stop),
            OptionFuture::from(read_only),
            OptionFuture::from(tls.map(|tls| accept_until(&stop, tls))),
            OptionFuture::from(pods.map(|pods| accept_until(&stop, Box::pin(pods)))),
        );
        let own = self.read_only.iter().chain([&self.socket]).filter(|socket| !socket.inherited);
        for socket in own.filter(|_| !keep_sockets.load(Ordering::Relaxed)) {
            // Unlink first, so that no new client connects during shutdown. A failure is harmless: the next start
            // removes the stale socket.
            let _ = std::fs::remove_file(&socket.path);
        }
        tasks.close();
        if tokio::time::timeout(SHUTDOWN_GRACE, tasks.wait()).await.is_err() {
            tracing::debug!(open = tasks.len(), "closing API connections that are still busy");
        }
        self
    }
}

/// Unlike `run_until_cancelled`, this prefers the stop to a connection that is ready too. That connection would be closed without
/// a response, whereas in the backlog it waits for the restarted node.
async fn accept_until<T>(stop: &CancellationToken, accept: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        () = stop.cancelled() => None,
        accepted = accept => Some(accepted),
    }
}

/// Serves the container requests that other nodes forward. They have a limit of their own, so they cannot lock local clients out.
async fn accept_sessions(
    backend: &dyn Backend,
    dispatcher: &Dispatcher,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) {
    let mut sessions = backend.sessions();
    let permits = Arc::new(Semaphore::new(MAX_SESSIONS));
    while let Some(Some((peer, session))) = stop.run_until_cancelled(sessions.recv()).await {
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            tracing::warn!(%peer, "a forwarded container request was refused: {MAX_SESSIONS} are open");
            continue;
        };
        tasks.spawn(serve_trusted(
            session,
            Identity::Peer,
            peer.to_string(),
            dispatcher.clone(),
            permit,
            stop.clone(),
        ));
    }
}

/// Serves a connection whose identity follows from its listener.
async fn serve_trusted(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    identity: Identity,
    source: String,
    dispatcher: Dispatcher,
    permit: OwnedSemaphorePermit,
    stop: CancellationToken,
) {
    let (state, permit) = (Arc::clone(&dispatcher.state), Some(ConnectionPermit(Arc::new(permit))));
    let identify = move |_: &mut _| {
        Arc::new(Caller::of_socket(identity.clone(), source.clone(), &state.access()))
    };
    Connection {
        dispatcher,
        permit,
        closed: ConnectionClosed::default(),
        max_buffer_bytes: None,
        stop,
    }
    .serve(stream, identify)
    .await;
}

/// The user id of a socket's client, and the one with which it logged in before any `sudo`.
pub(super) fn describe_peer(stream: &UnixStream) -> String {
    let Ok(peer) = stream.peer_cred() else { return "unknown uid".to_owned() };
    match peer.pid().and_then(|pid| Process::new(pid).ok()?.loginuid().ok()) {
        Some(login) if login != u32::MAX && login != peer.uid() => {
            format!("uid {}, login uid {login}", peer.uid())
        }
        _ => format!("uid {}", peer.uid()),
    }
}

/// The socket at this path, if systemd handed it to this process.
fn systemd_socket(path: &Path) -> Option<std::os::unix::net::UnixListener> {
    // The variables that announce the sockets can be read only once.
    static INHERITED: LazyLock<Mutex<Vec<std::os::unix::net::UnixListener>>> =
        LazyLock::new(|| {
            let mut fds = listenfd::ListenFd::from_env();
            Mutex::new(
                (0..fds.len()).filter_map(|index| fds.take_unix_listener(index).ok()?).collect(),
            )
        });
    let mut inherited = locked(&INHERITED);
    let paths = inherited
        .iter()
        .map(|listener| Some(listener.local_addr().ok()?.as_pathname()?.to_owned()));
    let paths: Vec<PathBuf> = paths.map(Option::unwrap_or_default).collect();
    // `/var/run` is a symlink to `/run`.
    let real = |path: &Path| std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let index = paths.iter().position(|at| real(at) == real(path));
    if index.is_none() && !paths.is_empty() {
        tracing::warn!(held = ?paths, api = %path.display(), "no socket from systemd has this path");
    }
    Some(inherited.swap_remove(index?))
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_connection_that_follows_the_stop_is_not_accepted() {
        let stop = CancellationToken::new();
        let (connect, backlog) = tokio::sync::oneshot::channel();
        let mut accepting = Box::pin(accept_until(&stop, backlog));
        assert!(accepting.as_mut().now_or_never().is_none());
        stop.cancel();
        connect.send(()).unwrap();
        assert!(accepting.await.is_none());
    }
}
