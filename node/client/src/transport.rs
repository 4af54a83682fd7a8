//! HTTP client for a node's Unix socket, directly or over ssh, or for its TLS API: small requests with timeouts, and unbounded streams.
//!
//! This is where a [signal](crate::interrupt) takes effect: no request is sent after it. The same holds for
//! changes after the loss of a [lease].

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
pub use shoal_model::percent::url_encode;
use shoal_wire::v1::{
    CHUNKED_SESSION, ERROR_CODE, ERROR_TRAILER, PRODUCT, find_unsupported_version,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

use crate::error::{ClientError, error_from_response};
use crate::failover::Failover;
use crate::lease::{self, GuardedBody};
use crate::login::{Attempt, SILENCE};
use crate::remote::Remote;
use crate::roster::Roster;
use crate::tunnel::{Tunnel, TunnelError};
use crate::{interrupt, search};

pub(crate) const PING: &str = "/_ping";
/// Timeout for the node to accept the connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that has just started asks the other members for revocations first.
const TLS_CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Response timeout. A command waits until two nodes have persisted it, and the node's own timeout for that is shorter.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an interrupted command still waits for a request that has no timeout.
const ABANDON_TIMEOUT: Duration = Duration::from_millis(900);
/// Maximum response size, enough for tens of thousands of tasks.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;

/// A body that hyper can send.
pub trait RequestBody: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static {}
impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static> RequestBody for B {}
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

pub(crate) type PendingResponse<'a> =
    Pin<Box<dyn Future<Output = Result<Response<Incoming>, ClientError>> + Send + 'a>>;

/// A connection to the input and output of a process in a container.
#[derive(Debug)]
pub struct Attachment {
    pub stream: TokioIo<Upgraded>,
    /// Whether the output has [an explicit end](CHUNKED_SESSION).
    pub is_chunked: bool,
}

/// The way to one node's API.
#[derive(Clone, Debug)]
pub enum Endpoint {
    Local(PathBuf),
    Ssh(Arc<Tunnel>),
    Remote(Remote),
}

/// A request that can be sent more than once.
pub(crate) struct Call<'a> {
    pub(crate) method: Method,
    path: &'a str,
    body: Bytes,
    /// The credentials for an image's registry.
    auth: Option<&'a str>,
}

impl<'a> Call<'a> {
    pub(crate) fn get(path: &'a str) -> Self {
        Self { method: Method::GET, path, body: Bytes::new(), auth: None }
    }
}

/// A client for a node's API.
#[derive(Clone, Debug)]
pub struct Client(pub(crate) Route);

#[derive(Clone, Debug)]
pub(crate) enum Route {
    Fixed(Endpoint),
    /// Streams and transfers use the current node, and end with it.
    Failover(Arc<Failover>),
}

impl Client {
    pub fn new(socket: PathBuf) -> Self {
        Self(Route::Fixed(Endpoint::Local(socket)))
    }

    /// `ssh` is the program and its options, and `address` is `[USER@]HOST[:PORT][/SOCKET]`.
    pub fn over_ssh(ssh: &[String], address: &str) -> Result<Self, ClientError> {
        Ok(Self(Route::Fixed(Endpoint::open_tunnel(ssh, address, Attempt::Patient)?)))
    }

    pub fn over_tls(remote: Remote) -> Self {
        Self(Route::Fixed(Endpoint::Remote(remote)))
    }

    /// The node that gets the next request.
    pub fn endpoint(&self) -> Endpoint {
        match &self.0 {
            Route::Fixed(endpoint) => endpoint.clone(),
            Route::Failover(failover) => failover.current().endpoint,
        }
    }

    /// Whether this machine is the node's host.
    pub fn is_local(&self) -> bool {
        matches!(self.endpoint(), Endpoint::Local(_))
    }

    /// The node's address, in the form of `--host`.
    pub fn address(&self) -> String {
        self.endpoint().address()
    }

