//! Supervises the tasks that have probes, hooks, init containers or sidecars.
//!
//! Every report about such a task passes through [`summarize`], which applies [`shoal_core::lifecycle`] to the current state of its
//! containers and starts the resulting steps. A step ends with another report, so nothing has to be remembered.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bollard::models::ContainerInspectResponse;
use futures_util::future::join_all;
use membership::id::TaskId;
use shoal_core::lifecycle::Problem;
use shoal_core::lifecycle::containers::{AuxiliaryState, Step, restart_delay, supervise};
use shoal_engine::CallError;
use shoal_model::io::runtime::{ContainerState, ObservedContainer};
use shoal_model::spec::lifecycle::Lifecycle;
use shoal_system::lock::locked;
use tokio::time::Instant;

use super::auxiliary::{self, Role};
use super::probes::{ContainerTarget, address_of};
use super::recreate::{self, CreateRequests};
use super::{RuntimeState, launch, observe, stop, subpaths};
use crate::ownership;
use crate::probes::{Probing, run_pre_stop};

/// The time that sidecars have to stop if the grace period is used up, or if the main container has exited by itself.
const SIDECAR_GRACE: Duration = Duration::from_secs(2);
/// A sidecar that has run this long is restarted without a backoff.
const STABLE_AFTER: Duration = Duration::from_secs(120);
/// The delay before a step is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Lifecycles(Mutex<BTreeMap<TaskId, Supervised>>);

#[derive(Debug, Default)]
struct Supervised {
    lifecycle: Arc<Lifecycle>,
    /// From the latest inspection of the main container.
    address: Option<IpAddr>,
    start_error: Option<String>,
    main: String,
    inherited_volumes: Option<Vec<String>>,
    /// Kept until the task ends or is stopped.
    requests: Option<Arc<CreateRequests>>,
    /// The latest report, while the main container waits for the init containers.
    initializing: Option<ObservedContainer>,
    probing: Option<Probing>,
    /// The probes of the sidecars that run.
    sidecar_probes: BTreeMap<usize, Probing>,
    /// Why shoal could not start a container. The engine has no record of that.
    refusal: Option<String>,
    steps: BTreeSet<Step>,
    /// The number of recent restarts of each sidecar, and the time of the last.
    restarts: BTreeMap<usize, (u32, Instant)>,
}

impl Supervised {
    fn recent_restarts(&self, sidecar: usize) -> u32 {
        let recent = self.restarts.get(&sidecar).filter(|(_, at)| at.elapsed() < STABLE_AFTER);
        recent.map_or(0, |(count, _)| *count)
    }
}

impl Lifecycles {
    /// Takes note of an inspection of a task's main container.
    pub(super) fn note(&self, task: TaskId, inspected: &ContainerInspectResponse) {
        let labels = inspected.config.as_ref().and_then(|config| config.labels.as_ref());
        let Some(lifecycle) = ownership::lifecycle(task, |name| labels?.get(name)) else { return };
        let mut all = locked(&self.0);
        let supervised =
            all.entry(task).or_insert_with(|| Supervised { lifecycle, ..Supervised::default() });
        supervised.address = address_of(inspected);
        supervised.start_error = auxiliary::start_error(inspected);
        supervised.main = inspected.id.clone().unwrap_or_default();
        supervised.inherited_volumes = recreate::inherited_volumes(task, labels);
    }

    /// The task's main container: `known`, unless that has been created again.
    pub(super) fn main_container(&self, task: TaskId, known: &str) -> String {
        let recreated =
            self.with(task, |entry| entry.inherited_volumes.is_some().then(|| entry.main.clone()));
        recreated.flatten().unwrap_or_else(|| known.to_owned())
    }

    pub(super) fn inherited_volumes(&self, task: TaskId) -> Option<Vec<String>> {
        self.with(task, |entry| entry.inherited_volumes.clone())?
    }

    pub(super) fn requests(&self, task: TaskId) -> Option<Arc<CreateRequests>> {
        self.with(task, |entry| entry.requests.clone())?
    }

    pub(super) fn set_requests(&self, task: TaskId, requests: CreateRequests) {
        self.with(task, |entry| entry.requests = Some(Arc::new(requests)));
    }

    pub(super) fn initializing(&self, task: TaskId) -> Option<ObservedContainer> {
        self.with(task, |entry| entry.initializing.clone())?
    }

    /// Keeps the task's containers from being created again, because shoal itself is about to remove them.
    pub(super) fn abandon(&self, task: TaskId) {
        self.with(task, |entry| (entry.requests, entry.initializing) = (None, None));
    }

    fn with<T>(&self, task: TaskId, read: impl FnOnce(&mut Supervised) -> T) -> Option<T> {
        locked(&self.0).get_mut(&task).map(read)
    }

    pub(super) fn get(&self, task: TaskId) -> Option<Arc<Lifecycle>> {
        self.with(task, |entry| Arc::clone(&entry.lifecycle))
    }

    pub(super) fn tasks(&self) -> Vec<TaskId> {
        locked(&self.0).keys().copied().collect()
    }

