//! What other rooms may change of a slot that this node claims. They read its fields, and write them only through this.

use membership::id::{ServiceId, TaskId};
use membership::time::{Instant, Millis, Now};

use crate::slot::{Place, TaskState, short_text};
use crate::tasks::Tasks;
use crate::tasks::own_slot::{Farewell, Run, Stage};

/// A change that starts and stops nothing by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Edit {
    /// Its work is to be done anew.
    Reopen,
    /// The attempt that was to follow is the present one.
    PromoteNext,
    /// The attempt that was to follow starts beside the present one.
    QueueNext,
    /// What failed was of another template: the next attempt may start from this time on.
    ForgetFailures(Instant),
    Failures(u32),
    WaitUntil(Instant),
    SettleUntil(Instant),
    RelievesNobody,
    Rescues(bool),
    HandOver,
    /// The claim is this process's own, and not only read from a container.
    ClaimedAnew,
    /// A record says since then that the slot has ended.
    Recorded(Instant),
    /// Whether its volume is still to come, and what is to be said of the data in it.
    Volume {
        lacks: bool,
        remark: Option<String>,
    },
}

impl Tasks {
    pub(crate) fn edit(&mut self, place: Place, edit: Edit) {
        let Some(own) = self.slots.get_mut(&place) else { return };
        match edit {
            Edit::Reopen => (own.outcome, own.failures) = (None, 0),
            Edit::PromoteNext => {
                own.run = own.next.take().map(queued);
                self.changed.insert(place.service);
            }
            Edit::QueueNext => own.next = own.next.take().map(queued),
            Edit::ForgetFailures(at) => {
                own.failures = 0;
                own.failed_at.clear();
                own.not_before = at;
            }
            Edit::Failures(failures) => own.failures = failures,
            Edit::WaitUntil(at) => own.not_before = at,
            Edit::SettleUntil(at) => own.settles_at = Some(at),
            Edit::RelievesNobody => own.relieves = None,
            Edit::Rescues(rescues) => own.rescues = rescues,
            Edit::HandOver => own.hands_over = true,
            Edit::ClaimedAnew => own.restated = false,
            Edit::Recorded(at) => own.recorded = Some(at),
            Edit::Volume { lacks, remark } => {
                own.lacks_volume = lacks;
                for run in own.runs_mut().filter(|run| !run.waits_for_room()) {
                    run.remark.clone_from(&remark);
                }
            }
        }
    }

    /// Stops the present attempt and keeps the claim. No other starts before it is gone.
    pub(crate) fn stop(&mut self, place: Place, now: Now, why: &str, grace: Millis) {
        let Some(own) = self.slots.get_mut(&place) else { return };
        let Some(run) = own.run.take() else { return };
        if !run.is_ahead() {
            own.waits_for = Some(run.id());
            own.last = Some(run.status.clone());
        }
        self.stop_run(place, run, now, why, grace);
    }

    pub(crate) fn stop_next(&mut self, place: Place, now: Now, why: &str, grace: Millis) {
        if let Some(next) = self.slots.get_mut(&place).and_then(|own| own.next.take()) {
            self.stop_run(place, next, now, why, grace);
        }
    }

    /// Says what an attempt waits for that has not been started.
    pub(crate) fn wait_for(&mut self, place: Place, task: TaskId, what: &str, why: &str, now: Now) {
        let Some(run) = self.run_mut(place, task) else { return };
        if run.status.error.as_deref() != Some(why) {
            run.set(TaskState::Assigned, what, now.wall);
            run.status.error = Some(short_text(why));
            self.changed.insert(place.service);
        }
    }

    /// Whether the update of what runs waits for this, which is said of it.
    pub(crate) fn remark(&mut self, place: Place, text: &str, waits: bool) {
        let Some(run) = self.slots.get_mut(&place).and_then(|own| own.run.as_mut()) else {
            return;
        };
        if (run.remark.as_deref() == Some(text)) != waits {
            run.remark = waits.then(|| text.to_owned());
            run.status.error.clone_from(&run.remark);
            self.changed.insert(place.service);
        }
    }

    /// The present attempt of a slot.
    pub(crate) fn run(&self, place: Place) -> Option<&Run> {
        self.slots.get(&place)?.run.as_ref()
    }

    /// What follows from the slots is to be worked out again, for their service has changed.
    pub(crate) fn touch(&mut self) {
        self.slots.touch();
    }

    /// Goes on to speak of a slot that was let go of, or ceases to.
    pub(crate) fn set_farewell(&mut self, place: Place, farewell: Option<Farewell>) {
        match farewell {
            Some(farewell) => self.farewells.insert(place, farewell),
            None => self.farewells.remove(&place),
        };
        self.changed.insert(place.service);
    }

    /// The others keep what this node tells of a removed service no longer than it does.
    pub(crate) fn forget_history(&mut self, service: ServiceId) {
        if self.history.remove(&service).is_some() {
            self.changed.insert(service);
        }
    }
}

/// It waits for its turn, unless it has had it.
fn queued(run: Run) -> Run {
    Run { stage: if run.is_ahead() { Stage::Queued } else { run.stage }, ..run }
}
