//! The Docker engine client, with a timeout per call and liveness tracking.
//!
//! A dead engine refuses connections; a hung engine accepts them and never responds. Every call therefore has a
//! timeout, and is also aborted as soon as the heartbeat ([`super::watch`]) marks the engine as lost. Otherwise hung
//! calls would hold all the permits that new calls need after the engine recovers.
//!
//! An engine applies its newest behaviour to requests without an API version. The version is therefore negotiated on
//! every reconnect, and requests use the newest version that both sides support.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use bollard::Docker;
use bollard::errors::Error as BollardError;
use tokio::sync::watch;

use crate::engine_http::{
    common_version, negotiated_version, set_negotiated_version, with_version,
};
use crate::error_chain::root_cause;

/// Timeout for read-only calls.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for calls that change state. It is generous: fifty concurrent starts take eight seconds each on two cores,
/// and longer on a slow disk.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a heartbeat.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// bollard's own timeout, set above all of ours. It only bounds the wait for the response head.
const BOLLARD_TIMEOUT_SECS: u64 = 24 * 3600;

/// Why an engine call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CallError {
    #[error("the Docker engine is not responding: {0}")]
    Unavailable(String),
    #[error("the Docker engine did not {what} within {} s", deadline.as_secs())]
    Timeout { what: &'static str, deadline: Duration },
    /// The engine responded with an error.
    #[error("{message}")]
    Refused { status: u16, message: String },
    #[error("cannot parse the Docker engine's response: {0}")]
    BadResponse(String),
}

impl CallError {
    pub(super) fn is_missing(&self) -> bool {
        matches!(self, Self::Refused { status: 404, .. })
    }

    pub(super) fn is_conflict(&self) -> bool {
        matches!(self, Self::Refused { status: 409, .. })
    }

    pub(super) fn from_bollard(error: BollardError) -> Self {
        match error {
            BollardError::DockerResponseServerError { status_code, message } => {
                Self::Refused { status: status_code, message: message.trim().to_owned() }
            }
            BollardError::DockerStreamError { error } => {
                Self::Refused { status: 500, message: error.trim().to_owned() }
            }
            error @ (BollardError::JsonDataError { .. } | BollardError::JsonSerdeError { .. }) => {
                Self::BadResponse(error.to_string())
            }
            other => Self::Unavailable(root_cause(&other)),
        }
    }
}

/// The engine's liveness according to the latest heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Liveness {
    /// Not checked yet.
    Unknown,
    Alive,
    Lost(String),
}

#[derive(Debug)]
pub(super) struct Engine {
    socket: PathBuf,
    client: OnceLock<Docker>,
    liveness: watch::Sender<Liveness>,
}

impl Engine {
    pub(super) fn new(socket: PathBuf) -> Self {
        let liveness = watch::Sender::new(Liveness::Unknown);
        Self { socket, client: OnceLock::new(), liveness }
    }

    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Returns the client. It holds no connection, and creating it fails only while the socket is missing.
    pub(super) fn client(&self) -> Result<Docker, CallError> {
        if let Some(client) = self.client.get() {
            return Ok(client.clone());
        }
        let path = self.socket.to_string_lossy();
        let client =
            Docker::connect_with_unix(&path, BOLLARD_TIMEOUT_SECS, bollard::API_DEFAULT_VERSION)
                .map_err(|e| CallError::Unavailable(root_cause(&e)))?;
        let socket = self.socket.clone();
        let client = client.with_request_modifier(move |request| {
            with_version(request, negotiated_version(&socket))
        });
        Ok(self.client.get_or_init(|| client).clone())
    }

    /// Records the heartbeat result. Returns whether the liveness changed.
    pub(super) fn set_liveness(&self, liveness: Liveness) -> bool {
        self.liveness.send_if_modified(|before| {
            let changed = std::mem::discriminant(before) != std::mem::discriminant(&liveness);
            *before = liveness;
            changed
        })
    }

    /// Waits until the engine is lost and returns the reason.
    pub(super) async fn lost(&self) -> CallError {
        let mut liveness = self.liveness.subscribe();
        let lost = liveness.wait_for(|liveness| matches!(liveness, Liveness::Lost(_))).await;
        match lost.as_deref() {
            Ok(Liveness::Lost(reason)) => CallError::Unavailable(reason.clone()),
            // The sender lives as long as `self`, so this does not happen.
            _ => CallError::Unavailable("shoal is shutting down".to_owned()),
        }
    }

    /// Runs a call until it completes, times out or the engine is lost.
    pub(super) async fn call<T, F>(
        &self,
        what: &'static str,
        deadline: Duration,
        call: impl FnOnce(Docker) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<T, BollardError>>,
    {
        let client = self.client()?;
        tokio::select! {
            biased;
            lost = self.lost() => Err(lost),
            response = tokio::time::timeout(deadline, call(client)) => match response {
                Ok(response) => response.map_err(CallError::from_bollard),
                Err(_) => Err(CallError::Timeout { what, deadline }),
            }
        }
    }

    /// Sends one heartbeat, even if the engine is marked as lost.
    pub(super) async fn ping(&self) -> Result<(), CallError> {
        let client = self.client()?;
        match tokio::time::timeout(PING_TIMEOUT, client.ping()).await {
            Ok(response) => response.map(drop).map_err(CallError::from_bollard),
            Err(_) => Err(CallError::Timeout { what: "respond to a ping", deadline: PING_TIMEOUT }),
        }
    }

    /// Returns the engine's version and negotiates the API version, even if the engine is marked as lost.
    pub(super) async fn version(&self) -> Result<String, CallError> {
        let client = self.client()?;
        match tokio::time::timeout(READ_TIMEOUT, client.version()).await {
            Ok(response) => {
                let version = response.map_err(CallError::from_bollard)?;
                let minor = |text: Option<String>| text?.strip_prefix("1.")?.parse::<u32>().ok();
                if let Some(newest) = minor(version.api_version) {
                    let oldest = minor(version.min_api_version).unwrap_or(0);
                    set_negotiated_version(&self.socket, common_version(oldest, newest));
                }
                Ok(version.version.unwrap_or_else(|| "unknown".to_owned()))
            }
            Err(_) => {
                Err(CallError::Timeout { what: "report its version", deadline: READ_TIMEOUT })
            }
        }
    }
}
