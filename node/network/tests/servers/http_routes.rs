//! HTTP ingress: routing by host and path, retries, WebSockets, middlewares, and rolling updates without errors.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use membership::id::{NodeId, ServiceId, TaskId};
use shoal_model::io::network::config::{Backend, DesiredNetworkConfig, ServiceRoute};
use shoal_model::spec::routes::{Scheme, middlewares_of, routes};
use shoal_network::http::{AcmeCertificates, HttpIngress};
use shoal_secrets::vault::Vault;
use shoal_settings::HttpSettings;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A replica that responds with its address and the request. An upgrade request turns into an echo connection.
pub(crate) struct Replica {
    pub(crate) address: Ipv4Addr,
    requests: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

async fn respond(
    address: Ipv4Addr,
    requests: Arc<AtomicUsize>,
    mut request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, hyper::Error> {
    requests.fetch_add(1, Ordering::Relaxed);
    if request.headers().contains_key("upgrade") {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let mut stream = TokioIo::new(upgrade.await.unwrap());
            let mut word = [0; 5];
            stream.read_exact(&mut word).await.unwrap();
            stream.write_all(&word).await.unwrap();
        });
        let mut response = Response::new(Full::default());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.headers_mut().insert("connection", "upgrade".parse().unwrap());
        response.headers_mut().insert("upgrade", "echo".parse().unwrap());
        return Ok(response);
    }
    let head =
        format!("{address} {} {} {:?}\n", request.method(), request.uri(), request.headers());
    let body = request.into_body().collect().await?.to_bytes();
    Ok(Response::new(Full::from([head.as_bytes(), &body].concat())))
}

impl Replica {
    pub(crate) async fn start(address: Ipv4Addr, port: u16) -> Self {
        let listener = TcpListener::bind((address, port)).await.unwrap();
        let requests = Arc::new(AtomicUsize::new(0));
        let (count, mut tasks) = (requests.clone(), JoinSet::new());
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let count = count.clone();
                let service = service_fn(move |request| respond(address, count.clone(), request));
                let server = hyper::server::conn::http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service)
                    .with_upgrades();
                connections.spawn(async move {
                    let _ = server.await;
                });
            }
        });
        Self { address, requests, _tasks: tasks }
    }
}

/// Returns a loopback address that no other test uses.
pub(crate) fn at(test: u8, last: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 78 + test, std::process::id().to_le_bytes()[0], last)
}

/// Finds a port that is free on all of a test's addresses, since replicas share one port.
pub(crate) async fn free_port(test: u8) -> u16 {
    for _ in 0..100 {
        let probe = TcpListener::bind((at(test, 1), 0)).await.unwrap();
        let port = probe.local_addr().unwrap().port();
        let mut free = true;
        for last in 2..=8 {
            free &= TcpListener::bind((at(test, last), port)).await.is_ok();
        }
        if free {
            return port;
        }
    }
    panic!("no port is free on {}", at(test, 1));
}

fn backend(address: Ipv4Addr) -> Backend {
    Backend {
        address,
        node: NodeId(1),
        local: false,
        task: TaskId(address.to_bits().into()),
        slot_name: "web.1".to_owned(),
        hostname: None,
        ready: true,
        draining: false,
        is_canary: false,
        is_suspected: false,
        in_preferred_zone: false,
    }
}

/// Adds the middlewares that `labels` define to a route.
pub(crate) fn with_middlewares(mut routed: ServiceRoute, labels: &[(&str, &str)]) -> ServiceRoute {
    let labels = labels.iter().map(|(label, value)| {
        let label = format!("traefik.http.middlewares.{label}");
        (label, (*value).into())
    });
    let enable = ("traefik.enable".to_owned(), "true".into());
    let defined = middlewares_of(&labels.chain([enable]).collect());
    routed.middlewares = defined.into_values().collect();
    routed
}

pub(crate) fn routed(name: &str, rule: &str, port: u16, replicas: &[Ipv4Addr]) -> ServiceRoute {
    let label = format!("traefik.http.routers.{name}.rule");
    let (mut found, errors) =
        routes([("traefik.enable", "true"), (label.as_str(), rule)], Some(port));
    assert!(errors.is_empty(), "{errors:?}");
    ServiceRoute {
        service: ServiceId(1),
        name: name.to_owned(),
        namespace: None,
        route: found.pop().unwrap(),
        middlewares: Ok(Vec::new()),
        backends: replicas.iter().map(|address| backend(*address)).collect(),
        canary: None,
        holds_requests: false,
        maintenance: None,
    }
}

