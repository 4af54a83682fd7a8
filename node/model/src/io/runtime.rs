//! The interface between the core and a container runtime.
//!
//! There are three implementations: `docker` and `process` in the daemon, and the simulated one. A runtime makes no
//! decisions. It starts the requested containers, reports the state of those that carry this node's id, and never
//! touches any others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::id::{NetworkId, ServiceId, TaskId};
use membership::time::{Millis, Wall};

use crate::io::network::engine::{EngineLocalNetwork, EngineNetwork, ObservedNetwork, TaskNetwork};
use crate::io::network::subnets::HostSubnets;
use crate::io::pod::ContainerStatus;
use crate::reason::Reason;
use crate::slot::{Epoch, PortStatus, Slot, TemplateId};
use crate::spec::files::TaskFiles;
use crate::spec::registry_auth::RegistryAuth;
use crate::spec::schema::TaskTemplate;

/// Correlates a result with its action. Never reused within one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ActionId(pub u64);

/// Suffix added to a container's name when its stop begins. It cannot clash with task names, which end with the task
/// ID.
pub const STOPPING_SUFFIX: &str = ".stopping";

/// Labels on every container that shoal manages, including Swarm's own.
pub mod label {
    use std::net::Ipv4Addr;

    use membership::id::NetworkId;

    /// Internal label: The node that started a container. Several nodes may share one engine, as in the demo.
    pub const NODE: &str = "shoal.node.id";
    /// Internal label: A container's cluster. shoal touches no container without this label and `shoal.node.id`.
    pub const CLUSTER: &str = "shoal.cluster.id";
    /// Internal label: A container's slot.
    pub const SLOT: &str = "shoal.slot";
    /// Internal label: The epoch of a container's claim.
    pub const EPOCH: &str = "shoal.epoch";
    /// Internal label: The identity of a container's template.
    pub const TEMPLATE: &str = "shoal.template";
    /// Internal label: A container's creation time.
    pub const CREATED: &str = "shoal.created";
    /// Internal label: The id of the boot during which a container was created.
    pub const BOOT: &str = "shoal.boot";
    /// Internal label: Identifies the run of the engine during which a container was created.
    pub const ENGINE_RUN: &str = "shoal.engine-run";
    /// Internal label: A container's addresses on overlay networks.
    pub const ADDRESSES: &str = "shoal.addresses";
    /// Internal label `shoal.resources`: The generic resources that are assigned to a container.
    pub const RESOURCES: &str = placement::generic::RESOURCES;
    /// Internal label: On an engine network: the id of the cluster network that it implements.
    pub const NETWORK: &str = "shoal.network.id";
    pub const SWARM_NODE_ID: &str = "com.docker.swarm.node.id";
    pub const SWARM_SERVICE_ID: &str = "com.docker.swarm.service.id";
    pub const SWARM_SERVICE_NAME: &str = "com.docker.swarm.service.name";
    pub const SWARM_TASK: &str = "com.docker.swarm.task";
    pub const SWARM_TASK_ID: &str = "com.docker.swarm.task.id";
    pub const SWARM_TASK_NAME: &str = "com.docker.swarm.task.name";

    /// Formats the value of [`ADDRESSES`]: comma-separated `<network>=<address>` pairs.
    pub fn format_addresses(addresses: impl Iterator<Item = (NetworkId, Ipv4Addr)>) -> String {
        addresses.map(|(id, address)| format!("{id}={address}")).collect::<Vec<_>>().join(",")
    }

    /// Parses the output of [`format_addresses`]. Returns `None` if it is malformed.
    pub fn parse_addresses(text: &str) -> Option<Vec<(NetworkId, Ipv4Addr)>> {
        let parse_pair = |part: &str| {
            let (id, address) = part.split_once('=')?;
            Some((id.parse().ok()?, address.parse().ok()?))
        };
        text.split(',').map(parse_pair).collect()
    }
}

