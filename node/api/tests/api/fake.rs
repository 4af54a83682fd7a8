//! An in-memory fake node that accepts commands and fills slots immediately. It does not model the real core's
//! decisions; it only makes the API's responses predictable.

#[path = "fake_job.rs"]
mod fake_job;
#[path = "fake_members.rs"]
mod fake_members;
#[path = "fake_objects.rs"]
mod fake_objects;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use futures_util::StreamExt;
use membership::id::{ClusterId, NodeId, ServiceId, TaskId};
use membership::member::{EngineState, MemberState};
use membership::time::{Millis, Wall};
use placement::Request;
use shoal_api::backend::{
    Backend, ClusterInfo, LogFrame, LogOptions, LogSource, LogStream, LogsUnavailable,
    ReplicatedVolume, StatusInfo, TaskQuery,
};
use shoal_core::query::networks::NetworkInfo;
use shoal_core::query::volumes::VolumeCatalog;
use shoal_core::what_if::{ClaimSnapshot, DesiredService, PlanTimeouts, ServiceSnapshot, Snapshot};
use shoal_engine::DockerClient;
use shoal_images::RemoteImage;
use shoal_model::io::answers::{
    AssetInfo, Availability, ConflictInfo, DesiredState, JobInfo, MemberInfo, ServiceInfo,
    TaskInfo, UpdateStatus,
};
use shoal_model::io::command::{Command, CommandError, CommandErrorKind, Reply};
use shoal_model::io::{Notice, ServiceChange};
use shoal_model::slot::{Epoch, Phase, Slot, TaskState, TaskStatus, TemplateId};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::TaskTemplate;
use shoal_model::spec::{Mode, ServiceSpec};
use shoal_secrets::vault::Vault;
use tokio::sync::broadcast;

pub(crate) use self::fake_members::member;
use self::fake_members::member_snapshot;

/// 2026-01-31T12:00:00Z
pub(crate) const START: u64 = 1_769_860_800_000;

pub(crate) struct World {
    pub(crate) ticks: u64,
    pub(crate) services: BTreeMap<ServiceId, ServiceInfo>,
    pub(crate) tasks: Vec<TaskInfo>,
    pub(crate) members: Vec<MemberInfo>,
    pub(crate) conflicts: Vec<ConflictInfo>,
    pub(crate) catalog: VolumeCatalog,
    pub(crate) replicated: Vec<ReplicatedVolume>,
    pub(crate) assets: Vec<AssetInfo>,
    pub(crate) networks: Vec<NetworkInfo>,
    pub(crate) cluster: ClusterInfo,
    pub(crate) commands: Vec<Command>,
    /// Nodes whose logs cannot be read.
    pub(crate) unreachable: Vec<NodeId>,
    /// New tasks stay pending for lack of capacity.
    pub(crate) full: bool,
}

pub(crate) struct FakeBackend {
    world: Mutex<World>,
    notices: broadcast::Sender<Notice>,
    engine: Option<PathBuf>,
    /// The number of tasks returned since the counter was last reset.
    pub(crate) tasks_copied: AtomicUsize,
    vault: Vault,
}

impl FakeBackend {
    /// Three nodes, `alpha` (this one), `beta` and `gamma`.
    pub(crate) fn new(engine: Option<PathBuf>) -> Arc<Self> {
        let members = ["alpha", "beta", "gamma"]
            .iter()
            .zip(1..)
            .map(|(name, number)| member(number, name, MemberState::Alive))
            .collect();
        let world = World {
            ticks: 0,
            services: BTreeMap::new(),
            tasks: Vec::new(),
            members,
            conflicts: Vec::new(),
            catalog: VolumeCatalog::default(),
            replicated: Vec::new(),
            assets: Vec::new(),
            networks: Vec::new(),
            cluster: ClusterInfo {
                id: ClusterId(99),
                me: NodeId(1 << 64),
                my_addr: "10.0.0.1:7946".to_owned(),
                created: Wall(START),
                updated: Wall(START),
                version: 3,
                spec: None,
                pristine: false,
            },
            commands: Vec::new(),
            unreachable: Vec::new(),
            full: false,
        };
        Arc::new(Self {
            world: Mutex::new(world),
            notices: broadcast::channel(64).0,
            engine,
            tasks_copied: AtomicUsize::new(0),
            vault: Vault::new(&[5; 32]),
        })
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap()
    }

    pub(crate) fn notice(&self, notice: Notice) {
        let _ = self.notices.send(notice);
    }
}

fn refuse<T>(kind: CommandErrorKind, message: &str) -> Result<T, CommandError> {
    Err(CommandError::new(kind, message))
}

impl World {
    fn tick(&mut self) -> Wall {
        self.ticks += 1;
        Wall(START + self.ticks)
    }

