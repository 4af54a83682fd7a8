//! Commands that create, update, roll back and remove services.

use std::sync::Arc;

use membership::id::ServiceId;
use membership::record::{Key, Kind, Record};
use membership::time::{Now, Wall};
use rand::RngExt;
use serde_json::Value;

use crate::commands::autoscaled::{accept_count, keep_count, keep_range};
use crate::commands::drafter::Drafter;
use crate::commands::groups::accept_volumes;
use crate::commands::lifecycle::check_lifecycle;
use crate::commands::namespaces::{ObjectKind, enforce_policy};
use crate::commands::networks::allocate_endpoint;
use crate::commands::pools::accept_pool;
use crate::commands::releases::{self, check_deployment, continued_rollout, require_original};
use crate::commands::sharing::{check_raised_reservation, check_sharing};
use crate::commands::start_conditions::{
    check_start_conditions, first_execution, first_run_notice, is_forced, next_execution,
};
use crate::desired::rollout::{NoopUpdate, Rollout, UPDATING};
use crate::desired::service_records::BODY_VERSION;
use crate::desired::services::{ScaleBody, Service, ServiceBody};
use crate::io::command::{CommandError, CommandErrorKind, Outcome, Reply, done, refused};
use crate::io::{Effect, Notice};
use crate::network::routed::route_warnings;
use crate::records::json_body;
use crate::records::queue::{Batch, Origin};
use crate::slots::misplaced::unsatisfiable_constraints_warning;
use crate::spec::json::JsonText;
use crate::spec::networks::EndpointAllocation;
use crate::spec::registry_auth::{AuthChange, RegistryAuth};
use crate::spec::{Mode, ServiceSpec, labels, scale, with_replicas};
use crate::tasks::placeholders::check_templates;
use crate::view::View;

