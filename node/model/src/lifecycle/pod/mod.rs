//! Supervises the containers of a [pod](crate::spec::pod): starts them in order, restarts each by itself, and decides
//! when the task has ended.
//!
//! The supervisor is level-triggered. It gets the state of all containers, and returns every step that is due, including those
//! that are already in progress. It remembers each exit, so a prune of exited containers loses no result. A runtime saves it for
//! the next shoal process; without that copy it continues from what the containers show.
//!
//! The order is the kubelet's:
//!
//! - The entries of `initContainers` start in order. An init container must succeed first. A sidecar, which has
//!   `restartPolicy: Always`, must pass its `postStart` hook and its startup probe.
//! - The regular containers start in order, each after the `postStart` hook of the one before.
//! - At a stop, all `preStop` hooks begin at once. The regular containers get their stop signal after their own hook,
//!   and the sidecars after those have exited, in reverse order. A container whose turn comes after the grace period
//!   still gets 2 s.
//!
//! A container that exits, or fails its liveness probe, startup probe or `postStart` hook, is restarted as the policy
//! says. It gets a new root file system and the current values of its variables. The first restart is immediate.
//! Further ones wait 10 s, doubling up to 5 minutes, until the container has run for 10 minutes or shoal restarts.
//! Until a container is first ready, it is probed more often than its period.
//!
//! A pod that is not restarted `Always` ends when all its regular containers have, and succeeds if all of them did. If
//! an init container is pruned before its exit was seen, the task starts again from the first, whatever its restart
//! policy.

mod report;

use membership::time::{Instant, Millis, Now, Wall};
use serde::{Deserialize, Serialize};

use super::Problem;
use super::probing::Progress;
use crate::io::pod::{ContainerStatus, Exit, ExitKind, RunState};
use crate::io::runtime::{ContainerState, ObservedContainer};
use crate::reason::{Fault, Reason};
use crate::slot::{short_reason, short_text};
use crate::spec::RestartCondition;
use crate::spec::pod::{PodLayout, Role, Rules, SandboxStart};

/// The exit codes of a container that could not be started, and of one that was killed.
const NOT_STARTED: i32 = 128;
const KILLED: i32 = 137;
/// A stack's sidecar that exits more often in a row fails the update that introduced it.
const CRASH_LOOP_EXITS: u32 = 5;
/// A new shoal process restarts nothing for this long, so that it can first learn whether the pod has failed over.
const ADOPTION_DELAY: Millis = Millis(10_000);

/// The state of a container in the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// It does not exist, or has not been started.
    Absent,
    /// The start time identifies the run. Without probes, the progress is `Ready`.
    Running {
        since: Wall,
        progress: Progress,
        problem: Option<Problem>,
    },
    Exited(Exit),
}

/// An action for the runtime. Numbers are indexes into the layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PodStep {
    StartSandbox,
    /// Starts a container, with a new root file system if it has run before.
    Start(usize),
    /// Stops an unhealthy container, with its hook and its grace period.
    Stop(usize),
    /// Stops all containers in the order of [`PodLayout::stops_after`], and then the sandbox.
    StopAll,
    /// Calls the supervisor again at this time.
    Wake(Instant),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Tracked {
    status: ContainerStatus,
    /// The start time of the latest run that was observed.
    run: Option<Wall>,
    /// Why that run is being stopped.
    #[serde(with = "crate::reason::encoding::optional")]
    failed_check: Option<Reason>,
    /// Why that run is not ready, while it lasts. The status has this as text.
    #[serde(skip)]
    problem: Option<Reason>,
    #[serde(skip)]
    restart_at: Option<Instant>,
}

impl Tracked {
    /// Counts a run, or an attempt to begin one.
    fn begin_run(&mut self) {
        let state = std::mem::take(&mut self.status.state);
        if state != RunState::Waiting {
            self.status.restarts = self.status.restarts.saturating_add(1);
            self.status.previous = state.exit().cloned();
        }
        self.failed_check = None;
    }
}

