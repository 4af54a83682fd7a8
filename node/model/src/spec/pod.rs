//! The layout of a pod: the order and the roles of a task's containers, and the rules by which they restart.
//!
//! A task is a pod if it has a [composition](super::composition), init containers or sidecars. A translated workload stores its
//! layout in a container label. Any other layout follows from the [lifecycle](super::lifecycle).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::TaskId;
use serde::{Deserialize, Serialize};

use super::lifecycle::{Auxiliary, Lifecycle};
use super::schema::TaskTemplate;
use super::{RestartCondition, SpecError, invalid};

/// Internal label: On a template: the order and roles of the containers of a pod.
///
/// The container label with the layout.
pub const LABEL: &str = "io.shoal.pod";
/// Ends the engine's name for a container's previous run, which is kept for its log.
pub const PREVIOUS_SUFFIX: &str = ".previous";

/// Internal label `shoal.pod.TASK`: The layout of a pod, on each of its containers.
///
/// The name contains the task id, which no image can know.
pub fn stored_label(task: TaskId) -> String {
    format!("shoal.pod.{task}")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Must succeed before the next container starts.
    Init,
    /// Is always restarted, and stops after the regular containers.
    Sidecar,
    /// The pod ends when all of these have.
    Regular,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rules {
    Kubelet,
    /// Backoffs are shorter, and a broken container fails the task, so that Swarm's restart and update policies apply.
    Stack,
}

/// When a pod gets its sandbox: an idle container that holds the namespaces and the volumes while the others come and go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SandboxStart {
    #[default]
    First,
    /// The only container starts by itself, which takes half the time.
    BeforeRestart,
    /// A release without sandboxes has started the task. Its sidecars use the namespaces of the main container.
    Never,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodContainer {
    /// Its name in the lifecycle and in the composition. Empty for the main container.
    pub key: String,
    /// Its name in messages.
    pub name: String,
    pub role: Role,
    /// In billionths of a core. Without it, the task's reservation sets the CPU weight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_request: Option<i64>,
}

impl PodContainer {
    pub fn new(key: &str, role: Role) -> Self {
        let name = if key.is_empty() { "main" } else { key };
        Self { key: key.to_owned(), name: name.to_owned(), role, cpu_request: None }
    }

    pub fn is_main(&self) -> bool {
        self.key.is_empty()
    }

    /// Follows the task's name in the engine's name for this container.
    pub fn suffix(&self) -> String {
        match self.role {
            _ if self.is_main() => String::new(),
            Role::Init => format!(".init.{}", self.key),
            Role::Sidecar | Role::Regular => format!(".sidecar.{}", self.key),
        }
    }

    /// `None` for the main container.
    pub fn auxiliary<'a>(&self, lifecycle: &'a Lifecycle) -> Option<&'a Auxiliary> {
        let listed = if self.role == Role::Init { &lifecycle.init } else { &lifecycle.sidecars };
        listed.iter().find(|auxiliary| auxiliary.name == self.key)
    }

    /// Its own probes and hooks, given the lifecycle of its task.
    pub fn probes<'a>(&self, lifecycle: &'a Arc<Lifecycle>) -> Option<&'a Arc<Lifecycle>> {
        if self.is_main() { Some(lifecycle) } else { self.auxiliary(lifecycle)?.probes.as_ref() }
    }
}

impl std::fmt::Display for PodContainer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let noun = match self.role {
            Role::Init => "init container",
            Role::Sidecar => "sidecar",
            Role::Regular => "container",
        };
        write!(f, "{noun} {}", self.name)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodLayout {
    /// In the order in which they start.
    pub containers: Vec<PodContainer>,
    /// When a regular container is restarted inside the task. Unless it is `Never`, a failed init container is too.
    pub restart: RestartCondition,
    pub rules: Rules,
    /// The anonymous volumes that are in memory, by their path in the main container. The value is a limit in bytes, or 0.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub memory_volumes: BTreeMap<String, u64>,
    /// The core decides this for each task.
    #[serde(default)]
    pub sandbox: SandboxStart,
}

impl PodLayout {
    /// Returns `None` for a plain task. `restart` is the condition in the service's restart policy.
    ///
    /// # Errors
    /// The label is malformed, or names other containers than the template has.
    pub fn of(
        template: &TaskTemplate,
        restart: RestartCondition,
    ) -> Result<Option<Self>, SpecError> {
        let lifecycle = template.lifecycle.clone().unwrap_or_default();
        if template.composition()?.is_none() {
            return Ok(lifecycle.has_auxiliaries().then(|| Self::of_stack(&lifecycle)));
        }
        let listed = Self::sidecars_last(&lifecycle);
        let Some(text) = template.container().labels.get(LABEL) else {
            // The template of an earlier release does not tell `OnFailure` from a Job's retries.
            let restart =
                if restart == RestartCondition::Any { restart } else { RestartCondition::Never };
            return Ok(Some(Self { restart, rules: Rules::Kubelet, ..listed }));
        };
        let layout: Self = serde_json::from_str(text)
            .map_err(|error| invalid(format!("label {LABEL}: {error}")))?;
        let suffixes =
            |of: &Self| BTreeSet::from_iter(of.containers.iter().map(PodContainer::suffix));
        if layout.containers.len() != listed.containers.len()
            || suffixes(&layout) != suffixes(&listed)
            || layout.containers[layout.main()].role != Role::Regular
        {
            return Err(invalid(format!("label {LABEL}: it must list each container once")));
        }
        Ok(Some(layout))
    }

    /// The layout of a task whose containers have no [`stored_label`].
    pub fn without_sandbox(lifecycle: &Lifecycle) -> Self {
        Self { sandbox: SandboxStart::Never, ..Self::sidecars_last(lifecycle) }
    }

    fn sidecars_last(lifecycle: &Lifecycle) -> Self {
        let mut containers = Vec::new();
        containers
            .extend(lifecycle.init.iter().map(|init| PodContainer::new(&init.name, Role::Init)));
        containers.push(PodContainer::new("", Role::Regular));
        for sidecar in &lifecycle.sidecars {
            containers.push(PodContainer::new(&sidecar.name, Role::Sidecar));
        }
        Self {
            containers,
            restart: RestartCondition::Never,
            rules: Rules::Stack,
            memory_volumes: BTreeMap::new(),
            sandbox: SandboxStart::First,
        }
    }

    /// The main container waits for the sidecars that have a startup probe.
    fn of_stack(lifecycle: &Arc<Lifecycle>) -> Self {
        let mut layout = Self::sidecars_last(lifecycle);
        layout.containers.sort_by_key(|container| {
            let has_probe = container.probes(lifecycle).is_some_and(|own| own.startup.is_some());
            (container.role != Role::Init, container.is_main() || !has_probe)
        });
        layout
    }

    pub fn to_label(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// The index of the main container.
    pub fn main(&self) -> usize {
        self.containers.iter().position(PodContainer::is_main).unwrap_or(0)
    }

    /// Whether the container at `index` gets its stop signal only once `other` has exited.
    pub fn stops_after(&self, index: usize, other: usize) -> bool {
        let is_sidecar = |index: usize| self.containers[index].role == Role::Sidecar;
        is_sidecar(index) && (!is_sidecar(other) || index < other.min(self.main()))
    }
}
