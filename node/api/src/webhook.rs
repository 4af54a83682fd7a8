//! Sends one HTTP request to a notification target. It follows no redirect, and no error contains the URL, which is a credential.

mod telegram;

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{AUTHORIZATION, RETRY_AFTER, USER_AGENT};
use hyper::{Method, Request, StatusCode, Uri};
use membership::time::Millis;
use shoal_model::io::notifications::{MessageFormat, NotificationTarget};
use shoal_model::slot::truncate_middle;
use shoal_model::spec::files::RedactedBytes;
use shoal_model::units::scale_decimal;
use shoal_notifications::{Message, Payload, REQUEST_TIMEOUT, SendError};
use shoal_secrets::https::{TcpOptions, create_client};
use shoal_secrets::server_trust::Roots;
use shoal_secrets::vault::{Vault, notification_target_name};
use shoal_system::error_chain::root_cause;
use shoal_system::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use self::telegram::Bot;

const MAX_URL_BYTES: usize = 2_048;
/// Telegram's response repeats the message, with escapes.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
const MAX_ERROR_BYTES: usize = 300;

#[derive(Debug)]
pub(crate) struct SendFailure {
    pub(crate) error: SendError,
    /// An excerpt for admins. It is not stored, because servers quote the URL in it.
    pub(crate) response: String,
}

impl SendFailure {
    fn quote(&mut self, response: &str) {
        self.response = truncate_middle(response, MAX_ERROR_BYTES);
    }
}

impl From<String> for SendFailure {
    fn from(reason: String) -> Self {
        let reason = truncate_middle(&reason, MAX_ERROR_BYTES);
        Self { error: SendError { reason, retry_after: Millis::ZERO }, response: String::new() }
    }
}

pub(crate) struct Endpoint {
    /// The scheme, host and port.
    pub(crate) origin: String,
    path_and_query: String,
    authorization: Option<String>,
    bot: Option<Bot>,
}

impl Endpoint {
    pub(crate) fn parse(url: &str, format: MessageFormat) -> Result<Self, String> {
        let invalid = || {
            format!(
                "the URL must be one line of up to {MAX_URL_BYTES} bytes, like https://[USER:PASSWORD@]HOST[:PORT]/PATH, with special characters percent-encoded"
            )
        };
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) =
            (uri.scheme_str(), uri.authority())
        else {
            return Err(invalid());
        };
        let (user, host) = authority.as_str().rsplit_once('@').unwrap_or(("", authority.as_str()));
        let has_invalid_port = authority.port().is_none() && authority.host() != host;
        if url.len() > MAX_URL_BYTES
            || url.contains('#')
            || authority.host().is_empty()
            || has_invalid_port
        {
            return Err(invalid());
        }
        let (name, password) = user.split_once(':').unwrap_or((user, ""));
        let credentials =
            Vec::from_iter(percent_encoding::percent_decode_str(&format!("{name}:{password}")));
        let (query, bot) = if format == MessageFormat::Telegram {
            (None, Some(Bot::parse(uri.path(), uri.query().unwrap_or_default())?))
        } else {
            (uri.query(), None)
        };
        let query = query.map(|query| format!("?{query}")).unwrap_or_default();
        Ok(Self {
            origin: format!("{scheme}://{host}"),
            path_and_query: format!("{}{query}", uri.path()),
            authorization: (!user.is_empty())
                .then(|| format!("Basic {}", STANDARD.encode(credentials))),
            bot,
        })
    }

    fn request(&self, payload: Option<Payload>) -> Result<Request<Full<Bytes>>, String> {
        let (mut url, mut body) = (format!("{}{}", self.origin, self.path_and_query), Bytes::new());
        let mut request =
            Request::builder().header(USER_AGENT, concat!("shoal/", env!("CARGO_PKG_VERSION")));
        if let Some(value) = &self.authorization {
            request = request.header(AUTHORIZATION, value);
        }
        if let Some(payload) = payload {
            let separator = if url.contains('?') { '&' } else { '?' };
            url.extend(payload.query.map(|query| format!("{separator}{query}")));
            for (name, value) in payload.headers {
                request = request.header(name, value);
            }
            let text = match &self.bot {
                Some(bot) => bot.address(&payload.body)?,
                None => payload.body,
            };
            (request, body) = (request.method(Method::POST), text.into());
        }
        request.uri(url).body(Full::new(body)).map_err(|error| error.to_string())
    }
}

