//! Proxies all non-Swarm requests to the local engine unchanged: containers, images, volumes, exec, build. Bodies are
//! streamed in both directions without a size limit. `attach`, `exec` and BuildKit sessions hijack the connection after
//! a `101`, and each direction is closed independently.

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::TryFutureExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use shoal_system::task::spawn_task;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::docker_api::chunked_session;
use crate::engine::EngineError;
use crate::error::ApiError;
use crate::requests::version;
use crate::state::{Api, ConnectionClosed, ConnectionPermit};
use crate::v1::CHUNKED_SESSION;

/// The path and query as the client sent them, including the version prefix.
#[derive(Clone, Debug)]
pub(crate) struct OriginalRequestUri(pub(crate) Uri);

/// Path prefixes that are never proxied, even without a matching route: an engine outside a swarm cannot serve them.
const RESERVED_PREFIXES: &[&str] =
    &["services", "tasks", "nodes", "swarm", "secrets", "configs", "shoal"];

/// Marks a request that this node has built. Only such a request reaches the engine for a caller who is not an admin.
#[derive(Clone, Copy, Debug)]
struct Rebuilt;

/// Returns a request with only the method, the API version and the upgrade of `head`.
pub(crate) fn rebuild(
    mut head: Parts,
    path: &str,
    body: Option<Value>,
) -> Result<Request, ApiError> {
    let original = head.extensions.get::<OriginalRequestUri>();
    let version = original.and_then(|OriginalRequestUri(uri)| version::split(uri.path()).0);
    let prefix = version.map(|version| format!("/v{version}")).unwrap_or_default();
    let parse = |text: &str| text.parse::<Uri>().map_err(|_| ApiError::no_such_page());
    head.uri = parse(path)?;
    head.extensions.insert(OriginalRequestUri(parse(&format!("{prefix}{path}"))?));
    head.extensions.insert(Rebuilt);
    let upgrades = head.headers.contains_key(header::UPGRADE)
        && (path.ends_with("/start") || path.contains("/attach?"));
    let chunked = head.headers.remove(CHUNKED_SESSION);
    head.headers.clear();
    head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if upgrades {
        head.headers.extend(upgrade_headers());
        if chunked.is_some() {
            head.headers.insert(CHUNKED_SESSION, HeaderValue::from_static("1"));
        }
    }
    Ok(Request::from_parts(head, body.map_or_else(Body::empty, |json| json.to_string().into())))
}

pub(crate) fn upgrade_headers() -> [(header::HeaderName, HeaderValue); 2] {
    [
        (header::CONNECTION, HeaderValue::from_static("Upgrade")),
        (header::UPGRADE, HeaderValue::from_static("tcp")),
    ]
}

