//! Runs the tasks that are [pods](shoal_model::spec::pod). [`shoal_model::lifecycle::pod`] decides what starts and stops when.
//!
//! ```text
//! SERVICE.SLOT.TASK.sandbox        holds the namespaces, the ports and the volumes
//! SERVICE.SLOT.TASK                the main container
//! SERVICE.SLOT.TASK.init.KEY       an init container
//! SERVICE.SLOT.TASK.sidecar.KEY    any other container
//! ....previous                     a container's run before its last restart
//! ```
//!
//! Every container has the labels of the task, so any of them identifies the pod. The supervisor and the create requests are
//! among the task's memory files, which outlast a restart of shoal and a prune. A reboot ends the pod.
//!
//! Those files also hold the progress of the probes, and whether the pod needs a lease, because a new process finds its
//! containers before the core has any leases. The sandbox mounts all volumes, so replication sees a writer during a
//! backoff too. The core learns that a pod has ended only when all its containers and its sandbox have stopped.

mod create;
mod report;
mod sandbox;
mod steps;
mod stop;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};

use bollard::models::ContainerInspectResponse;
use membership::id::TaskId;
use membership::time::Wall;
use serde::{Deserialize, Serialize};
use shoal_engine::CallError;
use shoal_model::io::pod::RunState;
use shoal_model::io::runtime::{ObservedContainer, STOPPING_SUFFIX, label};
use shoal_model::lifecycle::pod::{PodStep, Supervisor};
use shoal_model::spec::RestartCondition;
use shoal_model::spec::lifecycle::Lifecycle;
use shoal_model::spec::pod::{PodLayout, stored_label};
use shoal_system::lock::locked;

pub(super) use self::create::{launch, save_documents};
use super::probes::ContainerTarget;
use super::{RuntimeState, observe};
use crate::ownership;
use crate::probes::{self, Probing};

/// The name of [`Saved`] among the task's memory files. A release that changes its format must use another.
const SAVED: &str = "pod.1";

#[derive(Debug, Default)]
pub(super) struct Pods(Mutex<BTreeMap<TaskId, Arc<Pod>>>);

#[derive(Debug)]
pub(super) struct Pod {
    /// The parts of a report that come from the labels. `container` is the name of the main container.
    identity: ObservedContainer,
    pub(super) layout: PodLayout,
    lifecycle: Arc<Lifecycle>,
    state: Mutex<State>,
    /// Held from before the containers are inspected until the resulting steps are registered.
    deciding: tokio::sync::Mutex<()>,
    /// Held while a container is started. A stop waits for it, so nothing starts afterwards.
    starting: tokio::sync::Mutex<()>,
}

/// The state that the next shoal process continues from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Saved {
    supervisor: Supervisor,
    is_stopping: bool,
    /// A new process knows no leases at first, and must not conclude that the pod needs none.
    needs_lease: bool,
}

#[derive(Debug)]
struct State {
    saved: Saved,
    /// The content of the memory file.
    written: Option<Saved>,
    is_removed: bool,
    /// The containers that were running at the last report, by their index in the layout.
    running: BTreeMap<usize, Run>,
    steps: BTreeSet<PodStep>,
    /// Why the last step has to be repeated.
    obstacle: Option<String>,
    /// The id of the main container, even if that has been removed.
    main: String,
    /// The last report if no step was due, and the ids of the containers that were running.
    steady: Option<(ObservedContainer, BTreeSet<String>)>,
}

#[derive(Debug)]
struct Run {
    since: Wall,
    target: ContainerTarget,
    probing: Option<Probing>,
}

/// Reads the layout from the labels of a start request or a container.
pub(super) fn stored_layout<'a>(
    task: TaskId,
    get: impl FnOnce(&str) -> Option<&'a String>,
) -> Option<PodLayout> {
    serde_json::from_str(get(&stored_label(task))?).ok()
}

