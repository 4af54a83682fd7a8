//! One pass over one service: what of it should run here, compared with what does.
//!
//! Planned from scratch each time, from the view, the records and the claims; nothing is remembered
//! but since when a slot has needed somebody. The order of the steps is the order of the promises:
//! first give up what is not this node's any more, then take what is, then see that what is held runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::{Instant, Millis, Now};
use placement::{misplaced, plan};

use crate::desired::services::Service;
use crate::node::Node;
use crate::slot::{Claim, Place, Slot};
use crate::slots::misplaced::is_forbidden;
use crate::spec::{Mode, Partition, ServiceSpec};
use crate::tasks::own_slot::{Run, Stage};
use crate::view::standing::{is_wanted, serves, strongest};
use crate::view::to_placement::request;

/// How soon a decision that had to wait for something without a time is looked at again.
pub(crate) const LOOK_AGAIN: Millis = Millis(200);

impl Node {
    pub(crate) fn look_again(&mut self, service: ServiceId, at: Instant) {
        self.timers.look_again.no_later_than(service, at);
    }

    pub(crate) fn reconcile(&mut self, id: ServiceId, now: Now) {
        // What has ended may have been the last to write one, also where its service is gone.
        self.volumes.stale = true;
        let Some(service) = self.view.services.get(id).cloned() else {
            self.dismiss_all(id, now, "its service was removed");
            self.forget(id);
            self.end_farewells(id, now);
            return;
        };
        if service.shadowed_by.is_some() {
            self.dismiss_all(id, now, "an older service has its name");
            self.end_farewells(id, now);
            return;
        }
        // One that cannot be read was written by a newer shoal, most likely: what runs goes on.
        let Ok(spec) = service.spec.clone() else { return };
        self.end_farewells(id, now);
        self.fence(id, &spec, now);
        match spec.mode {
            Mode::Replicated => self.reconcile_replicated(&service, &spec, now),
            Mode::Global => self.reconcile_global(&service, &spec, now),
            Mode::ReplicatedJob | Mode::GlobalJob => self.reconcile_job(&service, &spec, now),
        }
        for place in self.tasks.places(id) {
            self.ensure_runs(place, &service, &spec, now);
        }
        self.see_to_volumes(&service, &spec, now);
        self.refresh_files(&service, &spec, now);
        // What runs of a job is never replaced: a change is a new execution.
        if !spec.mode.is_job() {
            self.steward(&service, &spec, now);
        }
    }

    /// No node is to run any of it.
    fn dismiss_all(&mut self, id: ServiceId, now: Now, why: &str) {
        let grace = self.grace(id);
        for place in self.tasks.places(id) {
            self.dismiss(place, now, why, grace);
        }
        self.release_all(id, now, why);
    }

    fn release_all(&mut self, id: ServiceId, now: Now, why: &str) {
        let grace = self.grace(id);
        for place in self.tasks.places(id) {
            self.tasks.release(place, now, why, grace);
        }
        for place in self.tasks.kept_places(id) {
            self.tasks.tidy_kept(place);
        }
    }

    fn forget(&mut self, id: ServiceId) {
        self.takeovers.forget_service(id);
        self.stewarding.remove(&id);
        self.excused.remove(&id);
        self.view.claims.forget_service(id);
        self.timers.look_again.forget(id);
        // The others keep what it tells of removed services no longer than this node does.
        if self.tasks.history.remove(&id).is_some() {
            self.tasks.changed.insert(id);
        }
    }

    fn grace(&self, id: ServiceId) -> Millis {
        self.view
            .services
            .get(id)
            .and_then(|s| s.spec.as_ref().ok())
            .map_or(Millis(10_000), |spec| spec.stop_grace)
    }

