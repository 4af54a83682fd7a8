//! The network probes: a TCP connection, an HTTP request and gRPC's health check. Each uses a new connection, so that it also
//! tests whether the task accepts one.
//!
//! The kernel handles both ends of each connection within shoal's system calls, which is 71% of the node's CPU time in
//! `bench releases probes`. Reusing connections would avoid that.

use std::io;
use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use futures_util::future::select_ok;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use nix::errno::Errno;
use rustls::pki_types::ServerName;
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::spec::lifecycle::Action;
use shoal_network::task_tls;
use shoal_system::task::spawn_task;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::connection::Connection;
use super::redirect;

const MAX_REDIRECTS: usize = 10;
/// The length of `HTTP/1.1 200`.
const STATUS_BYTES: usize = 12;
/// This much of a response is read, because closing a connection with unread data resets it, which servers log.
const MAX_RESPONSE_BYTES: usize = 16 * 1024;
const USUAL_RESPONSE_BYTES: usize = 1024;
/// gRPC's framing of a `HealthCheckResponse` with the status `SERVING`.
const SERVING: [u8; 7] = [0, 0, 0, 0, 2, 8, 1];

#[derive(Clone, Copy, Default)]
pub(super) struct Options {
    pub(super) follows_redirects: bool,
    /// A plain HTTP response is not read before this time.
    pub(super) read_at: Option<Instant>,
}

pub(super) async fn send(address: IpAddr, action: &Action, options: Options) -> Outcome {
    match follow(address, action, options).await {
        Ok(()) => Outcome::Passed,
        // This process has run out of sockets or memory.
        Err(error)
            if matches!(
                error.raw_os_error().map(Errno::from_raw),
                Some(
                    Errno::EMFILE
                        | Errno::ENFILE
                        | Errno::ENOBUFS
                        | Errno::ENOMEM
                        | Errno::EADDRNOTAVAIL
                )
            ) =>
        {
            Outcome::Skipped
        }
        Err(error) if error.raw_os_error().is_some() => Outcome::Failed(error.kind().to_string()),
        Err(error) => Outcome::Failed(error.to_string()),
    }
}

async fn follow(address: IpAddr, first: &Action, options: Options) -> io::Result<()> {
    let Options { follows_redirects, mut read_at } = options;
    let mut redirected = None;
    for _ in 0..MAX_REDIRECTS {
        let action = redirected.as_ref().unwrap_or(first);
        let location = exchange(address, action, read_at.take()).await?;
        redirected = location.and_then(|location| redirect::follow(action, address, &location));
        if !follows_redirects || redirected.is_none() {
            return Ok(());
        }
    }
    Err(io::Error::other(format!("stopped after {MAX_REDIRECTS} redirects")))
}

/// Returns the target of a redirect.
async fn exchange(
    address: IpAddr,
    action: &Action,
    read_at: Option<Instant>,
) -> io::Result<Option<String>> {
    let connect = |port: &u16| TcpStream::connect((address, *port));
    match action {
        Action::Exec(_) | Action::Sleep(_) => Err(io::Error::other("this is not a request")),
        Action::Tcp { port } => connect(port).await.map(|_| None),
        // Rare forms are boxed, because every task keeps this future.
        Action::AnyPort { first, others } => {
            let mut attempts = vec![Box::pin(connect(first))];
            for port in others {
                attempts.push(Box::pin(connect(port)));
            }
            select_ok(attempts).await.map(|_| None)
        }
        Action::Grpc { port, service } => {
            Box::pin(check_grpc(connect(port).await?, service)).await.map(|()| None)
        }
        Action::Http { is_tls, host, port, path, headers } => {
            let authority =
                host.clone().unwrap_or_else(|| SocketAddr::new(address, *port).to_string());
            let mut request = format!("GET {path} HTTP/1.1\r\nHost: {authority}\r\n");
            let defaults =
                [("User-Agent", "shoal-probe"), ("Accept", "*/*"), ("Connection", "close")];
            let defaults = defaults.into_iter().filter(|(name, _)| {
                !headers.iter().any(|header| header.0.eq_ignore_ascii_case(name))
            });
            for (name, value) in
                headers.iter().map(|(name, value)| (&**name, &**value)).chain(defaults)
            {
                request.extend([name, ": ", value, "\r\n"]);
            }
            request.push_str("\r\n");
            if !is_tls {
                return get(Connection::open((address, *port).into())?, &request, read_at).await;
            }
            let stream = connect(port).await?;
            let name = host.clone().and_then(|host| ServerName::try_from(host).ok());
            let secure =
                task_tls::connector()?.connect(name.unwrap_or_else(|| address.into()), stream);
            Box::pin(async { get(secure.await?, &request, None).await }).await
        }
    }
}

