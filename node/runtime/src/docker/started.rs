//! Infers the state of a container that was just started, without inspecting it.
//!
//! When many containers start at once, every extra engine call slows the starts down. A container that was just started
//! is running, and the rest of its state follows from the request, with two exceptions. Ports that the engine chose
//! require an inspection, and so does a health check, whose settings may come from the image. Whether an image defines
//! one is looked up once and cached until any image event arrives.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bollard::models::ContainerCreateBody;
use membership::time::Millis;
use shoal_model::io::runtime::{ContainerHealth, ContainerState, ObservedContainer, StartTask};
use shoal_system::lock::locked;

use super::engine::Engine;
use super::{image, observe};

/// Maximum number of cached images. The cache is cleared when it is full.
const MAX_CACHED: usize = 256;

/// Caches which images define a health check.
#[derive(Debug, Default)]
pub(super) struct HealthCheckCache {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    images: BTreeMap<String, bool>,
    /// Incremented on every invalidation, so that lookups started before it are not cached.
    generation: u64,
}

impl HealthCheckCache {
    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        // No code panics while holding this lock.
        locked(&self.state)
    }

    /// Clears the cache because an image may have changed.
    pub(super) fn invalidate(&self) {
        let mut state = self.state();
        state.images.clear();
        state.generation += 1;
    }

    /// Returns whether an image defines a health check, or `None` if that is unknown.
    async fn image_has_check(&self, engine: &Engine, image: &str) -> Option<bool> {
        let generation = {
            let state = self.state();
            if let Some(known) = state.images.get(image) {
                return Some(*known);
            }
            state.generation
        };
        let found = image::inspect(engine, image).await.ok()??;
        // If the engine does not know the image's OS, the rest of its metadata is missing too.
        found["Os"].as_str().filter(|os| !os.is_empty())?;
        let kind = &found["Config"]["Healthcheck"]["Test"][0];
        let has = kind.as_str().is_some_and(|kind| kind != NO_CHECK);
        let mut state = self.state();
        if state.generation == generation {
            if state.images.len() >= MAX_CACHED {
                state.images.clear();
            }
            state.images.insert(image.to_owned(), has);
        }
        Some(has)
    }
}

/// The test value that disables the image's health check.
const NO_CHECK: &str = "NONE";

fn is_check(test: &[String]) -> bool {
    test.first().is_some_and(|kind| kind != NO_CHECK)
}

/// The parts of a create request that determine the container's state after its start.
#[derive(Debug)]
pub(super) struct CreateParams {
    image: String,
    test: Option<Vec<String>>,
    has_dynamic_ports: bool,
    stop_grace: Option<Millis>,
}

impl CreateParams {
    pub(super) fn of(body: &ContainerCreateBody, task: &StartTask) -> Self {
        let test = body.healthcheck.as_ref().and_then(|check| check.test.clone());
        Self {
            image: body.image.clone().unwrap_or_default(),
            // An empty test inherits the image's.
            test: test.filter(|test| !test.is_empty()),
            stop_grace: observe::stop_grace(body.stop_timeout),
            has_dynamic_ports: task.ports.iter().any(|port| port.published == 0),
        }
    }

    /// Returns the state of the newly started container `id`, or `None` if it has to be inspected.
    pub(super) async fn container(
        &self,
        id: &str,
        task: &StartTask,
        checks: &HealthCheckCache,
        engine: &Engine,
    ) -> Option<ObservedContainer> {
        if self.has_dynamic_ports {
            return None;
        }
        let checked = match &self.test {
            Some(test) => is_check(test),
            None => checks.image_has_check(engine, &self.image).await?,
        };
        if checked {
            return None;
        }
        let mut ports = task.ports.clone();
        ports.sort();
        ports.dedup();
        Some(ObservedContainer {
            container: id.to_owned(),
            task: task.task,
            service: task.service,
            service_name: task.service_name.clone(),
            slot: task.slot,
            epoch: task.epoch,
            template: task.template,
            created: task.created,
            state: ContainerState::Running { health: ContainerHealth::None },
            detail: None,
            is_primary: false,
            containers: Vec::new(),
            // The core records the start time itself.
            started: None,
            stopping: false,
            interrupted: false,
            stop_grace: self.stop_grace,
            health_allowance: Millis::ZERO,
            check_output: None,
            volumes: Vec::new(),
            pid: None,
            ports,
            generic_resources: task.generic_resources(),
            addresses: task.networks.iter().map(|on| (on.network.id, on.address)).collect(),
        })
    }
}