    /// Returns `None` if the node is no member, is locked, or refuses the user.
    pub async fn read_roster(&self) -> Result<Option<Roster>, ClientError> {
        let endpoint = self.endpoint();
        Box::pin(search::read_roster(&endpoint)).await
    }

    /// Whether the cluster has given up the member of an [unconfirmed](ClientError::Unconfirmed) change, which then cannot complete
    /// it any more.
    pub async fn is_down(&self, member: &str) -> bool {
        match &self.0 {
            Route::Fixed(_) => false,
            Route::Failover(failover) => failover.is_down(member).await,
        }
    }

    pub async fn get(&self, path: &str) -> Result<Value, ClientError> {
        with_timeout(self.exchange(Method::GET, path, None)).await
    }

    pub async fn get_as<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        decode(self.get(path).await?)
    }

    pub async fn post(&self, path: &str, body: &Value) -> Result<Value, ClientError> {
        with_timeout(self.exchange(Method::POST, path, Some(body))).await
    }

    /// Posts a request of [`shoal_wire::v1`], and decodes its response.
    pub async fn post_as<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        decode(self.post(path, &json!(body)).await?)
    }

    /// Like [`Client::post`], but without a timeout, for a request that the node responds to only when its work is done.
    pub async fn post_and_wait(&self, path: &str, body: &Value) -> Result<Value, ClientError> {
        abandon_after_signal(Box::pin(self.exchange(Method::POST, path, Some(body)))).await
    }

    pub async fn delete(&self, path: &str) -> Result<Value, ClientError> {
        with_timeout(self.exchange(Method::DELETE, path, None)).await
    }

    /// Starts a streaming GET. Only the response head has a timeout. Dropping the body cancels the request.
    pub async fn stream(&self, path: &str) -> Result<Incoming, ClientError> {
        let request = Request::get(path).header("TE", "trailers");
        let response = with_timeout(self.send_request(request, Full::default())).await?;
        Ok(check(response, StatusCode::is_success).await?.into_body())
    }

    /// Sends a request with no timeout and no size limit on its body or response. Dropping the response cancels the
    /// request.
    pub async fn transfer(
        &self,
        method: Method,
        path: &str,
        body: impl RequestBody,
    ) -> Result<Response<Incoming>, ClientError> {
        let request = Request::builder().method(method).uri(path);
        let request = request.header("Content-Type", "application/x-tar").header("TE", "trailers");
        let sent = Box::pin(self.send_request(request, GuardedBody::new(body)));
        let response = abandon_after_signal(sent).await?;
        check(response, StatusCode::is_success).await
    }

    /// Posts a request whose connection then carries raw bytes both ways.
    pub async fn upgrade(
        &self,
        path: &str,
        body: &Value,
    ) -> Result<TokioIo<Upgraded>, ClientError> {
        Ok(self.request_upgrade(Request::post(path), body).await?.stream)
    }

    /// Like [`Client::upgrade`], for the streams of a process.
    pub async fn attach(&self, path: &str, body: &Value) -> Result<Attachment, ClientError> {
        self.request_upgrade(Request::post(path).header(CHUNKED_SESSION, "1"), body).await
    }

    async fn request_upgrade(
        &self,
        request: hyper::http::request::Builder,
        body: &Value,
    ) -> Result<Attachment, ClientError> {
        let request = request.header("Content-Type", "application/json");
        let request = request.header("Connection", "Upgrade").header("Upgrade", "tcp");
        let response =
            with_timeout(self.send_request(request, Full::from(body.to_string()))).await?;
        let response = check(response, |status| *status == StatusCode::SWITCHING_PROTOCOLS).await?;
        let is_chunked = response.headers().contains_key(CHUNKED_SESSION);
        let upgraded = hyper::upgrade::on(response).await;
        let upgraded = upgraded.map_err(|error| ClientError::Interrupted(error.to_string()))?;
        Ok(Attachment { stream: TokioIo::new(upgraded), is_chunked })
    }

    /// Reads a response's JSON body. An empty body is null.
    pub async fn json(response: Response<Incoming>) -> Result<Value, ClientError> {
        let body = with_timeout(read(response.into_body())).await?;
        serde_json::from_slice(if body.is_empty() { b"null" } else { &body[..] })
            .map_err(|error| ClientError::Interrupted(format!("the body is not JSON ({error})")))
    }

    /// Posts JSON, and returns the bytes of the response unless its status is 204.
    pub async fn download(&self, path: &str, body: &Value) -> Result<Option<Bytes>, ClientError> {
        let response = self.send_bytes(Method::POST, path, body.to_string().into()).await?;
        let response = check(response, StatusCode::is_success).await?;
        if response.status() == StatusCode::NO_CONTENT {
            return Ok(None);
        }
        read(response.into_body()).await.map(Some)
    }

    /// Proxies a request to the node and returns the response as a stream.
    pub async fn forward(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, ClientError> {
        with_timeout(self.send_bytes(method, path, body)).await
    }

    /// Sends a request with the credentials for an image's registry, if there are any.
    pub async fn send_with_registry_auth(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        auth: Option<&str>,
    ) -> Result<Value, ClientError> {
        let body = Bytes::from(body.map(Value::to_string).unwrap_or_default());
        // The node may first pull the image, which takes as long as the link needs. It gives up itself if the pull stalls.
        let ping = || self.forward(Method::GET, PING, Bytes::new());
        let response = while_responsive(self.send(Call { method, path, body, auth }), ping).await?;
        Self::json(check(response, StatusCode::is_success).await?).await
    }

    /// Sends a request without a timeout.
    pub async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, ClientError> {
        let bytes = body.map(|value| Bytes::from(value.to_string())).unwrap_or_default();
        let response = self.send_bytes(method, path, bytes).await?;
        Self::json(check(response, StatusCode::is_success).await?).await
    }

    async fn send_bytes(
        &self,
        method: Method,
        path: &str,
        bytes: Bytes,
    ) -> Result<Response<Incoming>, ClientError> {
        self.send(Call { method, path, body: bytes, auth: None }).await
    }

    async fn send(&self, call: Call<'_>) -> Result<Response<Incoming>, ClientError> {
        match &self.0 {
            Route::Fixed(endpoint) => endpoint.send(&call).await,
            Route::Failover(failover) => failover.send(&call).await,
        }
    }

    async fn send_request(
        &self,
        request: hyper::http::request::Builder,
        body: impl RequestBody,
    ) -> Result<Response<Incoming>, ClientError> {
        let endpoint = self.endpoint();
        Box::pin(endpoint.send_request(request, body)).await
    }
}