impl Drafter<'_> {
    pub(super) fn create_service(
        &mut self,
        spec: Value,
        auth: Option<RegistryAuth>,
        document: Option<JsonText>,
        now: Now,
    ) -> Outcome {
        let mut parsed = parse_spec(&self.env.view, &spec)?;
        self.env.view.assets().check(&parsed)?;
        if let Some(other) = self.env.view.services().named(&parsed.name) {
            let text = format!(
                "name conflicts with an existing object: service {} already exists ({})",
                parsed.name, other.id
            );
            return Err(refused(CommandErrorKind::Conflict, text));
        }
        check_start_conditions(&self.env.view, &parsed, now.wall)?;
        check_lifecycle(&self.env.view, &parsed)?;
        check_sharing(&self.env.view, &parsed)?;
        let id = ServiceId(self.env.rng.random());
        let chosen = allocate_endpoint(self.env, id, &mut parsed, &EndpointAllocation::default())?;
        let mut warnings = route_warnings(&self.env.view, id, &parsed);
        warnings.extend(check_deployment(&self.env.view, None, &parsed)?);
        warnings.extend(accept_pool(&self.env.view, None, &parsed)?);
        let volumes = accept_volumes(&self.env.view, id, &parsed, &spec)?;
        warnings.extend(volumes.warnings);
        warnings.extend(
            labels::warnings(&parsed.submitted)
                .into_iter()
                .chain(scale::warning(&parsed.submitted)),
        );
        warnings.extend(accept_count(&self.env.view, &mut parsed, None, &spec)?);
        let created = self.store.stamp(self.env, self.peers, now);
        let job_time = self.job_time(&parsed, now, Wall(created.ms));
        warnings.extend(first_run_notice(&parsed, job_time));
        let body = ServiceBody {
            registry_auth: auth,
            chosen,
            job: first_execution(&parsed, job_time),
            partition: volumes.partition,
            document,
            gates: releases::gates(&self.env.view, None, &parsed, &spec, now.wall),
            ..ServiceBody::new(created, (&spec).into())
        };
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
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
        now: Now,
    ) -> Outcome {
        let old = service.spec.as_ref().ok();
        if let Some(old) = old {
            keep_range(&mut spec, old);
        }
        let mut parsed = parse_spec(&self.env.view, &spec)?;
        self.env.view.assets().check(&parsed)?;
        if parsed.name != service.name() {
            return Err(refused(
                CommandErrorKind::NotSupported,
                "renaming services is not supported",
            ));
        }
        if old.is_some_and(|old| old.mode != parsed.mode) {
            return Err(refused(CommandErrorKind::Invalid, "service mode change is not allowed"));
        }
        check_start_conditions(&self.env.view, &parsed, now.wall)?;
        check_lifecycle(&self.env.view, &parsed)?;
        check_sharing(&self.env.view, &parsed)?;
        let chosen = allocate_endpoint(self.env, service.id, &mut parsed, &service.body.chosen)?;
        let mut warnings = route_warnings(&self.env.view, service.id, &parsed);
        warnings.extend(check_deployment(&self.env.view, Some(service), &parsed)?);
        warnings.extend(
            labels::warnings(&parsed.submitted)
                .into_iter()
                .chain(scale::warning(&parsed.submitted)),
        );
        warnings.extend(accept_count(&self.env.view, &mut parsed, Some(service), &spec)?);
        check_raised_reservation(&self.env.view, service, &parsed)?;
        warnings.extend(unsatisfiable_constraints_warning(
            &self.env.view,
            service.id,
            old,
            &parsed,
        ));
        warnings.extend(accept_pool(&self.env.view, Some(service), &parsed)?);
        let volumes = accept_volumes(&self.env.view, service.id, &parsed, &spec)?;
        warnings.extend(volumes.warnings);
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
        records.extend(self.clear_completions(service, &parsed, now)?);
        let count = old.map_or(0, |old| old.replicas);
        // The replica count has its own register, so compare the specs without it.
        let changed = with_replicas(&spec, count) != service.api_spec.parse();
        if changed && document.is_none() {
            require_own_spec(service)?;
        }
        let current = &service.body;
        let document = document.or_else(|| current.document.clone());
        let is_edited = document != current.document;
        let auth = match auth {
            AuthChange::Keep => current.registry_auth.clone(),
            AuthChange::FromPrevious => current.previous_registry_auth.clone(),
            AuthChange::Set(auth) => auth,
        };
        let scaled = parsed.mode == Mode::Replicated && parsed.replicas != count;
        let retries = releases::has_failed_predeploy(service) && !scaled;
        if changed || retries || is_edited || auth != current.registry_auth {
            // New credentials alone are not a spec change, so the rollback target stays the same.
            let mut body = ServiceBody {
                v: BODY_VERSION,
                spec: (&spec).into(),
                registry_auth: auth,
                chosen,
                partition: volumes.partition,
                document,
                ..current.clone()
            };
            if changed {
                body.previous = Some(service.api_spec.clone());
                body.previous_registry_auth.clone_from(&current.registry_auth);
                releases::set_stable(&self.env.view, service, &mut body);
                let wall = self.job_time(&parsed, now, now.wall);
                body.job = next_execution(service, &parsed, is_forced(service, &parsed), wall);
            }
            if changed || retries {
                body.gates =
                    releases::gates(&self.env.view, Some(service), &parsed, &spec, now.wall);
            }
            records.extend(self.draft(Kind::Service, service.id.0, json_body(&body)?, now)?);
        }
        // Data that is named after its slot must start from contiguous slots, which a later scale-up returns to.
        let closes_gaps = old.is_some_and(|old| !old.gaps.is_empty())
            && parsed.submitted.task_template.has_templated_mounts();
        if scaled || closes_gaps {
            let scale = ScaleBody::manual(parsed.replicas, old.filter(|_| !closes_gaps));
            records.extend(self.draft(Kind::Scale, service.id.0, json_body(&scale)?, now)?);
        }
        if changed && !parsed.mode.is_job() {
            let rolls = old.is_none_or(|old| old.template != parsed.template);
            let rollout = rolls.then(|| Rollout::begin(parsed.template, false, UPDATING, now.wall));
            let rollout = rollout.or_else(|| continued_rollout(&self.env.view, service, now.wall));
            records.extend(self.draft_rollout(service, rollout.as_ref(), now)?);
        }
        if !changed && !scaled && !is_edited {
            records.extend(self.draft_noop_update(service, now)?);
        }
        Ok((records, Reply::Done { warnings }))
    }

    /// A schedule must begin by the clock that its ticks follow.
    fn job_time(&self, spec: &ServiceSpec, now: Now, default: Wall) -> Wall {
        if spec.schedule.is_some() { self.peers.schedule_time(self.env, now) } else { default }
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
            None => None,
        };
        self.draft(Kind::Rollout, service.id.0, body, now)
    }

    /// Records an update that changes nothing. The version must still advance, because clients check it to see that the
    /// update was accepted. As in Swarm, this clears the last rollout's status and restarts a paused rollout.
    fn draft_noop_update(
        &mut self,
        service: &Service,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let taken = Some(self.store.stamp_after(self.env, self.peers, service.stamp, now));
        let running = service.rollout.clone().filter(Rollout::is_running);
        let body = match running.or_else(|| continued_rollout(&self.env.view, service, now.wall)) {
            Some(running) => json_body(&Rollout { noop_update: taken, ..running })?,
            None => json_body(&NoopUpdate { v: 1, noop_update: taken })?,
        };
        self.draft(Kind::Rollout, service.id.0, body, now)
    }

    pub(super) fn rollback_records(
        &mut self,
        service: &Service,
        reason: &str,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let body = releases::rolled_back(&self.env.view, service, now.wall)?;
        let mut parsed = parse_spec(&self.env.view, &body.spec.parse())?;
        self.env.view.assets().check(&parsed)?;
        let chosen = allocate_endpoint(self.env, service.id, &mut parsed, &service.body.chosen)?;
        accept_pool(&self.env.view, Some(service), &parsed)?;
        keep_count(&mut parsed, service, body.previous.is_none());
        let job = next_execution(service, &parsed, false, self.job_time(&parsed, now, now.wall));
        let body = ServiceBody { chosen, job, ..body };
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
        records.extend(self.clear_completions(service, &parsed, now)?);
        records.extend(self.draft(Kind::Service, service.id.0, json_body(&body)?, now)?);
        if parsed.mode == Mode::Replicated {
            let scale = ScaleBody::manual(parsed.replicas, service.spec.as_ref().ok());
            records.extend(self.draft(Kind::Scale, service.id.0, json_body(&scale)?, now)?);
        }
        if parsed.mode.is_job() {
            return Ok(records);
        }
        let rollout = Rollout::begin(parsed.template, true, reason, now.wall);
        records.extend(self.draft_rollout(service, Some(&rollout), now)?);
        Ok(records)
    }

    pub(super) fn remove_service(&mut self, id: ServiceId, now: Now) -> Outcome {
        let Some(service) = self.env.view.services().get(id) else {
            return Err(refused(CommandErrorKind::NotFound, format!("service {id} not found")));
        };
        require_original(&self.env.view, service)?;
        let mut records = Vec::new();
        for kind in [Kind::Service, Kind::Scale, Kind::Rollout] {
            let key = Key { kind, id: id.0 };
            if self.env.view.registers().get(&key).is_some_and(|r| !r.is_tombstone()) {
                records.extend(self.draft(kind, id.0, None, now)?);
            }
        }
        Ok((records, done()))
    }

    /// Rolls a service back automatically. The coordinator calls this after too many task failures.
    pub(crate) fn roll_back(&mut self, id: ServiceId, reason: &str, now: Now) {
        let Some(service) = self.env.view.services().snapshot(id) else { return };
        match self.rollback_records(&service, reason, now) {
            Ok(records) => self.store.push(Batch { records, origin: Origin::Own }),
            Err(error) => {
                let text =
                    format!("service {}: automatic rollback failed: {error}", service.name());
                self.env.out.push(Effect::Notice(Notice::Warning { text }));
            }
        }
    }
}

pub(super) fn service_at(
    view: &View,
    id: ServiceId,
    version: u64,
) -> Result<Arc<Service>, CommandError> {
    let service = view
        .services()
        .snapshot(id)
        .ok_or_else(|| refused(CommandErrorKind::NotFound, format!("service {id} not found")))?;
    require_original(view, &service)?;
    if service.version() != version {
        return Err(refused(CommandErrorKind::OutOfSequence, "update out of sequence"));
    }
    Ok(service)
}

/// Refuses a change to a spec that was translated from a document, because the two would disagree.
pub(super) fn require_own_spec(service: &Service) -> Result<(), CommandError> {
    if service.body.document.is_none() {
        return Ok(());
    }
    let text =
        format!("service {} was created through another API: change it there", service.name());
    Err(refused(CommandErrorKind::Conflict, text))
}

fn parse_spec(view: &View, spec: &Value) -> Result<ServiceSpec, CommandError> {
    check_templates(spec).map_err(|e| refused(CommandErrorKind::Invalid, e.to_string()))?;
    let parsed = ServiceSpec::parse(spec)?;
    parsed.check_single_writer()?;
    enforce_policy(view, ObjectKind::Service, spec)?;
    Ok(parsed)
}
