//! Probes, init containers and sidecars. The product's own state machines decide; this file plays the containers.

use std::sync::Arc;

use membership::time::Instant;
use shoal_core::lifecycle::containers::{AuxiliaryState, AuxiliaryStates, Step, supervise};
use shoal_core::lifecycle::probing::{Check, Outcome, Prober, Progress};
use shoal_model::io::runtime::{ContainerHealth, ContainerState, RuntimeEvent, StartTask};
use shoal_model::spec::lifecycle::{Lifecycle, stored_label};

use super::{Engine, EngineEvent, EngineOutput, EngineState, Transition};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;

/// The time step of this model.
pub(super) const STEP: Span = Span::ms(500);
/// While there are faults, a prune hits the tasks that are still initialising at this age.
const PRUNE_AT: Instant = Instant(2_000);
const RUNNING: ContainerState = ContainerState::Running { health: ContainerHealth::None };
const EXITED: AuxiliaryState = AuxiliaryState::Exited { code: 0, interrupted: false };

/// The containers and the application of a task that has a lifecycle.
#[derive(Clone, Debug)]
pub struct Application {
    lifecycle: Arc<Lifecycle>,
    main: ContainerState,
    others: AuxiliaryStates,
    prober: Option<Prober>,
    /// The time since the task's start.
    age: Instant,
    /// It accepts requests at the moment.
    pub is_serving: bool,
    pub has_served: bool,
    /// An init container had succeeded when the main container started.
    pub was_initialized: bool,
    /// It will fail every probe until it is replaced.
    is_deadlocked: bool,
}

impl Application {
    pub(super) fn of(start: &StartTask) -> Option<Self> {
        let lifecycle = Lifecycle::from_stored(start.labels.get(&stored_label(start.task))?)?;
        let created = |count| vec![AuxiliaryState::Created; count];
        let mut others = AuxiliaryStates {
            init: created(lifecycle.init.len()),
            sidecars: created(lifecycle.sidecars.len()),
            restarts: 0,
            can_recreate: true,
        };
        if let Some(first) = others.init.first_mut() {
            *first = AuxiliaryState::Running;
        }
        let mut application = Self {
            lifecycle: Arc::new(lifecycle),
            main: ContainerState::Created,
            others,
            prober: None,
            age: Instant(0),
            is_serving: false,
            has_served: false,
            was_initialized: false,
            is_deadlocked: false,
        };
        if application.others.init.is_empty() {
            application.execute(Step::StartMain);
        }
        Some(application)
    }

    fn execute(&mut self, step: Step) {
        match step {
            Step::StartInit(index) => self.others.init[index] = AuxiliaryState::Running,
            Step::StartSidecar(index) | Step::RestartSidecar(index) => {
                self.others.sidecars[index] = AuxiliaryState::Running
            }
            Step::StopSidecar(index) => self.others.sidecars[index] = EXITED,
            Step::Recreate => {
                let finished = self.others.current_init().unwrap_or(self.others.init.len());
                for state in
                    self.others.init.iter_mut().skip(finished).chain(&mut self.others.sidecars)
                {
                    if *state == AuxiliaryState::Missing {
                        *state = AuxiliaryState::Created;
                    }
                }
            }
            Step::StartMain => {
                self.main = RUNNING;
                self.was_initialized = self.others.init.last() == Some(&EXITED);
                self.prober = Prober::new(&self.lifecycle, Progress::default(), self.age);
            }
        }
    }

    /// Removes the containers before and after a running init container.
    fn prune(&mut self) {
        if self.others.init.contains(&AuxiliaryState::Running) {
            let all = self.others.init.iter_mut().chain(&mut self.others.sidecars);
            all.filter(|state| **state != AuxiliaryState::Running)
                .for_each(|state| *state = AuxiliaryState::Missing);
        }
    }

    /// Lets one step pass for the processes in the containers.
    fn advance(&mut self, has_faults: bool, rng: &mut SimRng) {
        self.age = Instant(self.age.0 + STEP.as_ms());
        if has_faults && self.age == PRUNE_AT {
            self.prune();
        }
        let mut exit = |states: &mut [AuxiliaryState], chance, failure| {
            for state in states.iter_mut().filter(|state| **state == AuxiliaryState::Running) {
                if rng.per_mille(chance) {
                    *state = AuxiliaryState::Exited {
                        code: i32::from(has_faults && rng.per_mille(failure)),
                        interrupted: false,
                    };
                }
            }
        };
        exit(&mut self.others.init, 400, 50);
        exit(&mut self.others.sidecars, if has_faults { 3 } else { 0 }, 1_000);
        self.is_deadlocked =
            has_faults && self.has_served && (self.is_deadlocked || rng.per_mille(1));
        self.is_serving = self.main == RUNNING
            && !self.is_deadlocked
            && if self.is_serving { !(has_faults && rng.per_mille(5)) } else { rng.per_mille(150) };
        self.has_served |= self.is_serving;
    }

    fn probe(&mut self) {
        let Some(prober) = &mut self.prober else { return };
        while let Some((_, check)) = prober.next().filter(|(due, _)| *due <= self.age) {
            let passes = match check {
                Check::PostStart | Check::Liveness => !self.is_deadlocked,
                Check::Startup | Check::Readiness => self.is_serving,
            };
            let outcome = if passes {
                Outcome::Passed
            } else {
                Outcome::Failed("connection refused".to_owned())
            };
            prober.record(check, outcome, self.age);
        }
    }
}

impl super::Container {
    /// Derives the task's state from its containers and probes, and executes the next steps.
    pub(super) fn supervise(&mut self) {
        let mut found = self.inspect();
        let Some(application) = &mut self.application else { return };
        application.probe();
        (found.state, found.detail) = (application.main, None);
        if let Some(problem) = application.prober.as_ref().and_then(Prober::problem) {
            problem.clone().apply(&mut found);
        }
        for step in supervise(&application.lifecycle, &application.others, &mut found) {
            application.execute(step);
        }
        (self.state, self.detail) = (found.state, found.detail);
    }
}

impl Engine {
    /// `docker container prune`.
    pub fn prune(&mut self, rng: &mut SimRng, out: &mut EngineOutput) {
        self.containers
            .values_mut()
            .flat_map(|container| &mut container.application)
            .for_each(Application::prune);
        let stopped = self.containers().filter(|container| !container.is_running());
        for id in Vec::from_iter(stopped.map(|container| container.id.clone())) {
            self.remove_externally(&id, rng, out);
        }
    }

    pub(super) fn advance_application(
        &mut self,
        container: String,
        rng: &mut SimRng,
        out: &mut EngineOutput,
    ) {
        let Some(target) =
            self.containers.get_mut(&container).filter(|container| container.is_running())
        else {
            return;
        };
        let Some(application) = &mut target.application else { return };
        application.advance(self.behavior.image_faults, rng);
        out.later.push((STEP, EngineEvent::Application { container }));
        if self.listener.is_none() || self.state != EngineState::Responsive {
            return;
        }
        let before = target.state;
        target.supervise();
        if target.state == before {
            return;
        }
        if !target.is_running()
            || target.state == (ContainerState::Running { health: ContainerHealth::Unhealthy })
        {
            out.changes.push(target.change(Transition::Failed));
        }
        target.report_changes(out);
        let event = RuntimeEvent::Container(Box::new(target.inspect()));
        self.emit_event(event, rng, out);
    }
}
