//! `shoal dashboard`: the cluster's page in a browser.
//!
//! The node serves the page and what it asks for on its socket. This lets a browser of this machine have them: on a port of
//! the loopback address, and only whoever has the key that is in the printed address. Nothing can be changed by it.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::Bytes;
use clap::Args;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{HOST, HeaderMap};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;

use crate::client::{Client, filters};
use crate::exit::{Failure, Outcome};
use crate::output::say;

const KEY_HEADER: &str = "x-shoal-key";
const MAX_QUESTION_BYTES: usize = 64 * 1024;

#[derive(Args, Clone, Debug)]
pub(crate) struct DashboardFlags {
    /// The port of 127.0.0.1 that the browser asks; a free one where it is not given
    #[arg(long, default_value_t = 0)]
    port: u16,
}

type Answer = Response<BoxBody<Bytes, hyper::Error>>;

pub(crate) async fn run(client: &Client, flags: &DashboardFlags) -> Outcome {
    // Better now than in the browser.
    client.get("/shoal/v1/overview").await?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, flags.port));
    let listener = TcpListener::bind(address)
        .await
        .map_err(|error| Failure::failed(format!("cannot listen at {address}: {error}")))?;
    let port = listener.local_addr().map_err(|e| Failure::failed(e.to_string()))?.port();
    let key = key()?;
    say(format!("http://127.0.0.1:{port}/#key={key}"))?;
    say(
        "Open this in a browser of this machine. Who has the address sees the cluster, and changes nothing; Ctrl-C ends it.",
    )?;
    say(format!("From another machine: ssh -L {port}:127.0.0.1:{port} THIS-HOST"))?;
    loop {
        let Ok((stream, _)) = listener.accept().await else { continue };
        let (client, key) = (client.clone(), key.clone());
        tokio::spawn(async move {
            let answer = service_fn(move |request| {
                let (client, key) = (client.clone(), key.clone());
                async move { Ok::<_, Infallible>(answer(&client, &key, port, request).await) }
            });
            // A browser that goes away in the middle is no error.
            let _ = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .serve_connection(TokioIo::new(stream), answer)
                .await;
        });
    }
}

fn key() -> Result<String, Failure> {
    use std::io::Read;
    let mut bytes = [0; 16];
    let random =
        std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    random.map_err(|error| Failure::failed(format!("cannot draw a key: {error}")))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

async fn answer(client: &Client, key: &str, port: u16, request: Request<Incoming>) -> Answer {
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
    let file = match path.as_str() {
        "/" => Some("index.html"),
        "/app.js" => Some("app.js"),
        "/style.css" => Some("style.css"),
        _ => None,
    };
    // A page of another site can make the browser ask, by a name of its own that leads here.
    if !is_meant(request.headers(), port) {
        return refusal(StatusCode::MISDIRECTED_REQUEST, "ask 127.0.0.1");
    }
    let (path, method) = match (file, request.method()) {
        (Some(file), &Method::GET) => (format!("/shoal/v1/page/{file}"), Method::GET),
        (None, method) if may_be_asked(method, &path) => (restrict_events(path), method.clone()),
        _ => return refusal(StatusCode::NOT_FOUND, "the page does not need this"),
    };
    if file.is_none() && !has_key(request.headers(), key) {
        let text = "open the address that `shoal dashboard` printed, with its key";
        return refusal(StatusCode::FORBIDDEN, text);
    }
    let Ok(body) = Limited::new(request.into_body(), MAX_QUESTION_BYTES).collect().await else {
        return refusal(StatusCode::PAYLOAD_TOO_LARGE, "too long a question");
    };
    match client.pass(method, &path, body.to_bytes()).await {
        Ok(response) => response.map(BodyExt::boxed),
        Err(error) => refusal(StatusCode::BAD_GATEWAY, &error.to_string()),
    }
}

fn is_meant(headers: &HeaderMap, port: u16) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    [format!("127.0.0.1:{port}"), format!("localhost:{port}")].iter().any(|known| known == host)
}

