//! The sharing workload of random runs: two weighted namespaces that fill the cluster, jobs under a quota, a database with a
//! priority, a service that avoids it and one that follows it, a global service under a quota, and drains in turn.

use shoal_model::access::namespace::ShareChange;

use super::draw::FIRST_SHARING;
use super::{FAULT_FREE_MS, RunStep, Schedule, StepAction, UP_MS};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::run::operators::{OperatorAction, ServiceParams, SharingParams};

const CORE: u64 = 1_000;

impl Schedule {
    pub(super) fn draw_sharing(&mut self, rng: &mut SimRng) {
        self.sharing = true;
        let mut max_anchors = u64::from(self.hosts).min(3) - 1;
        // With whole cores only, no capacity is fragmented, and the fair shares can be checked exactly.
        for step in &mut self.steps {
            if let StepAction::Operator { act: OperatorAction::Create { draft, .. }, .. } =
                &mut step.action
            {
                draft.cpu_milli = 0;
                if draft.copies > 0 && !draft.on_ssd {
                    // It is never preempted, so beside two anchors it could leave no room for their followers.
                    max_anchors = 1;
                    // It either waits behind the namespaces below, or preempts them.
                    let priority = Some(if rng.per_mille(500) { -10 } else { 10 });
                    draft.sharing =
                        Some(Box::new(SharingParams { priority, ..SharingParams::default() }));
                    draft.cpu_milli = CORE;
                }
            }
        }
        let hosts = u64::from(self.hosts);
        let weight = |weight| ShareChange { weight: Some(weight), ..ShareChange::default() };
        let quota = ShareChange { max_cpu_milli: Some(2 * CORE), ..ShareChange::default() };
        for (service, change) in (FIRST_SHARING..).zip([weight(2), weight(1), quota, quota]) {
            self.add_action(UP_MS + 500, OperatorAction::Share { service, change }, rng);
        }
        let plain = |replicas| ServiceParams { cpu_milli: CORE, ..ServiceParams::web(replicas) };
        let ranked = |priority, operator: Option<&str>| {
            let affinity =
                operator.map(|operator| format!("service.name{operator}s{}", FIRST_SHARING + 4));
            Some(Box::new(SharingParams { priority: Some(priority), affinity, memory_bytes: None }))
        };
        let full = 8 * hosts;
        let drafts = [
            (plain(full), full),
            (plain(full), full),
            (plain(4), 4),
            (ServiceParams { job: Some(4), image: "sim/job".to_owned(), ..plain(12) }, 12),
            (
                ServiceParams { cpu_milli: 3 * CORE, sharing: ranked(100, None), ..plain(1) },
                max_anchors,
            ),
            (ServiceParams { sharing: ranked(50, Some("!=")), ..plain(1) }, 2),
            (ServiceParams { sharing: ranked(50, Some("==")), ..plain(1) }, 2),
        ];
        for (service, (draft, max)) in (FIRST_SHARING..).zip(drafts) {
            let mut at_ms = rng.between(UP_MS + 2_000, 2 * (UP_MS + FAULT_FREE_MS));
            let mut act = OperatorAction::Create { service, draft };
            while at_ms < self.heal_ms {
                self.add_action(at_ms, act, rng);
                at_ms += rng.span(Span::secs(20), Span::secs(240)).as_ms();
                act = match rng.below(4) {
                    0 => OperatorAction::Update { service, tag: at_ms },
                    _ => OperatorAction::Scale { service, replicas: rng.between(1, max) },
                };
            }
        }
        for _ in 0..2 {
            let (at_ms, host) = (rng.between(UP_MS + 1_000, self.heal_ms), rng.below(hosts) as u32);
            self.add_action(at_ms, OperatorAction::QueueDrain { host }, rng);
        }
        self.add_global_service_under_quota();
    }

    /// The quota covers two hosts, and comes second because the service would otherwise be refused. It limits memory, so
    /// that all cores remain for the fair shares.
    fn add_global_service_under_quota(&mut self) {
        const BYTES: u64 = 8 << 20;
        let service = FIRST_SHARING + 7;
        let sharing =
            Some(Box::new(SharingParams { memory_bytes: Some(BYTES), ..SharingParams::default() }));
        let draft = ServiceParams { global: true, sharing, ..ServiceParams::web(1) };
        let change = ShareChange { max_memory_bytes: Some(2 * BYTES), ..ShareChange::default() };
        for (delay_ms, act) in [
            (500, OperatorAction::Create { service, draft }),
            (3_000, OperatorAction::Share { service, change }),
        ] {
            self.steps.push(RunStep {
                at_ms: UP_MS + delay_ms,
                action: StepAction::Operator { on: 0, act },
            });
        }
    }
}
