//! The runtime's view of the Docker engine: the client, with liveness tracking.
//!
//! Every call is aborted as soon as the heartbeat ([`super::heartbeat`]) marks the engine as lost. Otherwise hung calls
//! would hold all the permits that new calls need after the engine recovers.

use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bollard::Docker;
use bollard::errors::Error as BollardError;
use bollard::models::{ContainerSummary, Network};
use bollard::query_parameters::{ListContainersOptionsBuilder, ListNetworksOptionsBuilder};
use shoal_engine::features::EngineFeatures;
use shoal_engine::{CallError, DockerClient, READ_TIMEOUT};
use shoal_system::lock::locked;
use tokio::sync::watch;

type Filters = HashMap<&'static str, Vec<String>>;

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
    pub(super) client: DockerClient,
    liveness: watch::Sender<Liveness>,
    features: Mutex<EngineFeatures>,
    refresh_failed: AtomicBool,
    is_slow: AtomicBool,
}

impl Engine {
    pub(super) fn new(client: DockerClient) -> Self {
        Self {
            client,
            liveness: watch::Sender::new(Liveness::Unknown),
            features: Mutex::default(),
            refresh_failed: AtomicBool::new(false),
            is_slow: AtomicBool::new(false),
        }
    }

    pub(super) fn features(&self) -> EngineFeatures {
        locked(&self.features).clone()
    }

    /// Keeps the previous features on failure, because an engine that is too busy to describe itself still works.
    pub(super) async fn refresh_features(&self) {
        let result = self.client.features().await;
        self.refresh_failed.store(result.is_err(), Ordering::Relaxed);
        match result {
            Ok(features) => *locked(&self.features) = features,
            Err(error) => {
                tracing::warn!(%error, "cannot read the engine's configuration; retrying")
            }
        }
    }

    /// Whether the last refresh failed, or the OCI runtime has been replaced since.
    pub(super) fn has_stale_features(&self, runtime_commit: Option<String>) -> bool {
        let known = self.features().runtime_commit;
        self.refresh_failed.load(Ordering::Relaxed) || known.is_some() && known != runtime_commit
    }

    /// Records the heartbeat result. Returns whether the liveness changed.
    pub(super) fn set_liveness(&self, liveness: Liveness) -> bool {
        self.liveness.send_if_modified(|before| {
            let changed = std::mem::discriminant(before) != std::mem::discriminant(&liveness);
            *before = liveness;
            changed
        })
    }

    /// Records whether the heartbeat finds the engine slow. Returns whether that changed.
    pub(super) fn set_slow(&self, is_slow: bool) -> bool {
        self.is_slow.swap(is_slow, Ordering::Relaxed) != is_slow
    }

    pub(super) fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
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

    /// Waits until the engine's version and features are known, or it is lost.
    pub(super) async fn wait_until_probed(&self) {
        // The sender lives as long as `self`.
        drop(self.liveness.subscribe().wait_for(|liveness| *liveness != Liveness::Unknown).await);
    }

    /// Runs work that has its own limit, until it completes or the engine is lost.
    pub(super) async fn unless_lost<T>(
        &self,
        work: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        tokio::select! {
            biased;
            lost = self.lost() => Err(lost),
            result = work => result,
        }
    }

    /// Runs a call until it completes, times out or the engine is lost. A slow engine gets more time than `limit`.
    pub(super) async fn call<T, F>(
        &self,
        operation: &'static str,
        limit: Duration,
        call: impl FnOnce(Docker) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<T, BollardError>>,
    {
        let typed = self.client.typed()?;
        self.unless_lost(self.client.calls().run(operation, limit, call(typed))).await
    }

    pub(super) async fn list_networks(&self, filters: &Filters) -> Result<Vec<Network>, CallError> {
        let options = ListNetworksOptionsBuilder::default().filters(filters).build();
        let list = |docker: Docker| async move { docker.list_networks(Some(options)).await };
        self.call("list networks", READ_TIMEOUT, list).await
    }

    /// Lists the matching containers, including stopped ones.
    pub(super) async fn list_containers(
        &self,
        operation: &'static str,
        filters: &Filters,
    ) -> Result<Vec<ContainerSummary>, CallError> {
        let options = ListContainersOptionsBuilder::default().all(true).filters(filters).build();
        let list = |docker: Docker| async move { docker.list_containers(Some(options)).await };
        self.call(operation, READ_TIMEOUT, list).await
    }
}
