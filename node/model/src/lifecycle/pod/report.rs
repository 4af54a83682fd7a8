//! Summarises the containers of a pod as the state of one task.

use super::{CRASH_LOOP_EXITS, KILLED, Outcome, Supervisor};
use crate::io::pod::{ExitKind, RunState};
use crate::io::runtime::{ContainerHealth, ContainerState, ObservedContainer};
use crate::lifecycle::Problem;
use crate::reason::{Reason, Unready, Wait};
use crate::spec::pod::{Role, Rules};

impl Supervisor {
    /// `found` has the state of the main container, including the result of Docker's health check.
    pub(super) fn report(&self, found: &mut ObservedContainer) {
        found.containers = self.containers.iter().map(|tracked| tracked.status.clone()).collect();
        (found.detail, found.interrupted) = (None, false);
        if matches!(found.state, ContainerState::Created | ContainerState::Exited { .. }) {
            found.state = ContainerState::Running { health: ContainerHealth::None };
        }
        if !found.stopping && !self.is_ending() {
            let problems = (0..self.containers.len()).filter_map(|index| self.problem(index));
            // The first reason is shown, and a container that has exited explains why others are not ready.
            let (exited, others): (Vec<_>, Vec<_>) =
                problems.partition(|(has_exited, _)| *has_exited);
            return exited.into_iter().chain(others).for_each(|(_, problem)| problem.apply(found));
        }
        for status in &mut found.containers {
            if let RunState::BackingOff(exit) = &status.state {
                status.state = RunState::Finished(exit.clone());
            }
        }
        // The task has not ended while one of its containers has its volumes or its addresses.
        if self.has_sandbox || found.containers.iter().any(|status| status.state.is_running()) {
            return Problem::unready(Unready::ContainersStopping).apply(found);
        }
        let stopped = Outcome { code: KILLED, kind: ExitKind::Interrupted, reason: None };
        let Outcome { code, kind, reason } = self.outcome.clone().unwrap_or(stopped);
        found.state = ContainerState::Exited { code, out_of_memory: kind == ExitKind::OutOfMemory };
        (found.detail, found.interrupted) = (reason, kind == ExitKind::Interrupted);
    }

    /// Whether a container has exited, and why it keeps the task from being ready.
    fn problem(&self, index: usize) -> Option<(bool, Problem)> {
        let (container, tracked) = (&self.layout.containers[index], &self.containers[index]);
        let is_init = container.role == Role::Init;
        let is_looping =
            self.layout.rules == Rules::Stack && tracked.status.recent_exits > CRASH_LOOP_EXITS;
        let reason = match &tracked.status.state {
            _ if is_init && Some(index) < self.last_begun() => return None,
            RunState::Finished(_) if is_init => return None,
            RunState::Finished(exit) => Reason::Other(format!("{container} {exit}")),
            RunState::BackingOff(exit) if is_looping => {
                Unready::SidecarCrashLoop { exit: format!("{} {exit}", container.name) }.into()
            }
            RunState::BackingOff(exit) => {
                Unready::ContainerRestarting { exit: format!("{container} {exit}") }.into()
            }
            RunState::Running { .. } if self.fails_task(index) => tracked.problem.clone()?,
            RunState::Running { .. } if !is_init => Reason::OfContainer {
                container: container.to_string(),
                reason: Box::new(tracked.problem.clone()?),
            },
            RunState::Waiting | RunState::Running { .. } => {
                Wait::Other { subject: container.to_string() }.into()
            }
        };
        let is_fatal = tracked.failed_check.is_some() && self.fails_task(index);
        let problem = if is_fatal { Problem::Failed(reason) } else { Problem::Unready(reason) };
        Some((tracked.status.state.exit().is_some(), problem))
    }
}
