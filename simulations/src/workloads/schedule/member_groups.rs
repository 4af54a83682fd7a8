//! The groups of a random run, and the planned work that operators begin on them through any node, often two at once.

use super::draw::GROUPS;
use super::{FAULT_FREE_MS, RunStep, Schedule, StepAction, UP_MS};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::run::faults::{Fault, Kind};
use crate::run::operators::{Features, OperatorAction, ServiceParams};

impl Schedule {
    pub(super) fn draw_member_groups(&mut self, rng: &mut SimRng) {
        self.member_groups = true;
        let members = self.hosts.min(3);
        for service in GROUPS {
            let draft = ServiceParams {
                is_group: true,
                features: rng.per_mille(400).then_some(Features::Watched),
                health_check: rng.per_mille(500),
                with_log: rng.per_mille(200),
                // A start that fails at random must not pause the update for good.
                update: Some(("stop-first".to_owned(), 1)),
                ..ServiceParams::web(members.into())
            };
            self.add_action(UP_MS + 1_000, OperatorAction::Create { service, draft }, rng);
        }
        let mut at_ms = UP_MS + FAULT_FREE_MS;
        while at_ms < self.heal_ms {
            self.draw_planned_work(at_ms, members, rng);
            if !rng.per_mille(400) {
                at_ms += rng.span(Span::ms(1), Span::secs(45)).as_ms();
            }
        }
    }

    fn draw_planned_work(&mut self, at_ms: u64, members: u32, rng: &mut SimRng) {
        let service = GROUPS[rng.index(GROUPS.len())];
        let host = rng.below(self.hosts.into()) as u32;
        let member = rng.between(1, members.into()) as u32;
        let lasts_ms = rng.span(Span::secs(5), Span::secs(40)).as_ms();
        let act = match rng.below(20) {
            0..6 => OperatorAction::Update { service, tag: at_ms },
            6..11 => {
                if at_ms + lasts_ms < self.heal_ms {
                    self.add_action(at_ms + lasts_ms, OperatorAction::Activate { host }, rng);
                }
                OperatorAction::Drain { host }
            }
            11..14 => {
                let mut hosts = vec![host];
                hosts.extend(rng.per_mille(500).then_some((host + 1) % self.hosts));
                let fault = Fault { kind: Kind::Shutdown, hosts, lasts_ms, amount: 0 };
                return self.steps.push(RunStep { at_ms, action: StepAction::Fault(fault) });
            }
            14..16 => OperatorAction::Scale {
                service,
                replicas: rng.between(1, self.hosts.min(4).into()),
            },
            16..19 => OperatorAction::ReplaceMember { service, member, force: rng.per_mille(500) },
            _ => OperatorAction::SkipMember { service, member },
        };
        self.add_action(at_ms, act, rng);
    }
}
