//! How the HTTP ingress recognises a client: behind proxies, and by a sticky cookie.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeSet;
use std::net::SocketAddr;

use shoal_model::io::network::config::{CanarySplit, ServiceRoute};
use shoal_model::spec::routes::range::parse_ranges;
use shoal_model::spec::routes::sticky::StickyCookie;
use shoal_network::http::HttpIngress;
use shoal_settings::HttpSettings;
use tokio::sync::watch;

use crate::http_protocol::exchange;
use crate::http_routes::{
    ANY, Replica, at, config, free_port, no_acme, routed, start, with_middlewares,
};

fn get(host: &str, header: &str) -> String {
    format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{header}\r\n\r\n")
}

pub(crate) async fn start_behind(
    proxies: &str,
    balancers: &str,
    routes: &[ServiceRoute],
) -> (HttpIngress, SocketAddr) {
    let settings = HttpSettings {
        plain: ANY,
        trusted_proxies: parse_ranges(proxies).unwrap(),
        proxy_protocol_from: parse_ranges(balancers).unwrap(),
        ..HttpSettings::default()
    };
    let (sender, configs) = watch::channel(config(routes.to_vec()));
    // The ingress holds requests only while a new config can arrive.
    tokio::spawn(async move { sender.closed().await });
    let http = HttpIngress::start(&settings, configs, no_acme()).await.unwrap();
    let addr = http.plain().unwrap();
    (http, addr)
}

