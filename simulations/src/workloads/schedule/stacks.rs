//! The stack workload of random runs: a file of two or three services is edited and released through any host. Some versions
//! are broken, and some have a migration. Releases overlap, are interrupted, are repeated and are rolled back.
//!
//! The digits of an action's random time make the choices that are not drawn.

use super::{FAULT_FREE_MS, Schedule, UP_MS};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::run::operators::OperatorAction;
use crate::run::operators::stacks::{Defect, Migration, StackService};
use crate::run::{RunStep, StepAction};

impl Schedule {
    pub(super) fn draw_stack(&mut self, rng: &mut SimRng) {
        let mut services = [StackService { replicas: 2, ..StackService::default() }; 3];
        let mut at_ms = rng.between(UP_MS + 1_000, UP_MS + FAULT_FREE_MS);
        let first_ms = at_ms;
        while at_ms < self.heal_ms {
            if self.stack.is_empty() || rng.per_mille(600) {
                for (service, index) in services.iter_mut().zip(0_u64..) {
                    match rng.below(5) {
                        0 => service.replicas = rng.between(1, 4),
                        1 => service.label = at_ms,
                        2 | 3 => {
                            service.variable = at_ms;
                            service.defect = match (at_ms + 3 * index) % 11 {
                                0 => Some(Defect::Crash),
                                1 => Some(Defect::Unready),
                                _ => None,
                            };
                        }
                        _ => {}
                    }
                }
                if at_ms.is_multiple_of(4) {
                    let fails = at_ms.is_multiple_of(3);
                    services[0].migration = Some(Migration { version: at_ms, fails });
                }
                let count = if rng.per_mille(250) { 2 } else { 3 };
                self.stack = services[..count].to_vec();
            }
            let deploy = OperatorAction::Deploy {
                file: self.stack.clone(),
                max_writes: 1 + rng.index(4),
                interrupts: at_ms % 13 < 6,
            };
            if at_ms.is_multiple_of(5) {
                let on = (at_ms / 5 % u64::from(self.hosts)) as u32;
                let action = StepAction::Operator { on, act: deploy.clone() };
                self.steps.push(RunStep { at_ms, action });
            }
            let is_rollback = at_ms > first_ms && at_ms % 7 < 2;
            let act = if is_rollback { OperatorAction::RollBackStack } else { deploy };
            self.add_action(at_ms, act, rng);
            at_ms += rng.long_tailed(Span::secs(1), Span::secs(60)).as_ms();
        }
    }
}