/// Posts a message, or gets the URL if there is none.
pub(crate) async fn send(
    vault: &Vault,
    target: &NotificationTarget,
    message: Option<&Message>,
) -> Result<(), SendFailure> {
    let deadline = Instant::now() + Duration::from_millis(REQUEST_TIMEOUT.0);
    let name = notification_target_name(&target.settings.name);
    let url = vault
        .decrypt(&name, &RedactedBytes::new(target.url.clone()))
        .map_err(|error| error.to_string())?;
    let endpoint = Endpoint::parse(&String::from_utf8_lossy(&url), target.settings.format)?;
    let request =
        endpoint.request(message.map(|message| message.encode(target.settings.format)))?;
    let exchange = async {
        let roots =
            if endpoint.origin.starts_with("https:") { Roots::System } else { Roots::Empty };
        // The host's root certificates are read each time, so that they take no memory in between and a new one needs no restart.
        let client = spawn_blocking(move || create_client(roots, TcpOptions::default())).await;
        let client = client.map_err(|error| error.to_string())??;
        client.request(request).await.map_err(|error| root_cause(&error))
    };
    let response = timeout_at(deadline, exchange)
        .await
        .map_err(|_| format!("no response within {REQUEST_TIMEOUT}"))??;
    let status = response.status();
    if status.is_success() && endpoint.bot.is_none() {
        return Ok(());
    }
    let pause = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    let pause = pause.and_then(parse_retry_after).unwrap_or_default();
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect();
    let body = match timeout_at(deadline, body).await {
        Ok(Ok(body)) => body.to_bytes(),
        _ => Bytes::new(),
    };
    let result = match &endpoint.bot {
        Some(bot) => bot.check_response(status, &body),
        None => Err(describe_refusal(status, &body)),
    };
    result.map_err(|mut failure| {
        failure.error.retry_after = failure.error.retry_after.max(pause);
        failure
    })
}

fn describe_refusal(status: StatusCode, body: &[u8]) -> SendFailure {
    let hint = if status.is_redirection() { ", and redirects are not followed" } else { "" };
    let mut failure = SendFailure::from(format!("the server responded with {status}{hint}"));
    failure.quote(&String::from_utf8_lossy(body));
    failure
}

/// The value is a number of seconds or a date.
fn parse_retry_after(value: &str) -> Option<Millis> {
    scale_decimal(value, 1_000).map(Millis).or_else(|| {
        let pause =
            httpdate::parse_http_date(value).ok()?.duration_since(SystemTime::now()).ok()?;
        Some(Millis::from_secs(pause.as_secs()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_move_into_a_header_and_invalid_urls_are_not_quoted() {
        let parse = |url: &str| Endpoint::parse(url, MessageFormat::Json);
        let request = parse("https://a:b%40@[::1]:8?c=d").unwrap().request(None).unwrap();
        assert_eq!(request.uri(), "https://[::1]:8/?c=d");
        assert_eq!(request.headers()[AUTHORIZATION], "Basic YTpiQA==");
        for url in [
            "a.test/key",
            "ftp://a.test/key",
            "http://a.test:x/key",
            "http://a.test/key\nb",
            "http://a.test/#key",
        ] {
            assert!(parse(url).is_err_and(|error| !error.contains("key")), "{url}");
        }
    }

    #[test]
    fn retry_after_is_a_number_or_a_date() {
        assert_eq!(parse_retry_after("1.5"), Some(Millis(1_500)));
        assert!(parse_retry_after("Fri, 31 Dec 9999 23:59:59 GMT").is_some());
        assert_eq!(parse_retry_after("-1"), None);
    }
}
