//! `shoal dashboard`: serves the cluster's web dashboard to a local browser.
//!
//! The node serves the page and its data on the API socket. This command is a proxy for them on a loopback port,
//! read-only by default. Data requests need the random key in the printed URL. `--login` needs no proxy: it prints a link to the
//! page on the TLS API.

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
use shoal_wire::v1::{DASHBOARD_PATH, DashboardRequest, SessionToken};
use tokio::net::TcpListener;

use crate::client::{Client, Endpoint};
use crate::exit::{Failure, Outcome};
use crate::output::{note, print_wrapped, stream_line};

const KEY_HEADER: &str = "x-shoal-key";
const MAX_REQUEST_BYTES: usize = 64 * 1024;

#[derive(Args, Clone, Debug)]
pub(crate) struct DashboardFlags {
    /// Port to listen on at 127.0.0.1; 0 picks a free port
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Also let the page scale, restart, promote, roll back and drain, with your permissions
    #[arg(long)]
    allow_changes: bool,
    /// Print a single-use link that signs you in to the dashboard on the node's TLS API, and exit
    #[arg(long, conflicts_with_all = ["port", "allow_changes"])]
    login: bool,
}

type ProxyResponse = Response<BoxBody<Bytes, hyper::Error>>;

pub(crate) async fn run(client: &Client, flags: &DashboardFlags) -> Outcome {
    if flags.login {
        return print_login_link(client).await;
    }
    // Report an unreachable node here rather than in the browser.
    client.get("/shoal/v1/overview").await?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, flags.port));
    let listener = TcpListener::bind(address)
        .await
        .map_err(|error| Failure::failed(format!("cannot listen on {address}: {error}")))?;
    let port = listener.local_addr().map_err(|e| Failure::failed(e.to_string()))?.port();
    let key = generate_key()?;
    let allows_changes = flags.allow_changes;
    let (mode, access) = if allows_changes {
        ("&changes=1", "can change services and drain hosts")
    } else {
        ("", "has read-only access to the cluster")
    };
    stream_line(format!("http://127.0.0.1:{port}/#key={key}{mode}"))?;
    print_wrapped(
        "",
        &format!(
            "Open this URL in a browser on this machine. Anyone with the URL {access}. Press Ctrl-C to stop."
        ),
    )?;
    if client.is_local() {
        stream_line("On another machine, run `shoal -H ssh://THIS-HOST dashboard`.")?;
    }
    loop {
        let Ok((stream, _)) = listener.accept().await else { continue };
        let (client, key) = (client.clone(), key.clone());
        tokio::spawn(async move {
            let service = service_fn(move |request| {
                let (client, key) = (client.clone(), key.clone());
                async move {
                    Ok::<_, Infallible>(
                        handle_request(&client, &key, port, allows_changes, request).await,
                    )
                }
            });
            // A browser that disconnects mid-request is not an error.
            let _ = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

async fn print_login_link(client: &Client) -> Outcome {
    let Endpoint::Remote(remote) = client.endpoint() else {
        return Err(Failure::usage(
            "--login needs a user of the TLS API: run `shoal login HOST`, and then add `--context shoal`",
        ));
    };
    let link: SessionToken =
        client.post_as("/shoal/v1/session/link", &serde_json::Value::Null).await?;
    stream_line(format!("https://{}{DASHBOARD_PATH}#login={}", remote.address, link.token))?;
    note("Open this link within 5 minutes. It works once.");
    Ok(())
}

fn generate_key() -> Result<String, Failure> {
    use std::io::Read;
    let mut bytes = [0; 16];
    let random =
        std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    random.map_err(|error| Failure::failed(format!("cannot generate a key: {error}")))?;
    Ok(hex::encode(bytes))
}

async fn handle_request(
    client: &Client,
    key: &str,
    port: u16,
    allows_changes: bool,
    request: Request<Incoming>,
) -> ProxyResponse {
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
    let file = static_file(&path).map(str::to_owned);
    // Defends against DNS rebinding: another site can point its own name at this address.
    if !is_expected_host(request.headers(), port) {
        return error_response(
            StatusCode::MISDIRECTED_REQUEST,
            "unexpected Host header: use 127.0.0.1",
        );
    }
    let (path, method) = match (&file, request.method()) {
        (Some(file), &Method::GET) => (format!("/shoal/v1/page/{file}"), Method::GET),
        (None, method) if is_allowed(method, &path, allows_changes) => (path, method.clone()),
        _ => return error_response(StatusCode::NOT_FOUND, "not available through the dashboard"),
    };
    if file.is_none() && !has_key(request.headers(), key) {
        let text = "open the URL that `shoal dashboard` printed, including its key";
        return error_response(StatusCode::FORBIDDEN, text);
    }
    let Ok(body) = Limited::new(request.into_body(), MAX_REQUEST_BYTES).collect().await else {
        return error_response(StatusCode::PAYLOAD_TOO_LARGE, "request body too large");
    };
    match client.forward(method, &path, body.to_bytes()).await {
        Ok(response) => response.map(BodyExt::boxed),
        Err(error) => error_response(StatusCode::BAD_GATEWAY, &error.to_string()),
    }
}

/// The name of the page's file that a path requests. These files contain no cluster data and need no key.
fn static_file(path: &str) -> Option<&str> {
    let is_module = |name: &str| {
        let stem = name.strip_suffix(".js").unwrap_or_default();
        !stem.is_empty() && stem.bytes().all(|byte| byte.is_ascii_lowercase())
    };
    match path.strip_prefix('/')? {
        "" => Some("index.html"),
        name => (name == "style.css" || is_module(name)).then_some(name),
    }
}

fn is_expected_host(headers: &HeaderMap, port: u16) -> bool {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    [format!("127.0.0.1:{port}"), format!("localhost:{port}")].iter().any(|known| known == host)
}

fn has_key(headers: &HeaderMap, key: &str) -> bool {
    let provided = headers.get(KEY_HEADER).map(|provided| provided.as_bytes()).unwrap_or_default();
    // Constant-time comparison.
    provided.len() == key.len()
        && provided.iter().zip(key.as_bytes()).fold(0, |diff, (a, b)| diff | (a ^ b)) == 0
}

/// Whether the dashboard uses this endpoint.
fn is_allowed(method: &Method, path: &str, allows_changes: bool) -> bool {
    let path = path.split('?').next().unwrap_or_default();
    match DashboardRequest::classify(method.as_str(), path) {
        Some(DashboardRequest::Read) => true,
        Some(DashboardRequest::Action) => allows_changes,
        _ => false,
    }
}

fn error_response(status: StatusCode, text: &str) -> ProxyResponse {
    let body = serde_json::json!({ "message": text }).to_string();
    let mut response = Response::new(Full::from(body).map_err(|never| match never {}).boxed());
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dashboard_endpoints_are_proxied() {
        for (method, path) in [
            ("GET", "/shoal/v1/overview"),
            ("GET", "/shoal/v1/load?hour=true"),
            ("GET", "/shoal/v1/load/web"),
            ("POST", "/shoal/v1/plan"),
            ("GET", "/services/abc/logs?stdout=1"),
        ] {
            assert!(is_allowed(&method.parse().unwrap(), path, false), "{method} {path}");
        }
        for (method, path) in [
            ("GET", "/shoal/v1/token"),
            ("POST", "/services/create"),
            ("DELETE", "/services/abc"),
            ("GET", "/containers/json"),
            ("GET", "/events?since=5"),
            ("POST", "/shoal/v1/leave"),
            ("POST", "/shoal/v1/session"),
            ("GET", "/services/../shoal/v1/token"),
            ("GET", "//shoal/v1/overview"),
        ] {
            assert!(!is_allowed(&method.parse().unwrap(), path, true), "{method} {path}");
        }
        for allows_changes in [false, true] {
            let path = "/shoal/v1/services/web/restart?version=1";
            assert_eq!(is_allowed(&Method::POST, path, allows_changes), allows_changes);
        }
    }

    #[test]
    fn only_the_files_of_the_page_need_no_key() {
        assert_eq!(static_file("/"), Some("index.html"));
        assert_eq!(static_file("/logs.js"), Some("logs.js"));
        for path in ["/../token?.js", "/shoal/v1/overview", "/a/b.js", "/%2e%2e.js", "/.js", "//"] {
            assert_eq!(static_file(path), None, "{path}");
        }
    }

    #[test]
    fn wrong_host_or_key_is_rejected() {
        let mut headers = HeaderMap::new();
        assert!(!is_expected_host(&headers, 80) && !has_key(&headers, "abc"));
        headers.insert(HOST, "evil.example:80".parse().unwrap());
        headers.insert(KEY_HEADER, "abd".parse().unwrap());
        assert!(!is_expected_host(&headers, 80) && !has_key(&headers, "abc"));
        headers.insert(HOST, "localhost:80".parse().unwrap());
        headers.insert(KEY_HEADER, "abc".parse().unwrap());
        assert!(is_expected_host(&headers, 80) && has_key(&headers, "abc"));
    }
}
