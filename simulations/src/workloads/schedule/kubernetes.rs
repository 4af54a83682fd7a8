//! The Kubernetes workloads of random runs: objects that are applied and deleted in any order.

use super::{FAULT_FREE_MS, Schedule, UP_MS};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::run::operators::OperatorAction;
use crate::run::operators::kubernetes::{Kind, Kubectl, MAX_CLAIMS};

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
            self.add_request(at_ms, request, rng);
            at_ms += rng.span(Span::ms(1), Span::secs(12)).as_ms();
        }
    }

    pub(super) fn draw_claims(&mut self, rng: &mut SimRng) {
        self.claims = true;
        let mut at_ms = UP_MS + 500;
        while at_ms < self.heal_ms {
            let request = match rng.below(10) {
                0 => Kubectl::Delete { kind: Kind::Database },
                1 | 2 => Kubectl::DeleteClaim { ordinal: rng.below(MAX_CLAIMS) },
                3..=6 => Kubectl::Sweep,
                _ => Kubectl::Apply {
                    kind: Kind::Database,
                    tag: rng.below(2),
                    replicas: rng.between(0, MAX_CLAIMS),
                },
            };
            self.add_request(at_ms, request, rng);
            at_ms += rng.long_tailed(Span::ms(10), Span::secs(20)).as_ms();
        }
        if rng.per_mille(500) {
            self.draw_reinstallations(rng);
        }
    }

    /// Deletes the database with its claims, and creates it again within seconds.
    fn draw_reinstallations(&mut self, rng: &mut SimRng) {
        let kind = Kind::Database;
        let claims = (0..MAX_CLAIMS).map(|ordinal| Kubectl::DeleteClaim { ordinal });
        let rest = [
            Kubectl::Delete { kind },
            Kubectl::Sweep,
            Kubectl::Sweep,
            Kubectl::Apply { kind, tag: 0, replicas: MAX_CLAIMS },
        ];
        let (mut requests, mut at_ms) = (claims.chain(rest).cycle(), UP_MS + FAULT_FREE_MS);
        while at_ms < self.heal_ms
            && let Some(request) = requests.next()
        {
            self.add_request(at_ms, request, rng);
            let pause = if matches!(request, Kubectl::Apply { .. }) {
                Span::secs(60)
            } else {
                Span::secs(1)
            };
            at_ms += rng.span(Span::ms(50), pause).as_ms();
        }
    }

    fn add_request(&mut self, at_ms: u64, request: Kubectl, rng: &mut SimRng) {
        self.add_action(at_ms, OperatorAction::Kubectl(request), rng);
    }
}
