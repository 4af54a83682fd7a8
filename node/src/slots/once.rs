//! One-shot tasks: services whose restart policy says that what has ended is not begun again (`none`, and `on-failure` after
//! exit 0). People run migrations, mails and cron jobs this way.
//!
//! That a slot's work is done must outlive the node that did it, and so it is written down as for jobs (`completions`). The
//! node goes on claiming the slot as complete while it is there; where nobody does, the record counts, and the slot is nobody's
//! to take. As in Swarm it is done anew for another template (`--force` makes one), and when it is wanted again after the
//! service was scaled down.

use membership::time::Now;

use crate::node::Node;
use crate::slot::{Place, Slot, TaskStatus};
use crate::slots::case::{Case, Condition, Look};
use crate::slots::step::Step;
use crate::spec::{MAX_JOB_SLOTS, ServiceSpec};
use crate::tasks::own_slot::OwnSlot;

/// A record says that the work which is wanted now is done. What is here of the work before is not to be followed by it.
pub(super) fn finished(case: &Case, own: &OwnSlot) -> Vec<Step> {
    let is_past = |task: &TaskStatus| task.template != case.spec.template;
    if own.outcome.as_ref().is_some_and(|outcome| case.is(Condition::Leaving) || is_past(outcome)) {
        vec![Step::Retire]
    } else if !own.is_taken() || own.run.as_ref().is_some_and(|run| is_past(&run.status)) {
        vec![Step::Release("its work is done".into())]
    } else {
        Vec::new()
    }
}

impl Node {
    /// Writes down what has ended for good here, and lets go of what has elsewhere.
    pub(super) fn review_ends(&mut self, look: Look) {
        let Look { service, spec, now } = look;
        if !spec.restart.ends_for_good() {
            return;
        }
        self.record_ends(service, spec, Vec::new(), now);
        for place in self.tasks.places(service.id) {
            if service.finished.contains(place.slot) {
                self.decide_own(look, place, finished);
            }
        }
    }

    /// Whether the end of a task here is the end of its slot. Not where another node has the slot by a better right: what is
    /// found ended after a loss of power may have been taken over since.
    pub(crate) fn ends_service_slot(
        &self,
        place: Place,
        outcome: &TaskStatus,
        spec: &ServiceSpec,
        now: Now,
    ) -> bool {
        let fits = !matches!(place.slot, Slot::Index(index) if u64::from(index) >= MAX_JOB_SLOTS);
        spec.restart.is_final(outcome.state)
            && fits
            && !self.peers.is_settling()
            && !self.may_run_elsewhere(place, now)
            && self.better_claim(place).is_none()
    }
}
