//! Operator commands. Each is validated against this node's view, turned into records, and acknowledged once they are
//! durable.

pub(crate) mod assets;
mod autoscaled;
mod conflict_copies;
mod groups;
pub(crate) mod join_policy;
pub(crate) mod leave;
mod maintenance;
pub(crate) mod networks;
mod ranges;
mod reinstalled;
pub(crate) mod rerun;
mod shutdown;
pub(crate) mod volumes;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use membership::feature::Feature;
use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::record::{Key, Kind, Record};
use membership::time::{Instant, Now};
use rand::RngExt;
use serde_json::Value;

use crate::desired::conflict_copies::ConflictCopyRecord;
use crate::desired::rollout::{NoopUpdate, Rollout};
use crate::desired::services::{BODY_VERSION, JobBody, ScaleBody, Service, ServiceBody};
use crate::desired::writer_terms::WriterTerm;
use crate::io::command::{Command, CommandError, CommandErrorKind, Outcome, Reply, done, refused};
use crate::io::{CommandId, Effect, JoinPolicy, Notice};
use crate::node::Node;
use crate::records::queue::{Batch, Origin};
use crate::spec::files::AssetKind;
use crate::spec::networks::EndpointAllocation;
use crate::spec::registry_auth::{AuthChange, RegistryAuth};
use crate::spec::{Mode, ServiceSpec, labels, scale, with_replicas};
use crate::tasks::placeholders::check_templates;
use crate::view::members::{Admission, NodeSettings};

/// Capacity of the command queue. When it is full, further commands are rejected as busy.
const MAX_WAITING_COMMANDS: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct CommandState {
    waiting: VecDeque<(CommandId, Command)>,
    leave: Option<leave::PendingLeave>,
    shutdown: Option<shutdown::Shutdown>,
    /// The join policy last sent to the driver.
    join_policy: Option<JoinPolicy>,
}

impl CommandState {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        let leave = self.leave.as_ref().map(|leave| leave.poll_at);
        leave.into_iter().chain(self.shutdown.as_ref().map(|it| it.notify_at)).min()
    }
}

impl Node {
    /// Queues a command. Commands run one at a time, so that each is validated against the result of the previous one.
    pub(crate) fn on_command(&mut self, id: CommandId, command: Command) {
        if self.commands.waiting.len() >= MAX_WAITING_COMMANDS {
            let text = format!(
                "{MAX_WAITING_COMMANDS} commands are already queued: nothing was changed; try again in a moment"
            );
            self.out.push(Effect::Reply { id, result: Err(refused(CommandErrorKind::Busy, text)) });
            return;
        }
        self.commands.waiting.push_back((id, command));
    }

    /// Executes the next queued command. Returns `false` if the queue is empty.
    pub(crate) fn execute_next(&mut self, now: Now) -> bool {
        let Some((id, command)) = self.commands.waiting.pop_front() else { return false };
        self.execute(id, command, now);
        true
    }

    fn execute(&mut self, id: CommandId, command: Command, now: Now) {
        if command == Command::Leave {
            self.begin_leave(id, now);
            return;
        }
        let affected = affected_keys(&command);
        match self.draft_command(command, now) {
            Err(error) => self.out.push(Effect::Reply { id, result: Err(error) }),
            Ok((mut records, reply)) => {
                // Records that the command leaves unchanged may not be on a second disk yet. Replicate them too before
                // acknowledging.
                let changed: BTreeSet<Key> = records.iter().map(|record| record.key).collect();
                let unchanged = affected.into_iter().filter(|key| !changed.contains(key));
                records
                    .extend(unchanged.filter_map(|key| self.view.registers().get(&key)).cloned());
                if records.is_empty() {
                    self.out.push(Effect::Reply { id, result: Ok(reply) });
                    return;
                }
                self.records.push(Batch { records, origin: Origin::Command { id, reply } });
            }
        }
    }

