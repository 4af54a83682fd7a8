//! A single core with a fake disk and engine, which complete requests immediately or when the test decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::harness::{SERVICE, core, id, now, records, started_container};
use membership::message::Message;
use membership::record::{Key, Kind, Record};
use serde_json::{Value, json};
use shoal_core::{Effect, Input, Node, Settings};
use shoal_model::io::answers::ServiceInfo;
use shoal_model::io::backups::BackupJob;
use shoal_model::io::certificates::Certificates;
use shoal_model::io::command::{Command, Reply};
use shoal_model::io::runtime::{
    ActionId, ActionResult, ContainerState, ObservedContainer, RuntimeAction, RuntimeEvent,
    StartFailure,
};
use shoal_model::io::volumes::{Leases, Origin, VolumeReport, VolumeRole};
use shoal_model::io::{CommandId, Notice, PersistId};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::reason::{Fault, Reason};
use shoal_model::slot::Slot;
use shoal_model::spec::registry_auth::AuthChange;

pub(crate) struct Host {
    pub(crate) node: Node,
    pub(crate) incarnation: u64,
    pub(crate) at: u64,
    pub(crate) disk: BTreeMap<Key, Record>,
    /// The running and exited containers.
    pub(crate) engine: BTreeMap<String, ObservedContainer>,
    pub(crate) starts: Vec<Slot>,
    pub(crate) replies: Vec<String>,
    /// The warnings of the accepted changes.
    pub(crate) warnings: Vec<String>,
    /// If set, writes are queued here instead of completing immediately.
    pub(crate) slow_disk: Option<Vec<PersistId>>,
    /// If set, starts, stops and refreshes are queued here instead of completing immediately.
    pub(crate) slow_engine: Option<Vec<(ActionId, RuntimeAction)>>,
    /// If set, requests for images are queued here instead of completing immediately.
    pub(crate) slow_pulls: Option<Vec<ActionId>>,
    /// If set, checks are queued here instead of completing immediately.
    pub(crate) slow_checks: Option<Vec<ActionId>>,
    /// If set, listings are queued here instead of completing immediately.
    pub(crate) slow_lists: Option<Vec<ActionId>>,
    /// The rounds in which it has granted a turn.
    pub(crate) grants: Vec<u64>,
    pub(crate) cannot_pull: bool,
    /// The results of requested checks, by container. Those of the others pass.
    pub(crate) check_outcomes: BTreeMap<String, Outcome>,
    /// If set, volume data is unavailable for this reason. Otherwise it is ready immediately.
    pub(crate) no_data: Option<String>,
    /// The origin that promotions report.
    pub(crate) origin: Origin,
    pub(crate) notices: Vec<Notice>,
    /// The leases that the core has last reported.
    pub(crate) leases: Arc<Leases>,
    pub(crate) backups: Vec<Arc<BackupJob>>,
    pub(crate) certificates: Arc<Certificates>,
}

impl Host {
    pub(crate) fn new(spec: &Value) -> Self {
        Self::with_index(0, spec)
    }

    pub(crate) fn with_index(index: usize, spec: &Value) -> Self {
        let mut disk: BTreeMap<Key, Record> =
            records(1, 1).into_iter().map(|record| (record.key, record)).collect();
        let service = disk
            .get_mut(&Key { kind: Kind::Service, id: SERVICE.0 })
            .expect("the service is stored");
        let body = json!({
            "v": 1, "created_ms": 1, "created_counter": 0, "spec": spec,
            "job": { "iteration": 0, "executed_ms": 1 },
        });
        service.body = Some(serde_json::to_vec(&body).expect("the body is serializable"));
        Self::boot(index, disk, BTreeMap::new(), 0, 1)
    }

    pub(crate) fn boot(
        index: usize,
        disk: BTreeMap<Key, Record>,
        engine: BTreeMap<String, ObservedContainer>,
        at: u64,
        incarnation: u64,
    ) -> Self {
        let (node, effects) =
            core(index, incarnation, disk.values().cloned().collect(), &Settings::lan(), at);
        let (starts, replies) = (Vec::new(), Vec::new());
        let mut host = Self {
            node,
            incarnation,
            at,
            disk,
            engine,
            starts,
            replies,
            warnings: Vec::new(),
            slow_disk: None,
            slow_engine: None,
            slow_pulls: None,
            slow_checks: None,
            slow_lists: None,
            grants: Vec::new(),
            cannot_pull: false,
            check_outcomes: BTreeMap::new(),
            no_data: None,
            origin: Origin::default(),
            notices: Vec::new(),
            leases: Arc::default(),
            backups: Vec::new(),
            certificates: Arc::default(),
        };
        host.run_effects(effects);
        host.advance(30_000);
        host
    }

    pub(crate) fn drain(&mut self) {
        let me =
            self.node.members().into_iter().find(|member| member.is_me).expect("it is a member");
        let spec = serde_json::json!({ "Role": "manager", "Availability": "drain" });
        self.command(Command::UpdateNode { id: me.id, version: me.version, spec });
    }

    /// Restarts the daemon, keeping the disk and the containers.
    pub(crate) fn restart(self) -> Self {
        Self::boot(0, self.disk, self.engine, self.at + 1_000, self.incarnation + 1)
    }

    pub(crate) fn feed(&mut self, input: Input) {
        let effects = self.node.handle(now(self.at), input);
        self.run_effects(effects);
    }

    pub(crate) fn receive_records(&mut self, from: usize, records: Vec<Record>) {
        let message = Message::Records { records, confirm: false };
        self.feed(Input::Message { from: id(from), message });
    }

