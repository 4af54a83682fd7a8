//! The test harness: a Docker runtime under test, and helpers.

use std::path::Path;
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use daemon::docker_client::DockerClient;
use daemon::runtime::docker::DockerRuntime;
use daemon::runtime::{Layout, MemoryFiles, Owner, Report, Runtime};
use daemon::vault::Vault;
use membership::id::{ClusterId, NodeId, ServiceId, TaskId};
use membership::time::{Millis, Wall};
use node::io::runtime::{
    ActionId, ActionResult, ContainerState, ObservedContainer, RuntimeAction, RuntimeEvent,
    StartFailure, StartTask, label,
};
use node::slot::{Epoch, PortStatus, Slot, TemplateId};
use serde_json::{Value, json};
use tokio::sync::mpsc;

pub(crate) const SOCKET: &str = "/var/run/docker.sock";
/// A generous timeout that is reached only on failure.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Harness {
    pub(crate) owner: Owner,
    pub(crate) runtime: DockerRuntime,
    reports: mpsc::Receiver<Report>,
    next_action: u64,
    /// Reports that were received but not consumed yet.
    buffered: Vec<Report>,
}

impl Harness {
    pub(crate) fn new() -> Self {
        Self::at(Path::new(SOCKET), Owner { cluster: ClusterId(random()), node: NodeId(random()) })
    }

    pub(crate) fn at(socket: &Path, owner: Owner) -> Self {
        image();
        let (runtime, reports) =
            DockerRuntime::start(DockerClient::new(socket), owner, false, memory(owner));
        Self { owner, runtime, reports, next_action: 0, buffered: Vec::new() }
    }

    pub(crate) fn act(&mut self, action: RuntimeAction) -> ActionId {
        self.next_action += 1;
        let id = ActionId(self.next_action);
        self.runtime.act(id, action);
        id
    }

    /// Returns the first buffered or future report that `pick` accepts.
    pub(crate) async fn expect<T>(
        &mut self,
        description: &str,
        pick: impl Fn(&Report) -> Option<T>,
    ) -> T {
        if let Some(at) = self.buffered.iter().position(|report| pick(report).is_some()) {
            return pick(&self.buffered.remove(at)).unwrap();
        }
        let wait = async {
            loop {
                let report = self.reports.recv().await.expect("the runtime stopped");
                if let Some(picked) = pick(&report) {
                    return picked;
                }
                self.buffered.push(report);
            }
        };
        let picked = tokio::time::timeout(TIMEOUT, wait).await.ok();
        picked.unwrap_or_else(|| panic!("no {description}; received reports: {:#?}", self.buffered))
    }

    pub(crate) async fn done(&mut self, action: ActionId) -> ActionResult {
        self.expect("result", |report| match report {
            Report::Done { id, result } if *id == action => Some(result.clone()),
            _ => None,
        })
        .await
    }

    pub(crate) async fn event(
        &mut self,
        description: &str,
        pick: impl Fn(&RuntimeEvent) -> bool,
    ) -> RuntimeEvent {
        self.expect(description, |report| match report {
            Report::Event(event) if pick(event) => Some(event.clone()),
            _ => None,
        })
        .await
    }

    /// Waits until a container of this task is in a state that `matches` accepts.
    pub(crate) async fn state(
        &mut self,
        task: TaskId,
        matches: impl Fn(ContainerState) -> bool,
    ) -> ContainerState {
        let event = self
            .event("matching state", |event| match event {
                RuntimeEvent::Container(found) => found.task == task && matches(found.state),
                _ => false,
            })
            .await;
        let RuntimeEvent::Container(found) = event else { unreachable!() };
        found.state
    }

    pub(crate) async fn start(&mut self, task: &StartTask) -> ObservedContainer {
        let id = self.act(RuntimeAction::Start(Box::new(task.clone())));
        match self.done(id).await {
            ActionResult::Started(found) => *found,
            other => panic!("not started: {other:?}"),
        }
    }