    /// Stops tasks that are surplus or out of date, and starts the missing ones.
    fn reconcile(&mut self, id: ServiceId) {
        let Some(service) = self.services.get(&id).cloned() else { return };
        let template = Arc::clone(&service.spec.fields().task_template);
        if service.job.is_some() {
            return self.complete_job(&service, &template);
        }
        let desired: Vec<Slot> = if service.spec["Mode"]["Global"].is_null() {
            let replicas = service.spec["Mode"]["Replicated"]["Replicas"].as_u64().unwrap();
            (1..=u32::try_from(replicas).unwrap()).map(Slot::Index).collect()
        } else {
            self.members.iter().map(|member| Slot::Node(member.id)).collect()
        };
        let now = self.tick();
        for task in self.tasks.iter_mut().filter(|task| task.service == id) {
            let keep = desired.contains(&task.slot())
                && task.template.json.parse() == template.json.parse();
            if !keep && task.state() == TaskState::Running {
                task.status.state = TaskState::Shutdown;
                task.status.since = now;
                task.desired = DesiredState::Shutdown;
                task.up_to_date = false;
            }
        }
        for slot in desired {
            let filled = self.tasks.iter().any(|task| {
                task.service == id && task.slot() == slot && task.state() == TaskState::Running
            });
            if !filled {
                let task = self.new_task(&service, slot, &template, now);
                self.tasks.push(task);
            }
        }
        let running = self
            .tasks
            .iter()
            .filter(|task| task.service == id && task.state() == TaskState::Running)
            .count() as u64;
        let service = self.services.get_mut(&id).unwrap();
        (service.running, service.desired) = (running, running);
    }

    fn snapshot(&self) -> Snapshot {
        let second = Millis(1_000);
        Snapshot {
            me: self.cluster.me,
            members: self
                .members
                .iter()
                .map(|member| (member.id, member_snapshot(member)))
                .collect(),
            services: self
                .services
                .iter()
                .map(|(id, s)| (*id, self.service_snapshot(*id, s)))
                .collect(),
            lost: 0,
            timeouts: PlanTimeouts {
                fence_after: second,
                fence_wait: second,
                lease_term: Millis(5_000),
                rebalance_after: Some(second),
                takeover_delay: second,
            },
            caveats: Vec::new(),
        }
    }

    fn service_snapshot(&self, id: ServiceId, service: &ServiceInfo) -> ServiceSnapshot {
        let spec = ServiceSpec::parse(&service.spec).unwrap();
        let running = self.tasks.iter().filter(|task| {
            task.service == id && task.node.is_some() && task.state() == TaskState::Running
        });
        let claim = |task: &TaskInfo| ClaimSnapshot {
            node: task.node.unwrap(),
            live: true,
            epoch: Epoch(7),
            phase: Phase::Ready,
            failures: 0,
            task: task.id(),
            created: task.status.created,
            since: task.status.since,
            error: None,
        };
        ServiceSnapshot {
            name: service.name.clone(),
            claims: running.map(|task| (task.slot(), vec![claim(task)])).collect(),
            pending: BTreeMap::new(),
            idle: None,
            count: spec.scale.map(|_| ("its replicas follow the load".to_owned(), None)),
            desired: Some(DesiredService {
                rebalancing: spec.rebalancing(),
                gaps: Default::default(),
                request: Request {
                    service: id,
                    resources: spec.reservation,
                    constraints: spec.constraints,
                    ..Request::default()
                },
                mode: spec.mode,
                replicas: if spec.mode == Mode::Global { 0 } else { spec.replicas },
                partition: spec.partition,
                rolling: false,
                local_volumes: Vec::new(),
                replicated_volumes: Vec::new(),
                volume_roles: shoal_core::what_if::VolumeRoles::default(),
                stop_first: false,
                finished: BTreeSet::new(),
                job: spec.mode.is_job().then(|| self.job_snapshot(id, spec.max_concurrent)),
                tenancy: Default::default(),
            }),
            gate: None,
            preempted: Default::default(),
        }
    }

    fn new_task(
        &self,
        service: &ServiceInfo,
        slot: Slot,
        template: &Arc<TaskTemplate>,
        now: Wall,
    ) -> TaskInfo {
        let number = u128::try_from(self.tasks.len()).unwrap() + 1;
        let node = match slot {
            Slot::Node(node) => node,
            Slot::Index(index) => self.members[index as usize % self.members.len()].id,
        };
        TaskInfo {
            service: service.id,
            service_name: service.name.clone(),
            node: (!self.full).then_some(node),
            status: TaskStatus {
                id: TaskId(number << 100),
                slot,
                template: TemplateId(1),
                created: now,
                state: if self.full { TaskState::Pending } else { TaskState::Running },
                since: now,
                message: "started".to_owned(),
                error: self
                    .full
                    .then(|| "no suitable node (insufficient resources on 3 nodes)".to_owned()),
                container: (!self.full).then(|| format!("{number:064x}")),
                pid: Some(4242),
                exit_code: None,
                ports: Vec::new(),
            },
            desired: DesiredState::Running,
            up_to_date: true,
            iteration: service.job.map(|job| job.iteration),
            template: Arc::clone(template),
            version: 11,
        }
    }