impl Endpoint {
    pub(crate) fn open_tunnel(
        ssh: &[String],
        address: &str,
        attempt: Attempt,
    ) -> Result<Self, ClientError> {
        match Tunnel::open(ssh, address, attempt) {
            Ok(tunnel) => Ok(Self::Ssh(Arc::new(tunnel))),
            Err(TunnelError { reason, is_denied }) => {
                interrupt::check()?;
                Err(ClientError::UnreachableSsh { address: address.to_owned(), reason, is_denied })
            }
        }
    }

    pub(crate) fn address(&self) -> String {
        match self {
            Self::Local(socket) => format!("unix://{}", socket.display()),
            Self::Ssh(tunnel) => format!("ssh://{}", tunnel.address),
            Self::Remote(remote) => format!("tcp://{}", remote.address),
        }
    }

    /// Returns `None` if the node is silent. A response with any status counts as a success.
    pub(crate) async fn ping(&self) -> Option<Result<(), ClientError>> {
        let response = tokio::time::timeout(SILENCE, self.send(&Call::get(PING))).await;
        Some(response.ok()?.map(drop))
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        let response = with_timeout(self.send(&Call::get(path))).await?;
        decode(Client::json(check(response, StatusCode::is_success).await?).await?)
    }

    pub(crate) fn send(&self, call: &Call<'_>) -> PendingResponse<'_> {
        let mut request = Request::builder().method(call.method.clone()).uri(call.path);
        request = request.header("Content-Type", "application/json");
        if let Some(auth) = call.auth {
            request = request.header("X-Registry-Auth", auth);
        }
        Box::pin(self.send_request(request, Full::new(call.body.clone())))
    }

    async fn send_request(
        &self,
        mut request: hyper::http::request::Builder,
        body: impl RequestBody,
    ) -> Result<Response<Incoming>, ClientError> {
        if let Self::Remote(Remote { token: Some(token), .. }) = self {
            request = request.header("Authorization", format!("Bearer {}", **token));
        }
        let is_read = request.method_ref().is_some_and(Method::is_safe);
        let response = if is_read {
            let stream = interrupt::cancellable(self.connect()).await??;
            interrupt::cancellable(send_over(stream, request, body)).await??
        } else {
            let stream = interrupt::cancellable(self.connect_for_change()).await??;
            interrupt::atomic(send_over(stream, request, body)).await??
        };
        let server = response.headers().get("Server").and_then(|server| server.to_str().ok());
        if let Some(version) = server.and_then(find_unsupported_version) {
            let (address, version) = (self.address(), version.to_owned());
            return Err(ClientError::UnsupportedNode { address, version, was_change: !is_read });
        }
        Ok(response)
    }

    /// The leases are checked last, because connecting can take long.
    async fn connect_for_change(&self) -> Result<Box<dyn Stream>, ClientError> {
        loop {
            if !lease::is_confirmed() {
                lease::confirm().await?;
            }
            let stream = self.connect().await?;
            if lease::is_confirmed() {
                return Ok(stream);
            }
        }
    }

    async fn connect(&self) -> Result<Box<dyn Stream>, ClientError> {
        Ok(match self {
            Self::Local(socket) => Box::new(connect_local(socket).await?),
            Self::Ssh(tunnel) => Box::new(connect_tunnel(tunnel).await?),
            Self::Remote(remote) => Box::new(Box::pin(connect_remote(remote)).await?),
        })
    }
}

async fn connect_local(socket: &Path) -> Result<UnixStream, ClientError> {
    let unreachable = |reason| ClientError::Unreachable { socket: socket.to_owned(), reason };
    tokio::time::timeout(CONNECT_TIMEOUT, UnixStream::connect(socket))
        .await
        .map_err(|_| unreachable("connection timed out".to_owned()))?
        .map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => ClientError::Denied(socket.to_owned()),
            _ => unreachable(reason(&error)),
        })
}