    pub(super) fn forget(&self, task: TaskId) {
        locked(&self.0).remove(&task);
    }
}

fn target(
    shared: &RuntimeState,
    found: &ObservedContainer,
    address: Option<IpAddr>,
) -> ContainerTarget {
    ContainerTarget {
        shared: shared.this.clone(),
        task: found.task,
        main: found.container.clone(),
        container: found.container.clone(),
        pid: found.pid,
        address,
    }
}

/// Turns the inspection of a main container into the report of its task.
pub(super) async fn summarize(
    shared: &RuntimeState,
    mut found: ObservedContainer,
) -> Result<ObservedContainer, CallError> {
    let Some(lifecycle) = shared.lifecycles.get(found.task) else { return Ok(found) };
    let (main, mut sidecars) = (found.state, Vec::new());
    if lifecycle.has_auxiliaries() {
        let mut states = auxiliary::states(shared, &found, &lifecycle).await?;
        shared.lifecycles.with(found.task, |entry| {
            let restarts = entry.restarts.keys().map(|sidecar| entry.recent_restarts(*sidecar));
            states.restarts = restarts.max().unwrap_or(0);
            states.can_recreate = entry.requests.is_some();
            if main == ContainerState::Created {
                found.detail.clone_from(&entry.start_error);
            }
        });
        for step in supervise(&lifecycle, &states, &mut found) {
            spawn_step(shared, &found, &lifecycle, step);
        }
        sidecars = states.sidecars;
    }
    shared.lifecycles.with(found.task, |supervised| {
        if found.stopping || matches!(main, ContainerState::Exited { .. }) {
            supervised.probing = None;
            sidecars.clear();
        } else if supervised.probing.is_none() && matches!(main, ContainerState::Running { .. }) {
            let target = target(shared, &found, supervised.address);
            supervised.probing =
                Probing::start(found.task, None, &lifecycle, &shared.files, target);
        }
        probe_sidecars(shared, &found, supervised, &sidecars);
        let all = supervised.probing.iter().chain(supervised.sidecar_probes.values());
        all.for_each(|probing| probing.apply(&mut found));
        if let Some(reason) = &supervised.refusal {
            Problem::Failed(reason.clone()).apply(&mut found);
        }
        let has_ended = found.stopping || matches!(found.state, ContainerState::Exited { .. });
        if has_ended {
            supervised.requests = None;
        }
        let is_initializing = main == ContainerState::Created && found.state != main && !has_ended;
        supervised.initializing = is_initializing.then(|| found.clone());
    });
    Ok(found)
}

/// Begins to create a removed main container again, if it was waiting for the init containers. Returns whether it does.
pub(super) fn recreate_main(shared: &RuntimeState, task: TaskId) -> bool {
    let all = &shared.lifecycles;
    let (Some(found), Some(lifecycle), Some(_)) =
        (all.initializing(task), all.get(task), all.requests(task))
    else {
        return false;
    };
    spawn_step(shared, &found, &lifecycle, Step::Recreate);
    true
}

fn sidecar_target(
    shared: &RuntimeState,
    found: &ObservedContainer,
    supervised: (&Lifecycle, Option<IpAddr>),
    index: usize,
) -> ContainerTarget {
    let container = auxiliary::name_at(found, supervised.0, Role::Sidecar, index);
    ContainerTarget { container, ..target(shared, found, supervised.1) }
}

/// A sidecar's probes start again whenever it is started.
fn probe_sidecars(
    shared: &RuntimeState,
    found: &ObservedContainer,
    supervised: &mut Supervised,
    states: &[AuxiliaryState],
) {
    for (index, sidecar) in supervised.lifecycle.sidecars.iter().enumerate() {
        let Some(probes) = &sidecar.probes else { continue };
        if states.get(index) != Some(&AuxiliaryState::Running) {
            supervised
                .sidecar_probes
                .remove(&index)
                .into_iter()
                .for_each(|probes| probes.reset(&shared.files));
        } else if let Entry::Vacant(entry) = supervised.sidecar_probes.entry(index) {
            let target =
                sidecar_target(shared, found, (&supervised.lifecycle, supervised.address), index);
            if let Some(probing) =
                Probing::start(found.task, Some(&sidecar.name), probes, &shared.files, target)
            {
                entry.insert(probing);
            }
        }
    }
}

/// Like [`summarize`], except for a task whose start is still creating its containers.
pub(super) async fn summarize_unless_starting(
    shared: &RuntimeState,
    found: ObservedContainer,
) -> Result<ObservedContainer, CallError> {
    if found.state == ContainerState::Created && shared.starting().contains_key(&found.task) {
        return Ok(found);
    }
    summarize(shared, found).await
}

