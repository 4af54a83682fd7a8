//! Commands: checked against this node's own view, drafted as records, answered when safe.

pub(crate) mod anew;
pub(crate) mod assets;
mod autoscaled;
mod conflict_copies;
pub(crate) mod entry;
mod groups;
pub(crate) mod leave;
mod maintenance;
pub(crate) mod networks;
mod ranges;
mod reinstalled;
mod shutdown;
pub(crate) mod volumes;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::record::{Key, Kind, Record};
use membership::time::{Instant, Now};
use rand::RngExt;
use serde_json::Value;

use crate::desired::conflict_copies::Aside;
use crate::desired::rollout::{Rollout, Taken};
use crate::desired::services::{BODY_VERSION, JobBody, ScaleBody, Service, ServiceBody};
use crate::desired::tenures::Tenure;
use crate::io::command::{Command, CommandError, Outcome, Refused, Reply, done, refused};
use crate::io::{CommandId, Effect, Entry, Notice};
use crate::node::Node;
use crate::records::queue::{Batch, Origin};
use crate::spec::files::AssetKind;
use crate::spec::networks::Chosen;
use crate::spec::registry_auth::{AuthChange, RegistryAuth};
use crate::spec::{Mode, ServiceSpec, labels, scale, with_replicas};
use crate::tasks::placeholders::check_templates;
use crate::view::members::{Admission, NodeSettings};

/// Commands that may wait for their turn. When full, further ones are refused as busy.
const MAX_WAITING_COMMANDS: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Commands {
    waiting: VecDeque<(CommandId, Command)>,
    leave: Option<leave::Leave>,
    shutdown: Option<shutdown::Shutdown>,
    /// Whom the driver was told to let in.
    entry: Option<Entry>,
}

impl Commands {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        let leave = self.leave.as_ref().map(|leave| leave.look_at);
        leave.into_iter().chain(self.shutdown.as_ref().map(|it| it.tell_at)).min()
    }
}

impl Node {
    /// Commands wait for their turn: each is checked against the outcome of the one before.
    pub(crate) fn on_command(&mut self, id: CommandId, command: Command) {
        if self.commands.waiting.len() >= MAX_WAITING_COMMANDS {
            let text = format!(
                "{MAX_WAITING_COMMANDS} commands are waiting already: nothing was changed; try again in a moment"
            );
            self.out.push(Effect::Reply { id, result: Err(refused(Refused::Busy, text)) });
            return;
        }
        self.commands.waiting.push_back((id, command));
    }