    fn change(
        &mut self,
        id: ServiceId,
        version: u64,
        edit: impl FnOnce(&mut ServiceInfo),
    ) -> Result<Reply, CommandError> {
        let now = self.tick();
        let Some(service) = self.services.get_mut(&id) else {
            return refuse(CommandErrorKind::NotFound, "service not found");
        };
        if service.version != version {
            return refuse(CommandErrorKind::OutOfSequence, "update out of sequence");
        }
        service.version += 1;
        service.updated = now;
        if let Some(job) = &mut service.job {
            *job = JobInfo { iteration: job.iteration + 1, executed: now, ..*job };
        }
        edit(service);
        self.reconcile(id);
        Ok(Reply::Done { warnings: Vec::new() })
    }

    fn apply(&mut self, command: Command) -> Result<Reply, CommandError> {
        match command {
            Command::CreateService { spec, .. } => {
                let now = self.tick();
                let id = ServiceId((u128::try_from(self.services.len()).unwrap() + 1) << 96);
                let parsed = ServiceSpec::parse(&spec).unwrap();
                let is_job = parsed.mode.is_job();
                let view = ServiceInfo {
                    id,
                    version: 10,
                    created: now,
                    updated: now,
                    name: spec["Name"].as_str().unwrap().to_owned(),
                    spec: spec.into(),
                    previous_spec: None,
                    update_status: None,
                    running: 0,
                    desired: 0,
                    gaps: Default::default(),
                    completed: 0,
                    job: is_job.then_some(JobInfo {
                        iteration: 0,
                        executed: now,
                        ..JobInfo::default()
                    }),
                    shadowed_by: None,
                    published: parsed.ingress_ports,
                };
                self.services.insert(id, view);
                self.reconcile(id);
                Ok(Reply::Created { id, warnings: Vec::new() })
            }
            Command::UpdateService { id, version, spec, .. } => {
                self.change(id, version, |service| {
                    service.previous_spec = Some(service.spec.clone());
                    service.spec = spec.into();
                    service.update_status = None;
                })
            }
            Command::RollbackService { id, version } => {
                let started = self.tick();
                self.change(id, version, |service| {
                    let previous = service.previous_spec.take().unwrap();
                    service.previous_spec = Some(std::mem::replace(&mut service.spec, previous));
                    service.update_status = Some(UpdateStatus {
                        state: "rollback_completed".to_owned(),
                        started,
                        completed: Some(started),
                        message: "rollback completed".to_owned(),
                    });
                })
            }
            Command::RemoveService { id } => {
                self.tasks.retain(|task| task.service != id);
                self.services.remove(&id);
                Ok(Reply::Done { warnings: Vec::new() })
            }
            Command::UpdateNode { id, version, spec } => {
                let member = self.members.iter_mut().find(|member| member.id == id).unwrap();
                if member.version != version {
                    return refuse(CommandErrorKind::OutOfSequence, "update out of sequence");
                }
                member.version += 1;
                member.role = spec["Role"].as_str().unwrap().to_owned();
                member.availability = serde_json::from_value(spec["Availability"].clone()).unwrap();
                member.labels = serde_json::from_value(spec["Labels"].clone()).unwrap();
                Ok(Reply::Done { warnings: Vec::new() })
            }
            Command::RemoveNode { id, .. } | Command::RevokeNode { id, .. } => {
                self.members.retain(|member| member.id != id);
                Ok(Reply::Done { warnings: Vec::new() })
            }
            Command::DismissConflict { id } => {
                self.conflicts.retain(|conflict| conflict.id != id);
                Ok(Reply::Done { warnings: Vec::new() })
            }
            Command::UpdateCluster { spec, .. } => {
                self.cluster.spec = Some(spec);
                self.cluster.pristine = false;
                self.cluster.version += 1;
                Ok(Reply::Done { warnings: Vec::new() })
            }
            Command::Leave => Ok(Reply::Done { warnings: Vec::new() }),
            Command::ResetCluster => {
                self.cluster.pristine = true;
                Ok(Reply::Done { warnings: Vec::new() })
            }
            other => self.apply_object_command(other),
        }
    }
}

#[async_trait]
impl Backend for FakeBackend {
    async fn command(&self, command: Command) -> Result<Reply, CommandError> {
        let reply = {
            let mut world = self.world();
            world.commands.push(command.clone());
            world.apply(command.clone())?
        };
        if let (Command::CreateService { spec, .. }, Reply::Created { id, .. }) = (&command, &reply)
        {
            let name = spec["Name"].as_str().unwrap().to_owned();
            self.notice(Notice::Service { id: *id, name, change: ServiceChange::Created });
        }
        Ok(reply)
    }

