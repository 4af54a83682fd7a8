//! The request log: which requests get a line, and what it leaves out.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use futures_util::StreamExt;
use membership::id::ServiceId;
use shoal_engine::logs::{LogOptions, LogStream};
use shoal_network::http::HttpIngress;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::http_protocol::exchange;
use crate::http_routes::{
    Replica, TIMEOUT, at, config, free_port, routed, start, with_middlewares,
};

pub(crate) fn follow(http: &HttpIngress) -> LogStream {
    let options = LogOptions {
        stdout: true,
        stderr: true,
        follow: true,
        since: None,
        until: None,
        tail: None,
    };
    http.requests().log.read(ServiceId(1), options)
}

pub(crate) async fn next_line(log: &mut LogStream) -> String {
    let frame = timeout(TIMEOUT, log.next()).await.unwrap().unwrap().unwrap();
    String::from_utf8(frame.line).unwrap()
}

#[tokio::test]
async fn a_line_has_the_clients_request_without_credentials_or_control_characters() {
    let port = free_port(74).await;
    let replica = Replica::start(at(74, 1), port).await;
    let logged = routed("web", "Host(`a`)", port, &[replica.address]);
    let mut logged = with_middlewares(logged, &[("a.addprefix.prefix", "/inner")]);
    logged.route.is_logged = true;
    let quiet = routed("quiet", "Host(`b`)", port, &[replica.address]);
    let (http, _config, addr) = start(config(vec![logged, quiet])).await;

    for target in ["http://b/", "http://ann:hunter2@a/"] {
        exchange(addr, &format!("GET {target} HTTP/1.1\r\nConnection: close\r\n\r\n")).await;
    }
    let response = exchange(
        addr,
        "GET /cart?token=hunter2 HTTP/1.1\r\nHost: a\r\nConnection: close\r\nAuthorization: Bearer hunter2\r\n\
         Cookie: session=hunter2\r\nReferer: http://a/?key=hunter2\r\nUser-Agent: \u{9b}2J\"\r\n\r\n",
    )
    .await;
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(body.contains("GET /inner/cart?token=hunter2"), "{body}");

    let line = next_line(&mut follow(&http)).await;
    let start = format!("127.0.0.1 GET http://a/cart?token=* 200 {} ", body.len());
    assert!(line.starts_with(&start) && line.ends_with("ms \"\\xc2\\x9b2J\\\"\"\n"), "{line}");
    assert!(!line.contains("hunter2"), "{line}");
}

#[tokio::test]
async fn rejected_and_abandoned_requests_have_a_line() {
    let silent = TcpListener::bind((at(75, 1), 0)).await.unwrap();
    let port = silent.local_addr().unwrap().port();
    let mut routes = vec![
        routed("web", "Host(`a`)", port, &[at(75, 1)]),
        routed("empty", "Host(`b`)", port, &[]),
    ];
    routes.iter_mut().for_each(|routed| routed.route.is_logged = true);
    let (http, _config, addr) = start(config(routes)).await;
    let mut log = follow(&http);

    exchange(addr, "GET / HTTP/1.0\r\nHost: b\r\n\r\n").await;
    let line = next_line(&mut log).await;
    assert!(line.contains(" GET http://b/ 503 "), "{line}");

    let mut client = TcpStream::connect(addr).await.unwrap();
    client.write_all(b"GET /slow HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    let _waiting = timeout(TIMEOUT, silent.accept()).await.unwrap().unwrap();
    drop(client);
    let line = next_line(&mut log).await;
    assert!(line.contains(" GET http://a/slow 499 0 "), "{line}");
}