/// Needs only the status and the target of a redirect, so it avoids the cost of a complete HTTP client.
async fn get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
    read_at: Option<Instant>,
) -> io::Result<Option<String>> {
    stream.write_all(request.as_bytes()).await?;
    if let Some(at) = read_at {
        tokio::time::sleep_until(at).await;
    }
    let mut response = Vec::with_capacity(USUAL_RESPONSE_BYTES);
    let status = loop {
        match final_status(&response) {
            Some(status) => break status?,
            None if response.len() < MAX_RESPONSE_BYTES
                && stream.read_buf(&mut response).await? > 0 => {}
            None => return Err(io::Error::other("the connection closed without a response")),
        }
    };
    let is_redirect = matches!(status, 301..=303 | 307 | 308);
    let has_head = |response: &[u8]| {
        response.windows(3).any(|bytes| bytes == b"\n\r\n" || bytes.ends_with(b"\n\n"))
    };
    while is_redirect
        && !has_head(&response)
        && response.len() < MAX_RESPONSE_BYTES
        && stream.read_buf(&mut response).await? > 0
    {}
    // A server that streams, or ignores `Connection: close`, has passed all the same.
    let drain = async {
        while response.len() < MAX_RESPONSE_BYTES
            && matches!(stream.read_buf(&mut response).await, Ok(1..))
        {}
    };
    let _ = tokio::time::timeout(std::time::Duration::from_millis(10), drain).await;
    if (200..400).contains(&status) {
        Ok(if is_redirect { redirect::location(&response) } else { None })
    } else {
        Err(io::Error::other(format!("HTTP status {status}")))
    }
}

/// The status of the first response that is not informational. `None` if more bytes are needed.
fn final_status(mut response: &[u8]) -> Option<io::Result<u16>> {
    loop {
        let line = std::str::from_utf8(response.get(..STATUS_BYTES)?).unwrap_or_default();
        let status = line.strip_prefix("HTTP/1.").and_then(|rest| rest.get(2..)?.parse().ok());
        match status {
            None => return Some(Err(io::Error::other("the response is not HTTP"))),
            Some(100..200) => {
                response =
                    &response[response.windows(4).position(|bytes| bytes == b"\r\n\r\n")? + 4..]
            }
            Some(status) => return Some(Ok(status)),
        }
    }
}

async fn check_grpc(stream: TcpStream, service: &str) -> io::Result<()> {
    let uri = format!("http://{}/grpc.health.v1.Health/Check", stream.peer_addr()?);
    let request = hyper::Request::post(uri)
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let request = request.body(Full::new(health_request(service))).map_err(io::Error::other)?;
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    let _connection = AbortOnDropHandle::new(spawn_task(connection));
    let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(io::Error::other)?;
    // An error has no body, and then its status is in the head.
    let status = body.trailers().unwrap_or(&head.headers).get("grpc-status");
    match status.and_then(|value| value.to_str().ok()?.parse::<u8>().ok()) {
        Some(0) if body.to_bytes().starts_with(&SERVING) => Ok(()),
        Some(0) => Err(io::Error::other("the gRPC service is not serving")),
        Some(5) => Err(io::Error::other("the server does not know the gRPC service")),
        Some(12) => Err(io::Error::other("the server does not implement grpc.health.v1.Health")),
        Some(code) => Err(io::Error::other(format!("gRPC status {code}"))),
        None => Err(io::Error::other("the response is not gRPC")),
    }
}

