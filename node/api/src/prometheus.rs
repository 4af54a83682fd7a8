//! The Prometheus endpoint, and the TCP listener of `--metrics` that serves nothing else.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::future::BoxFuture;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::backend::Backend;
use crate::node_view::NodeView;

/// The version of the text format.
const FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Maximum number of concurrent connections: ample for scraping, and far below the process's file descriptor limit.
const MAX_CONNECTIONS: usize = 64;
/// Timeout for an idle connection, and for receiving a request's headers. Prometheus reconnects.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum lifetime of a connection, including its responses.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay after a failed accept (such as too many open files), to avoid a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);

pub(crate) async fn respond(node: &NodeView) -> Response {
    ([(CONTENT_TYPE, FORMAT)], node.scrape().await.render().await).into_response()
}

/// Serves metrics until `stop` is cancelled.
///
/// # Errors
/// The address cannot be bound.
pub fn serve(
    at: SocketAddr,
    backend: Arc<dyn Backend>,
    stop: CancellationToken,
) -> BoxFuture<'static, std::io::Result<()>> {
    Box::pin(async move {
        let listener = TcpListener::bind(at).await?;
        let read = |State(node): State<NodeView>| async move { respond(&node).await };
        let routes =
            Router::new().route("/metrics", get(read)).with_state(NodeView::unrestricted(backend));
        stop.run_until_cancelled(accept(listener, routes)).await;
        Ok(())
    })
}

async fn accept(listener: TcpListener, routes: Router) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    // Dropping the set aborts the connections.
    let mut connections = JoinSet::new();
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a metrics connection; retrying");
                sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        while connections.try_join_next().is_some() {}
        let routes = routes.clone();
        connections.spawn(async move {
            let _permit = permit;
            // Idle clients must not lock Prometheus out.
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection(stream, routes)).await;
        });
    }
}

async fn connection(stream: TcpStream, routes: Router) {
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(routes));
    if let Err(error) = served.await {
        tracing::debug!(%error, "metrics connection failed");
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_connections_do_not_block_scrapes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let routes = Router::new().route("/metrics", get(|| async { "up 1" }));
        let serving = tokio::spawn(accept(listener, routes));
        let mut idle = Vec::new();
        for _ in 0..2 * MAX_CONNECTIONS {
            idle.push(TcpStream::connect(at).await.unwrap());
        }
        let mut client = TcpStream::connect(at).await.unwrap();
        client
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: n\r\nConnection: close\r\n\r\n")
            .await
            .unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("up 1"), "{response}");
        serving.abort();
    }
}
