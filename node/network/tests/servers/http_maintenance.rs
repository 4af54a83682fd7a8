//! The maintenance page: its response, what passes it, and that it counts as no error.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use http_body_util::BodyExt;
use shoal_model::io::network::config::{CanarySplit, ServiceRoute};

use crate::http_compression::fetch;
use crate::http_request_log::{follow, next_line};
use crate::http_routes::{Replica, at, config, free_port, request, routed, send, start};

#[tokio::test]
async fn the_page_replaces_every_response_but_those_to_challenges_until_it_ends() {
    let port = free_port(76).await;
    let replica = Replica::start(at(76, 1), port).await;
    let web = routed("web", "Host(`a`)", port, &[replica.address]);
    let other = routed("other", "Host(`b`)", port, &[replica.address]);
    let closed =
        ServiceRoute { maintenance: Some("Back <b>soon</b> & well".to_owned()), ..web.clone() };
    let (_http, configs, addr) = start(config(vec![closed, other])).await;

    let response = fetch(addr, "GET", "/", &[]).await;
    let headers = response.headers();
    assert_eq!(response.status(), 503);
    assert!(
        headers["retry-after"] == "60" && headers["cache-control"] == "no-store",
        "{headers:?}"
    );
    assert_eq!(headers["content-type"], "text/html; charset=utf-8");
    let page = response.collect().await.unwrap().to_bytes();
    let page = String::from_utf8_lossy(&page);
    assert!(page.contains("<p>Back &lt;b&gt;soon&lt;/b&gt; &amp; well</p>"), "{page}");

    for (method, host, path, status) in [
        ("GET", "b", "/", 200),
        ("POST", "a", "/orders", 503),
        ("GET", "a", "/.well-known/acme-challenge/a-B_1", 200),
        ("POST", "a", "/.well-known/acme-challenge/a", 503),
        ("GET", "a", "/.well-known/acme-challenge/a?route=/orders", 503),
        ("GET", "a", "/.well-known/acme-challenge/../../orders", 503),
    ] {
        assert_eq!(send(addr, request(method, host, path, "")).await.0, status, "{method} {path}");
    }
    configs.send(config(vec![web])).unwrap();
    assert_eq!(send(addr, request("GET", "a", "/", "")).await.0, 200);
}

#[tokio::test]
async fn the_page_is_logged_but_is_no_error_and_wakes_no_service() {
    let mut closed = routed("web", "Host(`a`)", 80, &[]);
    closed.maintenance = Some(String::new());
    closed.canary = Some(CanarySplit { release: 1, share: 500 });
    (closed.holds_requests, closed.route.is_logged) = (true, true);
    let config = config(vec![closed]);
    let (http, _configs, addr) = start(config.clone()).await;

    let (_, page) = send(addr, request("GET", "a", "/", "")).await;
    assert!(page.contains("Please try again later."), "{page}");
    let line = next_line(&mut follow(&http)).await;
    assert!(line.contains(" GET http://a/ 503 "), "{line}");
    assert!(http.requests().routes.read(&config).is_empty());
    // The request counts for autoscaling, and its response for nothing.
    let expected = shoal_metrics::Requests::default();
    expected.record_request("web");
    assert_eq!(http.requests().of(&["web"].into()), expected.of(&["web"].into()));
}