#[tokio::test]
async fn only_listed_proxies_name_the_client() {
    let port = free_port(30).await;
    let replica = Replica::start(at(30, 1), port).await;
    let route = |name: &str, labels: &[(&str, &str)]| {
        with_middlewares(routed(name, &format!("Host(`{name}`)"), port, &[replica.address]), labels)
    };
    let office = ("a.ipallowlist.sourcerange", "192.0.2.1");
    let mut routes = [
        route("pair", &[("a.redirectscheme.scheme", "https")]),
        route("pair", &[office]),
        route("open", &[]),
        route("deep", &[office, ("a.ipallowlist.ipstrategy.depth", "2")]),
    ];
    (routes[0].route.https, routes[0].route.priority, routes[1].route.http) = (false, 99, false);
    let (_first, proxied) = start_behind("127.0.0.1,10.0.0.0/8", "", &routes).await;
    let (_second, balanced) = start_behind("", "127.0.0.1", &routes).await;
    let from = |host, chain: &str| {
        get(host, &format!("X-Forwarded-Proto: https\r\nX-Forwarded-For: {chain}"))
    };
    let with_header =
        format!("PROXY TCP4 192.0.2.7 192.0.2.8 1 80\r\n{}", from("open", "192.0.2.1"));
    for (addr, request, expected) in [
        (
            proxied,
            from("open", "é, 192.0.2.9, 192.0.2.1:55, 10.0.0.1"),
            r#""192.0.2.1, 10.0.0.1, 127.0.0.1""#,
        ),
        (
            proxied,
            from("open", "192.0.2.9\r\nX-Forwarded-For: 192.0.2.1"),
            r#""x-real-ip": "192.0.2.1""#,
        ),
        (proxied, from("pair", "192.0.2.1"), r#""x-forwarded-proto": "https""#),
        (proxied, from("pair", "192.0.2.1, 192.0.2.9"), "403 Forbidden"),
        (proxied, get("pair", "X-Forwarded-Proto: http"), "302 Found"),
        (proxied, from("deep", "192.0.2.1, 192.0.2.9"), "200 OK"),
        (proxied, from("deep", "192.0.2.1"), "403 Forbidden"),
        (proxied, with_header.clone(), "400 Bad Request"),
        (balanced, with_header, r#""x-forwarded-for": "192.0.2.7""#),
        (balanced, from("pair", "192.0.2.1"), "302 Found"),
        (balanced, from("deep", "192.0.2.1, 192.0.2.9"), "403 Forbidden"),
    ] {
        let response = exchange(addr, &request).await;
        assert!(response.contains(expected), "{expected} for {request}: {response}");
    }
}

#[tokio::test]
async fn a_rate_limit_counts_an_ipv6_prefix_and_both_forms_of_an_ipv4_address_as_one_client() {
    let limit = [("a.ratelimit.average", "1"), ("a.ratelimit.period", "1h")];
    let routes = [with_middlewares(routed("web", "Host(`a`)", 80, &[]), &limit)];
    let (_http, addr) = start_behind("127.0.0.1", "", &routes).await;
    for (client, expected) in [
        ("2001:db8::1", "no ready replica"),
        ("2001:db8::2", "429 Too Many"),
        ("2001:db8:0:1::1", "no ready replica"),
        ("192.0.2.1", "no ready replica"),
        ("::ffff:192.0.2.1", "429 Too Many"),
        ("::ffff:192.0.2.2", "no ready replica"),
    ] {
        let response = exchange(addr, &get("a", &format!("X-Forwarded-For: {client}"))).await;
        assert!(response.contains(expected), "{client}: {response}");
    }
}

#[tokio::test]
async fn a_redirecting_route_admits_nothing_behind_a_tls_proxy() {
    let route = |rule: &str, priority, is_secure: bool, labels: &[(&str, &str)]| {
        let mut found = with_middlewares(routed("web", rule, 80, &[]), labels);
        (found.route.priority, found.route.http, found.route.https) =
            (priority, !is_secure, is_secure);
        found
    };
    let redirect = ("a.redirectscheme.scheme", "https");
    let routes = [
        route("Host(`a`)", 9, false, &[redirect]),
        route("Host(`a`) && PathPrefix(`/public`)", 5, true, &[]),
        route("Host(`b`)", 9, false, &[redirect, ("b.addprefix.prefix", "/b")]),
        route("Host(`b`)", 5, true, &[("a.ipallowlist.sourcerange", "192.0.2.1")]),
        route("PathPrefix(`/`)", 1, false, &[]),
    ];
    let (_http, addr) = start_behind("127.0.0.1", "", &routes).await;
    for (host, expected) in
        [("a", "404 Not Found"), ("b", "403 Forbidden"), ("c", "no ready replica")]
    {
        let response = exchange(addr, &get(host, "X-Forwarded-Proto: https")).await;
        assert!(response.contains(expected), "{host}: {response}");
    }
}

/// Sends a request, updates the cookie as a browser would, and returns the index of the replica.
async fn visit(addr: SocketAddr, cookie: &mut String) -> usize {
    let response = exchange(addr, &get("a", &format!("Cookie: name=é; {cookie}"))).await;
    if let Some(line) = response.lines().find_map(|line| line.strip_prefix("set-cookie: ")) {
        let new = line.strip_suffix("; Path=/").unwrap().to_owned();
        assert_ne!(std::mem::replace(cookie, new), *cookie, "the cookie was sent again");
    }
    (1..=4).position(|last| response.contains(&format!("{} GET", at(31, last)))).unwrap()
}

#[tokio::test]
async fn a_session_keeps_its_replica_on_every_node_and_then_its_version() {
    let (port, addresses) = (free_port(31).await, [1, 2, 3, 4].map(|last| at(31, last)));
    let _replicas =
        futures_util::future::join_all(addresses.map(|address| Replica::start(address, port)))
            .await;
    let mut web = routed("web", "Host(`a`)", port, &addresses);
    web.route.sticky = Some(StickyCookie { name: None, attributes: "; Path=/".to_owned() });
    web.canary = Some(CanarySplit { release: 7, share: 500 });
    web.backends[2..].iter_mut().for_each(|backend| backend.is_canary = true);
    let (_first, _first_config, first) = start(config(vec![web.clone()])).await;
    let (_second, second_config, second) = start(config(vec![web.clone()])).await;
    let mut used = BTreeSet::new();
    for _ in 0..24 {
        let mut cookie = String::new();
        let replica = visit(first, &mut cookie).await;
        used.insert(replica);
        assert_eq!(visit(second, &mut cookie).await, replica);
        let (mut without, sibling) = (web.clone(), replica ^ 1);
        without.backends[replica].draining = true;
        for route in [without, web.clone()] {
            second_config.send_replace(config(vec![route]));
            assert_eq!(visit(second, &mut cookie).await, sibling);
        }
    }
    assert_eq!(used.len(), 4);
}
