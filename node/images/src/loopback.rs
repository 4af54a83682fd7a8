//! The registry on 127.0.0.1 through which shoal and the local engine exchange images. It listens only during a
//! transfer.
//!
//! Engines accept plain HTTP from loopback without configuration. Other local users are locked out by a random
//! per-process password that only the engine receives. Some engines try TLS first; hyper responds with a plain HTTP
//! status line, which makes them fall back.

use std::io;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::RngExt;
use serde_json::json;
use shoal_model::spec::registry_auth::RegistryAuth;
use shoal_system::task::spawn_task;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::manifest::digest_of;

/// The preferred port. An engine remembers the layers that it pushed to an address and does not compress them again.
const PORT: u16 = 7947;
/// How long to wait for the previously used port to become free.
const REBIND_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const USER: &str = "shoal";
const VERSION: (HeaderName, &str) =
    (HeaderName::from_static("docker-distribution-api-version"), "registry/2.0");

/// The registry's address and password.
#[derive(Debug)]
pub(super) struct LoopbackRegistry {
    password: String,
    port: AtomicU16,
    serving: Mutex<Weak<RegistryGuard>>,
}

/// Keeps the registry listening until dropped.
#[derive(Debug)]
pub(super) struct RegistryGuard {
    pub(super) port: u16,
    stop: CancellationToken,
}

impl Drop for RegistryGuard {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl LoopbackRegistry {
    pub(super) fn new() -> Self {
        let secret: [u8; 32] = rand::rng().random();
        let password = hex::encode(secret);
        Self { password, port: AtomicU16::new(PORT), serving: Mutex::default() }
    }

    /// Returns the credentials for the engine.
    pub(super) fn auth(&self) -> Option<RegistryAuth> {
        let auth = json!({ "username": USER, "password": self.password });
        RegistryAuth::new(auth.to_string())
    }

    /// Returns whether a request lacks the engine's credentials.
    fn is_unauthorized(&self, headers: &HeaderMap) -> bool {
        let expected = format!("Basic {}", STANDARD.encode(format!("{USER}:{}", self.password)));
        let sent = headers.get(header::AUTHORIZATION).map(|sent| sent.as_bytes());
        // Compare digests to avoid a timing side channel.
        sent.is_none_or(|sent| digest_of(sent) != digest_of(expected.as_bytes()))
    }

    /// Starts the registry unless it is already listening. Authentication is added on top of `routes`.
    ///
    /// # Errors
    /// Fails if no port can be bound.
    pub(super) async fn serve(
        self: &Arc<Self>,
        routes: impl FnOnce() -> Router,
    ) -> io::Result<Arc<RegistryGuard>> {
        let mut serving = self.serving.lock().await;
        if let Some(live) = serving.upgrade() {
            return Ok(live);
        }
        let listener = self.listen().await?;
        let port = listener.local_addr()?.port();
        self.port.store(port, Ordering::Relaxed);
        let stop = CancellationToken::new();
        let routes = routes().layer(middleware::from_fn_with_state(Arc::clone(self), require_auth));
        let until = stop.clone().cancelled_owned();
        spawn_task(async move {
            if let Err(error) = axum::serve(listener, routes).with_graceful_shutdown(until).await {
                debug!(%error, "the loopback registry failed");
            }
        });
        let live = Arc::new(RegistryGuard { port, stop });
        *serving = Arc::downgrade(&live);
        Ok(live)
    }

    async fn listen(&self) -> io::Result<TcpListener> {
        let port = self.port.load(Ordering::Relaxed);
        let rebind = async {
            loop {
                match TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
                    Ok(listener) => return listener,
                    Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            }
        };
        match tokio::time::timeout(REBIND_TIMEOUT, rebind).await {
            Ok(listener) => Ok(listener),
            // Another process is using the port.
            Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await,
        }
    }
}

async fn require_auth(
    State(loopback): State<Arc<LoopbackRegistry>>,
    request: Request,
    next: Next,
) -> Response {
    if loopback.is_unauthorized(request.headers()) {
        let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"shoal\"")];
        let refused =
            error_response(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", "for the engine only");
        return (challenge, [VERSION], refused).into_response();
    }
    ([VERSION], next.run(request).await).into_response()
}

/// Builds an error response in the registry format. Engines display the message.
pub(super) fn error_response(status: StatusCode, code: &str, message: &str) -> Response {
    let body = json!({ "errors": [{ "code": code, "message": message }] }).to_string();
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    async fn send_request(port: u16, request: &[u8]) -> String {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        stream.write_all(request).await.unwrap();
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).await.unwrap();
        String::from_utf8_lossy(&answer).into_owned()
    }

    #[tokio::test]
    async fn listens_until_dropped_and_requires_credentials() {
        let loopback = Arc::new(LoopbackRegistry::new());
        // Other tests may be using the default port.
        loopback.port.store(0, Ordering::Relaxed);
        let routes = || Router::new().route("/v2/", get(|| async { "{}" }));
        let serving = loopback.serve(routes).await.unwrap();
        let port = serving.port;
        assert_eq!(loopback.serve(routes).await.unwrap().port, port);
        assert_eq!(
            send_request(port, b"GET /v2/ HTTP/1.1\r\nHost: x\r\n\r\n").await,
            "HTTP/1.1 401"
        );
        let credentials = STANDARD.encode(format!("{USER}:{}", loopback.password));
        let request =
            format!("GET /v2/ HTTP/1.1\r\nHost: x\r\nAuthorization: Basic {credentials}\r\n\r\n");
        assert_eq!(send_request(port, request.as_bytes()).await, "HTTP/1.1 200");
        // The start of a TLS handshake. An HTTP status line makes the engine fall back to plain HTTP.
        let hello = [0x16, 3, 1, 0, 200, 1, 0, 0, 196, 3, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(send_request(port, &hello).await, "HTTP/1.1 400");
        drop(serving);
        let closed = async {
            while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_ok() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), closed).await.unwrap();
    }
}