pub(crate) fn config(routes: Vec<ServiceRoute>) -> Arc<DesiredNetworkConfig> {
    Arc::new(DesiredNetworkConfig { is_synced: true, routes, ..DesiredNetworkConfig::default() })
}

/// Returns an empty set of ACME certificates.
pub(crate) fn no_acme() -> AcmeCertificates {
    AcmeCertificates::new(
        watch::channel(Arc::default()).1,
        Arc::new(Vault::new(&[0; 32])),
        Default::default(),
    )
}

pub(crate) const ANY: Option<SocketAddr> =
    Some(SocketAddr::V4(std::net::SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0)));

pub(crate) async fn start(
    config: Arc<DesiredNetworkConfig>,
) -> (HttpIngress, watch::Sender<Arc<DesiredNetworkConfig>>, SocketAddr) {
    let (config_tx, configs) = watch::channel(config);
    let settings = HttpSettings { plain: ANY, ..HttpSettings::default() };
    let http = HttpIngress::start(&settings, configs, no_acme()).await.unwrap();
    let addr = http.plain().unwrap();
    (http, config_tx, addr)
}

pub(crate) async fn send(addr: SocketAddr, request: Request<Full<Bytes>>) -> (StatusCode, String) {
    let stream = TcpStream::connect(addr).await.unwrap();
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let response = timeout(TIMEOUT, sender.send_request(request)).await.unwrap().unwrap();
    let status = response.status();
    let body = timeout(TIMEOUT, response.into_body().collect()).await.unwrap().unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

pub(crate) fn request(
    method: &str,
    host: &str,
    path: &str,
    body: &'static str,
) -> Request<Full<Bytes>> {
    let request = Request::builder().method(method).uri(path).header("host", host);
    request.body(Full::from(body)).unwrap()
}

#[tokio::test]
async fn requests_are_routed_by_host_and_path_with_forwarding_headers() {
    let port = free_port(0).await;
    let shop = Replica::start(at(0, 1), port).await;
    let api = Replica::start(at(0, 2), port).await;
    let (_http, config_tx, addr) = start(config(vec![
        routed("shop", "Host(`shop.example`)", port, &[shop.address]),
        routed("api", "Host(`shop.example`) && PathPrefix(`/api`)", port, &[api.address]),
    ]))
    .await;
    let (status, body) = send(addr, request("GET", "shop.example:8080", "/x?y=1", "")).await;
    assert_eq!(status, StatusCode::OK);
    assert!(body.starts_with(&format!("{} GET /x?y=1 ", shop.address)), "{body}");
    for expected in
        ["\"x-forwarded-for\": \"127.0.0.1\"", "\"host\": \"shop.example:8080\"", "\"http\""]
    {
        assert!(body.contains(expected), "{expected} in {body}");
    }
    // Spoofed forwarding headers and hop-by-hop headers are removed.
    let mut spoofed = request("POST", "shop.example", "/api/1", "hello");
    for (name, value) in
        [("x-forwarded-for", "6.6.6.6"), ("connection", "x-secret"), ("x-secret", "1")]
    {
        spoofed.headers_mut().insert(name, value.parse().unwrap());
    }
    let (_, body) = send(addr, spoofed).await;
    assert!(body.starts_with(&format!("{} POST /api/1", api.address)), "{body}");
    assert!(body.ends_with("\nhello"), "{body}");
    assert!(!body.contains("6.6.6.6") && !body.contains("x-secret"), "{body}");
    let (status, body) = send(addr, request("GET", "other.example", "/", "")).await;
    assert_eq!((status, body.contains("'other.example'")), (StatusCode::NOT_FOUND, true));
    config_tx.send(config(vec![routed("shop", "Host(`shop.example`)", port, &[])])).unwrap();
    let (status, body) = send(addr, request("GET", "shop.example", "/", "")).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(body.contains("service 'shop' has no ready replica"), "{body}");
}

#[tokio::test]
async fn only_idempotent_requests_are_retried() {
    let port = free_port(1).await;
    let alive = Replica::start(at(1, 1), port).await;
    // This replica reads each request and closes the connection.
    let broken = TcpListener::bind((at(1, 2), port)).await.unwrap();
    let (seen, count) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let counter = seen.clone();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = broken.accept().await.unwrap();
            let counter = counter.clone();
            tokio::spawn(async move {
                let mut buffer = [0; 4096];
                let _ = stream.read(&mut buffer).await;
                counter.fetch_add(1, Ordering::Relaxed);
            });
        }
    });
    // Nothing listens at the third address.
    let all = [alive.address, at(1, 2), at(1, 3)];
    let (_http, _config_tx, addr) =
        start(config(vec![routed("web", "PathPrefix(`/`)", port, &all)])).await;
    for _ in 0..20 {
        let (status, body) = send(addr, request("GET", "a", "/", "")).await;
        assert_eq!(status, StatusCode::OK, "{body}");
    }
    assert!(seen.load(Ordering::Relaxed) > 0, "the broken replica was never tried");
    for _ in 0..20 {
        let before = seen.load(Ordering::Relaxed) + alive.requests.load(Ordering::Relaxed);
        let (status, _) = send(addr, request("POST", "a", "/", "once")).await;
        if status == StatusCode::BAD_GATEWAY {
            count.fetch_add(1, Ordering::Relaxed);
        }
        let after = seen.load(Ordering::Relaxed) + alive.requests.load(Ordering::Relaxed);
        assert!(after - before <= 1, "a non-idempotent request was retried");
    }
    assert!(count.load(Ordering::Relaxed) > 0);
}

