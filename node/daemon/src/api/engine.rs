//! The local engine as the API knows it: where it is, which API versions it speaks, small questions.
//!
//! What everything else is passed through with is in `passthrough`. The engine's versions are learnt in
//! the background and read from memory, so that an engine that hangs holds up no Swarm command.

use std::path::PathBuf;
use std::sync::RwLock;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Method, Request, StatusCode, header};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::api::read::version::ApiVersion;
use crate::engine_http;

/// How long it may take to answer a small question of our own (`/_ping`, `/version`, `/info`).
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// How long it may take to do something before it answers.
const WORK_TIME: Duration = Duration::from_secs(60);
const MAX_ANSWER_BYTES: usize = 4 * 1024 * 1024;
/// How often its versions are read again: it may have been upgraded.
const REFRESH_EVERY: Duration = Duration::from_secs(30);
/// The same while it does not answer.
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// What is known of the engine without asking it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) api_version: ApiVersion,
    pub(crate) min_version: ApiVersion,
    pub(crate) os: String,
    pub(crate) builder: Option<String>,
    /// The last question was answered.
    pub(crate) answers: bool,
}

impl Default for Facts {
    fn default() -> Self {
        Self {
            // Without an engine all answers are our own, in the shape of this version.
            api_version: ApiVersion { major: 1, minor: 47 },
            min_version: ApiVersion { major: 1, minor: 24 },
            os: "linux".to_owned(),
            builder: None,
            answers: false,
        }
    }
}

/// Why the engine gave no answer, in the operator's words.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EngineError {
    #[error(
        "this node runs its services as plain processes and has no Docker engine to ask; service, node and task commands work"
    )]
    None,
    #[error(
        "the Docker engine at {} does not answer ({reason}); service and node commands still work, and other nodes are not affected. Is dockerd running?", socket.display()
    )]
    Silent { socket: PathBuf, reason: String },
}

#[derive(Debug)]
pub(crate) struct Engine {
    socket: Option<PathBuf>,
    facts: RwLock<Facts>,
}

impl Engine {
    pub(crate) fn new(socket: Option<PathBuf>) -> Self {
        Self { socket, facts: RwLock::new(Facts::default()) }
    }

    pub(crate) fn exists(&self) -> bool {
        self.socket.is_some()
    }

    pub(crate) fn facts(&self) -> Facts {
        self.facts.read().map(|facts| facts.clone()).unwrap_or_default()
    }

    /// Learns the versions anew. What was known stays while the engine does not answer.
    pub(crate) async fn refresh(&self) {
        if self.socket.is_none() {
            return;
        }
        let learnt = self.learn().await;
        let Ok(mut facts) = self.facts.write() else { return };
        match learnt {
            Ok(learnt) => *facts = learnt,
            Err(error) => {
                if facts.answers {
                    tracing::warn!(%error, "the engine stopped answering the API");
                }
                facts.answers = false;
            }
        }
    }

    async fn learn(&self) -> Result<Facts, EngineError> {
        let (headers, _) = self.ask(Method::GET, "/_ping", ANSWER_TIME).await?;
        let version = self.get_json("/version").await?;
        let read = |key: &str| version[key].as_str().and_then(ApiVersion::parse);
        let known = self.facts();
        Ok(Facts {
            api_version: read("ApiVersion").unwrap_or(known.api_version),
            min_version: read("MinAPIVersion").unwrap_or(known.min_version),
            os: version["Os"].as_str().unwrap_or("linux").to_owned(),
            builder: headers
                .get("builder-version")
                .and_then(|value| value.to_str().ok())
                .map(str::to_owned),
            answers: true,
        })
    }

    /// Keeps the facts fresh until told to stop.
    pub(crate) async fn keep_fresh(&self, stop: CancellationToken) {
        if self.socket.is_none() {
            return;
        }
        let mut retry = RETRY_EVERY;
        loop {
            let pause = if self.facts().answers { REFRESH_EVERY } else { retry };
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
            if !self.facts().answers && self.ask(Method::GET, "/_ping", ANSWER_TIME).await.is_err()
            {
                retry = RETRY_EVERY;
                continue;
            }
            self.refresh().await;
            // To tell its version an engine starts programs. One that is too busy for that is not asked again at once.
            retry = if self.facts().answers { RETRY_EVERY } else { (retry * 2).min(REFRESH_EVERY) };
        }
    }

