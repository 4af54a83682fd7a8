//! Inspects containers, individually after an event or all at once for a resync.
//!
//! Reports about a container must arrive in the order of their inspections, or stale state would overwrite newer state.
//! Each inspection and its report therefore happen under a lock ([`ReportOrder`]). A full listing takes a while, so
//! containers that change during it are inspected again afterwards.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Mutex;
use std::time::Duration;

use bollard::models::{
    ContainerInspectResponse, ContainerStateStatusEnum, ContainerSummary,
    ContainerSummaryStateEnum, HealthStatusEnum,
};
use futures_util::{StreamExt, stream};
use membership::id::TaskId;
use membership::time::{Millis, Wall};
use shoal_engine::{CallError, READ_TIMEOUT};
use shoal_model::io::runtime::{
    ActionId, ActionResult, ContainerHealth, ContainerState, ObservedContainer, RuntimeEvent,
    STOPPING_SUFFIX, label,
};
use shoal_model::slot::{PortStatus, Protocol};
use shoal_system::lock::locked;
use shoal_volumes::Fence;

use super::{
    RuntimeState, auxiliary, check_output, eager_health, health, interruption, lifecycle, pod,
    slow_start,
};
use crate::{Owner, ownership};

/// No engine executes a start this late. The task may have been given up without a stop, which would remove its files.
const MAX_START_DELAY: Duration = Duration::from_secs(3_600);
/// Maximum number of concurrent inspections during a listing.
const MAX_CONCURRENT_INSPECTS: usize = 8;

/// Number of ordering locks. Tasks share them by hash, and a collision only causes a short wait.
const LOCKS: usize = 64;

#[derive(Debug)]
pub(super) struct ReportOrder {
    locks: Vec<tokio::sync::Mutex<()>>,
    /// Containers that changed during the current listing; `None` if no listing is in progress.
    touched: Mutex<Option<BTreeMap<String, TaskId>>>,
}

impl ReportOrder {
    pub(super) fn new() -> Self {
        Self {
            locks: (0..LOCKS).map(|_| tokio::sync::Mutex::new(())).collect(),
            touched: Mutex::new(None),
        }
    }

    /// Takes the lock that must be held from before inspecting `container` until after reporting it.
    pub(super) async fn lock(
        &self,
        container: &str,
        task: TaskId,
    ) -> tokio::sync::MutexGuard<'_, ()> {
        let mut hasher = DefaultHasher::new();
        task.hash(&mut hasher);
        // The remainder is below LOCKS.
        let guard = self.locks[(hasher.finish() % LOCKS as u64) as usize].lock().await;
        if let Some(touched) = self.touched().as_mut() {
            touched.insert(container.to_owned(), task);
        }
        guard
    }

    fn touched(&self) -> std::sync::MutexGuard<'_, Option<BTreeMap<String, TaskId>>> {
        // No code panics while holding this lock.
        locked(&self.touched)
    }
}

/// The latest inspection of each running container. A listing has enough detail to show that nothing changed, so the
/// periodic resync costs one call instead of one per container.
#[derive(Debug, Default)]
pub(super) struct ContainerCache(Mutex<BTreeMap<String, CachedContainer>>);

#[derive(Debug)]
struct CachedContainer {
    found: ObservedContainer,
    /// Its checks are failing or pending, but it is not reported as unhealthy.
    is_polled: bool,
}

