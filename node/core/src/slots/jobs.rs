//! Jobs: services whose slots each run once to completion.
//!
//! There is no central counter. The desired slots follow from the completion records (`completions`): the lowest
//! `MaxConcurrent` incomplete slots are due, and they are assigned like any other slot. A node that knows of fewer
//! completions considers lower slots due, never different ones, so at most `MaxConcurrent` slots run however much the
//! views differ.
//!
//! A completed slot must not be rerun by a node that has missed the completion. So its claim is kept until the record
//! has spread ([`COMPLETED_CLAIM_TTL`]), a completed claim counts even if its node has died, and after a membership
//! change or partition no job slot is taken over until records were requested from the peers. Two nodes must not start
//! a slot at the same time either, so a claim is published shortly before its task starts.
//!
//! The task starts half a takeover delay after its claim, or later on an overloaded node.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use membership::member::MemberState;
use membership::record::{Key, Kind};
use membership::time::{Millis, Now};
use membership::wire;
use placement::{Refusal, misplaced};
use shoal_model::slot::{Phase, Slot, SlotId, TaskState, TemplateId};
use shoal_model::spec::{MAX_JOB_SLOTS, Mode, ServiceSpec};

use crate::desired::completions;
use crate::desired::completions::{CompletionWriter, Completions, EndedTask, key};
use crate::desired::derived::Derived;
use crate::desired::job::Job;
use crate::desired::services::Service;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::slots::Reconciler;
use crate::slots::context::{Condition, RECHECK_DELAY, ServicePass, SlotContext};
use crate::slots::misplaced::stop_then_release;
use crate::slots::once::completes_service_slot;
use crate::slots::step::Step;
use crate::slots::takeover::take_global;
use crate::tasks::Tasks;
use crate::tasks::edit::SlotEdit;
use crate::tasks::own_slot::OwnSlot;
use crate::view::View;
use crate::view::occupancy::is_desired;

/// How long the claim on a completed slot is kept after the completion is recorded, so that the record reaches every
/// node that could consider the slot open.
const COMPLETED_CLAIM_TTL: Millis = Millis(30_000);

/// Maximum number of records removed at once, well below the capacity of a message.
const MAX_DROP_BATCH: usize = 256;

/// Releases or retires a job slot that should no longer be claimed. `refusal` is the reason why this node may not run
/// it.
pub(super) fn review(
    cx: &SlotContext,
    own: &OwnSlot,
    slot: Slot,
    job: &Job,
    refusal: Option<Refusal>,
) -> Vec<Step> {
    let (desired, ended) = (cx.spec.template, job.ended.contains(slot));
    if let Some(outcome) = &own.outcome {
        let recorded = own.recorded.unwrap_or(cx.at);
        let is_replicated =
            ended && (cx.at >= recorded + COMPLETED_CLAIM_TTL || cx.is(Condition::Leaving));
        return if is_replicated || outcome.template != desired {
            vec![Step::Retire]
        } else if ended {
            vec![
                Step::Edit(SlotEdit::Recorded(recorded)),
                Step::RecheckAt(recorded + COMPLETED_CLAIM_TTL),
            ]
        } else {
            Vec::new()
        };
    }
    if !job.is_due(slot) {
        let reason = if job.is_suspended {
            "the job was suspended"
        } else if cx.spec.job_rules().is_some() && !job.ended.failed.is_empty() {
            "the job has failed"
        } else if ended {
            "its slot has completed"
        } else if job.is_idle {
            "the job was changed, and waits for its schedule"
        } else {
            "no longer needed: scaled down"
        };
        return vec![Step::Release(reason.into())];
    }
    let current = own.run.as_ref().map(|run| run.task_spec.template);
    let current = current.or(own.last.as_ref().map(|last| last.template));
    if current.is_some_and(|template| template != desired) {
        return vec![Step::Release("the job is being executed again".into())];
    }
    refusal.map(|reason| stop_then_release(own, &reason.to_string())).unwrap_or_default()
}

