//! The `compress` middleware: which responses it changes, their headers, and that it holds no part of a stream back.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::convert::Infallible;
use std::io::{Read, Write};
use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use shoal_network::http::HttpIngress;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::http_routes::{TIMEOUT, at, config, routed, start, with_middlewares};

/// Starts an ingress that compresses. The test answers its requests on the listener.
async fn start_compressing(test: u8) -> (HttpIngress, SocketAddr, TcpListener) {
    let listener = TcpListener::bind((at(test, 1), 0)).await.unwrap();
    let route = routed("web", "Host(`a`)", listener.local_addr().unwrap().port(), &[at(test, 1)]);
    let (http, _, addr) =
        start(config(vec![with_middlewares(route, &[("a.compress", "true")])])).await;
    (http, addr, listener)
}

/// Sends a request for the host `a`, and returns the response once its head has arrived.
pub(crate) async fn fetch(
    addr: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
) -> Response<Incoming> {
    let stream = TokioIo::new(TcpStream::connect(addr).await.unwrap());
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let mut request = Request::builder().method(method).uri(path).header("host", "a");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Empty::<Bytes>::new()).unwrap();
    timeout(TIMEOUT, sender.send_request(request)).await.unwrap().unwrap()
}

fn page(length: usize) -> String {
    let mut text = String::from_iter((0..length / 2).map(|line| format!("{line}\n")));
    text.truncate(length);
    text
}

/// Responds to `/STATUS/LENGTH`, with a header `NAME` for each header `Reply-NAME` of the request.
async fn respond(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let (status, length) = request.uri().path()[1..].split_once('/').unwrap();
    let mut response =
        Response::builder().status(status).header("etag", "\"1\"").header("accept-ranges", "bytes");
    for (name, value) in request.headers() {
        if let Some(name) = name.as_str().strip_prefix("reply-") {
            response = response.header(name, value);
        }
    }
    Ok(response.body(Full::from(page(length.parse().unwrap()))).unwrap())
}

fn serve_pages(listener: TcpListener) {
    tokio::spawn(async move {
        loop {
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            let server = hyper::server::conn::http1::Builder::new();
            tokio::spawn(server.serve_connection(stream, service_fn(respond)));
        }
    });
}

#[tokio::test]
async fn a_compressed_response_decodes_to_the_original_and_promises_no_ranges() {
    let (_http, addr, listener) = start_compressing(70).await;
    serve_pages(listener);
    for (accepted, encoding) in [("gzip, br, zstd", "zstd"), ("zstd;q=0.5, gzip", "gzip")] {
        let response = fetch(addr, "GET", "/200/300000", &[("accept-encoding", accepted)]).await;
        let headers = response.headers().clone();
        assert_eq!(headers["content-encoding"], encoding);
        assert!(
            headers["vary"] == "Accept-Encoding" && headers["etag"] == "W/\"1\"",
            "{headers:?}"
        );
        assert!(!headers.contains_key("accept-ranges"), "{headers:?}");
        let body = timeout(TIMEOUT, response.collect()).await.unwrap().unwrap().to_bytes();
        let mut decoder: Box<dyn Read> = match encoding {
            "gzip" => Box::new(flate2::read::GzDecoder::new(&body[..])),
            _ => Box::new(zstd::Decoder::new(&body[..]).unwrap()),
        };
        let mut decoded = String::new();
        decoder.read_to_string(&mut decoded).unwrap();
        assert!(decoded == page(300_000) && body.len() < 200_000, "{encoding}: {}", body.len());
    }
    for tag in ["W/\"1\"", "\"1\""] {
        let headers = [("accept-encoding", "gzip"), ("if-none-match", tag)];
        let response = fetch(addr, "GET", "/304/0", &headers).await;
        assert_eq!(response.headers()["etag"], tag);
        assert!(!response.headers().contains_key("content-encoding"));
    }
}