/// Returns the pod that a container with these labels belongs to, and begins to track it if it is new.
pub(super) fn register(
    shared: &RuntimeState,
    labels: &HashMap<String, String>,
) -> Option<Arc<Pod>> {
    let task = labels.get(label::SWARM_TASK_ID)?.parse().ok()?;
    if let Some(known) = shared.pods.get(task) {
        return Some(known);
    }
    let lifecycle = ownership::lifecycle(task, |name| labels.get(name)).unwrap_or_default();
    let layout = match stored_layout(task, |name| labels.get(name)) {
        Some(layout) => layout,
        None if lifecycle.has_auxiliaries() => PodLayout::without_sandbox(&lifecycle),
        None => return None,
    };
    let name = labels.get(label::SWARM_TASK_NAME)?;
    let identity = ownership::read(shared.owner, name, |name| labels.get(name).cloned()).ok()?;
    let is_adopted = !shared.starting().contains_key(&task);
    let mut saved = shared.files.load(task, SAVED).unwrap_or_else(|| {
        // An earlier process has removed the files when the task ended, so it must not come back.
        let restart = if is_adopted { RestartCondition::Never } else { layout.restart };
        Saved {
            supervisor: Supervisor::new(PodLayout { restart, ..layout.clone() }),
            is_stopping: false,
            needs_lease: false,
        }
    });
    if is_adopted {
        saved.supervisor.adopt(probes::now());
    }
    let state = Mutex::new(State {
        saved,
        written: None,
        is_removed: false,
        running: BTreeMap::new(),
        steps: BTreeSet::new(),
        obstacle: None,
        main: name.clone(),
        steady: None,
    });
    let (deciding, starting) = Default::default();
    let pod = Arc::new(Pod { identity, layout, lifecycle, state, deciding, starting });
    Some(Arc::clone(locked(&shared.pods.0).entry(task).or_insert(pod)))
}

impl Pods {
    pub(super) fn get(&self, task: TaskId) -> Option<Arc<Pod>> {
        locked(&self.0).get(&task).cloned()
    }

    pub(super) fn tasks(&self) -> Vec<TaskId> {
        locked(&self.0).keys().copied().collect()
    }
}

impl State {
    fn may_start(&self) -> bool {
        !self.is_removed && !self.saved.is_stopping && !self.saved.supervisor.is_ending()
    }

    /// Notes whether the pod needs a lease, and writes the memory file if anything has changed.
    fn save(&mut self, shared: &RuntimeState, task: TaskId) {
        let needs_lease = shared.fence.get().and_then(|fence| fence.needs_lease(task));
        self.saved.needs_lease = needs_lease.unwrap_or(self.saved.needs_lease);
        if !self.is_removed && self.written.as_ref() != Some(&self.saved) {
            shared.files.save(task, SAVED, &self.saved);
            self.written = Some(self.saved.clone());
        }
    }
}

impl Pod {
    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    pub(super) fn identity(&self) -> &ObservedContainer {
        &self.identity
    }

    /// The engine's name for a container.
    pub(super) fn name(&self, index: usize) -> String {
        format!("{}{}", self.identity.container, self.layout.containers[index].suffix())
    }

    /// The name under which the progress of a container's probes is saved.
    fn probe_key(&self, index: usize) -> Option<&str> {
        Some(self.layout.containers[index].key.as_str()).filter(|key| !key.is_empty())
    }

    /// Whether a container may still be started, for the first time or again.
    pub(super) fn may_start(&self, index: usize) -> bool {
        let state = self.state();
        state.may_start()
            && !matches!(state.saved.supervisor.status(index).state, RunState::Finished(_))
    }

    /// The id of the main container, if it was running at the last report.
    pub(super) fn running_main(&self) -> Option<String> {
        Some(self.main_target()?.container)
    }

    pub(super) fn main_target(&self) -> Option<ContainerTarget> {
        Some(self.state().running.get(&self.layout.main())?.target.clone())
    }

    /// Inspects a container of the layout.
    pub(super) async fn inspect(
        &self,
        shared: &RuntimeState,
        index: usize,
    ) -> Result<Option<ContainerInspectResponse>, CallError> {
        let name = self.name(index);
        match self.find(shared, &name).await? {
            None if index == self.layout.main() => {
                self.find(shared, &(name + STOPPING_SUFFIX)).await
            }
            found => Ok(found),
        }
    }

    /// Returns `None` unless a container of this pod has the name.
    pub(super) async fn find(
        &self,
        shared: &RuntimeState,
        name: &str,
    ) -> Result<Option<ContainerInspectResponse>, CallError> {
        let inspected = match observe::inspect_raw(shared, name).await {
            Err(error) if error.is_missing() => return Ok(None),
            other => other?,
        };
        let labels = inspected.config.as_ref().and_then(|config| config.labels.as_ref());
        let owned = ownership::read(shared.owner, name, |label| labels?.get(label).cloned());
        Ok(owned.is_ok_and(|found| found.task == self.identity.task).then_some(inspected))
    }
}

/// `None` if the container has never run.
pub(super) fn start_time(inspected: &ContainerInspectResponse) -> Option<Wall> {
    observe::engine_time(inspected.state.as_ref()?.started_at.as_deref()?)
}