    fn draft_command(&mut self, command: Command, now: Now) -> Outcome {
        match command {
            Command::CreateService { spec, auth } => self.create_service(spec, auth, now),
            Command::UpdateService { id, version, spec, auth } => {
                let service = self.service_at(id, version)?;
                self.update_service(&service, spec, auth, now)
            }
            Command::RollbackService { id, version } => {
                let service = self.service_at(id, version)?;
                let records =
                    self.rollback_records(&service, "manually requested rollback", now)?;
                Ok((records, done()))
            }
            Command::RemoveService { id } => self.remove_service(id, now),
            Command::UpdateNode { id, version, spec } => self.update_node(id, version, &spec, now),
            Command::RemoveNode { id, force } => self.remove_node(id, force, now),
            Command::DismissConflict { id } => self.dismiss_conflict(id, now),
            Command::UpdateCluster { version, spec } => self.update_cluster(version, &spec, now),
            Command::CreateAsset { kind, spec, content } => {
                self.create_asset(kind, &spec, &content, now)
            }
            Command::UpdateAsset { kind, id, version, spec } => {
                self.update_asset(kind, id, version, &spec, now)
            }
            Command::RemoveAsset { kind, id } => self.remove_asset(kind, id, now),
            Command::ReplaceConfig { id, version, content, signal } => {
                self.replace_config(id, version, &content, signal, now)
            }
            Command::CreateNetwork { spec } => self.create_network(spec, now),
            Command::RemoveNetwork { id } => self.remove_network(id, now),
            Command::AttachStandalone { id } => self.attach_here(id, now),
            Command::Certificate(event) => self.on_acme_event(event, now),
            Command::CreateVolume { spec } => self.create_volume(spec, now),
            Command::RemoveVolume { name } => self.remove_volume(&name, now),
            Command::Volume(event) => self.on_volume_report(event, now),
            Command::TakeVolume { name } => self.take_volume(&name, None, now),
            Command::PromoteVolume { name, from } => self.take_volume(&name, Some(from), now),
            Command::ConflictCopy(change) => self.change_conflict_copy(change, now),
            Command::ChangeToken { secret } => self.change_token(&secret, now),
            Command::ProvisionerResult(called) => self.on_hook_result(called, now),
            Command::ResetCluster => self.reset_cluster(now),
            Command::PrepareShutdown => {
                self.begin_shutdown(now);
                Ok((Vec::new(), done()))
            }
            Command::PrepareRestart => {
                self.prepare_restart(now.at);
                Ok((Vec::new(), done()))
            }
            Command::Leave => Err(refused(
                CommandErrorKind::Invalid,
                "leave cannot be executed as a record change",
            )),
        }
    }

    fn service_at(&self, id: ServiceId, version: u64) -> Result<Service, CommandError> {
        let service = self.view.services().get(id).ok_or_else(|| {
            refused(CommandErrorKind::NotFound, format!("service {id} not found"))
        })?;
        if service.version() != version {
            return Err(refused(CommandErrorKind::OutOfSequence, "update out of sequence"));
        }
        Ok(service.clone())
    }

    fn parse(spec: &Value) -> Result<ServiceSpec, CommandError> {
        check_templates(spec).map_err(|e| refused(CommandErrorKind::Invalid, e.to_string()))?;
        let parsed = ServiceSpec::parse(spec)?;
        parsed.check_single_writer(&spec["TaskTemplate"])?;
        Ok(parsed)
    }

    fn create_service(&mut self, spec: Value, auth: Option<RegistryAuth>, now: Now) -> Outcome {
        let mut parsed = Self::parse(&spec)?;
        self.view.assets().check(&spec)?;
        if let Some(other) = self.view.services().named(&parsed.name) {
            let text = format!(
                "name conflicts with an existing object: service {} already exists ({})",
                parsed.name, other.id
            );
            return Err(refused(CommandErrorKind::Conflict, text));
        }
        let id = ServiceId(self.rng.random());
        let chosen = self.allocate_endpoint(id, &mut parsed, &EndpointAllocation::default())?;
        let mut warnings = self.route_warnings(id, &spec, &parsed);
        let volumes = self.accept_volumes(id, &parsed, &spec)?;
        warnings.extend(volumes.warnings);
        warnings.extend(labels::warnings(&spec).into_iter().chain(scale::warning(&spec)));
        warnings.extend(self.accept_count(&mut parsed, None, &spec)?);
        let created = self.stamp(now);
        let body = ServiceBody {
            v: BODY_VERSION,
            created_ms: created.ms,
            created_counter: created.counter,
            spec,
            previous: None,
            registry_auth: auth,
            previous_registry_auth: None,
            chosen,
            job: parsed.mode.is_job().then_some(JobBody { iteration: 0, executed_ms: created.ms }),
            partition: volumes.partition,
        };
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
        records.extend(self.draft(Kind::Service, id.0, Self::body(&body)?, now)?);
        if parsed.mode == Mode::Replicated {
            let scale = ScaleBody::manual(parsed.replicas);
            records.extend(self.draft(Kind::Scale, id.0, Self::body(&scale)?, now)?);
        }
        Ok((records, Reply::Created { id, warnings }))
    }

