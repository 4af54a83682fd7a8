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
use shoal_model::reason::Stop;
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
use crate::slots::context::{Condition, RECHECK_DELAY, ServicePass, SlotContext, next_recheck};
use crate::slots::misplaced::stop_then_release;
use crate::slots::once::completes_service_slot;
use crate::slots::step::SlotStep;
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
    own_slot: &OwnSlot,
    slot: Slot,
    job: &Job,
    refusal: Option<Refusal>,
) -> Vec<SlotStep> {
    let desired_template = cx.spec.template;
    // Whether the replicated records, and not only this node, know that the slot has ended.
    let is_recorded = job.ended.contains(slot);
    if let Some(outcome) = &own_slot.outcome {
        let recorded_at = own_slot.recorded.unwrap_or(cx.at);
        // The claim stays until the record has had time to spread, so that no node takes the slot for open.
        let is_replicated = is_recorded
            && (cx.at >= recorded_at + COMPLETED_CLAIM_TTL || cx.is(Condition::Leaving));
        return if is_replicated || outcome.template != desired_template {
            vec![SlotStep::Retire]
        } else if is_recorded {
            vec![
                SlotStep::Edit(SlotEdit::Recorded(recorded_at)),
                SlotStep::RecheckAt(recorded_at + COMPLETED_CLAIM_TTL),
            ]
        } else {
            Vec::new()
        };
    }
    // A migration that is stopped halfway may leave data that neither version can use.
    let may_finish = job.is_cancelled() && !is_recorded && own_slot.is_taken();
    if !job.is_due(slot) && !may_finish {
        let reason = if job.is_suspended {
            Stop::JobSuspended
        } else if job.ended.has_exceeded_deadline()
            || cx.spec.job_rules().is_some() && !job.ended.failed.is_empty()
        {
            Stop::JobFailed
        } else if is_recorded {
            Stop::SlotCompleted
        } else if job.is_cancelled() {
            Stop::JobRolledBack
        } else if job.is_idle {
            Stop::JobChanged
        } else {
            Stop::ScaledDown
        };
        return vec![SlotStep::Release(reason)];
    }
    let local_template = own_slot.run.as_ref().map(|run| run.task_spec.template);
    let local_template = local_template.or(own_slot.last.as_ref().map(|last| last.template));
    if local_template.is_some_and(|template| template != desired_template) {
        return vec![SlotStep::Release(Stop::JobRerun)];
    }
    refusal.map(|refusal| stop_then_release(own_slot, Stop::from(&refusal))).unwrap_or_default()
}

