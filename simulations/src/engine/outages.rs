//! What befalls an engine: it hangs, its process ends and comes back, its host loses power or its disk.

use node::io::Input;
use node::io::runtime::RuntimeEvent;

use super::{Became, Engine, EngineEvent, Mood, Out, SILENCE, VERSION, job};
use crate::chance::Chance;

impl Engine {
    /// Stops answering. [`EngineEvent::Up`] is up to the caller, see [`Engine::recover`].
    pub fn hang(&mut self, out: &mut Out) {
        if self.mood == Mood::Answers {
            self.mood = Mood::Hangs;
            self.hang += 1;
            out.later.push((SILENCE, EngineEvent::Silent { hang: self.hang }));
        }
    }

    /// Its process ends; without live-restore it takes its containers down. Everything under way
    /// fails at once.
    pub fn stop(&mut self, containers_too: bool, chance: &mut Chance, out: &mut Out) {
        if self.mood == Mood::Stopped {
            return;
        }
        self.mood = Mood::Stopped;
        self.hang += 1;
        self.running = 0;
        self.held.clear();
        self.waiting.clear();
        for (_, job) in std::mem::take(&mut self.jobs) {
            if !job.answered {
                let result = job::refusal(&job.action, "EOF");
                out.inputs.push((job.boot, Input::Done { id: job.action_id, result }));
            }
        }
        // A stop that was under way ends with the engine that carried it out.
        for container in self.containers.values_mut().filter(|container| container.is_running()) {
            container.stopping = false;
            container.note(out);
        }
        if containers_too {
            self.interrupt_all(0, chance, out);
        }
        if !self.said_lost {
            self.said_lost = true;
            self.tell(RuntimeEvent::EngineLost { reason: "event stream ended".to_owned() }, out);
        }
    }

    /// All containers exit with `code`: 0 when they are asked to stop, as most servers do.
    fn interrupt_all(&mut self, code: i32, chance: &mut Chance, out: &mut Out) {
        for container in self.containers.values_mut() {
            container.predates_engine = true;
            if container.is_running() {
                out.changes.push(container.change(Became::Interrupted));
            }
        }
        let all: Vec<String> = self.containers.keys().cloned().collect();
        all.iter().for_each(|container| self.exits(container, None, code, chance, out));
    }

    /// Answers again, now.
    pub fn recover(&mut self, chance: &mut Chance, out: &mut Out) {
        self.answers_again(chance, out);
    }

    pub(super) fn answers_again(&mut self, chance: &mut Chance, out: &mut Out) {
        if self.mood == Mood::Answers {
            return;
        }
        self.mood = Mood::Answers;
        self.hang += 1;
        for event in std::mem::take(&mut self.held) {
            self.on(event, chance, out);
        }
        if self.said_lost {
            self.said_lost = false;
            self.tell(RuntimeEvent::EngineBack { version: VERSION.to_owned() }, out);
        }
        self.begin_waiting(chance, out);
    }

    /// Power is gone: everything in memory with it. Containers are found exited at the next boot.
    pub fn power_lost(&mut self, chance: &mut Chance, out: &mut Out) {
        self.listener = None;
        let mut silent = Out::default();
        self.stop(false, chance, &mut silent);
        self.interrupt_all(137, chance, &mut silent);
        out.changes.append(&mut silent.changes);
        self.said_lost = false;
    }

    /// The disk was replaced: no containers are left.
    pub fn wipe(&mut self, out: &mut Out) {
        self.networks.clear();
        self.images.clear();
        for (_, mut gone) in std::mem::take(&mut self.containers) {
            gone.stopping = true;
            gone.note(out);
            out.changes.push(gone.change(Became::Gone));
        }
    }
}
