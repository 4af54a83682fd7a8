//! Validates request heads, and rewrites headers for the next hop.
//!
//! Hop-by-hop headers (RFC 9110, section 7.6.1) are removed. The client's address and scheme are added in the usual
//! forwarding headers. Values that the client sent in those headers are discarded to prevent spoofing.
//!
//! `Upgrade: h2c` is ignored, because later requests would bypass the routes. No `Via` header is added.
//! `Proxy-Authenticate` is not relayed, so a client must send `Proxy-Authorization` unasked.

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Method, StatusCode, Version};

use super::origin::Origin;

/// Maximum size of a request head, in bytes.
pub(super) const MAX_HEAD_BYTES: usize = 64 * 1024;

/// hyper limits only its HTTP/1 buffer, which one read can fill to twice that size.
pub(super) fn is_too_large(head: &Parts) -> bool {
    let lines =
        head.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len());
    let target = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
    target + lines.sum::<usize>() > MAX_HEAD_BYTES
}

pub(super) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(super) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Returns the items of a comma-separated header, across all its lines.
pub(super) fn list_items(
    headers: &HeaderMap,
    name: HeaderName,
) -> impl DoubleEndedIterator<Item = &[u8]> {
    let lines = headers.get_all(name).into_iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// Whether a body has a transfer coding that hyper does not decode, and that the next hop would take for content.
pub(super) fn has_unknown_coding(headers: &HeaderMap) -> bool {
    let mut codings = list_items(headers, header::TRANSFER_ENCODING);
    codings
        .next()
        .is_some_and(|first| !first.eq_ignore_ascii_case(b"chunked") || codings.next().is_some())
}

/// Checks the rules of RFC 9112 that hyper leaves to its user (sections 3.2 and 6.1), and returns the requested authority.
///
/// # Errors
/// The status and the text of the response.
pub(super) fn validate(head: &Parts) -> Result<Option<Authority>, (StatusCode, &'static str)> {
    const INVALID_HOST: (StatusCode, &str) =
        (StatusCode::BAD_REQUEST, "a request needs exactly one valid Host header");
    if head.method == Method::CONNECT {
        return Err((StatusCode::NOT_IMPLEMENTED, "this is not a forward proxy"));
    }
    if has_unknown_coding(&head.headers) {
        return Err((StatusCode::NOT_IMPLEMENTED, "the only supported transfer coding is chunked"));
    }
    let path = head.uri.path();
    if !(path.starts_with('/') || path == "*" && head.method == Method::OPTIONS) {
        return Err((StatusCode::BAD_REQUEST, "the request path must begin with a slash"));
    }
    let mut hosts = head.headers.get_all(header::HOST).iter();
    let authority = match (head.uri.authority(), hosts.next(), hosts.next()) {
        (Some(authority), _, None) => authority.clone(),
        (None, Some(host), None) => {
            Authority::try_from(host.as_bytes()).map_err(|_| INVALID_HOST)?
        }
        (None, None, _) if head.version == Version::HTTP_10 => return Ok(None),
        _ => return Err(INVALID_HOST),
    };
    // The route and the application could disagree on which side is the host.
    if authority.as_str().contains('@') {
        return Err(INVALID_HOST);
    }
    Ok(Some(authority))
}

/// Returns the values of a request's cookies with this name. Cookies may contain any bytes.
pub(super) fn cookie_values<'a>(
    headers: &'a HeaderMap,
    name: &'a str,
) -> impl Iterator<Item = &'a [u8]> {
    let lines = headers.get_all(header::COOKIE).into_iter();
    lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
        .filter_map(move |pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))
}

/// Joins the fields into which an HTTP/2 client splits its cookies (RFC 9113, section 8.2.3).
pub(super) fn join_cookies(headers: &mut HeaderMap) {
    let cookies = headers.get_all(header::COOKIE);
    if cookies.iter().nth(1).is_some() {
        let parts: Vec<&[u8]> = cookies.iter().map(HeaderValue::as_bytes).collect();
        // Valid values stay valid when they are joined.
        if let Ok(joined) = HeaderValue::try_from(parts.join(&b"; "[..])) {
            headers.insert(header::COOKIE, joined);
        }
    }
}

/// Rewrites a client's request head for a replica.
pub(super) fn prepare(head: &mut Parts, authority: Option<&Authority>, origin: &Origin) {
    let headers = &mut head.headers;
    let (mut upgrade, mut trailers) = (None, false);
    // Without `Trailer`, hyper drops the trailers of a request, which no middleware has seen.
    let is_private = |name: &str| is_forwarding_header(name) || name == "trailer";
    if headers.keys().any(|name| is_hop_by_hop(name.as_str()) || is_private(name.as_str())) {
        upgrade = upgrade_of(headers);
        trailers =
            list_items(headers, header::TE).any(|item| item.eq_ignore_ascii_case(b"trailers"));
        if upgrade.is_some()
            && (head.version != Version::HTTP_11
                || list_items(headers, header::UPGRADE).any(carries_http))
        {
            upgrade = None;
        }
        without_hop_by_hop(headers);
        remove_matching(headers, is_private);
    }
    if let (Some(chain), Some(address)) = (&origin.forwarded_for, &origin.real_ip) {
        headers.insert(FORWARDED_FOR, chain.clone());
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

/// Whether an upgrade to this protocol would carry further requests, which would pass no route and no middleware.
fn carries_http(protocol: &[u8]) -> bool {
    let name = protocol.split(|byte| *byte == b'/').next().unwrap_or_default();
    ["h2c", "h2", "http", "tls"].iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Compares header names. Many applications cannot distinguish `_` from `-` in them.
pub(super) fn is_equivalent(one: &str, other: &str) -> bool {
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
pub(super) fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "keep-alive"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// Removes the headers whose lowercase name satisfies `matches`.
pub(super) fn remove_matching(headers: &mut HeaderMap, matches: impl Fn(&str) -> bool) {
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
    let has_upgrade =
        list_items(headers, header::CONNECTION).any(|item| item.eq_ignore_ascii_case(b"upgrade"));
    has_upgrade.then(|| protocol.clone())
}

pub(super) fn without_hop_by_hop(headers: &mut HeaderMap) {
    // Headers listed in `Connection` are hop-by-hop too.
    let named: Vec<HeaderName> = list_items(headers, header::CONNECTION)
        .filter(|name| *name != b"keep-alive")
        .filter_map(|name| HeaderName::from_bytes(name).ok())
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
        prepare(&mut head, None, &Origin::new([10, 0, 0, 7].into(), false));
        set(&mut head.headers, "X-User", "me");
        let mut names: Vec<&str> = head.headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        let added = ["x-forwarded-for", "x-forwarded-port", "x-forwarded-proto", "x-real-ip"];
        assert_eq!(names, [&["kept"][..], &added[..], &["x-user"][..]].concat());
        set(&mut head.headers, "kept", "");
        assert!(!head.headers.contains_key("kept"));
    }
}