#[tokio::test]
async fn connections_can_be_upgraded() {
    let port = free_port(2).await;
    let replica = Replica::start(at(2, 1), port).await;
    let (_http, _config_tx, addr) =
        start(config(vec![routed("web", "Host(`a`)", port, &[replica.address])])).await;
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let upgrade_request =
        "GET /echo HTTP/1.1\r\nHost: a\r\nConnection: keep-alive, Upgrade\r\nUpgrade: echo\r\n\r\n";
    stream.write_all(upgrade_request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
    }
    let head = String::from_utf8(head).unwrap().to_ascii_lowercase();
    assert!(head.starts_with("http/1.1 101") && head.contains("upgrade: echo"), "{head}");
    stream.write_all(b"hello").await.unwrap();
    let mut word = [0; 5];
    timeout(TIMEOUT, stream.read_exact(&mut word)).await.unwrap().unwrap();
    assert_eq!(&word, b"hello");
}

#[tokio::test]
async fn h2c_replicas_receive_http2() {
    let port = free_port(6).await;
    let listener = TcpListener::bind((at(6, 1), port)).await.unwrap();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let service = service_fn(|request: Request<Incoming>| async move {
            let body = format!("{:?} {}", request.version(), request.uri());
            Ok::<_, hyper::Error>(Response::new(Full::<Bytes>::from(body)))
        });
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        let _ = server.serve_connection(TokioIo::new(stream), service).await;
    });
    let mut web = routed("web", "Host(`a`)", port, &[at(6, 1)]);
    web.route.scheme = Scheme::H2c;
    let (_http, _config_tx, addr) = start(config(vec![web])).await;
    let (status, body) = send(addr, request("GET", "a", "/x", "")).await;
    assert_eq!((status, body.as_str()), (StatusCode::OK, "HTTP/2.0 http://a/x"));
}

#[tokio::test]
async fn basic_auth_cannot_be_bypassed_by_path_encoding() {
    let port = free_port(7).await;
    let replica = Replica::start(at(7, 1), port).await;
    let open = routed("open", "Host(`a`) && !PathPrefix(`/admin`)", port, &[replica.address]);
    let closed = routed("closed", "Host(`a`) && PathPrefix(`/admin`)", port, &[replica.address]);
    let hash = "test:$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/";
    let auth = [("auth.basicauth.users", hash), ("auth.basicauth.headerfield", "X-User")];
    let mut unknown = routed("unknown", "Host(`b`)", port, &[replica.address]);
    unknown.middlewares = Err("no service's labels define the middleware 'auth'".to_owned());
    let mut withheld = routed("withheld", "Host(`c`)", port, &[replica.address]);
    withheld.route.blocked = Some("shoal does not have the TLS options 'strict'".to_owned());
    let (_http, _config_tx, addr) =
        start(config(vec![open, with_middlewares(closed, &auth), unknown, withheld])).await;
    let (status, body) = send(addr, request("GET", "a.", "/x/../other", "")).await;
    assert_eq!((status, body.contains(" GET /other ")), (StatusCode::OK, true), "{body}");
    let before = replica.requests.load(Ordering::Relaxed);
    for path in ["/admin", "/%61dmin", "/x/../admin", "//admin", "/%2Fadmin", "/;x/admin"] {
        let (status, _) = send(addr, request("GET", "a", path, "")).await;
        assert_eq!(status, StatusCode::UNAUTHORIZED, "{path}");
    }
    let (status, _) = send(addr, request("GET", "a", "/x%2f..%2fadmin", "")).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    for host in ["b", "c"] {
        let (status, body) = send(addr, request("GET", host, "/", "")).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{body}");
    }
    assert_eq!(replica.requests.load(Ordering::Relaxed), before);
    for (password, expected) in
        [("test:test", StatusCode::OK), ("test:x", StatusCode::UNAUTHORIZED)]
    {
        let mut with_auth = request("GET", "a", "/admin", "");
        let encoded = base64::engine::general_purpose::STANDARD.encode(password);
        for (name, value) in
            [("authorization", format!("Basic {encoded}")), ("x_user", "root".into())]
        {
            with_auth.headers_mut().insert(name, value.parse().unwrap());
        }
        let (status, body) = send(addr, with_auth).await;
        assert_eq!(status, expected, "{body}");
        assert!(!body.contains("root"), "{body}");
        assert_eq!(body.contains("\"x-user\": \"test\""), expected == StatusCode::OK, "{body}");
    }
}

