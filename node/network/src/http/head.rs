//! Rewrites request headers for forwarding to a replica.
//!
//! Hop-by-hop headers (RFC 9110, section 7.6.1) are removed. The client's address and scheme are added in the usual
//! forwarding headers. Values that the client sent in those headers are discarded to prevent spoofing.

use std::net::IpAddr;

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The client's address and scheme, which all requests of a connection share.
pub(super) struct Origin {
    pub(super) address: IpAddr,
    pub(super) secure: bool,
    address_header: Option<HeaderValue>,
}

impl Origin {
    pub(super) fn new(address: IpAddr, secure: bool) -> Self {
        let address = address.to_canonical();
        Self { address, secure, address_header: address.to_string().try_into().ok() }
    }
}

/// Returns the requested authority: from the URI in HTTP/2, otherwise from the `Host` header.
pub(super) fn authority(head: &Parts) -> Option<Authority> {
    let requested = head.uri.authority().cloned();
    requested.or_else(|| head.headers.get(header::HOST)?.to_str().ok()?.parse().ok())
}

/// Rewrites a client's request head for a replica.
pub(super) fn prepare(headers: &mut HeaderMap, authority: Option<&Authority>, origin: &Origin) {
    let upgrade = upgrade_of(headers);
    let trailers = headers.get(header::TE).is_some_and(|te| te.as_bytes() == b"trailers");
    without_hop_by_hop(headers);
    remove_matching(headers, is_forwarding_header);
    if let Some(address) = &origin.address_header {
        headers.insert(FORWARDED_FOR, address.clone());
        headers.insert(REAL_IP, address.clone());
    }
    let (scheme, default_port) = if origin.secure {
        const { (HeaderValue::from_static("https"), HeaderValue::from_static("443")) }
    } else {
        const { (HeaderValue::from_static("http"), HeaderValue::from_static("80")) }
    };
    headers.insert(FORWARDED_PROTO, scheme);
    let port = authority.and_then(Authority::port_u16);
    headers.insert(FORWARDED_PORT, port.map_or(default_port, HeaderValue::from));
    if let Some(authority) = authority.map(Authority::as_str) {
        let host = headers.get(header::HOST).filter(|host| *host == authority).cloned();
        if let Some(host) = host.or_else(|| HeaderValue::from_str(authority).ok()) {
            headers.insert(FORWARDED_HOST, host.clone());
            headers.insert(header::HOST, host);
        }
    }
    if trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    if let Some(upgrade) = upgrade {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, upgrade);
    }
}

/// Compares header names. Many applications cannot distinguish `_` from `-` in them.
fn is_equivalent(one: &str, other: &str) -> bool {
    let normalize = |byte: u8| if byte == b'_' { b'-' } else { byte.to_ascii_lowercase() };
    one.len() == other.len() && one.bytes().map(normalize).eq(other.bytes().map(normalize))
}

fn is_forwarding_header(name: &str) -> bool {
    const PREFIX: &str = "x-forwarded-";
    name.get(..PREFIX.len()).is_some_and(|prefix| is_equivalent(prefix, PREFIX))
        || is_equivalent(name, "x-real-ip")
        || name == "forwarded"
}

/// Returns whether a header applies to a single connection.
fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "keep-alive"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "proxy-connection"
            | "te"
            | "trailer"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// Removes the headers whose lowercase name satisfies `matches`.
fn remove_matching(headers: &mut HeaderMap, matches: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> =
        headers.keys().filter(|name| matches(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Sets a header that the replica trusts, replacing all equivalent spellings. An empty value removes the header.
pub(super) fn set(headers: &mut HeaderMap, name: &str, value: &str) {
    remove_matching(headers, |known| is_equivalent(known, name));
    if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_str(value))
        && !value.is_empty()
    {
        headers.insert(name, value);
    }
}

/// Returns the protocol to which the sender wants to upgrade, usually WebSocket.
pub(super) fn upgrade_of(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(header::UPGRADE)?;
    let has_upgrade = headers.get_all(header::CONNECTION).iter().any(|value| {
        let value = value.to_str().unwrap_or_default();
        value.split(',').any(|one| one.trim().eq_ignore_ascii_case("upgrade"))
    });
    has_upgrade.then(|| protocol.clone())
}

pub(super) fn without_hop_by_hop(headers: &mut HeaderMap) {
    // Headers listed in `Connection` are hop-by-hop too.
    let named: Vec<HeaderName> = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .filter(|name| *name != "keep-alive")
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in named {
        headers.remove(name);
    }
    remove_matching(headers, is_hop_by_hop);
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
        prepare(&mut head.headers, None, &Origin::new([10, 0, 0, 7].into(), false));
        set(&mut head.headers, "X-User", "me");
        let mut names: Vec<&str> = head.headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        let added = ["x-forwarded-for", "x-forwarded-port", "x-forwarded-proto", "x-real-ip"];
        assert_eq!(names, [&["kept"][..], &added[..], &["x-user"][..]].concat());
        set(&mut head.headers, "kept", "");
        assert!(!head.headers.contains_key("kept"));
    }
}
