//! The bundles of a random run: services with a volume each, which are added, join and leave bundles while they are updated, scaled and drained.

use super::draw::FIRST_BUNDLED;
use super::{FAULT_FREE_MS, Schedule, UP_MS};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::run::operators::{OperatorAction, ServiceParams};

/// Mostly one bundle. The empty key leaves it.
const KEYS: [&str; 6] = ["shop", "shop", "shop", "shop", "", "blog"];

impl Schedule {
    pub(super) fn draw_bundles(&mut self, rng: &mut SimRng) {
        // The checks take a service's partition policy and its number of copies from its own spec, so all have the same.
        let database =
            ServiceParams { replicas: 1, on_ssd: false, ..ServiceParams::draw_database(rng) };
        let count = rng.between(2, 3);
        // Either a new stack, or one whose services have spread before they join.
        let is_new = rng.per_mille(500);
        for service in FIRST_BUNDLED..FIRST_BUNDLED + count as u32 {
            let key = if is_new { KEYS[0] } else { "" };
            let draft = ServiceParams { bundle: Some(key.into()), ..database.clone() };
            let at_ms = rng.between(UP_MS + 1_000, UP_MS + FAULT_FREE_MS / 2);
            self.add_action(at_ms, OperatorAction::Create { service, draft }, rng);
            if !is_new {
                let act = OperatorAction::Bundle { service, key: KEYS[0].to_owned() };
                let latest_ms = self.heal_ms.min(UP_MS + 3 * FAULT_FREE_MS);
                let at_ms = rng.between(UP_MS + FAULT_FREE_MS, latest_ms);
                self.add_action(at_ms, act, rng);
            }
        }
        let mut at_ms = UP_MS + FAULT_FREE_MS + rng.below(30_000);
        while at_ms < self.heal_ms {
            let service = FIRST_BUNDLED + rng.below(count) as u32;
            let act = match rng.below(20) {
                0..8 => {
                    OperatorAction::Bundle { service, key: KEYS[rng.index(KEYS.len())].to_owned() }
                }
                8..13 => OperatorAction::Update { service, tag: at_ms },
                13..16 => OperatorAction::Scale { service, replicas: rng.between(0, 1) },
                16 => OperatorAction::Remove { service },
                _ => {
                    let host = rng.below(self.hosts.into()) as u32;
                    let until_ms = at_ms + rng.span(Span::secs(5), Span::secs(40)).as_ms();
                    if until_ms < self.heal_ms {
                        self.add_action(until_ms, OperatorAction::Activate { host }, rng);
                    }
                    OperatorAction::Drain { host }
                }
            };
            self.add_action(at_ms, act, rng);
            at_ms += rng.span(Span::ms(1), Span::secs(30)).as_ms();
        }
        // A later deploy adds a service, whose new volume joins volumes that have data.
        if rng.per_mille(500) {
            let draft = ServiceParams { bundle: Some(KEYS[0].into()), ..database };
            let at_ms = rng.between(UP_MS + FAULT_FREE_MS, self.heal_ms);
            let service = FIRST_BUNDLED + count as u32;
            self.add_action(at_ms, OperatorAction::Create { service, draft }, rng);
        }
    }
}