#[tokio::test]
async fn middlewares_redirect_rewrite_and_rate_limit_requests() {
    let port = free_port(8).await;
    let replica = Replica::start(at(8, 1), port).await;
    let https = [("a.redirectscheme.scheme", "https"), ("a.redirectscheme.permanent", "true")];
    let api = [
        ("a.stripprefix.prefixes", "/api"),
        ("b.addprefix.prefix", "/v1"),
        ("c.headers.customrequestheaders.X-Script", "yes"),
        ("c.headers.customresponseheaders.X-Said", "hello"),
        ("d.ratelimit.average", "1"),
        ("d.ratelimit.period", "1h"),
        ("d.ratelimit.burst", "2"),
    ];
    let (_http, _config_tx, addr) = start(config(vec![
        with_middlewares(routed("moved", "Host(`a`)", port, &[replica.address]), &https),
        with_middlewares(routed("api", "Host(`b`)", port, &[replica.address]), &api),
    ]))
    .await;
    let fetch = |host, path| async move {
        let stream = TcpStream::connect(addr).await.unwrap();
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        let request = request("GET", host, path, "");
        timeout(TIMEOUT, sender.send_request(request)).await.unwrap().unwrap()
    };
    let moved = fetch("a:8080", "/x?y=1").await;
    assert_eq!(moved.status(), StatusCode::MOVED_PERMANENTLY);
    assert_eq!(moved.headers()["location"], "https://a/x?y=1");
    let changed = fetch("b", "/api/x?y=1").await;
    assert_eq!(changed.headers()["x-said"], "hello");
    let body = changed.into_body().collect().await.unwrap().to_bytes();
    let body = String::from_utf8(body.to_vec()).unwrap();
    assert!(body.contains(" GET /v1/x?y=1 ") && body.contains("\"x-script\": \"yes\""), "{body}");
    assert!(body.contains("\"x-forwarded-prefix\": \"/api\""), "{body}");
    assert_eq!(fetch("b", "/").await.status(), StatusCode::OK);
    let third = fetch("b", "/").await;
    assert_eq!(third.status(), StatusCode::TOO_MANY_REQUESTS);
    assert!(third.headers().contains_key("retry-after") && third.headers()["x-said"] == "hello");
}

/// Starts a replica that accepts requests and never responds.
async fn unresponsive_replica(address: Ipv4Addr, port: u16) -> (Arc<AtomicUsize>, JoinSet<()>) {
    let listener = TcpListener::bind((address, port)).await.unwrap();
    let (requests, mut tasks) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
    let count = requests.clone();
    tasks.spawn(async move {
        let mut held = Vec::new();
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 4096]).await;
            count.fetch_add(1, Ordering::Relaxed);
            held.push(stream);
        }
    });
    (requests, tasks)
}

#[tokio::test]
async fn a_request_does_not_wait_for_a_replica_that_is_gone() {
    let port = free_port(9).await;
    let alive = Replica::start(at(9, 1), port).await;
    let (requests, _tasks) = unresponsive_replica(at(9, 2), port).await;
    let with = |replicas: &[Ipv4Addr]| config(vec![routed("web", "Host(`a`)", port, replicas)]);
    let (_http, config_tx, addr) = start(with(&[at(9, 2)])).await;
    let get = tokio::spawn(send(addr, request("GET", "a", "/", "")));
    let post = tokio::spawn(send(addr, request("POST", "a", "/", "once")));
    let both_wait = async {
        while requests.load(Ordering::Relaxed) < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, both_wait).await.unwrap();
    // The replica's host crashes without closing its connections.
    config_tx.send(with(&[alive.address])).unwrap();
    let (status, body) = timeout(TIMEOUT, post).await.unwrap().unwrap();
    assert_eq!(status, StatusCode::BAD_GATEWAY, "{body}");
    // The GET is retried on the replica that has since been added.
    let (status, _) = timeout(TIMEOUT, get).await.unwrap().unwrap();
    assert_eq!(status, StatusCode::OK);
}