    /// One small GET, parsed.
    pub(crate) async fn get_json(&self, path: &str) -> Result<Value, EngineError> {
        self.json(Method::GET, path, ANSWER_TIME).await
    }

    /// Inspects one object; `None` if the engine does not have it.
    pub(crate) async fn find(&self, path: &str) -> Result<Option<Value>, EngineError> {
        let socket = self.socket.as_deref().ok_or(EngineError::None)?;
        match engine_http::ask_json(socket, Method::GET, path, None).await {
            Ok((StatusCode::NOT_FOUND, _)) => Ok(None),
            Ok((status, found)) if status.is_success() => Ok(Some(found)),
            Ok((status, _)) => Err(self.silent(format!("{path} gave {status}"))),
            Err(reason) => Err(self.silent(reason)),
        }
    }

    /// One POST that asks for work and has no body, its answer parsed.
    pub(crate) async fn post_json(&self, path: &str) -> Result<Value, EngineError> {
        self.json(Method::POST, path, WORK_TIME).await
    }

    /// One POST with a body; what it is answered does not matter.
    pub(crate) async fn post_body(&self, path: &str, body: &Value) -> Result<(), EngineError> {
        let exchange = async {
            let request = Request::builder()
                .method(Method::POST)
                .uri(self.named(path))
                .header(header::HOST, "docker")
                .header(header::CONTENT_TYPE, "application/json")
                .body(Body::from(body.to_string()))
                .map_err(|error| self.silent(error.to_string()))?;
            let response = self.send(request).await?;
            let status = response.status();
            let answer = Limited::new(response.into_body(), MAX_ANSWER_BYTES).collect().await;
            let answer = answer.map(|answer| answer.to_bytes()).unwrap_or_default();
            if status.is_success() {
                return Ok(());
            }
            Err(self.silent(format!("{path} gave {status}: {}", String::from_utf8_lossy(&answer))))
        };
        tokio::time::timeout(WORK_TIME, exchange)
            .await
            .unwrap_or_else(|_| Err(self.silent(format!("no answer within {WORK_TIME:?}"))))
    }

    async fn json(
        &self,
        method: Method,
        path: &str,
        within: Duration,
    ) -> Result<Value, EngineError> {
        let (_, body) = self.ask(method, &self.named(path), within).await?;
        serde_json::from_slice(&body)
            .map_err(|error| self.silent(format!("its answer to {path} is not JSON: {error}")))
    }

    /// A question of our own, in a version of the API that is known here.
    fn named(&self, path: &str) -> String {
        let facts = self.facts();
        if path == "/version" || !facts.answers || facts.api_version.major != 1 {
            return path.to_owned();
        }
        let (oldest, newest) = (facts.min_version.minor, facts.api_version.minor);
        format!("/v1.{}{path}", engine_http::common_version(oldest.into(), newest.into()))
    }

    async fn ask(
        &self,
        method: Method,
        path: &str,
        within: Duration,
    ) -> Result<(HeaderMap, Bytes), EngineError> {
        let exchange = async {
            let request = Request::builder()
                .method(method)
                .uri(path)
                .header(header::HOST, "docker")
                .body(Body::empty())
                .map_err(|error| self.silent(error.to_string()))?;
            let response = self.send(request).await?;
            if !response.status().is_success() {
                return Err(self.silent(format!("{path} gave {}", response.status())));
            }
            let (head, body) = response.into_parts();
            let body = Limited::new(body, MAX_ANSWER_BYTES)
                .collect()
                .await
                .map_err(|error| self.silent(error.to_string()))?;
            Ok((head.headers, body.to_bytes()))
        };
        tokio::time::timeout(within, exchange)
            .await
            .unwrap_or_else(|_| Err(self.silent(format!("no answer within {within:?}"))))
    }

    /// Sends one request; see [`engine_http::send`].
    pub(crate) async fn send(
        &self,
        request: Request<Body>,
    ) -> Result<hyper::Response<Incoming>, EngineError> {
        let socket = self.socket.as_deref().ok_or(EngineError::None)?;
        engine_http::send(socket, request).await.map_err(|reason| self.silent(reason))
    }

    fn silent(&self, reason: String) -> EngineError {
        match &self.socket {
            Some(socket) => EngineError::Silent { socket: socket.clone(), reason },
            None => EngineError::None,
        }
    }
}
