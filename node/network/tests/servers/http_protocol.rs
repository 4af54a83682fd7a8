//! The HTTP ingress between protocols: HTTP/2 clients, HTTPS replicas, body limits, and which requests count as open.
//! The real-host test `http_nginx` covers the syntax of HTTP/1.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::Request;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::PrivateKeyDer;
use shoal_model::spec::routes::Scheme;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::http_clients::start_behind;
use crate::http_routes::{
    Replica, TIMEOUT, at, config, free_port, request, routed, send, start, with_middlewares,
};

/// Sends raw bytes, and returns everything that arrives until the connection closes.
pub(crate) async fn exchange(addr: SocketAddr, request: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(addr).await.unwrap(), String::new());
    stream.write_all(request.as_bytes()).await.unwrap();
    timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    response
}

async fn connect_http2(addr: SocketAddr) -> http2::SendRequest<Empty<Bytes>> {
    let stream = TokioIo::new(TcpStream::connect(addr).await.unwrap());
    let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

#[tokio::test]
async fn http2_cookies_are_joined_and_head_gets_no_body() {
    let port = free_port(32).await;
    let replica = Replica::start(at(32, 1), port).await;
    let (_http, _config, addr) =
        start(config(vec![routed("web", "Host(`a`)", port, &[replica.address])])).await;
    let mut sender = connect_http2(addr).await;
    let cookies: Vec<String> = (0..110).map(|number| format!("c{number}=x")).collect();
    let get =
        cookies.iter().fold(Request::get("http://a/"), |get, cookie| get.header("cookie", cookie));
    let response = sender.send_request(get.body(Empty::new()).unwrap()).await.unwrap();
    let seen = response.collect().await.unwrap().to_bytes();
    assert!(String::from_utf8_lossy(&seen).contains(&cookies.join("; ")), "{seen:?}");
    let response =
        sender.send_request(Request::head("http://b/").body(Empty::new()).unwrap()).await.unwrap();
    assert_eq!(response.collect().await.unwrap().to_bytes(), "");
}

#[tokio::test]
async fn https_replicas_may_have_any_certificate_and_only_tls_1_2() {
    let port = free_port(33).await;
    let plain = Replica::start(at(33, 1), port).await;
    let listener = TcpListener::bind((at(33, 2), port)).await.unwrap();
    let issued = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
    let provider = shoal_system::tls::provider();
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS12])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key)
        .unwrap();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream =
            tokio_rustls::TlsAcceptor::from(Arc::new(tls)).accept(stream).await.unwrap();
        let mut inner = TcpStream::connect((at(33, 1), port)).await.unwrap();
        tokio::io::copy_bidirectional(&mut stream, &mut inner).await
    });
    let mut routes = vec![
        routed("a", "Host(`a`)", port, &[at(33, 2)]),
        routed("b", "Host(`b`)", port, &[plain.address]),
    ];
    routes.iter_mut().for_each(|routed| routed.route.scheme = Scheme::Https);
    let (_http, _config, addr) = start(config(routes)).await;
    for (host, expected) in [("a", "hello"), ("b", "the TLS handshake\n")] {
        let (_, body) = send(addr, request("POST", host, "/", "hello")).await;
        assert!(body.ends_with(expected), "{body}");
    }
}

#[tokio::test]
async fn bodies_are_limited_with_and_without_a_length() {
    let port = free_port(34).await;
    let replica = Replica::start(at(34, 1), port).await;
    let limited = |rule, label| {
        with_middlewares(routed("web", rule, port, &[replica.address]), &[(label, "4")])
    };
    let routes = vec![
        limited("Host(`a`)", "a.buffering.maxRequestBodyBytes"),
        limited("Host(`b`)", "a.buffering.maxResponseBodyBytes"),
    ];
    let (_http, _config, addr) = start(config(routes)).await;
    for (host, rest, status) in [
        ("a", "Content-Length: 4\r\n\r\n1234", "200"),
        ("a", "Content-Length: 5\r\nExpect: 100-continue\r\n\r\n", "413"),
        ("a", "Transfer-Encoding: chunked\r\n\r\n4\r\n1234\r\n0\r\n\r\n", "200"),
        ("a", "Transfer-Encoding: chunked\r\n\r\n4\r\n1234\r\n1\r\n5\r\n0\r\n\r\n", "413"),
        ("b", "\r\n", "500"),
    ] {
        let response = exchange(
            addr,
            &format!("POST / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{rest}"),
        )
        .await;
        assert_eq!(response.split(' ').nth(1), Some(status), "{rest}: {response}");
    }
}