#[tokio::test]
async fn only_replica_is_retried_on_a_new_connection() {
    let port = free_port(10).await;
    let listener = TcpListener::bind((at(10, 1), port)).await.unwrap();
    tokio::spawn(async move {
        // The first connection responds once and closes on the next request.
        for answers in [1, 9] {
            let (mut stream, _) = listener.accept().await.unwrap();
            for _ in 0..answers {
                assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
                stream.write_all(response).await.unwrap();
            }
            let _ = stream.read(&mut [0; 4096]).await;
        }
    });
    let (_http, _config_tx, addr) =
        start(config(vec![routed("web", "Host(`a`)", port, &[at(10, 1)])])).await;
    // One client connection, because each thread of the ingress has its own pool.
    let stream = TcpStream::connect(addr).await.unwrap();
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    for _ in 0..2 {
        sender.ready().await.unwrap();
        let response = sender.send_request(request("GET", "a", "/", ""));
        let response = timeout(TIMEOUT, response).await.unwrap().unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "ok");
    }
}

#[tokio::test]
async fn starting_node_responds_with_503_if_its_routes_do_not_arrive() {
    let (_http, config_tx, addr) = start(Arc::default()).await;
    drop(config_tx);
    let (status, body) = send(addr, request("GET", "shop.example", "/", "")).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{body}");
}

#[tokio::test]
async fn idle_connections_time_out() {
    let (_config_tx, configs) = watch::channel(config(Vec::new()));
    let idle = Some(Duration::from_millis(300));
    let settings = HttpSettings { plain: ANY, idle, ..HttpSettings::default() };
    let http = HttpIngress::start(&settings, configs, no_acme()).await.unwrap();
    let addr = http.plain().unwrap();
    for sent in ["", "GET / HT", "GET / HTTP/1.1\r\nhost: a\r\n\r\n"] {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        stream.write_all(sent.as_bytes()).await.unwrap();
        let mut response = String::new();
        let ended = timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap();
        assert_eq!(
            (ended.is_ok(), response.contains("404")),
            (true, sent.ends_with('\n')),
            "{sent}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_while_replicas_come_and_go() {
    let port = free_port(3).await;
    let mut replicas = BTreeMap::new();
    for last in 1..=2 {
        replicas.insert(last, Replica::start(at(3, last), port).await);
    }
    let routes = |replicas: &BTreeMap<u8, Replica>, leaving: Option<u8>| {
        let all: Vec<Ipv4Addr> = replicas.values().map(|one| one.address).collect();
        let mut routed = routed("web", "PathPrefix(`/`)", port, &all);
        for backend in &mut routed.backends {
            backend.draining = leaving.is_some_and(|last| backend.address == at(3, last));
        }
        config(vec![routed])
    };
    let (_http, config_tx, addr) = start(routes(&replicas, None)).await;
    let (stop, done) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut clients = JoinSet::new();
    for _ in 0..4 {
        let (stop, done) = (stop.clone(), done.clone());
        clients.spawn(async move {
            while stop.load(Ordering::Relaxed) == 0 {
                // POST is not retried, so a retry cannot hide a failure.
                let (status, body) = send(addr, request("POST", "a", "/", "x")).await;
                assert_eq!(status, StatusCode::OK, "{body}");
                done.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let answered = |more: usize| {
        let done = done.clone();
        async move {
            let target = done.load(Ordering::Relaxed) + more;
            while done.load(Ordering::Relaxed) < target {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    };
    // A rolling update: start the new replica, then drain the old replica before removing it.
    for (old, new) in (1..=6).zip(3..) {
        replicas.insert(new, Replica::start(at(3, new), port).await);
        config_tx.send(routes(&replicas, None)).unwrap();
        timeout(TIMEOUT, answered(20)).await.unwrap();
        config_tx.send(routes(&replicas, Some(old))).unwrap();
        // Let its in-flight requests finish.
        timeout(TIMEOUT, answered(40)).await.unwrap();
        replicas.remove(&old);
        config_tx.send(routes(&replicas, None)).unwrap();
        timeout(TIMEOUT, answered(20)).await.unwrap();
    }
    stop.store(1, Ordering::Relaxed);
    while let Some(ended) = timeout(TIMEOUT, clients.join_next()).await.unwrap() {
        ended.unwrap();
    }
}
