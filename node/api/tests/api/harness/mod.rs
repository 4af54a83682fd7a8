//! A node for the tests of the API and the CLI. Real cores make every decision; only the results of IO are canned.

#![allow(dead_code, unused_imports, reason = "each of the two test crates uses a part")]

mod cluster;
mod runtime;
mod scenarios;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use async_trait::async_trait;
use futures_util::StreamExt;
use gossip::{CallError, Session, Stats};
use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_api::backend::{
    Backend, EndedTask, Handles, HostReport, LogFrame, LogOptions, LogSource, LogStream,
    LogsUnavailable, ProcessStatus, SavedLog,
};
use shoal_api::event_history::EventHistory;
use shoal_backups::state::ClusterState;
use shoal_core::images::ImageDigest;
use shoal_core::images::resolve::HostImage;
use shoal_engine::DockerClient;
use shoal_handle::{CoreHandle, Request};
use shoal_images::RemoteImage;
use shoal_metrics::{Gauges, HostLoad, ServiceHour};
use shoal_model::io::answers::Availability;
use shoal_model::io::command::{Command, CommandError, CommandErrorKind};
use shoal_model::io::network::encryption::OverlayTransport;
use shoal_secrets::vault::Vault;
use shoal_volumes::HostVolumes;
use tokio::sync::mpsc;

pub(crate) use self::cluster::{ALPHA, BETA, Cluster, GAMMA, START, profile};

/// The responses to calls that do not involve the cores.
#[derive(Default)]
pub(crate) struct Calls {
    /// The members that respond to no call, although their cores are alive.
    pub(crate) unresponsive: Vec<NodeId>,
    pub(crate) volumes: BTreeMap<NodeId, HostVolumes>,
    /// The members to which the API has tried to open a session.
    pub(crate) sessions: Vec<NodeId>,
    /// Each with the member that holds it.
    pub(crate) saved_logs: Vec<(NodeId, SavedLog)>,
    pub(crate) advertised_network: Option<String>,
}

pub(crate) struct TestNode {
    cluster: Mutex<Cluster>,
    calls: Mutex<Calls>,
    /// Called after each read of the core, before the API's task can take the result.
    pub(crate) after_read: Mutex<Box<dyn Fn() + Send>>,
    core: CoreHandle,
    engine: Option<PathBuf>,
    dir: tempfile::TempDir,
}

impl TestNode {
    pub(crate) fn start(mut cluster: Cluster, engine: Option<PathBuf>) -> Arc<Self> {
        let (core, requests) = CoreHandle::new(cluster.revision.subscribe());
        let dir = tempfile::tempdir().unwrap();
        cluster.history = Some(EventHistory::start(dir.path().join("events"), "alpha").0);
        let node = Arc::new(Self {
            cluster: Mutex::new(cluster),
            calls: Mutex::default(),
            after_read: Mutex::new(Box::new(|| {})),
            core,
            engine,
            dir,
        });
        tokio::spawn(Arc::clone(&node).serve(requests));
        node
    }

    pub(crate) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock().unwrap()
    }

    pub(crate) fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock().unwrap()
    }

    async fn serve(self: Arc<Self>, mut requests: mpsc::Receiver<Request>) {
        while let Some(request) = requests.recv().await {
            let mut cluster = self.cluster();
            match request {
                Request::Read(read) => {
                    read(cluster.core());
                    self.after_read.lock().unwrap()();
                }
                Request::Command(command, author, reply) => {
                    cluster.author = author;
                    cluster.commands.push(command.clone());
                    let _ = reply.send(cluster.execute(ALPHA, command));
                }
                Request::Runtime(_) => unreachable!("the API reports no runtime events"),
            }
        }
    }

    fn responds(&self, node: NodeId) -> bool {
        self.cluster().is_up(node) && !self.calls().unresponsive.contains(&node)
    }
}

#[async_trait]
impl Backend for TestNode {
    fn handles(&self) -> Handles {
        let cluster = self.cluster();
        Handles {
            me: ALPHA,
            core: self.core.clone(),
            access: cluster.access.subscribe(),
            notices: cluster.notices.clone(),
            vault: Arc::new(Vault::new(&[5; 32])),
            audit: None,
            history: cluster.history.clone().unwrap(),
            gauges: Gauges::new(None, Arc::default()),
            engine: self.engine.as_ref().map(DockerClient::new),
            images: None,
            volume_admin: None,
            pool: None,
            allows_privileged: false,
        }
    }