/// The result of a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Outcome {
    code: i32,
    kind: ExitKind,
    #[serde(with = "crate::reason::encoding::optional")]
    reason: Option<Reason>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Supervisor {
    layout: PodLayout,
    containers: Vec<Tracked>,
    had_sandbox: bool,
    /// Once this is set, the remaining containers are stopped.
    outcome: Option<Outcome>,
    #[serde(skip)]
    has_sandbox: bool,
    #[serde(skip)]
    no_restart_before: Instant,
}

impl Supervisor {
    pub fn new(layout: PodLayout) -> Self {
        let tracked = layout.containers.iter().map(|container| {
            let (key, name) = (container.key.clone(), container.name.clone());
            let status = ContainerStatus { key, name, ..ContainerStatus::default() };
            Tracked { status, ..Tracked::default() }
        });
        Self {
            containers: tracked.collect(),
            layout,
            had_sandbox: false,
            outcome: None,
            has_sandbox: false,
            no_restart_before: Instant::default(),
        }
    }

    /// Continues the supervision of an earlier shoal process.
    pub fn adopt(&mut self, at: Instant) {
        self.no_restart_before = at + ADOPTION_DELAY;
    }

    pub fn layout(&self) -> &PodLayout {
        &self.layout
    }

    pub fn status(&self, index: usize) -> &ContainerStatus {
        &self.containers[index].status
    }

    /// Whether the end of the run that began at this time has been recorded. Only then may its container be replaced.
    pub fn knows_exit(&self, index: usize, started: Wall) -> bool {
        self.containers[index].run == Some(started) && self.status(index).state.exit().is_some()
    }

    pub fn is_ending(&self) -> bool {
        self.outcome.is_some()
    }

    /// Ends a pod that the runtime cannot continue. If `kind` is `Interrupted`, a new task follows whatever the restart policy.
    pub fn abort(&mut self, kind: ExitKind, reason: Reason) {
        self.outcome.get_or_insert(Outcome { code: NOT_STARTED, kind, reason: Some(reason) });
    }

    /// Records that the engine has refused a [`PodStep::Start`].
    pub fn record_refusal(&mut self, index: usize, reason: &str, now: Now) {
        self.containers[index].begin_run();
        let exit = Exit {
            code: NOT_STARTED,
            kind: ExitKind::NotStarted,
            started: now.wall,
            finished: now.wall,
            message: short_text(reason),
        };
        self.record_exit(index, exit, false);
    }

    /// Turns the report of the main container into that of the task, and returns the steps that are due. `observed` has one
    /// element for each container of the layout.
    pub fn supervise(
        &mut self,
        observed: &[Observation],
        sandbox: &Observation,
        found: &mut ObservedContainer,
        now: Now,
    ) -> Vec<PodStep> {
        debug_assert_eq!(observed.len(), self.containers.len());
        self.has_sandbox = matches!(sandbox, Observation::Running { .. });
        self.had_sandbox |= *sandbox != Observation::Absent;
        for (index, observation) in observed.iter().enumerate() {
            self.observe(index, observation, found.stopping, now.wall);
        }
        // Only a start request starts the first container: the task may have been abandoned since it was created.
        if !self.had_sandbox && self.last_begun().is_none() {
            found.state = ContainerState::Created;
            return Vec::new();
        }
        if self.outcome.is_none() {
            self.outcome = self.decide_outcome();
        }
        self.report(found);
        match found.state {
            ContainerState::Running { .. } if found.stopping => Vec::new(),
            ContainerState::Running { .. } if self.is_ending() => vec![PodStep::StopAll],
            ContainerState::Running { .. } => {
                (0..observed.len()).filter_map(|index| self.step(index, observed, now.at)).collect()
            }
            _ => Vec::new(),
        }
    }