/// Accepts a client's upgrade, and joins its connection with `stream`.
pub(crate) fn upgrade_to(
    mut request: Request,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Response {
    let permit = request.extensions_mut().remove::<ConnectionPermit>();
    let ConnectionClosed(closed) = request.extensions_mut().remove().unwrap_or_default();
    let joined = tunnel(hyper::upgrade::on(request), async { Ok(stream) }, permit);
    spawn_task(closed.run_until_cancelled_owned(joined));
    (StatusCode::SWITCHING_PROTOCOLS, upgrade_headers()).into_response()
}

/// Sends a request to the local engine.
pub(crate) async fn forward_or_refuse(api: Api, request: Request) -> Response {
    if !api.caller.is_admin() && request.extensions().get::<Rebuilt>().is_none() {
        return api.caller.lacks("admin", "a request to the host's engine").into_response();
    }
    if let Err(error) = api.begin_change().await {
        return error.into_response();
    }
    let first = request.uri().path().trim_start_matches('/').split('/').next().unwrap_or_default();
    if RESERVED_PREFIXES.contains(&first) {
        return ApiError::no_such_page().into_response();
    }
    forward(&api, request).await.unwrap_or_else(|error| to_api_error(&error).into_response())
}

pub(crate) fn to_api_error(error: &EngineError) -> ApiError {
    match error {
        EngineError::None => ApiError::new(
            StatusCode::NOT_IMPLEMENTED,
            format!("not supported by shoal with the process runtime: {error}"),
        ),
        EngineError::Unresponsive { .. } => ApiError::unavailable(error.to_string()),
    }
}

async fn forward(api: &Api, mut request: Request) -> Result<Response, EngineError> {
    let send = |request| api.engine.send(request);
    if request.headers_mut().remove(CHUNKED_SESSION).is_none() {
        return relay(request, send).await;
    }
    let client = hyper::upgrade::on(&mut request);
    let permit = request.extensions_mut().remove::<ConnectionPermit>();
    let ConnectionClosed(closed) = request.extensions_mut().remove().unwrap_or_default();
    let mut response = relay(request, send).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(CHUNKED_SESSION, HeaderValue::from_static("1"));
        let (engine, api) = (hyper::upgrade::on(&mut response), api.clone());
        spawn_task(closed.run_until_cancelled_owned(async move {
            let _permit = permit;
            let Ok((client, engine)) = tokio::try_join!(client, engine) else { return };
            let (client, engine) = (TokioIo::new(client), TokioIo::new(engine));
            if let Err(error) = chunked_session::join(client, engine, responds(&api)).await {
                tracing::debug!(%error, "upgraded connection failed");
            }
        }));
    }
    Ok(response)
}

/// It has no timeout, because a slow engine has not lost any output.
async fn responds(api: &Api) -> bool {
    let ping = Request::get("/_ping").header(header::HOST, "docker").body(Body::empty());
    let Ok(ping) = ping else { return false };
    api.engine.send(ping).await.is_ok()
}

/// Forwards a client's request with `send`, and joins the two connections if the response upgrades them.
pub(crate) async fn relay<E, F: Future<Output = Result<hyper::Response<Incoming>, E>>>(
    mut request: Request,
    send: impl FnOnce(Request) -> F,
) -> Result<Response, E> {
    if let Some(OriginalRequestUri(uri)) = request.extensions_mut().remove() {
        *request.uri_mut() = origin_form(&uri);
    }
    request.headers_mut().entry(header::HOST).or_insert(HeaderValue::from_static("docker"));
    let permit = request.extensions_mut().remove::<ConnectionPermit>();
    let ConnectionClosed(closed) = request.extensions_mut().remove().unwrap_or_default();
    let wants_upgrade = request.headers().contains_key(header::UPGRADE);
    // For a request that this node has built, the caller takes the upgraded connection from the response.
    let client = request.extensions_mut().remove().filter(|_| wants_upgrade);
    let mut response = send(request).await?;
    if let Some(client) = client.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
        let engine = hyper::upgrade::on(&mut response).map_ok(TokioIo::new);
        // After a client's half-close, an idle tunnel no longer polls the client's stream and would miss its closing.
        spawn_task(closed.run_until_cancelled_owned(tunnel(client, engine, permit)));
    }
    Ok(response.map(Body::new))
}

/// The engine's socket expects `/path?query`, not an absolute URL.
fn origin_form(uri: &Uri) -> Uri {
    uri.path_and_query()
        .map(|path| Uri::from(path.clone()))
        .unwrap_or_else(|| Uri::from_static("/"))
}

/// Copies bytes in both directions until both are closed.
async fn tunnel(
    client: hyper::upgrade::OnUpgrade,
    engine: impl Future<Output = hyper::Result<impl AsyncRead + AsyncWrite + Unpin>>,
    permit: Option<ConnectionPermit>,
) {
    let (client, mut engine) = match tokio::try_join!(client, engine) {
        Ok(both) => both,
        Err(error) => {
            tracing::debug!(%error, "connection upgrade failed");
            return;
        }
    };
    let mut client = TokioIo::new(client);
    if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut engine).await {
        tracing::debug!(%error, "upgraded connection failed");
    }
    // The tunnel counts against the API's connection limit until here.
    drop(permit);
}
