//! All that can be done about one slot, and doing it.

use membership::id::NodeId;
use membership::time::{Instant, Millis, Now};

use crate::node::Node;
use crate::slot::{Epoch, Place};
use crate::slots::case::Look;
use crate::tasks::edit::Edit;

/// What a decision wants done. Texts say why, to whoever looks at the task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Say "I run this slot", in place of a node that still does, if there is one.
    Claim {
        relieves: Option<NodeId>,
    },
    /// Start nothing until the claims of others have had the time to come. Two nodes may each find that a slot is its own turn: of
    /// a service two would serve for a moment, but work that is to be done once would be begun twice.
    LetClaimSettle,
    /// Make a task for the slot.
    Attempt,
    /// Make one that is to follow the task that runs.
    AttemptNext,
    /// Fetch what that one needs.
    Prepare,
    Edit(Edit),
    /// Whether this is said of the task that runs.
    Remark(&'static str, bool),
    /// Stop the present task. No other starts before it is gone.
    Stop(String),
    /// Stop the task that was to follow it.
    StopNext(String),
    /// Stop all of it, and forget the claim.
    Release(String),
    /// The same for every slot of the service.
    ReleaseAll(String),
    /// Forget the claim of work that is done.
    Retire,
    /// Leave the slot to other nodes for a while.
    GiveUp {
        failures: u32,
    },
    /// Another node has taken it: do not take it back at once.
    Yield,
    /// Ask the others for their records, while it is not known what has ended.
    AskWhatEnded,
    /// Look at the service in the next pass.
    LookNext,
    LookAgain(Instant),
}

impl Node {
    pub(super) fn take_step(&mut self, step: Step, look: Look, place: Place) {
        let (service, grace, now) = (look.service, look.spec.stop_grace, look.now);
        match step {
            Step::Claim { relieves } => self.claim(place, relieves, now),
            Step::LetClaimSettle => {
                if self.view.members().other_live(self.me).next().is_some() {
                    let at = now.at + Millis(self.settings.stagger.0 / 2);
                    self.tasks.edit(place, Edit::SettleUntil(at));
                    self.agenda.at(service.id, at);
                }
            }
            Step::Attempt => self.tasks.attempt(place, service, now, &mut self.rng, false),
            Step::AttemptNext => self.tasks.attempt(place, service, now, &mut self.rng, true),
            Step::Prepare => self.tasks.prepare(place, service, now),
            Step::Edit(edit) => self.tasks.edit(place, edit),
            Step::Remark(text, said) => self.tasks.remark(place, text, said),
            Step::Stop(why) => self.tasks.stop(place, now, &why, grace),
            Step::StopNext(why) => self.tasks.stop_next(place, now, &why, grace),
            Step::Release(why) => self.tasks.release(place, now, &why, grace),
            Step::ReleaseAll(why) => self.release_all(service.id, now, &why),
            Step::Retire => self.tasks.retire(place),
            Step::GiveUp { failures } => {
                self.slots.takeovers.give_up(place, failures, &self.settings, now.at)
            }
            Step::Yield => self.slots.takeovers.taken(place, now.at),
            Step::AskWhatEnded => {
                self.knows_what_ended(now);
            }
            Step::LookNext => self.agenda.now([service.id]),
            Step::LookAgain(at) => self.agenda.at(service.id, at),
        }
    }

    fn claim(&mut self, place: Place, relieves: Option<NodeId>, now: Now) {
        let drawn = self.rising_number(now);
        // The last writer term of a replication group may have been another slot's.
        let group = self.view.services().get(place.service).and_then(|it| it.group_of(place.slot));
        let term = group.and_then(|group| group.tenure()).map_or(0, |tenure| tenure.epoch);
        let epoch = Epoch(drawn.max(self.view.claims().highest(place).0.max(term) + 1));
        let rescues = relieves.is_some_and(|node| self.must_let_go(place.service, node));
        self.tasks.hold(place, epoch, now.at, relieves);
        self.tasks.edit(place, Edit::Rescues(rescues));
        // Beside one that serves it is tried in earnest: what failed before must not end it before it begins.
        if relieves.is_none()
            && let Some(failures) = self.slots.takeovers.failures_before(place, now.at)
        {
            self.tasks.edit(place, Edit::Failures(failures));
        }
    }
}