fn has_key(headers: &HeaderMap, key: &str) -> bool {
    let said = headers.get(KEY_HEADER).map(|said| said.as_bytes()).unwrap_or_default();
    // As long for a wrong key as for the right one.
    said.len() == key.len()
        && said.iter().zip(key.as_bytes()).fold(0, |odd, (a, b)| odd | (a ^ b)) == 0
}

/// What the page asks. None of it changes anything.
fn may_be_asked(method: &Method, path: &str) -> bool {
    let path = path.split('?').next().unwrap_or_default();
    let parts: Vec<&str> = path.split('/').skip(1).collect();
    matches!(
        (method.as_str(), parts.as_slice()),
        ("GET", ["shoal", "v1", "overview" | "load"] | ["events"])
            | ("GET", ["shoal", "v1", "explain" | "load", _] | ["services", _, "logs"])
            | ("POST", ["shoal", "v1", "plan"])
    )
}

/// Limits a request for events to the cluster's. The engine's events show the command lines of `docker exec` and of health checks.
fn restrict_events(path: String) -> String {
    let (endpoint, query) = path.split_once('?').unwrap_or((&path, ""));
    if endpoint != "/events" {
        return path;
    }
    let scope = filters(&serde_json::json!({ "scope": ["swarm"] }));
    let times =
        query.split('&').filter(|pair| pair.starts_with("since=") || pair.starts_with("until="));
    format!("/events?{}", [scope.as_str()].into_iter().chain(times).collect::<Vec<_>>().join("&"))
}

fn refusal(status: StatusCode, text: &str) -> Answer {
    let body = serde_json::json!({ "message": text }).to_string();
    let mut answer = Response::new(Full::from(body).map_err(|never| match never {}).boxed());
    *answer.status_mut() = status;
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_page_needs_is_passed_on() {
        for (method, path) in [
            ("GET", "/shoal/v1/overview"),
            ("GET", "/shoal/v1/load?hour=true"),
            ("GET", "/shoal/v1/load/web"),
            ("POST", "/shoal/v1/plan"),
            ("GET", "/services/abc/logs?stdout=1"),
            ("GET", "/events?since=5"),
        ] {
            assert!(may_be_asked(&method.parse().unwrap(), path), "{method} {path}");
        }
        for (method, path) in [
            ("GET", "/shoal/v1/token"),
            ("POST", "/services/create"),
            ("DELETE", "/services/abc"),
            ("GET", "/containers/json"),
            ("POST", "/shoal/v1/leave"),
            ("GET", "/services/../shoal/v1/token"),
            ("GET", "//shoal/v1/overview"),
        ] {
            assert!(!may_be_asked(&method.parse().unwrap(), path), "{method} {path}");
        }
    }

    #[test]
    fn a_browser_cannot_ask_for_the_engines_events() {
        let cluster = "/events?filters=%7B%22scope%22%3A%5B%22swarm%22%5D%7D";
        assert_eq!(restrict_events("/events".to_owned()), cluster);
        let asked = "/events?filters=%7B%7D&since=5&%66ilters=%7B%7D".to_owned();
        assert_eq!(restrict_events(asked), format!("{cluster}&since=5"));
        assert_eq!(
            restrict_events("/shoal/v1/load?hour=true".to_owned()),
            "/shoal/v1/load?hour=true"
        );
    }

    #[test]
    fn another_name_or_another_key_gets_nothing() {
        let mut headers = HeaderMap::new();
        assert!(!is_meant(&headers, 80) && !has_key(&headers, "abc"));
        headers.insert(HOST, "evil.example:80".parse().unwrap());
        headers.insert(KEY_HEADER, "abd".parse().unwrap());
        assert!(!is_meant(&headers, 80) && !has_key(&headers, "abc"));
        headers.insert(HOST, "localhost:80".parse().unwrap());
        headers.insert(KEY_HEADER, "abc".parse().unwrap());
        assert!(is_meant(&headers, 80) && has_key(&headers, "abc"));
    }
}
