//! Inspects the containers of a pod, passes their states to its supervisor, and begins the steps that it returns.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use bollard::models::{ContainerInspectResponse, ContainerSummary, ContainerSummaryStateEnum};
use membership::time::{Now, Wall};
use shoal_engine::CallError;
use shoal_model::io::pod::{Exit, ExitKind};
use shoal_model::io::runtime::{ContainerHealth, ContainerState, ObservedContainer};
use shoal_model::lifecycle::pod::Observation;
use shoal_model::lifecycle::probing::Progress;
use shoal_model::reason::{Reason, Unready, Wait};
use shoal_model::spec::pod::Rules;
use shoal_system::clock::wall_now;

use super::{Pod, Run, State, sandbox, start_time};
use crate::docker::probes::{ContainerTarget, address_of};
use crate::docker::{RuntimeState, observe};
use crate::probes::{self, Probing};

/// One container, as the engine shows it.
struct Inspection {
    found: ObservedContainer,
    finished: Option<Wall>,
    address: Option<IpAddr>,
}

impl Inspection {
    /// `needs_cause` costs further calls for a container that has exited.
    async fn of(
        shared: &RuntimeState,
        inspected: Option<ContainerInspectResponse>,
        needs_cause: bool,
    ) -> Result<Option<Self>, CallError> {
        let Some(inspected) = inspected else { return Ok(None) };
        let finished = inspected.state.as_ref().and_then(|state| state.finished_at.as_deref());
        let (finished, address) = (finished.and_then(observe::engine_time), address_of(&inspected));
        let found = if needs_cause {
            observe::interpret(shared, &inspected).await?
        } else {
            observe::parse_container(shared.owner, inspected)
        };
        Ok(found.map(|found| Self { found, finished, address }))
    }

    /// Its state without the verdict of its probes.
    fn observation(&self) -> Observation {
        match (self.found.state, self.found.started) {
            (ContainerState::Created, _) | (_, None) => Observation::Absent,
            (ContainerState::Running { .. } | ContainerState::Paused, Some(since)) => {
                Observation::Running { since, progress: Progress::Ready, problem: None }
            }
            (ContainerState::Exited { code, out_of_memory }, Some(started)) => {
                let kind = if self.found.interrupted {
                    ExitKind::Interrupted
                } else if out_of_memory && code != 0 {
                    ExitKind::OutOfMemory
                } else {
                    ExitKind::Exited
                };
                let finished = self.finished.unwrap_or(started);
                Observation::Exited(Exit { code, kind, started, finished, message: String::new() })
            }
        }
    }
}

pub(super) fn now() -> Now {
    Now { at: probes::now(), wall: wall_now() }
}

impl Pod {
    /// Returns the last report if no step was due, and a listing shows the same running containers.
    pub(in crate::docker) fn unchanged_report(
        &self,
        shared: &RuntimeState,
        listed: &[ContainerSummary],
    ) -> Option<ObservedContainer> {
        let running =
            listed.iter().filter(|one| one.state == Some(ContainerSummaryStateEnum::RUNNING));
        let running = BTreeSet::from_iter(running.filter_map(|one| one.id.clone()));
        let mut state = self.state();
        let (found, ids) = state.steady.clone()?;
        if !ids.is_empty() {
            state.save(shared, found.task);
        }
        (ids == running && !listed.is_empty()).then_some(found)
    }

    /// Returns the current state of the task, or `None` if its containers are gone.
    pub(in crate::docker) async fn report(
        self: &Arc<Self>,
        shared: &RuntimeState,
    ) -> Result<Option<ObservedContainer>, CallError> {
        let _deciding = self.deciding.lock().await;
        self.state().steady = None;
        let mut containers = Vec::new();
        for index in 0..self.layout.containers.len() {
            let inspected = self.inspect(shared, index).await?;
            let started = inspected.as_ref().and_then(start_time);
            let is_known =
                started.is_some_and(|at| self.state().saved.supervisor.knows_exit(index, at));
            containers.push(Inspection::of(shared, inspected, !is_known).await?);
        }
        let sandbox = self.find(shared, &sandbox::name(&self.identity.container)).await?;
        let sandbox = Inspection::of(shared, sandbox, false).await?;
        Ok(self.decide(shared, &containers, sandbox.as_ref()))
    }