/// A container to create and start.
#[derive(Clone, Debug, PartialEq)]
pub struct StartTask {
    pub task: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    pub slot: Slot,
    pub epoch: Epoch,
    pub template: TemplateId,
    /// Sets the CPU weight and the default OOM score.
    pub priority: i32,
    pub created: Wall,
    /// Container name, unique on the host: `<service>.<slot>.<task>`. The engine rejects a duplicate name, which
    /// prevents starting a task twice.
    pub name: String,
    /// All container labels: shoal's, Swarm's and those from the container spec.
    pub labels: BTreeMap<String, String>,
    /// The service's template, with the placeholders in hostname, environment and mounts expanded.
    pub task_template: Arc<TaskTemplate>,
    /// Registry credentials, in case the image must be pulled.
    pub registry_auth: Option<RegistryAuth>,
    /// `--publish mode=host`: ports to open on this host. `published` 0 lets the engine choose.
    pub ports: Vec<PortStatus>,
    /// Secrets and configs that the task gets as files.
    pub files: Arc<TaskFiles>,
    /// Overlay networks, each with the task's address.
    pub networks: Vec<TaskNetwork>,
    /// Engine-local networks, on which the engine assigns the address.
    pub local_networks: Vec<EngineLocalNetwork>,
    /// DNS servers to query, in order, before those in the spec. If empty, the engine's default applies.
    pub name_servers: Vec<Ipv4Addr>,
    /// The task's namespace, if that is confined. No container may start before the host's packet rules cover the task.
    pub confined_in: Option<String>,
    /// A network policy may select the task. If one does, no container may start before its rules are loaded.
    pub awaits_policies: bool,
    /// Whether the container must wait for the packet rules that close its ports in host mode to other machines.
    pub awaits_closed_ports: bool,
    /// An update without a watch is introducing the task's version, so older tasks are stopped as soon as it is ready.
    pub is_new_version: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum RuntimeAction {
    /// Fetch the task's image ahead of its start. Answered by [`ActionResult::Prepared`], or by the
    /// [`ActionResult::StartFailed`] that a start would return.
    Prepare { task: TaskId, task_template: Arc<TaskTemplate>, registry_auth: Option<RegistryAuth> },
    /// Create and start. Answered by [`ActionResult::Started`] as soon as the container runs; its
    /// health comes later, as [`RuntimeEvent::Container`].
    Start(Box<StartTask>),
    /// Send the stop signal, kill after `grace`, and remove. Answered by [`ActionResult::Stopped`], even if the
    /// container was already gone.
    ///
    /// With `retain`, the stopped container stays for its logs until a [`Self::Remove`], provided that the runtime could mark
    /// it as [`ObservedContainer::stopping`]. Without that mark, its exit code would pass for the task's result.
    Stop { task: TaskId, container: String, grace: Millis, retain: bool },
    /// Remove the container of a finished task completely. Answered by `Stopped`.
    Remove { task: TaskId, container: String },
    /// Update the files of a running task, and send the signals of those that changed. Files that the task does not
    /// already have are not added. Answered by [`ActionResult::Refreshed`].
    Refresh { task: TaskId, container: String, files: Arc<TaskFiles> },
    /// Run the task's health check and its [readiness check](crate::spec::lifecycle::Lifecycle::readiness_check) once, without
    /// changing its reported health. A running task that has neither passes. Answered by [`ActionResult::Checked`].
    Check { task: TaskId, container: String },
    /// List all containers that carry this node's id, in any state.
    List,
    /// Create these networks in the engine, and remove other cluster networks that have no containers. With `None`,
    /// only list them. Answered by [`ActionResult::Networks`].
    Networks { desired: Option<Vec<EngineNetwork>> },
}

/// The state of a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerState {
    /// Created but not started, as left by a crash between the two calls.
    Created,
    Running {
        health: ContainerHealth,
    },
    Paused,
    Exited {
        code: i32,
        out_of_memory: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerHealth {
    /// The container has no health check, and counts as healthy while it runs.
    None,
    Starting,
    Healthy,
    /// The task waits for a probe, a hook or one of its other containers. Unlike `Starting`, this has no time limit, and can
    /// follow `Healthy`.
    Unready,
    Unhealthy,
}

/// A managed container, as currently observed by the runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedContainer {
    pub container: String,
    pub task: TaskId,
    pub service: ServiceId,
    pub service_name: String,
    pub slot: Slot,
    pub epoch: Epoch,
    pub template: TemplateId,
    pub created: Wall,
    pub state: ContainerState,
    /// Why the task is unready, is unhealthy or has exited, if its main container does not show that.
    pub detail: Option<Reason>,
    /// The result of its latest health check, if that has failed. It is as private as the task's log.
    pub check_output: Option<String>,
    /// Whether it passes its [primary probe](crate::lifecycle::primary).
    pub is_primary: bool,
    /// The start time reported by the engine. `None` if the container has not started or the time is unknown.
    pub started: Option<Wall>,
    /// Whether this or an earlier shoal process has begun stopping it. It must not be relied on, although it may run
    /// until its grace period ends.
    pub stopping: bool,
    /// It did not exit by itself: its engine or host went down, or it was sent its stop signal.
    pub interrupted: bool,
    /// The grace period with which it was created, where the runtime knows it.
    pub stop_grace: Option<Millis>,
    /// The [allowance](crate::spec::schema::HealthCheck::allowance) of its health check, which may come from its image. Zero
    /// if it has none, or if only the spec can define one.
    pub health_allowance: Millis,
    /// The names of its volumes. May be empty in the answer to a start.
    pub volumes: Vec<String>,
    pub pid: Option<u32>,
    pub ports: Vec<PortStatus>,
    /// Its addresses on overlay networks.
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    /// The value of [`label::RESOURCES`], or empty if the label is absent.
    pub generic_resources: String,
    /// Empty unless the task is a [pod](crate::spec::pod). `container` then changes with each restart of the main container.
    pub containers: Vec<ContainerStatus>,
}

/// The cause of a failed start, in the categories that affect the core's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartFailure {
    /// The image is not here and could not be fetched. The task is `rejected`.
    NoSuchImage,
    /// The engine rejects the spec (a bad mount, an unknown option). The task is `rejected`.
    BadSpec,
    /// The container was created but could not start (executable not found, port in use). The task is `failed`.
    DidNotStart,
    /// The engine timed out or is unavailable. This is not a failure of the task.
    EngineUnavailable,
    /// A host path lies on a file system that is not mounted. Nothing was created, and the task waits.
    NotMounted,
    /// A container outside the cluster writes one of the task's replicated volumes. Nothing was created, and the task waits.
    SecondWriter,
    /// The service whose network namespace the task joins has no healthy task on this host. Nothing was started, and the task waits.
    NoNetworkProvider,
}

