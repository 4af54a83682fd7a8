//! Jobs: services whose slots each run to their end once, instead of for ever.
//!
//! There is nobody who counts. The slots that are wanted follow from the records of what has ended
//! (`completions`): of those that have not, the lowest `MaxConcurrent` are due, and who takes them is
//! decided as for every other slot. A node that has heard of fewer ends than another wants lower slots,
//! never other ones, so that at most `MaxConcurrent` slots run however much the views differ.
//!
//! What must not happen is that a slot which has ended is run again by somebody who has not heard of it.
//! So the claim on it stands until the record is everywhere ([`SHIELD`]); a claim that tells of an end
//! counts even when its node has died; and after members came, went or were cut off, nothing of a job is
//! taken over before the others were asked for their records. Nor may two begin a slot at the same time:
//! a claim is told a moment before anything is started for it.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use membership::member::MemberState;
use membership::record::{Key, Kind};
use membership::time::{Millis, Now};
use membership::wire;
use placement::{Refusal, misplaced};

use crate::desired::completions;
use crate::desired::completions::{Completions, EndedTask, Writer, key};
use crate::desired::job::Job;
use crate::desired::services::Service;
use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::records::queue::{Batch, Origin};
use crate::slot::{Phase, Place, Slot, TaskState, TemplateId};
use crate::slots::case::{Case, Condition, LOOK_AGAIN, Look};
use crate::slots::misplaced::stop_then_release;
use crate::slots::step::Step;
use crate::slots::take::take_global;
use crate::spec::{Mode, ServiceSpec};
use crate::tasks::edit::Edit;
use crate::tasks::own_slot::OwnSlot;
use crate::view::to_placement::request;

/// How long the claim on a slot that has ended is kept beside the record of it: until the record has
/// come to everybody who could take the slot for an open one.
const SHIELD: Millis = Millis(30_000);

/// So many records are removed at a time, which is far from the most that a message holds.
const DROPPED_AT_ONCE: usize = 256;

/// What is claimed of a job and should not be any more is let go of. `refusal`: why this node may not run it.
pub(super) fn review(
    case: &Case,
    own: &OwnSlot,
    slot: Slot,
    job: &Job,
    refusal: Option<Refusal>,
) -> Vec<Step> {
    let (wanted, ended) = (case.spec.template, job.ended.contains(slot));
    if let Some(outcome) = &own.outcome {
        let recorded = own.recorded.unwrap_or(case.at);
        let known = ended && (case.at >= recorded + SHIELD || case.is(Condition::Leaving));
        return if known || outcome.template != wanted {
            vec![Step::Retire]
        } else if ended {
            vec![Step::Edit(Edit::Recorded(recorded)), Step::LookAgain(recorded + SHIELD)]
        } else {
            Vec::new()
        };
    }
    if !job.wants(slot) {
        let why = if ended { "its work is done" } else { "not wanted any more: scaled down" };
        return vec![Step::Release(why.into())];
    }
    let present = own.run.as_ref().map(|run| run.recipe.template);
    let present = present.or(own.last.as_ref().map(|last| last.template));
    if present.is_some_and(|template| template != wanted) {
        return vec![Step::Release("the job is executed anew".into())];
    }
    refusal.map(|why| stop_then_release(own, &why.to_string())).unwrap_or_default()
}

impl Node {
    /// Jobs, and services whose work ends, that this node holds slots of and of which word that something ended is on its way to the disk: nothing of
    /// them is started before it has been read.
    pub(crate) fn jobs_with_news(&mut self, now: Now) -> BTreeSet<ServiceId> {
        if !self.records.busy() {
            return BTreeSet::new();
        }
        let held: BTreeSet<ServiceId> =
            self.tasks.slots().keys().map(|place| place.service).collect();
        let ends = |id: &ServiceId| self.view.services().get(*id).is_some_and(Service::has_ends);
        let jobs = held.into_iter().filter(ends);
        let with_news: BTreeSet<ServiceId> = jobs
            .filter(|id| self.records.are_on_their_way(Kind::Completions, &completions::ids(*id)))
            .collect();
        for id in &with_news {
            self.agenda.at(*id, now.at + LOOK_AGAIN);
        }
        with_news
    }

    pub(super) fn reconcile_job(&mut self, look: Look) {
        let Look { service, spec, now } = look;
        let Some(job) = service.job.clone() else { return };
        self.record_ends(service, spec, Vec::new(), now);
        for place in self.tasks.places(service.id) {
            let refusal = misplaced(self.view.cluster(), &request(service.id, spec), self.me);
            self.decide_own(look, place, |case, own| review(case, own, place.slot, &job, refusal));
        }
        self.tidy_earlier(service.id, spec.template);
        match spec.mode {
            Mode::ReplicatedJob => {
                self.give_way(look);
                self.review_groups(look);
                self.release_handed_over(look);
                self.take_open(look);
            }
            _ => self.take_own(look, &job),
        }
    }

    /// A global job runs on every node that was there when it was executed and that fits.
    fn take_own(&mut self, look: Look, job: &Job) {
        let place = Place { service: look.service.id, slot: Slot::Node(self.me) };
        if self.tasks.slots().contains_key(&place) || !job.wants(place.slot) {
            return;
        }
        let admitted = self.view.members().get(self.me).and_then(|known| known.admission.as_ref());
        if admitted.is_none_or(|admission| admission.since_ms > job.executed.0) {
            return;
        }
        self.decide(look, place, |_, case| take_global(case));
    }