#[tokio::test]
async fn a_download_keeps_a_replica_busy_but_an_endless_stream_does_not() {
    let port = free_port(35).await;
    let listener = TcpListener::bind((at(35, 1), port)).await.unwrap();
    for (head, busy) in [
        ("200 OK\r\nContent-Length: 9", 1),
        ("200 OK\r\nContent-Type: text/event-stream", 0),
        ("101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo", 0),
    ] {
        let (http, _config, addr) =
            start(config(vec![routed("web", "Host(`a`)", port, &[at(35, 1)])])).await;
        let mut client = TcpStream::connect(addr).await.unwrap();
        client
            .write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
            .await
            .unwrap();
        let (mut replica, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
        replica.read_u8().await.unwrap();
        assert_eq!(http.requests().replicas.busy(), [at(35, 1)].into());
        replica.write_all(format!("HTTP/1.1 {head}\r\n\r\n").as_bytes()).await.unwrap();
        timeout(TIMEOUT, client.read_u8()).await.unwrap().unwrap();
        assert_eq!(http.requests().replicas.busy().len(), busy, "{head}");
    }
}

#[tokio::test]
async fn a_namespace_cannot_hold_all_requests() {
    let crowd = Crowd { namespace: Some("shop"), requests: 5_100, addresses: 51 };
    crowd.expect_refusal("namespace has too many open requests", OTHER_TEAM).await;
}

#[tokio::test]
async fn a_client_cannot_hold_all_requests_of_a_namespace() {
    let crowd = Crowd { namespace: Some("shop"), requests: 1_300, addresses: 1 };
    crowd.expect_refusal("client address has too many open requests", SAME_TEAM).await;
}

#[tokio::test]
async fn a_client_cannot_hold_all_requests_of_the_node() {
    let crowd = Crowd { namespace: None, requests: 2_600, addresses: 1 };
    crowd.expect_refusal("client address has too many open requests on this node", SAME_TEAM).await;
}

/// The hosts of two services that respond at once.
const OTHER_TEAM: &str = "s6";
const SAME_TEAM: &str = "s7";

/// Visitors of six sleeping services, each of which holds up to 1,000 requests.
struct Crowd {
    namespace: Option<&'static str>,
    requests: usize,
    addresses: usize,
}

impl Crowd {
    /// Expects the `refusal`, and that another client still reaches the host `spared`.
    async fn expect_refusal(self, refusal: &str, spared: &'static str) {
        let routes = (0..8).map(|number| {
            let host = format!("s{number}");
            let mut route = routed("web", &format!("Host(`{host}`)"), 80, &[]);
            (route.service.0, route.holds_requests) = (number, number < 6);
            let namespace = if host == OTHER_TEAM { Some("blog") } else { self.namespace };
            route.namespace = namespace.map(str::to_owned);
            route
        });
        let (http, addr) = start_behind("127.0.0.1", "", &Vec::from_iter(routes)).await;
        let (mut senders, mut pending) = (Vec::new(), tokio::task::JoinSet::new());
        for connection in 0..self.requests / 100 {
            let mut sender = connect_http2(addr).await;
            for number in 0..100 {
                let get = Request::get(format!("http://s{}/", connection % 6))
                    .header("x-forwarded-for", format!("192.0.2.{}", number % self.addresses));
                pending.spawn(sender.send_request(get.body(Empty::new()).unwrap()));
            }
            senders.push(sender);
        }
        let first = pending.join_next().await.unwrap().unwrap().unwrap();
        let text = first.collect().await.unwrap().to_bytes();
        assert!(String::from_utf8_lossy(&text).contains(refusal), "{text:?}");
        assert!(http.requests().refused_requests().contains_key("web"));
        let (_, text) = send(addr, request("GET", spared, "/", "")).await;
        assert!(text.contains("has no ready replica"), "{text}");
    }
}
