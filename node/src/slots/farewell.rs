//! Letting go of a slot because a record says that nobody is to run it: its service was removed, or wants fewer replicas.
//!
//! The word that this node has let go is a fact and travels at once; the record behind it has to reach a disk first. Who heard
//! the one before the other would see a slot that is wanted and that nobody holds, and start it. So the node goes on claiming the
//! slot, as one that is about to vanish, until the others have the record.

use membership::id::ServiceId;
use membership::time::{Millis, Now};

use crate::node::Node;
use crate::slot::{Claim, Phase, Place, Slot, TaskState, TaskStatus};
use crate::tasks::own_slot::Farewell;
use crate::view::standing::is_wanted;

/// After so long it is said no more, whatever the others have: in a busy cluster records are hardly ever equal.
const AT_MOST: Millis = Millis(15_000);
/// How often it is looked whether the others have the record.
const LOOK_EVERY: Millis = Millis(1_000);

/// What is still to be said of a claim that is let go of. Nothing where no other node could take its slot.
pub(super) fn farewell(claim: Claim, alone: bool, now: Now) -> Option<Farewell> {
    if alone || !matches!(claim.slot, Slot::Index(_)) {
        return None;
    }
    let task = TaskStatus {
        state: TaskState::Remove,
        since: now.wall,
        message: String::new(),
        error: None,
        container: None,
        ports: Vec::new(),
        ..claim.task
    };
    let claim = Claim { phase: Phase::Starting, failures: 0, task, ..claim };
    Some(Farewell { claim, until: now.at + AT_MOST })
}

impl Node {
    /// Gives up a slot that no node is to run.
    pub(super) fn dismiss(&mut self, place: Place, now: Now, why: &str, grace: Millis) {
        let claim = self.tasks.slots().get(&place).and_then(|own| own.claim(place.slot));
        self.tasks.release(place, now, why, grace);
        let alone = self.view.members().other_live(self.me).next().is_none();
        if let Some(farewell) = claim.and_then(|claim| farewell(claim, alone, now)) {
            self.tasks.set_farewell(place, Some(farewell));
            self.agenda.at(place.service, now.at + LOOK_EVERY);
        }
    }

    /// Ceases to speak of slots that were let go of, once the others know why or want them again.
    pub(crate) fn end_farewells(&mut self, id: ServiceId, now: Now) {
        let said = self.tasks.farewells_of(id);
        if said.is_empty() {
            return;
        }
        let spec = self.view.services().get(id).and_then(|service| service.active());
        let wanted: Vec<bool> =
            said.iter().map(|place| spec.is_some_and(|spec| is_wanted(spec, place.slot))).collect();
        let known = !self.records.busy() && self.all_have_the_same_records();
        for (place, wanted) in said.into_iter().zip(wanted) {
            let over = |farewell: &Farewell| farewell.until <= now.at;
            if known || wanted || self.tasks.farewells().get(&place).is_some_and(over) {
                self.tasks.set_farewell(place, None);
            } else {
                self.agenda.at(id, now.at + LOOK_EVERY);
            }
        }
    }

    /// Every live member says that it holds what this node holds.
    fn all_have_the_same_records(&self) -> bool {
        let mine = self.view.registers().root();
        let mut others = self.view.members().other_live(self.me);
        others.all(|id| {
            let health = self.view.members().get(id).and_then(|known| known.health.as_ref());
            health.is_some_and(|health| health.root == mine)
        })
    }
}