    /// Updates the spec, the replica count, or both. They are separate registers, so that a deploy never conflicts with
    /// the autoscaler.
    fn update_service(
        &mut self,
        service: &Service,
        spec: Value,
        auth: AuthChange,
        now: Now,
    ) -> Outcome {
        let mut parsed = Self::parse(&spec)?;
        self.view.assets().check(&spec)?;
        if parsed.name != service.name() {
            return Err(refused(
                CommandErrorKind::NotSupported,
                "renaming services is not supported",
            ));
        }
        let old = service.spec.as_ref().ok();
        if old.is_some_and(|old| old.mode != parsed.mode) {
            return Err(refused(CommandErrorKind::Invalid, "service mode change is not allowed"));
        }
        let chosen = self.allocate_endpoint(service.id, &mut parsed, &service.body.chosen)?;
        let mut warnings = self.route_warnings(service.id, &spec, &parsed);
        warnings.extend(labels::warnings(&spec).into_iter().chain(scale::warning(&spec)));
        warnings.extend(self.accept_count(&mut parsed, old, &spec)?);
        warnings.extend(self.unsatisfiable_constraints_warning(service.id, old, &parsed));
        let volumes = self.accept_volumes(service.id, &parsed, &spec)?;
        warnings.extend(volumes.warnings);
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
        records.extend(self.clear_completions(service, &parsed, now)?);
        let count = old.map_or(0, |old| old.replicas);
        // The replica count has its own register, so compare the specs without it.
        let changed = with_replicas(&spec, count) != *service.api_spec;
        let current = &*service.body;
        let auth = match auth {
            AuthChange::Keep => current.registry_auth.clone(),
            AuthChange::FromPrevious => current.previous_registry_auth.clone(),
            AuthChange::Set(auth) => auth,
        };
        if changed || auth != current.registry_auth {
            // New credentials alone are not a spec change, so the rollback target stays the same.
            let (previous, previous_auth) = if changed {
                (Some((*service.api_spec).clone()), current.registry_auth.clone())
            } else {
                (current.previous.clone(), current.previous_registry_auth.clone())
            };
            let body = ServiceBody {
                v: BODY_VERSION,
                created_ms: service.created.ms,
                created_counter: service.created.counter,
                spec: spec.clone(),
                previous,
                registry_auth: auth,
                previous_registry_auth: previous_auth,
                chosen,
                job: if changed { next_execution(service, &parsed, now) } else { current.job },
                partition: volumes.partition,
            };
            records.extend(self.draft(Kind::Service, service.id.0, Self::body(&body)?, now)?);
        }
        let scaled = parsed.mode == Mode::Replicated && parsed.replicas != count;
        if scaled {
            let scale = ScaleBody::manual(parsed.replicas);
            records.extend(self.draft(Kind::Scale, service.id.0, Self::body(&scale)?, now)?);
        }
        if changed && !parsed.mode.is_job() {
            let rolls = old.is_none_or(|old| old.template != parsed.template);
            let rollout = rolls
                .then(|| Rollout::begin(parsed.template, false, "update in progress", now.wall));
            records.extend(self.draft_rollout(service, rollout.as_ref(), now)?);
        }
        if !changed && !scaled {
            records.extend(self.draft_noop_update(service, now)?);
        }
        Ok((records, Reply::Done { warnings }))
    }

    /// Rejects a feature that members with an older protocol version would store but could not act on.
    fn require_feature(&self, feature: Feature, description: &str) -> Result<(), CommandError> {
        let old = self.view.members().lacking(feature);
        if old.is_empty() {
            return Ok(());
        }
        let text = format!(
            "{description} is not supported by members that run an older shoal: upgrade {}. Nothing was changed",
            old.join(", ")
        );
        Err(refused(CommandErrorKind::Conflict, text))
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
            Some(rollout) => Self::body(rollout)?,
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
        let taken = Some(self.stamp_after(service.stamp, now));
        let body = match &service.rollout {
            Some(running) if running.is_running() => {
                Self::body(&Rollout { noop_update: taken, ..running.clone() })?
            }
            _ => Self::body(&NoopUpdate { v: 1, noop_update: taken })?,
        };
        self.draft(Kind::Rollout, service.id.0, body, now)
    }