impl ContainerCache {
    fn running(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, CachedContainer>> {
        // No code panics while holding this lock.
        locked(&self.0)
    }

    fn update(&self, container: &str, found: Option<&ObservedContainer>, is_polled: bool) {
        let running = found.filter(|found| matches!(found.state, ContainerState::Running { .. }));
        match running {
            // Key by ID, even if the container was inspected by name.
            Some(found) => {
                let cached = CachedContainer { found: found.clone(), is_polled };
                self.running().insert(found.container.clone(), cached);
            }
            None => drop(self.running().remove(container)),
        }
    }

    /// Containers that have to be polled: the engine sends no event for a failed check, unless that makes the container unhealthy.
    pub(super) fn polled(&self) -> Vec<(String, TaskId)> {
        let running = self.running();
        let polled = running.iter().filter(|(_, cached)| cached.is_polled);
        polled.map(|(id, cached)| (id.clone(), cached.found.task)).collect()
    }

    fn retain_listed(&self, listed: &[ContainerSummary]) {
        let ids: BTreeSet<&str> = listed.iter().filter_map(|one| one.id.as_deref()).collect();
        self.running().retain(|id, _| ids.contains(id.as_str()));
    }

    /// Returns the cached inspection if the listing shows the container in the same state.
    fn get_unchanged(&self, id: &str, listed: &ContainerSummary) -> Option<ObservedContainer> {
        if listed.state != Some(ContainerSummaryStateEnum::RUNNING) {
            return None;
        }
        let health = listed_health(listed.status.as_deref().unwrap_or_default());
        let stopping = listed.names.iter().flatten().any(|name| name.ends_with(STOPPING_SUFFIX));
        let state = ContainerState::Running { health };
        let running = self.running();
        let known = running.get(id).map(|cached| &cached.found);
        known.filter(|known| known.state == state && known.stopping == stopping).cloned()
    }
}

/// Parses the health from a status such as "Up 5 minutes (healthy)".
fn listed_health(status: &str) -> ContainerHealth {
    match status.rsplit_once('(').map(|(_, health)| health) {
        Some("healthy)") => ContainerHealth::Healthy,
        Some("unhealthy)") => ContainerHealth::Unhealthy,
        Some("health: starting)") => ContainerHealth::Starting,
        _ => ContainerHealth::None,
    }
}

/// Inspects one container and reports its state or its removal.
pub(super) async fn observe(shared: &RuntimeState, container: &str, task: TaskId) {
    let _order = shared.order.lock(container, task).await;
    match current_state(shared, container, task).await {
        Ok(Some(found)) => {
            if matches!(found.state, ContainerState::Exited { .. }) {
                // The task is never restarted, so its secrets can be deleted now.
                shared.remove_files(found.task).await;
            }
            shared.reports.event(RuntimeEvent::Container(Box::new(found))).await;
        }
        Ok(None) => {}
        Err(error) if error.is_missing() => removed(shared, container, task).await,
        // The next event or resync retries. A lost engine is reported separately.
        Err(error) => tracing::debug!(container, %error, "cannot inspect a container"),
    }
}

/// The state of the task that a container belongs to. If the task is gone, the error says that it is missing.
pub(super) async fn current_state(
    shared: &RuntimeState,
    container: &str,
    task: TaskId,
) -> Result<Option<ObservedContainer>, CallError> {
    let mut found = None;
    if shared.pods.get(task).is_none() {
        found = inspect(shared, container).await?;
    }
    let Some(pod) = shared.pods.get(task) else {
        return Ok(found.map(|found| lifecycle::summarize(shared, found)));
    };
    let found = Box::pin(pod.report(shared)).await?;
    if found.is_some() || shared.starting().contains_key(&task) {
        return Ok(found);
    }
    // The earlier runs of its containers may be left.
    pod.delete(shared).await?;
    Err(CallError::Refused { status: 404, message: format!("task {task} has no containers") })
}

async fn removed(shared: &RuntimeState, container: &str, task: TaskId) {
    shared.lifecycles.forget(task);
    shared.eager_checks.forget(container);
    let container = container.to_owned();
    shared.reports.event(RuntimeEvent::Removed { task, container }).await;
}

pub(super) async fn inspect_raw(
    shared: &RuntimeState,
    container: &str,
) -> Result<ContainerInspectResponse, CallError> {
    shared
        .engine
        .call("inspect a container", READ_TIMEOUT, |docker| async move {
            docker.inspect_container(container, None).await
        })
        .await
}

/// Inspects a container. Returns `None` unless it is the main container of one of this node's tasks.
pub(super) async fn inspect(
    shared: &RuntimeState,
    container: &str,
) -> Result<Option<ObservedContainer>, CallError> {
    let inspected = inspect_raw(shared, container).await?;
    let labels = inspected.config.as_ref().and_then(|config| config.labels.as_ref());
    if auxiliary::main_of(labels).is_some() {
        return Ok(None);
    }
    let found = interpret(shared, &inspected).await?;
    if let Some((found, labels)) = found.as_ref().zip(labels)
        && pod::register(shared, labels).is_none()
    {
        shared.lifecycles.note(found.task, &inspected);
        shared.joined.note(&inspected);
    }
    Ok(found)
}

/// Like [`parse_container`], and determines whether an exit or a failed health check was the container's own doing.
/// Adds the verdict of the [eager checks](eager_health), and excuses a [slow start](slow_start).
pub(super) async fn interpret(
    shared: &RuntimeState,
    inspected: &ContainerInspectResponse,
) -> Result<Option<ObservedContainer>, CallError> {
    let mut found = parse_container(shared.owner, inspected.clone());
    let mut is_polled = false;
    if let Some(found) = &mut found {
        use ContainerHealth::{Starting, Unhealthy, Unready};
        eager_health::summarize(shared, inspected, found);
        slow_start::summarize(&shared.files, inspected, found);
        match &mut found.state {
            ContainerState::Exited { .. } => {
                found.interrupted = interruption::was_interrupted(shared, inspected).await?;
            }
            ContainerState::Running { health: health @ (Starting | Unready | Unhealthy) } => {
                if *health == Unhealthy
                    && health::failed_by_freezing(inspected, !found.volumes.is_empty())
                {
                    *health = Starting;
                }
                is_polled = *health != Unhealthy;
                let eager_failure = shared.eager_checks.failure(&found.container);
                found.check_output = check_output::latest(inspected, eager_failure);
            }
            _ => {}
        }
    }
    shared.cache.update(inspected.id.as_deref().unwrap_or_default(), found.as_ref(), is_polled);
    Ok(found)
}

/// Handles [`shoal_model::io::runtime::RuntimeAction::List`].
pub(super) async fn list(shared: &RuntimeState, id: ActionId) {
    locked(&shared.unanswered).retain(|_, since| since.elapsed() < MAX_START_DELAY);
    // Collect these before listing: a task that has files and is not starting is then either listed or gone.
    let mut with_files = shared.files.tasks();
    with_files.retain(|task| !shared.may_be_starting(*task));
    let mut supervised = shared.lifecycles.tasks();
    supervised.retain(|task| !shared.may_be_starting(*task));
    *shared.order.touched() = Some(BTreeMap::new());
    let result = match inspect_all(shared).await {
        Ok(found) => {
            let ended = |f: &ObservedContainer| matches!(f.state, ContainerState::Exited { .. });
            let live: BTreeSet<TaskId> =
                found.iter().filter(|f| !ended(f)).map(|f| f.task).collect();
            for task in with_files.into_iter().filter(|task| !live.contains(task)) {
                shared.files.remove(task).await;
            }
            for started in found.iter().filter(|found| found.state != ContainerState::Created) {
                locked(&shared.unanswered).remove(&started.task);
            }
            let listed: BTreeSet<TaskId> = found.iter().map(|container| container.task).collect();
            supervised
                .into_iter()
                .filter(|task| !listed.contains(task))
                .for_each(|task| shared.lifecycles.forget(task));
            ActionResult::Listed(found)
        }
        Err(error) => {
            ActionResult::ListFailed { message: format!("cannot list containers: {error}") }
        }
    };
    shared.reports.done(id, result).await;
    let touched = shared.order.touched().take().unwrap_or_default();
    for (container, task) in touched {
        observe(shared, &container, task).await;
    }
}

fn task_of(container: &ContainerSummary) -> Option<TaskId> {
    container.labels.as_ref()?.get(label::SWARM_TASK_ID)?.parse().ok()
}

/// Returns the label filter for this node's and this cluster's ID.
pub(super) fn owner_filter(owner: Owner) -> Vec<String> {
    vec![format!("{}={}", label::NODE, owner.node), format!("{}={}", label::CLUSTER, owner.cluster)]
}

/// Finds a task's container by its labels.
pub(super) async fn of_task(
    shared: &RuntimeState,
    task: TaskId,
) -> Result<Option<String>, CallError> {
    let mut labels = owner_filter(shared.owner);
    labels.push(format!("{}={task}", label::SWARM_TASK_ID));
    let filters = HashMap::from([("label", labels)]);
    let found = shared.engine.list_containers("find a container", &filters).await?;
    Ok(found
        .into_iter()
        .filter(|summary| auxiliary::main_of(summary.labels.as_ref()).is_none())
        .find_map(|summary| summary.id))
}

/// Registers the listed containers for lease enforcement, and forgets those of the `known` tasks that have none.
fn update_fence(fence: &Fence, mut known: BTreeSet<TaskId>, listed: &[ContainerSummary]) {
    for container in listed {
        if let (Some(task), Some(id)) = (task_of(container), &container.id) {
            fence.register(task, id);
            known.remove(&task);
        }
    }
    known.into_iter().for_each(|task| fence.forget(task));
}

async fn inspect_all(shared: &RuntimeState) -> Result<Vec<ObservedContainer>, CallError> {
    // Tasks that are registered during the call may be missing from its result.
    let registered = shared.fence.get().map(|fence| (fence, fence.tasks()));
    let filters = HashMap::from([("label", owner_filter(shared.owner))]);
    let summaries = shared.engine.list_containers("list containers", &filters).await?;
    shared.cache.retain_listed(&summaries);
    shared.eager_checks.retain_listed(&summaries);
    if let Some((fence, tasks)) = registered {
        update_fence(fence, tasks, &summaries);
    }
    for labels in summaries.iter().filter_map(|summary| summary.labels.as_ref()) {
        pod::register(shared, labels);
    }
    let mut pods =
        BTreeMap::from_iter(shared.pods.tasks().into_iter().map(|task| (task, Vec::new())));
    let mut tasks = Vec::new();
    for summary in summaries {
        let Some(task) = task_of(&summary) else { continue };
        match pods.get_mut(&task) {
            Some(containers) => containers.push(summary),
            None => tasks.push((task, vec![summary])),
        }
    }
    tasks.extend(pods);
    let inspections = tasks.into_iter().map(|(task, listed)| listed_state(shared, task, listed));
    let inspections = stream::iter(inspections).buffered(MAX_CONCURRENT_INSPECTS);
    let inspections = inspections.collect::<Vec<_>>().await;
    let mut all = Vec::new();
    for result in inspections {
        match result {
            Ok(found) => all.extend(found),
            Err(error) if error.is_missing() => {}
            // A partial list would imply that the other containers are gone.
            Err(error) => return Err(error),
        }
    }
    Ok(all)
}

/// The state of a task with these containers, which are inspected only if the listing shows a change.
async fn listed_state(
    shared: &RuntimeState,
    task: TaskId,
    listed: Vec<ContainerSummary>,
) -> Result<Option<ObservedContainer>, CallError> {
    if let Some(pod) = shared.pods.get(task) {
        return match pod.unchanged_report(shared, &listed) {
            Some(known) => Ok(Some(known)),
            None => current_state(shared, &pod.identity().container, task).await,
        };
    }
    let [summary @ ContainerSummary { id: Some(id), .. }] = listed.as_slice() else {
        return Ok(None);
    };
    // The task has no sandbox, and its main container was removed while shoal was not running.
    if auxiliary::main_of(summary.labels.as_ref()).is_some() {
        if let Err(error) = super::stop::delete(shared, id).await {
            tracing::warn!(container = id, %error, "cannot remove a container of a task that no longer exists");
        }
        return Ok(None);
    }
    match shared.cache.get_unchanged(id, summary) {
        Some(known) => Ok(Some(lifecycle::summarize(shared, known))),
        None => current_state(shared, id, task).await,
    }
}

pub(super) fn parse_container(
    owner: Owner,
    inspected: ContainerInspectResponse,
) -> Option<ObservedContainer> {
    let id = inspected.id?;
    let config = inspected.config.unwrap_or_default();
    let labels = config.labels.unwrap_or_default();
    let mut found = match ownership::read(owner, &id, |name| labels.get(name).cloned()) {
        Ok(found) => found,
        Err(reason) => {
            tracing::warn!(container = %id, %reason, "ignoring a container");
            return None;
        }
    };
    let state = inspected.state.unwrap_or_default();
    found.stopping = inspected.name.is_some_and(|name| name.ends_with(STOPPING_SUFFIX));
    found.started = state.started_at.as_deref().and_then(engine_time);
    found.stop_grace = stop_grace(config.stop_timeout);
    found.health_allowance = config.healthcheck.as_ref().map_or(Millis::ZERO, health::allowance);
    found.volumes = inspected.mounts.into_iter().flatten().filter_map(|mount| mount.name).collect();
    found.pid = state.pid.and_then(|pid| u32::try_from(pid).ok()).filter(|pid| *pid != 0);
    found.state = container_state(state);
    let ports = inspected.network_settings.and_then(|network| network.ports).unwrap_or_default();
    found.ports = ports
        .into_iter()
        .filter_map(|(port, bindings)| Some((port, bindings?)))
        .flat_map(|(port, bindings)| {
            let hosts = bindings.into_iter().filter_map(|b| b.host_port?.parse().ok());
            hosts.filter_map(move |host| port_status(&port, host)).collect::<Vec<_>>()
        })
        .collect();
    // Merge the IPv4 and IPv6 bindings of each port.
    found.ports.sort();
    found.ports.dedup();
    Some(found)
}

/// Converts the engine's `StopTimeout`, which is in seconds.
pub(super) fn stop_grace(timeout: Option<i64>) -> Option<Millis> {
    u64::try_from(timeout?).ok().map(|secs| Millis(1_000) * secs)
}

/// Parses an engine timestamp. Returns `None` for year 1, which Docker reports for a container that never started.
pub(super) fn engine_time(text: &str) -> Option<Wall> {
    shoal_model::rfc3339::to_wall(text).filter(|wall| wall.0 > 0)
}

/// Whether the engine has begun to remove a container that never ran. It shows the exit code 0, as if it had succeeded.
fn is_removed_unstarted(state: &bollard::models::ContainerState) -> bool {
    use ContainerStateStatusEnum::{DEAD, REMOVING};
    matches!(state.status, Some(REMOVING | DEAD))
        && state.started_at.as_deref().and_then(engine_time).is_none()
}

fn container_state(state: bollard::models::ContainerState) -> ContainerState {
    use ContainerStateStatusEnum as Status;
    if is_removed_unstarted(&state) {
        // An event follows a removal, unless that has failed and left the container dead.
        let failed = ContainerState::Exited { code: -1, out_of_memory: false };
        return if state.status == Some(Status::DEAD) { failed } else { ContainerState::Created };
    }
    let health = match state.health.and_then(|health| health.status) {
        Some(HealthStatusEnum::STARTING) => ContainerHealth::Starting,
        Some(HealthStatusEnum::HEALTHY) => ContainerHealth::Healthy,
        Some(HealthStatusEnum::UNHEALTHY) => ContainerHealth::Unhealthy,
        Some(HealthStatusEnum::NONE | HealthStatusEnum::EMPTY) | None => ContainerHealth::None,
    };
    match state.status {
        Some(Status::CREATED | Status::EMPTY) | None => ContainerState::Created,
        Some(Status::PAUSED) => ContainerState::Paused,
        Some(Status::RUNNING | Status::RESTARTING) => ContainerState::Running { health },
        Some(_) => ContainerState::Exited {
            code: state.exit_code.and_then(|code| i32::try_from(code).ok()).unwrap_or(-1),
            out_of_memory: state.oom_killed.unwrap_or(false),
        },
    }
}

/// Builds a port status from a key such as `80/tcp` and the host port.
fn port_status(port: &str, published: u16) -> Option<PortStatus> {
    let (target, protocol) = port.split_once('/')?;
    let protocol = match protocol {
        "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        _ => return None,
    };
    Some(PortStatus { protocol, target: target.parse().ok()?, published })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_is_removed_before_its_start_has_not_succeeded() {
        use ContainerStateStatusEnum::{DEAD, REMOVING};
        let of = |status, year| {
            container_state(bollard::models::ContainerState {
                status: Some(status),
                exit_code: Some(0),
                started_at: Some(format!("{year:04}-01-01T00:00:00Z")),
                ..Default::default()
            })
        };
        let exited = |code| ContainerState::Exited { code, out_of_memory: false };
        assert_eq!(
            [of(REMOVING, 1), of(DEAD, 1), of(REMOVING, 2026)],
            [ContainerState::Created, exited(-1), exited(0)]
        );
    }

    #[test]
    fn health_is_parsed_from_the_listing_status() {
        let of = listed_health;
        assert_eq!(of("Up 5 minutes"), ContainerHealth::None);
        assert_eq!(of("Up 5 minutes (healthy)"), ContainerHealth::Healthy);
        assert_eq!(of("Up About a minute (unhealthy)"), ContainerHealth::Unhealthy);
        assert_eq!(of("Up 1 second (health: starting)"), ContainerHealth::Starting);
    }
}
