//! The loops that keep the [guard against Compose](crate::compose_guard) current, and apply it to new containers.

use std::time::Duration;

use futures_util::TryStreamExt;
use http_body_util::BodyExt;
use serde::Deserialize;
use serde_json::json;
use shoal_engine::http;
use shoal_system::lock::locked;
use shoal_wire::containers::{Labels, PLACEHOLDER_LABEL};
use tokio::io::AsyncBufReadExt;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::io::StreamReader;
use tracing::{debug, warn};

use super::VolumeAdmin;
use super::housekeeping::{REPAIR_INTERVAL, RETRY_DELAY};
use crate::compose_guard::{GuardError, GuardedService, YieldedNames, guarded_services};

/// Minimum interval for reading the services from the core. `shoal down` waits for the pass that follows a removal.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// A pass causes events of its own, and lists all containers.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Event {
    action: String,
    actor: Actor,
}

#[derive(Deserialize)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    /// They include the container's labels.
    #[serde(rename = "Attributes")]
    attributes: Labels,
}

impl VolumeAdmin {
    /// Returns when the core has stopped.
    pub(super) async fn run_compose_guard(&self) {
        let (mut changes, mut next_pass) = (self.core.changes(), Instant::now());
        let mut applied: Option<Vec<GuardedService>> = None;
        let (mut yielded, mut has_failed) = (YieldedNames::default(), false);
        loop {
            let is_woken = tokio::select! {
                () = self.wake_guard.notified() => true,
                () = changes.next(READ_INTERVAL) => false,
                () = sleep_until(next_pass.max(Instant::now() + READ_INTERVAL)) => true,
            };
            // Before the initial sync, services may be missing. The existing obstacles stay meanwhile.
            let services =
                self.core.read(|node| (!node.is_syncing()).then(|| guarded_services(node)));
            let Some(services) = services.await else { return };
            let Some(services) = services else { continue };
            let is_due = is_woken || Instant::now() >= next_pass;
            if applied.as_ref() == Some(&services) && (!is_due || services.is_empty()) {
                next_pass = if is_due { Instant::now() + REPAIR_INTERVAL } else { next_pass };
                continue;
            }
            let result = self.anchor.guard(&services, &mut yielded).await;
            // A single failure is usually a race with Compose or with a prune.
            let warning = match &result {
                Err(error @ GuardError::Change(_)) if has_failed => Some(error.to_string()),
                _ => None,
            };
            let previous = std::mem::replace(&mut *locked(&self.guard_warning), warning.clone());
            if let (None, Some(warning)) = (previous, warning) {
                warn!("{warning}");
            }
            if let Err(error) = &result {
                debug!(%error, "cannot update the guard against Compose");
            }
            let is_repeated_failure = result.is_err() && has_failed;
            has_failed = result.is_err();
            applied = matches!(result, Ok(true)).then_some(services);
            next_pass = Instant::now() + if applied.is_some() { REPAIR_INTERVAL } else { PAUSE };
            sleep(if is_repeated_failure { RETRY_DELAY } else { PAUSE }).await;
        }
    }

    pub(super) async fn watch_compose(&self) {
        let events = ["create", "start", "die", "destroy", "rename"];
        let filters = json!({ "type": ["container"], "event": events });
        let path = format!("/events?{}", http::filters(&filters));
        loop {
            if let Ok(response) = self.engine.client.get(&path).await {
                // Events may have been missed while there was no stream.
                self.wake_guard.notify_one();
                let body = response.into_body().into_data_stream().map_err(std::io::Error::other);
                let mut lines = StreamReader::new(body).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    match serde_json::from_str(&line) {
                        Ok(event) => self.on_container_event(event).await,
                        Err(error) => debug!(%error, "cannot read an event of the engine"),
                    }
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn on_container_event(&self, Event { action, actor }: Event) {
        let (labels, is_new) = (&actor.attributes, matches!(action.as_str(), "create" | "start"));
        let compose = labels.compose_service();
        if compose.is_some() && is_new {
            let services = self.core.read(guarded_services);
            let services = async { services.await.unwrap_or_default() };
            // The container may have started or ended meanwhile, which is a further event.
            if let Err(error) = self.anchor.intercept(&actor.id, services).await {
                debug!(container = actor.id, %error, "cannot stop a container of Compose yet");
            }
        }
        let is_placeholder_lost = !is_new && labels.get(PLACEHOLDER_LABEL).is_some();
        let has_task_started = action == "start" && labels.service().is_some();
        if compose.is_some() || is_placeholder_lost || has_task_started {
            self.wake_guard.notify_one();
        }
    }
}