/// The result of a health check, a probe or a hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Failed(String),
    /// The check says nothing about the task, because the engine did not respond or shoal had frozen the container.
    Skipped,
}

/// The result of a [`RuntimeAction::Check`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckResult {
    pub outcome: Outcome,
    /// As in [`ObservedContainer::check_output`].
    pub output: Option<String>,
}

impl From<Outcome> for CheckResult {
    fn from(outcome: Outcome) -> Self {
        Self { outcome, output: None }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum ActionResult {
    Prepared,
    Started(Box<ObservedContainer>),
    StartFailed {
        reason: StartFailure,
        message: Reason,
    },
    Stopped,
    /// The container may still be running.
    StopFailed {
        message: String,
    },
    Refreshed,
    RefreshFailed {
        message: String,
    },
    Checked(CheckResult),
    Listed(Vec<ObservedContainer>),
    ListFailed {
        message: String,
    },
    /// The cluster networks that the engine now has, and an error message for each that could not be created or
    /// removed.
    Networks {
        found: Vec<ObservedNetwork>,
        failed: Vec<String>,
    },
    NetworksFailed {
        message: String,
    },
}

/// A standalone container that is attached to overlay networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandaloneContainer {
    /// Its DNS names on all networks.
    pub names: Vec<String>,
    /// Its overlay networks, with its address and aliases on each.
    pub networks: Vec<(NetworkId, Ipv4Addr, Vec<String>)>,
    /// Its addresses on all networks of this host.
    pub addresses: Vec<Ipv4Addr>,
    /// The upstream DNS servers that it queries. Empty if they were configured manually.
    pub dns_servers: Vec<Ipv4Addr>,
}

/// An unsolicited report from a runtime. A lost event only causes a delay: the periodic resync (`List`) repairs the
/// state.
#[derive(Clone, Debug, PartialEq)]
pub enum RuntimeEvent {
    /// A managed container changed. Carries its complete current state.
    Container(Box<ObservedContainer>),
    /// A managed container was removed.
    Removed { task: TaskId, container: String },
    /// All standalone containers on attachable overlay networks.
    Standalone(Vec<StandaloneContainer>),
    /// The engine stopped responding.
    EngineLost { reason: String },
    /// Whether the engine responds late, as decided by its [heartbeat](crate::heartbeat). Its calls continue.
    EngineSlow(bool),
    /// The engine is responding, possibly after an outage. Anything may have changed, so the core lists the containers.
    EngineBack { version: String },
    /// The engine's plugins changed. The value has the format of [`placement::host::PLUGINS`].
    Plugins(String),
    /// The host's devices or runtimes changed. The value has the format of [`placement::host::HARDWARE`].
    Hardware(String),
    /// The engine's generic resources changed. The value has the format of [`placement::generic`].
    Resources(String),
    /// Whether the engine's disk lacks the space or the inodes for another container.
    DiskFull(bool),
    /// The subnets and routes of this host, including those of its engine, at the start and after each change.
    Subnets(HostSubnets),
    /// Progress of a task's image download: its source and amount, or what it waits for.
    Fetching { task: TaskId, progress: Reason },
    /// All tasks that have a container which the kernel reports as frozen after its lease has expired.
    Frozen(BTreeSet<TaskId>),
    /// A running task could not be frozen if its lease expired, for this reason.
    CannotFence { task: TaskId, reason: String },
}

impl StartTask {
    /// Returns the assigned generic resources, as in [`ObservedContainer::generic_resources`].
    pub fn generic_resources(&self) -> String {
        self.labels.get(label::RESOURCES).cloned().unwrap_or_default()
    }
}
