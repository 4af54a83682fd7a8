//! The HTTP ingress accepts IPv6 clients while the cluster's switch is on.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_network::http::HttpIngress;
use shoal_settings::HttpSettings;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::http_protocol::exchange;
use crate::http_routes::{ANY, Replica, at, config, free_port, no_acme, routed, with_middlewares};

async fn wait_port(addr: SocketAddr, is_open: bool) {
    let waiting = async {
        while TcpStream::connect(addr).await.is_ok() != is_open {
            sleep(Duration::from_millis(20)).await;
        }
    };
    let result = timeout(Duration::from_secs(30), waiting).await;
    assert!(result.is_ok(), "{addr} should be open: {is_open}");
}

async fn get(addr: SocketAddr, host: &str) -> String {
    exchange(addr, &format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")).await
}

#[tokio::test]
async fn the_switch_opens_and_closes_ipv6_and_filters_see_the_client() {
    let port = free_port(61).await;
    let replica = Replica::start(at(61, 1), port).await;
    let route = |name: &str, ranges: &str| {
        let route = routed(name, &format!("Host(`{name}`)"), port, &[replica.address]);
        with_middlewares(route, &[("a.ipallowlist.sourcerange", ranges)])
    };
    let off = config(vec![route("four", "127.0.0.0/8"), route("six", "::1")]);
    let on = Arc::new(DesiredNetworkConfig { accepts_ipv6: true, ..(*off).clone() });
    let (sender, configs) = watch::channel(Arc::clone(&off));
    let settings =
        HttpSettings { plain: ANY, is_plain_dual_stack: true, ..HttpSettings::default() };
    let http = HttpIngress::start(&settings, configs, no_acme()).await.unwrap();
    let ipv4 = http.plain().unwrap();
    let ipv6 = SocketAddr::from((Ipv6Addr::LOCALHOST, ipv4.port()));
    for _ in 0..2 {
        assert!(get(ipv4, "four").await.contains("200 OK"));
        assert!(TcpStream::connect(ipv6).await.is_err());
        sender.send_replace(Arc::clone(&on));
        wait_port(ipv6, true).await;
        for (addr, host, expected) in [
            (ipv6, "six", r#""x-forwarded-for": "::1""#),
            (ipv6, "four", "403 Forbidden"),
            (ipv4, "four", r#""x-forwarded-for": "127.0.0.1""#),
            (ipv4, "six", "403 Forbidden"),
        ] {
            let response = get(addr, host).await;
            assert!(response.contains(expected), "{host} at {addr}: {response}");
        }
        sender.send_replace(Arc::clone(&off));
        wait_port(ipv6, false).await;
    }
}