async fn connect_tunnel(tunnel: &Tunnel) -> Result<UnixStream, ClientError> {
    let unreachable = |reason| ClientError::UnreachableSsh {
        address: tunnel.address.clone(),
        reason,
        is_denied: false,
    };
    tunnel.reopen_if_ended().await.map_err(unreachable)?;
    let connected = connect_local(tunnel.socket()).await;
    connected.map_err(|_| unreachable("the ssh connection has ended".to_owned()))
}

async fn connect_remote(remote: &Remote) -> Result<impl Stream + use<>, ClientError> {
    let connected = tokio::time::timeout(TLS_CONNECT_TIMEOUT, remote.connect()).await;
    connected.unwrap_or(Err(io::ErrorKind::TimedOut.into())).map_err(|error| {
        use rustls::{CertificateError, Error::InvalidCertificate};
        let hint = match (error.kind(), error.get_ref().and_then(|inner| inner.downcast_ref())) {
            (_, Some(InvalidCertificate(CertificateError::UnknownIssuer))) => {
                "The server belongs to another cluster, or its CA was replaced: ask an admin for a new invitation"
            }
            (_, Some(InvalidCertificate(_))) => "Use a name in its certificate, or start it with --api-name",
            (io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset, _) => {
                "Check that this is the --api-tls port of a member, and that the cluster has users"
            }
            _ => "Check that the node runs with --api-tls",
        };
        let reason = format!("{}. {hint}", reason(&error));
        ClientError::UnreachableTls { address: remote.address.clone(), reason }
    })
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

async fn send_over(
    stream: Box<dyn Stream>,
    request: hyper::http::request::Builder,
    body: impl RequestBody,
) -> Result<Response<Incoming>, ClientError> {
    let broken = |error: hyper::Error| ClientError::Interrupted(error.to_string());
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
    // Connection errors also fail the response, and are reported there.
    tokio::spawn(connection.with_upgrades());
    let request = request
        .header("Host", "shoal")
        .header("User-Agent", PRODUCT)
        .body(body)
        .map_err(|error| ClientError::Interrupted(error.to_string()))?;
    sender.send_request(request).await.map_err(broken)
}

/// Returns the next part of a streamed response, or `None` at its end. The error is the reason why the stream is incomplete.
pub async fn next_chunk(body: &mut Incoming) -> Result<Option<Bytes>, String> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| "lost the connection to the node".to_owned())?;
        if let Some(error) = frame.trailers_ref().and_then(|trailers| trailers.get(ERROR_TRAILER)) {
            return Err(String::from_utf8_lossy(error.as_bytes()).into_owned());
        }
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