impl Reconciler<'_> {
    pub(super) fn reconcile_job(&mut self, pass: ServicePass) {
        let ServicePass { service, spec, now } = pass;
        let Some(job) = service.job.clone() else { return };
        let failed_tasks = self.enforce_job_limits(pass, &job);
        self.record_completions(service, spec, failed_tasks, now);
        for slot_id in self.tasks.slot_ids(service.id) {
            let mut refusal = misplaced(
                self.env.view.cluster(),
                &self.env.view.request(service.id, spec),
                self.env.me,
            );
            // A misplaced task keeps running until its disruption budgets allow the move.
            if refusal.is_some() && !self.may_stop_for_move(pass, slot_id) {
                refusal = None;
            }
            self.decide_own_slot(pass, slot_id, |cx, own_slot| {
                review(cx, own_slot, slot_id.slot, &job, refusal)
            });
        }
        remove_earlier_containers(self.tasks, service.id, spec.template);
        match spec.mode {
            Mode::ReplicatedJob => {
                self.resolve_claim_conflicts(pass);
                self.review_bundles(pass);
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
        // After a restore, a service is on hold until an operator resumes it.
        if self.tasks.slots().contains_key(&slot_id)
            || !job.is_due(slot_id.slot)
            || pass.service.body.hold.is_some()
        {
            return;
        }
        let admission =
            self.env.view.members().get(self.env.me).and_then(|member| member.admission.as_ref());
        // A node that joined after the job was executed has no slot in it.
        if admission.is_none_or(|admission| admission.since_ms > job.executed.0) {
            return;
        }
        self.decide(pass, slot_id, |_, cx| take_global(cx));
    }

    /// Writes a record of the slots that have completed on this node, and of `ended_tasks`, which the caller has found.
    pub(crate) fn record_completions(
        &mut self,
        service: &Service,
        spec: &ServiceSpec,
        mut ended_tasks: Vec<EndedTask>,
        now: Now,
    ) {
        let is_job = service.job.is_some();
        let local_tasks = self.tasks.slot_ids(service.id).into_iter().filter_map(|slot_id| {
            let outcome = self.tasks.slots().get(&slot_id)?.outcome.as_ref()?;
            let completes_slot = is_job
                || completes_service_slot(
                    self.env, self.tasks, self.peers, slot_id, outcome, spec, now,
                );
            (outcome.template == spec.template && completes_slot)
                .then(|| EndedTask { node: self.env.me, status: outcome.clone() })
        });
        ended_tasks.extend(local_tasks);
        // A restricted host is not trusted to write records. The service's coordinator records its completions from its
        // claims.
        if self.env.view.own_pool().is_some() {
            return;
        }
        ended_tasks.extend(restricted_completions(self.env, service, spec));
        ended_tasks.retain(|task| !service.ended().contains(task.status.slot));
        if ended_tasks.is_empty() {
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
        ended_tasks.into_iter().for_each(|task| body.add(task));
        match wire::encode(&body) {
            Ok(bytes) => {
                self.store.write_own_bytes(self.env, self.peers, key, bytes, now);
                if let Some(job) = &service.job {
                    let obsolete_keys = Completions::obsolete_keys(
                        self.env.view.registers(),
                        service.id,
                        self.env.me,
                        |body| {
                            body.is_obsolete(spec.template) && !job.has_last_run_in(body.template)
                        },
                    );
                    delete_records(self.env, self.peers, self.store, obsolete_keys, now);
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
    let local_services: BTreeSet<ServiceId> =
        tasks.slots().keys().map(|slot_id| slot_id.service).collect();
    let records_completions =
        |id: &ServiceId| env.view.services().get(*id).is_some_and(Service::records_completions);
    let jobs = local_services.into_iter().filter(records_completions);
    let pending_jobs: BTreeSet<ServiceId> =
        jobs.filter(|id| store.has_pending(Kind::Completions, &completions::ids(*id))).collect();
    for id in &pending_jobs {
        env.agenda.at(*id, next_recheck(now.at));
    }
    pending_jobs
}

/// Returns the completion of a slot according to another node's claim, even if that node is gone.
pub(crate) fn claimed_completion(
    env: &Env,
    slot_id: SlotId,
    spec: &ServiceSpec,
) -> Option<EndedTask> {
    let has_completed = |task: &shoal_model::slot::TaskStatus| {
        let is_complete = task.state == TaskState::Complete;
        let is_final =
            if spec.mode.is_job() { is_complete } else { spec.restart.is_final(task.state) };
        task.template == spec.template && is_final
    };
    let claims = env.view.claims().on(slot_id).iter();
    claims
        .filter(|(node, _)| *node != env.me)
        .find(|(_, claim)| claim.phase == Phase::Complete && has_completed(&claim.task))
        .map(|(node, claim)| EndedTask { node: *node, status: claim.task.clone() })
}

/// Whether the service's tasks complete on restricted hosts, which cannot record that themselves.
pub(crate) fn has_restricted_completions(service: &Service) -> bool {
    service.pool().is_some() && service.records_completions()
}

/// The completions that restricted hosts claim, if this node is the service's coordinator.
fn restricted_completions(env: &Env, service: &Service, spec: &ServiceSpec) -> Vec<EndedTask> {
    if service.pool().is_none() || env.view.members().coordinator(service.id) != Some(env.me) {
        return Vec::new();
    }
    let slots = env.view.claims().slots(service.id).map(|(slot, _)| slot);
    let ended_tasks = slots.filter_map(|slot| {
        let task = claimed_completion(env, SlotId { service: service.id, slot }, spec)?;
        // A restricted host is not trusted, so its claim must name a slot that it could have run.
        let is_valid_slot = match slot {
            Slot::Node(node) => spec.mode.is_global() && node == task.node,
            Slot::Index(index) => {
                let is_due = service.job.as_ref().map(|job| job.is_due(slot));
                u64::from(index) < MAX_JOB_SLOTS && is_due.unwrap_or_else(|| is_desired(spec, slot))
            }
        };
        (is_valid_slot && task.status.slot == slot).then_some(task)
    });
    ended_tasks.collect()
}

/// Removes the retained containers of earlier executions in slots that this node no longer owns.
fn remove_earlier_containers(tasks: &mut Tasks, service: ServiceId, template: TemplateId) {
    for slot_id in tasks.retained_slot_ids(service) {
        let is_outdated =
            tasks.retained().get(&slot_id).is_some_and(|retained| retained.template != template);
        if is_outdated && !tasks.slots().contains_key(&slot_id) {
            tasks.remove_retained(slot_id);
        }
    }
}

/// Deletes the completion records of old executions and removed services. Runs only while all members are alive and
/// have the same records, so that no edit that revives the service is still in transit. Only the member with the
/// lowest id does this, because each deletion makes the records differ again.
pub(crate) fn drop_old_completions(env: &Env, peers: &Peers, store: &mut Records, now: Now) {
    let is_busy = store.busy() || store.is_behind(now.at) && env.view.misses_an_execution();
    if env.view.is_shared_in_simulation() || peers.in_initial_sync() || is_busy {
        return;
    }
    // The root is a digest of all of a node's records.
    let own_root = env.view.registers().root();
    for (id, member) in env.view.members().iter().filter(|(_, member)| member.is_member()) {
        let is_reachable = matches!(member.state, MemberState::Alive | MemberState::Draining);
        let has_same_records =
            is_reachable && member.health.as_ref().is_some_and(|health| health.root == own_root);
        if id != env.me && (id < env.me || !has_same_records) {
            return;
        }
    }
    let records = env.view.registers().live(Kind::Completions);
    let obsolete_keys: Vec<Key> = records
        .filter_map(|(_, record)| Some((record.key, Completions::read(record)?)))
        .filter(|(_, body)| is_completion_obsolete(&env.view, body))
        .map(|(key, _)| key)
        .take(MAX_DROP_BATCH)
        .collect();
    delete_records(env, peers, store, obsolete_keys, now);
}

/// Writes a tombstone, a record without a body, for each key.
fn delete_records(env: &Env, peers: &Peers, store: &mut Records, keys: Vec<Key>, now: Now) {
    let drafts = keys
        .into_iter()
        .filter_map(|key| store.draft(env, peers, key.kind, key.id, None, now).ok()?);
    let records: Vec<_> = drafts.collect();
    if !records.is_empty() {
        store.push_own(records);
    }
}

/// Whether the record is about an earlier execution or template, or about a service that no longer exists.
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
