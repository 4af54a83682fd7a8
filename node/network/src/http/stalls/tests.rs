//! Clients that stall, and clients that wait, against the whole proxy. The clock is paused once a request has reached the
//! replica, so minutes pass at once. The client's link is a pipe in memory, and the replica has a real socket.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::net::Ipv4Addr;

use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http2;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{pause, resume, timeout};

use super::*;
use crate::http::forward::Forwarder;
use crate::http::forward::tests::forwarder_to;
use crate::http::timeouts::ConnectionTimer;
use crate::http::{ClientConnection, IDLE_TIMEOUT, serve};
use crate::limits::ConnectionLimiter;

const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
const ENDLESS: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n";
const SWITCHING: &str = "HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
const LONG: Duration = Duration::from_secs(600);

struct Proxy {
    forwarder: Arc<Forwarder>,
    replicas: TcpListener,
}

impl Proxy {
    async fn start() -> Self {
        Self::with_scheme(Scheme::Http).await
    }

    async fn with_scheme(scheme: Scheme) -> Self {
        let replicas = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let forwarder = Arc::new(forwarder_to(replicas.local_addr().unwrap().port(), scheme));
        Self { forwarder, replicas }
    }

    async fn connect(&self) -> DuplexStream {
        let (near, far) = duplex(16 * 1024);
        let (limiter, client) = (Arc::new(ConnectionLimiter::new()), Ipv4Addr::LOCALHOST.into());
        let permit = Arc::new(limiter.assign(limiter.acquire().await.unwrap(), client).unwrap());
        let timer = Arc::new(ConnectionTimer::new(IDLE_TIMEOUT, limiter));
        let connection = ClientConnection { client, permit, timer };
        tokio::spawn(serve(far, connection, false, self.forwarder.clone()));
        near
    }

    /// Accepts the next request as the replica, and responds with `head`.
    async fn accept(&self, head: &str) -> TcpStream {
        let (mut replica, _) = self.replicas.accept().await.unwrap();
        read_head(&mut replica).await;
        replica.write_all(head.as_bytes()).await.unwrap();
        replica
    }

    /// Sends a request, and returns the sockets of the client and of the replica.
    async fn open(&self, request: &str, response: &str) -> (DuplexStream, TcpStream) {
        let mut client = self.connect().await;
        client.write_all(request.as_bytes()).await.unwrap();
        (client, self.accept(response).await)
    }

    async fn connect_http2(&self) -> http2::SendRequest<Empty<Bytes>> {
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(1024)
            .handshake(TokioIo::new(self.connect().await))
            .await
            .unwrap();
        tokio::spawn(connection);
        sender
    }

    async fn open_stream(
        &self,
        sender: &mut http2::SendRequest<Empty<Bytes>>,
        response: &str,
    ) -> (Response<Incoming>, TcpStream) {
        let request = Request::get("http://a/").body(Empty::new()).unwrap();
        let (response, replica) = tokio::join!(sender.send_request(request), self.accept(response));
        (response.unwrap(), replica)
    }

    fn open_requests(&self) -> usize {
        self.forwarder.limiter.open()
    }
}