/// Converts a response body to its type in [`shoal_wire::v1`].
pub fn decode<T: DeserializeOwned>(body: Value) -> Result<T, ClientError> {
    serde_json::from_value(body).map_err(|error| ClientError::Malformed(error.to_string()))
}

/// Turns a response with an unexpected status into an error.
async fn check(
    response: Response<Incoming>,
    is_expected: fn(&StatusCode) -> bool,
) -> Result<Response<Incoming>, ClientError> {
    let status = response.status();
    if is_expected(&status) {
        return Ok(response);
    }
    // It may be the first sign of a takeover, and the command may be about to undo its work.
    if status == StatusCode::CONFLICT {
        lease::doubt();
    }
    let (head, body) = response.into_parts();
    let code = head.headers.get(ERROR_CODE).and_then(|code| code.to_str().ok());
    Err(error_from_response(status, code, &with_timeout(read(body)).await?))
}

/// The node may work on such a request for hours.
async fn abandon_after_signal<T>(
    request: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let abandoned = async {
        interrupt::received().await;
        tokio::time::sleep(ABANDON_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        response = request => response,
        () = abandoned => Err(ClientError::Abandoned),
    }
}

async fn with_timeout<T>(
    work: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    tokio::time::timeout(RESPONSE_TIMEOUT, work)
        .await
        .unwrap_or(Err(ClientError::Timeout(RESPONSE_TIMEOUT)))
}

/// Waits for `work` until a periodic `ping` fails. That counts as a timeout, because the outcome of `work` is then unknown.
async fn while_responsive<T, R, F: Future<Output = Result<R, ClientError>>>(
    work: impl Future<Output = Result<T, ClientError>>,
    ping: impl Fn() -> F,
) -> Result<T, ClientError> {
    let silence = async {
        loop {
            tokio::time::sleep(RESPONSE_TIMEOUT).await;
            if interrupt::exempt(ping()).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        result = work => result,
        () = Box::pin(silence) => Err(ClientError::Timeout(RESPONSE_TIMEOUT)),
    }
}

async fn read(body: Incoming) -> Result<Bytes, ClientError> {
    let collected = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    collected
        .map(http_body_util::Collected::to_bytes)
        .map_err(|e| ClientError::Interrupted(e.to_string()))
}

fn reason(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => "no such file".to_owned(),
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_request_is_abandoned_only_if_the_node_stops_responding() {
        let completes = async |responds: bool| {
            let work = async {
                tokio::time::sleep(RESPONSE_TIMEOUT * 100).await;
                Ok(())
            };
            let ping = || async move {
                if responds { Ok(()) } else { Err(ClientError::Timeout(RESPONSE_TIMEOUT)) }
            };
            while_responsive(work, ping).await.is_ok()
        };
        assert_eq!([completes(true).await, completes(false).await], [true, false]);
    }
}