impl Reconciler<'_> {
    pub(super) fn reconcile_job(&mut self, pass: ServicePass) {
        let ServicePass { service, spec, now } = pass;
        let Some(job) = service.job.clone() else { return };
        let failed = self.enforce_job_limits(pass, &job);
        self.record_completions(service, spec, failed, now);
        for slot_id in self.tasks.slot_ids(service.id) {
            let mut refusal = misplaced(
                self.env.view.cluster(),
                &self.env.view.request(service.id, spec),
                self.env.me,
            );
            if refusal.is_some() && !self.may_stop_for_move(pass, slot_id) {
                refusal = None;
            }
            self.decide_own(pass, slot_id, |cx, own| review(cx, own, slot_id.slot, &job, refusal));
        }
        remove_earlier_containers(self.tasks, service.id, spec.template);
        match spec.mode {
            Mode::ReplicatedJob => {
                self.resolve_claim_conflicts(pass);
                self.review_groups(pass);
                self.release_handed_over(pass);
                self.take_open_slots(pass);
            }
            _ => self.claim_global_job_slot(pass, &job),
        }
    }

    /// Claims this node's slot of a global job, which runs on every eligible node that was a member when the job was
    /// executed.
    fn claim_global_job_slot(&mut self, pass: ServicePass, job: &Job) {
        let slot_id = SlotId { service: pass.service.id, slot: Slot::Node(self.env.me) };
        if self.tasks.slots().contains_key(&slot_id)
            || !job.is_due(slot_id.slot)
            || pass.service.body.hold.is_some()
        {
            return;
        }
        let admitted =
            self.env.view.members().get(self.env.me).and_then(|member| member.admission.as_ref());
        if admitted.is_none_or(|admission| admission.since_ms > job.executed.0) {
            return;
        }
        self.decide(pass, slot_id, |_, cx| take_global(cx));
    }

    /// Records the completions on this node and those seen in other nodes' claims.
    pub(crate) fn record_completions(
        &mut self,
        service: &Service,
        spec: &ServiceSpec,
        mut ended: Vec<EndedTask>,
        now: Now,
    ) {
        let is_job = service.job.is_some();
        let local = self.tasks.slot_ids(service.id).into_iter().filter_map(|slot_id| {
            let outcome = self.tasks.slots().get(&slot_id)?.outcome.as_ref()?;
            let counts = is_job
                || completes_service_slot(
                    self.env, self.tasks, self.peers, slot_id, outcome, spec, now,
                );
            (outcome.template == spec.template && counts)
                .then(|| EndedTask { node: self.env.me, status: outcome.clone() })
        });
        ended.extend(local);
        if self.env.view.own_pool().is_some() {
            return;
        }
        ended.extend(restricted_completions(self.env, service, spec));
        ended.retain(|task| !service.ended().contains(task.status.slot));
        if ended.is_empty() {
            return;
        }
        if self.store.busy() {
            self.env.agenda.after_writes(service.id);
            return;
        }
        let registers = self.env.view.registers();
        let writer = CompletionWriter { node: self.env.me, run_id: self.env.run_id };
        // A one-shot service has no executions, so it uses a single record for the template that ran last.
        let key_template = if is_job { spec.template } else { TemplateId::default() };
        let key = key(service.id, writer, key_template);
        let mut body =
            Completions::read_or_empty(&key, registers, service.id, writer, spec.template);
        ended.into_iter().for_each(|task| body.add(task));
        match wire::encode(&body) {
            Ok(bytes) => {
                self.store.write_own_bytes(self.env, self.peers, key, bytes, now);
                if let Some(job) = &service.job {
                    let expired = Completions::obsolete_keys(
                        self.env.view.registers(),
                        service.id,
                        self.env.me,
                        |body| {
                            body.is_obsolete(spec.template) && !job.has_last_run_in(body.template)
                        },
                    );
                    delete_records(self.env, self.peers, self.store, expired, now);
                }
            }
            Err(error) => {
                let text = format!(
                    "the completed tasks of service {} on this node cannot be recorded: {error}; they may run again if this node is lost",
                    service.name()
                );
                self.env.warn(text);
            }
        }
        // Retry in case the disk write fails.
        self.env.agenda.at(service.id, now.at + RECHECK_DELAY * 5);
    }
}

/// The jobs and one-shot services with slots on this node for which a completion record is waiting for the disk.
/// Their tasks must not start until the record is applied.
pub(crate) fn jobs_with_pending_completions(
    env: &mut Env,
    tasks: &Tasks,
    store: &Records,
    now: Now,
) -> BTreeSet<ServiceId> {
    if !store.busy() {
        return BTreeSet::new();
    }
    let owned: BTreeSet<ServiceId> = tasks.slots().keys().map(|slot_id| slot_id.service).collect();
    let ends =
        |id: &ServiceId| env.view.services().get(*id).is_some_and(Service::records_completions);
    let jobs = owned.into_iter().filter(ends);
    let pending: BTreeSet<ServiceId> =
        jobs.filter(|id| store.has_pending(Kind::Completions, &completions::ids(*id))).collect();
    for id in &pending {
        env.agenda.at(*id, now.at + RECHECK_DELAY);
    }
    pending
}