    /// Somebody's word that the slot has ended, be it that of a node that is gone by now.
    pub(crate) fn witnessed_end(&self, place: Place, spec: &ServiceSpec) -> Option<EndedTask> {
        let ended = |task: &crate::slot::TaskStatus| {
            let done = task.state == TaskState::Complete;
            let over = if spec.mode.is_job() { done } else { spec.restart.is_final(task.state) };
            task.template == spec.template && over
        };
        let claims = self.view.claims().on(place).iter();
        claims
            .filter(|(node, _)| *node != self.me)
            .find(|(_, claim)| claim.phase == Phase::Complete && ended(&claim.task))
            .map(|(node, claim)| EndedTask { node: *node, status: claim.task.clone() })
    }

    /// Writes down what has ended here and what others were heard to have ended.
    pub(crate) fn record_ends(
        &mut self,
        service: &Service,
        spec: &ServiceSpec,
        mut ended: Vec<EndedTask>,
        now: Now,
    ) {
        let is_job = service.job.is_some();
        let here = self.tasks.places(service.id).into_iter().filter_map(|place| {
            let outcome = self.tasks.slots().get(&place)?.outcome.as_ref()?;
            let counts = is_job || self.ends_service_slot(place, outcome, spec, now);
            (outcome.template == spec.template && counts)
                .then(|| EndedTask { node: self.me, status: outcome.clone() })
        });
        ended.extend(here);
        ended.retain(|task| !service.ended().contains(task.status.slot));
        if ended.is_empty() {
            return;
        }
        if self.records.busy() {
            self.agenda.at(service.id, now.at + self.settings.pass_interval);
            return;
        }
        let registers = self.view.registers();
        let writer = Writer { node: self.me, life: self.life };
        // Without executions there is one record, about the template that ran last.
        let under = if is_job { spec.template } else { TemplateId::default() };
        let key = key(service.id, writer, under);
        let mut body = Completions::under(&key, registers, service.id, writer, spec.template);
        ended.into_iter().for_each(|task| body.add(task));
        match wire::encode(&body) {
            Ok(bytes) => {
                self.write_own_bytes(key, bytes, now);
                if is_job {
                    let over = Completions::long_over(
                        self.view.registers(),
                        service.id,
                        self.me,
                        spec.template,
                    );
                    self.remove_own(over, now);
                }
            }
            Err(error) => {
                let text = format!(
                    "what has ended of service {} here cannot be written down: {error}; it may be run again when this node is lost",
                    service.name()
                );
                self.out.push(Effect::Notice(Notice::Warning { text }));
            }
        }
        // A disk that refuses is asked again.
        self.agenda.at(service.id, now.at + LOOK_AGAIN * 5);
    }

    /// Containers that are kept of earlier executions, in slots that this node does not hold now.
    fn tidy_earlier(&mut self, service: ServiceId, template: TemplateId) {
        for place in self.tasks.kept_places(service) {
            let earlier =
                self.tasks.kept().get(&place).is_some_and(|kept| kept.template != template);
            if earlier && !self.tasks.slots().contains_key(&place) {
                self.tasks.tidy_kept(place);
            }
        }
    }

    /// Drops records of executions that are long over and of services that are gone. Only while all members are here
    /// and hold the same, so that no edit that would bring the service back is still on its way. One member does it for
    /// all: each would have to wait until the others hold the same again after the one before.
    pub(crate) fn drop_old_completions(&mut self, now: Now) {
        let busy = self.records.busy() || self.is_behind(now.at);
        if self.view.is_shared() || self.peers.is_settling() || busy {
            return;
        }
        let mine = self.view.registers().root();
        for (id, known) in self.view.members().iter().filter(|(_, k)| k.belongs()) {
            let reached = matches!(known.state, MemberState::Alive | MemberState::Draining);
            let agrees = reached && known.health.as_ref().is_some_and(|h| h.root == mine);
            if id != self.me && (id < self.me || !agrees) {
                return;
            }
        }
        let written = self.view.registers().live(Kind::Completions);
        let old: Vec<Key> = written
            .filter_map(|(_, record)| Some((record.key, Completions::read(record)?)))
            .filter(|(_, body)| self.is_over(body))
            .map(|(key, _)| key)
            .take(DROPPED_AT_ONCE)
            .collect();
        self.remove_own(old, now);
    }

    fn remove_own(&mut self, keys: Vec<Key>, now: Now) {
        let drafts =
            keys.into_iter().filter_map(|key| self.draft(key.kind, key.id, None, now).ok()?);
        let records: Vec<_> = drafts.collect();
        if !records.is_empty() {
            self.records.push(Batch { records, origin: Origin::Own });
        }
    }

    fn is_over(&self, body: &Completions) -> bool {
        if let Some(service) = self.view.services().get(body.service) {
            return service.spec.as_ref().is_ok_and(|spec| match spec.mode.is_job() {
                true => body.is_long_over(spec.template),
                false => body.template != spec.template,
            });
        }
        // Where nothing stands, the service's own record may be yet to come.
        let key = Key { kind: Kind::Service, id: body.service.0 };
        self.view.registers().get(&key).is_some_and(membership::record::Record::is_tombstone)
    }
}
