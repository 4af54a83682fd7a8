//! The requests that middlewares send to authentication services and for error pages.
//!
//! They use internal routes, and so are balanced, pooled and retried like the requests of clients.
//!
//! The client's own copies of the headers in `authResponseHeaders` are removed even if the service sets none, and also
//! if they are spelt with `_`. If no replica serves an error page, the client gets the original response.
#![allow(clippy::result_large_err, reason = "the error is the response that is sent to the client")]

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::percent::url_encode;
use shoal_model::spec::routes::Scheme;
use shoal_model::spec::routes::subrequest::{Dialect, ErrorPage, ForwardAuth, Upstream};
use shoal_model::spec::routes::template::Variables;
use tokio::time::{Instant, timeout, timeout_at};

use super::body::{ProxyError, ResponseBody, error_response};
use super::forward::Forwarder;
use super::head::{is_equivalent, is_hop_by_hop, prepare, remove_matching, set};
use super::middleware::{ClientInfo, ResponseEdits, redirect_with};
use super::origin::Origin;
use crate::limits::ConnectionPermit;

/// Timeout for the head of the response, including retries.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits on reading an unused body, which only serves to keep the connection.
const DISCARD_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_DISCARDED_BYTES: usize = 64 * 1024;

/// Sends requests on behalf of one request of a client.
pub(super) struct Subrequests<'a> {
    pub(super) forwarder: &'a Forwarder,
    pub(super) config: &'a Arc<DesiredNetworkConfig>,
    pub(super) permit: &'a Arc<ConnectionPermit>,
    pub(super) origin: &'a Origin,
    pub(super) client: &'a ClientInfo<'a>,
    /// The client's credentials for this proxy. An authentication service gets them, and a replica does not.
    pub(super) proxy_authorization: Option<HeaderValue>,
}

/// An `errors` middleware that a request has passed, with the request's URL and headers at that point.
pub(super) struct PendingPage {
    pub(super) page: ErrorPage,
    pub(super) url: String,
    pub(super) headers: HeaderMap,
}

impl Subrequests<'_> {
    /// Asks the authentication service, and gives the request the identity that the service reports.
    ///
    /// # Errors
    /// The response for the client, unless the service has responded with 2xx.
    pub(super) async fn authorize(
        &self,
        auth: &ForwardAuth,
        head: &mut Parts,
        edits: &mut ResponseEdits,
    ) -> Result<(), Response<ResponseBody>> {
        let request = self.auth_request(auth, head).ok_or_else(|| {
            error_response(
                StatusCode::BAD_REQUEST,
                "the request URI cannot be forwarded".to_owned(),
            )
        })?;
        let response = self.send(auth.upstream.as_ref(), request, auth.max_response_bytes).await;
        let response = response.ok_or_else(|| {
            let text = "the authentication service of this route is not available".to_owned();
            error_response(StatusCode::SERVICE_UNAVAILABLE, text)
        })?;
        let is_approved = response.status().is_success();
        let passes = |cookie: &&HeaderValue| match &auth.dialect {
            Dialect::Nginx { .. } => true,
            Dialect::Traefik { cookies, .. } => {
                let name = cookie.as_bytes().split(|byte| *byte == b'=').next();
                is_approved && cookies.iter().any(|listed| Some(listed.as_bytes()) == name)
            }
        };
        edits
            .cookies
            .extend(response.headers().get_all(header::SET_COOKIE).iter().filter(passes).cloned());
        if !is_approved {
            return Err(reject(auth, response, &self.client.variables(head)));
        }
        copy_identity(auth, response.headers(), &mut head.headers);
        discard(response.into_body()).await;
        Ok(())
    }

    fn auth_request(&self, auth: &ForwardAuth, original: &Parts) -> Option<Parts> {
        // Routes ignore case and a final dot, so the service's rules for the host must not depend on them.
        let authority = self.client.authority.to_ascii_lowercase().replace(".:", ":");
        let client = ClientInfo { authority: authority.trim_end_matches('.'), ..*self.client };
        let values = client.variables(original);
        let mut headers = original.headers.clone();
        let is_sent = |name: &str| {
            auth.request_headers.is_empty()
                || auth.request_headers.iter().any(|listed| listed.eq_ignore_ascii_case(name))
        };
        remove_matching(&mut headers, |name| !is_sent(name));
        let uri = format!("{}{}", auth.address.path.as_str(), auth.query.expand(&values));
        let mut head =
            self.request(auth.method.as_deref().unwrap_or(values.method), &uri, headers)?;
        let headers = &mut head.headers;
        if let Some(credentials) = &self.proxy_authorization
            && is_sent(header::PROXY_AUTHORIZATION.as_str())
        {
            headers.insert(header::PROXY_AUTHORIZATION, credentials.clone());
        }
        set(headers, "host", &auth.address.authority);
        set(headers, "x-forwarded-host", values.authority);
        set(headers, "x-forwarded-method", values.method);
        set(headers, "x-forwarded-uri", values.uri);
        if matches!(auth.dialect, Dialect::Nginx { .. }) {
            set(headers, "x-original-url", &values.url());
            set(headers, "x-original-uri", values.uri);
            set(headers, "x-original-method", values.method);
            set(headers, "x-auth-request-redirect", values.uri);
        }
        Some(head)
    }

    /// Replaces a response with the error pages for its status. It stays as it is if a page is not available.
    pub(super) async fn replace_errors(
        &self,
        pages: Vec<PendingPage>,
        response: &mut Response<ResponseBody>,
    ) {
        for pending in pages.into_iter().rev() {
            let status = response.status();
            if let Some(page) = self.fetch_page(pending, status).await {
                *response = page;
            }
        }
    }

    async fn fetch_page(
        &self,
        pending: PendingPage,
        original: StatusCode,
    ) -> Option<Response<ResponseBody>> {
        let PendingPage { page, url, headers } = pending;
        let status = StatusCode::from_u16(page.status_for(original.as_u16())?).ok()?;
        let uri = page
            .query
            .replace("{status}", status.as_str())
            .replace("{originalStatus}", original.as_str());
        let request = self.request("GET", &uri.replace("{url}", &url_encode(&url)), headers)?;
        let mut response = self.send(page.upstream.as_ref(), request, usize::MAX).await?;
        *response.status_mut() = status;
        Some(response)
    }

    /// Builds a request without a body. Neither the client nor an earlier middleware has a say in the headers that describe
    /// the original request: some services prefer `X-Original-Url` to all others.
    fn request(&self, method: &str, uri: &str, headers: HeaderMap) -> Option<Parts> {
        let (mut head, ()) = Request::builder().method(method).uri(uri).body(()).ok()?.into_parts();
        head.headers = headers;
        remove_matching(&mut head.headers, |name| {
            is_framing(name)
                || name == "range"
                || name.starts_with("if-")
                || name.replace('_', "-").starts_with("x-original-")
        });
        prepare(&mut head, self.client.authority.parse().ok().as_ref(), self.origin);
        Some(head)
    }

    /// Returns `None` if no replica responds in time.
    async fn send(
        &self,
        upstream: Option<&Upstream>,
        mut head: Parts,
        max_bytes: usize,
    ) -> Option<Response<ResponseBody>> {
        let routed = self.config.internal_route(&upstream?.route_name())?;
        let mut edits = ResponseEdits::default();
        edits.limits.response = max_bytes;
        let sent =
            self.forwarder.forward(self.config, routed, &mut head, None, self.permit, &mut edits);
        let Ok(response) = timeout(RESPONSE_TIMEOUT, Box::pin(sent)).await else {
            tracing::debug!(service = routed.name, "the request of a middleware timed out");
            return None;
        };
        response.extensions().get::<ProxyError>().is_none().then_some(response)
    }
}