    fn observe(&mut self, index: usize, observation: &Observation, is_stopping: bool, now: Wall) {
        let tracked = &mut self.containers[index];
        let run = match observation {
            Observation::Absent => tracked.run,
            Observation::Running { since, .. } => Some(*since),
            Observation::Exited(exit) => Some(exit.started),
        };
        if std::mem::replace(&mut tracked.run, run) != run {
            tracked.begin_run();
        } else if !tracked.status.state.is_running() {
            return;
        }
        let mut exit = match observation {
            Observation::Running { since, progress, problem } => {
                if let Some(Problem::Failed(reason)) = problem {
                    tracked.failed_check = Some(short_reason(reason.clone()));
                }
                let unready =
                    problem.as_ref().map(|problem| short_reason(problem.reason().clone()));
                tracked.problem = tracked.failed_check.clone().or(unready);
                tracked.status.state = RunState::Running {
                    since: *since,
                    has_started: progress.has_started(),
                    problem: tracked.problem.as_ref().map(Reason::to_string),
                };
                return;
            }
            Observation::Exited(exit) => exit.clone(),
            Observation::Absent => {
                // A prune can remove an init container that has only just succeeded.
                let is_init = self.layout.containers[index].role == Role::Init;
                let kind = if is_init { ExitKind::Interrupted } else { ExitKind::Removed };
                let started = run.unwrap_or(now);
                Exit { code: KILLED, kind, started, finished: now, message: String::new() }
            }
        };
        if let Some(reason) = tracked.failed_check.take() {
            (exit.kind, exit.message) = (ExitKind::Unhealthy, reason.to_string());
        }
        self.record_exit(index, exit, is_stopping);
    }

    fn record_exit(&mut self, index: usize, exit: Exit, is_stopping: bool) {
        let restarts = !is_stopping && !self.is_ending() && self.should_restart(index, &exit);
        let Tracked { status, restart_at, .. } = &mut self.containers[index];
        if !restarts {
            status.state = RunState::Finished(exit);
            return;
        }
        if exit.finished.since(exit.started) >= stable_after(self.layout.rules) {
            status.recent_exits = 0;
        }
        let has_failed = !exit.is_success() && exit.kind != ExitKind::Interrupted;
        status.recent_exits = status.recent_exits.saturating_add(1);
        status.failures = status.failures.saturating_add(has_failed.into());
        status.state = RunState::BackingOff(exit);
        *restart_at = None;
    }

    fn should_restart(&self, index: usize, exit: &Exit) -> bool {
        match (self.layout.containers[index].role, self.layout.restart) {
            (Role::Sidecar, _) => {
                let blocks_main = self.status(self.layout.main()).state == RunState::Waiting
                    && self.status(index).recent_exits >= CRASH_LOOP_EXITS;
                let is_broken = exit.kind == ExitKind::NotStarted || blocks_main;
                self.layout.rules == Rules::Kubelet || !is_broken
            }
            (_, RestartCondition::Never) => false,
            // The engine or the host may have been down for long, so the core must decide whether the pod still belongs here.
            _ if exit.kind == ExitKind::Interrupted => self.has_sandbox,
            (Role::Regular, RestartCondition::Any) => true,
            _ => !exit.is_success(),
        }
    }

    /// The last container whose turn has come. The init containers before it have succeeded, even if they were removed since.
    fn last_begun(&self) -> Option<usize> {
        self.containers.iter().rposition(|tracked| tracked.status.state != RunState::Waiting)
    }