    /// `fenced`: the smaller side of a partition stops its own after a fixed time.
    fn fence(&mut self, id: ServiceId, spec: &ServiceSpec, now: Now) {
        if spec.partition != Partition::Fenced || self.tasks.places(id).is_empty() {
            return;
        }
        let Some(since) = self.view.minority_since else { return };
        // A process that starts in the smaller part cannot know since when it has been one, and the larger part
        // may be about to take over: it is given little more time than it takes to find the others.
        let at = if self.view.had_majority {
            since + self.settings.fence_after
        } else {
            since + Millis(self.settings.fence_after.0 / 2)
        };
        if now.at < at {
            self.look_again(id, at);
            return;
        }
        let (alive, all) = self.view.members.quorum();
        let why = format!("fenced: only {alive} of {all} members can be reached from here");
        self.release_all(id, now, &why);
    }

    fn reconcile_replicated(&mut self, service: &Service, spec: &ServiceSpec, now: Now) {
        for place in self.tasks.places(service.id) {
            if !is_wanted(spec, place.slot) {
                self.dismiss(place, now, "not wanted any more: scaled down", spec.stop_grace);
            }
        }
        self.give_way(service.id, spec, now);
        self.review_ends(service, spec, now);
        self.leave_forbidden(service, spec, now);
        self.hand_over(service, spec, now);
        self.take_open(service, spec, now);
    }

    /// Drops what somebody else holds better: at once what does not serve yet, and what serves only
    /// when the better one serves too.
    pub(crate) fn give_way(&mut self, id: ServiceId, spec: &ServiceSpec, now: Now) {
        for place in self.tasks.places(id) {
            let better = self.better_claim(place);
            let (in_vain, no_address) = (self.waits_in_vain(place), self.waits_for_address(place));
            let Some(own) = self.tasks.slots.get_mut(&place) else { continue };
            // The end of a job's slot is worth more than any attempt at it.
            if spec.mode.is_job() && own.outcome.is_some() {
                continue;
            }
            let Some((node, claim)) = better else {
                // Nobody is relieved by it any more: it serves, or the other has gone.
                let live = |(n, _): &&(NodeId, Arc<Claim>)| {
                    *n != self.me && self.view.members.holds_claims(*n)
                };
                if own.is_ready() || !self.view.claims.on(place).iter().any(|c| live(&c)) {
                    own.relieves = None;
                }
                continue;
            };
            // What is known of the other may be as old as this node's pause or the other's absence: nothing
            // that serves is stopped for it until it has been asked again.
            let absent_until = self.returned.get(&node).copied().filter(|until| now.at < *until);
            if own.is_ready() && (self.settling.on() || absent_until.is_some()) {
                if let Some(until) = absent_until {
                    self.look_again(id, until);
                }
                continue;
            }
            if own.relieves == Some(node) && serves(&claim) && !in_vain {
                if own.failures == 0 && !no_address {
                    continue;
                }
                let failures = own.failures;
                self.takeovers.give_up(place, failures, &self.settings, now.at);
            }
            // Also where it had not begun to serve: two that take it from each other may never get so far.
            self.takeovers.taken(place, now.at);
            let why = format!("its slot is held by {}", self.node_name(node));
            self.tasks.release(place, now, &why, spec.stop_grace);
        }
    }

    /// This node claimed the slot to relieve another one and has begun nothing yet. Since then what it needs went, a constraint
    /// keeps it from here, or the other one may go on with it: a drain was taken back, say.
    fn waits_in_vain(&self, place: Place) -> bool {
        let Some(own) = self.tasks.slots.get(&place) else { return false };
        let Some(other) = own.relieves else { return false };
        let service = self.view.services.get(place.service);
        own.runs().all(|run| run.stage == Stage::Queued)
            && (!self.has_what_it_needs(place.service)
                || service.is_some_and(|service| is_forbidden(&self.view, service, self.me))
                || own.rescues && !self.must_let_go(place.service, other))
    }

    /// It was claimed to relieve another node, and there is no address left for it here: that is tried again later, and less
    /// and less often, as what failed.
    fn waits_for_address(&self, place: Place) -> bool {
        let own = self.tasks.slots.get(&place).filter(|own| own.relieves.is_some());
        own.and_then(|own| own.run.as_ref())
            .is_some_and(|run| run.stage == Stage::Queued && self.has_no_address_for(&run.recipe))
    }