    fn address(&self) -> SocketAddr {
        profile(ALPHA).addr
    }

    fn process_status(&self) -> ProcessStatus {
        ProcessStatus {
            initial_profile: profile(ALPHA),
            data_dir: PathBuf::from("/var/lib/shoal"),
            timing_profile: "lan",
            shared_settings: [].into(),
            advertised_network: self.calls().advertised_network.clone(),
            runtime: if self.engine.is_some() { "docker" } else { "process" },
            failover_suspension: None,
            warnings: Vec::new(),
        }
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
        self.core.command(Command::Leave { force: true }).await?;
        self.cluster().boot(&[ALPHA]);
        Ok(())
    }

    async fn cluster_state(&self) -> Option<ClusterState> {
        None
    }

    async fn restore(&self, _: ClusterState) -> Result<(), CommandError> {
        Err(CommandError::new(CommandErrorKind::NotSupported, "the test node has no store"))
    }

    fn ticket(&self, _: Option<String>) -> Result<String, String> {
        Ok("SHOAL-1-ticket".to_owned())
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
        if !self.responds(node) {
            return Err(LogsUnavailable(format!("node {} does not answer", profile(node).name)));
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

    async fn request_log(
        &self,
        _: NodeId,
        _: ServiceId,
        _: LogOptions,
    ) -> Result<LogStream, LogsUnavailable> {
        Err(LogsUnavailable("the test node has no ingress".to_owned()))
    }

    async fn ended_tasks(&self, node: NodeId, service: &str) -> Option<Vec<EndedTask>> {
        let logs = self.calls().saved_logs.clone().into_iter();
        let held = logs.filter(|(holder, log)| *holder == node && log.task.service_name == service);
        self.responds(node).then(|| held.map(|(_, log)| log.task).collect())
    }

    async fn saved_log(&self, node: NodeId, task: TaskId) -> Option<SavedLog> {
        let mut logs = self.calls().saved_logs.clone().into_iter();
        let (_, log) = logs.find(|(holder, log)| (*holder, log.task.id) == (node, task))?;
        self.responds(node).then_some(log)
    }

    async fn open_session(&self, node: NodeId) -> Result<Session, CallError> {
        self.calls().sessions.push(node);
        Err(CallError::NotConnected)
    }

    fn sessions(&self) -> mpsc::Receiver<(NodeId, Session)> {
        mpsc::channel(1).1
    }

    async fn host_report(&self, node: NodeId) -> Option<HostReport> {
        self.responds(node).then(HostReport::default)
    }

    async fn diagnose(&self) -> Vec<shoal_api::v1::Check> {
        Vec::new()
    }

    async fn host_volumes(&self, node: NodeId) -> Option<HostVolumes> {
        self.responds(node).then(|| self.calls().volumes.entry(node).or_default().clone())
    }

    async fn load(&self, _: NodeId, _: bool) -> Result<HostLoad, String> {
        Ok(HostLoad::default())
    }

    async fn service_hour(&self, _: NodeId, _: &str) -> Option<ServiceHour> {
        None
    }

    /// The other members' images: identical on two members for one name, different for another.
    async fn peer_images(&self, name: &str) -> Vec<RemoteImage> {
        let image = |host: &str, digit| RemoteImage {
            meaning: HostImage {
                host: host.to_owned(),
                content: ImageDigest([digit; 32]),
                built: "2026-01-31T12:00:00Z".to_owned(),
            },
            os: "linux".to_owned(),
            architecture: "amd64".to_owned(),
            variant: String::new(),
        };
        match name {
            "team/built:there" => vec![image("b", 0x22), image("c", 0x22)],
            "built:here" => vec![image("b", 0x22)],
            "built:on-gamma" => vec![image("gamma", 0x22)],
            "built:twice" => vec![image("b", 0x22), image("c", 0x33)],
            _ if name.starts_with("pulled:1@") => vec![image("b", 0x22)],
            _ => Vec::new(),
        }
    }

    fn transport(&self, _: NetworkId) -> Option<OverlayTransport> {
        None
    }

    fn connections(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    fn traffic(&self) -> Option<Stats> {
        None
    }
}