    fn rollback_records(
        &mut self,
        service: &Service,
        reason: &str,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let Some(previous) = service.body.previous.clone() else {
            let text = format!("service {} does not have a previous spec", service.name());
            return Err(refused(CommandErrorKind::Invalid, text));
        };
        let mut parsed = Self::parse(&previous)?;
        self.view.assets().check(&previous)?;
        let chosen = self.allocate_endpoint(service.id, &mut parsed, &service.body.chosen)?;
        autoscaled::keep_count(&mut parsed, service.spec.as_ref().ok());
        let body = ServiceBody {
            v: BODY_VERSION,
            created_ms: service.created.ms,
            created_counter: service.created.counter,
            spec: previous,
            previous: Some((*service.api_spec).clone()),
            registry_auth: service.body.previous_registry_auth.clone(),
            previous_registry_auth: service.body.registry_auth.clone(),
            chosen,
            job: next_execution(service, &parsed, now),
            partition: service.body.partition.clone(),
        };
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
        records.extend(self.clear_completions(service, &parsed, now)?);
        records.extend(self.draft(Kind::Service, service.id.0, Self::body(&body)?, now)?);
        if parsed.mode == Mode::Replicated {
            let scale = ScaleBody::manual(parsed.replicas);
            records.extend(self.draft(Kind::Scale, service.id.0, Self::body(&scale)?, now)?);
        }
        if parsed.mode.is_job() {
            return Ok(records);
        }
        let rollout = Rollout::begin(parsed.template, true, reason, now.wall);
        records.extend(self.draft_rollout(service, Some(&rollout), now)?);
        Ok(records)
    }

    fn remove_service(&mut self, id: ServiceId, now: Now) -> Outcome {
        if self.view.services().get(id).is_none() {
            return Err(refused(CommandErrorKind::NotFound, format!("service {id} not found")));
        }
        let mut records = Vec::new();
        for kind in [Kind::Service, Kind::Scale, Kind::Rollout] {
            let key = Key { kind, id: id.0 };
            if self.view.registers().get(&key).is_some_and(|r| !r.is_tombstone()) {
                records.extend(self.draft(kind, id.0, None, now)?);
            }
        }
        Ok((records, done()))
    }

    /// Dismisses a conflict, along with the conflicts about ancestors of its losing edit.
    fn dismiss_conflict(&mut self, id: u128, now: Now) -> Outcome {
        if ConflictCopyRecord::all(self.view.registers()).any(|(copy_id, _)| copy_id == id) {
            let record = self.draft(Kind::Volume, id, None, now)?;
            return Ok((record.into_iter().collect(), done()));
        }
        let open = self.view.open_conflicts();
        let Some(conflict) = open.into_iter().find(|c| c.id.id == id) else {
            let text = "no such conflict: `shoal conflicts ls` lists them";
            return Err(refused(CommandErrorKind::NotFound, text));
        };
        let mut records = Vec::new();
        for key in std::iter::once(conflict.id).chain(conflict.covers) {
            records.extend(self.draft(key.kind, key.id, None, now)?);
        }
        Ok((records, done()))
    }

