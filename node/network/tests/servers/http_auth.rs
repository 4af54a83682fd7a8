//! The middlewares that involve a second service or a secret: authentication, error pages and canary Ingresses.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use shoal_model::io::network::config::ServiceRoute;
use shoal_model::spec::document::Content;
use shoal_model::spec::routes::middleware::Middleware;
use shoal_model::spec::routes::sticky::StickyCookie;
use shoal_model::spec::routes::subrequest::Upstream;
use shoal_model::spec::routes::{Route, Scheme};
use shoal_secrets::vault::Vault;
use tokio::net::TcpListener;

use crate::http_protocol::exchange;
use crate::http_routes::{Replica, at, config, free_port, routed, start, with_middlewares};

/// Starts a service that responds with the status in the header `Verdict`, and echoes the request.
async fn start_judge(address: Ipv4Addr, port: u16) {
    let listener = TcpListener::bind((address, port)).await.unwrap();
    let judge = |request: Request<Incoming>| async move {
        let response = Response::builder()
            .status(request.headers()["verdict"].as_bytes())
            .header("remote-user", "ann")
            .header("set-cookie", "session=new")
            .header("location", "/login");
        let echo = format!("judged {} {} {:?}", request.method(), request.uri(), request.headers());
        Ok::<_, Infallible>(response.body(echo).unwrap())
    };
    tokio::spawn(async move {
        loop {
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            tokio::spawn(http1::Builder::new().serve_connection(stream, service_fn(judge)));
        }
    });
}

/// Starts a replica and a judge. Returns the replica's route, and an internal route to the judge that its middlewares use.
async fn start_pair(test: u8, labels: &[(&str, &str)]) -> (Replica, Vec<ServiceRoute>) {
    let port = free_port(test).await;
    let replica = Replica::start(at(test, 1), port).await;
    start_judge(at(test, 2), port).await;
    let upstream =
        Upstream { target: "judge".to_owned(), port: port.to_string(), scheme: Scheme::Http };
    let mut main = with_middlewares(routed("web", "Host(`a`)", port, &[replica.address]), labels);
    for middleware in main.middlewares.as_mut().unwrap() {
        match middleware {
            Middleware::ForwardAuth(auth) => auth.upstream = Some(upstream.clone()),
            Middleware::ErrorPage(page) => page.upstream = Some(upstream.clone()),
            Middleware::Canary(canary) => canary.route = Some(upstream.route_name()),
            _ => {}
        }
    }
    let mut judge = routed("judge", "Host(`a`)", port, &[at(test, 2)]);
    judge.route = Route::internal(upstream.route_name(), port, Scheme::Http);
    (replica, vec![main, judge])
}

/// Sends a POST with these header lines, and returns the response, which must contain the expected texts.
async fn expect(addr: SocketAddr, headers: &str, expected: &[&str]) -> String {
    let head = "POST /x?y=1 HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: 5";
    let response = exchange(addr, &format!("{head}\r\n{headers}\r\n\r\nhello")).await;
    for text in expected {
        assert!(response.contains(text), "{text} is missing in {response}");
    }
    response
}

