//! The stack workload of random runs: a file of two or three services is edited and deployed through any host. Deploys
//! overlap, are interrupted and are repeated.

use super::{FAULT_FREE_MS, Schedule, UP_MS};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::run::operators::OperatorAction;
use crate::run::operators::stacks::StackService;

impl Schedule {
    pub(super) fn draw_stack(&mut self, rng: &mut SimRng) {
        let mut services = [StackService { replicas: 2, variable: 0, label: 0 }; 3];
        let mut at_ms = rng.between(UP_MS + 1_000, UP_MS + FAULT_FREE_MS);
        while at_ms < self.heal_ms {
            if self.stack.is_empty() || rng.per_mille(600) {
                for service in &mut services {
                    match rng.below(5) {
                        0 => service.replicas = rng.between(1, 4),
                        1 => service.label = at_ms,
                        2 | 3 => service.variable = at_ms,
                        _ => {}
                    }
                }
                let count = if rng.per_mille(250) { 2 } else { 3 };
                self.stack = services[..count].to_vec();
            }
            let act =
                OperatorAction::Deploy { file: self.stack.clone(), max_writes: 1 + rng.index(4) };
            self.add_action(at_ms, act, rng);
            at_ms += rng.long_tailed(Span::secs(1), Span::secs(60)).as_ms();
        }
    }
}