fn spawn_step(
    shared: &RuntimeState,
    found: &ObservedContainer,
    lifecycle: &Arc<Lifecycle>,
    step: Step,
) {
    let delay = shared.lifecycles.with(found.task, |supervised| {
        // No container may start while it is incomplete. The report after the step in progress repeats this one.
        if supervised.steps.iter().any(|other| [*other, step].contains(&Step::Recreate)) {
            return None;
        }
        supervised.steps.insert(step).then(|| {
            let Step::RestartSidecar(index) = step else { return Duration::ZERO };
            let count = supervised.recent_restarts(index);
            supervised.restarts.insert(index, (count + 1, Instant::now()));
            Duration::from_millis(restart_delay(count).0)
        })
    });
    let (Some(Some(delay)), Some(shared)) = (delay, shared.this.upgrade()) else { return };
    let (found, lifecycle) = (found.clone(), Arc::clone(lifecycle));
    tokio::spawn(async move {
        tokio::time::sleep(delay).await;
        if let Err(error) = execute(&shared, &found, &lifecycle, step).await {
            tracing::debug!(task = %found.task, ?step, %error, "a container of a task did not start or stop");
            if let Some(reason) = subpaths::refusal_in(&error) {
                shared.lifecycles.with(found.task, |entry| entry.refusal = Some(reason.to_owned()));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        shared.lifecycles.with(found.task, |entry| entry.steps.remove(&step));
        observe::observe(&shared, &found.container, found.task).await;
    });
}

async fn execute(
    shared: &RuntimeState,
    found: &ObservedContainer,
    lifecycle: &Lifecycle,
    step: Step,
) -> Result<(), CallError> {
    let name = |role, index| auxiliary::name_at(found, lifecycle, role, index);
    let container = match step {
        Step::StopSidecar(index) => {
            return stop::signal_and_wait(shared, &name(Role::Sidecar, index), SIDECAR_GRACE).await;
        }
        Step::Recreate => {
            if let Err(error) = recreate::recreate(shared, found, lifecycle).await {
                tracing::warn!(task = %found.task, reason = error.message, "cannot create a removed container again");
                shared.lifecycles.with(found.task, |entry| entry.requests = None);
            }
            return Ok(());
        }
        Step::StartInit(index) => name(Role::Init, index),
        Step::StartMain => found.container.clone(),
        Step::StartSidecar(index) | Step::RestartSidecar(index) => name(Role::Sidecar, index),
    };
    // A frozen task may have lost the right to write its volumes.
    if found.pid.is_some_and(shoal_volume_sync::is_frozen) {
        return Err(CallError::Unavailable("the task is frozen".to_owned()));
    }
    if shared.network_watch.get().is_some_and(|network| network.lacks_rules_for(found)) {
        return Err(CallError::Unavailable("the packet rules are not loaded yet".to_owned()));
    }
    // A report that raced with the previous step can repeat it, and the engine would run an exited container again.
    let is_repeated = !matches!(step, Step::RestartSidecar(_))
        && auxiliary::has_started(shared, &container).await?;
    if is_repeated {
        Ok(())
    } else {
        launch::start_with_subpaths(shared, found.task, &container).await
    }
}

/// Ends the probes of a running task and runs its pre-stop hook. Returns the rest of the grace period.
pub(super) async fn prepare_stop(
    shared: &RuntimeState,
    found: &ObservedContainer,
    grace: Duration,
) -> Duration {
    let supervised = shared.lifecycles.with(found.task, |entry| {
        entry.probing = None;
        entry.sidecar_probes.clear();
        (Arc::clone(&entry.lifecycle), entry.address)
    });
    match supervised.filter(|_| !found.stopping) {
        Some((lifecycle, address)) => {
            let sidecars = lifecycle.sidecars.iter().enumerate().filter_map(|(index, sidecar)| {
                Some((
                    sidecar.probes.as_deref()?,
                    sidecar_target(shared, found, (&lifecycle, address), index),
                ))
            });
            let all = sidecars.chain([(&*lifecycle, target(shared, found, address))]);
            let hooks = all
                .map(async |(spec, target)| run_pre_stop(found.task, spec, &target, grace).await);
            join_all(Vec::from_iter(hooks)).await.into_iter().min().unwrap_or(grace)
        }
        None => grace,
    }
}

/// Stops a task's init containers and sidecars, and keeps their logs.
pub(super) async fn stop_auxiliaries(
    shared: &RuntimeState,
    task: TaskId,
    grace: Duration,
) -> Result<(), CallError> {
    if shared.lifecycles.get(task).is_some_and(|lifecycle| lifecycle.has_auxiliaries()) {
        let ids = auxiliary::list(shared, task).await?;
        let stops =
            ids.iter().map(|id| stop::signal_and_wait(shared, id, grace.max(SIDECAR_GRACE)));
        // One failure must not cut the grace period of the others short.
        join_all(stops).await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

/// Kills and removes a task's init containers and sidecars.
pub(super) async fn remove_auxiliaries(
    shared: &RuntimeState,
    task: TaskId,
) -> Result<(), CallError> {
    if shared.lifecycles.get(task).is_some_and(|lifecycle| lifecycle.has_auxiliaries()) {
        auxiliary::remove_all(shared, task).await?;
    }
    Ok(())
}