    /// Another live member's claim on a slot of this node's that stands before its own. What this node
    /// holds counts as it is now, whatever the view has heard of it.
    pub(crate) fn better_claim(&self, place: Place) -> Option<(NodeId, Arc<Claim>)> {
        let Slot::Index(index) = place.slot else { return None };
        let others = || {
            let holders = self.view.claims.on(place).iter();
            holders.filter(|(n, _)| *n != self.me && self.view.members.holds_claims(*n))
        };
        others().next()?;
        let mine = self.tasks.slots.get(&place).and_then(|own| own.claim(place.slot));
        let claims = others().map(|(node, claim)| (*node, claim.as_ref()));
        let claims = claims.chain(mine.as_ref().map(|claim| (self.me, claim)));
        let writer = self.view.standing(place.service).and_then(|standing| standing.writer(index));
        let (node, _) = strongest(place.service, index, claims, &self.view.cluster, writer)?;
        others().find(|(other, _)| *other == node).cloned()
    }

    fn reconcile_global(&mut self, service: &Service, spec: &ServiceSpec, now: Now) {
        let id = service.id;
        let mine = Place { service: id, slot: Slot::Node(self.me) };
        for place in self.tasks.places(id) {
            if place != mine {
                self.tasks.release(place, now, "not wanted any more", spec.stop_grace);
            }
        }
        self.review_ends(service, spec, now);
        let request = request(id, spec);
        if let Some(own) = self.tasks.slots.get(&mine) {
            let over = own.outcome.as_ref().is_some_and(|end| spec.restart.is_final(end.state));
            if let Some(reason) = misplaced(&self.view.cluster, &request, self.me).filter(|_| !over)
            {
                self.tasks.release(mine, now, &format!("this node {reason}"), spec.stop_grace);
            }
        } else if service.finished.contains(mine.slot) {
            // Once, whatever has become of its container.
        } else if !self.may_start_global(spec) || self.tasks.is_undecided(mine) {
            self.look_again(id, now.at + LOOK_AGAIN);
        } else if placement::eligible(&self.view.cluster, &request, self.me).is_ok()
            && self.has_room(mine, spec)
        {
            // A node that does not fit has no slot: nothing is pending there.
            self.claim(mine, None, now);
        }
    }

    fn may_start_global(&self, spec: &ServiceSpec) -> bool {
        let minority = spec.partition != Partition::Available && !self.view.members.has_majority();
        !self.settling.on() && self.leaving.is_none() && !minority
    }

    /// Sees that a slot this node holds runs, and runs what it should.
    fn ensure_runs(&mut self, place: Place, service: &Service, spec: &ServiceSpec, now: Now) {
        let permitted =
            service.rollout.as_ref().is_some_and(|r| r.permits(spec.template, place.slot));
        let Some(own) = self.tasks.slots.get_mut(&place) else { return };
        if let Some(outcome) = &own.outcome {
            // By another restart policy than the one that it ended under it may be followed by another attempt.
            let restart = spec.restart;
            let stands =
                spec.mode.is_job() || restart.max_attempts > 0 || restart.is_final(outcome.state);
            let anew = if outcome.template == spec.template { !stands } else { permitted };
            if !anew {
                return;
            }
            own.outcome = None;
            own.failures = 0;
        }
        if let Some(run) = &own.run {
            if run.stage == Stage::Queued && now.at < own.not_before {
                self.timers.look_again.no_later_than(place.service, own.not_before);
            }
            if self.readdress(place, service, spec, now) {
                return;
            }
            self.replace_outdated(place, service, spec, permitted, now);
            return;
        }
        if let Some(next) = own.next.take_if(|next| next.recipe.template == spec.template) {
            // The old task ended by itself while its successor was being made.
            let stage = if next.is_ahead() { Stage::Queued } else { next.stage };
            own.run = Some(Run { stage, ..next });
            self.tasks.changed.insert(place.service);
            return;
        }
        if own.last.as_ref().is_some_and(|last| last.template != spec.template) {
            // `last` stays until there is a new attempt: without either the slot would have no claim, its
            // steward would count it as done, and somebody else would take it.
            own.failures = 0;
            own.failed_at.clear();
            own.not_before = now.at;
        }
        if own.waits_for.is_some() || now.at < own.not_before {
            return;
        }
        let minority = spec.partition != Partition::Available && !self.view.members.has_majority();
        let unknown = spec.runs_once() && !self.knows_what_ended(now)
            || self.unread.tells_of(place, spec.template, now.at);
        // Somebody takes the slot, or this node lets go of it; until then nothing is begun against a constraint.
        let forbidden = is_forbidden(&self.view, service, self.me);
        let elsewhere = self.may_run_elsewhere(place, now);
        if self.settling.on() || minority || unknown || forbidden || elsewhere {
            if let Some(own) = self.tasks.slots.get_mut(&place) {
                own.not_before = now.at + LOOK_AGAIN;
            }
            return;
        }
        if self.gives_up(place, spec, now) || self.finds_no_room(place, spec, now) {
            return;
        }
        let restated =
            self.tasks.slots.get_mut(&place).map(|own| std::mem::take(&mut own.restated));
        if restated == Some(true) {
            self.claim(place, None, now);
        }
        self.tasks.attempt(place, service, now, &mut self.rng, false);
    }