async fn read_head(stream: &mut (impl AsyncReadExt + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

/// Sends data until the proxy closes the connection.
async fn flood(mut replica: TcpStream) {
    while replica.write_all(&[b'x'; 64 * 1024]).await.is_ok() {}
}

/// Lets virtual time pass. Real sockets are polled between its steps.
async fn pass(time: Duration) {
    pause();
    for _ in 0..time.as_secs() * 10 {
        sleep(Duration::from_millis(100)).await;
    }
    resume();
}

#[tokio::test]
async fn an_upload_may_be_slow_but_gets_408_when_it_stalls() {
    for method in ["POST", "PUT"] {
        let proxy = Proxy::start().await;
        let request = format!("{method} / HTTP/1.1\r\nhost: a\r\ncontent-length: 99\r\n\r\n");
        let (mut client, mut replica) = proxy.open(&request, "").await;
        for byte in 0..5 {
            pass(STALL_TIMEOUT / 4).await;
            client.write_u8(byte).await.unwrap();
            assert_eq!(replica.read_u8().await.unwrap(), byte);
        }
        pass(STALL_TIMEOUT).await;
        let mut response = String::new();
        timeout(STALL_TIMEOUT / 2, client.read_to_string(&mut response)).await.unwrap().unwrap();
        assert!(response.starts_with("HTTP/1.1 408"), "{response}");
        assert_eq!(replica.read(&mut [0]).await.unwrap_or(0), 0);
    }
}

#[tokio::test]
async fn a_reader_may_be_slow_but_is_dropped_when_it_stalls() {
    for response in [ENDLESS, SWITCHING] {
        let proxy = Proxy::start().await;
        let (mut client, replica) = proxy.open(GET, response).await;
        let flooding = tokio::spawn(flood(replica));
        for _ in 0..5 {
            client.read_exact(&mut [0; 32 * 1024]).await.unwrap();
            pass(STALL_TIMEOUT / 4).await;
        }
        assert!(!flooding.is_finished());
        pass(STALL_TIMEOUT).await;
        timeout(STALL_TIMEOUT / 2, flooding).await.unwrap().unwrap();
        assert_eq!(proxy.open_requests(), 0);
    }
}

#[tokio::test]
async fn clients_that_wait_for_the_server_stay() {
    for (request, early, late) in
        [(GET, "", CHUNKED), (GET, CHUNKED, "1\r\nx\r\n"), (GET, SWITCHING, "x")]
    {
        let proxy = Proxy::start().await;
        let (mut client, mut replica) = proxy.open(request, early).await;
        if !early.is_empty() {
            read_head(&mut client).await;
        }
        pass(LONG).await;
        assert_eq!(proxy.open_requests(), 1, "{request}{early}");
        replica.write_all(late.as_bytes()).await.unwrap();
        let mut received = vec![0; late.len().min("HTTP/1.1 200".len())];
        client.read_exact(&mut received).await.unwrap();
        assert!(late.as_bytes().starts_with(&received), "{request}{early}{received:?}");
    }
}

#[tokio::test]
async fn a_silent_grpc_call_stays_only_on_an_h2c_route() {
    let call = "POST / HTTP/1.1\r\nhost: a\r\ncontent-type: application/grpc\r\ntransfer-encoding: chunked\r\n\r\n";
    let proxy = Proxy::start().await;
    let _sockets = proxy.open(call, "").await;
    pass(2 * STALL_TIMEOUT).await;
    assert_eq!(proxy.open_requests(), 0);

    let proxy = Proxy::with_scheme(Scheme::H2c).await;
    let mut client = proxy.connect().await;
    client.write_all(call.as_bytes()).await.unwrap();
    let (replica, _) = proxy.replicas.accept().await.unwrap();
    let (sender, mut calls) = tokio::sync::mpsc::unbounded_channel();
    let hold = hyper::service::service_fn(move |request| {
        sender.send(request).unwrap();
        std::future::pending::<Result<Response<Empty<Bytes>>, Stalled>>()
    });
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::spawn(server.serve_connection(TokioIo::new(replica), hold));
    let _call = calls.recv().await.unwrap();
    pass(2 * STALL_TIMEOUT).await;
    assert_eq!(proxy.open_requests(), 1);
}

#[tokio::test]
async fn a_head_just_above_the_limit_gets_431() {
    for (bytes, status) in [(60_000, "404"), (66_000, "431"), (100_000, "431")] {
        let mut client = Proxy::start().await.connect().await;
        let request = format!("GET / HTTP/1.1\r\nhost: b\r\nx: {}\r\n\r\n", "x".repeat(bytes));
        // The proxy may close the connection before it has read everything.
        let _ = client.write_all(request.as_bytes()).await;
        let head = read_head(&mut client).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{bytes}: {head}");
    }
}

#[tokio::test]
async fn a_stalled_http2_stream_is_reset_and_its_neighbour_stays() {
    let proxy = Proxy::start().await;
    let mut sender = proxy.connect_http2().await;
    let (mut events, mut publisher) = proxy.open_stream(&mut sender, CHUNKED).await;
    let (download, replica) = proxy.open_stream(&mut sender, ENDLESS).await;
    let flooding = tokio::spawn(flood(replica));
    pass(STALL_TIMEOUT / 4).await;
    assert_eq!(proxy.open_requests(), 2);
    pass(STALL_TIMEOUT).await;
    timeout(STALL_TIMEOUT / 2, flooding).await.unwrap().unwrap();
    assert!(download.collect().await.is_err());
    pass(LONG).await;
    assert_eq!(proxy.open_requests(), 1);
    publisher.write_all(b"1\r\nx\r\n").await.unwrap();
    assert_eq!(events.frame().await.unwrap().unwrap().into_data().unwrap(), "x");
}

#[tokio::test]
async fn an_http2_stream_waits_while_the_client_reads_another() {
    let proxy = Proxy::start().await;
    let mut sender = proxy.connect_http2().await;
    let (mut read, first) = proxy.open_stream(&mut sender, ENDLESS).await;
    let (_unread, second) = proxy.open_stream(&mut sender, ENDLESS).await;
    let flooding = [tokio::spawn(flood(first)), tokio::spawn(flood(second))];
    // Each read is far smaller than a frame of the replica.
    for _ in 0..8 {
        read.frame().await.unwrap().unwrap();
        pass(STALL_TIMEOUT / 4).await;
    }
    assert!(flooding.iter().all(|task| !task.is_finished()));
}

#[tokio::test]
async fn a_request_is_open_until_its_last_frame_is_read_or_has_stalled() {
    let proxy = Proxy::start().await;
    let mut sender = proxy.connect_http2().await;
    let head = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 4000\r\n\r\n";
    let whole = head.to_owned() + &"x".repeat(4000);
    let (read, _first) = proxy.open_stream(&mut sender, &whole).await;
    let (unread, _second) = proxy.open_stream(&mut sender, &whole).await;
    pass(Duration::from_secs(1)).await;
    assert_eq!(proxy.open_requests(), 2);
    assert_eq!(read.collect().await.unwrap().to_bytes().len(), 4000);
    assert_eq!(proxy.open_requests(), 1);
    pass(STALL_TIMEOUT + Duration::from_secs(10)).await;
    assert_eq!(proxy.open_requests(), 0);
    assert!(unread.collect().await.is_err());
}
