//! One pass over one service: what of it should run here, compared with what does.
//!
//! Planned from scratch each time, from the view, the records and the claims; nothing is remembered
//! but since when a slot has needed somebody. The order of the steps is the order of the promises:
//! first give up what is not this node's any more, then take what is, then see that what is held runs.

use std::collections::BTreeMap;

use membership::id::ServiceId;
use membership::time::{Millis, Now};
use placement::{misplaced, plan};

use crate::node::Node;
use crate::slot::{Place, Slot};
use crate::slots::attempt::{attempt, reopen};
use crate::slots::case::Look;
use crate::slots::misplaced::leave_global;
use crate::slots::replace::replace;
use crate::slots::step::Step;
use crate::slots::take::take_global;
use crate::spec::{Mode, ServiceSpec};
use crate::view::standing::is_wanted;
use crate::view::to_placement::request;

impl Node {
    /// Returns why the service is to be rolled back, if it is: that is a command.
    pub(crate) fn reconcile(&mut self, id: ServiceId, now: Now) -> Option<String> {
        // What has ended may have been the last to write one, also where its service is gone.
        self.volumes.note_change();
        let Some(service) = self.view.services().get(id).cloned() else {
            self.dismiss_all(id, now, "its service was removed");
            self.forget(id);
            self.end_farewells(id, now);
            return None;
        };
        if service.shadowed_by.is_some() {
            self.dismiss_all(id, now, "an older service has its name");
            self.end_farewells(id, now);
            return None;
        }
        if self.view.is_removed_member(self.me) {
            self.release_all(id, now, "this node was removed from the cluster");
            return None;
        }
        // One that cannot be read was written by a newer shoal, most likely: what runs goes on.
        let spec = service.spec.clone().ok()?;
        self.end_farewells(id, now);
        let look = Look { service: &service, spec: &spec, now };
        self.fence(look);
        match spec.mode {
            Mode::Replicated => self.reconcile_replicated(look),
            Mode::Global => self.reconcile_global(look),
            Mode::ReplicatedJob | Mode::GlobalJob => self.reconcile_job(look),
        }
        for place in self.tasks.places(id) {
            self.ensure_runs(look, place);
        }
        self.gate_companions(look);
        if !service.is_companion() {
            self.see_to_volumes(&service, &spec, now);
        }
        self.refresh_files(&service, &spec, now);
        // What runs of a job is never replaced: a change is a new execution.
        if spec.mode.is_job() { None } else { self.steward(&service, &spec, now) }
    }

    /// No node is to run any of it.
    fn dismiss_all(&mut self, id: ServiceId, now: Now, why: &str) {
        let grace = self.grace(id);
        for place in self.tasks.places(id) {
            self.dismiss(place, now, why, grace);
        }
        self.release_all(id, now, why);
    }

    pub(super) fn release_all(&mut self, id: ServiceId, now: Now, why: &str) {
        let grace = self.grace(id);
        for place in self.tasks.places(id) {
            self.tasks.release(place, now, why, grace);
        }
        for place in self.tasks.kept_places(id) {
            self.tasks.tidy_kept(place);
        }
    }

    fn forget(&mut self, id: ServiceId) {
        self.slots.takeovers.forget_service(id);
        self.slots.stewarding.remove(&id);
        self.slots.excused.remove(&id);
        self.view.forget_claims(id);
        self.agenda.forget(id);
        self.tasks.forget_history(id);
    }

    fn grace(&self, id: ServiceId) -> Millis {
        self.view
            .services()
            .get(id)
            .and_then(|s| s.spec.as_ref().ok())
            .map_or(Millis(10_000), |spec| spec.stop_grace)
    }

    fn reconcile_replicated(&mut self, look: Look) {
        let Look { service, spec, now } = look;
        for place in self.tasks.places(service.id) {
            if !is_wanted(spec, place.slot) {
                self.dismiss(place, now, "not wanted any more: scaled down", spec.stop_grace);
            }
        }
        self.give_way(look);
        self.review_ends(look);
        self.leave_forbidden(look);
        self.review_groups(look);
        self.release_handed_over(look);
        self.take_open(look);
    }

    fn reconcile_global(&mut self, look: Look) {
        let id = look.service.id;
        let mine = Place { service: id, slot: Slot::Node(self.me) };
        for place in self.tasks.places(id).into_iter().filter(|place| *place != mine) {
            self.take_step(Step::Release("not wanted any more".into()), look, place);
        }
        self.review_ends(look);
        if self.tasks.slots().contains_key(&mine) {
            let refusal = misplaced(self.view.cluster(), &request(id, look.spec), self.me);
            self.decide_own(look, mine, |case, own| leave_global(case, own, refusal));
        } else if !look.service.finished.contains(mine.slot) {
            self.decide(look, mine, |_, case| take_global(case));
        }
    }

    /// Sees that a slot this node claims runs, and runs what it should.
    fn ensure_runs(&mut self, look: Look, place: Place) {
        self.tasks.touch();
        self.decide_own(look, place, reopen);
        let trouble = self.tasks.run(place).and_then(|run| self.trouble(&run.addresses));
        self.decide_own(look, place, |case, own| match &own.run {
            _ if own.outcome.is_some() => Vec::new(),
            Some(run) => replace(case, own, run, trouble),
            None => attempt(case, own),
        });
    }

    /// What had ended, or was being stopped, when this process found it: the slot may have been given to another
    /// node since, and some node has not said yet what it runs. As for what looks like an orphan, see
    /// [`Node::take_open`].
    pub(crate) fn may_run_elsewhere(&self, place: Place, now: Now) -> bool {
        let restated = self.tasks.slots().get(&place).is_some_and(|own| own.restated);
        let shared = matches!(place.slot, Slot::Index(_));
        restated && shared && self.view.members().unheard(self.me, now.at).next().is_some()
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
        let others = plan(self.view.cluster(), &request, &BTreeMap::new(), &[index]);
        !others.choices.is_empty()
    }
}