    /// What had ended, or was being stopped, when this process found it: the slot may have been given to another
    /// node since, and some node has not said yet what it runs. As for what looks like an orphan, see
    /// [`Node::take_open`].
    pub(crate) fn may_run_elsewhere(&self, place: Place, now: Now) -> bool {
        let restated = self.tasks.slots.get(&place).is_some_and(|own| own.restated);
        let shared = matches!(place.slot, Slot::Index(_));
        restated && shared && self.view.members.unheard(self.me, now.at).next().is_some()
    }

    /// What was found after a restart, or is held since the spec asked for less, may be more than this node can
    /// run: what does not run goes back to the others, what does goes on.
    fn finds_no_room(&mut self, place: Place, spec: &ServiceSpec, now: Now) -> bool {
        if self.has_room(place, spec) {
            return false;
        }
        if self.will_have_room(place, spec) {
            if let Some(own) = self.tasks.slots.get_mut(&place) {
                own.not_before = now.at + LOOK_AGAIN;
            }
            return true;
        }
        self.tasks.release(place, now, "this node has no room for it", spec.stop_grace);
        self.dirty.insert(place.service);
        true
    }

    /// A slot that fails here again and again, or whose node is draining, goes back to the others if
    /// one of them could run it.
    fn gives_up(&mut self, place: Place, spec: &ServiceSpec, now: Now) -> bool {
        let Some(own) = self.tasks.slots.get(&place) else { return false };
        let draining = self.view.members.state(self.me) == Some(MemberState::Draining);
        let failures = own.failures;
        // Every `give_up_after` failures, so that a crash loop goes round rather than back and forth.
        // Where the attempts of a job are counted, they are counted in one place. What writes data stays with it.
        let counted = spec.mode.is_job() && spec.restart.max_attempts > 0 || spec.follows.is_some();
        let failing =
            failures > 0 && failures.is_multiple_of(self.settings.give_up_after) && !counted;
        if !failing && !draining {
            return false;
        }
        if !self.others_could_run(place, spec) {
            return false;
        }
        let why =
            if draining { "this node is draining" } else { "it failed here too often in a row" };
        self.takeovers.give_up(place, failures + 1, &self.settings, now.at);
        self.tasks.release(place, now, why, spec.stop_grace);
        self.dirty.insert(place.service);
        true
    }

    /// Whether another node than this one could take the slot.
    pub(crate) fn others_could_run(&self, place: Place, spec: &ServiceSpec) -> bool {
        let Slot::Index(index) = place.slot else { return false };
        let standing = self.view.standing(place.service);
        let mut request = standing.map_or_else(
            || request(place.service, spec),
            |standing| standing.wanted.request.clone(),
        );
        request.passed_over.insert((index, self.me));
        let others = plan(&self.view.cluster, &request, &BTreeMap::new(), &[index]);
        !others.choices.is_empty()
    }
}
