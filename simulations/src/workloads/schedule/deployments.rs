//! The deployment workload of random runs: a service for each set of [`Features`], and further watched ones, with updates, promotions and requests.

use super::draw::FIRST_DEPLOYED;
use super::{FAULT_FREE_MS, RunStep, Schedule, StepAction, UP_MS};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::run::operators::{Features, OperatorAction, ServiceParams};

/// The number of the network that the services share.
const NETWORK: u32 = 9;

impl Schedule {
    pub(super) fn draw_deployments(&mut self, rng: &mut SimRng) {
        self.deployments = true;
        let act = OperatorAction::CreateNetwork { network: NETWORK, subnet: None };
        self.steps
            .push(RunStep { at_ms: UP_MS + 500, action: StepAction::Operator { on: 0, act } });
        for (service, features) in
            (FIRST_DEPLOYED..).zip(Features::ALL.into_iter().chain([Features::Watched; 2]))
        {
            let sleeps = features == Features::ScaleToZero;
            let replicas = if sleeps { 1 } else { rng.between(2, 4) };
            let is_watched = features == Features::Watched;
            let update = rng
                .per_mille(if is_watched { 800 } else { 500 })
                .then(|| ("start-first".to_owned(), rng.between(0, 2)));
            let draft = ServiceParams {
                features: Some(features),
                networks: vec![NETWORK],
                update,
                ..ServiceParams::web(replicas)
            };
            let mut at_ms = rng.between(UP_MS + 2_000, UP_MS + FAULT_FREE_MS / 2);
            let mut act = OperatorAction::Create { service, draft };
            while at_ms < self.heal_ms {
                self.add_action(at_ms, act, rng);
                at_ms += rng.span(Span::secs(2), Span::secs(60)).as_ms();
                act = match rng.below(8) {
                    0..=2 => OperatorAction::Update { service, tag: at_ms },
                    4..=6 if is_watched => OperatorAction::Update { service, tag: at_ms },
                    _ if sleeps => OperatorAction::Request { service },
                    3 => OperatorAction::Scale { service, replicas: rng.between(1, 4) },
                    _ => OperatorAction::ContinueRelease { service },
                };
            }
        }
    }
}
