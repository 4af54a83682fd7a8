//! Sequences the containers of one task: its init containers one after another, then the main container, then its sidecars.
//!
//! A runtime creates all of them before it starts the first. The next step therefore follows from their states alone, and a
//! restarted shoal continues where the previous process stopped. Sidecars join the network namespace of the main container,
//! so they end with it, whereas a sidecar that exits is restarted alone.
//!
//! A prune removes every container that is not running. Those that the task still needs are created again.

use membership::time::Millis;
use shoal_model::io::runtime::{ContainerHealth, ContainerState, ObservedContainer};
use shoal_model::spec::lifecycle::Lifecycle;

use super::Problem;
use crate::tasks::own_slot::SIDECAR_CRASH_LOOP;

/// The exit code that the engine gives a container that it cannot start.
const NOT_STARTED: i32 = 128;
const MIN_RESTART_DELAY: Millis = Millis(500);
const MAX_RESTART_DELAY: Millis = Millis(60_000);
/// A sidecar that exits after this many recent restarts fails the update that introduced it.
const CRASH_LOOP_RESTARTS: u32 = 5;

/// The state of an init container or a sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuxiliaryState {
    Created,
    Running,
    /// `interrupted` is as in [`ObservedContainer`].
    Exited {
        code: i32,
        interrupted: bool,
    },
    /// The engine could not start it, for this reason.
    Refused(String),
    Missing,
}

/// The states of a task's other containers, in the order of the spec.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuxiliaryStates {
    pub init: Vec<AuxiliaryState>,
    pub sidecars: Vec<AuxiliaryState>,
    /// The highest number of recent restarts of a sidecar.
    pub restarts: u32,
    /// Whether the runtime can execute [`Step::Recreate`].
    pub can_recreate: bool,
}

impl AuxiliaryStates {
    /// The index of the last init container that was started. All earlier ones have succeeded, even if they were removed since.
    pub fn current_init(&self) -> Option<usize> {
        self.init
            .iter()
            .rposition(|state| !matches!(state, AuxiliaryState::Created | AuxiliaryState::Missing))
    }
}

/// An action for the runtime. Numbers are indexes into the spec's lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    StartInit(usize),
    StartMain,
    StartSidecar(usize),
    /// After [`restart_delay`].
    RestartSidecar(usize),
    StopSidecar(usize),
    /// Creates the missing containers, except for init containers that have run.
    Recreate,
}

/// The delay before a sidecar is started again after this many recent restarts.
pub fn restart_delay(restarts: u32) -> Millis {
    (MIN_RESTART_DELAY * (1 << restarts.min(16))).min(MAX_RESTART_DELAY)
}

/// Turns the report of a main container into that of its task, and returns the next steps. `found.detail` is the engine's
/// error if it could not start the main container.
pub fn supervise(
    lifecycle: &Lifecycle,
    states: &AuxiliaryStates,
    found: &mut ObservedContainer,
) -> Vec<Step> {
    let steps = match found.state {
        ContainerState::Created => Vec::from_iter(initialize(lifecycle, states, found)),
        ContainerState::Running { .. } => keep_sidecars(lifecycle, states, found),
        ContainerState::Paused => Vec::new(),
        ContainerState::Exited { .. } => {
            // The task has not ended while a sidecar can write to its volumes.
            let running = states
                .sidecars
                .iter()
                .enumerate()
                .filter(|(_, state)| **state == AuxiliaryState::Running);
            let steps: Vec<Step> = running.map(|(index, _)| Step::StopSidecar(index)).collect();
            if !steps.is_empty() {
                wait(
                    found,
                    "its main container has exited, and its sidecars are stopping".to_owned(),
                );
            }
            steps
        }
    };
    if found.stopping { Vec::new() } else { steps }
}

fn initialize(
    lifecycle: &Lifecycle,
    states: &AuxiliaryStates,
    found: &mut ObservedContainer,
) -> Option<Step> {
    // Only a start request starts the first container: the task may have been abandoned since it was created.
    if states.init.first().is_none_or(|first| *first == AuxiliaryState::Created) {
        return None;
    }
    let current = states.current_init();
    for (index, (init, state)) in
        lifecycle.init.iter().zip(&states.init).enumerate().skip(current.unwrap_or(0))
    {
        let name = &init.name;
        match state {
            AuxiliaryState::Exited { code: 0, interrupted: false } => continue,
            AuxiliaryState::Exited { code, interrupted } => {
                found.interrupted = *interrupted;
                end(found, *code, format!("init container {name} exited with code {code}"));
            }
            AuxiliaryState::Refused(reason) => {
                end(found, NOT_STARTED, format!("init container {name} cannot start: {reason}"))
            }
            AuxiliaryState::Missing if states.can_recreate && current.is_some() => {
                wait(found, format!("creating init container {name} again"));
                return Some(Step::Recreate);
            }
            AuxiliaryState::Missing => interrupt(found),
            AuxiliaryState::Created | AuxiliaryState::Running => {
                wait(found, format!("waiting for init container {name}"))
            }
        }
        return (*state == AuxiliaryState::Created).then_some(Step::StartInit(index));
    }
    if let Some(reason) = found.detail.take() {
        end(found, NOT_STARTED, format!("starting container failed: {reason}"));
        return None;
    }
    wait(found, "waiting for its main container".to_owned());
    Some(Step::StartMain)
}

fn keep_sidecars(
    lifecycle: &Lifecycle,
    states: &AuxiliaryStates,
    found: &mut ObservedContainer,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for (index, (sidecar, state)) in lifecycle.sidecars.iter().zip(&states.sidecars).enumerate() {
        let name = &sidecar.name;
        let problem = match state {
            AuxiliaryState::Running => continue,
            AuxiliaryState::Created => {
                steps.push(Step::StartSidecar(index));
                Problem::Unready(format!("waiting for sidecar {name}"))
            }
            AuxiliaryState::Exited { code, .. } => {
                steps.push(Step::RestartSidecar(index));
                Problem::Unready(if states.restarts < CRASH_LOOP_RESTARTS {
                    format!("sidecar {name} exited with code {code}, and is being restarted")
                } else {
                    format!("{SIDECAR_CRASH_LOOP}: {name} exited with code {code}")
                })
            }
            AuxiliaryState::Refused(reason) => {
                Problem::Failed(format!("sidecar {name} cannot start: {reason}"))
            }
            AuxiliaryState::Missing if states.can_recreate => {
                Problem::Unready(format!("creating sidecar {name} again")).apply(found);
                return vec![Step::Recreate];
            }
            AuxiliaryState::Missing => Problem::Failed(format!("sidecar {name} was removed")),
        };
        problem.apply(found);
    }
    steps
}

/// Ends a task that has lost a container before its main container started. That is not the task's fault, so it starts again
/// whatever its restart policy.
pub fn interrupt(found: &mut ObservedContainer) {
    found.interrupted = true;
    end(found, NOT_STARTED, "a container was removed during its initialisation".to_owned());
}

fn wait(found: &mut ObservedContainer, reason: String) {
    (found.state, found.detail) =
        (ContainerState::Running { health: ContainerHealth::Unready }, Some(reason));
}

fn end(found: &mut ObservedContainer, code: i32, reason: String) {
    (found.state, found.detail) =
        (ContainerState::Exited { code, out_of_memory: false }, Some(reason));
}