    /// False if no command waits.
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
        let subject = subject_of(&command);
        match self.drafts(command, now) {
            Err(error) => self.out.push(Effect::Reply { id, result: Err(error) }),
            Ok((mut records, reply)) => {
                // What it leaves as it is may not be on a second disk yet: that is confirmed with the rest before it is acknowledged.
                let changed: BTreeSet<Key> = records.iter().map(|record| record.key).collect();
                let standing = subject.into_iter().filter(|key| !changed.contains(key));
                records.extend(standing.filter_map(|key| self.view.registers().get(&key)).cloned());
                if records.is_empty() {
                    self.out.push(Effect::Reply { id, result: Ok(reply) });
                    return;
                }
                self.records.push(Batch { records, origin: Origin::Command { id, reply } });
            }
        }
    }

    fn drafts(&mut self, command: Command, now: Now) -> Outcome {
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
            Command::AttachHere { id } => self.attach_here(id, now),
            Command::Certificate(news) => self.certificate_news(news, now),
            Command::CreateVolume { spec } => self.create_volume(spec, now),
            Command::RemoveVolume { name } => self.remove_volume(&name, now),
            Command::Volume(news) => self.volume_news(news, now),
            Command::TakeVolume { name } => self.take_volume(&name, None, now),
            Command::PromoteVolume { name, from } => self.take_volume(&name, Some(from), now),
            Command::ConflictCopy(change) => self.change_conflict_copy(change, now),
            Command::ChangeToken { secret } => self.change_token(&secret, now),
            Command::HostsCalled(called) => self.hosts_called(called, now),
            Command::StartOver => self.start_over(now),
            Command::PrepareShutdown => {
                self.begin_shutdown(now);
                Ok((Vec::new(), done()))
            }
            Command::PrepareRestart => {
                self.prepare_restart(now.at);
                Ok((Vec::new(), done()))
            }
            Command::Leave => Err(refused(Refused::Invalid, "leave is not a change of records")),
        }
    }

    fn service_at(&self, id: ServiceId, version: u64) -> Result<Service, CommandError> {
        let service = self
            .view
            .services()
            .get(id)
            .ok_or_else(|| refused(Refused::NotFound, format!("service {id} not found")))?;
        if service.version() != version {
            return Err(refused(Refused::OutOfSequence, "update out of sequence"));
        }
        Ok(service.clone())
    }

    fn parse(spec: &Value) -> Result<ServiceSpec, CommandError> {
        check_templates(spec).map_err(|e| refused(Refused::Invalid, e.to_string()))?;
        let parsed = ServiceSpec::parse(spec)?;
        parsed.check_following(&spec["TaskTemplate"])?;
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
            return Err(refused(Refused::Conflict, text));
        }
        let id = ServiceId(self.rng.random());
        let chosen = self.choose_for(id, &mut parsed, &Chosen::default())?;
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
            let scale = ScaleBody::asked(parsed.replicas);
            records.extend(self.draft(Kind::Scale, id.0, Self::body(&scale)?, now)?);
        }
        Ok((records, Reply::Created { id, warnings }))
    }

    /// A new spec, a new replica count, or both: two registers, so that a deploy and an autoscaler
    /// never conflict.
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
            return Err(refused(Refused::NotSupported, "renaming services is not supported"));
        }
        let old = service.spec.as_ref().ok();
        if old.is_some_and(|old| old.mode != parsed.mode) {
            return Err(refused(Refused::Invalid, "service mode change is not allowed"));
        }
        let chosen = self.choose_for(service.id, &mut parsed, &service.body.chosen)?;
        let mut warnings = self.route_warnings(service.id, &spec, &parsed);
        warnings.extend(labels::warnings(&spec).into_iter().chain(scale::warning(&spec)));
        warnings.extend(self.accept_count(&mut parsed, old, &spec)?);
        warnings.extend(self.nowhere(service.id, old, &parsed));
        let volumes = self.accept_volumes(service.id, &parsed, &spec)?;
        warnings.extend(volumes.warnings);
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
        records.extend(self.forget_ends(service, &parsed, now)?);
        let count = old.map_or(0, |old| old.replicas);
        // The count lives in its own register: with it set aside, is anything else different?
        let changed = with_replicas(&spec, count) != *service.shown;
        let present = &*service.body;
        let auth = match auth {
            AuthChange::Keep => present.registry_auth.clone(),
            AuthChange::FromPrevious => present.previous_registry_auth.clone(),
            AuthChange::Set(auth) => auth,
        };
        if changed || auth != present.registry_auth {
            // New credentials alone make no other spec: there is nothing to go back to.
            let (previous, previous_auth) = if changed {
                (Some((*service.shown).clone()), present.registry_auth.clone())
            } else {
                (present.previous.clone(), present.previous_registry_auth.clone())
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
                job: if changed { next_execution(service, &parsed, now) } else { present.job },
                partition: volumes.partition,
            };
            records.extend(self.draft(Kind::Service, service.id.0, Self::body(&body)?, now)?);
        }
        let scaled = parsed.mode == Mode::Replicated && parsed.replicas != count;
        if scaled {
            let scale = ScaleBody::asked(parsed.replicas);
            records.extend(self.draft(Kind::Scale, service.id.0, Self::body(&scale)?, now)?);
        }
        if changed && !parsed.mode.is_job() {
            let rolls = old.is_none_or(|old| old.template != parsed.template);
            let rollout = rolls
                .then(|| Rollout::begin(parsed.template, false, "update in progress", now.wall));
            records.extend(self.draft_rollout(service, rollout.as_ref(), now)?);
        }
        if !changed && !scaled {
            records.extend(self.draft_taken(service, now)?);
        }
        Ok((records, Reply::Done { warnings }))
    }

    /// Refuses what members with an older protocol would store and could not act on.
    fn check_all_know(&self, protocol: u16, what: &str) -> Result<(), CommandError> {
        let old = self.view.members().older_than(protocol);
        if old.is_empty() {
            return Ok(());
        }
        let text = format!(
            "{what} is unknown to members that run an older shoal: upgrade {}. Nothing was changed",
            old.join(", ")
        );
        Err(refused(Refused::Conflict, text))
    }

    /// A new rollout, or none: what the last one ended with no longer speaks of this spec.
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

    /// An update that changes nothing is taken all the same: clients look at the version to see that it was. As in Swarm
    /// it ends what was said of the last rollout, and one that had paused begins anew.
    fn draft_taken(&mut self, service: &Service, now: Now) -> Result<Option<Record>, CommandError> {
        let taken = Some(self.stamp_after(service.stamp, now));
        let body = match &service.rollout {
            Some(running) if running.is_running() => {
                Self::body(&Rollout { taken, ..running.clone() })?
            }
            _ => Self::body(&Taken { v: 1, taken })?,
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
            return Err(refused(Refused::Invalid, text));
        };
        let mut parsed = Self::parse(&previous)?;
        self.view.assets().check(&previous)?;
        let chosen = self.choose_for(service.id, &mut parsed, &service.body.chosen)?;
        autoscaled::keep_count(&mut parsed, service.spec.as_ref().ok());
        let body = ServiceBody {
            v: BODY_VERSION,
            created_ms: service.created.ms,
            created_counter: service.created.counter,
            spec: previous,
            previous: Some((*service.shown).clone()),
            registry_auth: service.body.previous_registry_auth.clone(),
            previous_registry_auth: service.body.registry_auth.clone(),
            chosen,
            job: next_execution(service, &parsed, now),
            partition: service.body.partition.clone(),
        };
        let mut records = Vec::new();
        records.extend(self.decide_ingress(&parsed, now)?);
        records.extend(self.forget_ends(service, &parsed, now)?);
        records.extend(self.draft(Kind::Service, service.id.0, Self::body(&body)?, now)?);
        if parsed.mode == Mode::Replicated {
            let scale = ScaleBody::asked(parsed.replicas);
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
            return Err(refused(Refused::NotFound, format!("service {id} not found")));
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

    /// Drops a conflict from the list, and those about edits that its loser was built upon.
    fn dismiss_conflict(&mut self, id: u128, now: Now) -> Outcome {
        if Aside::all(self.view.registers()).any(|(aside, _)| aside == id) {
            let record = self.draft(Kind::Volume, id, None, now)?;
            return Ok((record.into_iter().collect(), done()));
        }
        let open = self.view.open_conflicts();
        let Some(conflict) = open.into_iter().find(|c| c.id.id == id) else {
            let text = "there is no such conflict (any more): `shoal conflicts ls` lists them";
            return Err(refused(Refused::NotFound, text));
        };
        let mut records = Vec::new();
        for key in std::iter::once(conflict.id).chain(conflict.covers) {
            records.extend(self.draft(key.kind, key.id, None, now)?);
        }
        Ok((records, done()))
    }

    fn update_node(&mut self, id: NodeId, version: u64, spec: &Value, now: Now) -> Outcome {
        let Some(known) = self.view.members().get(id).filter(|k| k.belongs()) else {
            return Err(refused(Refused::NotFound, format!("node {id} not found")));
        };
        if version != crate::view::members::node_version(known) {
            return Err(refused(Refused::OutOfSequence, "update out of sequence"));
        }
        NodeSettings::parse(spec, known.settings.stamp)
            .map_err(|text| refused(Refused::Invalid, text))?;
        let body = Self::body(spec)?;
        let record = self.draft(Kind::NodeSettings, id.0, body, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    fn remove_node(&mut self, id: NodeId, force: bool, now: Now) -> Outcome {
        let Some(known) = self.view.members().get(id) else {
            return Err(refused(Refused::NotFound, format!("node {id} not found")));
        };
        if id == self.me {
            let text = format!("node {id} is this node: use `shoal leave` on it");
            return Err(refused(Refused::Invalid, text));
        }
        let is_running = !matches!(known.state, MemberState::Down | MemberState::Left);
        if is_running && !force {
            let text = format!(
                "node {id} is not down and can't be removed: run `shoal leave` on it, or use --force"
            );
            return Err(refused(Refused::Invalid, text));
        }
        let (alive, all) = self.view.members().quorum();
        let remaining = all.saturating_sub(usize::from(known.belongs()));
        let alive = alive.saturating_sub(usize::from(is_running && known.profile.is_some()));
        let warnings = Vec::from_iter(self.view.quorum_warning((alive, remaining)));
        let record = self.write_admission(id, Admission::Removed, now);
        Ok((record.into_iter().collect(), Reply::Done { warnings }))
    }

    fn update_cluster(&mut self, version: u64, spec: &Value, now: Now) -> Outcome {
        let key = Key { kind: Kind::Cluster, id: 0 };
        let present = self.view.registers().get(&key).map_or(0, |r| r.stamp.index());
        if version != present {
            return Err(refused(Refused::OutOfSequence, "update out of sequence"));
        }
        let record = self.draft(Kind::Cluster, 0, Self::body(spec)?, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    /// The cluster's settings as stored, with their version.
    pub fn cluster_spec(&self) -> (u64, Option<Arc<Value>>) {
        let key = Key { kind: Kind::Cluster, id: 0 };
        let record = self.view.registers().get(&key);
        let spec =
            record.and_then(|r| r.body.as_deref()).and_then(|b| serde_json::from_slice(b).ok());
        (record.map_or(0, |r| r.stamp.index()), spec.map(Arc::new))
    }

    /// The steward's own rollback after too many failures.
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

/// As in Swarm each change of a job's spec executes it anew.
fn next_execution(service: &Service, parsed: &ServiceSpec, now: Now) -> Option<JobBody> {
    let before = service.body.job.unwrap_or_default();
    let next = JobBody { iteration: before.iteration + 1, executed_ms: now.wall.0 };
    parsed.mode.is_job().then_some(next)
}

/// The registers that a command may write, as far as they can be told before it is carried out.
fn subject_of(command: &Command) -> Vec<Key> {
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
            return vec![crate::desired::volumes::key(name), Tenure::key(name)];
        }
        Command::TakeVolume { name } | Command::PromoteVolume { name, .. } => {
            return vec![Tenure::key(name)];
        }
        Command::UpdateCluster { .. } => (0, &[Kind::Cluster]),
        Command::Volume(news) => return crate::volumes::subject_of(news),
        Command::CreateService { .. }
        | Command::CreateNetwork { .. }
        | Command::AttachHere { .. }
        | Command::Certificate(_)
        | Command::HostsCalled(_)
        | Command::ConflictCopy(_)
        | Command::ChangeToken { .. }
        | Command::CreateAsset { .. }
        | Command::Leave
        | Command::PrepareShutdown
        | Command::PrepareRestart
        | Command::StartOver => (0, &[]),
    };
    kinds.iter().map(|kind| Key { kind: *kind, id }).collect()
}