    pub(crate) fn advance(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            self.at += 50;
            self.feed(Input::Tick);
        }
    }

    pub(crate) fn run_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Persist { id, records } => {
                    self.disk.extend(records.into_iter().map(|record| (record.key, record)));
                    match &mut self.slow_disk {
                        Some(queued) => queued.push(id),
                        None => self.feed(Input::Persisted { id, result: Ok(()) }),
                    }
                }
                Effect::Reply { result: Err(error), .. } => self.replies.push(error.message),
                Effect::Reply { result: Ok(Reply::Done { warnings }), .. } => {
                    self.warnings.extend(warnings);
                    self.replies.push("done".to_owned());
                }
                Effect::Reply { result: Ok(Reply::NetworkCreated { warnings, .. }), .. } => {
                    self.warnings.extend(warnings);
                }
                Effect::Notice(notice) => self.notices.push(notice),
                Effect::Leases(leases) => self.leases = leases,
                Effect::Backup(jobs) => self.backups = jobs,
                Effect::Certificates(certificates) => self.certificates = certificates,
                Effect::Volumes(assignments) => {
                    for (volume, assignment) in assignments.iter() {
                        let VolumeRole::Promoting(promotion) = &assignment.role else { continue };
                        let (volume, epoch) = (volume.clone(), promotion.epoch);
                        let command =
                            Command::Volume(match self.no_data.clone().map(Reason::Other) {
                                Some(reason) => VolumeReport::Waiting { volume, epoch, reason },
                                None => VolumeReport::Ready {
                                    volumes: assignment.names(),
                                    epoch,
                                    task: promotion.task,
                                    after: assignment.epoch,
                                    origin: self.origin,
                                    at: now(self.at).at,
                                },
                            });
                        self.feed(Input::Command { id: CommandId(9), command });
                    }
                }
                Effect::Runtime {
                    id,
                    action:
                        action @ (RuntimeAction::Start(_)
                        | RuntimeAction::Stop { .. }
                        | RuntimeAction::Refresh { .. }),
                } if self.slow_engine.is_some() => {
                    self.slow_engine
                        .iter_mut()
                        .for_each(|queued| queued.push((id, action.clone())));
                }
                Effect::Runtime { id, action: RuntimeAction::Prepare { .. } }
                    if self.slow_pulls.is_some() =>
                {
                    self.slow_pulls.get_or_insert_default().push(id);
                }
                Effect::Runtime { id, action: RuntimeAction::Check { .. } }
                    if self.slow_checks.is_some() =>
                {
                    self.slow_checks.get_or_insert_default().push(id);
                }
                Effect::Runtime { id, action: RuntimeAction::List }
                    if self.slow_lists.is_some() =>
                {
                    self.slow_lists.get_or_insert_default().push(id);
                }
                Effect::Send { message: Message::GrantTurn { round, .. }, .. } => {
                    self.grants.push(round)
                }
                Effect::Runtime { id, action } => {
                    let result = match action {
                        RuntimeAction::Start(request) => {
                            self.starts.push(request.slot);
                            let found = started_container(&request);
                            self.engine.insert(found.container.clone(), found.clone());
                            ActionResult::Started(Box::new(found))
                        }
                        RuntimeAction::Stop { container, .. }
                        | RuntimeAction::Remove { container, .. } => {
                            self.engine.remove(&container);
                            ActionResult::Stopped
                        }
                        RuntimeAction::List => {
                            ActionResult::Listed(self.engine.values().cloned().collect())
                        }
                        RuntimeAction::Networks { .. } => {
                            ActionResult::Networks { found: Vec::new(), failed: Vec::new() }
                        }
                        RuntimeAction::Prepare { .. } if self.cannot_pull => {
                            ActionResult::StartFailed {
                                reason: StartFailure::NoSuchImage,
                                message: Fault::NoSuchImage { detail: String::new() }.into(),
                            }
                        }
                        RuntimeAction::Prepare { .. } => ActionResult::Prepared,
                        RuntimeAction::Refresh { .. } => ActionResult::Refreshed,
                        RuntimeAction::Check { container, .. } => {
                            let outcome = self.check_outcomes.get(&container).cloned();
                            ActionResult::Checked(outcome.unwrap_or(Outcome::Passed).into())
                        }
                    };
                    self.feed(Input::Done { id, result });
                }
                _ => {}
            }
        }
    }

    pub(crate) fn running(&self) -> BTreeSet<Slot> {
        let runs = |f: &&ObservedContainer| matches!(f.state, ContainerState::Running { .. });
        self.engine.values().filter(runs).map(|found| found.slot).collect()
    }

    /// Makes the task in a slot exit with `code`.
    pub(crate) fn exit_task(&mut self, slot: u32, code: i32) {
        let runs = |f: &&mut ObservedContainer| {
            f.slot == Slot::Index(slot) && matches!(f.state, ContainerState::Running { .. })
        };
        let found = self.engine.values_mut().find(runs).expect("the slot has a running task");
        found.state = ContainerState::Exited { code, out_of_memory: false };
        let event = RuntimeEvent::Container(Box::new(found.clone()));
        self.feed(Input::Runtime(event));
        self.advance(2_000);
    }

    pub(crate) fn view(&self) -> ServiceInfo {
        self.node.service(SERVICE).expect("the service exists")
    }

    pub(crate) fn update(&mut self, change: impl FnOnce(&mut Value)) {
        let view = self.view();
        let mut spec = (*view.spec).clone();
        change(&mut spec);
        let command = Command::UpdateService {
            id: SERVICE,
            version: view.version,
            spec,
            auth: AuthChange::Keep,
        };
        self.command(command);
    }

    pub(crate) fn command(&mut self, command: Command) {
        self.feed(Input::Command { id: CommandId(1), command });
        self.advance(2_000);
    }
}
