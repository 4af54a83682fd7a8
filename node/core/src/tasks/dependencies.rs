//! Failures that are not the task's fault: a database of its stack is waiting for a host or for its data.
//!
//! Docker's CLI does not send `depends_on`, so every service of a stack is assumed to depend on the stack's services with replicated
//! volumes. Without this, an application with `max_attempts` would give up during a long failover and stay down afterwards.

use membership::time::{Instant, Millis};
use shoal_model::slot::{Phase, Slot, SlotId};
use shoal_model::spec::RestartCondition;

use crate::desired::services::Service;
use crate::tasks::Tasks;
use crate::view::View;
use crate::view::occupancy::is_desired;

/// Minimum delay between attempts that are not counted.
const RETRY: Millis = Millis(5_000);

impl Tasks {
    /// Refunds the restart attempts that were just spent while a database was waiting.
    pub(crate) fn refund_attempts(&mut self, view: &View, at: Instant) {
        for slot_id in std::mem::take(&mut self.charged) {
            let Some(service) = view.services().get(slot_id.service) else { continue };
            let condition = service.active().map(|spec| spec.restart.condition);
            if condition.is_none_or(|condition| condition == RestartCondition::Never)
                || !has_waiting_database(view, service)
            {
                continue;
            }
            if let Some(own) = self.slots.get_mut(&slot_id) {
                own.failed_at.pop();
                own.failures = own.failures.saturating_sub(1);
                own.outcome = None;
                own.not_before = own.not_before.max(at + RETRY);
            }
        }
    }
}

fn has_waiting_database(view: &View, service: &Service) -> bool {
    let Some(stack) = service.submitted.stack() else { return false };
    let others = view.services().volume_users().filter(|other| other.id != service.id);
    others.filter(|other| other.submitted.stack() == Some(stack)).any(|other| {
        let Some(spec) = other.active() else { return false };
        let slots = other.writer_terms.keys().map(|index| Slot::Index(*index));
        let mut desired =
            slots.filter(|slot| is_desired(spec, *slot) && !other.finished.contains(*slot));
        desired.any(|slot| is_waiting(view, SlotId { service: other.id, slot }))
    })
}

/// Whether no live member runs the slot and none has seen it fail.
fn is_waiting(view: &View, slot_id: SlotId) -> bool {
    let claims = view.claims().on(slot_id).iter();
    let mut live = claims.filter(|(node, _)| view.members().holds_claims(*node));
    live.all(|(_, claim)| claim.phase == Phase::Starting && claim.failures == 0)
}
