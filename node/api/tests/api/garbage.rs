//! Misbehaving clients that send malformed, oversized, slow or no requests. They are rejected, and other clients are
//! still served.

use serde_json::json;
use shoal_api::listen::{ApiSocket, BindError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::server::{HttpResponse, Server, TIMEOUT, raw};

async fn still_serves(server: &Server) {
    assert_eq!(server.get("/nodes").await.status, 200);
}

#[tokio::test]
async fn malformed_requests_do_not_affect_other_clients() {
    let server = Server::start().await;
    for bytes in [
        b"\0\x01\x02\xff\xfe garbage\r\n\r\n".to_vec(),
        b"GET / HTTP/9.9\r\n\r\n".to_vec(),
        vec![b'A'; 1 << 20],
        b"GET /services HTTP/1.1\r\nHost: d\r\nContent-Length: -5\r\n\r\n".to_vec(),
        [b"GET / HTTP/1.1\r\n".to_vec(), b"X: y\r\n".repeat(5000), b"\r\n".to_vec()].concat(),
    ] {
        raw(&server.socket, bytes).await;
        still_serves(&server).await;
    }
}

#[tokio::test]
async fn invalid_json_bodies_get_a_400() {
    let server = Server::start().await;
    for body in ["", "{", "[1]", "null", "5", "\u{0}", &"[".repeat(10_000)] {
        let response = server.send("POST", "/services/create", body).await;
        assert_eq!(response.status, 400, "{body:.20}");
        response.message();
    }
    // Not UTF-8, and odd paths.
    let mut bytes = b"POST /services/create HTTP/1.1\r\nHost: d\r\nConnection: close\r\nContent-Length: 2\r\n\r\n".to_vec();
    bytes.extend_from_slice(&[0xff, 0xfe]);
    assert_eq!(HttpResponse::parse(&raw(&server.socket, bytes).await).status, 400);
    for path in ["/services/%ff%fe", "/services/%2e%2e%2f", "/services?filters=%ff", "//", "/v1.41"]
    {
        assert!(server.get(path).await.status >= 400, "{path}");
    }
    still_serves(&server).await;
}

#[tokio::test]
async fn endless_body_is_rejected_at_the_limit() {
    let server = Server::start().await;
    let mut stream = UnixStream::connect(&server.socket).await.unwrap();
    stream
        .write_all(
            b"POST /services/create HTTP/1.1\r\nHost: d\r\nTransfer-Encoding: chunked\r\n\r\n",
        )
        .await
        .unwrap();
    let chunk = [b"10000\r\n".to_vec(), vec![b' '; 0x10000], b"\r\n".to_vec()].concat();
    let mut sent = 0_u64;
    // Send until the server stops reading, which must happen long before a gigabyte.
    while stream.write_all(&chunk).await.is_ok() {
        sent += 0x10000;
        assert!(sent < 64 << 20, "the server does not stop reading");
        let mut peeked = [0; 12];
        if let Ok(12) = stream.try_read(&mut peeked) {
            assert_eq!(&peeked, b"HTTP/1.1 413");
            break;
        }
    }
    still_serves(&server).await;
}

#[tokio::test]
async fn oversized_content_length_is_rejected_early() {
    let server = Server::start().await;
    let head = b"POST /services/create HTTP/1.1\r\nHost: d\r\nContent-Length: 1073741824\r\n\r\n";
    let mut stream = UnixStream::connect(&server.socket).await.unwrap();
    stream.write_all(head).await.unwrap();
    // None of the body is sent.
    let mut start = [0; 12];
    tokio::time::timeout(TIMEOUT, stream.read_exact(&mut start))
        .await
        .expect("a response")
        .unwrap();
    assert_eq!(&start, b"HTTP/1.1 413");
    still_serves(&server).await;
}

#[tokio::test]
async fn a_body_of_very_many_values_is_rejected_on_every_route() {
    let server = Server::start().await;
    let body = serde_json::json!({"Name": "x", "x": vec![[0]; 110_000]});
    for path in [
        "/services/create",
        "/secrets/create",
        "/networks/create",
        "/volumes/create",
        "/containers/create",
        "/swarm/init",
        "/shoal/v1/users",
        "/shoal/v1/restore/holds",
    ] {
        let response = server.post(path, &body).await;
        assert_eq!(response.status, 413, "{path}: {response:?}");
    }
    // Commas in strings are not values.
    let labels = serde_json::json!({"Name": "x", "Labels": {"a": ",".repeat(300_000)}});
    assert_ne!(server.post("/secrets/create", &labels).await.status, 413);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_concurrent_requests_succeed() {
    let server = Server::start().await;
    let request = || raw(&server.socket, b"GET /services?status=true HTTP/1.0\r\n\r\n".to_vec());
    let responses = futures_util::future::join_all((0..1000).map(|_| request())).await;
    for bytes in responses {
        assert_eq!(HttpResponse::parse(&bytes).status, 200);
    }
    still_serves(&server).await;
}

#[tokio::test]
async fn unused_body_is_read_before_responding() {
    let server = Server::start().await;
    let mut stream = UnixStream::connect(&server.socket).await.unwrap();
    stream
        .write_all(b"POST /services/nope/update?version=1 HTTP/1.1\r\nHost: d\r\nContent-Length: 400000\r\n\r\n")
        .await
        .unwrap();
    // A client that is still sending must not be disconnected, or it would never see the 404.
    for _ in 0..400 {
        stream.write_all(&[b' '; 1000]).await.unwrap();
        tokio::task::yield_now().await;
    }
    let mut start = [0; 12];
    tokio::time::timeout(TIMEOUT, stream.read_exact(&mut start)).await.unwrap().unwrap();
    assert_eq!(&start, b"HTTP/1.1 404");
}

#[tokio::test]
async fn idle_clients_do_not_block_others() {
    let server = Server::start().await;
    let mut idle = Vec::new();
    for _ in 0..50 {
        let mut stream = UnixStream::connect(&server.socket).await.unwrap();
        stream.write_all(b"GET /nodes HT").await.unwrap();
        idle.push(stream);
    }
    still_serves(&server).await;
}

#[tokio::test]
async fn too_many_connections_get_a_503() {
    let server = Server::start().await;
    let mut open = Vec::new();
    for _ in 0..shoal_api::listen::MAX_CONNECTIONS {
        open.push(UnixStream::connect(&server.socket).await.unwrap());
    }
    let mut bytes = Vec::new();
    let mut one_more = UnixStream::connect(&server.socket).await.unwrap();
    tokio::time::timeout(TIMEOUT, one_more.read_to_end(&mut bytes)).await.unwrap().unwrap();
    let response = HttpResponse::parse(&bytes);
    assert_eq!(response.status, 503);
    assert!(response.message().contains("too many connections"));
    assert_eq!(response.header("content-length"), Some(response.body.len().to_string().as_str()));
    drop(open);
    let freed = async {
        while raw(&server.socket, b"GET /nodes HTTP/1.0\r\n\r\n".to_vec()).await.get(9..12)
            != Some(b"200")
        {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, freed).await.expect("closed connections release their permits");
}

/// A client that connects at the limit is not rejected immediately, because a permit may be released soon.
#[tokio::test]
async fn connection_over_the_limit_waits_for_a_permit() {
    // Retry if this machine stalled for longer than the node waits.
    for _ in 0..5 {
        let server = Server::start().await;
        let mut open = Vec::new();
        for _ in 0..shoal_api::listen::MAX_CONNECTIONS {
            open.push(UnixStream::connect(&server.socket).await.unwrap());
        }
        let mut one_more = UnixStream::connect(&server.socket).await.unwrap();
        one_more.write_all(b"GET /nodes HTTP/1.0\r\n\r\n").await.unwrap();
        let mut bytes = vec![0];
        let at_once = one_more.read_exact(&mut bytes);
        if tokio::time::timeout(std::time::Duration::from_millis(200), at_once).await.is_ok() {
            continue;
        }
        drop(open);
        bytes.clear();
        let all = one_more.read_to_end(&mut bytes);
        tokio::time::timeout(TIMEOUT, all).await.unwrap().unwrap();
        if HttpResponse::parse(&bytes).status == 200 {
            return;
        }
    }
    panic!("the connection was rejected in every attempt");
}

#[tokio::test]
async fn one_connection_carries_many_requests() {
    let server = Server::start().await;
    let request = b"GET /v1.41/_ping HTTP/1.1\r\nHost: d\r\n\r\n".repeat(2);
    let last = b"GET /nodes HTTP/1.1\r\nHost: d\r\nConnection: close\r\n\r\n".to_vec();
    let bytes = raw(&server.socket, [request, last].concat()).await;
    let text = String::from_utf8_lossy(&bytes);
    assert_eq!(text.matches("HTTP/1.1 200 OK").count(), 3);
}

#[tokio::test]
async fn stale_socket_is_replaced_and_live_socket_is_not() {
    let server = Server::start().await;
    assert!(matches!(ApiSocket::bind(&server.socket).await, Err(BindError::InUse(_))));

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.sock");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists(), "the socket is left behind, as by a killed process");
    ApiSocket::bind(&path).await.expect("no process listens on it");

    let file = dir.path().join("file");
    std::fs::write(&file, "precious").unwrap();
    assert!(matches!(ApiSocket::bind(&file).await, Err(BindError::NotASocket(_))));
    assert_eq!(std::fs::read(&file).unwrap(), b"precious");
    let long = dir.path().join("x".repeat(200));
    assert!(matches!(ApiSocket::bind(&long).await, Err(BindError::Io { .. })));
}

#[tokio::test]
async fn socket_is_removed_on_shutdown() {
    use std::os::unix::fs::PermissionsExt;
    let server = Server::start().await;
    let mode = std::fs::metadata(&server.socket).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o660);
    assert_eq!(server.post("/services/create", &json!({"Name": "x"})).await.status, 400);
    server.stop.cancel();
    let gone = async {
        while server.socket.exists() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, gone).await.expect("the socket is removed");
}
