//! Writes the request log of the routes that have one. A line is added when the response has ended:
//!
//! ```text
//! CLIENT METHOD URL STATUS BYTES DURATION "USER AGENT"
//! ```
//!
//! No other header is read. Any value in a query or in a path parameter may be a secret, so all are replaced with `*`. A URL
//! with a user name is rejected before it has a route. The client's text is shortened, and escaped to printable ASCII.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Frame;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Response, Uri};
use membership::id::ServiceId;
use shoal_metrics::AccessLog;
use shoal_model::io::network::config::DesiredNetworkConfig;
use tokio::sync::watch;

use super::body::ResponseBody;
use super::origin::Origin;

/// The status that nginx and Traefik log if the client has left before the response began.
const CLIENT_CLOSED_REQUEST: u16 = 499;
const MAX_METHOD_BYTES: usize = 32;
const MAX_URL_BYTES: usize = 1_024;
const MAX_USER_AGENT_BYTES: usize = 256;
/// A longer name of a query parameter is taken for a token.
const MAX_NAME_BYTES: usize = 30;

/// A request in progress. Dropping it writes the line, so a cancelled request has one too.
pub(super) struct LogEntry {
    log: Arc<AccessLog>,
    service: ServiceId,
    started: Instant,
    /// The client, the method and the URL.
    request: String,
    user_agent: String,
    status: u16,
    bytes: usize,
}

impl LogEntry {
    fn count(&mut self, frame: &Frame<Bytes>) {
        self.bytes += frame.data_ref().map_or(0, Bytes::len);
    }

    /// `head` must be the client's, before any rewriting.
    pub(super) fn begin(
        log: &Arc<AccessLog>,
        service: ServiceId,
        started: Instant,
        origin: &Origin,
        authority: Option<&Authority>,
        head: &Parts,
    ) -> Self {
        let scheme = if origin.secure { "https" } else { "http" };
        let authority = authority.map_or("", Authority::as_str);
        let url = format!("{scheme}://{authority}{}", redact(&head.uri));
        let url = escape(url.as_bytes(), MAX_URL_BYTES);
        let method = escape(head.method.as_str().as_bytes(), MAX_METHOD_BYTES);
        let user_agent = head.headers.get(header::USER_AGENT).map(HeaderValue::as_bytes);
        Self {
            log: Arc::clone(log),
            service,
            started,
            request: format!("{} {method} {url}", origin.address),
            user_agent: escape(user_agent.unwrap_or_default(), MAX_USER_AGENT_BYTES),
            status: CLIENT_CLOSED_REQUEST,
            bytes: 0,
        }
    }
}

impl Drop for LogEntry {
    fn drop(&mut self) {
        let Self { request, status, bytes, user_agent, .. } = &*self;
        let millis = self.started.elapsed().as_millis();
        let line = format!("{request} {status} {bytes} {millis}ms \"{user_agent}\"");
        self.log.record(self.service, &line);
    }
}

/// Completes the entry, if there is one, when the response has been sent or abandoned.
pub(super) fn log_response(
    entry: Option<Box<LogEntry>>,
    response: Response<ResponseBody>,
) -> Response<ResponseBody> {
    let Some(mut entry) = entry else { return response };
    entry.status = response.status().as_u16();
    // The closure owns the entry, which is dropped with the body.
    let count = move |frame: &Frame<Bytes>| entry.count(frame);
    response.map(|body| body.inspect_frame(count).boxed())
}

/// Deletes the lines of a service when it no longer has a route with a log.
pub(super) async fn prune(
    log: Arc<AccessLog>,
    mut configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
) {
    while configs.changed().await.is_ok() {
        let config = Arc::clone(&configs.borrow_and_update());
        let logged = config.routes.iter().filter(|routed| routed.route.is_logged);
        log.retain(&BTreeSet::from_iter(logged.map(|routed| routed.service)));
    }
}

/// Returns the path and the query, without the values of their parameters.
fn redact(uri: &Uri) -> String {
    let segments = uri.path().split('/').map(|segment| match segment.split_once(';') {
        Some((name, _)) => format!("{name};*"),
        None => segment.to_owned(),
    });
    let path = Vec::from_iter(segments).join("/");
    let Some(query) = uri.query() else { return path };
    // A token may stand alone, and in base64 it may end with `=`.
    let parameters = query.split('&').map(|parameter| match parameter.split_once('=') {
        Some((name, value)) if name.len() <= MAX_NAME_BYTES && !matches!(value, "" | "=") => {
            format!("{name}=*")
        }
        _ => "*".to_owned(),
    });
    format!("{path}?{}", Vec::from_iter(parameters).join("&"))
}

fn escape(bytes: &[u8], max_bytes: usize) -> String {
    if bytes.len() > max_bytes {
        format!("{}...", bytes[..max_bytes].escape_ascii())
    } else {
        bytes.escape_ascii().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_value_of_a_parameter_is_kept() {
        for (uri, expected) in [
            ("/a/b/", "/a/b/"),
            ("/?page=2&token=secret", "/?page=*&token=*"),
            ("/?next=/a?key=secret", "/?next=*"),
            ("/?secret&c2VjcmV0cw==&c2VjcmV0czE=", "/?*&*&*"),
            ("/?0123456789abcdef0123456789abcdef=1", "/?*"),
            ("/cart;jsessionid=secret/items", "/cart;*/items"),
        ] {
            assert_eq!(redact(&uri.parse().unwrap()), expected);
        }
    }

    #[test]
    fn text_is_short_printable_and_stays_within_its_quotes() {
        assert_eq!(escape("\u{9b}2J\t\"\u{202e}".as_bytes(), 20), r#"\xc2\x9b2J\t\"\xe2\x80\xae"#);
        assert_eq!(escape(b"abcd", 3), "abc...");
    }
}
