//! Executes the effects of a large cluster's nodes: live hosts answer probes, runtime actions go to the engines, and
//! events for other cohorts and the checks are recorded.

use membership::fact::SignedFact;
use membership::id::{NodeId, TaskId};
use membership::message::Message;
use shoal_model::io::runtime::{ActionId, RuntimeAction};
use shoal_model::io::{Effect, Input, Notice};
use shoal_model::slot::{SlotId, TaskState};

use super::engine::Call;
use super::shard::{Shard, ShardEvent, ShardOutput, SharedState, clock_at};
use crate::kernel::time::Span;
use crate::models::engine::EngineBehavior;
use crate::world::net::PACKET_BYTES;

/// Approximate size of a probe, an ack or an indirect probe request, including framing.
const PROBE_BYTES: u64 = 12 + PACKET_BYTES;

impl Shard {
    pub(super) fn handle(&mut self, shared: &SharedState, n: usize, inputs: Vec<Input>) {
        let Some(node) = &mut self.hosts[n / self.cohorts].node else { return };
        let effects = node.handle_in(&mut self.cohort, clock_at(self.now), inputs);
        let wake_at = node.next_wake();
        self.execute(shared, n, effects);
        self.schedule_wake_at(n, wake_at);
    }

    pub(super) fn execute(&mut self, shared: &SharedState, n: usize, effects: Vec<Effect>) {
        let mut has_replies = false;
        let mut has_actions = false;
        for effect in effects {
            match effect {
                Effect::Send { to, message } => has_replies |= self.send(shared, n, to, message),
                Effect::Publish(fact) => self.emit(ShardOutput::Published(n, Box::new(fact))),
                Effect::Runtime { id, action } => {
                    self.submit_action(shared, n, id, &action);
                    has_actions = true;
                }
                Effect::Persist { id, .. } => {
                    let written = Input::Persisted { id, result: Ok(()) };
                    self.host(n).replies.push(written);
                    has_replies = true;
                }
                Effect::RaiseIncarnation { .. } => self.emit(ShardOutput::DeclaredDown(n)),
                Effect::Notice(Notice::FailoverSuspended { on: true, .. }) => {
                    self.emit(ShardOutput::FailoverSuspended(n))
                }
                Effect::Notice(Notice::Task {
                    service,
                    slot,
                    task,
                    state: TaskState::Shutdown,
                    ..
                }) => self.on_task_released(shared, n, SlotId { service, slot }, task),
                _ => {}
            }
        }
        if has_replies {
            // Round trip: as slow as the slower half of two links.
            let after = self.links.long_tailed(Span::us(200), Span::ms(4));
            self.queue.push(self.now + after, ShardEvent::Replies { host: n });
        }
        if has_actions {
            self.begin_calls(n);
        }
    }

    /// Sends a message. Live hosts answer probes; returns true if a reply was queued.
    fn send(&mut self, shared: &SharedState, n: usize, to: NodeId, message: Message) -> bool {
        let runs = |id: NodeId| shared.host_indexes.get(&id).is_some_and(|n| shared.alive[*n]);
        let answer = match message {
            Message::Ping { seq } => {
                self.sent.messages += 1;
                self.sent.bytes += PROBE_BYTES;
                runs(to).then_some(Message::Ack { seq })
            }
            Message::PingFor { seq, target } => {
                self.sent.messages += 2;
                self.sent.bytes += 2 * PROBE_BYTES;
                (runs(to) && runs(target)).then_some(Message::IndirectAck { seq, target })
            }
            // Pushes are counted at publication, because every node forwards them.
            _ => None,
        };
        let Some(message) = answer else { return false };
        self.sent.messages += 1;
        self.sent.bytes += PROBE_BYTES;
        self.host(n).replies.push(Input::Message { from: to, message });
        true
    }

    fn submit_action(
        &mut self,
        shared: &SharedState,
        n: usize,
        id: ActionId,
        action: &RuntimeAction,
    ) {
        // Stops are recorded when they are decided; see `on_task_released`.
        if let RuntimeAction::Start(start) = action {
            let slot_id = SlotId { service: start.service, slot: start.slot };
            self.emit(ShardOutput::Starting(n, shared.slot_ix(slot_id)));
        }
        self.host(n).engine.submit(id, action);
    }

    fn on_task_released(&mut self, shared: &SharedState, n: usize, slot_id: SlotId, task: TaskId) {
        let engine = &mut self.host(n).engine;
        let starting = engine.starting_container(task).is_some_and(|container| !container.released);
        let served = engine.release(task).is_some();
        if served || starting {
            self.emit(ShardOutput::Released { host: n, slot_ix: shared.slot_ix(slot_id), served });
        }
    }

    fn begin_calls(&mut self, n: usize) {
        let engine = &mut self.hosts[n / self.cohorts].engine;
        let begun = engine.begin(EngineBehavior::default(), &mut self.engines);
        for (duration, action, call) in begun {
            self.queue.push(self.now + duration, ShardEvent::CallDone { host: n, action, call });
        }
    }

    pub(super) fn on_call_done(
        &mut self,
        shared: &SharedState,
        n: usize,
        action: ActionId,
        call: Call,
    ) {
        if self.host(n).node.is_none() {
            return;
        }
        if let Call::Start(task) = call
            && let Some(container) =
                self.host(n).engine.starting_container(task).filter(|c| !c.released)
        {
            let slot_ix = shared.slot_ix(container.slot_id);
            self.emit(ShardOutput::Ready(n, slot_ix));
        }
        let result = self.host(n).engine.complete(call, |slot_id| service_name(shared, slot_id));
        self.begin_calls(n);
        self.handle(shared, n, vec![Input::Done { id: action, result }]);
    }
}

/// Splits effects into published facts and the rest.
pub(super) fn split_published(effects: Vec<Effect>) -> (Vec<SignedFact>, Vec<Effect>) {
    let (mut facts, mut rest) = (Vec::new(), Vec::new());
    for effect in effects {
        match effect {
            Effect::Publish(fact) => facts.push(fact),
            // Drop pushes: facts are delivered to all nodes at once here.
            Effect::Send { message: Message::Facts(_), .. } => {}
            other => rest.push(other),
        }
    }
    (facts, rest)
}

pub(super) fn service_name(shared: &SharedState, slot_id: SlotId) -> String {
    let service = shared.services.get(&slot_id.service).map(|n| &shared.layout.services[*n]);
    service.map(|service| service.name.clone()).unwrap_or_default()
}
