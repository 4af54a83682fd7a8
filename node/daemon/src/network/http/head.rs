//! Rewrites request headers for forwarding to a replica.
//!
//! Hop-by-hop headers (RFC 9110, section 7.6.1) are removed. The client's address and scheme are added in the usual
//! forwarding headers. Values that the client sent in those headers are discarded to prevent spoofing.

use std::net::SocketAddr;

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;

/// Headers that apply to a single connection.
const HOP_BY_HOP: [HeaderName; 7] = [
    header::CONNECTION,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];
const HOP_BY_HOP_UNNAMED: [&str; 2] = ["keep-alive", "proxy-connection"];

/// Returns the requested authority: from the URI in HTTP/2, otherwise from the `Host` header.
pub(super) fn authority(head: &Parts) -> Option<Authority> {
    let requested = head.uri.authority().cloned();
    requested.or_else(|| head.headers.get(header::HOST)?.to_str().ok()?.parse().ok())
}

/// Rewrites a client's request head for a replica.
pub(super) fn prepare(
    head: &mut Parts,
    authority: Option<&Authority>,
    client: SocketAddr,
    secure: bool,
) {
    let upgrade = upgrade_of(&head.headers);
    let trailers = head.headers.get(header::TE).is_some_and(|te| te.as_bytes() == b"trailers");
    without_hop_by_hop(&mut head.headers);
    let spoofable: Vec<HeaderName> =
        head.headers.keys().filter(|name| is_forwarding_header(name.as_str())).cloned().collect();
    for name in spoofable {
        head.headers.remove(name);
    }
    let mut set = |name: &'static str, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            head.headers.insert(name, value);
        }
    };
    let ip = client.ip().to_canonical().to_string();
    set("x-forwarded-for", &ip);
    set("x-real-ip", &ip);
    set("x-forwarded-proto", if secure { "https" } else { "http" });
    set("x-forwarded-port", &port_of(authority, secure).to_string());
    if let Some(authority) = authority {
        set("x-forwarded-host", authority.as_str());
        set("host", authority.as_str());
    }
    if trailers {
        set("te", "trailers");
    }
    if let Some(upgrade) = upgrade {
        head.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        head.headers.insert(header::UPGRADE, upgrade);
    }
}

/// Normalizes a header name. Many applications cannot distinguish `_` from `-` in header names.
fn normalize(name: &str) -> String {
    name.replace('_', "-").to_ascii_lowercase()
}

fn is_forwarding_header(name: &str) -> bool {
    let name = normalize(name);
    name.starts_with("x-forwarded-") || matches!(name.as_str(), "x-real-ip" | "forwarded")
}

/// Sets a header that the replica trusts, replacing all equivalent spellings. An empty value removes the header.
pub(super) fn set(headers: &mut HeaderMap, name: &str, value: &str) {
    let normalized = normalize(name);
    let equivalent: Vec<HeaderName> =
        headers.keys().filter(|known| normalize(known.as_str()) == normalized).cloned().collect();
    for known in equivalent {
        headers.remove(known);
    }
    if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_str(value))
        && !value.is_empty()
    {
        headers.insert(name, value);
    }
}

fn port_of(authority: Option<&Authority>, secure: bool) -> u16 {
    let requested = authority.and_then(Authority::port_u16);
    requested.unwrap_or(if secure { 443 } else { 80 })
}

/// Returns the protocol to which the sender wants to upgrade, usually WebSocket.
pub(super) fn upgrade_of(headers: &HeaderMap) -> Option<HeaderValue> {
    let has_upgrade = headers.get_all(header::CONNECTION).iter().any(|value| {
        let value = value.to_str().unwrap_or_default();
        value.split(',').any(|one| one.trim().eq_ignore_ascii_case("upgrade"))
    });
    headers.get(header::UPGRADE).filter(|_| has_upgrade).cloned()
}

pub(super) fn without_hop_by_hop(headers: &mut HeaderMap) {
    // Headers listed in `Connection` are hop-by-hop too.
    let named: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in named.into_iter().chain(HOP_BY_HOP) {
        headers.remove(name);
    }
    for name in HOP_BY_HOP_UNNAMED {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_cannot_spoof_forwarding_headers() {
        let request = hyper::Request::get("/")
            .header("x_forwarded_for", "6.6.6.6")
            .header("X-Forwarded-Prefix", "/x")
            .header("forwarded", "for=6.6.6.6")
            .header("x_user", "root")
            .header("kept", "1");
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        prepare(&mut head, None, "10.0.0.7:5".parse().unwrap(), false);
        set(&mut head.headers, "X-User", "me");
        let mut names: Vec<&str> = head.headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        let added = ["x-forwarded-for", "x-forwarded-port", "x-forwarded-proto", "x-real-ip"];
        assert_eq!(names, [&["kept"][..], &added[..], &["x-user"][..]].concat());
        set(&mut head.headers, "kept", "");
        assert!(!head.headers.contains_key("kept"));
    }
}
