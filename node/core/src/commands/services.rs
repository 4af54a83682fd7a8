//! Commands that create, update, roll back and remove services.

use std::sync::Arc;

use membership::id::ServiceId;
use membership::record::{Key, Kind, Record};
use membership::time::{Now, Wall};
use rand::RngExt;
use serde_json::Value;
use shoal_model::images::registry_of;
use shoal_model::io::command::{
    CommandError, Outcome, Reply, conflict, done, not_found, require_version,
};
use shoal_model::spec::json::JsonText;
use shoal_model::spec::registry_auth::{AuthChange, RegistryAuth};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{Mode, ServiceSpec, with_replicas};

use crate::commands::admission::{Admitted, Operation, admit};
use crate::commands::autoscaled::keep_range;
use crate::commands::bundle_label::keep_bundle;
use crate::commands::drafter::Drafter;
use crate::commands::gates::{self, continued_rollout, require_original};
use crate::commands::holds::follow_hold_label;
use crate::commands::start_conditions::{
    first_execution, first_run_notice, is_forced, next_execution,
};
use crate::desired::rollout::{NoopUpdate, Rollout, RolloutState, UPDATING};
use crate::desired::service_records::BODY_VERSION;
use crate::desired::services::{ScaleBody, Service, ServiceBody};
use crate::desired::skipped_members::{self, has_record};
use crate::records::json_body;
use crate::view::View;

/// Whether an update leads to a new version, or returns to one that has run before and needs no gate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Back,
}