/// Reads a short body to its end. After any other, the connection is closed.
async fn discard(mut body: ResponseBody) {
    let (deadline, mut length) = (Instant::now() + DISCARD_TIMEOUT, 0);
    while length < MAX_DISCARDED_BYTES
        && let Ok(Some(Ok(frame))) = timeout_at(deadline, body.frame()).await
    {
        length += frame.data_ref().map_or(0, Bytes::len);
    }
}

/// Whether a header belongs to one message, and would corrupt another.
fn is_framing(name: &str) -> bool {
    is_hop_by_hop(name) || matches!(name, "content-length" | "expect" | "host" | "trailer")
}

/// Replaces the identity headers in every spelling, including those that the service has not set.
fn copy_identity(auth: &ForwardAuth, response: &HeaderMap, request: &mut HeaderMap) {
    let is_identity = |name: &str| {
        let is_listed = auth.identity_headers.iter().any(|listed| is_equivalent(listed, name));
        let matches = auth.identity_pattern.as_ref().is_some_and(|pattern| {
            pattern.is_match(name) || pattern.is_match(&name.replace('_', "-"))
        });
        (is_listed || matches) && !is_framing(name)
    };
    remove_matching(request, is_identity);
    for (name, value) in response.iter().filter(|(name, _)| is_identity(name.as_str())) {
        request.append(name, value.clone());
    }
}

/// Whether a host is the name of a service, which no browser can resolve.
fn is_internal(host: &str) -> bool {
    !host.contains('.') || host.split('.').nth(2) == Some("svc")
}

/// Turns the authentication service's response into the one for the client.
fn reject(
    auth: &ForwardAuth,
    mut response: Response<ResponseBody>,
    request: &Variables<'_>,
) -> Response<ResponseBody> {
    match (&auth.dialect, response.status()) {
        (Dialect::Traefik { preserves_location, .. }, _) => {
            let location =
                response.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
            if let Some(path) =
                location.filter(|path| path.starts_with('/') && !path.starts_with("//"))
                && !preserves_location
                && !is_internal(&auth.address.host)
            {
                let scheme = if auth.address.scheme == Scheme::Https { "https" } else { "http" };
                let url = format!("{scheme}://{}{path}", auth.address.authority);
                set(response.headers_mut(), "location", &url);
            }
            response
        }
        (Dialect::Nginx { sign_in: Some(page) }, StatusCode::UNAUTHORIZED) => {
            redirect_with(&page.expand(request), StatusCode::FOUND)
        }
        (Dialect::Nginx { .. }, status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)) => {
            let mut rejection = error_response(
                status,
                "the authentication service rejected this request".to_owned(),
            );
            for challenge in response.headers().get_all(header::WWW_AUTHENTICATE) {
                rejection.headers_mut().append(header::WWW_AUTHENTICATE, challenge.clone());
            }
            rejection
        }
        (Dialect::Nginx { .. }, status) => {
            let text = format!(
                "the authentication service responded with {status}, and not with 2xx, 401 or 403"
            );
            error_response(StatusCode::INTERNAL_SERVER_ERROR, text)
        }
    }
}
