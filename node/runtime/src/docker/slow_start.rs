//! Applies the rule for [slow starts](shoal_model::lifecycle::slow_start) to the reports of a container.
//!
//! The engine does not say whether an unhealthy container has ever been healthy, so the first pass is saved with the task's files.

use bollard::models::ContainerInspectResponse;
use shoal_model::io::runtime::{ContainerHealth, ContainerState, ObservedContainer};
use shoal_model::lifecycle::slow_start::{LABEL, judge};
use shoal_system::clock::wall_now;

use super::auxiliary;
use crate::MemoryFiles;

/// The name under which the id of the task's container is saved once that has been healthy.
const SAVED_HEALTHY: &str = "health-was-healthy";

/// Replaces the engine's verdict on an unhealthy container that has never been healthy.
pub(super) fn summarize(
    files: &MemoryFiles,
    inspected: &ContainerInspectResponse,
    found: &mut ObservedContainer,
) {
    use ContainerHealth::{Healthy, Starting, Unhealthy};
    let labels = inspected.config.as_ref().and_then(|config| config.labels.as_ref());
    let ContainerState::Running { health: health @ (Healthy | Unhealthy) } = found.state else {
        return;
    };
    // The main container of a pod may have been replaced since it was saved.
    if !labels.is_some_and(|labels| labels.contains_key(LABEL))
        || auxiliary::main_of(labels).is_some()
        || found.stopping
        || files.load::<String>(found.task, SAVED_HEALTHY).as_ref() == Some(&found.container)
    {
        return;
    }
    // The engine's few latest results may show a pass from a time when shoal was not running.
    let log = inspected.state.as_ref().and_then(|state| state.health.as_ref()?.log.as_ref());
    if health == Healthy || log.into_iter().flatten().any(|result| result.exit_code == Some(0)) {
        files.save(found.task, SAVED_HEALTHY, &found.container);
        return;
    }
    found.state = ContainerState::Running { health: Starting };
    judge(wall_now().since(found.started.unwrap_or(found.created))).apply(found);
}