#[tokio::test]
async fn responses_that_must_not_change_are_only_marked_for_caches() {
    let (_http, addr, listener) = start_compressing(71).await;
    serve_pages(listener);
    for (method, status, length, header) in [
        ("GET", 200, 1_023, ("reply-content-type", "text/html")),
        ("HEAD", 200, 2_000, ("reply-content-type", "text/html")),
        ("GET", 206, 2_000, ("reply-content-range", "bytes 0-1999/5000")),
        ("GET", 200, 2_000, ("reply-content-encoding", "br")),
        ("GET", 200, 2_000, ("reply-cache-control", "public, No-Transform")),
        ("GET", 200, 2_000, ("cache-control", "no-transform")),
        ("GET", 200, 2_000, ("reply-content-type", "image/png")),
        ("GET", 200, 2_000, ("reply-content-type", "text/event-stream")),
        ("POST", 200, 2_000, ("content-type", "application/grpc")),
    ] {
        let path = format!("/{status}/{length}");
        let response = fetch(addr, method, &path, &[("accept-encoding", "gzip"), header]).await;
        let headers = response.headers().clone();
        let context = format!("{method} {path} with {header:?}: {headers:?}");
        assert!(headers["vary"] == "Accept-Encoding" && headers["etag"] == "\"1\"", "{context}");
        assert_eq!(headers["content-length"], length.to_string(), "{context}");
        let body = response.collect().await.unwrap().to_bytes();
        assert!(method == "HEAD" || body == page(length), "{context}");
    }
    let response = fetch(addr, "GET", "/200/2000", &[("reply-vary", "accept-encoding")]).await;
    assert!(!response.headers().contains_key("content-encoding"));
    assert_eq!(response.headers().get_all("vary").iter().count(), 1);
}

/// Reads the head of one request, and sends this head of a response.
async fn accept_with(listener: &TcpListener, response: &str) -> TcpStream {
    let (mut stream, mut head) = (listener.accept().await.unwrap().0, Vec::new());
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    stream.write_all(response.as_bytes()).await.unwrap();
    stream
}

/// Decodes as much of an unfinished body as possible.
fn decode_part(encoding: &str, bytes: &[u8]) -> Vec<u8> {
    if encoding == "gzip" {
        let mut decoder = flate2::write::GzDecoder::new(Vec::new());
        decoder.write_all(bytes).and_then(|()| decoder.flush()).unwrap();
        return decoder.get_ref().clone();
    }
    let mut decoder = zstd::stream::write::Decoder::new(Vec::new()).unwrap();
    decoder.write_all(bytes).and_then(|()| decoder.flush()).unwrap();
    decoder.into_inner()
}

#[tokio::test]
async fn each_chunk_arrives_before_the_next_is_sent_and_a_break_is_passed_on() {
    let (_http, addr, listener) = start_compressing(72).await;
    for encoding in ["gzip", "zstd"] {
        let headers = [("accept-encoding", encoding)];
        let (mut response, mut replica) = tokio::join!(
            fetch(addr, "GET", "/", &headers),
            accept_with(&listener, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n")
        );
        assert_eq!(response.headers()["content-encoding"], encoding);
        let (mut sent, mut received) = (String::new(), Vec::new());
        for chunk in ["one", "two"] {
            replica.write_all(format!("3\r\n{chunk}\r\n").as_bytes()).await.unwrap();
            sent.push_str(chunk);
            loop {
                let frame = timeout(TIMEOUT, response.frame()).await.unwrap().unwrap().unwrap();
                received.extend_from_slice(frame.data_ref().unwrap());
                if decode_part(encoding, &received) == sent.as_bytes() {
                    break;
                }
            }
        }
        drop(replica);
        assert!(timeout(TIMEOUT, response.collect()).await.unwrap().is_err(), "{encoding}");
    }
}

#[tokio::test]
async fn an_upgraded_connection_is_left_alone() {
    let (_http, addr, listener) = start_compressing(73).await;
    let headers =
        [("accept-encoding", "gzip"), ("connection", "upgrade"), ("upgrade", "websocket")];
    let accepted =
        "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
    let (response, _replica) =
        tokio::join!(fetch(addr, "GET", "/", &headers), accept_with(&listener, accepted));
    assert_eq!(response.status(), 101);
    let headers = response.headers();
    assert!(
        !headers.contains_key("content-encoding") && !headers.contains_key("vary"),
        "{headers:?}"
    );
}
