//! Drives the [applications](super::Application) of an engine's tasks, and reports their changes.

use membership::id::TaskId;
use shoal_model::io::runtime::{ContainerHealth, ContainerState, RuntimeEvent};

use super::{Application, Engine, EngineEvent, EngineOutput, EngineState, Transition};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;

/// The time step of this model.
pub(super) const STEP: Span = Span::ms(500);

impl super::Container {
    /// Returns whether the main container was started.
    pub(super) fn supervise(&mut self) -> bool {
        let mut found = self.inspect();
        let Some(application) = &mut self.application else { return false };
        let has_started = application.supervise(&mut found);
        (self.state, self.detail, self.statuses) = (found.state, found.detail, found.containers);
        has_started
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

    /// Lets this task, and no other of the engine, pass its primary probe.
    pub fn elect(&mut self, primary: Option<TaskId>) {
        for container in self.containers.values_mut() {
            if let Some(application) = &mut container.application {
                application.is_elected = Some(container.task) == primary;
            }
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
        if application.advance(self.behavior.image_faults, rng) {
            out.changes.push(target.change(Transition::Failed));
        }
        out.later.push((STEP, EngineEvent::Application { container: container.clone() }));
        self.report_application(&container, rng, out);
    }

    /// Supervises a task, if a shoal process can reach the engine.
    pub(super) fn report_application(
        &mut self,
        container: &str,
        rng: &mut SimRng,
        out: &mut EngineOutput,
    ) {
        let Some(target) = self.containers.get_mut(container) else { return };
        if self.listener.is_none() || self.state != EngineState::Responsive {
            return;
        }
        let (state, statuses) = (target.state, target.statuses.clone());
        let was_primary = target.is_primary();
        if target.supervise() && !target.has_exit_drawn {
            target.draw_exit(self.behavior.image_faults, rng, out);
        }
        if target.state == state
            && target.statuses == statuses
            && target.is_primary() == was_primary
        {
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
