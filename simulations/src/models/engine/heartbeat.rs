//! The driver's pings, which the product's [`Heartbeat`] judges. They are simulated only while an engine lags or hangs, and
//! until it has recovered.

use shoal_model::heartbeat::{Heartbeat, Responsiveness, TICK};
use shoal_model::io::runtime::RuntimeEvent;

use super::{Engine, EngineEvent, EngineOutput, EngineState, VERSION};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;

/// The driver's knowledge of its engine, which ends with the shoal process.
#[derive(Debug, Default)]
pub(super) struct Monitor {
    pub(super) heartbeat: Heartbeat,
    /// The driver has reported the engine as lost, and not yet as back.
    pub(super) reported_lost: bool,
    reported_slow: bool,
}

impl Engine {
    /// Delays every response from now on.
    pub fn set_lag(&mut self, lag: Span, out: &mut EngineOutput) {
        self.behavior.lag = lag;
        self.start_ticking(out);
    }

    pub(super) fn start_ticking(&mut self, out: &mut EngineOutput) {
        if !std::mem::replace(&mut self.is_ticking, true) {
            out.later.push((TICK.into(), EngineEvent::Tick));
        }
    }

    pub(super) fn tick(&mut self, rng: &mut SimRng, out: &mut EngineOutput) {
        let heartbeat = &mut self.monitor.heartbeat;
        heartbeat.tick();
        let is_answered = match self.state {
            EngineState::Responsive => {
                heartbeat.ping_wait().is_some_and(|wait| Span::from(wait) >= self.behavior.lag)
            }
            EngineState::Hung => false,
            // It refuses the connection.
            EngineState::Stopped => heartbeat.ping_wait().is_some(),
        };
        if is_answered {
            heartbeat.on_pong();
        }
        self.report_responsiveness(rng, out);
        let is_quiet = self.state != EngineState::Hung
            && self.behavior.lag == Span::ZERO
            && self.monitor.heartbeat.responsiveness() == Responsiveness::Normal;
        self.is_ticking = !is_quiet;
        if is_quiet {
            self.monitor.heartbeat = Heartbeat::default();
        } else {
            out.later.push((TICK.into(), EngineEvent::Tick));
        }
    }

    /// Tells the core of a change. Losing the engine abandons all calls, and the engine completes those that it has begun.
    pub(super) fn report_responsiveness(&mut self, rng: &mut SimRng, out: &mut EngineOutput) {
        let responsiveness = self.monitor.heartbeat.responsiveness();
        let is_lost =
            responsiveness == Responsiveness::Silent || self.state == EngineState::Stopped;
        if std::mem::replace(&mut self.monitor.reported_lost, is_lost) != is_lost {
            if is_lost {
                self.notify(RuntimeEvent::EngineLost { reason: "no response".to_owned() }, out);
                for id in Vec::from_iter(self.jobs.keys().copied()) {
                    self.abandon(id, out);
                }
                self.begin_waiting(rng, out);
            } else {
                self.notify(RuntimeEvent::EngineBack { version: VERSION.to_owned() }, out);
            }
        }
        let is_slow = responsiveness == Responsiveness::Slow && !is_lost;
        if std::mem::replace(&mut self.monitor.reported_slow, is_slow) != is_slow {
            self.notify(RuntimeEvent::EngineSlow(is_slow), out);
        }
    }
}
