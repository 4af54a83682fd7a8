//! Tests of jobs on a real node with the process runtime, through both the docker CLI and the shoal CLI.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};

use crate::real_node::free_address;
use crate::run::{Output, output, words};

const TIMEOUT: Duration = Duration::from_secs(60);

struct Node {
    dir: tempfile::TempDir,
    listen: String,
    process: Child,
}

impl Node {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listen = free_address().to_string();
        let process = Self::up(dir.path(), &listen);
        let node = Self { dir, listen, process };
        node.wait("the node responds", || async { node.docker(&["info"]).await.code == 0 }).await;
        node
    }

    fn up(dir: &Path, listen: &str) -> Child {
        Command::new(env!("CARGO_BIN_EXE_shoal"))
            .args(["up", "--name", "alone", "--runtime", "process", "--profile", "local"])
            .args(["--listen", listen, "--advertise", listen, "--config", "/dev/null"])
            .args(["--api", &format!("unix://{}", Self::socket_in(dir).display())])
            .arg("--data-dir")
            .arg(dir.join("data"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap()
    }

    fn socket_in(dir: &Path) -> PathBuf {
        dir.join("docker.sock")
    }

    async fn restart(&mut self) {
        self.process.kill().await.unwrap();
        let _ = std::fs::remove_file(Self::socket_in(self.dir.path()));
        self.process = Self::up(self.dir.path(), &self.listen);
        self.wait("the node responds", || async { self.docker(&["info"]).await.code == 0 }).await;
    }

    fn host(&self) -> String {
        format!("unix://{}", Self::socket_in(self.dir.path()).display())
    }

    async fn docker(&self, args: &[&str]) -> Output {
        output("docker", &[&["-H", self.host().as_str()][..], args].concat()).await
    }

    async fn ok(&self, args: &[&str]) -> String {
        let done = self.docker(args).await;
        assert_eq!(done.code, 0, "docker {args:?}: {done:?}");
        done.out
    }

    async fn shoal(&self, args: &[&str]) -> Output {
        let shoal = env!("CARGO_BIN_EXE_shoal");
        output(shoal, &[&["--host", self.host().as_str()][..], args].concat()).await
    }

    async fn wait<F: Future<Output = bool>>(&self, description: &str, holds: impl Fn() -> F) {
        let poll = async {
            while !holds().await {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let done = tokio::time::timeout(TIMEOUT, poll).await;
        assert!(done.is_ok(), "not within {TIMEOUT:?}: {description}");
    }

    /// Returns the recorded attempts, one per line.
    fn attempts(&self) -> Vec<String> {
        let content = std::fs::read_to_string(self.dir.path().join("attempts")).unwrap_or_default();
        content.lines().map(str::to_owned).collect()
    }

    /// Returns a shell command that appends a line to `attempts` and then runs `and_then`.
    fn line(&self, and_then: &str) -> String {
        format!(
            "echo {{{{.Task.Slot}}}} >> {}; {and_then}",
            self.dir.path().join("attempts").display()
        )
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn job_runs_once_and_reruns_only_on_request() {
    let mut node = Node::start().await;
    let attempts = format!("A={}", node.dir.path().join("attempts").display());
    let work = "echo $SLOT >> $A; sleep 0.2";
    let job = ["service", "create", "--no-resolve-image", "--name", "job", "--env", &attempts];
    let mode = ["--env", "SLOT={{.Task.Slot}}", "--mode", "replicated-job", "--replicas", "5"];
    let run = ["--max-concurrent", "2", "process", "sh", "-c", work];
    let created = node.ok(&[&job[..], &mode, &run].concat()).await;
    assert!(created.contains("job complete"), "{created}");
    let mut slots = node.attempts();
    slots.sort();
    assert_eq!(slots, ["0", "1", "2", "3", "4"]);
    let ls = node.ok(&["service", "ls"]).await;
    assert!(ls.contains("replicated job") && ls.contains("0/2 (5/5 completed)"), "{ls}");
    let ps = node.ok(&["service", "ps", "job"]).await;
    assert_eq!(ps.lines().filter(|line| line.contains("Complete ")).count(), 5, "{ps}");

    node.restart().await;
    node.wait("it is still complete", || async {
        node.ok(&["service", "ls"]).await.contains("(5/5 completed)")
    })
    .await;
    let again = node.ok(&["service", "update", "--force", "job"]).await;
    assert!(again.contains("job complete"), "{again}");
    assert_eq!(
        node.attempts().len(),
        10,
        "the restart must not rerun tasks: {:?}",
        node.attempts()
    );
    let status = node.ok(&["service", "inspect", "--format", "{{json .JobStatus}}", "job"]).await;
    assert!(status.contains(r#""JobIteration":{"Index":1}"#), "{status}");

    let scaled = node.shoal(&["service", "scale", "job=2"]).await;
    assert_eq!(scaled.code, 0, "{scaled:?}");
    assert_eq!(node.attempts().len(), 12);
    let ls = node.shoal(&["service", "ls"]).await;
    assert!(ls.out.contains("0/2 (2/2 completed)"), "{ls:?}");
    node.ok(&["service", "rm", "job"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_job_is_retried_according_to_its_restart_policy() {
    let node = Node::start().await;
    let work = node.line("exit 3").replace("{{.Task.Slot}}", "x");
    let job = ["service", "create", "--name", "job", "--mode", "replicated-job"];
    let policy = ["--restart-condition", "on-failure", "--restart-max-attempts", "2"];
    let run = ["--restart-delay", "100ms", "process", "sh", "-c", &work];
    let created = node.shoal(&[&job[..], &policy, &run].concat()).await;
    assert_eq!(created.code, 3, "{created:?}");
    assert!(created.err.contains("1 failed and exhausted the restart policy"), "{created:?}");
    assert_eq!(node.attempts().len(), 3);
    let ps = node.ok(&["service", "ps", "--no-trunc", "job"]).await;
    assert!(ps.contains("task: non-zero exit (3)"), "{ps}");
    let create = words("service create -d --mode global-job --update-delay 1s process true");
    let refused = node.docker(&create).await;
    assert!(refused.err.contains("not supported for"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_global_job_runs_on_this_node_once() {
    let node = Node::start().await;
    let work = node.line("true").replace("{{.Task.Slot}}", "x");
    let create = words("service create --name all --mode global-job process sh -c");
    let created = node.shoal(&[create, vec![&work]].concat()).await;
    assert_eq!(created.code, 0, "{created:?}");
    assert_eq!(node.attempts(), ["x"]);
    let ls = node.ok(&["service", "ls"]).await;
    assert!(ls.contains("global job") && ls.contains("0/0 (1/1 completed)"), "{ls}");
}