    async fn join(
        &self,
        members: Vec<String>,
        token: &str,
        _: Availability,
    ) -> Result<(), CommandError> {
        let known = token == "SHOAL-1-other" && members == ["10.0.0.9:7946"];
        let wrong = || CommandError::new(CommandErrorKind::Invalid, "invalid join token");
        known.then_some(()).ok_or_else(wrong)
    }

    async fn leave(&self) -> Result<(), CommandError> {
        let mut world = self.world();
        world.members.truncate(1);
        world.cluster.pristine = true;
        Ok(())
    }

    async fn services(&self) -> Vec<ServiceInfo> {
        self.world().services.values().cloned().collect()
    }

    async fn tasks(&self, query: TaskQuery) -> Vec<TaskInfo> {
        let is_selected = |task: &&TaskInfo| match query {
            TaskQuery::All => true,
            TaskQuery::Service(id) => task.service == id,
            TaskQuery::Node(id) => task.node == Some(id),
            TaskQuery::Task(id) => task.id() == id,
        };
        let tasks: Vec<TaskInfo> = self.world().tasks.iter().filter(is_selected).cloned().collect();
        self.tasks_copied.fetch_add(tasks.len(), Ordering::Relaxed);
        tasks
    }

    async fn members(&self) -> Vec<MemberInfo> {
        self.world().members.clone()
    }

    async fn assets(&self, kind: AssetKind) -> Vec<AssetInfo> {
        self.world().assets.iter().filter(|asset| asset.kind == kind).cloned().collect()
    }

    async fn networks(&self) -> Vec<NetworkInfo> {
        self.world().networks.clone()
    }

    fn vault(&self) -> &Vault {
        &self.vault
    }

    async fn volume_catalog(&self) -> VolumeCatalog {
        self.world().catalog.clone()
    }

    async fn replicated_volumes(&self) -> Vec<ReplicatedVolume> {
        self.world().replicated.clone()
    }

    async fn conflicts(&self) -> Vec<ConflictInfo> {
        self.world().conflicts.clone()
    }

    async fn snapshot(&self) -> Option<Snapshot> {
        Some(self.world().snapshot())
    }

    async fn cluster(&self) -> ClusterInfo {
        self.world().cluster.clone()
    }

    async fn status(&self) -> StatusInfo {
        StatusInfo {
            name: "alpha".to_owned(),
            shoal_version: "0.1.0".to_owned(),
            started: Wall(START),
            data_dir: PathBuf::from("/var/lib/shoal"),
            profile: "lan".to_owned(),
            runtime: if self.engine.is_some() { "docker" } else { "process" }.to_owned(),
            engine: EngineState::Ok,
            engine_version: "20.10.24".to_owned(),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            cpus: 4,
            memory_bytes: 8 << 30,
            failover_suspension: None,
            warnings: Vec::new(),
            certificates: Vec::new(),
        }
    }

    fn token(&self) -> String {
        "SHOAL-1-secret".to_owned()
    }

    async fn logs(
        &self,
        node: NodeId,
        task: TaskId,
        options: LogOptions,
    ) -> Result<LogStream, LogsUnavailable> {
        if self.world().unreachable.contains(&node) {
            return Err(LogsUnavailable("node gamma does not answer".to_owned()));
        }
        let frame = |source, second: u32, line: &str| LogFrame {
            source,
            timestamp: format!("2026-01-31T12:00:{second:02}.000000007Z"),
            line: line.as_bytes().to_vec(),
        };
        let mut frames = vec![
            frame(LogSource::Stdout, 1, &format!("hello from {task}\n")),
            frame(LogSource::Stderr, 2, "a complaint\n"),
        ];
        frames.retain(|frame| match frame.source {
            LogSource::Stderr => options.stderr,
            LogSource::Stdout | LogSource::Console => options.stdout,
        });
        if let Some(tail) = options.tail {
            let skip = frames.len().saturating_sub(usize::try_from(tail).unwrap());
            frames.drain(..skip);
        }
        let lines = futures_util::stream::iter(frames.into_iter().map(Ok));
        if options.follow {
            Ok(lines.chain(futures_util::stream::pending()).boxed())
        } else {
            Ok(lines.boxed())
        }
    }

    fn notices(&self) -> broadcast::Receiver<Notice> {
        self.notices.subscribe()
    }

    async fn peer_images(&self, name: &str) -> Vec<RemoteImage> {
        fake_objects::peer_images(name)
    }

    fn engine(&self) -> Option<DockerClient> {
        self.engine.as_ref().map(DockerClient::new)
    }
}