    fn decide_outcome(&self) -> Option<Outcome> {
        let mut is_complete = true;
        let (mut failed_regular, mut fatal) = (None, None);
        for (index, container) in self.layout.containers.iter().enumerate() {
            let RunState::Finished(exit) = &self.status(index).state else {
                is_complete &= container.role != Role::Regular;
                continue;
            };
            let reason = match exit.kind {
                // The core has Swarm's words for the exit of a main container.
                ExitKind::Exited | ExitKind::OutOfMemory if container.is_main() => None,
                ExitKind::OutOfMemory => Some(Reason::OfContainer {
                    container: container.to_string(),
                    reason: Box::new(Fault::OutOfMemory { code: exit.code }.into()),
                }),
                _ => Some(Reason::Other(format!("{container} {exit}"))),
            };
            let code = if exit.code == 0 { KILLED } else { exit.code };
            let outcome = Some(Outcome { code, kind: exit.kind, reason });
            match container.role {
                Role::Init | Role::Regular if exit.is_success() => {}
                Role::Init if Some(index) != self.last_begun() => {}
                Role::Regular if exit.kind == ExitKind::Interrupted => return outcome,
                Role::Regular => failed_regular = failed_regular.or(outcome),
                Role::Init | Role::Sidecar => fatal = fatal.or(outcome),
            }
        }
        let needs_sandbox = self.had_sandbox || self.layout.sandbox == SandboxStart::First;
        if is_complete {
            failed_regular.or(Some(Outcome { code: 0, kind: ExitKind::Exited, reason: None }))
        } else if fatal.is_none() && needs_sandbox && !self.has_sandbox {
            let reason = Some(Fault::SandboxStopped.into());
            Some(Outcome { code: KILLED, kind: ExitKind::Interrupted, reason })
        } else {
            fatal
        }
    }

    /// Whether a failed check of this container replaces the task, like Docker's health check.
    fn fails_task(&self, index: usize) -> bool {
        self.layout.rules == Rules::Stack && index == self.layout.main()
    }

    fn step(&mut self, index: usize, observed: &[Observation], at: Instant) -> Option<PodStep> {
        let tracked = &self.containers[index];
        match tracked.status.state {
            RunState::Waiting if self.is_next(index, observed) => Some(PodStep::Start(index)),
            RunState::Running { .. }
                if tracked.failed_check.is_some() && !self.fails_task(index) =>
            {
                Some(PodStep::Stop(index))
            }
            RunState::BackingOff(_) => {
                let delay = restart_delay(self.layout.rules, tracked.status.recent_exits);
                let due = self.containers[index].restart_at.get_or_insert(at + delay);
                let due = self.no_restart_before.max(*due);
                Some(match self.layout.sandbox {
                    SandboxStart::BeforeRestart if !self.has_sandbox => PodStep::StartSandbox,
                    _ if at < due => PodStep::Wake(due),
                    _ => PodStep::Start(index),
                })
            }
            _ => None,
        }
    }

    /// Whether a container that has never run may start.
    fn is_next(&self, index: usize, observed: &[Observation]) -> bool {
        let main = self.layout.main();
        if index > main && self.layout.containers[index].role == Role::Sidecar {
            // The probes and hooks of the main container may need this sidecar.
            return self.status(main).state != RunState::Waiting;
        }
        let Some(before) = self.last_begun() else { return index == 0 };
        let has_passed = match (self.layout.containers[before].role, &self.status(before).state) {
            (Role::Init, RunState::Finished(exit)) => exit.is_success(),
            (Role::Sidecar, RunState::Running { has_started, .. }) => *has_started,
            (Role::Regular, _) => {
                !matches!(observed[before], Observation::Running { progress: Progress::Hook, .. })
            }
            _ => false,
        };
        index == before + 1 && has_passed
    }
}

/// The delay after this many recent exits. The kubelet's first restart is immediate.
pub fn restart_delay(rules: Rules, exits: u32) -> Millis {
    let (first, max, doublings) = match rules {
        Rules::Kubelet => (Millis(10_000), Millis(300_000), exits.checked_sub(2)),
        Rules::Stack => (Millis(500), Millis(60_000), exits.checked_sub(1)),
    };
    doublings.map_or(Millis::ZERO, |doublings| (first * (1_u64 << doublings.min(16))).min(max))
}

/// A run of this length resets the backoff.
fn stable_after(rules: Rules) -> Millis {
    restart_delay(rules, u32::MAX) * 2
}
