//! The Kubernetes workload of random runs: a ConfigMap, a Service and two workloads that are applied and deleted in any order.

use super::{Schedule, Step, StepAction, UP_MS};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::run::operators::OperatorAction;
use crate::run::operators::kubernetes::{Kind, Kubectl};

impl Schedule {
    pub(super) fn draw_kubernetes(&mut self, rng: &mut SimRng) {
        self.kubernetes = true;
        let mut at_ms = UP_MS + 500;
        while at_ms < self.heal_ms {
            let kind =
                [Kind::ConfigMap, Kind::Service, Kind::Deployment, Kind::StatefulSet][rng.index(4)];
            let request = match rng.below(10) {
                0 => Kubectl::Delete { kind },
                1 | 2 => Kubectl::DeletePod,
                _ => Kubectl::Apply { kind, tag: rng.below(10), replicas: rng.between(0, 4) },
            };
            let on = rng.below(u64::from(self.hosts)) as u32;
            self.steps.push(Step {
                at_ms,
                action: StepAction::Operator { on, act: OperatorAction::Kubectl(request) },
            });
            at_ms += rng.span(Span::ms(1), Span::secs(12)).as_ms();
        }
    }
}
