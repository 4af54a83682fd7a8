//! The API's view of the local engine: the API versions that it offers to clients, and small queries.
//!
//! Proxying is in `passthrough`. The engine's versions are refreshed in the background and read from memory, so that a
//! hung engine does not block Swarm commands.

use std::path::PathBuf;
use std::sync::RwLock;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Method, Request, StatusCode};
use bytes::Bytes;
use hyper::body::Incoming;
use serde_json::Value;
use shoal_engine::{DockerClient, common_version, http};
use tokio_util::sync::CancellationToken;

use crate::requests::version::ApiVersion;

/// Timeout for shoal's own small queries (`/_ping`, `/version`, `/info`).
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for requests that make the engine do work.
const WORK_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval for re-reading the engine's versions, since it may have been upgraded.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Retry interval while the engine does not respond.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Cached information about the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EngineApiInfo {
    pub(crate) api_version: ApiVersion,
    pub(crate) min_version: ApiVersion,
    pub(crate) os: String,
    pub(crate) builder: Option<String>,
    /// The last refresh succeeded.
    pub(crate) responsive: bool,
}

impl Default for EngineApiInfo {
    fn default() -> Self {
        Self {
            // Without an engine all responses are synthesized in the format of this version.
            api_version: ApiVersion { major: 1, minor: 47 },
            min_version: ApiVersion { major: 1, minor: 24 },
            os: "linux".to_owned(),
            builder: None,
            responsive: false,
        }
    }
}

/// A failed engine request. The messages are meant for operators.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EngineError {
    #[error(
        "this node runs its services as plain processes and has no Docker engine; service, node and task commands still work"
    )]
    None,
    #[error(
        "the Docker engine at {} is not responding ({reason}); service and node commands still work, and other nodes are not affected. Is dockerd running?", socket.display()
    )]
    Unresponsive { socket: PathBuf, reason: String },
}

#[derive(Debug)]
pub(crate) struct Engine {
    client: Option<DockerClient>,
    info: RwLock<EngineApiInfo>,
}

impl Engine {
    pub(crate) fn new(client: Option<DockerClient>) -> Self {
        Self { client, info: RwLock::new(EngineApiInfo::default()) }
    }

    pub(crate) fn exists(&self) -> bool {
        self.client.is_some()
    }

    pub(crate) fn info(&self) -> EngineApiInfo {
        self.info.read().map(|info| info.clone()).unwrap_or_default()
    }

    /// Re-reads the versions. The cached values are kept while the engine does not respond.
    pub(crate) async fn refresh(&self) {
        if self.client.is_none() {
            return;
        }
        let fetched = self.fetch_info().await;
        let Ok(mut info) = self.info.write() else { return };
        match fetched {
            Ok(fetched) => *info = fetched,
            Err(error) => {
                if info.responsive {
                    tracing::warn!(%error, "the engine stopped responding to API requests");
                }
                info.responsive = false;
            }
        }
    }

    async fn fetch_info(&self) -> Result<EngineApiInfo, EngineError> {
        let (headers, _) = self.fetch(Method::GET, "/_ping", QUERY_TIMEOUT).await?;
        let version = self.get_json("/version").await?;
        let read = |key: &str| version[key].as_str().and_then(ApiVersion::parse);
        let known = self.info();
        Ok(EngineApiInfo {
            api_version: read("ApiVersion").unwrap_or(known.api_version),
            min_version: read("MinAPIVersion").unwrap_or(known.min_version),
            os: version["Os"].as_str().unwrap_or("linux").to_owned(),
            builder: headers
                .get("builder-version")
                .and_then(|value| value.to_str().ok())
                .map(str::to_owned),
            responsive: true,
        })
    }

    /// Refreshes the cached information until `stop` is cancelled.
    pub(crate) async fn refresh_periodically(&self, stop: CancellationToken) {
        if self.client.is_none() {
            return;
        }
        let mut retry = RETRY_INTERVAL;
        loop {
            let pause = if self.info().responsive { REFRESH_INTERVAL } else { retry };
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
            if !self.info().responsive
                && self.fetch(Method::GET, "/_ping", QUERY_TIMEOUT).await.is_err()
            {
                retry = RETRY_INTERVAL;
                continue;
            }
            self.refresh().await;
            // The engine spawns processes to report its version. Back off if it is too busy for that.
            retry = if self.info().responsive {
                RETRY_INTERVAL
            } else {
                (retry * 2).min(REFRESH_INTERVAL)
            };
        }
    }