    fn update_node(&mut self, id: NodeId, version: u64, spec: &Value, now: Now) -> Outcome {
        let Some(known) = self.view.members().get(id).filter(|k| k.is_member()) else {
            return Err(refused(CommandErrorKind::NotFound, format!("node {id} not found")));
        };
        if version != crate::view::members::node_version(known) {
            return Err(refused(CommandErrorKind::OutOfSequence, "update out of sequence"));
        }
        NodeSettings::parse(spec, known.settings.stamp)
            .map_err(|text| refused(CommandErrorKind::Invalid, text))?;
        let body = Self::body(spec)?;
        let record = self.draft(Kind::NodeSettings, id.0, body, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    fn remove_node(&mut self, id: NodeId, force: bool, now: Now) -> Outcome {
        let Some(known) = self.view.members().get(id) else {
            return Err(refused(CommandErrorKind::NotFound, format!("node {id} not found")));
        };
        if id == self.me {
            let text = format!("node {id} is this node: use `shoal leave` on it");
            return Err(refused(CommandErrorKind::Invalid, text));
        }
        let is_running = !matches!(known.state, MemberState::Down | MemberState::Left);
        if is_running && !force {
            let text = format!(
                "node {id} is not down and can't be removed: run `shoal leave` on it, or use --force"
            );
            return Err(refused(CommandErrorKind::Invalid, text));
        }
        let (alive, all) = self.view.members().quorum();
        let remaining = all.saturating_sub(usize::from(known.is_member()));
        let alive = alive.saturating_sub(usize::from(is_running && known.profile.is_some()));
        let warnings = Vec::from_iter(self.view.quorum_warning((alive, remaining)));
        let record = self.write_admission(id, Admission::Removed, now);
        Ok((record.into_iter().collect(), Reply::Done { warnings }))
    }

    fn update_cluster(&mut self, version: u64, spec: &Value, now: Now) -> Outcome {
        let key = Key { kind: Kind::Cluster, id: 0 };
        let current = self.view.registers().get(&key).map_or(0, |r| r.stamp.index());
        if version != current {
            return Err(refused(CommandErrorKind::OutOfSequence, "update out of sequence"));
        }
        let record = self.draft(Kind::Cluster, 0, Self::body(spec)?, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    /// Returns the version and content of the stored cluster spec.
    pub fn cluster_spec(&self) -> (u64, Option<Arc<Value>>) {
        let key = Key { kind: Kind::Cluster, id: 0 };
        let record = self.view.registers().get(&key);
        let spec =
            record.and_then(|r| r.body.as_deref()).and_then(|b| serde_json::from_slice(b).ok());
        (record.map_or(0, |r| r.stamp.index()), spec.map(Arc::new))
    }

    /// Rolls a service back automatically. The coordinator calls this after too many task failures.
    pub(crate) fn roll_back(&mut self, id: ServiceId, reason: &str, now: Now) {
        let Some(service) = self.view.services().get(id).cloned() else { return };
        match self.rollback_records(&service, reason, now) {
            Ok(records) => self.records.push(Batch { records, origin: Origin::Own }),
            Err(error) => {
                let text =
                    format!("service {}: automatic rollback failed: {error}", service.name());
                self.out.push(Effect::Notice(Notice::Warning { text }));
            }
        }
    }
}

/// Returns a job's next iteration. As in Swarm, every spec change reruns the job.
fn next_execution(service: &Service, parsed: &ServiceSpec, now: Now) -> Option<JobBody> {
    let before = service.body.job.unwrap_or_default();
    let next = JobBody { iteration: before.iteration + 1, executed_ms: now.wall.0 };
    parsed.mode.is_job().then_some(next)
}

/// Returns the registers that a command may write, as far as they are known before it runs.
fn affected_keys(command: &Command) -> Vec<Key> {
    let (id, kinds): (u128, &[Kind]) = match command {
        Command::UpdateService { id, .. }
        | Command::RollbackService { id, .. }
        | Command::RemoveService { id } => (id.0, &[Kind::Service, Kind::Scale, Kind::Rollout]),
        Command::UpdateNode { id, .. } => (id.0, &[Kind::NodeSettings]),
        Command::RemoveNode { id, .. } => (id.0, &[Kind::Admission]),
        Command::DismissConflict { id } => (*id, &[Kind::Conflict]),
        Command::UpdateAsset { kind, id, .. } | Command::RemoveAsset { kind, id } => match kind {
            AssetKind::Secret => (id.0, &[Kind::Secret]),
            AssetKind::Config => (id.0, &[Kind::Config]),
        },
        Command::ReplaceConfig { id, .. } => (id.0, &[Kind::Config]),
        Command::RemoveNetwork { id } => (id.0, &[Kind::Network]),
        Command::CreateVolume { spec } => {
            return vec![crate::desired::volumes::key(spec["Name"].as_str().unwrap_or_default())];
        }
        Command::RemoveVolume { name } => {
            return vec![crate::desired::volumes::key(name), WriterTerm::key(name)];
        }
        Command::TakeVolume { name } | Command::PromoteVolume { name, .. } => {
            return vec![WriterTerm::key(name)];
        }
        Command::UpdateCluster { .. } => (0, &[Kind::Cluster]),
        Command::Volume(event) => return crate::volumes::report_keys(event),
        Command::CreateService { .. }
        | Command::CreateNetwork { .. }
        | Command::AttachStandalone { .. }
        | Command::Certificate(_)
        | Command::ProvisionerResult(_)
        | Command::ConflictCopy(_)
        | Command::ChangeToken { .. }
        | Command::CreateAsset { .. }
        | Command::Leave
        | Command::PrepareShutdown
        | Command::PrepareRestart
        | Command::ResetCluster => (0, &[]),
    };
    kinds.iter().map(|kind| Key { kind: *kind, id }).collect()
}