#[tokio::test]
async fn only_approved_requests_pass_and_clients_cannot_choose_their_identity() {
    let labels = [
        ("a.forwardAuth.address", "http://authelia:9091/check?v=1"),
        ("a.forwardAuth.trustForwardHeader", "true"),
        ("a.forwardAuth.maxResponseBodySize", "8192"),
        ("a.forwardAuth.authResponseHeaders", "Remote-User, Remote-Groups, Content-Length"),
        ("a.forwardAuth.authResponseHeadersRegex", "^X-Authentik-"),
    ];
    let (_replica, mut routes) = start_pair(40, &labels).await;
    let (_http, configs, addr) = start(config(routes.clone())).await;
    let headers = "Verdict: 202\r\nRemote-User: forged\r\nRemote_Groups: forged\r\nX_Authentik_Uid: forged\r\nConnection: remote-user";
    let response = expect(addr, headers, &["200 OK", r#""remote-user": "ann""#, "hello"]).await;
    assert!(!response.contains("forged") && !response.contains("session=new"), "{response}");

    let headers = "Verdict: 302\r\nX-Forwarded-Uri: /forged\r\nX-Original-Url: /forged";
    let relayed = [
        "302 Found",
        "location: /login",
        "session=new",
        "judged GET /check?v=1",
        r#""x-forwarded-method": "POST""#,
        r#""x-forwarded-host": "a""#,
        r#""x-forwarded-uri": "/x?y=1""#,
    ];
    assert!(!expect(addr, headers, &relayed).await.contains("forged"));

    // Authelia reads passwords from this header.
    expect(addr, "Verdict: 401\r\nProxy-Authorization: Basic secret", &["judged", "Basic secret"])
        .await;
    let response =
        expect(addr, "Verdict: 200\r\nProxy-Authorization: Basic secret", &["hello"]).await;
    assert!(!response.contains("secret"), "{response}");

    // The judge refuses connections, has no replica, and has no route.
    routes[1].backends[0].address = at(40, 3);
    let without_replica = ServiceRoute { backends: Vec::new(), ..routes[1].clone() };
    for judge in [routes.pop(), Some(without_replica), None] {
        configs.send_replace(config(routes.iter().cloned().chain(judge).collect()));
        expect(addr, "Verdict: 200", &["503 Service", "authentication service"]).await;
    }
}

#[tokio::test]
async fn an_ingress_follows_the_conventions_of_nginx() {
    let labels = [
        ("a.authrequest.address", "http://auth/check"),
        ("a.authrequest.signin", "https://$host/start?rd=$escaped_request_uri"),
        ("b.rewrite.regex", "^/(.*)"),
        ("b.rewrite.target", "/app/$1"),
    ];
    let (_replica, routes) = start_pair(41, &labels).await;
    let (_http, _configs, addr) = start(config(routes)).await;
    expect(addr, "Verdict: 200", &["POST /app/x?y=1", "set-cookie: session=new"]).await;
    expect(addr, "Verdict: 401", &["302 Found", "https://a/start?rd=%2Fx%3Fy%3D1"]).await;
    expect(addr, "Verdict: 403", &["403 Forbidden"]).await;
    expect(addr, "Verdict: 302", &["500 Internal"]).await;
}

#[tokio::test]
async fn an_error_page_replaces_a_rejection() {
    let labels = [
        ("a.errors.status", "401-403"),
        ("a.errors.statusRewrites.401", "302"),
        ("a.errors.service", "auth"),
        ("a.errors.query", "/{status}?rd={url}"),
        ("b.forwardauth.address", "http://auth"),
    ];
    let (_replica, routes) = start_pair(42, &labels).await;
    let (_http, _configs, addr) = start(config(routes)).await;
    expect(addr, "Verdict: 200", &["200 OK", "hello"]).await;
    expect(addr, "Verdict: 401", &["302 Found", "location: /login"]).await;
    expect(addr, "Verdict: 403", &["403 Forbidden", "GET /403?rd=http%3A%2F%2Fa%2Fx%3Fy%3D1"])
        .await;
}

#[tokio::test]
async fn a_changed_password_file_applies_at_once_and_an_unusable_one_closes_the_route() {
    let (_replica, mut routes) = start_pair(43, &[("a.passwordfile.document", "users")]).await;
    let (_http, configs, addr) = start(config(Vec::new())).await;
    for (is_map, key, text, status) in [
        (false, "auth", "# staff\r\ntest:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/:note\r\n", "200 OK"),
        (false, "auth", "ann:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/", "401 Unauthorized"),
        (true, "test", "$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/\n", "200 OK"),
        (false, "auth", "test:test", "503 Service"),
        (false, "other", "", "503 Service"),
    ] {
        let Middleware::PasswordFile(file) = &mut routes[0].middlewares.as_mut().unwrap()[0] else {
            panic!("expected a password file")
        };
        let content =
            Content { keys: [(key.to_owned(), text.into())].into(), ..Content::default() };
        file.content = Vault::new(&[0; 32]).seal("users", &content, true).unwrap();
        file.is_map = is_map;
        configs.send_replace(config(routes.clone()));
        let response = expect(addr, "Authorization: Basic dGVzdDp0ZXN0", &[status]).await;
        assert!(!response.contains("dGVzdDp0ZXN0"), "{response}");
    }
}

#[tokio::test]
async fn a_canary_gets_its_requests_and_keeps_its_sessions_while_it_is_ready() {
    let labels =
        [("a.addprefix.prefix", "/v"), ("b.canary.header", "Beta"), ("b.canary.cookie", "beta")];
    let (_replica, mut routes) = start_pair(44, &labels).await;
    for routed in &mut routes {
        routed.route.sticky =
            Some(StickyCookie { name: Some("pod".to_owned()), attributes: String::new() });
    }
    let (_http, configs, addr) = start(config(routes.clone())).await;
    expect(addr, "Verdict: 200", &["hello"]).await;
    let response = expect(addr, "Verdict: 200\r\nBeta: always", &["judged POST /v/x"]).await;
    let session = response.split_whitespace().find(|word| word.starts_with("pod=")).unwrap();
    for cookie in ["a=b; beta=always", session] {
        expect(addr, &format!("Verdict: 200\r\nCookie: {cookie}"), &["judged"]).await;
    }
    routes[1].backends[0].ready = false;
    configs.send_replace(config(routes));
    expect(addr, "Verdict: 200\r\nBeta: always", &["hello"]).await;
}
