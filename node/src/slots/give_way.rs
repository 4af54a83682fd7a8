//! Two nodes claim one slot. The one with the lesser claim drops it: at once what does not serve yet, and what serves only when
//! the better one serves too.

use std::sync::Arc;

use membership::id::NodeId;
use membership::time::Instant;

use crate::node::Node;
use crate::slot::{Claim, Phase, Place, Slot};
use crate::slots::case::Condition::{
    Forbidden, LacksWhatItNeeds, MustLetGo, NoAddress, OthersClaim, Settling,
};
use crate::slots::case::{Case, Look};
use crate::slots::step::Step;
use crate::tasks::edit::Edit;
use crate::tasks::own_slot::{OwnSlot, Stage};
use crate::view::standing::{serves, strongest};

/// Another live member whose claim stands before this node's.
#[derive(Clone, Debug)]
pub(super) struct Rival {
    pub node: NodeId,
    pub name: String,
    pub serves: bool,
    /// Its task has ended, and was of another template than the service has now.
    pub ended_outdated: bool,
    /// It was down a moment ago: until then what it said may be old.
    pub doubted_until: Option<Instant>,
}

pub(super) fn give_way(case: &Case, own: &OwnSlot, rival: Option<Rival>) -> Vec<Step> {
    // The end of a job's slot is worth more than any attempt at it.
    if case.spec.mode.is_job() && own.outcome.is_some() {
        return Vec::new();
    }
    let Some(rival) = rival else {
        let over = own.relieves.is_some() && (own.is_ready() || !case.is(OthersClaim));
        return Vec::from_iter(over.then_some(Step::Edit(Edit::RelievesNobody)));
    };
    // What is known of the other may be as old as this node's pause or the other's absence: nothing
    // that serves is stopped for it until it has been asked again.
    if own.is_ready() && (case.is(Settling) || rival.doubted_until.is_some()) {
        return Vec::from_iter(rival.doubted_until.map(Step::LookAgain));
    }
    // Nothing runs there. Once it is updated its claim is the lesser one.
    let is_current = own.run.as_ref().is_some_and(|run| run.recipe.template == case.spec.template);
    if rival.ended_outdated && own.is_ready() && is_current {
        return Vec::new();
    }
    let mut steps = Vec::new();
    if own.relieves == Some(rival.node) && rival.serves && !waits_in_vain(case, own, rival.node) {
        // Without an address it is tried again later, and less and less often, as what failed.
        let queued = own.run.as_ref().is_some_and(|run| run.stage == Stage::Queued);
        if own.failures == 0 && !(queued && case.is(NoAddress)) {
            return steps;
        }
        steps.push(Step::GiveUp { failures: own.failures });
    }
    // Also where it had not begun to serve: two that take it from each other may never get so far.
    steps.extend([Step::Yield, Step::Release(format!("its slot is held by {}", rival.name))]);
    steps
}

/// This node claimed the slot to relieve the other one and has begun nothing yet. Since then what it needs went, a constraint
/// keeps it from here, or the other one may go on with it: a drain was taken back, say.
fn waits_in_vain(case: &Case, own: &OwnSlot, other: NodeId) -> bool {
    own.runs().all(|run| run.stage == Stage::Queued)
        && (case.any(&[LacksWhatItNeeds, Forbidden]) || own.rescues && !case.is(MustLetGo(other)))
}

impl Node {
    pub(super) fn give_way(&mut self, look: Look) {
        for place in self.tasks.places(look.service.id) {
            // A companion stays on whichever host its owner stays on.
            if look.service.is_companion_slot(place.slot) && !look.spec.runs_once() {
                continue;
            }
            let rival = self.better_claim(place).map(|(node, claim)| Rival {
                node,
                name: self.node_name(node),
                serves: serves(&claim),
                ended_outdated: claim.phase == Phase::Complete
                    && claim.task.template != look.spec.template,
                doubted_until: self.peers.doubted_until(node, look.now.at),
            });
            self.decide_own(look, place, |case, own| give_way(case, own, rival));
        }
    }

    /// What other live members claim of a slot.
    pub(super) fn other_claims(&self, place: Place) -> impl Iterator<Item = &(NodeId, Arc<Claim>)> {
        let holders = self.view.claims().on(place).iter();
        holders.filter(|(node, _)| *node != self.me && self.view.members().holds_claims(*node))
    }

    /// Another live member's claim on a slot of this node's that stands before its own. What this node
    /// holds counts as it is now, whatever the view has heard of it.
    pub(crate) fn better_claim(&self, place: Place) -> Option<(NodeId, Arc<Claim>)> {
        let Slot::Index(index) = place.slot else { return None };
        let others = || self.other_claims(place);
        others().next()?;
        let mine = self.tasks.slots().get(&place).and_then(|own| own.claim(place.slot));
        let claims = others().map(|(node, claim)| (*node, claim.as_ref()));
        let claims = claims.chain(mine.as_ref().map(|claim| (self.me, claim)));
        let writer = self.view.standing(place.service).and_then(|standing| standing.writer(index));
        let (node, _) = strongest(place.service, index, claims, self.view.cluster(), writer)?;
        others().find(|(other, _)| *other == node).cloned()
    }
}