/// Returns the completion of a slot according to another node's claim, even if that node is gone.
pub(crate) fn claimed_completion(
    env: &Env,
    slot_id: SlotId,
    spec: &ServiceSpec,
) -> Option<EndedTask> {
    let ended = |task: &shoal_model::slot::TaskStatus| {
        let done = task.state == TaskState::Complete;
        let is_final = if spec.mode.is_job() { done } else { spec.restart.is_final(task.state) };
        task.template == spec.template && is_final
    };
    let claims = env.view.claims().on(slot_id).iter();
    claims
        .filter(|(node, _)| *node != env.me)
        .find(|(_, claim)| claim.phase == Phase::Complete && ended(&claim.task))
        .map(|(node, claim)| EndedTask { node: *node, status: claim.task.clone() })
}

/// Whether the service's tasks complete on restricted hosts, which cannot record that themselves.
pub(crate) fn has_restricted_completions(service: &Service) -> bool {
    service.pool().is_some() && service.records_completions()
}

/// The completions that restricted hosts claim, if this node is the service's coordinator.
fn restricted_completions(env: &Env, service: &Service, spec: &ServiceSpec) -> Vec<EndedTask> {
    if service.pool().is_none() || env.view.members().coordinator(service.id, None) != Some(env.me)
    {
        return Vec::new();
    }
    let slots = env.view.claims().slots(service.id).map(|(slot, _)| slot);
    let ended = slots.filter_map(|slot| {
        let task = claimed_completion(env, SlotId { service: service.id, slot }, spec)?;
        let exists = match slot {
            Slot::Node(node) => spec.mode.is_global() && node == task.node,
            Slot::Index(index) => {
                let is_due = service.job.as_ref().map(|job| job.is_due(slot));
                u64::from(index) < MAX_JOB_SLOTS && is_due.unwrap_or_else(|| is_desired(spec, slot))
            }
        };
        (exists && task.status.slot == slot).then_some(task)
    });
    ended.collect()
}

/// Removes the retained containers of earlier executions in slots that this node no longer owns.
fn remove_earlier_containers(tasks: &mut Tasks, service: ServiceId, template: TemplateId) {
    for slot_id in tasks.retained_slot_ids(service) {
        let earlier =
            tasks.retained().get(&slot_id).is_some_and(|retained| retained.template != template);
        if earlier && !tasks.slots().contains_key(&slot_id) {
            tasks.remove_retained(slot_id);
        }
    }
}

/// Deletes the completion records of old executions and removed services. Runs only while all members are alive and
/// have the same records, so that no edit that revives the service is still in transit. Only the member with the
/// lowest id does this, because each deletion makes the records differ again.
pub(crate) fn drop_old_completions(env: &Env, peers: &Peers, store: &mut Records, now: Now) {
    let busy = store.busy() || store.is_behind(now.at) && env.view.misses_an_execution();
    if env.view.is_shared() || peers.in_initial_sync() || busy {
        return;
    }
    let own_root = env.view.registers().root();
    for (id, member) in env.view.members().iter().filter(|(_, k)| k.is_member()) {
        let reached = matches!(member.state, MemberState::Alive | MemberState::Draining);
        let agrees = reached && member.health.as_ref().is_some_and(|h| h.root == own_root);
        if id != env.me && (id < env.me || !agrees) {
            return;
        }
    }
    let written = env.view.registers().live(Kind::Completions);
    let old: Vec<Key> = written
        .filter_map(|(_, record)| Some((record.key, Completions::read(record)?)))
        .filter(|(_, body)| is_completion_obsolete(&env.view, body))
        .map(|(key, _)| key)
        .take(MAX_DROP_BATCH)
        .collect();
    delete_records(env, peers, store, old, now);
}

fn delete_records(env: &Env, peers: &Peers, store: &mut Records, keys: Vec<Key>, now: Now) {
    let drafts = keys
        .into_iter()
        .filter_map(|key| store.draft(env, peers, key.kind, key.id, None, now).ok()?);
    let records: Vec<_> = drafts.collect();
    if !records.is_empty() {
        store.push_own(records);
    }
}

fn is_completion_obsolete(view: &View, body: &Completions) -> bool {
    if let Some(service) = view.services().get(body.service) {
        return service.spec.as_ref().is_ok_and(|spec| match spec.mode.is_job() {
            true => {
                body.is_obsolete(spec.template)
                    && !service.job.as_ref().is_some_and(|job| job.has_last_run_in(body.template))
            }
            false => body.template != spec.template,
        });
    }
    // If the register is empty, the service record may not have arrived yet.
    let record = |id: ServiceId| view.registers().get(&Key { kind: Kind::Service, id: id.0 });
    record(body.service).is_some_and(membership::record::Record::is_tombstone)
        || Derived::runs()
            .chain([Derived::Predeploy])
            .any(|kind| record(kind.id(body.service)).is_some())
}
