//! Evening load out: a node that came back empty takes over, one by one, what others have too much of.
//!
//! Only where the view has been quiet for a while, and only services that are whole: what a failure needs
//! comes first.
//!
//! A replica whose data follows it must stop before it begins elsewhere. So the emptier host takes nothing there: the one that
//! runs it hands it over, to a host that has the data. All nodes see the same next move, and make one after the other.

use std::collections::BTreeMap;

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::{Instant, Millis, Now};
use placement::{Holder, next_pull, plan};

use crate::node::Node;
use crate::slot::{Place, Slot};
use crate::slots::case::Condition::Undecided;
use crate::slots::case::{Case, Look};
use crate::slots::misplaced::stop_then_release;
use crate::slots::step::Step;
use crate::spec::Mode;
use crate::tasks::edit::Edit;
use crate::tasks::own_slot::OwnSlot;
use crate::view::standing::Standing;

/// Slots that one node takes over at once to even load out.
const AT_ONCE: usize = 2;
/// A replica with data stands still while it moves. It has run for so many times the quiet that evening out waits for.
const SETTLED: u64 = 4;

/// Stops what is to be handed over, and lets go of it once it has stopped.
pub(super) fn hand_over(own: &OwnSlot) -> Vec<Step> {
    if own.hands_over {
        stop_then_release(own, "hands it over to even out load")
    } else {
        Vec::new()
    }
}

/// Takes over the replica that placement would move here. No step where it cannot begin yet: what is being stopped here still takes
/// its room, or what runs here for good.
pub(super) fn pull(case: &Case, from: NodeId) -> Vec<Step> {
    if case.is(Undecided) || case.has_no_room() {
        return Vec::new();
    }
    vec![Step::Claim { relieves: Some(from) }, Step::LookNext]
}

/// Whether a replica with data may be handed over now. It has been the next of this node `since` then, and so many moves of other
/// nodes come `before` it.
pub(super) fn is_due(
    own: &OwnSlot,
    since: Instant,
    before: u64,
    quiet: Millis,
    at: Instant,
) -> bool {
    let running = own.run.as_ref().and_then(|run| run.running_since);
    running.is_some_and(|running| at >= (running + quiet * SETTLED).max(since + quiet * before))
}

impl Node {
    pub(super) fn release_handed_over(&mut self, look: Look) {
        for place in self.tasks.places(look.service.id) {
            let has_companions = self.has_companions_here(look.service, place);
            self.decide_own(look, place, |case, own| match hand_over(own) {
                steps if has_companions && matches!(steps[..], [Step::Release(_)]) => {
                    vec![case.look_soon()]
                }
                steps => steps,
            });
        }
    }

    pub(crate) fn rebalance(&mut self, now: Now) {
        // Nothing has changed since there was nothing to do.
        if self.slots.even_at == Some(self.view.version())
            && !self.slots.takeovers.remembers_failures()
        {
            return;
        }
        let quiet = now.at.since(self.view.members_turned()) >= self.settings.rebalance_after;
        // What a member that is gone said last, that it is settling most likely, stands for ever.
        let calm = self
            .view
            .members()
            .iter()
            .filter(|(_, k)| k.state.holds_claims())
            .all(|(_, k)| k.state != MemberState::Unstable && !k.is_settling());
        let free = self.reliefs_under_way() < AT_ONCE;
        if !quiet || !calm || !free || self.peers.is_settling() || self.peers.is_leaving() {
            return;
        }
        let mut waits = self.hand_over_next(now);
        // The target of the next move may need a standby copy first.
        let spreading = self.view.next_spreading_move(self.me);
        self.agenda.now(spreading.map(|(place, _)| place.service));
        let ids: Vec<ServiceId> = self.view.services().ids().collect();
        for id in ids {
            let Some(standing) = self.view.standing(id) else { continue };
            let wanted = &standing.wanted;
            let moves = wanted.mode == Mode::Replicated && wanted.moves && !wanted.once;
            if !moves || wanted.rolling || !standing.is_whole() {
                continue;
            }
            let held = self.holders(id, standing, now);
            let next = placement::pull(self.view.cluster(), &wanted.request, &held, self.me);
            let Some(next) = next.filter(|_| self.has_what_it_needs(id)) else { continue };
            let place = Place { service: id, slot: Slot::Index(next.slot) };
            if let Some(service) = self.view.services().get(id).cloned()
                && let Some(spec) = service.active()
                && self.decide(Look { service: &service, spec, now }, place, |_, case| {
                    pull(case, next.from)
                })
            {
                return;
            }
            // The other services do not wait for this one.
            waits = true;
        }
        if !waits {
            self.slots.even_at = Some(self.view.version());
        }
    }

    /// Hands a replica over whose data another host has, if that is the next move of all. True while one is still to be made.
    fn hand_over_next(&mut self, now: Now) -> bool {
        // Without one the next host might not be allowed to begin.
        if !self.view.members().has_majority() {
            return false;
        }
        let mut before = 0;
        for id in Vec::from_iter(self.view.services().ids()) {
            let Some(standing) = self.view.standing(id) else { continue };
            let wanted = &standing.wanted;
            // Companions have no volume of their own to place: they move with their owner.
            if wanted.request.volume.is_none() || !wanted.moves || wanted.rolling {
                continue;
            }
            if !standing.is_whole() {
                // Perhaps it is on its way.
                before += 1;
                continue;
            }
            let mut held = self.holders(id, standing, now);
            let next = next_pull(self.view.cluster(), &wanted.request, &held);
            let Some((to, pull)) = next else { continue };
            if pull.from != self.me {
                before += 1;
                continue;
            }
            let place = Place { service: id, slot: Slot::Index(pull.slot) };
            let since = match self.slots.hands_over {
                Some((same, since)) if same == place => since,
                _ => now.at,
            };
            self.slots.hands_over = Some((place, since));
            let quiet = self.settings.rebalance_after;
            let own = self.tasks.slots().get(&place);
            if !own.is_some_and(|own| is_due(own, since, before, quiet, now.at)) {
                return true;
            }
            // It is left to the others, and must not come back.
            let mut cluster = self.view.cluster_for_planning(id);
            cluster.remove_load(self.me, &wanted.request);
            held.remove(&pull.slot);
            let planned = plan(&cluster, &wanted.request, &held, &[pull.slot]);
            let taker = planned.choices.get(&pull.slot).and_then(|candidates| candidates.first());
            if taker != Some(&to) {
                continue;
            }
            if !self.prepare_move(place, now) {
                return true;
            }
            self.tasks.edit(place, Edit::HandOver);
            self.slots.hands_over = None;
            self.agenda.now([id]);
            return true;
        }
        self.slots.hands_over = None;
        false
    }

    fn holders(&self, id: ServiceId, standing: &Standing, now: Now) -> BTreeMap<u32, Holder> {
        let held = standing.best_holders().filter_map(|(slot, node)| {
            let Slot::Index(index) = slot else { return None };
            if standing.is_finished(index) {
                return None;
            }
            // One that failed here is left where it is; another may take its place.
            let place = Place { service: id, slot };
            let settled = self.slots.takeovers.failures_before(place, now.at).is_none();
            Some((index, Holder { node, settled }))
        });
        held.collect()
    }
}
