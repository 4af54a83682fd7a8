//! Engine outages: hangs, restarts, and the host's loss of power or disk.

use shoal_model::io::Input;

use super::{Engine, EngineOutput, EngineState, Transition, job};
use crate::kernel::rng::SimRng;

impl Engine {
    /// Stops responding. The caller schedules [`super::EngineEvent::Up`]; see [`Engine::recover`].
    pub fn hang(&mut self, out: &mut EngineOutput) {
        if self.state == EngineState::Responsive {
            self.state = EngineState::Hung;
            self.hang += 1;
            self.start_ticking(out);
        }
    }

    /// Stops the engine's process and, without live-restore, its containers. All calls in progress fail immediately.
    pub fn stop(&mut self, containers_too: bool, rng: &mut SimRng, out: &mut EngineOutput) {
        if self.state == EngineState::Stopped {
            return;
        }
        self.state = EngineState::Stopped;
        self.hang += 1;
        self.running = 0;
        self.deferred.clear();
        self.waiting.clear();
        for (_, job) in std::mem::take(&mut self.jobs) {
            if !job.answered {
                let result = job::failure(&job.action, "EOF");
                out.inputs.push((job.boot, Input::Done { id: job.action_id, result }));
            }
        }
        // A stop in progress is aborted when the engine exits.
        for container in self.containers.values_mut().filter(|container| container.is_running()) {
            container.stopping = false;
            container.report_changes(out);
        }
        if containers_too {
            self.interrupt_all(0, rng, out);
        }
        self.report_responsiveness(rng, out);
    }

    /// All containers exit with `code`: 0 when they are asked to stop, as most servers do.
    fn interrupt_all(&mut self, code: i32, rng: &mut SimRng, out: &mut EngineOutput) {
        for container in self.containers.values_mut() {
            container.predates_engine = true;
            if container.is_running() {
                out.changes.push(container.change(Transition::Interrupted));
            }
        }
        let all: Vec<String> = self.containers.keys().cloned().collect();
        all.iter().for_each(|container| self.exits(container, None, code, rng, out));
    }

    /// Makes the engine responsive again immediately.
    pub fn recover(&mut self, rng: &mut SimRng, out: &mut EngineOutput) {
        self.resume(rng, out);
    }

    pub(super) fn resume(&mut self, rng: &mut SimRng, out: &mut EngineOutput) {
        if self.state == EngineState::Responsive {
            return;
        }
        self.state = EngineState::Responsive;
        self.hang += 1;
        for event in std::mem::take(&mut self.deferred) {
            self.on(event, rng, out);
        }
        self.monitor.heartbeat.on_response();
        self.report_responsiveness(rng, out);
        self.begin_waiting(rng, out);
    }

    /// Simulates a power failure, which loses all in-memory state. The next boot finds the containers exited.
    pub fn power_lost(&mut self, rng: &mut SimRng, out: &mut EngineOutput) {
        self.listener = None;
        let mut silent = EngineOutput::default();
        self.stop(false, rng, &mut silent);
        self.interrupt_all(137, rng, &mut silent);
        out.changes.append(&mut silent.changes);
    }

    /// The disk was replaced: no containers are left.
    pub fn wipe(&mut self, out: &mut EngineOutput) {
        self.networks.clear();
        self.images.clear();
        for (_, mut gone) in std::mem::take(&mut self.containers) {
            gone.stopping = true;
            gone.report_changes(out);
            out.changes.push(gone.change(Transition::Gone));
        }
    }
}