/// A framed `HealthCheckRequest`, whose only field is the service's name.
fn health_request(service: &str) -> Bytes {
    let (mut message, mut length) = (vec![0x0a], service.len());
    while length >= 0x80 {
        message.push((length & 0x7f) as u8 | 0x80);
        length >>= 7;
    }
    message.push(length as u8);
    message.extend(service.as_bytes());
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use hyper::body::{Frame, Incoming};
    use tokio::net::TcpListener;

    use super::*;

    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    async fn listen() -> (TcpListener, u16) {
        let listener = TcpListener::bind((LOOPBACK, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        (listener, port)
    }

    fn failed(reason: &str) -> Outcome {
        Outcome::Failed(reason.to_owned())
    }

    async fn respond(mut stream: impl AsyncRead + AsyncWrite + Unpin, response: &str) -> String {
        let mut request = Vec::with_capacity(1_000);
        stream.read_buf(&mut request).await.unwrap();
        stream.write_all(response.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        String::from_utf8(request).unwrap()
    }

    #[tokio::test]
    async fn http_passes_with_a_final_status_below_400() {
        let (listener, port) = listen().await;
        let headers = vec![("accept".to_owned(), "text/plain".to_owned())];
        let action = Action::Http {
            is_tls: false,
            host: Some("shop".into()),
            port,
            path: "/ok".into(),
            headers,
        };
        for (response, expected) in [
            ("HTTP/1.0 302 Found\r\nLocation: /gone\r\n\r\n", Outcome::Passed),
            ("HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 503 No\r\n\r\n", failed("HTTP status 503")),
            ("SSH-2.0-OpenSSH\r\n", failed("the response is not HTTP")),
            ("", failed("the connection closed without a response")),
        ] {
            let server = async { respond(listener.accept().await.unwrap().0, response).await };
            let (outcome, request) =
                tokio::join!(send(LOOPBACK, &action, Options::default()), server);
            assert_eq!(outcome, expected);
            assert!(
                request.starts_with("GET /ok HTTP/1.1\r\nHost: shop\r\naccept: text/plain\r\n"),
                "{request}"
            );
            assert!(!request.contains("*/*"), "{request}");
        }
        let server = async {
            respond(
                listener.accept().await.unwrap().0,
                "HTTP/1.1 302 Found\r\nlocation: /db\r\n\r\n",
            )
            .await;
            respond(listener.accept().await.unwrap().0, "HTTP/1.1 500 No\r\n\r\n").await
        };
        let options = Options { follows_redirects: true, read_at: Some(Instant::now()) };
        let (outcome, request) = tokio::join!(send(LOOPBACK, &action, options), server);
        assert_eq!((outcome, &request[..8]), (failed("HTTP status 500"), "GET /db "));
        assert_eq!(
            send(LOOPBACK, &Action::Tcp { port }, Options::default()).await,
            Outcome::Passed
        );
    }

    #[tokio::test]
    async fn any_open_port_is_enough() {
        let (_listener, open) = listen().await;
        // A socket that is bound and does not listen refuses connections.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((LOOPBACK, 0).into()).unwrap();
        let closed = socket.local_addr().unwrap().port();
        for (first, other, expected) in [
            (closed, open, Outcome::Passed),
            (open, closed, Outcome::Passed),
            (closed, closed, failed("connection refused")),
        ] {
            let action = Action::AnyPort { first, others: vec![other] };
            assert_eq!(send(LOOPBACK, &action, Options::default()).await, expected);
        }
    }

    #[tokio::test]
    async fn https_accepts_a_self_signed_certificate() {
        let (listener, port) = listen().await;
        let issued = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap();
        let key =
            rustls::pki_types::PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
        let provider = shoal_system::tls::provider();
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap();
        let config = config
            .with_no_client_auth()
            .with_single_cert(vec![issued.cert.der().clone()], key)
            .unwrap();
        let server = async {
            let stream = tokio_rustls::TlsAcceptor::from(Arc::new(config))
                .accept(listener.accept().await.unwrap().0);
            respond(stream.await.unwrap(), "HTTP/1.1 204 No Content\r\n\r\n").await
        };
        let action =
            Action::Http { is_tls: true, host: None, port, path: "/".into(), headers: Vec::new() };
        assert_eq!(
            tokio::join!(send(LOOPBACK, &action, Options::default()), server).0,
            Outcome::Passed
        );
    }

    #[tokio::test]
    async fn grpc_passes_only_if_the_service_is_serving() {
        let (listener, port) = listen().await;
        let handle = |request: hyper::Request<Incoming>| async {
            assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
            let (status, code) = match &request.into_body().collect().await.unwrap().to_bytes()[..]
            {
                b"\0\0\0\0\x04\x0a\x02up" => (1, "0"),
                b"\0\0\0\0\x06\x0a\x04down" => (2, "0"),
                _ => (0, "5"),
            };
            let trailers =
                [(hyper::header::HeaderName::from_static("grpc-status"), code.parse().unwrap())];
            let frames = [
                Frame::data(Bytes::from(vec![0, 0, 0, 0, 2, 8, status])),
                Frame::trailers(trailers.into_iter().collect()),
            ];
            let body = http_body_util::StreamBody::new(futures_util::stream::iter(
                frames.map(Ok::<_, Infallible>),
            ));
            Ok::<_, Infallible>(hyper::Response::new(body))
        };
        let _server = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(
                    server
                        .serve_connection(TokioIo::new(stream), hyper::service::service_fn(handle)),
                );
            }
        }));
        for (service, expected) in [
            ("up", Outcome::Passed),
            ("down", failed("the gRPC service is not serving")),
            ("typo", failed("the server does not know the gRPC service")),
        ] {
            assert_eq!(
                send(LOOPBACK, &Action::Grpc { port, service: service.into() }, Options::default())
                    .await,
                expected
            );
        }
    }
}