    fn decide(
        self: &Arc<Self>,
        shared: &RuntimeState,
        containers: &[Option<Inspection>],
        sandbox: Option<&Inspection>,
    ) -> Option<ObservedContainer> {
        let main = containers[self.layout.main()].as_ref();
        let holder = sandbox.or(main).or(containers.iter().flatten().next())?;
        let mut state = self.state();
        let mut found =
            ObservedContainer { state: ContainerState::Created, pid: None, ..holder.found.clone() };
        if let Some(main) = main {
            state.main.clone_from(&main.found.container);
            state.saved.is_stopping |= main.found.stopping;
            found = ObservedContainer { ports: found.ports, ..main.found.clone() };
        }
        found.container.clone_from(&state.main);
        found.stopping = state.saved.is_stopping;
        let mut observed = Vec::new();
        for (index, container) in containers.iter().enumerate() {
            observed.push(self.probe(
                shared,
                &mut state,
                index,
                container.as_ref(),
                holder.address,
            ));
        }
        let probing = state.running.get(&self.layout.main()).and_then(|run| run.probing.as_ref());
        found.is_primary = probing.is_some_and(Probing::is_primary);
        let of_sandbox = sandbox.map_or(Observation::Absent, Inspection::observation);
        // A comparison of ids would miss a change of Docker's health status.
        let has_health_check = matches!(found.state, ContainerState::Running { health } if health != ContainerHealth::None);
        let steps = state.saved.supervisor.supervise(&observed, &of_sandbox, &mut found, now());
        if !matches!(found.state, ContainerState::Exited { .. }) {
            state.save(shared, found.task);
        }
        if steps.is_empty()
            && !has_health_check
            && !matches!(found.state, ContainerState::Created | ContainerState::Paused)
        {
            let all = containers.iter().flatten().chain(sandbox).map(|container| &container.found);
            let running = all.filter(|container| container.pid.is_some());
            state.steady =
                Some((found.clone(), running.map(|one| one.container.clone()).collect()));
        }
        if steps.is_empty() {
            state.obstacle = None;
        } else if let (Some(detail), Some(obstacle)) = (&mut found.detail, &state.obstacle) {
            match detail {
                Reason::Waiting(Wait::Other { subject: text })
                | Reason::Unready(Unready::SidecarCrashLoop { exit: text }) => {
                    *text = format!("{text}: {obstacle}");
                }
                _ => *detail = Reason::Other(format!("{detail}: {obstacle}")),
            }
        }
        for step in steps {
            if !state.is_removed && state.steps.insert(step) {
                self.spawn_step(shared, holder.found.clone(), step);
            }
        }
        Some(found)
    }

    /// Keeps the probes of a container running while it does, and returns its state with their verdict.
    fn probe(
        &self,
        shared: &RuntimeState,
        state: &mut State,
        index: usize,
        container: Option<&Inspection>,
        address: Option<IpAddr>,
    ) -> Observation {
        let known = state.running.remove(&index);
        let Some(container) = container else { return Observation::Absent };
        let observation = container.observation();
        let Observation::Running { since, .. } = observation else { return observation };
        let mut run = known.filter(|run| run.since == since).unwrap_or_else(|| {
            let target = ContainerTarget {
                follows_redirects: self.layout.rules == Rules::Kubelet,
                ..ContainerTarget::new(shared, &container.found, address)
            };
            Run { since, target, probing: None }
        });
        if !state.may_start() {
            run.probing = None;
        } else if run.probing.is_none()
            && let Some(checks) = self.layout.containers[index].probes(&self.lifecycle)
        {
            let (task, key) = (self.identity.task, self.probe_key(index));
            run.probing = Probing::start(task, key, checks, &shared.files, run.target.clone());
        }
        let (progress, problem) =
            run.probing.as_ref().map_or((Progress::Ready, None), Probing::verdict);
        state.running.insert(index, run);
        Observation::Running { since, progress, problem }
    }
}