    pub(crate) async fn start_fails(&mut self, task: &StartTask) -> (StartFailure, String) {
        let id = self.act(RuntimeAction::Start(Box::new(task.clone())));
        match self.done(id).await {
            ActionResult::StartFailed { reason, message } => (reason, message),
            other => panic!("should have failed: {other:?}"),
        }
    }

    pub(crate) async fn stop(
        &mut self,
        task: TaskId,
        container: &str,
        grace_ms: u64,
    ) -> ActionResult {
        let container = container.to_owned();
        let id = self.act(RuntimeAction::Stop { task, container, grace: Millis(grace_ms) });
        self.done(id).await
    }

    pub(crate) async fn list(&mut self) -> Vec<ObservedContainer> {
        let id = self.act(RuntimeAction::List);
        match self.done(id).await {
            ActionResult::Listed(found) => found,
            other => panic!("not listed: {other:?}"),
        }
    }

    /// Lists all containers of this test's cluster with the Docker CLI.
    pub(crate) fn containers(&self) -> Vec<String> {
        let filter = format!("label={}={}", label::CLUSTER, self.owner.cluster);
        let out = docker(&["ps", "-aq", "--no-trunc", "--filter", &filter]);
        out.lines().map(str::to_owned).collect()
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        let ours = self.containers();
        if !ours.is_empty() {
            let mut args = vec!["rm", "-f", "-v"];
            args.extend(ours.iter().map(String::as_str));
            let _ = Command::new("docker").args(args).output();
        }
    }
}

pub(crate) fn random() -> u128 {
    rand::random()
}

/// Runs the Docker CLI, which must succeed.
pub(crate) fn docker(args: &[&str]) -> String {
    let out = Command::new("docker").args(args).output().unwrap();
    let error = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "docker {args:?}: {error}");
    String::from_utf8(out.stdout).unwrap().trim().to_owned()
}

pub(crate) fn inspect(container: &str, format: &str) -> String {
    docker(&["inspect", "--type", "container", "--format", format, container])
}

pub(crate) const IMAGE: &str = "shoal-runtime-test:1";

/// Builds the busybox test image once. It is left for `docker image prune`, because several test processes share it.
pub(crate) fn image() -> &'static str {
    static MADE: OnceLock<()> = OnceLock::new();
    MADE.get_or_init(|| {
        let script = format!(
            "set -e; d=$(mktemp -d); mkdir -p $d/bin $d/tmp $d/etc $d/proc $d/sys $d/dev; \
             cp $(command -v busybox) $d/bin/busybox; \
             for a in $($d/bin/busybox --list); do ln -s busybox $d/bin/$a 2>/dev/null || true; done; \
             tar -C $d -c . | docker import - {IMAGE} >/dev/null; rm -rf $d"
        );
        let out = Command::new("sh").args(["-c", &script]).output().unwrap();
        let error = String::from_utf8_lossy(&out.stderr);
        assert!(out.status.success(), "the test image cannot be built (is busybox-static installed?): {error}");
    });
    IMAGE
}

/// Builds a task that runs `argv` in the busybox image.
pub(crate) fn task(argv: &[&str]) -> StartTask {
    task_of(json!({ "ContainerSpec": { "Image": IMAGE, "Command": argv } }))
}

pub(crate) fn task_of(template: Value) -> StartTask {
    let task = TaskId(random());
    StartTask {
        task,
        service: ServiceId(random()),
        service_name: "web".into(),
        slot: Slot::Index(1),
        epoch: Epoch(7),
        template: TemplateId(8),
        created: Wall(1_700_000_000_000),
        name: format!("web.1.{task}"),
        labels: [("team".to_owned(), "a".to_owned())].into(),
        template_json: Arc::new(template),
        registry_auth: None,
        ports: Vec::<PortStatus>::new(),
        files: Arc::default(),
        networks: Vec::new(),
        local_networks: Vec::new(),
        name_servers: Vec::new(),
    }
}

pub(crate) fn memory(owner: Owner) -> MemoryFiles {
    MemoryFiles::open(owner, Layout::Flat, Arc::new(Vault::new(&[1; 32])))
}
