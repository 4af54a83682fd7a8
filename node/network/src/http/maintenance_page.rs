//! The response to requests for a stack that is in maintenance.
//!
//! It precedes the middlewares, whose authentication service may be stopped too. No replica is asked, so a service that has
//! scaled to zero is not woken, and no error counts against a canary.

use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};

use super::body::{ResponseBody, text};
use super::issued::CHALLENGE_PREFIX;

const RETRY_AFTER_SECONDS: u32 = 60;
const DEFAULT_MESSAGE: &str = "Please try again later.";

pub(super) fn render(message: &str) -> Response<ResponseBody> {
    let message = if message.is_empty() { DEFAULT_MESSAGE } else { message };
    let message = message.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let page = format!(
        r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>Down for maintenance</title>
<body style="font-family: system-ui, sans-serif; max-width: 36em; margin: 20vh auto; padding: 0 1em">
<h1>Down for maintenance</h1>
<p>{message}</p>
</body>
</html>
"#
    );
    let mut response = text(StatusCode::SERVICE_UNAVAILABLE, page);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::RETRY_AFTER, HeaderValue::from(RETRY_AFTER_SECONDS));
    response
}

/// Whether a request is an HTTP-01 challenge, which a service that orders its own certificates must still get. The form is
/// checked strictly, so that no other request passes the page.
pub(super) fn is_challenge(head: &Parts) -> bool {
    let is_token = |token: &str| {
        token.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
    };
    head.method == Method::GET
        && head.uri.query().is_none()
        && head.uri.path().strip_prefix(CHALLENGE_PREFIX).is_some_and(is_token)
}
