//! Observes how a node copes with an engine that is slow or lost, and whether it is idle while it waits.

use membership::id::TaskId;
use membership::member::EngineState as ReportedState;

use super::World;
use super::observation::Observation;
use crate::kernel::time::{At, Span};
use crate::models::engine::EngineState;
use crate::models::links::HostIx;

/// The period over which a node's timer events are counted.
pub const TICK_WINDOW: Span = Span::secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlowHostEvent {
    /// A sample of an engine that answers late. `counts_as_lost` is its node's opinion.
    Lagging { counts_as_lost: bool },
    /// The driver has given up waiting for a start, which the engine may still complete.
    StartAbandoned(TaskId),
    /// The node reports the task as failed or rejected.
    FailureReported(TaskId),
    /// So many timer events within a [`TICK_WINDOW`] had no effect.
    IdleTicks(u32),
}

/// Counts the timer events of a process that had no effect.
#[derive(Debug, Default)]
pub struct IdleTicks {
    window_began: Option<At>,
    count: u32,
}

impl World {
    pub(super) fn observe_slow_host(&mut self, host: HostIx, event: SlowHostEvent) {
        self.observations.push(Observation::SlowHost { host, event });
    }

    pub(super) fn sample_lagging_engines(&mut self) {
        for host in &self.hosts {
            if host.engine.behavior.lag > Span::ZERO
                && host.engine.state() == EngineState::Responsive
                && let Some(core) = host.core()
            {
                let own_health = core.members().into_iter().find(|member| member.is_me);
                let own_health = own_health.and_then(|member| member.health);
                let counts_as_lost =
                    own_health.is_some_and(|health| health.engine != ReportedState::Ok);
                let event = SlowHostEvent::Lagging { counts_as_lost };
                self.observations.push(Observation::SlowHost { host: host.ix, event });
            }
        }
    }

    pub(super) fn count_idle_tick(&mut self, host: HostIx) {
        let Some(process) = self.hosts[host.i()].process.as_mut() else { return };
        let ticks = &mut process.idle_ticks;
        if self.now.since(*ticks.window_began.get_or_insert(self.now)) < TICK_WINDOW {
            ticks.count += 1;
        } else {
            let count = std::mem::take(ticks).count;
            self.observe_slow_host(host, SlowHostEvent::IdleTicks(count));
        }
    }
}