impl Drafter<'_> {
    pub(super) fn create_service(
        &mut self,
        spec: Value,
        auth: Option<RegistryAuth>,
        document: Option<JsonText>,
        now: Now,
    ) -> Outcome {
        let id = ServiceId(self.env.rng.random());
        let Admitted { parsed, chosen, partition, mut warnings } =
            admit(&mut self.env.view, Operation::Create(id), &spec, now.wall)?;
        let created = self.store.stamp(self.env, self.peers, now);
        let job_time = self.job_time(&parsed, now, Wall(created.ms));
        warnings.extend(first_run_notice(&parsed, job_time));
        let body = ServiceBody {
            registry_auth: auth,
            chosen,
            job: first_execution(&parsed, job_time),
            partition,
            document,
            gates: gates::gates(&self.env.view, None, &parsed, &spec, now.wall),
            hold: follow_hold_label(None, &parsed.submitted),
            ..ServiceBody::new(created, (&spec).into())
        };
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
        records.extend(self.confirm_unplanned_ports(None, &parsed, now)?);
        records.extend(self.draft(Kind::Service, id.0, json_body(&body)?, now)?);
        if parsed.mode == Mode::Replicated {
            let scale = ScaleBody::manual(parsed.replicas, None);
            records.extend(self.draft(Kind::Scale, id.0, json_body(&scale)?, now)?);
        }
        Ok((records, Reply::Created { id, warnings }))
    }

    /// Updates the spec, the replica count, or both. They are separate registers, so that a deploy never conflicts with
    /// the autoscaler.
    pub(super) fn update_service(
        &mut self,
        service: &Service,
        mut spec: Value,
        auth: AuthChange,
        document: Option<JsonText>,
        direction: Direction,
        now: Now,
    ) -> Outcome {
        keep_bundle(&mut spec, service);
        // A return to the spec that the service already has can only bring new credentials.
        if let (Direction::Back, AuthChange::Set(auth)) = (direction, &auth)
            && spec == service.api_spec.parse()
        {
            return self.store_credentials(service, auth.as_ref(), now);
        }
        let old = service.spec.as_ref().ok();
        if let Some(old) = old {
            keep_range(&mut spec, old);
        }
        let Admitted { parsed, chosen, partition, mut warnings } =
            admit(&mut self.env.view, Operation::Update(service), &spec, now.wall)?;
        let hold = follow_hold_label(Some(service), &parsed.submitted);
        if hold.is_some() {
            warnings.extend(service.describe_hold());
        }
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
        records.extend(self.clear_completions(service, &parsed, now)?);
        // A failed deploy goes back without asking anyone.
        if direction == Direction::Forward {
            records.extend(self.confirm_unplanned_ports(Some(service), &parsed, now)?);
        }
        let count = old.map_or(0, |old| old.replicas);
        // The replica count has its own register, so compare the specs without it.
        let changed = with_replicas(&spec, count) != service.api_spec.parse();
        if changed && document.is_none() {
            require_own_spec(service)?;
        }
        let current = &service.body;
        let document = document.or_else(|| current.document.clone());
        // The document is the object of another API, such as a Kubernetes manifest, from which the spec was translated.
        let is_edited = document != current.document;
        let auth = match auth {
            AuthChange::Keep => current.registry_auth.clone(),
            AuthChange::FromPrevious => current.previous_registry_auth.clone(),
            AuthChange::Set(auth) => auth,
        };
        let scaled = parsed.mode == Mode::Replicated && parsed.replicas != count;
        let is_forward = direction == Direction::Forward;
        warnings.retain(|text| is_forward || *text != gates::promotion_warning(service.name()));
        // Repeating an update runs its failed predeploy job again. Scaling does not.
        let retries = is_forward && gates::has_failed_predeploy(service) && !scaled;
        // Tasks are replaced only if the template, the part of the spec that defines them, has changed.
        let rolls = old.is_none_or(|old| old.template != parsed.template);
        let is_stored = changed || retries || is_edited || auth != current.registry_auth;
        if is_stored {
            // New credentials alone are not a spec change, so the rollback target stays the same.
            let mut body = ServiceBody {
                v: BODY_VERSION,
                spec: (&spec).into(),
                registry_auth: auth,
                chosen,
                partition,
                document,
                hold,
                ..current.clone()
            };
            if changed {
                gates::keep_versions(&self.env.view, service, &mut body, now.wall);
                let wall = self.job_time(&parsed, now, now.wall);
                body.job = next_execution(
                    &self.env.view,
                    service,
                    &parsed,
                    is_forced(service, &parsed),
                    wall,
                );
            }
            // The gates are the predeploy job and the canary. A new version must pass them, and a return to an old one
            // skips them.
            if is_forward && (changed || retries) {
                body.gates = gates::gates(&self.env.view, Some(service), &parsed, &spec, now.wall);
                gates::forget_stopped_version(service, &mut body);
            } else if changed && rolls {
                gates::open_gates(service, &mut body);
            }
            if body.registry_auth != current.registry_auth {
                renew_earlier_credentials(&mut body);
            }
            records.extend(self.draft(Kind::Service, service.id.0, json_body(&body)?, now)?);
        }
        // Gaps are slot numbers that the autoscaler has left unused. Data that is named after its slot must start from
        // contiguous slots, which a later scale-up returns to.
        let closes_gaps = old.is_some_and(|old| !old.gaps.is_empty())
            && parsed.submitted.task_template.has_templated_mounts();
        if scaled || closes_gaps {
            let scale = ScaleBody::manual(parsed.replicas, old.filter(|_| !closes_gaps));
            records.extend(self.draft(Kind::Scale, service.id.0, json_body(&scale)?, now)?);
        }
        if changed && !parsed.mode.is_job() {
            let message = if is_forward { UPDATING } else { "rollback to an earlier release" };
            let rollout =
                rolls.then(|| Rollout::begin(parsed.template, !is_forward, message, now.wall));
            let rollout = rollout.or_else(|| continued_rollout(&self.env.view, service, now.wall));
            records.extend(self.draft_rollout(service, rollout.as_ref(), now)?);
        }
        if !changed && (!scaled && !is_edited || is_stored && service.has_cleared_rollout()) {
            records.extend(self.draft_noop_update(service, now)?);
        }
        Ok((records, Reply::Done { warnings }))
    }

    /// Handles a return to the current spec, which changes only the credentials. Unlike an update that changes nothing, it neither
    /// restarts a paused rollout nor repeats a failed predeploy job.
    fn store_credentials(
        &mut self,
        service: &Service,
        auth: Option<&RegistryAuth>,
        now: Now,
    ) -> Outcome {
        let mut body = service.body.clone();
        if body.registry_auth.as_ref() == auth {
            return Ok((Vec::new(), done()));
        }
        body.registry_auth = auth.cloned();
        renew_earlier_credentials(&mut body);
        Ok((self.draft_hold(service, &body, now)?, done()))
    }

    /// A schedule or a deadline must begin by the clock that it follows.
    fn job_time(&self, spec: &ServiceSpec, now: Now, default: Wall) -> Wall {
        if spec.schedule.is_some() || spec.job_rules().is_some() {
            self.peers.schedule_time(self.env, now)
        } else {
            default
        }
    }

    /// Drafts a new rollout. Without one, deletes the last finished rollout, whose status does not apply to the new
    /// spec.
    fn draft_rollout(
        &mut self,
        service: &Service,
        rollout: Option<&Rollout>,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let body = match rollout {
            Some(rollout) => json_body(rollout)?,
            None if service.rollout.as_ref().is_none_or(Rollout::is_running) => return Ok(None),
            // The status is cleared, but the record must still say that this template's update had paused.
            None if service.paused.is_some() => json_body(&NoopUpdate::of(service, None))?,
            None => None,
        };
        self.draft(Kind::Rollout, service.id.0, body, now)
    }

    /// Records an update that changes nothing. The version must still advance, because clients check it to see that the
    /// update was accepted. As in Swarm, this clears the last rollout's status and restarts a paused rollout.
    pub(super) fn draft_noop_update(
        &mut self,
        service: &Service,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let taken = Some(self.store.stamp_after(self.env, self.peers, service.stamp, now));
        let running = service.rollout.clone().filter(Rollout::is_running);
        let body = match running.or_else(|| continued_rollout(&self.env.view, service, now.wall)) {
            Some(running) => json_body(&Rollout { noop_update: taken, ..running })?,
            None => json_body(&NoopUpdate::of(service, taken))?,
        };
        self.draft(Kind::Rollout, service.id.0, body, now)
    }

    pub(super) fn rollback_service(
        &mut self,
        service: &Service,
        reason: &str,
        now: Now,
    ) -> Outcome {
        // An update with a predeploy job or a canary is abandoned if it is rolled back before it has become the stable
        // version.
        let is_abandoned = gates::is_abandoned(&self.env.view, service);
        let body = gates::rolled_back(&self.env.view, service, now.wall)?;
        let operation = Operation::Rollback { service, is_abandoned };
        let Admitted { parsed, chosen, partition, warnings } =
            admit(&mut self.env.view, operation, &body.spec.parse(), now.wall)?;
        let job = next_execution(
            &self.env.view,
            service,
            &parsed,
            false,
            self.job_time(&parsed, now, now.wall),
        );
        let body = ServiceBody { chosen, job, partition, ..body };
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
        records.extend(self.clear_completions(service, &parsed, now)?);
        records.extend(self.draft(Kind::Service, service.id.0, json_body(&body)?, now)?);
        if parsed.mode == Mode::Replicated {
            let scale = ScaleBody::manual(parsed.replicas, service.spec.as_ref().ok());
            records.extend(self.draft(Kind::Scale, service.id.0, json_body(&scale)?, now)?);
        }
        if !parsed.mode.is_job() {
            let rollout = Rollout::begin(parsed.template, true, reason, now.wall);
            records.extend(self.draft_rollout(service, Some(&rollout), now)?);
        }
        Ok((records, Reply::Done { warnings }))
    }

    pub(super) fn remove_service(&mut self, id: ServiceId, now: Now) -> Outcome {
        let Some(service) = self.env.view.services().get(id) else {
            return Err(not_found(format!("service {id} not found")));
        };
        require_original(&self.env.view, service)?;
        let stack = service.submitted.stack().map(str::to_owned);
        let registers = self.env.view.registers();
        // The records with which an operator skipped members of a group are deleted with the service.
        let skipped = service.group_members().filter(|member| has_record(registers, *member));
        let skips = skipped.map(|member| skipped_members::key_of(member).delete()).collect();
        let mut records = self.draft_all(skips, now)?;
        if let Some(stack) = stack {
            records.extend(self.forget_releases_with(id, &stack, now)?);
            records.extend(self.forget_maintenance_page_with(id, &stack, now)?);
            records.extend(self.forget_confirmed_ports_with(id, &stack, now)?);
        }
        for kind in [Kind::Service, Kind::Scale, Kind::Rollout] {
            let key = Key { kind, id: id.0 };
            if self.env.view.registers().get(&key).is_some_and(|r| !r.is_tombstone()) {
                records.extend(self.draft(kind, id.0, None, now)?);
            }
        }
        Ok((records, done()))
    }

    /// Rolls a service back after a failed update, or pauses the update if the previous spec is refused.
    pub(crate) fn roll_back(&mut self, id: ServiceId, cause: &str, now: Now) {
        let Some(service) = self.env.view.services().snapshot(id) else { return };
        match self.rollback_service(&service, &format!("update rolled back{cause}"), now) {
            Ok((records, _)) => self.store.push_own(records),
            Err(error) => {
                let Some(rollout) = service.rollout.clone() else { return };
                let message = format!("update paused{cause}. Its rollback was refused: {error}");
                let paused = Rollout { state: RolloutState::Paused, message, ..rollout };
                self.store.write_own(self.env, self.peers, Kind::Rollout, id.0, &paused, now);
            }
        }
    }
}

