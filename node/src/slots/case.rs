//! What a decision about one slot may know.
//!
//! A decision is a function of a [`Case`] that returns [steps](super::step). It sees no node: what it needs to know of the host and
//! the cluster it asks as [`Condition`]s. They are asked one by one, for some cost a plan and most decisions end early.

use membership::id::NodeId;
use membership::member::{MemberState, Resources};
use membership::time::{Instant, Millis, Now};

use crate::desired::services::Service;
use crate::node::Node;
use crate::settings::Settings;
use crate::slot::Place;
use crate::slots::misplaced::is_forbidden;
use crate::slots::step::Step;
use crate::spec::{Partition, ServiceSpec};
use crate::tasks::own_slot::OwnSlot;
use crate::view::to_placement::request;

/// How soon a decision that had to wait for something without a time is looked at again.
pub(super) const LOOK_AGAIN: Millis = Millis(200);

/// What may be so of this node, the slot and its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// This node asks its peers before it acts.
    Settling,
    Leaving,
    Draining,
    EngineAway,
    /// The service starts only where more than half of the members are reached, and they are not.
    InMinority,
    /// A constraint keeps the service from this node.
    Forbidden,
    /// Placement would give this node no new replica of the service.
    Ineligible,
    /// A secret, a config or a network of the service cannot be had here.
    LacksWhatItNeeds,
    /// No address is left for the attempt that waits.
    NoAddress,
    /// This node relieves others of as many slots as it starts at once.
    BusyRelieving,
    /// A task that reserves so much does not fit beside what runs and what is being stopped.
    NoRoom(Resources),
    /// Nor will it when that is gone.
    NoRoomLater(Resources),
    OthersCouldRun,
    /// Another live member claims the slot, too.
    OthersClaim,
    /// That node may not go on with what it runs of the service.
    MustLetGo(NodeId),
    /// A container of the slot was to be stopped, and that is decided again.
    Undecided,
    /// The slot was found here after a restart, and some node has not said yet what it runs.
    MayRunElsewhere,
    /// Others may know of ended slots that this node has not heard of.
    DoubtsWhatEnded,
    /// A record that this node cannot take yet says that the slot has ended.
    EndUnread,
    /// The service's rollout lets this slot be replaced.
    Permitted,
    RollingBack,
}

pub(super) struct Case<'a> {
    pub spec: &'a ServiceSpec,
    pub settings: &'a Settings,
    pub at: Instant,
    pub holds: &'a dyn Fn(Condition) -> bool,
}

impl Case<'_> {
    pub(super) fn is(&self, condition: Condition) -> bool {
        (self.holds)(condition)
    }

    pub(super) fn any(&self, conditions: &[Condition]) -> bool {
        conditions.iter().any(|condition| self.is(*condition))
    }

    pub(super) fn has_no_room(&self) -> bool {
        self.is(Condition::NoRoom(self.spec.reservation))
    }

    pub(super) fn look_soon(&self) -> Step {
        Step::LookAgain(self.at + LOOK_AGAIN)
    }
}

/// One look at one service.
#[derive(Clone, Copy)]
pub(super) struct Look<'a> {
    pub service: &'a Service,
    pub spec: &'a ServiceSpec,
    pub now: Now,
}

impl Node {
    /// Asks a decision about a slot, and does what it says. Whether that was anything.
    pub(super) fn decide(
        &mut self,
        look: Look,
        place: Place,
        decision: impl FnOnce(&Self, &Case) -> Vec<Step>,
    ) -> bool {
        let holds = |condition| self.is_so(condition, look, place);
        let case =
            Case { spec: look.spec, settings: &self.settings, at: look.now.at, holds: &holds };
        let steps = decision(self, &case);
        let any = !steps.is_empty();
        for step in steps {
            self.take_step(step, look, place);
        }
        any
    }

    /// The same for a slot that this node claims, if it still does.
    pub(super) fn decide_own(
        &mut self,
        look: Look,
        place: Place,
        decision: impl FnOnce(&Case, &OwnSlot) -> Vec<Step>,
    ) {
        self.decide(look, place, |node, case| {
            node.tasks.slots().get(&place).map(|own| decision(case, own)).unwrap_or_default()
        });
    }

    fn is_so(&self, condition: Condition, look: Look, place: Place) -> bool {
        let Look { service, spec, now } = look;
        let (members, rollout) = (self.view.members(), service.rollout.as_ref());
        match condition {
            Condition::Settling => self.peers.is_settling(),
            Condition::Leaving => self.peers.is_leaving(),
            Condition::Draining => members.state(self.me) == Some(MemberState::Draining),
            Condition::EngineAway => !self.tasks.engine_ok(),
            Condition::InMinority => {
                spec.partition != Partition::Available && !members.has_majority()
            }
            Condition::Forbidden => is_forbidden(&self.view, service, self.me),
            Condition::Ineligible => {
                placement::eligible(self.view.cluster(), &request(service.id, spec), self.me)
                    .is_err()
            }
            Condition::LacksWhatItNeeds => !self.has_what_it_needs(service.id),
            Condition::NoAddress => {
                self.tasks.run(place).is_some_and(|run| self.has_no_address_for(&run.recipe))
            }
            Condition::BusyRelieving => self.reliefs_under_way() >= self.settings.max_starting,
            Condition::NoRoom(each) => !self.has_room(place, spec, each),
            Condition::NoRoomLater(each) => !self.will_have_room(place, spec, each),
            Condition::OthersCouldRun => self.others_could_run(place, spec),
            Condition::OthersClaim => self.other_claims(place).next().is_some(),
            Condition::MustLetGo(node) => self.must_let_go(service.id, node),
            Condition::Undecided => self.tasks.is_undecided(place),
            Condition::MayRunElsewhere => self.may_run_elsewhere(place, now),
            Condition::DoubtsWhatEnded => self.doubts_what_ended(now.at),
            Condition::EndUnread => self.records.has_unread_end(place, spec.template, now.at),
            Condition::Permitted => rollout.is_some_and(|r| r.permits(spec.template, place.slot)),
            Condition::RollingBack => rollout.is_some_and(|r| r.state.is_back()),
        }
    }
}
