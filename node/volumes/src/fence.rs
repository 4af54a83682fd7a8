//! Connects the Docker runtime to lease enforcement.
//!
//! The core knows only a task's main container, and only once it runs. The runtime therefore registers every container
//! that it creates or finds, and does not start one that needs a lease until the lease keeper knows it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use membership::id::TaskId;
use shoal_engine::CallError;
use shoal_model::io::volumes::Leases;
use tokio::sync::watch;

/// How long a start waits for the lease and the keeper. The start is then retried.
const START_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const NO_CGROUPS: &str = "shoal cannot freeze containers on this host. Run it as root on the engine's host, or in a container with --cgroupns host -v /sys/fs/cgroup:/sys/fs/cgroup";

/// Container ids by task.
pub(super) type TaskContainers = BTreeMap<TaskId, BTreeSet<String>>;

#[derive(Clone, Debug)]
pub struct Fence {
    pub(super) leases: watch::Receiver<Arc<Leases>>,
    pub(super) containers: watch::Sender<TaskContainers>,
    /// The containers that the keeper has acknowledged, and whose leases were all valid then.
    pub(super) enforced: watch::Sender<BTreeSet<String>>,
}

impl Fence {
    pub fn new(leases: watch::Receiver<Arc<Leases>>) -> Self {
        Self { leases, containers: watch::Sender::default(), enforced: watch::Sender::default() }
    }

    pub fn register(&self, task: TaskId, container: &str) {
        self.containers
            .send_if_modified(|all| all.entry(task).or_default().insert(container.to_owned()));
    }

    pub fn tasks(&self) -> BTreeSet<TaskId> {
        self.containers.borrow().keys().copied().collect()
    }

    /// Forgets a task whose containers no longer exist.
    pub fn forget(&self, task: TaskId) {
        self.containers.send_if_modified(|all| all.remove(&task).is_some());
    }

    /// Forgets a container that no longer exists.
    pub fn unregister(&self, task: TaskId, container: &str) {
        self.containers
            .send_if_modified(|all| all.get_mut(&task).is_some_and(|ids| ids.remove(container)));
    }

    /// `None` if no lease names the task. It then has no replicated volume, or the core has not adopted it yet.
    pub fn needs_lease(&self, task: TaskId) -> Option<bool> {
        let leases = self.leases.borrow();
        leases
            .values()
            .filter(|lease| lease.tasks.contains(&task))
            .map(|lease| lease.can_expire())
            .max()
    }

    /// The replicated volumes of a task.
    pub fn volumes_of(&self, task: TaskId) -> Vec<String> {
        let leases = self.leases.borrow();
        let own = leases.iter().filter(|(_, lease)| lease.tasks.contains(&task));
        own.map(|(volume, _)| volume.clone()).collect()
    }

    /// Waits until the container has its leases, and would be frozen when one expires.
    ///
    /// # Errors
    /// The reason why it must not start.
    pub async fn wait_until_enforced(&self, container: &str) -> Result<(), CallError> {
        if !shoal_volume_sync::has_freezer() {
            return Err(CallError::CannotFence(NO_CGROUPS));
        }
        let mut enforced = self.enforced.subscribe();
        let wait = enforced.wait_for(|containers| containers.contains(container));
        match tokio::time::timeout(START_TIMEOUT, wait).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(CallError::NoLease),
        }
    }

    /// The leases that can expire, each with all containers of its tasks.
    pub(super) fn current_leases(&self) -> Leases {
        let mut leases = Leases::clone(&self.leases.borrow());
        leases.retain(|_, lease| lease.can_expire());
        let containers = self.containers.borrow();
        for lease in leases.values_mut() {
            let registered = lease.tasks.iter().filter_map(|task| containers.get(task));
            lease.containers.extend(registered.flatten().cloned());
        }
        leases
    }

    pub(super) fn task_of(&self, container: &str) -> Option<TaskId> {
        self.containers
            .borrow()
            .iter()
            .find(|(_, ids)| ids.contains(container))
            .map(|(task, _)| *task)
    }
}