/// Returns the service that a command may change: it is not derived from another, and still has the `version` that the
/// client read.
pub(super) fn service_at(
    view: &View,
    id: ServiceId,
    version: u64,
) -> Result<Arc<Service>, CommandError> {
    let service =
        view.services().snapshot(id).ok_or_else(|| not_found(format!("service {id} not found")))?;
    require_original(view, &service)?;
    require_version(service.version(), version)?;
    Ok(service)
}

/// Gives new credentials to the earlier versions that use the same registry, so that a rollback does not bring back expired ones.
fn renew_earlier_credentials(body: &mut ServiceBody) {
    let Some(auth) = &body.registry_auth else { return };
    let image = |spec: &JsonText| SubmittedSpec::of(&spec.parse()).container().image.clone();
    let current = image(&body.spec);
    let stable = body.stable.as_ref().and_then(|stable| stable.spec.as_ref());
    for (spec, stored) in [
        (body.previous.as_ref(), &mut body.previous_registry_auth),
        (stable, &mut body.stable_registry_auth),
    ] {
        if spec.is_some_and(|spec| registry_of(&image(spec)) == registry_of(&current)) {
            *stored = Some(auth.clone());
        }
    }
}

/// Refuses a change to a spec that was translated from a document, because the two would disagree.
pub(super) fn require_own_spec(service: &Service) -> Result<(), CommandError> {
    if service.body.document.is_none() {
        return Ok(());
    }
    let text =
        format!("service {} was created through another API: change it there", service.name());
    Err(conflict(text))
}
