//! The API over TLS. A client authenticates with a registered certificate or a bearer token; see [`shoal_secrets::credentials`].

mod clients;
mod config;
mod pods;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, header};
use shoal_secrets::credentials;
use shoal_system::clock::wall_now;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::caller::{Caller, Identity};
use crate::connection::{ACCEPT_BACKOFF, Connection};
use crate::dispatch::Dispatcher;
use crate::extensions::trust::{self, CatchUp};
use crate::node_view::NO_TLS_ON_RESTRICTED_HOST;
use crate::state::Api;
use clients::{Client, Clients, Closable};
use config::ServerConfigs;
pub use pods::PodListener;

/// Limits a request's headers, and so the memory of an anonymous client.
const MAX_BUFFER_BYTES: usize = 64 * 1024;
/// How long a starting node waits for any other member before it serves clients. The last survivor must serve them.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(4);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(200);

/// A TCP socket that is bound but not yet served.
#[derive(Debug)]
pub struct TlsListener {
    listener: TcpListener,
    /// The names in the server certificate, besides the node's address.
    names: Vec<String>,
}

impl TlsListener {
    pub async fn bind(address: SocketAddr, mut names: Vec<String>) -> std::io::Result<Self> {
        names.extend(Some(address.ip()).filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string()));
        names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
        Ok(Self { listener: TcpListener::bind(address).await?, names })
    }

    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Never returns.
    pub(super) async fn accept_all(
        &self,
        dispatcher: &Dispatcher,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) {
        let state = &dispatcher.state;
        if state.node.pool().is_some() {
            tracing::warn!("{NO_TLS_ON_RESTRICTED_HOST}");
            loop {
                drop(self.listener.accept().await);
                sleep(ACCEPT_BACKOFF).await;
            }
        }
        catch_up(dispatcher).await;
        let advertised = state.node.cluster().await.my_addr.parse::<SocketAddr>();
        let names =
            self.names.iter().cloned().chain(advertised.map(|address| address.ip().to_string()));
        let (mut configs, clients) = (ServerConfigs::new(names), Clients::default());
        loop {
            let (stream, address) = accept(&self.listener).await;
            let Some(config) = configs.current(&state.access(), state.node.vault()) else {
                continue;
            };
            let client = clients.admit(address);
            tasks.spawn(client.clone().watch(state.access.clone()));
            let connection = new_connection(dispatcher, &client, stop);
            tasks.spawn(Box::pin(serve(connection, stream, config.into(), client)));
            // Evicted connections free their memory only when their tasks run.
            tokio::task::yield_now().await;
        }
    }
}

/// Waits until this node has the revocations that it missed while it was down.
async fn catch_up(dispatcher: &Dispatcher) {
    let state = Arc::clone(&dispatcher.state);
    let caller = Caller::of_socket(Identity::Peer, String::new(), &state.access());
    let (api, deadline) = (Api::new(state, Arc::new(caller)), Instant::now() + CATCH_UP_TIMEOUT);
    loop {
        match trust::compare_with_members(&api).await {
            CatchUp::Complete => return,
            CatchUp::NoResponse if Instant::now() >= deadline => return,
            CatchUp::NoResponse | CatchUp::Behind => sleep(CATCH_UP_INTERVAL).await,
        }
    }
}

async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => tracing::warn!(%error, "cannot accept a TLS connection; retrying"),
        }
        sleep(ACCEPT_BACKOFF).await;
    }
}

fn new_connection(
    dispatcher: &Dispatcher,
    client: &Client,
    stop: &CancellationToken,
) -> Connection {
    Connection {
        dispatcher: dispatcher.clone(),
        permit: None,
        closed: client.closed(),
        max_buffer_bytes: Some(MAX_BUFFER_BYTES),
        stop: stop.clone(),
    }
}

async fn handshake(
    stream: TcpStream,
    acceptor: &TlsAcceptor,
    client: &Client,
    stop: &CancellationToken,
) -> Option<TlsStream<Closable<TcpStream>>> {
    // Keep-alives free the connections of clients that have vanished.
    let keepalive = socket2::TcpKeepalive::new().with_time(Duration::from_secs(60));
    let _ = socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive);
    let _ = stream.set_nodelay(true);
    let accepted = stop.run_until_cancelled(acceptor.accept(client.wrap(stream))).await?;
    accepted.inspect_err(|error| tracing::debug!(%error, "TLS handshake failed")).ok()
}

/// Removes the header, so that it never reaches the engine. A scheme other than `Bearer` gives an empty token.
fn take_token(headers: &mut HeaderMap) -> Option<String> {
    let value = headers.remove(header::AUTHORIZATION)?;
    let (scheme, token) = value.to_str().unwrap_or_default().split_once(' ').unwrap_or_default();
    Some(if scheme.eq_ignore_ascii_case("Bearer") { token.trim() } else { "" }.to_owned())
}

async fn serve(connection: Connection, stream: TcpStream, acceptor: TlsAcceptor, client: Client) {
    let Some(stream) = handshake(stream, &acceptor, &client, &connection.stop).await else {
        return;
    };
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = certificate.map(|der| credentials::hash(der));
    let state = Arc::clone(&connection.dispatcher.state);
    let authenticate = move |headers: &mut HeaderMap| {
        let token = take_token(headers).map(|token| credentials::hash(token.as_bytes()));
        let caller = Caller::of_tls(
            token.as_ref(),
            certificate.as_ref(),
            client.address(),
            &state.access(),
            &state.sessions,
            wall_now(),
        );
        let caller = Arc::new(caller);
        client.set_caller(&caller);
        caller
    };
    // A registered certificate counts from the handshake on, so an idle connection is not evicted.
    authenticate(&mut HeaderMap::new());
    connection.serve(stream, authenticate).await;
}