    /// Sends a small GET and parses the JSON response.
    pub(crate) async fn get_json(&self, path: &str) -> Result<Value, EngineError> {
        self.json(Method::GET, path, QUERY_TIMEOUT).await
    }

    /// Inspects one object; `None` if the engine does not have it.
    pub(crate) async fn find(&self, path: &str) -> Result<Option<Value>, EngineError> {
        let client = self.client.as_ref().ok_or(EngineError::None)?;
        match client.json(Method::GET, path, None).await {
            Ok((StatusCode::NOT_FOUND, _)) => Ok(None),
            Ok((status, found)) if status.is_success() => Ok(Some(found)),
            Ok((status, _)) => Err(self.unresponsive(format!("{path} returned {status}"))),
            Err(reason) => Err(self.unresponsive(reason)),
        }
    }

    /// Sends a POST without a body that triggers work, and parses the JSON response.
    pub(crate) async fn post_json(&self, path: &str) -> Result<Value, EngineError> {
        self.json(Method::POST, path, WORK_TIMEOUT).await
    }

    /// Sends a POST with a JSON body. The body of a successful response is ignored.
    pub(crate) async fn post_body(&self, path: &str, body: &Value) -> Result<(), EngineError> {
        let exchange = async {
            let request = http::request(Method::POST, &self.versioned(path), Some(body))
                .map_err(|reason| self.unresponsive(reason))?;
            let response = self.send(request).await?;
            let status = response.status();
            let reply = http::read_body(response.into_body()).await.unwrap_or_default();
            if status.is_success() {
                return Ok(());
            }
            Err(self.unresponsive(format!(
                "{path} returned {status}: {}",
                String::from_utf8_lossy(&reply)
            )))
        };
        tokio::time::timeout(WORK_TIMEOUT, exchange).await.unwrap_or_else(|_| {
            Err(self.unresponsive(format!("no response within {WORK_TIMEOUT:?}")))
        })
    }

    async fn json(
        &self,
        method: Method,
        path: &str,
        timeout: Duration,
    ) -> Result<Value, EngineError> {
        let (_, body) = self.fetch(method, &self.versioned(path), timeout).await?;
        serde_json::from_slice(&body).map_err(|error| {
            self.unresponsive(format!("the response to {path} is not JSON: {error}"))
        })
    }

    /// Prefixes a path with an API version that both sides support.
    fn versioned(&self, path: &str) -> String {
        let info = self.info();
        if path == "/version" || !info.responsive || info.api_version.major != 1 {
            return path.to_owned();
        }
        let (oldest, newest) = (info.min_version.minor, info.api_version.minor);
        format!("/v1.{}{path}", common_version(oldest.into(), newest.into()))
    }

    async fn fetch(
        &self,
        method: Method,
        path: &str,
        timeout: Duration,
    ) -> Result<(HeaderMap, Bytes), EngineError> {
        let exchange = async {
            let request =
                http::request(method, path, None).map_err(|reason| self.unresponsive(reason))?;
            let response = self.send(request).await?;
            if !response.status().is_success() {
                return Err(self.unresponsive(format!("{path} returned {}", response.status())));
            }
            let (head, body) = response.into_parts();
            let body = http::read_body(body).await.map_err(|reason| self.unresponsive(reason))?;
            Ok((head.headers, body))
        };
        tokio::time::timeout(timeout, exchange)
            .await
            .unwrap_or_else(|_| Err(self.unresponsive(format!("no response within {timeout:?}"))))
    }

    /// Sends one request; see [`DockerClient::forward`].
    pub(crate) async fn send(
        &self,
        request: Request<Body>,
    ) -> Result<hyper::Response<Incoming>, EngineError> {
        let client = self.client.as_ref().ok_or(EngineError::None)?;
        client.forward(request).await.map_err(|reason| self.unresponsive(reason))
    }

    fn unresponsive(&self, reason: String) -> EngineError {
        match &self.client {
            Some(client) => {
                EngineError::Unresponsive { socket: client.socket().to_owned(), reason }
            }
            None => EngineError::None,
        }
    }
}
