//! Proxies all non-Swarm requests to the local engine unchanged: containers, images, volumes, exec, build. Bodies are
//! streamed in both directions without a size limit. `attach`, `exec` and BuildKit sessions hijack the connection after
//! a `101`, and each direction is closed independently.

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;

use crate::api::engine::EngineError;
use crate::api::error::ApiError;
use crate::api::state::{Api, ConnectionPermit};

/// The path and query as the client sent them, including the version prefix.
#[derive(Clone, Debug)]
pub(crate) struct OriginalRequestUri(pub(crate) Uri);

/// Path prefixes that are never proxied, even without a matching route: an engine outside a swarm cannot serve them.
const RESERVED_PREFIXES: &[&str] =
    &["services", "tasks", "nodes", "swarm", "secrets", "configs", "shoal"];

/// The router's fallback.
pub(crate) async fn forward_or_refuse(State(api): State<Api>, request: Request) -> Response {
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

pub(crate) async fn forward(api: &Api, request: Request) -> Result<Response, EngineError> {
    relay(request, |request| api.engine.send(request)).await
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
    let wants_upgrade = request.headers().contains_key(header::UPGRADE);
    let client = wants_upgrade.then(|| hyper::upgrade::on(&mut request));
    let mut response = send(request).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let engine = hyper::upgrade::on(&mut response);
        if let Some(client) = client {
            tokio::spawn(tunnel(client, engine, permit));
        }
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
    engine: hyper::upgrade::OnUpgrade,
    permit: Option<ConnectionPermit>,
) {
    let (client, engine) = match tokio::try_join!(client, engine) {
        Ok(both) => both,
        Err(error) => {
            tracing::debug!(%error, "connection upgrade failed");
            return;
        }
    };
    let (mut client, mut engine) = (TokioIo::new(client), TokioIo::new(engine));
    if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut engine).await {
        tracing::debug!(%error, "upgraded connection failed");
    }
    // The tunnel counts against the API's connection limit until here.
    drop(permit);
}
