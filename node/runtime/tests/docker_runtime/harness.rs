//! The test harness: a Docker runtime under test, and helpers.

#[path = "../runtime_harness/actions.rs"]
mod actions;

use std::path::Path;
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use membership::id::{ClusterId, NodeId, TaskId};
use membership::time::Millis;
use serde_json::json;
use shoal_engine::DockerClient;
use shoal_model::io::runtime::{ActionResult, RuntimeAction, StartTask, label};
use shoal_runtime::docker::DockerRuntime;
use shoal_runtime::{Layout, MemoryFiles, Owner, Report};
use shoal_secrets::vault::Vault;
use tokio::sync::mpsc;

pub(crate) use self::actions::{FOLLOW_ALL, RUNNING, task_of};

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

    pub(crate) async fn stop(
        &mut self,
        task: TaskId,
        container: &str,
        grace_ms: u64,
    ) -> ActionResult {
        let container = container.to_owned();
        let id = self.act(RuntimeAction::Stop {
            task,
            container,
            grace: Millis(grace_ms),
            retain: false,
        });
        self.done(id).await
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
            "set -e; docker image inspect {IMAGE} && exit; \
             d=$(mktemp -d); mkdir -p $d/bin $d/tmp $d/etc $d/proc $d/sys $d/dev; \
             cp $(command -v busybox) $d/bin/busybox; \
             for a in $($d/bin/busybox --list); do ln -s busybox $d/bin/$a 2>/dev/null || true; done; \
             tar -C $d -c . | docker import - {IMAGE} >/dev/null; rm -rf $d"
        );
        let out = Command::new("flock").args([env!("CARGO_TARGET_TMPDIR"), "sh", "-c", &script]).output().unwrap();
        let error = String::from_utf8_lossy(&out.stderr);
        assert!(out.status.success(), "the test image cannot be built (is busybox-static installed?): {error}");
    });
    IMAGE
}

/// Builds a task that runs `argv` in the busybox image.
pub(crate) fn task(argv: &[&str]) -> StartTask {
    task_of(json!({ "ContainerSpec": { "Image": IMAGE, "Command": argv } }))
}

pub(crate) fn memory(owner: Owner) -> MemoryFiles {
    MemoryFiles::open(owner, Layout::Flat, Arc::new(Vault::new(&[1; 32])))
}
